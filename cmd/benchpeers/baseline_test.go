//go:build linux

package benchpeers

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
)

// BenchmarkBaseline compares this build of Fanfare with the one in -baseline. The builds take
// turns to go first. Both are called through this build's Go client.
func BenchmarkBaseline(b *testing.B) {
	if *baseline == "" {
		b.Skip("needs -baseline")
	}
	require.NotEmpty(b, *binDir, `run this benchmark with "make bench-peers"`)
	current, previous := newRow("current", true), newRow("baseline", true)
	run := func(build row, name, path string, measure func(*testing.B, replica) figures) {
		build.run(b, name, func(b *testing.B) figures { return measure(b, startFanfare(b, path)) })
	}
	alternate := func(name string, measureCurrent, measurePrevious func(*testing.B, replica) figures) {
		for round := range *rounds {
			if round%2 == 0 {
				run(current, name, fanfarePath(), measureCurrent)
			}
			run(previous, name, *baseline, measurePrevious)
			if round%2 == 1 {
				run(current, name, fanfarePath(), measureCurrent)
			}
		}
	}
	sustainedShared := func(b *testing.B, r replica) figures { return measureSustained(b, r, r.withSharedPublisher(b).publish) }
	sustainedUnary := func(b *testing.B, r replica) figures { return measureSustained(b, r, r.overGRPC().publish) }
	alternate("fresh", measureFresh, measureFresh)
	alternate("sustained", sustainedShared, sustainedUnary)
	printComparison(current, previous)
}

func measureFresh(b *testing.B, r replica) figures {
	unary, shared := r.overGRPC(), r.withSharedPublisher(b)
	result := measureLatency(b, unary)
	warmUp(b, unary.publish)
	result[oneCaller] = publishRate(b, unary.publish, singleCaller, *duration)
	result[manyCallers] = publishRate(b, unary.publish, smallMessages, *duration)
	result[manyShared] = publishRate(b, shared.publish, smallMessages, *duration)
	return result
}

// shortenRetentionSQL makes frames and keys expire within seconds. The lifetime of a generated
// key is a constant, so the statement rewrites its function. Updating the stored keys instead
// would add load of its own.
const shortenRetentionSQL = `
select fanfare.set_policy('bench', backlog => 16);
update fanfare.settings set grace = '1 second';
do $$ begin
  execute replace(pg_get_functiondef('fanfare._key_expiry'::regproc), '15 minutes', '10 seconds');
end $$`

// measureSustained measures publishing after half a minute of load, when the server deletes
// frames and keys about as fast as it adds them.
func measureSustained(b *testing.B, r replica, publish publishFunc) figures {
	// Cleanup runs in bursts, 5 to 15 seconds apart. The measurement must span several of them.
	const load, measurement = 30 * time.Second, 30 * time.Second
	conn := pgtest.Dial(b, r.db.URL("postgres"))
	pgtest.Exec(b, conn, shortenRetentionSQL)
	totals := func() (published, trimmed, expired float64) {
		published = pgtest.Query[float64](b, conn, "select sum(head)::float8 from fanfare.streams")
		trimmed = pgtest.Query[float64](b, conn, "select sum(floor)::float8 from fanfare.streams")
		keys := pgtest.Query[float64](b, conn, "select count(*)::float8 from fanfare.idempotency_keys")
		return published, trimmed, published - keys
	}

	publishRate(b, publish, smallMessages, load)
	publishedBefore, trimmedBefore, expiredBefore := totals()
	rate := publishRate(b, publish, smallMessages, measurement)
	publishedAfter, trimmedAfter, expiredAfter := totals()

	require.Greater(b, trimmedAfter, trimmedBefore, "no frame was trimmed during the measurement")
	require.Greater(b, expiredAfter, expiredBefore, "no key expired during the measurement")
	published := publishedAfter - publishedBefore
	return figures{
		sustained: rate,
		trimmed:   (trimmedAfter - trimmedBefore) / published,
		expired:   (expiredAfter - expiredBefore) / published,
	}
}

// printComparison prints medians, and the median of each round's speedup. A speedup above 1
// means that the current build is faster.
func printComparison(current, previous row) {
	fmt.Print("\n| Measurement | Current | Baseline | Speedup | Range |\n|---|--:|--:|--:|--:|\n")
	for _, c := range []struct {
		title             string
		current, previous metric
	}{
		{"Shared Publisher against the baseline's Publish, 512 callers", manyShared, manyCallers},
		{"The same, after 30 s of trimming and key expiry", sustained, sustained},
		{"Shared Publisher, 512 callers", manyShared, manyShared},
		{"Publish, 512 callers", manyCallers, manyCallers},
		{"Publish, 1 caller", oneCaller, oneCaller},
		{"Idle latency p50", latencyP50, latencyP50},
		{"Idle latency p99", latencyP99, latencyP99},
	} {
		var speedups []float64
		ours, theirs := current.samples[c.current], previous.samples[c.previous]
		for i := range min(len(ours), len(theirs)) {
			speedup := ours[i] / theirs[i]
			if c.current == latencyP50 || c.current == latencyP99 {
				speedup = 1 / speedup
			}
			speedups = append(speedups, speedup)
		}
		if len(speedups) == 0 {
			continue // excluded by the -bench pattern
		}
		_, currentLabel := current.median(c.current)
		_, previousLabel := previous.median(c.previous)
		fmt.Printf("| %s | %s | %s | %.2f | %.2f to %.2f |\n",
			c.title, currentLabel, previousLabel, quantile(speedups, 0.5), slices.Min(speedups), slices.Max(speedups))
	}
	fmt.Println()
}
