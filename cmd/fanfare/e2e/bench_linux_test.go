//go:build e2e

package e2e

import (
	"encoding/json"
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/cmd/fanfare/internal/bench"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// runBench runs one round of a benchmark and returns its results. It also checks that the
// benchmark removes its temporary files.
func runBench(t *testing.T, args string, flags ...string) (results []bench.Result) {
	t.Helper()
	cmd := command(t, "bench --json --rounds 1 --time 100ms "+args, flags...)
	tempDir := t.TempDir()
	cmd.Env = append(cmd.Env, "TMPDIR="+tempDir)
	for text := range strings.Lines(output(t, cmd)) {
		var result bench.Result
		require.NoError(t, json.Unmarshal([]byte(text), &result))
		require.Nil(t, result.Target, "a run with a custom workload must not report a performance target: %s", text)
		if result.Unit != "" {
			require.Positive(t, result.Value, text)
		}
		results = append(results, result)
	}
	require.NotEmpty(t, results, args)
	files, err := os.ReadDir(tempDir)
	require.NoError(t, err)
	require.Empty(t, files)
	return results
}

// countBaselines returns the number of distinct baselines in results. A baseline is the
// measurement that a result is compared with, such as that of a reference server.
func countBaselines(results []bench.Result) int {
	names := map[string]bool{}
	for _, result := range results {
		if result.Ratio != nil && result.Ratio.Median > 0 {
			names[result.ComparedWith] = true
		}
	}
	return len(names)
}

func TestBench_SQLite(t *testing.T) {
	t.Parallel()
	reference := " --reference " + testenv.Build(t, "cmd/benchref")
	for args, wantBaselines := range map[string]int{
		"publish 64-callers new-streams one-caller --callers 4 --connections 2":                                     0,
		"idle shared-connections --subscribers 50 --connections 5":                                                  0,
		"replay --frames 300 --rounds 2":                                                                            0,
		"storm many-streams --subscribers 40 --streams 20 --connections 4 --frames 30":                              0,
		"sse 10000-connections --subscribers 20 --connections 2":                                                    1,
		"fanout 1000-subscribers 1000-fixed-rate lagging-subscribers --subscribers 200 --connections 4" + reference: 2,
	} {
		results := runBench(t, args, "--self")
		require.Equal(t, "sqlite", results[0].Parameters["store"])
		require.Equal(t, wantBaselines, countBaselines(results), "%+v", results)
	}
}

func TestBench_PostgreSQL(t *testing.T) {
	t.Parallel()
	database := pgtest.Start(t, "shared_preload_libraries=pg_stat_statements").NewDatabase(t)
	var allResults []bench.Result
	for args, minBaselines := range map[string]int{
		"publish 512-callers one-caller --callers 4 --connections 2": 2,
		"replay --frames 300": 1,
		"storm one-stream --subscribers 40 --streams 20 --connections 4 --frames 30": 1,
		"idle dedicated-connections --subscribers 50 --connections 5":                1,
		"latency --rate 100": 1,
	} {
		results := runBench(t, args, "--database", database, "--reference", testenv.Build(t, "cmd/benchref"))
		require.Equal(t, "postgresql", results[0].Parameters["store"])
		require.GreaterOrEqual(t, countBaselines(results), minBaselines, "%+v", results)
		allResults = append(allResults, results...)
	}
	queryMetricIndex := slices.IndexFunc(allResults, func(result bench.Result) bool { return strings.Contains(result.Metric, "queries") })
	require.NotEqual(t, -1, queryMetricIndex, "the reconnect storm benchmark should report its number of database queries")
	require.Positive(t, allResults[queryMetricIndex].Value)
	require.LessOrEqual(t, allResults[queryMetricIndex].Value, 40.0, "expected at most one query for each of the 40 subscribers")
	require.Zero(t, pgtest.Query[int](t, pgtest.Dial(t, database),
		`select count(*)::int from pg_namespace where nspname not like 'pg\_%' and nspname not in ('information_schema', 'public')`),
		"the benchmarks must drop their schemas")
}
