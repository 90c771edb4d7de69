//go:build linux

package benchpeers

import (
	"bytes"
	"context"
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
	subscribers = flag.Int("subscribers", 4000, "number of subscribers, at least 5")
	baseline    = flag.String("baseline", "", "absolute path of another fanfare binary to measure")

	// "make bench-peers" sets these paths.
	binDir         = flag.String("bin", "", "directory that holds fanfare and receives the report")
	centrifugoPath = flag.String("centrifugo", "", "path of centrifugo")
	natsPath       = flag.String("nats", "", "path of nats-server")
	nchanDir       = flag.String("nchan", "", "directory into which deploy/debian.sh unpacked nginx and Nchan")
)

const (
	payloadBytes = 200
	// streams is the number of streams that concurrent callers share.
	streams = 100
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
	require.NotEmpty(b, *binDir, `run this benchmark with "make bench-peers"`)
	require.GreaterOrEqual(b, *subscribers, 5, "-subscribers")
	systems := allSystems()
	for range *rounds {
		for _, s := range systems {
			run := func(name string, start func(*testing.B) server, measure func(*testing.B, server) figures) {
				ok := b.Run(s.name+"/"+name, func(b *testing.B) {
					for m, value := range measure(b, start(b)) {
						s.samples[m] = append(s.samples[m], value)
						b.ReportMetric(value, metrics[m].unit)
					}
					b.ReportMetric(0, "ns/op")
				})
				if !ok {
					b.FailNow()
				}
			}
			if s.forPublishers != nil {
				run("publish", s.forPublishers, measurePublishers)
			}
			run("subscribe", s.forSubscribers, measureSubscribers)
		}
	}
	var rows []row
	for _, s := range systems {
		// The -bench pattern may have excluded the system.
		if len(s.samples) > 0 {
			rows = append(rows, s.row)
		}
	}
	writeReport(b, *binDir, rows, describeRun(b))
}

type figures map[metric]float64

func measurePublishers(b *testing.B, s server) figures {
	publishRate(b, s, 512, *duration/2) // creates the streams and fills the connection pools
	return figures{
		oneCaller:   publishRate(b, s, 1, *duration),
		manyCallers: publishRate(b, s, 512, *duration),
	}
}

// publishRate returns the number of acknowledged publishes per second. Each caller has one
// request in flight.
func publishRate(b *testing.B, s server, callers int, d time.Duration) float64 {
	ctx, cancel := context.WithTimeout(b.Context(), d+timeout)
	defer cancel()
	var (
		group   errgroup.Group
		count   atomic.Int64
		message = payload(0)
		start   = time.Now()
	)
	for caller := range callers {
		group.Go(func() error {
			for time.Since(start) < d {
				if err := s.publish(ctx, streamName(caller%streams), message); err != nil {
					return err
				}
				count.Add(1)
			}
			return nil
		})
	}
	require.NoError(b, group.Wait(), "publish")
	return float64(count.Load()) / time.Since(start).Seconds()
}

func measureSubscribers(b *testing.B, s server) figures {
	result := figures{}

	single := newAudience(b, s, streamName(0))
	single.grow(1)
	var latencies []float64
	for start := time.Now(); time.Since(start) < *duration*2; {
		time.Sleep(2 * time.Millisecond) // lets the server become idle
		latencies = append(latencies, single.broadcast().Seconds()*1000)
	}
	result[latencyP50], result[latencyP99] = quantile(latencies, 0.5), quantile(latencies, 0.99)

	// The first fifth of the subscribers absorbs fixed costs, such as database connections.
	crowd := newAudience(b, s, streamName(1))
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
			next, err := a.server.subscribe(a.ctx, a.stream)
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
		// Ignore the framing, heartbeats and notices of each protocol.
		_, rest, ok := bytes.Cut(data, []byte(`"seq=`))
		if !ok {
			continue
		}
		digits, _, _ := bytes.Cut(rest, []byte("x"))
		if got, err := strconv.Atoi(string(digits)); err != nil || got != sequence {
			return fmt.Errorf("expected message %d, received %s", sequence, data)
		}
		sequence++
		a.received <- time.Now()
	}
}

// broadcast publishes a message and returns the time until the last subscriber received it.
// Waiting for every message keeps servers from sending several in one write.
func (a *audience) broadcast() time.Duration {
	ctx, cancel := context.WithTimeout(a.ctx, timeout)
	defer cancel()
	start := time.Now()
	require.NoError(a.b, a.server.publish(ctx, a.stream, payload(a.sequence)), "publish")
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

// payload returns a JSON string, which every protocol carries without further encoding.
func payload(sequence int) []byte {
	prefix := fmt.Appendf(nil, `"seq=%d`, sequence)
	return slices.Concat(prefix, bytes.Repeat([]byte("x"), payloadBytes-len(prefix)-1), []byte(`"`))
}

func streamName(i int) string { return "s" + strconv.Itoa(i) }
