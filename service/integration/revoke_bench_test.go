package integration

import (
	"runtime"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/service/auth"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// BenchmarkStartWithRevocations measures how long a replica takes to start and load the stored
// revocations, and the heap that it then uses. The subjects are UUIDs.
func BenchmarkStartWithRevocations(b *testing.B) {
	for name, count := range map[string]int{"0": 0, "100000": 100_000} {
		b.Run(name, func(b *testing.B) {
			url := servicetest.NewDatabase(b, servicetest.PostgreSQL).URL
			sequencer, conn := servicetest.Start(b, url), pgtest.Dial(b, url)
			pgtest.Exec(b, conn, "select count(fanfare.revoke(gen_random_uuid()::text)) from generate_series(1, $1::int)", count)
			testenv.Eventually(b, "no revocation to be pending", func() bool {
				return pgtest.Query[bool](b, conn, "select not exists (select from fanfare.pending_revocations)")
			})
			require.NoError(b, sequencer.Stop())
			heap := func() float64 {
				var stats runtime.MemStats
				runtime.GC()
				runtime.ReadMemStats(&stats)
				return float64(stats.HeapAlloc) / (1 << 20)
			}
			for b.Loop() {
				b.StopTimer()
				before, revocations := heap(), auth.NewRevocations(0)
				b.StartTimer()
				r := servicetest.Start(b, url, func(c *servicetest.Config) { c.Service.Revocations = revocations })
				b.StopTimer()
				subjects, _ := revocations.Stats()
				require.Equal(b, count, subjects)
				b.ReportMetric(heap()-before, "heap-MiB")
				require.NoError(b, r.Stop())
				b.StartTimer()
			}
		})
	}
}
