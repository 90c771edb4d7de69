package pgbacklog

import (
	"context"
	"crypto/rand"
	"fmt"
	mathrand "math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/backlog/wait"
)

// BenchmarkPublishers compares Store publishes with two baselines. The first baseline
// inserts one row and sends one NOTIFY per transaction. The second inserts 512 rows per
// transaction, without NOTIFY. Each iteration runs the store and both baselines for one
// second each, alternating the order to even out disk effects. It reports median rates and
// ratios; use -benchtime 7x or more.
func BenchmarkPublishers(b *testing.B) {
	const runTime = time.Second
	cycleScopes := func(n int) func(i int) string {
		return func(i int) string { return fmt.Sprint(i % n) }
	}
	for _, c := range []struct {
		name    string
		callers int
		scope   func(i int) string
	}{
		{"callers=1", 1, cycleScopes(1000)},
		{"callers=16", 16, cycleScopes(1000)},
		{"callers=64", 64, cycleScopes(1000)},
		{"callers=512", 512, cycleScopes(1000)},
		{"callers=512/one-stream", 512, cycleScopes(1)},
		{"callers=512/new-streams", 512, cycleScopes(1 << 62)},
	} {
		b.Run(c.name, func(b *testing.B) {
			url := newMigratedDatabase(b)
			s := startStore(b, url)
			payload := make([]byte, 200)
			var next atomic.Int64
			baseline := newBaselineTable(b, url, c.callers)
			runs := []func() float64{
				func() float64 {
					return measureRate(b, c.callers, runTime, func(ctx context.Context) error {
						_, err := backlog.Publish(ctx, s, backlog.Publication{
							Stream: backlog.StreamName{Channel: "bench", Scope: c.scope(int(next.Add(1)))}, Payload: payload,
						})
						return err
					})
				},
				func() float64 { return measureRate(b, c.callers, runTime, baseline.insertAndNotify) },
				func() float64 { return baselineBatchSize * measureRate(b, 1, runTime, baseline.insertMany) },
			}
			rates := make([][]float64, len(runs))
			var ratiosToSingleInsert, ratiosToBatchInsert []float64
			for backwards := false; b.Loop(); backwards = !backwards {
				iterationRates := make([]float64, len(runs))
				for i := range runs {
					if backwards {
						i = len(runs) - 1 - i
					}
					iterationRates[i] = runs[i]()
					rates[i] = append(rates[i], iterationRates[i])
				}
				ratiosToSingleInsert = append(ratiosToSingleInsert, iterationRates[0]/iterationRates[1])
				ratiosToBatchInsert = append(ratiosToBatchInsert, iterationRates[0]/iterationRates[2])
			}
			b.ReportMetric(median(rates[0]), "publishes/s")
			b.ReportMetric(median(rates[1]), "single-insert-rows/s")
			b.ReportMetric(median(rates[2]), "batch-insert-rows/s")
			b.ReportMetric(median(ratiosToSingleInsert), "ratio-to-single-insert")
			b.ReportMetric(median(ratiosToBatchInsert), "ratio-to-batch-insert")
			b.ReportMetric(0, "ns/op")
		})
	}
}

// measureRate calls publish concurrently for d and returns the calls per second.
func measureRate(b *testing.B, callers int, d time.Duration, publish func(ctx context.Context) error) float64 {
	b.Helper()
	var calls atomic.Int64
	var lastErr atomic.Pointer[error]
	var wg sync.WaitGroup
	start := time.Now()
	for range callers {
		wg.Go(func() {
			for time.Since(start) < d {
				if err := publish(b.Context()); err != nil {
					lastErr.Store(&err)
					return
				}
				calls.Add(1)
			}
		})
	}
	wg.Wait()
	require.Nil(b, lastErr.Load())
	return float64(calls.Load()) / time.Since(start).Seconds()
}

// baselineTable is a copy of channel_frames that is written with plain INSERT statements.
type baselineTable struct {
	pool     *pgxpool.Pool
	next     atomic.Int64
	payload  []byte
	payloads [][]byte
}

// baselineBatchSize is the number of rows per insertMany transaction.
const baselineBatchSize = 512

func newBaselineTable(b *testing.B, url string, callers int) *baselineTable {
	b.Helper()
	config, err := pgxpool.ParseConfig(url)
	require.NoError(b, err)
	config.MaxConns = int32(min(callers, 64))
	pool, err := pgxpool.NewWithConfig(b.Context(), config)
	require.NoError(b, err)
	b.Cleanup(pool.Close)
	_, err = pool.Exec(b.Context(), `create table plain (like fanfare.channel_frames including all)`)
	require.NoError(b, err)
	payload := make([]byte, 200)
	return &baselineTable{pool: pool, payload: payload, payloads: slices.Repeat([][]byte{payload}, baselineBatchSize)}
}

// nextKey returns the next row's key, cycling through 1,000 streams. Multiplying by a
// large odd constant spreads the stream IDs across the index, like the store's random
// IDs.
func (p *baselineTable) nextKey() (stream, sequence int64) {
	sequence = p.next.Add(1)
	return sequence % 1000 * 0x1e3779b97f4a7c15 & (1<<62 - 1), sequence
}

// insertAndNotify inserts one row, notifies and commits, in one round trip.
func (p *baselineTable) insertAndNotify(ctx context.Context) error {
	stream, sequence := p.nextKey()
	_, err := p.pool.Exec(ctx, `
		with stored as (
		  insert into plain (stream_id, sequence, id, payload, size, content_type, event_type, origin, created)
		  values ($1, $2, gen_random_uuid(), $3::bytea, octet_length($3::bytea), '', '', 1, clock_timestamp()) returning sequence, payload)
		select pg_notify('plain', sequence || encode(payload, 'base64')) from stored`, stream, sequence, p.payload)
	return err
}

// insertMany inserts baselineBatchSize rows in one transaction.
func (p *baselineTable) insertMany(ctx context.Context) error {
	streams, sequences := make([]int64, baselineBatchSize), make([]int64, baselineBatchSize)
	for i := range streams {
		streams[i], sequences[i] = p.nextKey()
	}
	_, err := p.pool.Exec(ctx, `
		insert into plain (stream_id, sequence, id, payload, size, content_type, event_type, origin, created)
		select n.stream_id, n.sequence, gen_random_uuid(), n.payload, octet_length(n.payload), '', '', 1, clock_timestamp()
		  from unnest($1::bigint[], $2::bigint[], $3::bytea[]) n(stream_id, sequence, payload)`, streams, sequences, p.payloads)
	return err
}

func median(values []float64) float64 {
	slices.Sort(values)
	return values[len(values)/2]
}

// BenchmarkSubmit measures the committer's overhead with no-op transactions.
func BenchmarkSubmit(b *testing.B) {
	c := newCommitter(nil, committerConfig{}, nil)
	c.runTx = func(_ context.Context, _ string, dequeue func() ([]*item, time.Duration)) ([]result, error) {
		items, _ := dequeue()
		return storedResults(len(items)), nil
	}
	ctx, cancel := context.WithCancel(context.Background())
	stopped := make(chan struct{})
	go func() {
		defer close(stopped)
		_ = c.run(ctx)
	}()
	defer func() {
		cancel()
		<-stopped
	}()
	callerCtx, cancelCaller := context.WithTimeout(ctx, time.Hour)
	defer cancelCaller()
	b.ReportAllocs()
	slots := make(chan struct{}, 1000)
	done := func(backlog.Outcome, error) { <-slots }
	for b.Loop() {
		slots <- struct{}{}
		c.submit(callerCtx, publication("s", "payload"), done)
	}
}

// BenchmarkPublishWithOpenTransaction measures publish and load latency while another
// transaction stays open. Any old transaction prevents the cleanup of dead row versions,
// so compare "locked-stream" with "old-snapshot" to see the cost of the lock itself.
func BenchmarkPublishWithOpenTransaction(b *testing.B) {
	for _, c := range []struct{ name, sql string }{
		{"none", "select"},
		{"old-snapshot", "begin isolation level repeatable read; select from fanfare.streams"},
		{"locked-stream", "begin; select fanfare.publish('c', 'locked', '')"},
	} {
		b.Run(c.name, func(b *testing.B) {
			url := newMigratedDatabase(b)
			s := startStore(b, url)
			pgtest.Exec(b, pgtest.Dial(b, url), c.sql)
			submit(b.Context(), s, publication("locked", "x"))
			p := publication("s", "x")
			var publishes, loads []time.Duration
			for b.Loop() {
				start := time.Now()
				mustPublish(b, s, p)
				publishedAt := time.Now()
				if _, err := s.Load(b.Context(), 0, []backlog.LoadRequest{{Stream: p.Stream, MaxFrames: 100, MaxBytes: 1 << 20}}); err != nil {
					b.Fatal(err)
				}
				publishes, loads = append(publishes, publishedAt.Sub(start)), append(loads, time.Since(publishedAt))
			}
			for name, latencies := range map[string][]time.Duration{"publish": publishes, "load": loads} {
				slices.Sort(latencies)
				b.ReportMetric(float64(latencies[len(latencies)*99/100].Microseconds()), name+"-p99-µs")
			}
		})
	}
}

// BenchmarkPublishOldSnapshot compares the rate of 64 callers on 100 streams before and after
// another transaction has held a snapshot for a minute, with an ANALYZE in the middle. Run it with
// -benchtime 1x.
func BenchmarkPublishOldSnapshot(b *testing.B) {
	for b.Loop() {
		url := newMigratedDatabase(b)
		s := startStore(b, url)
		var next atomic.Int64
		rate := func(d time.Duration) float64 {
			return measureRate(b, 64, d, func(ctx context.Context) error {
				_, err := backlog.Publish(ctx, s, backlog.Publication{
					Stream: backlog.StreamName{Channel: "bench", Scope: fmt.Sprint(next.Add(1) % 100)}, Payload: make([]byte, 200),
				})
				return err
			})
		}
		rate(35 * time.Second) // until publishers also trim, which they do in the last measurement
		before := rate(10 * time.Second)
		pgtest.Exec(b, pgtest.Dial(b, url), "begin isolation level repeatable read; select from fanfare.streams")
		rate(30 * time.Second)
		pgtest.Exec(b, pgtest.Dial(b, url), "analyze")
		rate(30 * time.Second)
		after := rate(10 * time.Second)
		b.ReportMetric(after, "publishes/s")
		b.ReportMetric(after/before, "ratio-to-no-snapshot")
	}
}

// BenchmarkLoadWithPolicies loads 1,000 streams with up to the maximum number of
// policies.
func BenchmarkLoadWithPolicies(b *testing.B) {
	for _, policies := range []int{0, 1, 10, 100, backlog.MaxPolicies} {
		b.Run(fmt.Sprint("policies=", policies), func(b *testing.B) {
			url := newMigratedDatabase(b)
			s := startStore(b, url)
			requests := seedStreamsAndPolicies(b, url, policies)
			for b.Loop() {
				if _, err := s.Load(b.Context(), 0, requests); err != nil {
					b.Fatal(err)
				}
			}
		})
	}
}

// BenchmarkSweepKeys measures how fast the background cleanup deletes 100,000 expired
// idempotency keys out of 500,000, while 512 publishers add new keys. Run it with
// -benchtime 1x.
func BenchmarkSweepKeys(b *testing.B) {
	const keys, expiredKeys = 500_000, 100_000
	for b.Loop() {
		url := newMigratedDatabase(b)
		pgtest.Exec(b, pgtest.Dial(b, url), `insert into fanfare.idempotency_keys
			select fanfare._key_hash('bench', (i % 1000)::text, i::text), substr(sha256(''), 1, 15), 1, i, clock_timestamp() + interval '1 day' - (i <= $2::int)::int * interval '2 days'
			  from generate_series(1, $1::int) i`, keys, expiredKeys)
		s := startStore(b, url)
		sweepDuration := make(chan time.Duration, 1)
		go func() {
			start := time.Now()
			assert.NoError(b, s.janitor.sweepKeys(b.Context()))
			sweepDuration <- time.Since(start)
		}()
		var next atomic.Int64
		var rates []float64
		for len(rates) == 0 || len(sweepDuration) == 0 {
			rates = append(rates, measureRate(b, 512, time.Second/4, func(ctx context.Context) error {
				_, err := backlog.Publish(ctx, s, backlog.Publication{
					Stream: backlog.StreamName{Channel: "bench", Scope: fmt.Sprint(next.Add(1) % 1000)}, IdempotencyKey: rand.Text(), GeneratedKey: true,
				})
				return err
			}))
		}
		b.ReportMetric(expiredKeys/(<-sweepDuration).Seconds(), "deleted/s")
		b.ReportMetric(median(rates), "added/s")
	}
}

// BenchmarkKeyedPublish publishes 24-byte frames with generated idempotency keys to 50
// streams. It reports the rate and the storage per key, including indexes. Run it with
// about -benchtime 20x, because partly filled pages dominate the size of a small table.
func BenchmarkKeyedPublish(b *testing.B) {
	for _, callers := range []int{1, 512} {
		b.Run(fmt.Sprint("callers=", callers), func(b *testing.B) {
			url := newMigratedDatabase(b)
			s := startStore(b, url)
			var next atomic.Int64
			var rates []float64
			for b.Loop() {
				rates = append(rates, measureRate(b, callers, time.Second/2, func(ctx context.Context) error {
					_, err := backlog.Publish(ctx, s, backlog.Publication{
						Stream:  backlog.StreamName{Channel: "bench", Scope: fmt.Sprint("response-", next.Add(1)%50)},
						Payload: make([]byte, 24), IdempotencyKey: rand.Text(), GeneratedKey: true,
					})
					return err
				}))
			}
			b.ReportMetric(median(rates), "publishes/s")
			b.ReportMetric(pgtest.Query[float64](b, pgtest.Dial(b, url), bytesPerKeySQL), "bytes/key")
			b.ReportMetric(0, "ns/op")
		})
	}
}

// BenchmarkShortStreams measures publish latency while 200 publishers each send 20 frames a second
// to a new stream, seal it after about three seconds and start another. It runs with the
// janitor's default interval. Run it with -benchtime 1x.
func BenchmarkShortStreams(b *testing.B) {
	const publishers, pause = 200, 50 * time.Millisecond
	for b.Loop() {
		s := startStore(b, newMigratedDatabase(b))
		ctx, stopJanitor := context.WithCancel(b.Context())
		var wg sync.WaitGroup
		wg.Go(func() {
			for wait.Sleep(ctx, 5*time.Second) {
				_ = s.janitor.sweep(ctx)
			}
		})
		var mu sync.Mutex
		var latencies []time.Duration
		measureRate(b, publishers, 15*time.Second, func(ctx context.Context) error {
			stream := backlog.StreamName{Channel: "bench", Scope: rand.Text()}
			for left := 30 + mathrand.N(60); left >= 0; left-- {
				time.Sleep(pause/2 + mathrand.N(pause))
				start := time.Now()
				if _, err := backlog.Publish(ctx, s, backlog.Publication{Stream: stream, Payload: make([]byte, 24), Seal: left == 0}); err != nil {
					return err
				}
				mu.Lock()
				latencies = append(latencies, time.Since(start))
				mu.Unlock()
			}
			return nil
		})
		stopJanitor()
		wg.Wait()
		slices.Sort(latencies)
		b.ReportMetric(latencies[len(latencies)/2].Seconds()*1000, "p50-ms")
		b.ReportMetric(latencies[len(latencies)*99/100].Seconds()*1000, "p99-ms")
	}
}
