//go:build linux

package benchpeers

import (
	"bytes"
	"context"
	"crypto/rand"
	"flag"
	"fmt"
	"os"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
)

var (
	rounds      = flag.Int("rounds", 3, "number of times that each server is measured")
	duration    = flag.Duration("time", time.Second, "length of a publish measurement, and half that of a latency measurement")
	subscribers = flag.Int("subscribers", 5000, "number of subscribers, at least 5")
	baseline    = flag.String("baseline", "", "absolute path of another fanfare binary to compare with, instead of the peers")
	minutes     = flag.Int("minutes", 0, "length of each sustained run, instead of the short comparison")
	rate        = flag.Int("rate", 5000, "messages per second that a sustained run offers")
	overload    = flag.Bool("overload", false, "run Fanfare beyond its capacity, instead of the comparison")
	memoryRun   = flag.Int("memory", 0, "minutes of steady traffic during which memory is measured, instead of the comparison")

	// "make bench-peers" sets these paths.
	binDir         = flag.String("bin", "", "directory that holds fanfare and receives the report")
	centrifugoPath = flag.String("centrifugo", "", "path of centrifugo")
	natsPath       = flag.String("nats", "", "path of nats-server")
	pgbouncerPath  = flag.String("pgbouncer", "", "path of pgbouncer")
	nchanDir       = flag.String("nchan", "", "directory into which deploy/dev/debian.sh unpacked nginx and Nchan")
)

const (
	smallPayload  = 200
	largePayload  = 16 << 10
	replayPayload = 10_000
	// callers is the number of concurrent publishers.
	callers = 512
	// streams is the number of streams that concurrent callers share.
	streams = 1000
	// history is the number of messages that each stream keeps, as in Fanfare by default.
	history = 1000
	// broadcasts is the number of messages over which the CPU time per delivery is averaged.
	broadcasts = 25
	// timeout limits the wait for a server, an acknowledgment or a delivery.
	timeout = time.Minute
)

func TestMain(m *testing.M) { os.Exit(pgtest.Run(m)) }

// BenchmarkPeers measures each system once per round, so that a slow period of the machine
// affects all of them. Servers start afresh, because a used heap would hide their growth.
func BenchmarkPeers(b *testing.B) {
	skipUnlessComparingPeers(b)
	require.GreaterOrEqual(b, *subscribers, 5, "-subscribers")
	systems := allSystems()
	for range *rounds {
		for _, s := range systems {
			run := func(name string, start func(*testing.B) server, measure func(*testing.B, server) figures) {
				if start != nil {
					s.run(b, name, func(b *testing.B) figures { return measure(b, start(b)) })
				}
			}
			run("publish", s.forPublishers, measurePublishers)
			run("deliver", s.forDelivery, measureDelivery)
			run("subscribe", s.forSubscribers, measureSubscribers)
			if s.forSubscribers != nil {
				s.run(b, "audience", func(b *testing.B) figures { return measureLargeAudience(b, s.forSubscribers, busyRate) })
			}
		}
	}
	var rows []row
	for _, s := range systems {
		rows = append(rows, s.row)
	}
	writeReport(b, *binDir, rows, describeRun(b))
}

func skipUnlessComparingPeers(b *testing.B) {
	if *baseline != "" || *minutes != 0 || *overload || *memoryRun != 0 {
		b.Skip("-baseline, -minutes, -overload and -memory select other benchmarks")
	}
	require.NotEmpty(b, *binDir, `run this benchmark with "make bench-peers"`)
}

type figures map[metric]float64

// run calls measure in a sub-benchmark, and adds the figures to r.
func (r row) run(b *testing.B, name string, measure func(*testing.B) figures) {
	if !b.Run(r.name+"/"+name, func(b *testing.B) { r.record(b, "", measure(b)) }) {
		b.FailNow()
	}
}

// record adds one round's figures to r, and reports them as the result of b.
func (r row) record(b *testing.B, unitPrefix string, result figures) {
	for m, value := range result {
		r.samples[m] = append(r.samples[m], value)
		b.ReportMetric(value, unitPrefix+metrics[m].unit)
	}
	b.ReportMetric(0, "ns/op")
}

func measurePublishers(b *testing.B, s server) figures {
	warmUp(b, s.publish)
	return figures{
		oneCaller:   publishRate(b, s.publish, singleCaller, *duration),
		manyCallers: publishRate(b, s.publish, smallMessages, *duration),
		manyLarge:   publishRate(b, s.publish, largeMessages, *duration),
	}
}

// workload describes callers that each have one publish in flight, and that together cycle
// through the streams.
type workload struct{ callers, streams, payloadBytes int }

var (
	singleCaller  = workload{1, 1, smallPayload}
	smallMessages = workload{callers, streams, smallPayload}
	largeMessages = workload{callers, streams, largePayload}
)

// warmUp creates the streams and fills the connection pools.
func warmUp(b *testing.B, publish publishFunc) {
	concurrently(b, streams, func(ctx context.Context, i int) error {
		return publish(ctx, streamName(i), payload(0, smallPayload))
	})
	publishRate(b, publish, smallMessages, *duration/2)
}

// concurrently calls fn for each i in [0, n), with a limit on the calls in flight.
func concurrently(b *testing.B, n int, fn func(ctx context.Context, i int) error) {
	ctx, cancel := context.WithTimeout(b.Context(), timeout)
	defer cancel()
	var group errgroup.Group
	group.SetLimit(64)
	for i := range n {
		group.Go(func() error { return fn(ctx, i) })
	}
	require.NoError(b, group.Wait())
}

// publishRate returns the number of acknowledged publishes per second.
func publishRate(b *testing.B, publish publishFunc, w workload, d time.Duration) float64 {
	ctx, cancel := context.WithTimeout(b.Context(), d+timeout)
	defer cancel()
	var (
		group   errgroup.Group
		count   atomic.Int64
		message = payload(0, w.payloadBytes)
		start   = time.Now()
	)
	for range w.callers {
		group.Go(func() error {
			for time.Since(start) < d {
				if err := publish(ctx, streamName(int(count.Add(1))%w.streams), message); err != nil {
					return err
				}
			}
			return nil
		})
	}
	require.NoError(b, group.Wait(), "publish")
	return float64(count.Load()) / time.Since(start).Seconds()
}

func measureDelivery(b *testing.B, s server) figures {
	result := measureLatency(b, s)
	replayMillis(b, s, streamName(1), history/10, replayPayload) // warms up the server's read path
	result[replaySmall] = replayMillis(b, s, streamName(2), history, smallPayload)
	result[replayLarge] = replayMillis(b, s, streamName(3), history, replayPayload)
	return result
}

func measureLatency(b *testing.B, s server) figures {
	single := newAudience(b, s, streamName(0))
	single.grow(1)
	var latencies []float64
	for start := time.Now(); time.Since(start) < *duration*2; {
		latencies = append(latencies, single.idleLatencyMillis())
	}
	return latencyFigures(latencies)
}

func latencyFigures(latencies []float64) figures {
	return figures{latencyP50: quantile(latencies, 0.5), latencyP99: quantile(latencies, 0.99)}
}

// replayMillis fills an unused stream with n messages, and returns the time that its first
// subscriber takes to connect and receive them all.
func replayMillis(b *testing.B, s server, stream string, n, payloadBytes int) float64 {
	concurrently(b, n, func(ctx context.Context, i int) error {
		return s.publish(ctx, stream, payload(i, payloadBytes))
	})
	time.Sleep(200 * time.Millisecond) // lets the server become idle
	return timeReplay(b, s, stream, n)
}

// timeReplay returns the milliseconds that a new subscriber takes to receive a stream's n messages.
func timeReplay(b *testing.B, s server, stream string, n int) float64 {
	ctx, cancel := context.WithTimeout(b.Context(), timeout)
	defer cancel()
	start := time.Now()
	next, err := s.subscribe(ctx, stream, fromOldest)
	require.NoError(b, err, "subscribe")
	// Concurrent publishes are stored in any order.
	received := map[int]bool{}
	for len(received) < n {
		data, err := next()
		require.NoError(b, err, "replayed %d of %d messages", len(received), n)
		for _, sequence := range sequences(data) {
			require.False(b, received[sequence], "message %d was replayed twice", sequence)
			received[sequence] = true
		}
	}
	return time.Since(start).Seconds() * 1000
}

func measureSubscribers(b *testing.B, s server) figures {
	result := figures{}

	// The first fifth of the subscribers absorbs fixed costs, such as database connections.
	crowd := newAudience(b, s, streamName(0))
	first := *subscribers / 5
	crowd.grow(first)
	before := memoryKiB(b, s.pids)
	crowd.grow(*subscribers - first)
	result[memory] = (memoryKiB(b, s.pids) - before) / float64(*subscribers-first)

	cpuUsed := startCPUTimer(b, s.pids)
	for range broadcasts {
		crowd.broadcast()
	}
	result[cpu] = cpuUsed().Seconds() * 1e6 / float64(broadcasts*crowd.size)
	return result
}

// audience is the set of subscribers of one stream. Each has its own connection.
type audience struct {
	b        *testing.B
	server   server
	stream   string
	size     int
	sequence int // number of the next message

	ctx      context.Context
	running  sync.WaitGroup
	fail     context.CancelCauseFunc
	received chan time.Time
}

func newAudience(b *testing.B, s server, stream string) *audience {
	a := &audience{b: b, server: s, stream: stream, received: make(chan time.Time, *subscribers)}
	a.ctx, a.fail = context.WithCancelCause(b.Context())
	b.Cleanup(a.running.Wait)
	return a
}

// grow adds n subscribers, and then checks that all subscribers receive a message.
func (a *audience) grow(n int) {
	var group errgroup.Group
	group.SetLimit(8)
	stop := time.AfterFunc(timeout+time.Duration(n)*10*time.Millisecond, func() { a.fail(os.ErrDeadlineExceeded) }).Stop
	defer stop()
	for range n {
		sequence := a.sequence
		group.Go(func() error {
			next, err := a.server.subscribe(a.ctx, a.stream, fromLive)
			if err == nil {
				a.running.Go(func() { a.fail(a.follow(next, sequence)) })
			}
			return err
		})
	}
	require.NoError(a.b, group.Wait(), "subscribe")
	a.size += n
	// Nchan answers before the worker that owns the channel knows of the subscriber.
	time.Sleep(100 * time.Millisecond)
	a.broadcast()
}

// follow reads one subscription until it fails or a message is missing or repeated.
func (a *audience) follow(next func() ([]byte, error), sequence int) error {
	for {
		data, err := next()
		if err != nil {
			return err
		}
		for _, got := range sequences(data) {
			if got != sequence {
				return fmt.Errorf("expected message %d, received %s", sequence, data)
			}
			sequence++
			a.received <- time.Now()
		}
	}
}

// broadcast publishes a message and returns the time until the last subscriber received it.
// Waiting for every message keeps servers from sending several in one write.
func (a *audience) broadcast() time.Duration {
	ctx, cancel := context.WithTimeout(a.ctx, timeout)
	defer cancel()
	start := time.Now()
	require.NoError(a.b, a.server.publish(ctx, a.stream, payload(a.sequence, smallPayload)), "publish")
	var last time.Time
	for i := range a.size {
		select {
		case last = <-a.received:
		case <-ctx.Done():
			a.b.Fatalf("message %d reached %d of %d subscribers: %v", a.sequence, i, a.size, context.Cause(ctx))
		}
	}
	a.sequence++
	return last.Sub(start)
}

func (a *audience) idleLatencyMillis() float64 {
	time.Sleep(2 * time.Millisecond) // lets the server become idle
	return a.broadcast().Seconds() * 1000
}

const sequencePrefix = `"seq=`

// filler is random, so that no server gains by compressing it.
var filler = func() (text []byte) {
	for len(text) < largePayload {
		text = append(text, rand.Text()...)
	}
	return text
}()

// payload returns a JSON string of size bytes, which every protocol carries without further
// encoding.
func payload(sequence, size int) []byte {
	prefix := fmt.Appendf(nil, "%s%dx", sequencePrefix, sequence)
	return slices.Concat(prefix, filler[:size-len(prefix)-1], []byte(`"`))
}

// sequences returns the numbers of the payloads in data. It ignores the framing, heartbeats and
// notices of each protocol.
func sequences(data []byte) (list []int) {
	for _, rest := range bytes.Split(data, []byte(sequencePrefix))[1:] {
		digits, _, _ := bytes.Cut(rest, []byte("x"))
		if sequence, err := strconv.Atoi(string(digits)); err == nil {
			list = append(list, sequence)
		}
	}
	return list
}

func streamName(i int) string { return "s" + strconv.Itoa(i) }
