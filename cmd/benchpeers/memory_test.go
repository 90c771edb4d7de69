//go:build linux

package benchpeers

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

const (
	// steadyReaders each follow a stream of their own. Together they get steadyRate messages a second.
	steadyReaders, steadyRate, steadyPayload = 500, 50, 4000
	// quietMinutes is how long the readers stay connected after the traffic has stopped.
	quietMinutes = 4
)

// BenchmarkMemory follows the servers' resident memory through light but steady traffic, and a quiet
// period after it. The servers run side by side, because they need little CPU time.
func BenchmarkMemory(b *testing.B) {
	if *memoryRun == 0 {
		b.Skip("needs -memory")
	}
	require.NotEmpty(b, *binDir, `run this benchmark with "make bench-peers"`)
	require.Positive(b, *memoryRun, "-memory")
	loads := []*steadyLoad{
		newSteadyLoad(b, "Fanfare, SSE", startFanfare(b, fanfarePath()).overSSE()),
		newSteadyLoad(b, "Centrifugo, SSE", centrifugo(1, true)(b)),
		newSteadyLoad(b, "JetStream, default sync", jetStream("2m", steadyReaders, 1)(b)),
	}
	if *baseline != "" {
		loads = append(loads, newSteadyLoad(b, "Baseline, SSE", startFanfare(b, *baseline).overSSE()))
	}
	for _, l := range loads {
		l.running.Go(l.publish)
	}
	for range (*memoryRun + quietMinutes) * 60 {
		time.Sleep(time.Second)
		for _, l := range loads {
			require.NoError(b, context.Cause(l.ctx), l.name)
			l.residentMiB = append(l.residentMiB, statusMiB(b, l.server.pids[0], "VmRSS"))
		}
	}
	for _, l := range loads {
		require.EqualValues(b, steadyMessages(), l.delivered.Load(), "messages that %s delivered", l.name)
	}
	printMemory(loads)
}

func steadyMessages() int { return *memoryRun * 60 * steadyRate }

// steadyLoad is one server's share of BenchmarkMemory.
type steadyLoad struct {
	name        string
	server      server
	ctx         context.Context // ends with the first failure
	fail        context.CancelCauseFunc
	running     sync.WaitGroup
	delivered   atomic.Int64
	residentMiB []float64 // one sample per second
}

func newSteadyLoad(b *testing.B, name string, s server) *steadyLoad {
	l := &steadyLoad{name: name, server: s}
	l.ctx, l.fail = context.WithCancelCause(b.Context())
	b.Cleanup(l.running.Wait)
	for i := range steadyReaders {
		next, err := s.subscribe(l.ctx, streamName(i), fromLive)
		require.NoError(b, err, "subscribe")
		l.running.Go(func() { l.fail(countMessages(next, &l.delivered)) })
	}
	return l
}

// countMessages reads a subscription until it fails.
func countMessages(next func() ([]byte, error), count *atomic.Int64) error {
	for {
		data, err := next()
		if err != nil {
			return fmt.Errorf("receive: %w", err)
		}
		count.Add(int64(len(sequences(data))))
	}
}

func (l *steadyLoad) publish() {
	start := time.Now()
	for i := range steadyMessages() {
		time.Sleep(time.Until(start.Add(time.Duration(i) * time.Second / steadyRate)))
		if err := l.server.publish(l.ctx, streamName(i%steadyReaders), payload(i, steadyPayload)); err != nil {
			l.fail(fmt.Errorf("publish: %w", err))
			return
		}
	}
}

// printMemory prints the mean of each minute, which evens out garbage collections.
func printMemory(loads []*steadyLoad) {
	fmt.Print("\n| Resident MiB in minute |")
	for minute := range *memoryRun + quietMinutes {
		fmt.Printf(" %d |", minute+1)
	}
	fmt.Printf("\n|---|%s\n", strings.Repeat("--:|", *memoryRun+quietMinutes))
	for _, l := range loads {
		fmt.Printf("| %s |", l.name)
		for samples := range slices.Chunk(l.residentMiB, 60) {
			fmt.Printf(" %.0f |", mean(samples))
		}
		fmt.Println()
	}
	fmt.Printf("\nThe last %d minutes had no traffic.\n\n", quietMinutes)
}

// popularStream is a stream that keeps one SSE reader, and that many more join after a quiet period.
type popularStream struct {
	frames, payloadBytes int
	throughEdge          bool
}

// BenchmarkBaselineJoins compares the CPU time that SSE joins take with this build and with the one in
// -baseline, once the caches have had time to drop a stream's frames. It includes PostgreSQL's time.
func BenchmarkBaselineJoins(b *testing.B) {
	if *baseline == "" {
		b.Skip("needs -baseline")
	}
	builds := [2]joinTarget{startJoinTarget(b, fanfarePath()), startJoinTarget(b, *baseline)}
	var popular []popularStream
	for _, throughEdge := range []bool{false, true} {
		// The frames of the last stream do not fit in the SSE handler's cache.
		popular = append(popular, popularStream{50, smallPayload, throughEdge},
			popularStream{history, smallPayload, throughEdge}, popularStream{150, steadyPayload, throughEdge})
	}
	for _, p := range popular {
		for _, build := range builds {
			build.fill(b, p)
		}
	}
	time.Sleep(65 * time.Second)
	report := "| Joins after a quiet minute | CPU per join | Baseline | Ratio |\n|---|--:|--:|--:|\n"
	for _, p := range popular {
		// The builds take turns of one second, because the machine's speed drifts.
		cpu := takeTurns(*rounds*3, func(build, _ int) float64 { return builds[build].joinCPUMillis(b, p) })
		report += fmt.Sprintf("| %s | %.2f ms | %.2f ms | %.2f |\n", p.name(), mean(cpu[0]), mean(cpu[1]), mean(cpu[0])/mean(cpu[1]))
	}
	fmt.Printf("\n%s\n", report)
}

func (p popularStream) name() string {
	return fmt.Sprintf("%dx%dB-%s", p.frames, p.payloadBytes, map[bool]string{false: "direct", true: "edge"}[p.throughEdge])
}

// joinTarget is a replica with an edge in front of it.
type joinTarget struct {
	replica
	edgePID  int
	edgeAddr string
}

func startJoinTarget(b *testing.B, path string) joinTarget {
	t := joinTarget{replica: startFanfare(b, path)}
	t.edgePID, t.edgeAddr = startEdge(b, path, t.replica)
	return t
}

// url has no start parameter, so a client replays the whole backlog.
func (t joinTarget) url(p popularStream) string {
	address := t.httpAddr
	if p.throughEdge {
		address = t.edgeAddr
	}
	return "http://" + address + "/v1/events/bench/" + p.name()
}

// fill publishes the stream's frames to a reader, which stays connected. Both caches then hold them.
func (t joinTarget) fill(b *testing.B, p popularStream) {
	// The SSE cache serves the most joins by itself if the stream exists before its first reader.
	require.NoError(b, t.overGRPC().publish(b.Context(), p.name(), payload(0, p.payloadBytes)))
	next, err := subscribeSSE(b.Context(), t.url(p), fromLive, "fanfare.caught_up")
	require.NoError(b, err)
	var delivered atomic.Int64
	var reading sync.WaitGroup
	b.Cleanup(reading.Wait)
	reading.Go(func() { _ = countMessages(next, &delivered) }) // it fails when b ends
	cachedReplay{frames: p.frames - 1, payloadBytes: p.payloadBytes}.publish(b, t.replica, p.name())
	testenv.Eventually(b, "the reader has every frame", func() bool { return delivered.Load() == int64(p.frames-1) })
}

// joinCPUMillis returns the CPU time per join of 100 clients that join within a second.
func (t joinTarget) joinCPUMillis(b *testing.B, p popularStream) float64 {
	const joins = 100
	cpuUsed := startCPUTimer(b, append([]int{t.edgePID}, t.pids...))
	joined := offer(b, func(ctx context.Context) error {
		ctx, leave := context.WithCancel(ctx)
		defer leave()
		_, err := subscribeSSE(ctx, t.url(p), fromLive, "fanfare.caught_up")
		return err
	}, timeout, joins, 1)()
	require.EqualValues(b, joins, joined, "successful joins")
	return cpuUsed().Seconds() * 1000 / joins
}
