// Package bench implements "fanfare bench". It measures a running server through
// clientlib, so the results are those that a Go application would see. See
// docs/benchmarks/README.md for usage and results.
package bench

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"

	"github.com/fanfare-io/fanfare/clientlib"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
)

// ChannelPrefix is the prefix of all benchmark channels. Applications that share the
// server must not use it.
const ChannelPrefix = "fanfare-bench/"

// Workload holds the parameters of a case. A parameter that the case does not use is zero,
// and all others are positive.
type Workload struct {
	// Callers is the number of concurrent Publish calls.
	Callers     int
	Subscribers int
	// Connections is the number of connections that the callers or subscribers share.
	Connections int
	Streams     int
	// Frames is the number of frames that each subscriber replays.
	Frames int
	// Rate is in frames per second.
	Rate int
	// Bytes is the payload size, at least MinBytes.
	Bytes int
}

// Case is one benchmark.
type Case struct {
	Name string
	// Short is a one-line, lowercase description for the help text.
	Short    string
	Defaults Workload
	measure  func(*run, context.Context) error
}

// Cases lists the benchmarks in display order.
var Cases = []Case{
	{
		"publish", "throughput and latency of durable publishes",
		Workload{Callers: 64, Connections: 8, Streams: 1000, Bytes: 200}, (*run).measurePublish,
	},
	{
		"latency", "time from publish to receive on an idle server",
		Workload{Subscribers: 1, Connections: 1, Rate: 50, Bytes: 200}, (*run).measureDelivery,
	},
	{
		"fanout", "cost and latency of delivering one stream to many subscribers",
		Workload{Subscribers: 1000, Connections: 10, Rate: 100, Bytes: 200}, (*run).measureDelivery,
	},
	{
		"subscribe", "time and memory needed to open idle subscriptions",
		Workload{Subscribers: 10_000, Connections: 100, Streams: 1}, (*run).measureSubscribe,
	},
	{
		"storm", "time to catch up when all subscribers reconnect at once",
		Workload{Subscribers: 10_000, Connections: 100, Streams: 10_000, Frames: 5, Bytes: 200}, (*run).measureSubscribe,
	},
}

// Config selects the server and the workload.
type Config struct {
	Workload
	// Dial returns a new, lazy connection to the server.
	Dial func() (*grpc.ClientConn, error)
	// PID is the process ID of a local server. If it is zero, the results omit the server's
	// CPU time and memory.
	PID int
	// Time is how long the publish, latency and fanout cases measure. They first warm up
	// for a quarter of this time.
	Time time.Duration
	// Timeout limits each call, and each wait for the subscribers. It must be positive.
	Timeout time.Duration
	// Progress receives a description of each step.
	Progress func(text string)
}

// Result is one measurement. "fanfare bench --json" prints each Result as a JSON object.
type Result struct {
	Case   string  `json:"case"`
	Metric string  `json:"metric"`
	Value  float64 `json:"value"`
	// Unit is empty for a count.
	Unit string `json:"unit"`
}

// Run measures the case on a new channel. It then closes the streams that it published to,
// even if ctx is canceled. If only that cleanup fails, Run returns both the results and an
// error.
func (c Case) Run(ctx context.Context, config Config) ([]Result, error) {
	r := &run{Config: config, name: c.Name, channel: ChannelPrefix + c.Name + "-" + strings.ToLower(rand.Text()[:10])}
	control, err := r.Dial()
	if err != nil {
		return nil, err
	}
	defer control.Close()
	if err = c.measure(r, ctx); err != nil {
		r.results = nil
		if ctx.Err() != nil {
			err = errors.New("interrupted")
		}
	}
	r.Progress("cleaning up")
	for _, client := range r.clients {
		client.Close()
	}
	for _, conn := range r.conns {
		conn.Close()
	}
	closeErr := r.closeStreams(context.WithoutCancel(ctx), control)
	if err != nil && closeErr != nil {
		return nil, fmt.Errorf("%w; %w", err, closeErr)
	}
	return r.results, cmp.Or(err, closeErr)
}

// run is one execution of a case.
type run struct {
	Config
	name, channel string
	conns         []*grpc.ClientConn
	clients       []*clientlib.Client
	// publishedStreams is the number of streams, counted from 0, that may hold frames.
	publishedStreams int
	results          []Result
}

// stream returns stream number i of the run's channel.
func (r *run) stream(i int) clientlib.Stream {
	return clientlib.Stream{Channel: r.channel, Scope: strconv.Itoa(i)}
}

// connect returns n clients, each with its own connection. The clients connect on first
// use. They are closed when ctx is done, which stops their retries.
func (r *run) connect(ctx context.Context, n int) ([]*clientlib.Client, error) {
	var clients []*clientlib.Client
	for range n {
		conn, err := r.Dial()
		if err != nil {
			return nil, err
		}
		client := clientlib.New(conn)
		context.AfterFunc(ctx, func() { client.Close() })
		r.conns = append(r.conns, conn)
		r.clients = append(r.clients, client)
		clients = append(clients, client)
	}
	return clients, nil
}

// callContext returns the context for one publish call. It ignores the cancellation of ctx,
// because an abandoned publish could commit after the cleanup and reopen its stream.
func (r *run) callContext(ctx context.Context) (context.Context, context.CancelFunc) {
	return context.WithTimeout(context.WithoutCancel(ctx), r.Timeout)
}

const maxConcurrentCloses = 64

// closeStreams discards the published frames. It uses the generated client, which does not
// retry, so that it fails at once if the server is gone.
func (r *run) closeStreams(ctx context.Context, conn *grpc.ClientConn) error {
	client := fanfarev1.NewFanfareServiceClient(conn)
	group, ctx := errgroup.WithContext(ctx)
	group.SetLimit(maxConcurrentCloses)
	for i := 0; i < r.publishedStreams && ctx.Err() == nil; i++ {
		group.Go(func() error {
			ctx, cancel := context.WithTimeout(ctx, r.Timeout)
			defer cancel()
			_, err := client.CloseStream(ctx, &fanfarev1.CloseStreamRequest{Channel: r.channel, Scope: r.stream(i).Scope})
			return err
		})
	}
	if err := group.Wait(); err != nil {
		return fmt.Errorf("close the streams of %s: %w", r.channel, err)
	}
	return nil
}

// cost is the elapsed time of a measurement and the growth of the server's resource usage.
type cost struct {
	elapsed time.Duration
	Usage
}

// measureCost calls fn and returns its cost. The usage is zero if the PID is unknown.
func (r *run) measureCost(fn func() error) (cost, error) {
	r.Progress("measuring")
	before, err := r.usage()
	if err != nil {
		return cost{}, err
	}
	start := time.Now()
	if err := fn(); err != nil {
		return cost{}, err
	}
	elapsed := time.Since(start)
	after, err := r.usage()
	return cost{elapsed, Usage{after.CPU - before.CPU, after.Resident - before.Resident}}, err
}

func (r *run) usage() (Usage, error) {
	if r.PID == 0 {
		return Usage{}, nil
	}
	return ReadUsage(r.PID)
}

func (r *run) report(metric string, value float64, unit string) {
	r.results = append(r.results, Result{r.name, metric, value, unit})
}

// reportRate reports the throughput of count operations and the server's CPU time for each.
func (r *run) reportRate(singular, plural string, count int64, c cost) {
	r.report(plural, float64(count)/c.elapsed.Seconds(), "/s")
	if r.PID != 0 {
		r.report("server CPU per "+singular, c.CPU.Seconds()*1e6/float64(count), "µs")
	}
}

func (r *run) reportLatency(metric string, h *histogram) {
	r.report(metric+", p50", h.quantile(0.5).Seconds()*1000, "ms")
	r.report(metric+", p99", h.quantile(0.99).Seconds()*1000, "ms")
}
