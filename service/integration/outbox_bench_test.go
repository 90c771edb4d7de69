package integration

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/servicetest"
)

const (
	// slowFlushDelay is the time added to each WAL flush to simulate network storage.
	slowFlushDelay = 2 * time.Millisecond

	benchSendSQL   = "select fanfare.send('c', $1, $2)"
	benchInsertSQL = "insert into plain_outbox (channel, scope, payload) values ('c', $1, $2)"
)

var sendPayload = strings.Repeat("x", 200)

// sendBench is the fixture for benchmarks of the SQL function fanfare.send. It runs one
// Fanfare server with default settings on a dedicated PostgreSQL server.
type sendBench struct {
	*testing.B
	url    string
	conn   *pgx.Conn
	client fanfarev1.FanfareServiceClient
}

func newSendBench(b *testing.B, flushDelay time.Duration) *sendBench {
	db := servicetest.NewPostgreSQL(b, fmt.Sprint("commit_delay=", flushDelay.Microseconds()), "commit_siblings=0", "shared_buffers=512MB", "max_wal_size=8GB")
	s := &sendBench{B: b, url: db.URL, conn: pgtest.Dial(b, db.URL), client: servicetest.Start(b, db.URL).Client}
	pgtest.Exec(b, s.conn, `create table plain_outbox (id bigserial primary key, channel text, scope text, payload text);
		create table accounts (id int primary key, balance int);
		insert into accounts select generate_series(0, 9999), 0`)
	return s
}

// awaitOutboxPublished waits until the newest 10,000 outbox rows have been published, which
// covers one benchmark iteration. Checking the whole table would also scan every deleted row.
func (s *sendBench) awaitOutboxPublished() {
	const pendingSQL = `select max(id) is not null from fanfare.outbox
		where id between (select last_value - 9999 from fanfare.outbox_id_seq) and (select last_value from fanfare.outbox_id_seq)`
	for pgtest.Query[bool](s, s.conn, pendingSQL, pgx.QueryExecModeExec) {
		time.Sleep(5 * time.Millisecond)
	}
}

// callsPerSecond calls fn repeatedly on each connection and returns the sustained rate.
// The measured time includes emptying the outbox. A warm-up period keeps each client's
// first send out of the result, because that send has the extra cost of waking the
// sequencer (the background job that publishes outbox rows).
func (s *sendBench) callsPerSecond(conns []*pgx.Conn, fn func(*pgx.Conn) error) float64 {
	const warmUp, duration = 400 * time.Millisecond, 600 * time.Millisecond
	var g errgroup.Group
	var calls atomic.Int64
	start := time.Now().Add(warmUp)
	for _, conn := range conns {
		g.Go(func() (err error) {
			for err == nil && time.Since(start) < duration {
				if err = fn(conn); time.Now().After(start) {
					calls.Add(1)
				}
			}
			return err
		})
	}
	require.NoError(s, g.Wait())
	s.awaitOutboxPublished()
	return float64(calls.Load()) / time.Since(start).Seconds()
}

// writeFunc returns a function that runs sql, either alone or in a transaction that also
// updates an application's row.
func (s *sendBench) writeFunc(sql string, streams int, withUpdate bool) func(*pgx.Conn) error {
	return func(conn *pgx.Conn) error {
		run := func() error {
			_, err := conn.Exec(s.Context(), sql, strconv.Itoa(rand.N(streams)), sendPayload)
			return err
		}
		if !withUpdate {
			return run()
		}
		return pgx.BeginFunc(s.Context(), conn, func(tx pgx.Tx) error {
			if _, err := tx.Exec(s.Context(), "update accounts set balance = balance + 1 where id = $1", rand.N(10_000)); err != nil {
				return err
			}
			return run()
		})
	}
}

// compare calls measure and baseline alternately. It reports the median of each, and the
// ratio of the two medians.
func (s *sendBench) compare(unit string, measure func() float64, baselineUnit string, baseline func() float64) {
	var values, baselines []float64
	for s.Loop() {
		values, baselines = append(values, measure()), append(baselines, baseline())
	}
	s.ReportMetric(medianOf(values), unit)
	s.ReportMetric(medianOf(baselines), baselineUnit)
	s.ReportMetric(medianOf(values)/medianOf(baselines), "ratio")
}

func medianOf(values []float64) float64 { return slices.Sorted(slices.Values(values))[len(values)/2] }

// BenchmarkSendThroughput compares fanfare.send with a plain insert, using 64 clients and a
// slow disk. Run it with -benchtime 7x.
func BenchmarkSendThroughput(b *testing.B) {
	for _, withUpdate := range []bool{true, false} {
		for _, streams := range []int{1000, 1} {
			b.Run(fmt.Sprintf("update=%t/streams=%d", withUpdate, streams), func(b *testing.B) {
				s := newSendBench(b, slowFlushDelay)
				conns := makeSlice(64, func(int) *pgx.Conn { return pgtest.Dial(b, s.url) })
				s.compare("sends/s", func() float64 { return s.callsPerSecond(conns, s.writeFunc(benchSendSQL, streams, withUpdate)) },
					"inserts/s", func() float64 { return s.callsPerSecond(conns, s.writeFunc(benchInsertSQL, streams, withUpdate)) })
			})
		}
	}
}

// BenchmarkSendLatency compares the delivery latency of fanfare.send and the Publish RPC.
// Latency is measured from the commit for fanfare.send, and from the start of the call for
// Publish. Run it with -benchtime 200x.
func BenchmarkSendLatency(b *testing.B) {
	for _, flushDelay := range []time.Duration{0, slowFlushDelay} {
		b.Run(fmt.Sprint("flush=", flushDelay), func(b *testing.B) {
			s := newSendBench(b, flushDelay)
			sub, err := s.client.Subscribe(b.Context(), fromOldest(testStream))
			require.NoError(b, err)
			microsUntilFrame := func(start time.Time) float64 {
				defer time.Sleep(10 * time.Millisecond) // lets the replica become idle
				for {
					response, err := sub.Recv()
					require.NoError(b, err)
					if len(response.GetFrames()) > 0 {
						return float64(time.Since(start).Microseconds())
					}
				}
			}
			s.compare("send-µs", func() float64 {
				pgtest.Exec(b, s.conn, "select fanfare.send($1, $2, $3)", testStream.Channel, testStream.Scope, sendPayload)
				return microsUntilFrame(time.Now())
			}, "publish-µs", func() float64 {
				start, published := time.Now(), async(s.publish)
				defer func() { require.NoError(b, <-published) }()
				return microsUntilFrame(start)
			})
		})
	}
}

func (s *sendBench) publish() error {
	_, err := s.client.Publish(s.Context(), &fanfarev1.PublishRequest{Frame: durable(testStream, sendPayload)})
	return err
}

func (s *sendBench) sendBulk(frames, streams int) {
	pgtest.Exec(s, s.conn, "select count(fanfare.send('c', (i % $1)::text, $2)) from generate_series(1, $3::int) i", streams, sendPayload, frames)
}

// BenchmarkSendOldSnapshot sends 5,000 frames a second while an old snapshot prevents
// VACUUM, and reports the sequencer's speed in the first and last tenth of the run. Run it
// with -benchtime 120x.
func BenchmarkSendOldSnapshot(b *testing.B) {
	const frames = 5000
	for _, streams := range []int{1000, 1} {
		b.Run(fmt.Sprint("streams=", streams), func(b *testing.B) {
			s := newSendBench(b, slowFlushDelay)
			pgtest.Exec(b, pgtest.Dial(b, s.url), "begin isolation level repeatable read; select pg_current_xact_id()")
			var rates []float64
			for tick := time.Tick(time.Second); b.Loop(); {
				<-tick
				s.sendBulk(frames, streams)
				start := time.Now()
				s.awaitOutboxPublished()
				rates = append(rates, frames/time.Since(start).Seconds())
			}
			tenth := max(len(rates)/10, 1)
			b.ReportMetric(medianOf(rates[:tenth]), "first-frames/s")
			b.ReportMetric(medianOf(rates[len(rates)-tenth:]), "last-frames/s")
		})
	}
}

// BenchmarkSendBulkImpactOnPublish measures Publish calls while the sequencer drains a large number of
// outbox rows into another stream. Run it with -benchtime 100x.
func BenchmarkSendBulkImpactOnPublish(b *testing.B) {
	s := newSendBench(b, slowFlushDelay)
	s.sendBulk(100_000, 1)
	for b.Loop() {
		require.NoError(b, s.publish())
	}
	require.Positive(b, pgtest.Query[int](b, s.conn, "select count(*) from fanfare.outbox"), "the outbox drained before the benchmark ended")
}
