package bench

import (
	"context"
	"crypto/rand"
	"fmt"
	"math"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/protobuf/proto"

	"github.com/fanfare-io/fanfare/cmd/fanfare/internal/bench/load"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
)

func publishScenario() Scenario {
	return Scenario{
		Name:  "publish",
		Short: "throughput and latency of durable publishes",
		Cases: []Case{
			{
				Name: "64-callers", Short: "64 concurrent publishers, 1,000 streams",
				Sizes: Sizes{Callers: 64, Streams: 1000, Connections: 8, Bytes: 200},
				Run:   publishRateRunner(AtLeast(12), Target{}),
			},
			{
				Name: "512-callers", Short: "512 concurrent publishers, 1,000 streams",
				Sizes: Sizes{Callers: 512, Streams: 1000, Connections: 8, Bytes: 200},
				Run:   publishRateRunner(AtLeast(30), AtLeast(0.5)),
			},
			{
				Name: "one-stream", Short: "512 concurrent publishers, all on one stream",
				Sizes: Sizes{Callers: 512, Streams: 1, Connections: 8, Bytes: 200},
				Run:   publishRateRunner(AtLeast(25), Target{}),
			},
			{
				Name: "new-streams", Short: "512 concurrent publishers, a new stream for every frame",
				Sizes: Sizes{Callers: 512, Connections: 8, Bytes: 200},
				Run:   publishRateRunner(AtLeast(10), Target{}),
			},
			{
				Name: "one-caller", Short: "latency of a single publisher, 1,000 streams",
				Sizes: Sizes{Callers: 1, Streams: 1000, Connections: 1, Bytes: 200},
				Run:   runPublishLatency,
			},
		},
	}
}

// Display names of the reference implementations that Fanfare is compared with. Each is a
// mode of the "benchref publish" command, which writes directly to PostgreSQL.
const (
	notifyReference = "row and NOTIFY per transaction"
	batchReference  = "batched INSERT without NOTIFY"
)

// publishResult is the result of one round. Its JSON tags match the output of benchref.
type publishResult struct {
	PerSecond float64 `json:"per_second"`
	P50       float64 `json:"p50_us"`
	P99       float64 `json:"p99_us"`
	// cpuMicros is the server's CPU time per publish in µs, or NaN if unknown.
	cpuMicros float64
}

// publishRateRunner returns a function that measures publishes per second. notifyTarget is
// the required ratio of Fanfare's rate to the rate of notifyReference, and batchTarget is
// the same for batchReference. If batchTarget is zero, batchReference is not measured.
func publishRateRunner(notifyTarget, batchTarget Target) func(context.Context, *Run) error {
	return func(ctx context.Context, r *Run) error {
		results, err := measurePublishRounds(ctx, r, batchTarget.set)
		if err != nil {
			return err
		}
		perSecond := func(p publishResult) float64 { return p.PerSecond }
		metrics := []Metric{{Name: "durable publishes", Unit: "/s", ComparedWith: notifyReference, References: results.Values(notifyReference, perSecond), Target: notifyTarget}}
		if batchTarget.set {
			metrics = append(metrics, Metric{Name: "durable publishes", Unit: "/s", ComparedWith: batchReference, References: results.Values(batchReference, perSecond), Target: batchTarget})
			if results.Values(batchReference, perSecond) == nil {
				metrics = metrics[:1] // with nothing to compare against, report the metric only once
			}
		}
		for _, metric := range metrics {
			metric.Values = results.Values(Fanfare, perSecond)
			if err := r.ReportMetric(metric); err != nil {
				return err
			}
		}
		return reportPublishCPU(r, results)
	}
}

func runPublishLatency(ctx context.Context, r *Run) error {
	results, err := measurePublishRounds(ctx, r, false)
	if err != nil {
		return err
	}
	p50 := func(p publishResult) float64 { return p.P50 }
	p99 := func(p publishResult) float64 { return p.P99 }
	for _, metric := range []Metric{
		{Name: "publish latency, p50", Values: results.Values(Fanfare, p50), References: results.Values(notifyReference, p50), Target: AtMost(1.15)},
		{Name: "publish latency, p99", Values: results.Values(Fanfare, p99), References: results.Values(notifyReference, p99)},
	} {
		metric.Unit, metric.ComparedWith = "µs", notifyReference
		if err := r.ReportMetric(metric); err != nil {
			return err
		}
	}
	return reportPublishCPU(r, results)
}

func reportPublishCPU(r *Run, results *Results[publishResult]) error {
	cpuMicros := results.Values(Fanfare, func(p publishResult) float64 { return p.cpuMicros })
	if math.IsNaN(cpuMicros[0]) {
		return nil // the server's PID is unknown
	}
	return r.ReportMetric(Metric{Name: "server CPU per publish", Unit: "µs", Values: cpuMicros})
}

// measurePublishRounds measures the server and the reference implementations that it is
// compared with. If withBatch is true, these include batchReference.
func measurePublishRounds(ctx context.Context, r *Run, withBatch bool) (*Results[publishResult], error) {
	server, err := r.EnsureServer(ctx)
	if err != nil {
		return nil, err
	}
	p, err := newPublisherPool(ctx, r, server)
	if err != nil {
		return nil, err
	}
	defer p.close()
	// Warm up: open connections, prepare statements and create streams.
	if _, err := p.run(ctx, r.Time/4); err != nil {
		return nil, err
	}
	variants := []Variant[publishResult]{{Name: Fanfare, Measure: func(ctx context.Context) (publishResult, error) { return p.run(ctx, r.Time) }}}
	if r.canRunSQLBaseline() {
		variants = append(variants, r.publishReferenceVariant(notifyReference, "row-notify"))
		if withBatch {
			variants = append(variants, r.publishReferenceVariant(batchReference, "rows"))
		}
	}
	return MeasureRounds(ctx, r, variants...)
}

// publishReferenceVariant returns a Variant that runs "benchref publish" in the given mode.
func (r *Run) publishReferenceVariant(name, mode string) Variant[publishResult] {
	args := []string{
		"publish", "--mode", mode, "--database", r.Database, "--callers", strconv.Itoa(r.Sizes.Callers),
		"--bytes", strconv.Itoa(r.Sizes.Bytes), "--time", r.Time.String(),
	}
	if r.Sizes.Streams == 0 {
		args = append(args, "--new-streams")
	} else {
		args = append(args, "--streams", strconv.Itoa(r.Sizes.Streams))
	}
	return Variant[publishResult]{name, func(ctx context.Context) (publishResult, error) {
		var p publishResult
		err := r.RunReference(ctx, &p, args...)
		return p, err
	}}
}

// publisherPool is a set of callers that each keep one publish in flight.
type publisherPool struct {
	server  *Server
	conns   []*load.Conn
	callers int
	channel string
	payload []byte
	unkeyed bool // publish without idempotency keys
	// streams has one checker per stream. It is empty if every frame goes to a new stream.
	streams []sequenceChecker
	// nextStream generates the stream numbers when every frame goes to a new stream.
	nextStream atomic.Int64
}

func newPublisherPool(ctx context.Context, r *Run, server *Server) (*publisherPool, error) {
	p := &publisherPool{server: server, unkeyed: r.NoIdempotencyKeys, callers: r.Sizes.Callers, payload: make([]byte, r.Sizes.Bytes), streams: make([]sequenceChecker, r.Sizes.Streams)}
	var err error
	if p.channel, err = server.NewChannel(ctx, r, 0); err != nil {
		return nil, err
	}
	for range r.Sizes.Connections {
		conn, err := server.dial(ctx, load.Options{})
		if err != nil {
			p.close()
			return nil, err
		}
		p.conns = append(p.conns, conn)
	}
	return p, nil
}

func (p *publisherPool) close() {
	for _, conn := range p.conns {
		conn.Close()
	}
}

// encodeRequest encodes a publish to stream i.
func (p *publisherPool) encodeRequest(i int) ([]byte, error) {
	return proto.Marshal(&fanfarev1.PublishRequest{Frame: newFrame(p.channel, strconv.Itoa(i), p.payload, p.unkeyed)})
}

// newFrame returns a frame as the client libraries send it: with a generated idempotency
// key, unless unkeyed is set.
func newFrame(channel, scope string, payload []byte, unkeyed bool) *fanfarev1.FrameInput {
	frame := &fanfarev1.FrameInput{Channel: channel, Scope: scope, Payload: payload}
	if !unkeyed {
		frame.IdempotencyKey, frame.GeneratedKey = rand.Text(), true
	}
	return frame
}

// run publishes for the given duration. It waits for outstanding responses even after
// cancellation. Otherwise a publish could commit after the benchmark's cleanup has closed
// the stream, which would reopen the stream.
func (p *publisherPool) run(ctx context.Context, duration time.Duration) (publishResult, error) {
	before, err := p.usage()
	if err != nil {
		return publishResult{}, err
	}
	startedAt := time.Now()
	latencies := make([][]time.Duration, p.callers)
	calls, callCtx := errgroup.WithContext(ctx)
	for caller := range p.callers {
		calls.Go(func() (err error) {
			latencies[caller], err = p.runCaller(callCtx, caller, startedAt.Add(duration))
			return err
		})
	}
	if err := calls.Wait(); err != nil {
		return publishResult{}, fmt.Errorf("publish: %w", err)
	}
	elapsed := time.Since(startedAt)
	after, err := p.usage()
	if err != nil {
		return publishResult{}, err
	}
	allLatencies := slices.Concat(latencies...)
	slices.Sort(allLatencies)
	result := publishResult{
		PerSecond: float64(len(allLatencies)) / elapsed.Seconds(),
		P50:       micros(Quantile(allLatencies, 0.5)), P99: micros(Quantile(allLatencies, 0.99)),
		cpuMicros: math.NaN(),
	}
	if p.server.PID != 0 {
		result.cpuMicros = micros(after.CPU-before.CPU) / float64(len(allLatencies))
	}
	return result, p.checkSequences()
}

func micros(d time.Duration) float64 { return float64(d) / float64(time.Microsecond) }

// usage returns the server's resource usage, or zero if its PID is unknown.
func (p *publisherPool) usage() (Usage, error) {
	if p.server.PID == 0 {
		return Usage{}, nil
	}
	return p.server.Usage()
}

// cancelGracePeriod is how long a call may continue after cancellation.
const cancelGracePeriod = 5 * time.Second

// runCaller publishes to the streams round-robin until the deadline. It publishes at
// least once.
func (p *publisherPool) runCaller(ctx context.Context, caller int, deadline time.Time) (latencies []time.Duration, err error) {
	conn := p.conns[caller%len(p.conns)]
	callCtx, cancel := withDelayedCancel(ctx, cancelGracePeriod)
	defer cancel()
	for i := caller; ; i += p.callers {
		var stream int
		if len(p.streams) > 0 {
			stream = i % len(p.streams)
		} else {
			stream = int(p.nextStream.Add(1))
		}
		request, err := p.encodeRequest(stream)
		if err != nil {
			return nil, err
		}
		startedAt := time.Now()
		response, err := conn.Call(callCtx, fanfarev1.FanfareService_Publish_FullMethodName, request)
		finishedAt := time.Now()
		if err != nil {
			return nil, err
		}
		latencies = append(latencies, finishedAt.Sub(startedAt))
		if err := p.recordSequence(stream, response); err != nil {
			return nil, err
		}
		if finishedAt.After(deadline) || ctx.Err() != nil {
			return latencies, nil
		}
	}
}

// recordSequence passes the sequence number in a publish response to the stream's checker.
func (p *publisherPool) recordSequence(stream int, response []byte) error {
	var result fanfarev1.PublishResponse
	if err := proto.Unmarshal(response, &result); err != nil {
		return err
	}
	sequence := result.GetPosition().GetSequence()
	if len(p.streams) == 0 {
		if sequence != 1 {
			return fmt.Errorf("first frame of a new stream has sequence %d, want 1", sequence)
		}
		return nil
	}
	p.streams[stream].add(sequence)
	return nil
}

// checkSequences verifies the sequence numbers of every stream. No call may be in progress.
func (p *publisherPool) checkSequences() error {
	for i := range p.streams {
		if err := p.streams[i].check(); err != nil {
			return fmt.Errorf("stream %d: %w", i, err)
		}
	}
	return nil
}

// sequenceChecker verifies the sequence numbers that publishes to one stream returned.
// The numbers may arrive in any order. It is safe for concurrent use.
type sequenceChecker struct {
	mu                  sync.Mutex
	count, highest, sum uint64
}

func (c *sequenceChecker) add(sequence uint64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.count++
	c.sum += sequence
	c.highest = max(c.highest, sequence)
}

// check detects skipped or repeated sequences. After n publishes the sequences must be 1
// to n, so their maximum must be n and their sum n(n+1)/2.
func (c *sequenceChecker) check() error {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.highest != c.count || c.sum != c.count*(c.count+1)/2 {
		return fmt.Errorf("sequences are not contiguous: %d publishes, highest sequence %d", c.count, c.highest)
	}
	return nil
}
