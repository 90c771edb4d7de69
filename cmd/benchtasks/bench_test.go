// Package benchtasks compares Fanfare's task queue with River's on one PostgreSQL server.
// It is a separate module so that Fanfare does not depend on River. Run it with
// "make bench-tasks".
//
// Fanfare runs as a separate process with default settings, and is called through the Go client.
// River runs inside the benchmark's process, with its shortest fetch cooldown. Payloads are 200 bytes,
// handlers do nothing, and producers enqueue one task per call. A task counts once its completion is
// committed.
package benchtasks

import (
	"flag"
	"fmt"
	"log"
	"os"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/pgbacklog"
	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
)

var (
	rounds       = flag.Int("rounds", 5, "rounds per comparison")
	snapshotTime = flag.Duration("snapshot-time", time.Minute, "how long BenchmarkOldSnapshot keeps its transaction open")
)

func TestMain(m *testing.M) {
	// Change to the repository root, because package servicetest builds the server from the
	// module in the working directory.
	if err := os.Chdir("../.."); err != nil {
		log.Fatal(err)
	}
	os.Exit(pgtest.Run(m))
}

func BenchmarkRiver(b *testing.B) {
	url := startPostgreSQL(b)
	fanfare, _ := startFanfare(b, url)
	river := startRiver(b, url)
	run := func(name, unit string, fanfare queue, measure func(*testing.B, queue) float64) {
		b.Run(name, func(b *testing.B) {
			compare(b, [2]string{"fanfare-" + unit, "river-" + unit}, func(i int) float64 { return measure(b, []queue{fanfare, river}[i]) })
		})
	}
	for _, concurrency := range []int{10, 100, 2000} {
		run(fmt.Sprint("drain-", concurrency), "tasks/s", fanfare, func(b *testing.B, q queue) float64 {
			return measureDrainRate(b, q, min(500*concurrency, 20_000), concurrency)
		})
	}
	run("enqueue-and-work", "tasks/s", fanfare, func(b *testing.B, q queue) float64 {
		q.reset(b, 0)
		return measureThroughput(b, q, time.Second)
	})
	run("latency", "p50-µs", fanfare, measureStartLatency)
	// Enqueue through a second replica while the worker stays connected to the first.
	crossReplicaQueue, _ := startFanfare(b, url)
	crossReplicaQueue.work = fanfare.work
	run("latency-across-replicas", "p50-µs", crossReplicaQueue, measureStartLatency)
}

// BenchmarkBacklog compares claim latency and server memory between a database with a
// million waiting tasks and a database with a thousand.
func BenchmarkBacklog(b *testing.B) {
	var (
		queues [2]queue
		stores [2]*pgbacklog.Store
		memory [2]func() (int64, error)
	)
	for i, n := range []int{1_000_000, 1000} {
		url := startPostgreSQL(b)
		q, server := startFanfare(b, url)
		q.reset(b, n)
		store, err := pgbacklog.Open(b.Context(), pgbacklog.Config{URL: url})
		require.NoError(b, err)
		b.Cleanup(func() { store.Close() })
		queues[i], stores[i], memory[i] = q, store, server.ResidentBytes
	}
	b.Run("claim", func(b *testing.B) {
		compare(b, [2]string{"million-p50-µs", "thousand-p50-µs"}, func(i int) float64 { return measureClaimLatency(b, queues[i], stores[i]) })
	})
	b.Run("memory", func(b *testing.B) {
		compare(b, [2]string{"million-MiB", "thousand-MiB"}, func(i int) float64 {
			measureThroughput(b, queues[i], time.Second)
			bytes, err := memory[i]()
			require.NoError(b, err)
			return float64(bytes) / (1 << 20)
		})
	})
}

// BenchmarkOldSnapshot measures throughput while an open transaction keeps PostgreSQL from
// removing dead rows.
func BenchmarkOldSnapshot(b *testing.B) {
	url := startPostgreSQL(b)
	fanfare, _ := startFanfare(b, url)
	for i, q := range []queue{fanfare, startRiver(b, url)} {
		b.Run([]string{"fanfare", "river"}[i], func(b *testing.B) {
			const intervals = 6
			interval := *snapshotTime / intervals
			b.Logf("before: %.0f tasks/s", measureThroughput(b, q, interval/2))
			conn := pgtest.Dial(b, url)
			pgtest.Exec(b, conn, "begin isolation level repeatable read; select 1")
			for n := range intervals {
				b.Logf("held for %s: %.0f tasks/s", time.Duration(n+1)*interval, measureThroughput(b, q, interval))
			}
			pgtest.Exec(b, conn, "rollback")
			b.Logf("released: %.0f tasks/s", measureThroughput(b, q, interval/2))
			q.reset(b, 0)
		})
	}
}

// compare runs measure(0) and measure(1) once per round, alternating which goes first. It
// reports the median of each measurement and the median of the per-round ratios.
func compare(b *testing.B, units [2]string, measure func(i int) float64) {
	var values [2][]float64
	var ratios []float64
	for round := range *rounds {
		for _, i := range []int{round % 2, 1 - round%2} {
			values[i] = append(values[i], measure(i))
		}
		ratios = append(ratios, values[0][round]/values[1][round])
	}
	b.Logf("ratio by round: %.2f", ratios)
	b.ReportMetric(0, "ns/op")
	b.ReportMetric(median(values[0]), units[0])
	b.ReportMetric(median(values[1]), units[1])
	b.ReportMetric(median(ratios), "ratio")
}

func median(values []float64) float64 { return slices.Sorted(slices.Values(values))[len(values)/2] }

// measureDrainRate returns the rate at which a worker completes n waiting tasks.
func measureDrainRate(b *testing.B, q queue, n, concurrency int) float64 {
	q.reset(b, n)
	var started atomic.Int64
	done := make(chan struct{})
	start := time.Now()
	stop := q.work(b, concurrency, func() {
		if started.Add(1) == int64(n) {
			close(done)
		}
	})
	<-done
	stop()
	elapsed := time.Since(start)
	require.Equal(b, n, q.completed(b))
	return float64(n) / elapsed.Seconds()
}

// measureThroughput returns the completion rate with 64 producers and 100 handlers. The
// producers stay at most 1,000 tasks ahead, so that they cannot starve the worker of CPU.
func measureThroughput(b *testing.B, q queue, duration time.Duration) float64 {
	before, start := q.completed(b), time.Now()
	pending := make(chan struct{}, 1000)
	stop := q.work(b, 100, func() {
		select {
		case <-pending:
		default: // the task was already queued when measureThroughput started
		}
	})
	var producers errgroup.Group
	for range 64 {
		producers.Go(func() (err error) {
			for err == nil && time.Since(start) < duration {
				pending <- struct{}{}
				err = q.enqueue(b.Context())
			}
			return err
		})
	}
	require.NoError(b, producers.Wait())
	stop()
	elapsed := time.Since(start)
	return float64(q.completed(b)-before) / elapsed.Seconds()
}

// measureStartLatency returns the median microseconds from calling enqueue to the start
// of the handler on an idle worker.
func measureStartLatency(b *testing.B, q queue) float64 {
	q.reset(b, 0)
	started := make(chan time.Time, 1)
	defer q.work(b, 100, func() { started <- time.Now() })()
	samples := make([]float64, 100)
	for i := range samples {
		time.Sleep(5 * time.Millisecond) // longer than River's minimum interval between fetches
		start := time.Now()
		require.NoError(b, q.enqueue(b.Context()))
		samples[i] = float64((<-started).Sub(start).Microseconds())
	}
	return median(samples)
}

// measureClaimLatency returns the median microseconds to claim ten tasks. After each
// claim it inserts ten new tasks to keep the backlog constant.
func measureClaimLatency(b *testing.B, q queue, store *pgbacklog.Store) float64 {
	const limit = 10
	samples := make([]float64, 100)
	for i := range samples {
		start := time.Now()
		claims, _, err := store.ClaimTasks(b.Context(), backlog.GroupName{Channel: queueName, Group: queueName}, limit, time.Hour)
		samples[i] = float64(time.Since(start).Microseconds())
		require.NoError(b, err)
		require.Len(b, claims, limit)
		pgtest.Exec(b, q.conn, q.fillSQL, queueName, payload, limit)
	}
	return median(samples)
}
