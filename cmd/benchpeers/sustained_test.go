//go:build linux

package benchpeers

import (
	"context"
	"fmt"
	"math"
	"math/rand/v2"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

const (
	// maxInFlight is the default window of a Publisher.
	maxInFlight = 1024
	// subscribedStreams is the number of streams that have a subscriber during a sustained run.
	subscribedStreams = 50
)

// sustainedCase is a line of the plot. Its start function also returns the server's database,
// if it has one.
type sustainedCase struct {
	name, title, color string
	start              func(*testing.B) (server, *pgtest.Server)
}

func sustainedCases() []sustainedCase {
	fanfare := func(settings ...string) func(*testing.B) (server, *pgtest.Server) {
		return func(b *testing.B) (server, *pgtest.Server) {
			db := pgtest.Start(b, settings...)
			return startReplica(b, fanfarePath(), db).withSharedPublisher(b), db
		}
	}
	cluster := func(b *testing.B) (server, *pgtest.Server) { return jetStreamCluster(withIDs)(b), nil }
	return []sustainedCase{
		{"recommended", "Fanfare, recommended PostgreSQL settings", fanfareColor, fanfare(recommendedSettings(*rate)...)},
		// pgtest lowers shared_buffers, so this case restores PostgreSQL's default.
		{"defaults", "Fanfare, PostgreSQL's defaults", untunedColor, fanfare("shared_buffers=128MB")},
		{"jetstream", "JetStream, 3 nodes, message IDs", flushColor, cluster},
	}
}

// recommendedSettings applies the sizing rule of docs/benchmarks/README.md.
func recommendedSettings(framesPerSecond int) []string {
	thousands := (framesPerSecond + 999) / 1000
	return []string{fmt.Sprintf("shared_buffers=%dMB", 256*thousands), fmt.Sprintf("max_wal_size=%dGB", thousands)}
}

// BenchmarkSustained offers each server a fixed rate for long enough to include trimming, key
// expiry, VACUUM and checkpoints.
func BenchmarkSustained(b *testing.B) {
	if *minutes == 0 {
		b.Skip("needs -minutes")
	}
	require.NotEmpty(b, *binDir, `run this benchmark with "make bench-peers"`)
	require.Positive(b, *minutes, "-minutes")
	require.Positive(b, *rate, "-rate")
	for _, c := range sustainedCases() {
		b.Run(c.name, func(b *testing.B) {
			s, db := c.start(b)
			sustain(b, s, db, newTimeline(b, c.name))
		})
	}
	writePlot(b, sustainedCases())
}

// sustain puts s under load, and calls record after each minute.
func sustain(b *testing.B, s server, db *pgtest.Server, record func(minute)) {
	warmUp(b, s.publish)
	sampleDatabase := newDatabaseSampler(b, db)
	load := startLoad(b, s)
	for i := 1; i <= *minutes; i++ {
		cpuUsed := startCPUTimer(b, s.pids)
		select {
		case <-time.After(time.Until(load.start.Add(time.Duration(i) * time.Minute))):
		case <-load.ctx.Done():
			b.Fatal(context.Cause(load.ctx))
		}
		acks, deliveries := load.takeLatencies()
		require.True(b, len(acks) > 0 && len(deliveries) > 0, "no progress in minute %d", i)
		m := sampleDatabase(len(acks))
		m[colMinute], m[colRate], m[colCores] = float64(i), math.Round(float64(len(acks))/60), cpuUsed().Minutes()
		m[colP50], m[colP99], m[colDeliveryP99] = quantile(acks, 0.5), quantile(acks, 0.99), quantile(deliveries, 0.99)
		record(m)
	}
	testenv.Eventually(b, "every message is acknowledged and delivered", load.finished)
	require.NoError(b, context.Cause(load.ctx))
}

// newDatabaseSampler returns a function that reads the table sizes, and divides the WAL since
// its previous call by a number of frames. It reads nothing if db is nil.
func newDatabaseSampler(b *testing.B, db *pgtest.Server) func(frames int) minute {
	if db == nil {
		return func(int) minute { return minute{} }
	}
	const walSQL = "select (pg_current_wal_lsn() - '0/0')::float8"
	const sizeSQL = "select pg_total_relation_size($1::text) / 2 ^ 20"
	conn := pgtest.Dial(b, db.URL("postgres"))
	wal := pgtest.Query[float64](b, conn, walSQL)
	return func(frames int) minute {
		before := wal
		wal = pgtest.Query[float64](b, conn, walSQL)
		return minute{
			colWAL:    (wal - before) / float64(frames),
			colFrames: pgtest.Query[float64](b, conn, sizeSQL, "fanfare.channel_frames"),
			colKeys:   pgtest.Query[float64](b, conn, sizeSQL, "fanfare.idempotency_keys"),
		}
	}
}

// load publishes to random streams on a fixed schedule. Latencies run from the time at which a
// message was due, so they include any wait for room in the window.
type load struct {
	server    server
	start     time.Time
	ctx       context.Context // ends with the first failure
	fail      context.CancelCauseFunc
	published chan struct{} // closed after the last acknowledgment

	mu               sync.Mutex // guards the fields below
	acks, deliveries []float64  // latencies in milliseconds
	undelivered      map[int]time.Time
}

func startLoad(b *testing.B, s server) *load {
	l := &load{server: s, published: make(chan struct{}), undelivered: map[int]time.Time{}}
	l.ctx, l.fail = context.WithCancelCause(b.Context())
	var running sync.WaitGroup
	b.Cleanup(running.Wait)
	for i := range subscribedStreams {
		next, err := s.subscribe(l.ctx, streamName(i), fromLive)
		require.NoError(b, err, "subscribe")
		running.Go(func() { l.fail(l.follow(next)) })
	}
	l.start = time.Now()
	running.Go(l.offer)
	return l
}

func (l *load) offer() {
	defer close(l.published)
	var window errgroup.Group
	window.SetLimit(maxInFlight)
	for i := 0; l.ctx.Err() == nil && time.Since(l.start) < time.Duration(*minutes)*time.Minute; i++ {
		due := l.start.Add(time.Duration(i) * time.Second / time.Duration(*rate))
		time.Sleep(time.Until(due))
		window.Go(func() error {
			if err := l.publish(i, due); err != nil {
				l.fail(fmt.Errorf("publish: %w", err))
			}
			return nil
		})
	}
	_ = window.Wait() // failures are reported through l.fail
}

func (l *load) publish(sequence int, due time.Time) error {
	stream := rand.N(streams)
	if stream < subscribedStreams {
		l.mu.Lock()
		l.undelivered[sequence] = due
		l.mu.Unlock()
	}
	err := l.server.publish(l.ctx, streamName(stream), payload(sequence, smallPayload))
	l.mu.Lock()
	defer l.mu.Unlock()
	l.acks = append(l.acks, time.Since(due).Seconds()*1000)
	return err
}

// follow reads one subscription until it fails or a message is repeated.
func (l *load) follow(next func() ([]byte, error)) error {
	for {
		data, err := next()
		if err != nil {
			return fmt.Errorf("receive: %w", err)
		}
		for _, sequence := range sequences(data) {
			if !l.markDelivered(sequence) {
				return fmt.Errorf("message %d was delivered twice", sequence)
			}
		}
	}
}

func (l *load) markDelivered(sequence int) (expected bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	due, expected := l.undelivered[sequence]
	delete(l.undelivered, sequence)
	l.deliveries = append(l.deliveries, time.Since(due).Seconds()*1000)
	return expected
}

// takeLatencies returns the latencies since its previous call.
func (l *load) takeLatencies() (acks, deliveries []float64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	acks, deliveries = l.acks, l.deliveries
	l.acks, l.deliveries = nil, nil
	return acks, deliveries
}

func (l *load) finished() bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	select {
	case <-l.published:
		return len(l.undelivered) == 0
	default:
		return false
	}
}
