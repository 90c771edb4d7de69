package cli

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/cmd/fanfare/internal/bench"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// smallBenchmarks lists short benchmarks that can run against an existing server without
// --pid. Benchmarks that start their own servers are tested in package e2e.
var smallBenchmarks = []string{
	"publish --callers 4 --connections 2 --time 20ms",
	"replay --frames 100",
	"storm --subscribers 8 --streams 4 --connections 2 --frames 10",
	"latency --rate 100 --time 50ms",
	"fanout 1000-fixed-rate --subscribers 20 --connections 2 --time 50ms",
}

func TestBench_RunningServer(t *testing.T) {
	testenv.Integration(t)
	t.Parallel()
	s := startServer(t, "--jwt-secret-file", tempFile(t, testSecret))
	admin := s.withToken(signToken(t, "--admin --publish * --subscribe *"))
	admin.mustRun("publish orders 1")
	ordersBefore := admin.mustRun("streams --channel orders")
	countOpenStreams := func() int { return strings.Count(admin.mustRun("streams --json"), `"closed":false`) }

	publishGrant, subscribeGrant := " --publish "+bench.ChannelPrefix+"*", " --subscribe "+bench.ChannelPrefix+"*"
	for _, insufficientGrants := range []string{publishGrant + subscribeGrant, "--admin" + subscribeGrant} {
		s.withToken(signToken(t, insufficientGrants)).run("bench publish one-caller").expectError(exitFailed, "the token must grant")
	}
	benchUser := s.withToken(signToken(t, "--admin"+publishGrant+subscribeGrant))
	for _, args := range smallBenchmarks {
		results := decodeLines(t, benchUser.mustRun("bench --rounds 1 --json "+args))
		require.NotEmpty(t, results, args)
		require.Positive(t, results[0]["value"], args)
	}

	benchmark := benchUser.start("bench publish one-stream --callers 4 --connections 2 --time 1h")
	testenv.Eventually(t, "benchmark opens its stream", func() bool { return countOpenStreams() == 2 })
	benchmark.stop().expectError(exitFailed, "interrupted")

	// The benchmarks must clean up their streams and policies, and leave "orders" unchanged.
	require.Equal(t, 1, countOpenStreams())
	require.Equal(t, ordersBefore, admin.mustRun("streams --channel orders"))
	require.NotContains(t, admin.mustRun("policy"), bench.ChannelPrefix)
}

func TestBench_Failures(t *testing.T) {
	testenv.Integration(t)
	t.Parallel()
	s := startServer(t)
	for args, want := range map[string]string{
		"idle":                        "--pid",
		"publish --pid 2000000000":    "2000000000",
		"storm --connections 9999999": "ulimit -n",
		"publish one-caller --bytes 2000000 --time 10ms": "one-caller",
	} {
		s.run("bench "+args).expectError(exitFailed, want)
	}

	benchmark := s.start("bench publish one-caller --time 1h")
	testenv.Eventually(t, "benchmark opens its stream", func() bool { return strings.Contains(s.mustRun("streams"), " open ") })
	s.stop()
	benchmark.wait().expectError(exitFailed, "one-caller")
}

func TestBenchReport_Table(t *testing.T) {
	t.Parallel()
	var out strings.Builder
	report := newProgram(nil, nil, &out, nil).newBenchReport(false)
	report.add(bench.Result{
		Scenario: "publish", Case: "64-callers", Metric: "durable publishes", Unit: "/s", Value: 12345.6, ComparedWith: "rows", Reference: new(999.6),
		Ratio: &bench.Spread{Median: 12.34, Min: 9.876, Max: 14.0}, Target: new(12.0), AtLeast: true, Met: new(true),
	})
	report.add(bench.Result{Scenario: "storm", Case: "one", Metric: "queries", Value: 4, Values: bench.Spread{Min: 0, Max: 5}, Target: new(3.0), Met: new(false)})
	report.add(bench.Result{Scenario: "idle", Case: "one", Metric: "memory", Unit: "KiB", Value: -2.5, Values: bench.Spread{Min: 0.0123, Max: 99.96}})
	require.NoError(t, report.flush())
	require.Equal(t, `CASE                METRIC             MEASURED   COMPARED WITH  REFERENCE  RATIO  SPREAD        TARGET  MET
publish 64-callers  durable publishes  12346/s    rows           1000/s     12.3×  9.88–14.0     ≥ 12×   yes
storm one           queries            4.00       -              -          -      0–5.00        ≤ 3     no
idle one            memory             -2.50 KiB  -              -          -      0.0123–100.0  -       -
`, out.String())
}
