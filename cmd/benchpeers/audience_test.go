//go:build linux

package benchpeers

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"os"
	"os/exec"
	"runtime"
	"runtime/debug"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

const (
	// busyRate and quietRate are in messages per second. They have no common divisor, so the quiet
	// stream's messages fall at every point between two of the busy stream's.
	busyRate, quietRate = 20, 17
	// promptReaders is the number of the busy stream's subscribers whose latency is measured.
	promptReaders = 10
	// readInterval is how often the others read. Otherwise the load generator would be the bottleneck.
	readInterval = 500 * time.Millisecond
)

// measureLargeAudience publishes at a fixed rate to a busy stream, which has all the subscribers
// but one. That one follows a quiet stream, from a process of its own.
func measureLargeAudience(b *testing.B, start func(*testing.B) server, rate float64) figures {
	reserveServerCPU(b)
	s := start(b)
	busy := newTimedStream(b, s, streamName(0), *subscribers, history)
	quiet := startQuietProcess(b, s.endpoint)
	runtime.GC()
	defer pauseGC()()
	time.Sleep(readInterval) // lets the server become idle

	began, seconds := time.Now(), audienceSeconds()
	usedHere := ownCPUTime(b)
	quiet.begin()
	busy.publishAt(rate, seconds)
	b.ReportMetric((ownCPUTime(b)-usedHere).Seconds()/time.Since(began).Seconds(), "generator-cores")
	busy.awaitDeliveries()
	result := quiet.awaitFigures()
	result[deliveries] = float64(busy.delivered.Load()) / max(seconds, busy.lastArrival.Sub(began).Seconds())
	result[busyLatency] = quantile(busy.latencies, 0.5)
	return result
}

func audienceSeconds() float64 { return 5 * duration.Seconds() }

// quietEndpointEnv names the variable that passes an endpoint to BenchmarkQuietProcess, as JSON.
const quietEndpointEnv = "BENCHPEERS_QUIET_ENDPOINT"

// quietProcess runs BenchmarkQuietProcess. In the audience's process, the quiet stream would also wait
// for that process's thousands of goroutines, which says nothing about the server.
type quietProcess struct {
	b       *testing.B
	process *servicetest.Process
	stdin   io.Closer
}

// startQuietProcess returns when the process has subscribed. The process inherits this one's CPUs.
func startQuietProcess(b *testing.B, e endpoint) quietProcess {
	encoded, err := json.Marshal(e)
	require.NoError(b, err)
	cmd := exec.Command(os.Args[0], "-test.run=^$", "-test.bench=^BenchmarkQuietProcess$", "-test.benchtime=1x", "-time="+duration.String())
	cmd.Env = append(os.Environ(), quietEndpointEnv+"="+string(encoded))
	stdin, err := cmd.StdinPipe()
	require.NoError(b, err)
	q := quietProcess{b, servicetest.Launch(b, cmd), stdin}
	_, err = q.process.AwaitOutput(b.Context(), "subscribed\n")
	require.NoError(b, err)
	return q
}

func (q quietProcess) begin() { require.NoError(q.b, q.stdin.Close()) }

func (q quietProcess) awaitFigures() (result figures) {
	match, err := q.process.AwaitOutput(q.b.Context(), "figures: (.*)\n")
	require.NoError(q.b, err)
	require.NoError(q.b, json.Unmarshal([]byte(match[1]), &result))
	return result
}

// BenchmarkQuietProcess subscribes to the quiet stream, and publishes to it once its standard input ends.
func BenchmarkQuietProcess(b *testing.B) {
	if os.Getenv(quietEndpointEnv) == "" {
		b.Skip("runs only as a child of another benchmark")
	}
	var e endpoint
	require.NoError(b, json.Unmarshal([]byte(os.Getenv(quietEndpointEnv)), &e))
	quiet := newTimedStream(b, e.connect(b), streamName(1), 1, history)
	fmt.Println("subscribed")
	_, err := io.ReadAll(os.Stdin)
	require.NoError(b, err)

	quiet.publishAt(quietRate, audienceSeconds())
	quiet.awaitDeliveries()
	result, err := json.Marshal(figures{quietLatency: quantile(quiet.latencies, 0.5), quietPublish: quantile(quiet.publishTimes, 0.5)})
	require.NoError(b, err)
	fmt.Printf("figures: %s\n", result)
}

// pauseGC keeps a collection of this process's large heap from delaying the prompt readers.
func pauseGC() (resume func()) {
	percent := debug.SetGCPercent(-1)
	return func() { debug.SetGCPercent(percent) }
}

func ownCPUTime(b *testing.B) time.Duration {
	var t unix.Timespec
	require.NoError(b, unix.ClockGettime(unix.CLOCK_PROCESS_CPUTIME_ID, &t))
	return time.Duration(t.Nano())
}

// timedStream is a stream whose messages carry the time of their publish.
type timedStream struct {
	b                    *testing.B
	server               server
	name                 string
	subscribers          int
	payloadBytes         int
	published, delivered atomic.Int64
	ctx                  context.Context
	fail                 context.CancelCauseFunc

	mu                      sync.Mutex // guards the fields below
	latencies, publishTimes []float64  // in milliseconds
	lastArrival             time.Time  // at a prompt reader
}

func newTimedStream(b *testing.B, s server, name string, subscribers, oldMessages int) *timedStream {
	t := &timedStream{b: b, server: s, name: name, subscribers: subscribers, payloadBytes: smallPayload}
	t.ctx, t.fail = context.WithCancelCause(b.Context())
	// These messages have no number, so a subscriber ignores any that arrive late.
	old := bytes.Replace(payload(0, smallPayload), []byte("seq"), []byte("old"), 1)
	concurrently(b, oldMessages, func(ctx context.Context, _ int) error { return s.publish(ctx, name, old) })

	var reading sync.WaitGroup
	b.Cleanup(reading.Wait)
	var paced atomic.Bool
	defer paced.Store(true)
	spacing := promptSpacing(subscribers)
	concurrently(b, subscribers, func(_ context.Context, i int) error {
		ctx, prompt := t.ctx, i%spacing == spacing/2
		if !prompt {
			ctx = context.WithValue(ctx, pacedKey{}, &paced)
		}
		next, err := s.subscribe(ctx, name, fromLive)
		if err == nil {
			reading.Go(func() { t.fail(t.read(next, prompt)) })
		}
		return err
	})
	return t
}

// promptSpacing returns how many of a stream's subscribers there are for each prompt reader.
func promptSpacing(n int) int {
	if n <= promptReaders {
		return 1
	}
	return min(n, max(1, *subscribers/promptReaders))
}

func (t *timedStream) read(next func() ([]byte, error), prompt bool) error {
	for {
		data, err := next()
		if err != nil {
			return err
		}
		if prompt {
			t.recordArrivals(data)
		}
		t.delivered.Add(int64(bytes.Count(data, []byte(sequencePrefix))))
	}
}

func (t *timedStream) recordArrivals(data []byte) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, published := range sequences(data) {
		t.lastArrival = time.Now()
		t.latencies = append(t.latencies, float64(t.lastArrival.UnixMicro()-int64(published))/1000)
	}
}

func (t *timedStream) publishAt(rate, seconds float64) {
	offer(t.b, t.publishOne, timeout, rate, seconds)()
}

func (t *timedStream) publishOne(ctx context.Context) error {
	start := time.Now()
	t.published.Add(1)
	if err := t.server.publish(ctx, t.name, payload(int(start.UnixMicro()), t.payloadBytes)); err != nil {
		t.fail(err)
		return err
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	t.publishTimes = append(t.publishTimes, time.Since(start).Seconds()*1000)
	return nil
}

func (t *timedStream) awaitDeliveries() {
	testenv.Eventually(t.b, "every subscriber to receive every message", func() bool {
		require.NoError(t.b, context.Cause(t.ctx))
		return t.delivered.Load() == t.published.Load()*int64(t.subscribers)
	})
}

// pacedKey is the context key of an *atomic.Bool. While it is true, the subscriber's connection
// empties its socket only once per readInterval.
type pacedKey struct{}

// subscriberDialer opens the connection of the subscriber that has this context.
type subscriberDialer struct{ ctx context.Context }

func (d subscriberDialer) Dial(network, address string) (net.Conn, error) {
	return dialSubscriber(d.ctx, network, address)
}

func dialSubscriber(ctx context.Context, network, address string) (net.Conn, error) {
	conn, err := new(net.Dialer).DialContext(ctx, network, address)
	if paced, ok := ctx.Value(pacedKey{}).(*atomic.Bool); ok && err == nil {
		return &pacedConn{Conn: conn, paced: paced, phase: time.Now().Add(-rand.N(readInterval))}, nil
	}
	return conn, err
}

// pausePacedReaders keeps all paced connections from reading while it is locked.
var pausePacedReaders sync.RWMutex

type pacedConn struct {
	net.Conn
	paced   *atomic.Bool
	phase   time.Time // spreads the reads of all connections
	emptied bool
}

func (c *pacedConn) Read(p []byte) (int, error) {
	if c.emptied && c.paced.Load() {
		time.Sleep(readInterval - time.Since(c.phase)%readInterval)
	}
	pausePacedReaders.RLock()
	pausePacedReaders.RUnlock()
	n, err := c.Conn.Read(p)
	c.emptied = n < len(p)
	return n, err
}

// serverCPU, if not empty, is the only CPU on which launch lets servers run.
var serverCPU string

// reserveServerCPU keeps this process and PostgreSQL off the servers' CPU until b ends.
func reserveServerCPU(b *testing.B) {
	var allowed unix.CPUSet
	require.NoError(b, unix.SchedGetaffinity(0, &allowed))
	require.GreaterOrEqual(b, allowed.Count(), 2, "CPUs")
	var cpus []string
	for cpu := 0; len(cpus) < allowed.Count(); cpu++ {
		if allowed.IsSet(cpu) {
			cpus = append(cpus, strconv.Itoa(cpu))
		}
	}
	assign := func(server string, own []string) {
		output, err := exec.Command("taskset", "--all-tasks", "--cpu-list", "--pid", strings.Join(own, ","), strconv.Itoa(os.Getpid())).CombinedOutput()
		require.NoError(b, err, "%s", output)
		serverCPU = server
		runtime.GOMAXPROCS(len(own))
	}
	assign(cpus[0], cpus[1:])
	b.Cleanup(func() { assign("", cpus) })
}
