package sqlitebacklog

import (
	"context"
	"crypto/rand"
	"database/sql"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
)

// BenchmarkPublishers compares 200-byte publishes with plain group-committed inserts that
// use the same driver and settings. Each iteration runs both workloads, so that they see
// similar disk conditions. The benchmark reports medians; run it with about -benchtime 5x.
func BenchmarkPublishers(b *testing.B) {
	for _, streams := range []int{1, 1000} {
		for _, callers := range []int{1, 64, 512} {
			b.Run(fmt.Sprintf("streams=%d/callers=%d", streams, callers), func(b *testing.B) {
				s := startStore(b, Config{Path: filepath.Join(b.TempDir(), "fanfare.db")})
				insert := newGroupCommitInserter(b)
				payload := make([]byte, 200)
				var publishRates, insertRates, ratios []float64
				for b.Loop() {
					publishRate := measureRate(b, callers, func(ctx context.Context, i int) error {
						_, err := backlog.Publish(ctx, s, backlog.Publication{
							Stream: backlog.StreamName{Channel: "bench", Scope: strconv.Itoa(i % streams)}, Payload: payload,
						})
						return err
					})
					insertRate := measureRate(b, callers, func(ctx context.Context, i int) error { return insert(payload) })
					publishRates, insertRates, ratios = append(publishRates, publishRate), append(insertRates, insertRate), append(ratios, publishRate/insertRate)
				}
				b.ReportMetric(median(publishRates), "publishes/s")
				b.ReportMetric(median(insertRates), "inserts/s")
				b.ReportMetric(median(ratios), "ratio")
				b.ReportMetric(0, "ns/op")
			})
		}
	}
}

// measureRate calls publish concurrently for half a second and returns calls per second.
func measureRate(b *testing.B, callers int, publish func(ctx context.Context, i int) error) float64 {
	b.Helper()
	var calls atomic.Int64
	var lastErr atomic.Pointer[error]
	var wg sync.WaitGroup
	start := time.Now()
	for caller := range callers {
		wg.Go(func() {
			for i := caller; time.Since(start) < 500*time.Millisecond; i += callers {
				if err := publish(b.Context(), i); err != nil {
					lastErr.Store(&err)
					return
				}
				calls.Add(1)
			}
		})
	}
	wg.Wait()
	if err := lastErr.Load(); err != nil {
		b.Fatal(*err)
	}
	return float64(calls.Load()) / time.Since(start).Seconds()
}

// newGroupCommitInserter returns a function that inserts a row and waits for a commit shared
// by up to 512 callers.
func newGroupCommitInserter(b *testing.B) func(payload []byte) error {
	b.Helper()
	s := &Store{path: filepath.Join(b.TempDir(), "plain.db")}
	require.NoError(b, os.WriteFile(s.path, nil, 0o600)) // the store's DSN opens only existing files
	db, err := sql.Open("sqlite", s.dsn("journal_mode(WAL)", "wal_autocheckpoint(4000)"))
	if err != nil {
		b.Fatal(err)
	}
	conn, err := db.Conn(b.Context())
	if err != nil {
		b.Fatal(err)
	}
	if _, err := conn.ExecContext(b.Context(), "create table plain (id integer primary key, payload blob not null)"); err != nil {
		b.Fatal(err)
	}
	statement, err := conn.PrepareContext(b.Context(), "insert into plain (payload) values (?)")
	if err != nil {
		b.Fatal(err)
	}
	type request struct {
		payload []byte
		done    chan error
	}
	requests := make(chan request, 512)
	var committer sync.WaitGroup
	ctx := context.WithoutCancel(b.Context())
	committer.Go(func() {
		for r := range requests {
			group := []request{r}
			for len(group) < 512 && len(requests) > 0 {
				group = append(group, <-requests)
			}
			_, err := conn.ExecContext(ctx, "begin immediate")
			for _, r := range group {
				if err == nil {
					_, err = statement.ExecContext(ctx, r.payload)
				}
			}
			if err == nil {
				_, err = conn.ExecContext(ctx, "commit")
			}
			for _, r := range group {
				r.done <- err
			}
		}
	})
	b.Cleanup(func() {
		close(requests)
		committer.Wait()
		_ = db.Close()
	})
	return func(payload []byte) error {
		r := request{payload, make(chan error, 1)}
		requests <- r
		return <-r.done
	}
}

func median(values []float64) float64 {
	slices.Sort(values)
	return values[len(values)/2]
}

// BenchmarkCheckpoints measures checkpoint latency and the fraction of time spent in
// checkpoints, with 64 publishers and 1,000 streams.
func BenchmarkCheckpoints(b *testing.B) {
	for _, walPages := range []int64{1000, 4000, 16000} {
		b.Run(fmt.Sprint("wal_pages=", walPages), func(b *testing.B) {
			recorder := &checkpointRecorder{Handler: slog.DiscardHandler}
			s, err := Open(b.Context(), Config{Path: filepath.Join(b.TempDir(), "fanfare.db"), Logger: slog.New(recorder)})
			if err != nil {
				b.Fatal(err)
			}
			s.checkpoints.threshold = walPages
			stop := runStore(b, s)
			payload := make([]byte, 200)
			start, rateSum := time.Now(), 0.0
			for b.Loop() {
				rateSum += measureRate(b, 64, func(ctx context.Context, i int) error {
					_, err := backlog.Publish(ctx, s, backlog.Publication{
						Stream: backlog.StreamName{Channel: "bench", Scope: strconv.Itoa(i % 1000)}, Payload: payload,
					})
					return err
				})
			}
			elapsed := time.Since(start)
			stop()
			checkpointTime := time.Duration(0)
			for _, d := range recorder.durations {
				checkpointTime += d
			}
			b.ReportMetric(rateSum/float64(b.N), "publishes/s")
			if len(recorder.durations) > 0 {
				slices.Sort(recorder.durations)
				b.ReportMetric(float64(recorder.durations[len(recorder.durations)/2].Microseconds())/1000, "median-ms")
			}
			b.ReportMetric(100*checkpointTime.Seconds()/elapsed.Seconds(), "%-time-in-checkpoints")
			b.ReportMetric(0, "ns/op")
		})
	}
}

// checkpointRecorder collects durations from checkpoint log records.
type checkpointRecorder struct {
	slog.Handler
	durations []time.Duration // written by one goroutine
}

func (h *checkpointRecorder) Enabled(context.Context, slog.Level) bool { return true }

func (h *checkpointRecorder) Handle(_ context.Context, r slog.Record) error {
	r.Attrs(func(a slog.Attr) bool {
		if r.Message == "checkpoint" && a.Key == "duration" {
			h.durations = append(h.durations, a.Value.Duration())
		}
		return true
	})
	return nil
}

// BenchmarkLoad reads the states and the newest frames of many streams, which hold
// 100 frames of 100 bytes each.
func BenchmarkLoad(b *testing.B) {
	s := startStore(b, Config{Path: filepath.Join(b.TempDir(), "fanfare.db")})
	requests := make([]backlog.LoadRequest, backlog.MaxLoadRequests)
	for i := range requests {
		stream := backlog.StreamName{Channel: "bench", Scope: fmt.Sprint(i)}
		requests[i] = backlog.LoadRequest{Stream: stream, MaxBytes: 1 << 20, LookupSequences: []uint64{50}}
		batch := make([]backlog.Publication, 100)
		for j := range batch {
			batch[j] = backlog.Publication{Stream: stream, Payload: make([]byte, 100)}
		}
		if _, err := s.PublishBatch(b.Context(), batch); err != nil {
			b.Fatal(err)
		}
	}
	for _, tt := range []struct{ streams, frames, bytes int }{
		{1, 0, 1 << 20}, {1, 100, 1 << 20}, {1, 100, 5000}, {1000, 0, 1 << 20}, {1000, 10, 1 << 20}, {1000, 100, 5000},
	} {
		for i := range requests {
			requests[i].MaxFrames, requests[i].MaxBytes = tt.frames, tt.bytes
		}
		b.Run(fmt.Sprintf("streams=%d/frames=%d/bytes=%d", tt.streams, tt.frames, tt.bytes), func(b *testing.B) {
			b.ReportAllocs()
			for b.Loop() {
				if _, err := s.Load(b.Context(), 0, requests[:tt.streams]); err != nil {
					b.Fatal(err)
				}
			}
		})
	}
}

// BenchmarkSweepKeys measures how fast the janitor deletes the oldest fifth of 500,000
// idempotency keys while 512 callers add more. Run it with -benchtime 1x.
func BenchmarkSweepKeys(b *testing.B) {
	const keys, expiredKeys = 500_000, 100_000
	for b.Loop() {
		s := startStore(b, Config{Path: filepath.Join(b.TempDir(), "fanfare.db"), JanitorInterval: time.Hour})
		// The last column is the expiry time: 1970 for the first expiredKeys rows, and an
		// hour from now for the rest.
		_, err := s.writer.ExecContext(b.Context(), `insert into idempotency_keys
			with recursive n(i) as (select 1 union all select i + 1 from n where i < ?1)
			select randomblob(16), zeroblob(15), 1, i, i + (i > ?2) * ?3 from n order by 1`, keys, expiredKeys, time.Now().Add(time.Hour).UnixMicro())
		require.NoError(b, err)
		sweepDuration := make(chan time.Duration, 1)
		go func() {
			start := time.Now()
			assert.NoError(b, (&janitor{store: s, loop: new(backlog.Loop)}).sweepKeys(b.Context()))
			sweepDuration <- time.Since(start)
		}()
		var next atomic.Int64
		var rates []float64
		for len(rates) == 0 || len(sweepDuration) == 0 {
			rates = append(rates, measureRate(b, 512, func(ctx context.Context, _ int) error {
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
			s := startStore(b, Config{Path: filepath.Join(b.TempDir(), "fanfare.db")})
			var next atomic.Int64
			var rates []float64
			for b.Loop() {
				rates = append(rates, measureRate(b, callers, func(ctx context.Context, _ int) error {
					_, err := backlog.Publish(ctx, s, backlog.Publication{
						Stream:  backlog.StreamName{Channel: "bench", Scope: fmt.Sprint("response-", next.Add(1)%50)},
						Payload: make([]byte, 24), IdempotencyKey: rand.Text(), GeneratedKey: true,
					})
					return err
				}))
			}
			b.ReportMetric(median(rates), "publishes/s")
			b.ReportMetric(bytesPerKey(b, s.reader), "bytes/key")
			b.ReportMetric(0, "ns/op")
		})
	}
}
