package integration

import (
	"database/sql"
	"fmt"
	"os"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	_ "github.com/jackc/pgx/v5/stdlib"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/service/servicetest"
)

// onEachMigratedStore runs bench on a new database of each kind. In conn, table names need no schema.
func onEachMigratedStore(b *testing.B, bench func(b *testing.B, db servicetest.Database, conn *sql.DB)) {
	for _, kind := range []string{servicetest.PostgreSQL, servicetest.SQLite} {
		b.Run(kind, func(b *testing.B) {
			var db servicetest.Database
			var driver, source string
			if kind == servicetest.PostgreSQL {
				db = servicetest.NewPostgreSQL(b, "search_path=fanfare", "max_wal_size=8GB")
				driver, source = "pgx", db.URL
			} else {
				db = servicetest.NewDatabase(b, kind)
				driver, source = "sqlite", "file:"+db.File()+"?_pragma=busy_timeout(30000)"
			}
			require.NoError(b, servicetest.Start(b, db.URL).Stop())
			conn, err := sql.Open(driver, source)
			require.NoError(b, err)
			defer conn.Close()
			conn.SetMaxIdleConns(0)
			bench(b, db, conn)
		})
	}
}

// BenchmarkExpiringStreams creates 1,000 one-frame streams per iteration, which lasts one second.
// Frames and streams expire after 2 s, so a frame is due for deletion when its 30 s grace period
// ends. It reports the peak number of frames and streams in each third of the run, and the longest
// time that a frame was overdue. Use -benchtime 300x.
func BenchmarkExpiringStreams(b *testing.B) {
	const batchesPerSecond, batchSize, grace = 20, 50, 30 * time.Second
	onEachMigratedStore(b, func(b *testing.B, db servicetest.Database, conn *sql.DB) {
		store := servicetest.Start(b, db.URL).Store
		require.NoError(b, store.SetPolicy(b.Context(), backlog.Policy{Channel: "c", RetentionAge: new(2 * time.Second), StreamRetention: new(2 * time.Second)}))
		var created []time.Time // by scope
		var rows []int
		var overdue time.Duration
		start := time.Now()
		for b.Loop() {
			for range batchesPerSecond {
				time.Sleep(time.Until(start.Add(time.Duration(len(created)) * time.Second / (batchesPerSecond * batchSize))))
				batch := make([]backlog.Publication, batchSize)
				for i := range batch {
					batch[i] = backlog.Publication{Stream: backlog.StreamName{Channel: "c", Scope: fmt.Sprintf("%09d", len(created))}, Payload: make([]byte, 200)}
					created = append(created, time.Now())
				}
				_, err := store.PublishBatch(b.Context(), batch)
				require.NoError(b, err)
			}
			var stored, oldest int
			require.NoError(b, conn.QueryRowContext(b.Context(), `select (select count(*) from streams) + (select count(*) from channel_frames),
				(select cast(min(scope) as integer) from streams where channel = 'c' and floor < head)`).Scan(&stored, &oldest))
			rows, overdue = append(rows, stored), max(overdue, time.Since(created[oldest])-grace)
		}
		var peaks [3]int
		for i, n := range rows {
			third := len(peaks) * i / len(rows)
			peaks[third] = max(peaks[third], n)
		}
		for i, n := range peaks {
			b.ReportMetric(float64(n), fmt.Sprintf("rows-%d/3", i+1))
		}
		b.ReportMetric(overdue.Seconds(), "max-overdue-s")
		b.ReportMetric(float64(len(created))/time.Since(start).Seconds(), "streams/s")
	})
}

// BenchmarkIdleStreams measures the database's CPU time while replicas start and then idle for
// 20 s, with a thousand and with a million streams that have nothing to delete. It runs three
// replicas on PostgreSQL. For SQLite, it measures the whole process. Use -benchtime 1x.
func BenchmarkIdleStreams(b *testing.B) {
	onEachMigratedStore(b, func(b *testing.B, db servicetest.Database, conn *sql.DB) {
		replicas, now, analyze := 1, "unixepoch() * 1000000", "analyze"
		if db.Kind() == servicetest.PostgreSQL {
			replicas, now, analyze = 3, "now()", "vacuum analyze"
		}
		measure := func(first, last int) float64 {
			// Scopes are UUIDs. The cleanup schedule is the one that the janitor stores under the default policy.
			_, err := conn.ExecContext(b.Context(), fmt.Sprintf(`
				insert into streams (channel, scope, stream_id, epoch, head, head_origin, floor_origin, created, updated, cleanup_at, cleanup_head)
				with recursive n(i) as (select %d union all select i + 1 from n where i < %d)
				select 'c', '00000000-0000-4000-8000-' || (100000000000 + i), i, i, 1, 0, 0, %[3]s, %[3]s, null, 1000 from n`, first, last, now))
			require.NoError(b, err)
			_, err = conn.ExecContext(b.Context(), analyze)
			require.NoError(b, err)
			before := databaseCPU(b, db)
			var running []*servicetest.Replica
			for range replicas {
				running = append(running, servicetest.Start(b, db.URL))
			}
			time.Sleep(20 * time.Second)
			for _, r := range running {
				require.NoError(b, r.Stop())
			}
			return (databaseCPU(b, db) - before).Seconds()
		}
		for b.Loop() {
			few, many := measure(1, 1000), measure(1001, 1_000_000)
			b.ReportMetric(1000*few, "thousand-cpu-ms")
			b.ReportMetric(1000*many, "million-cpu-ms")
			b.ReportMetric(many/few, "ratio")
		}
	})
}

// databaseCPU returns the CPU time of PostgreSQL's sessions, after waiting for them to end. For
// SQLite, it returns the CPU time of this process.
func databaseCPU(b *testing.B, db servicetest.Database) time.Duration {
	if db.Kind() == servicetest.SQLite {
		var usage syscall.Rusage
		require.NoError(b, syscall.Getrusage(syscall.RUSAGE_SELF, &usage))
		return time.Duration(usage.Utime.Nano() + usage.Stime.Nano())
	}
	time.Sleep(time.Second) // the postmaster is charged for a backend only after the backend has exited
	stat, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", db.Server.PID()))
	require.NoError(b, err)
	var total time.Duration
	for _, field := range strings.Fields(string(stat))[15:17] { // cutime and cstime; see proc(5)
		ticks, err := strconv.Atoi(field)
		require.NoError(b, err)
		total += time.Duration(ticks) * 10 * time.Millisecond
	}
	return total
}
