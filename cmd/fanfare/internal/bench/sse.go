package bench

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"net"
	"net/url"
	"strconv"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/fanfare-io/fanfare/cmd/fanfare/internal/bench/load"
)

func sseScenario() Scenario {
	return Scenario{
		Name:  "sse",
		Short: "CPU, memory and latency of Server-Sent Events compared with gRPC",
		Cases: []Case{
			{
				Name: "10000-connections", Short: "10,000 SSE clients vs. 10,000 gRPC subscribers on 100 connections, 10 frames per second",
				Sizes: Sizes{Subscribers: 10_000, Connections: 100, Bytes: 200, Rate: 10, Streams: 1}, NeedsPID: true,
				Run: runSSE,
			},
			{
				Name: "dedicated-connections", Short: "5,000 SSE clients vs. 5,000 gRPC connections, 10 frames per second",
				Sizes: Sizes{Subscribers: 5000, Connections: 5000, Bytes: 200, Rate: 10, Streams: 1}, NeedsPID: true,
				Run: runSSE,
			},
		},
	}
}

// grpcLabel is the report label of the gRPC results that SSE is compared with.
const grpcLabel = "gRPC Subscribe"

// runSSE compares SSE delivery by "fanfare edge" with gRPC delivery by the edge's
// upstream server.
func runSSE(ctx context.Context, r *Run) error {
	if r.External() {
		r.Notef("%s %s: skipped on a running server; use --self or --database", r.Scenario, r.Case)
		return nil
	}
	server, err := r.EnsureServer(ctx)
	if err != nil {
		return err
	}
	dedicatedConnRun := *r // one connection per subscriber, as with SSE
	dedicatedConnRun.Sizes.Connections = r.Sizes.Subscribers
	grpcMemory, err := measureIdleMemory(ctx, &dedicatedConnRun, server)
	if err != nil {
		return err
	}
	edge, err := r.startEdge(ctx, server)
	if err != nil {
		return err
	}
	sseWorkload, sseMemory, err := openSSEWorkload(ctx, r, server, edge)
	if err != nil {
		return err
	}
	payload := bytes.Repeat([]byte{'x'}, r.Sizes.Bytes) // SSE carries text
	sseWorkload.publisher.payload = payload
	channel, err := server.NewChannel(ctx, r, defaultBacklog)
	if err != nil {
		return err
	}
	grpcWorkload, err := fanoutCase{}.open(ctx, r, server, channel)
	if err != nil {
		return err
	}
	grpcWorkload.publisher.payload = payload
	results, err := MeasureRounds(ctx, r, Variant[fanoutResult]{Fanfare, sseWorkload.measure}, Variant[fanoutResult]{grpcLabel, grpcWorkload.measure})
	if err != nil {
		return err
	}
	for _, metric := range []Metric{
		{Name: "memory per connection", Unit: "KiB", Values: []float64{sseMemory / 1024}, ComparedWith: grpcLabel, References: []float64{grpcMemory / 1024}},
		sseMetric(results, "CPU per million deliveries", "s", fanoutResult.serverCPUPerMillion),
		sseMetric(results, "publish to receive, p50", "ms", func(f fanoutResult) float64 { return f.p50 }),
		sseMetric(results, "publish to receive, p99", "ms", func(f fanoutResult) float64 { return f.p99 }),
	} {
		if math.IsNaN(metric.Values[0]) {
			continue
		}
		if err := r.ReportMetric(metric); err != nil {
			return err
		}
	}
	return nil
}

func sseMetric(results *Results[fanoutResult], metricName, unit string, value func(fanoutResult) float64) Metric {
	return Metric{Name: metricName, Unit: unit, Values: results.Values(Fanfare, value), ComparedWith: grpcLabel, References: results.Values(grpcLabel, value)}
}

// startEdge starts "fanfare edge" in front of server. The Address of the returned Server is
// the edge's HTTP address.
func (r *Run) startEdge(ctx context.Context, server *Server) (*Server, error) {
	// An edge needs no store settings. serverEnv is called only because it also removes
	// the settings that the edge would inherit from this process.
	env, err := r.serverEnv(ctx)
	if err != nil {
		return nil, err
	}
	edge, err := r.startServer(ctx, func(ctx context.Context) (*process, error) {
		return startProcess(ctx, r.Executable, env, "edge", "--server", server.Address, "--http", "127.0.0.1:0", "--drain-delay", "0s", "--log-level", "warn")
	})
	if err != nil {
		return nil, err
	}
	u, err := url.Parse(edge.Address)
	if err != nil || u.Host == "" {
		return nil, fmt.Errorf("invalid edge URL %q", edge.Address)
	}
	edge.Address = u.Host
	return edge, nil
}

// sseReaders is a set of SSE clients with one connection each. They parse as little as
// possible, to keep client cost out of the measurement.
type sseReaders struct {
	pool      *subscriberPool
	sockets   []net.Conn
	readLoops errgroup.Group
}

// openSSEWorkload sets up the SSE workload. It also returns the edge's memory growth
// per connection, in bytes.
func openSSEWorkload(ctx context.Context, r *Run, server, edge *Server) (w *workload, bytesPerConn float64, err error) {
	channel, err := server.NewChannel(ctx, r, defaultBacklog)
	if err != nil {
		return nil, 0, err
	}
	r.Progressf("opening %d event streams", r.Sizes.Subscribers)
	// Open and close one stream first, so that the edge's one-time allocations are not
	// counted as memory per connection.
	warmup, err := openReaders(ctx, edge.Address, channel, 1)
	if err := cmp.Or(err, warmup.close()); err != nil {
		return nil, 0, err
	}
	before, err := settledMemory(ctx, edge)
	if err != nil {
		return nil, 0, err
	}
	readers, err := openReaders(ctx, edge.Address, channel, r.Sizes.Subscribers)
	r.Cleanup(func(context.Context) error { return readers.close() })
	if err != nil {
		return nil, 0, err
	}
	after, err := settledMemory(ctx, edge)
	if err != nil {
		return nil, 0, err
	}
	conn, err := server.dial(ctx, load.Options{})
	if err != nil {
		return nil, 0, err
	}
	r.Cleanup(func(context.Context) error { return conn.Close() })
	return &workload{
		duration: r.Time, server: edge, pool: readers.pool,
		publisher: &publisher{conn: conn, pool: readers.pool, channel: channel, rate: r.Sizes.Rate, unkeyed: r.NoIdempotencyKeys},
	}, float64(after-before) / float64(r.Sizes.Subscribers), nil
}

// openReaders opens n event streams and returns when each has caught up.
func openReaders(ctx context.Context, address, channel string, n int) (*sseReaders, error) {
	readers := &sseReaders{
		pool:    &subscriberPool{conns: make([]*poolConn, n), limiter: newPublishLimiter(fixedRateMaxLead, 1), ready: make(chan struct{}), failed: make(chan error, 1)},
		sockets: make([]net.Conn, n),
	}
	pool := readers.pool
	pool.remaining.Store(int64(n))
	for i := range pool.conns {
		pool.conns[i] = &poolConn{pool: pool, subscribers: make([]subscriber, 1)}
		pool.conns[i].subscribers[0].conn = pool.conns[i]
	}
	request := fmt.Appendf(nil, "GET /v1/streams?channel=%s&scope=0&from=live HTTP/1.1\r\nHost: %s\r\n\r\n", url.QueryEscape(channel), address)
	dialers, openCtx := errgroup.WithContext(ctx)
	dialers.SetLimit(maxConcurrentDials)
	for i := range readers.sockets {
		dialers.Go(func() error {
			var dialer net.Dialer
			socket, err := dialer.DialContext(openCtx, "tcp", address)
			if err != nil {
				return err
			}
			readers.sockets[i] = socket
			readers.readLoops.Go(func() error { return pool.conns[i].readEvents(socket) })
			_, err = socket.Write(request)
			return err
		})
	}
	if err := dialers.Wait(); err != nil {
		return readers, err
	}
	return readers, pool.awaitCaughtUp(ctx)
}

// close ends all event streams and returns any error that a reader reported to the pool.
func (e *sseReaders) close() error {
	for _, s := range e.sockets {
		if s != nil {
			_ = s.Close()
		}
	}
	_ = e.readLoops.Wait() // readEvents reports errors to the pool
	return e.pool.failure()
}

func (pc *poolConn) readEvents(socket net.Conn) error {
	var unparsed []byte
	subscribed := false
	buffer := make([]byte, 2<<10)
	for {
		n, err := socket.Read(buffer)
		if err != nil {
			if !errors.Is(err, net.ErrClosed) {
				pc.pool.fail(fmt.Errorf("event stream ended unexpectedly: %w", err))
			}
			return nil
		}
		receivedAt := time.Now()
		unparsed = append(unparsed, buffer[:n]...)
		for {
			block, rest, found := bytes.Cut(unparsed, []byte("\n\n"))
			if !found {
				break
			}
			if err := pc.handleEvent(block, receivedAt, &subscribed); err != nil {
				pc.pool.fail(err)
				return nil
			}
			unparsed = rest
		}
		unparsed = append([]byte(nil), unparsed...)
	}
}

// handleEvent processes one block of the response, which is the text up to a blank line. A
// block may contain HTTP chunk framing, and the first block also contains the response
// headers.
func (pc *poolConn) handleEvent(block []byte, receivedAt time.Time, subscribed *bool) error {
	s := &pc.subscribers[0]
	switch {
	case bytes.Contains(block, []byte("event: fanfare.caught_up")):
		s.Notice(load.CaughtUp, receivedAt)
		return nil
	case bytes.Contains(block, []byte("event: fanfare.")) && !bytes.Contains(block, []byte("event: fanfare.subscribed")):
		return fmt.Errorf("unexpected event %q", block)
	case *subscribed && !bytes.Contains(block, []byte("\ndata: ")):
		return nil // a heartbeat
	}
	sequence, err := eventSequence(block)
	if err != nil {
		return err
	}
	if !*subscribed {
		*subscribed = true
		s.Subscribed(sequence, receivedAt)
		return nil
	}
	s.Frames(1, sequence, sequence, len(block), receivedAt)
	return nil
}

// eventSequence parses the sequence from a block's "id: EPOCH-SEQUENCE" field.
func eventSequence(block []byte) (uint64, error) {
	_, id, _ := bytes.Cut(block, []byte("\nid: "))
	id, _, _ = bytes.Cut(id, []byte("\n"))
	_, sequence, _ := bytes.Cut(id, []byte("-"))
	n, err := strconv.ParseUint(string(sequence), 10, 64)
	if err != nil {
		return 0, fmt.Errorf("invalid ID in event %.200q: %w", block, err)
	}
	return n, nil
}
