package cli

import (
	"fmt"
	"os"
	"runtime"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/cmd/fanfare/internal/bench"
	"github.com/fanfare-io/fanfare/cmd/fanfare/internal/term"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

func TestBench_RunsEachCaseAndCleansUp(t *testing.T) {
	testenv.Integration(t)
	t.Parallel()
	s := startServer(t, "--jwt-secret-file", tempFile(t, testSecret))
	admin := s.withToken(signToken(t, "--admin --publish * --subscribe *"))
	admin.mustRun("publish orders 1")
	ordersBefore := admin.mustRun("streams --channel orders")
	countOpenStreams := func() int { return strings.Count(admin.mustRun("streams"), " open ") }

	publishGrant, subscribeGrant := " --publish "+bench.ChannelPrefix+"*", " --subscribe "+bench.ChannelPrefix+"*"
	for _, insufficientGrants := range []string{publishGrant + subscribeGrant, "--admin" + subscribeGrant, "--admin" + publishGrant} {
		s.withToken(signToken(t, insufficientGrants)).run("bench latency").expectError(exitFailed, "the token must grant")
	}
	benchUser := s.withToken(signToken(t, "--admin"+publishGrant+subscribeGrant))
	for args, wantMetric := range map[string]string{
		"publish --callers 4 --connections 2 --streams 10": "server CPU per publish",
		"latency --rate 100":                                             "server CPU per delivery",
		"fanout --subscribers 20 --connections 2":                        "server CPU per delivery",
		"subscribe --subscribers 20 --connections 2":                     "server memory per subscription",
		"storm --subscribers 8 --connections 2 --streams 4 --frames 300": "server CPU per subscription",
	} {
		if runtime.GOOS == "linux" {
			args += fmt.Sprint(" --pid ", os.Getpid()) // the server runs in this process
		}
		output := benchUser.mustRun("bench --time 50ms --json " + args)
		require.Positive(t, decodeLines(t, output)[0]["value"], args)
		require.Equal(t, runtime.GOOS == "linux", strings.Contains(output, wantMetric), output)
	}
	require.Equal(t, 1, countOpenStreams())

	benchmark := benchUser.start("bench publish --streams 1 --callers 4 --connections 2 --time 1h")
	testenv.Eventually(t, "benchmark opens its stream", func() bool { return countOpenStreams() == 2 })
	benchmark.stop().expectError(exitFailed, "interrupted")
	require.Equal(t, 1, countOpenStreams())
	require.Equal(t, ordersBefore, admin.mustRun("streams --channel orders"))
}

func TestBench_Failures(t *testing.T) {
	testenv.Integration(t)
	t.Parallel()
	s := startServer(t, "--backlog", "10")
	for args, want := range map[string]string{
		"subscribe --pid 2000000000":                      "process",
		"publish --callers 1 --streams 1 --bytes 2000000": "payload",
		"storm --subscribers 1 --streams 1 --frames 11":   "replayed 10 of 11 frames",
	} {
		s.run("bench "+args).expectError(exitFailed, want)
	}

	benchmark := s.start("bench latency --time 1h")
	testenv.Eventually(t, "benchmark opens its stream", func() bool { return strings.Contains(s.mustRun("streams"), " open ") })
	s.stop()
	benchmark.wait().expectError(exitFailed, "subscription interrupted")
}

func TestPrintBenchResults_Table(t *testing.T) {
	t.Parallel()
	var out strings.Builder
	require.NoError(t, printBenchResults(&out, term.Display{}, []bench.Result{
		{Metric: "publishes", Value: 12345.6, Unit: "/s"},
		{Metric: "memory", Value: -2.5, Unit: "KiB"},
		{Metric: "retries", Value: 4},
	}, false))
	require.Equal(t, `METRIC     MEASURED
publishes  12346/s
memory     -2.50 KiB
retries    4
`, out.String())
}
