package bench

import (
	"cmp"
	"context"
	"fmt"
	"math"
	"os"
	"strconv"
	"time"

	"github.com/fanfare-io/fanfare/cmd/fanfare/internal/bench/load"
)

func fanoutScenario() Scenario {
	return Scenario{
		Name:  "fanout",
		Short: "CPU cost and latency of delivering one stream to many subscribers",
		Cases: []Case{
			{
				Name: "1000-subscribers", Short: "1,000 subscribers on 10 connections, maximum rate",
				Sizes: Sizes{Subscribers: 1000, Connections: 10, Bytes: 200},
				Run:   fanoutCase{bareTarget: AtMost(0.9), naiveTarget: AtMost(0.45)}.run,
			},
			{
				Name: "10000-subscribers", Short: "10,000 subscribers on 100 connections, maximum rate",
				Sizes: Sizes{Subscribers: 10_000, Connections: 100, Bytes: 200},
				Run:   fanoutCase{naiveTarget: AtMost(0.4)}.run,
			},
			{
				Name: "1000-fixed-rate", Short: "1,000 subscribers on 10 connections, 100 frames per second",
				Sizes: Sizes{Subscribers: 1000, Connections: 10, Bytes: 200, Rate: 100},
				Run:   fanoutCase{bareTarget: AtMost(0.9), naiveTarget: AtMost(0.45)}.run,
			},
			{
				Name: "10000-fixed-rate", Short: "10,000 subscribers on 100 connections, 10 frames per second",
				Sizes: Sizes{Subscribers: 10_000, Connections: 100, Bytes: 200, Rate: 10},
				Run:   fanoutCase{naiveTarget: AtMost(0.4)}.run,
			},
			{
				Name: "lagging-subscribers", Short: "1,000 subscribers lagging by up to 512 frames, so deliveries are batched",
				Sizes: Sizes{Subscribers: 1000, Connections: 10, Bytes: 200},
				Run:   fanoutCase{naiveTarget: AtMost(0.15), batchSize: 64, maxLead: 512}.run,
			},
		},
	}
}

// naiveServerLabel is the report label for "benchref serve --mode naive", one of the
// minimal reference servers that Fanfare is compared with.
const naiveServerLabel = "grpc-go, encoding per subscriber"

const (
	// defaultMaxLead is how many frames the publisher may get ahead of the slowest
	// subscriber.
	defaultMaxLead = 64
	// fixedRateMaxLead replaces defaultMaxLead when publishing at a fixed rate. It is
	// high enough that the publisher rarely has to wait.
	fixedRateMaxLead = 1000
)

// fanoutCase holds the parameters of a fan-out case.
type fanoutCase struct {
	// bareTarget is the target for CPU time relative to "benchref serve --mode bare", a
	// minimal grpc-go server that encodes each frame once.
	bareTarget Target
	// naiveTarget is the target for CPU time relative to the naive reference server.
	naiveTarget Target
	// batchSize is the number of frames per publish call (default 1).
	batchSize int
	// maxLead is how many frames the publisher may get ahead of the slowest subscriber. Values
	// below defaultMaxLead are ignored.
	maxLead int
}

// fanoutResult is the result of one round. Unknown values are NaN.
type fanoutResult struct {
	deliveries           float64 // frames received, summed over all subscribers
	messages             float64 // gRPC messages that carried those frames
	seconds              float64
	serverCPU, clientCPU float64 // CPU seconds
	p50, p99             float64 // publish-to-receive latency in milliseconds
}

func (f fanoutResult) serverCPUPerMillion() float64 { return f.serverCPU / f.deliveries * 1e6 }
func (f fanoutResult) framesPerMessage() float64    { return f.deliveries / f.messages }
func (f fanoutResult) clientCPUPerMillion() float64 { return f.clientCPU / f.deliveries * 1e6 }
func (f fanoutResult) deliveriesPerSecond() float64 { return f.deliveries / f.seconds }

func (f fanoutCase) run(ctx context.Context, r *Run) error {
	server, err := r.EnsureServer(ctx)
	if err != nil {
		return err
	}
	channel, err := server.NewChannel(ctx, r, defaultBacklog)
	if err != nil {
		return err
	}
	fanfareLoad, err := f.open(ctx, r, server, channel)
	if err != nil {
		return err
	}
	variants := []Variant[fanoutResult]{{Fanfare, fanfareLoad.measure}}
	if r.Reference != "" {
		for _, ref := range []struct{ name, mode string }{{bareServerLabel, "bare"}, {naiveServerLabel, "naive"}} {
			reference, err := r.StartReferenceServer(ctx, "--mode", ref.mode, "--buffer", strconv.Itoa(f.maxLeadForRate(r.Sizes.Rate)))
			if err != nil {
				return err
			}
			referenceLoad, err := f.open(ctx, r, reference, r.NewChannelName())
			if err != nil {
				return err
			}
			variants = append(variants, Variant[fanoutResult]{ref.name, referenceLoad.measure})
		}
	}
	results, err := MeasureRounds(ctx, r, variants...)
	if err != nil {
		return err
	}
	return f.report(r, results)
}

// defaultBacklog is the number of frames that a benchmark stream retains. The publisher
// never gets further ahead of a subscriber than this, so unread frames are never trimmed.
const defaultBacklog = 1000

// maxLeadForRate returns how many frames the publisher may get ahead of the slowest
// subscriber. A rate of zero means the maximum rate.
func (f fanoutCase) maxLeadForRate(rate int) int {
	if rate > 0 {
		return fixedRateMaxLead
	}
	return max(f.maxLead, defaultMaxLead)
}

// open sets up the case's workload on a server.
func (f fanoutCase) open(ctx context.Context, r *Run, server *Server, channel string) (*workload, error) {
	return workloadConfig{
		poolConfig: poolConfig{channel: channel, connections: r.Sizes.Connections, subscribers: r.Sizes.Subscribers},
		batchSize:  max(f.batchSize, 1), maxLead: f.maxLeadForRate(r.Sizes.Rate), rate: r.Sizes.Rate,
	}.open(ctx, r, server)
}

func (f fanoutCase) report(r *Run, results *Results[fanoutResult]) error {
	references := []struct {
		name   string
		target Target
	}{{naiveServerLabel, f.naiveTarget}, {bareServerLabel, f.bareTarget}}
	var metrics []Metric
	add := func(metricName, unit string, value func(fanoutResult) float64, hasTarget bool) {
		values := results.Values(Fanfare, value)
		if math.IsNaN(values[0]) {
			return
		}
		for i, reference := range references {
			if r.Reference == "" && i > 0 {
				return // with nothing to compare against, report the metric only once
			}
			metric := Metric{Name: metricName, Unit: unit, Values: values, ComparedWith: reference.name, References: results.Values(reference.name, value)}
			if hasTarget {
				metric.Target = reference.target
			}
			metrics = append(metrics, metric)
		}
	}
	add("server CPU per million deliveries", "s", fanoutResult.serverCPUPerMillion, true)
	if r.Sizes.Rate == 0 {
		add("deliveries", "/s", fanoutResult.deliveriesPerSecond, false)
		add("frames per message", "", fanoutResult.framesPerMessage, false)
	}
	add("publish to receive, p50", "ms", func(f fanoutResult) float64 { return f.p50 }, false)
	add("publish to receive, p99", "ms", func(f fanoutResult) float64 { return f.p99 }, false)
	if client := results.Values(Fanfare, fanoutResult.clientCPUPerMillion); !math.IsNaN(client[0]) {
		metrics = append(metrics, Metric{Name: "load generator CPU per million deliveries", Unit: "s", Values: client})
	}
	for _, metric := range metrics {
		if err := r.ReportMetric(metric); err != nil {
			return err
		}
	}
	return nil
}

// workload is a publisher and a pool of subscribers on one stream.
type workload struct {
	duration  time.Duration
	server    *Server
	pool      *subscriberPool
	publisher *publisher
}

type workloadConfig struct {
	poolConfig
	batchSize, maxLead, rate int
}

// open connects the subscribers and the publisher. They are closed when the case ends.
func (cfg workloadConfig) open(ctx context.Context, r *Run, server *Server) (*workload, error) {
	r.Progressf("opening %d subscriptions", cfg.subscribers+cfg.stalled)
	pool, err := cfg.poolConfig.open(ctx, server, newPublishLimiter(cfg.maxLead, cfg.batchSize))
	r.Cleanup(func(context.Context) error { return pool.close() })
	if err != nil {
		return nil, err
	}
	conn, err := server.dial(ctx, load.Options{})
	if err != nil {
		return nil, err
	}
	r.Cleanup(func(context.Context) error { return conn.Close() })
	return &workload{
		duration: r.Time, server: server, pool: pool,
		publisher: &publisher{
			unkeyed: r.NoIdempotencyKeys,
			conn:    conn, pool: pool, channel: cfg.channel, payload: make([]byte, r.Sizes.Bytes),
			rate: cfg.rate,
		},
	}, nil
}

// measure warms up for a quarter of the duration and then measures one round.
func (w *workload) measure(ctx context.Context) (fanoutResult, error) {
	if _, err := w.publisher.run(ctx, w.duration/4); err != nil {
		return fanoutResult{}, err
	}
	w.publisher.resetCalls()
	result := fanoutResult{p50: math.NaN(), p99: math.NaN()}
	startedAt := time.Now()
	var arrivalLogs []*arrivalLog
	if w.publisher.rate > 0 {
		frames := int(w.duration.Seconds()*float64(w.publisher.rate)) + 1
		arrivalLogs = w.pool.startRecording(startedAt, frames*w.pool.size()*5/4) // 25% spare capacity
	}
	before, err := readCPUTimes(w.server)
	if err != nil {
		return result, err
	}
	messagesBefore := w.pool.messageCount()
	frames, err := w.publisher.run(ctx, w.duration)
	if err != nil {
		return result, err
	}
	after, err := readCPUTimes(w.server)
	if err != nil {
		return result, err
	}
	w.pool.stopRecording()
	result.seconds = time.Since(startedAt).Seconds()
	result.serverCPU, result.clientCPU = after.server-before.server, after.client-before.client
	result.deliveries = float64(frames) * float64(w.pool.size())
	result.messages = float64(w.pool.messageCount() - messagesBefore)
	if arrivalLogs != nil {
		latencies, err := w.publisher.latencies(startedAt, arrivalLogs)
		if err != nil {
			return result, err
		}
		if len(latencies) != int(result.deliveries) {
			return result, fmt.Errorf("recorded %d of %.0f deliveries", len(latencies), result.deliveries)
		}
		result.p50, result.p99 = micros(Quantile(latencies, 0.5))/1000, micros(Quantile(latencies, 0.99))/1000
	}
	return result, nil
}

// cpuTimes holds the CPU seconds of the server and this process, or NaN if unknown.
type cpuTimes struct{ server, client float64 }

func readCPUTimes(server *Server) (cpuTimes, error) {
	times := cpuTimes{math.NaN(), math.NaN()}
	if self, err := ReadUsage(os.Getpid()); err == nil {
		times.client = self.CPU.Seconds()
	}
	if server.PID == 0 {
		return times, nil
	}
	usage, err := server.Usage()
	times.server = usage.CPU.Seconds()
	return times, err
}

func latencyScenario() Scenario {
	return Scenario{
		Name:  "latency",
		Short: "latency from publish to receive",
		Cases: []Case{{
			Name: "one-subscriber", Short: "50 frames per second, one subscriber",
			Sizes: Sizes{Subscribers: 1, Connections: 1, Bytes: 200, Rate: 50},
			Run:   runLatency,
		}},
	}
}

// listenReferenceLabel is the report label for the "benchref latency" reference.
const listenReferenceLabel = "pgx commit and LISTEN"

// runLatency measures an otherwise idle server, publishing and subscribing on separate
// connections.
func runLatency(ctx context.Context, r *Run) error {
	server, err := r.EnsureServer(ctx)
	if err != nil {
		return err
	}
	channel, err := server.NewChannel(ctx, r, defaultBacklog)
	if err != nil {
		return err
	}
	fanfareLoad, err := workloadConfig{
		poolConfig: poolConfig{channel: channel, connections: r.Sizes.Connections, subscribers: r.Sizes.Subscribers},
		batchSize:  1, maxLead: fixedRateMaxLead, rate: r.Sizes.Rate,
	}.open(ctx, r, server)
	if err != nil {
		return err
	}
	variants := []Variant[publishResult]{{Fanfare, func(ctx context.Context) (publishResult, error) {
		result, err := fanfareLoad.measure(ctx)
		return publishResult{P50: result.p50 * 1000, P99: result.p99 * 1000}, err
	}}}
	if r.Reference != "" && r.Database != "" {
		variants = append(variants, Variant[publishResult]{listenReferenceLabel, func(ctx context.Context) (publishResult, error) {
			var p publishResult
			err := r.RunReference(ctx, &p, "latency", "--database", r.Database, "--bytes", strconv.Itoa(r.Sizes.Bytes),
				"--rate", strconv.Itoa(r.Sizes.Rate), "--time", r.Time.String())
			return p, err
		}})
	}
	results, err := MeasureRounds(ctx, r, variants...)
	if err != nil {
		return err
	}
	p50 := func(p publishResult) float64 { return p.P50 }
	p99 := func(p publishResult) float64 { return p.P99 }
	for _, metric := range []Metric{
		{Name: "publish to receive, p50", Values: results.Values(Fanfare, p50), References: results.Values(listenReferenceLabel, p50), Target: AtMost(1.3)},
		{Name: "publish to receive, p99", Values: results.Values(Fanfare, p99), References: results.Values(listenReferenceLabel, p99), Target: AtMost(2)},
	} {
		metric.Unit, metric.ComparedWith = "µs", listenReferenceLabel
		if err := r.ReportMetric(metric); err != nil {
			return err
		}
	}
	return nil
}

func slowScenario() Scenario {
	return Scenario{
		Name:  "slow",
		Short: "effect of stalled subscribers (which stop reading) on other subscribers",
		Cases: []Case{{
			Name: "10-percent-stalled", Short: "1,000 subscribers on 10 connections, 100 frames per second, 10% stalled",
			Sizes: Sizes{Subscribers: 1000, Connections: 10, Bytes: 200, Rate: 100},
			Run:   runStalled,
		}},
	}
}

// noStallLabel is the report label for the baseline, in which all subscribers read.
const noStallLabel = "no stalled subscribers"

// runStalled measures delivery while 10% of the subscribers on the same connections stop
// reading. Each round subscribes again, because the server eventually disconnects
// stalled subscribers.
func runStalled(ctx context.Context, r *Run) error {
	server, err := r.EnsureServer(ctx)
	if err != nil {
		return err
	}
	variant := func(stalled int) func(context.Context) (fanoutResult, error) {
		return func(ctx context.Context) (fanoutResult, error) { return measureStalledRound(ctx, r, server, stalled) }
	}
	results, err := MeasureRounds(ctx, r, Variant[fanoutResult]{Fanfare, variant(r.Sizes.Subscribers / 10)}, Variant[fanoutResult]{noStallLabel, variant(0)})
	if err != nil {
		return err
	}
	for _, metric := range []struct {
		name, unit string
		value      func(fanoutResult) float64
	}{
		{"publish to receive with 10% stalled, p50", "ms", func(f fanoutResult) float64 { return f.p50 }},
		{"publish to receive with 10% stalled, p99", "ms", func(f fanoutResult) float64 { return f.p99 }},
		{"server CPU per million deliveries with 10% stalled", "s", fanoutResult.serverCPUPerMillion},
	} {
		values := results.Values(Fanfare, metric.value)
		if math.IsNaN(values[0]) {
			continue
		}
		err := r.ReportMetric(Metric{
			Name: metric.name, Unit: metric.unit, Values: values,
			ComparedWith: noStallLabel, References: results.Values(noStallLabel, metric.value),
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// measureStalledRound measures one round with a new subscriber pool.
func measureStalledRound(ctx context.Context, r *Run, server *Server, stalled int) (fanoutResult, error) {
	channel, err := server.NewChannel(ctx, r, defaultBacklog)
	if err != nil {
		return fanoutResult{}, err
	}
	w, err := workloadConfig{
		poolConfig: poolConfig{channel: channel, connections: r.Sizes.Connections, subscribers: r.Sizes.Subscribers - stalled, stalled: stalled},
		batchSize:  1, maxLead: fixedRateMaxLead, rate: r.Sizes.Rate,
	}.open(ctx, r, server)
	if err != nil {
		return fanoutResult{}, err
	}
	result, err := w.measure(ctx)
	if err != nil {
		return fanoutResult{}, err
	}
	return result, cmp.Or(w.pool.verifyStalled(), w.pool.close())
}
