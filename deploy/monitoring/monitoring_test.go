//go:build compat

// Package monitoring tests the alert rules and the dashboard with Prometheus.
// "make test-metrics" installs Prometheus and runs the tests.
package monitoring

import (
	"encoding/json"
	"fmt"
	"net/http"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
	"github.com/fanfare-io/fanfare/service/servicetest/tlstest"
)

func TestMain(m *testing.M) { os.Exit(pgtest.Run(m)) }

func TestAlerts(t *testing.T) {
	run(t, exec.Command("promtool", "check", "rules", "alerts.yml"))
	run(t, exec.Command("promtool", "test", "rules", "alerts_test.yml"))
	alerts := findAll(t, "alerts.yml", `alert: (\w+)`)
	require.Equal(t, alerts, findAll(t, "alerts_test.yml", `alertname="(\w+)"`))
	require.Equal(t, alerts, findAll(t, "../../docs/operations/runbook.md", `## (\w+)`))
}

func TestQueriesReturnData(t *testing.T) {
	database := pgtest.NewDatabase(t)
	server, address := servicetest.Serve(t, "--store", database)
	// Give the outbox metrics nonzero values. An open transaction locks one stream, so the
	// two frames sent to that stream stay pending. A third frame has an invalid scope (a
	// newline) and becomes a dead letter.
	pgtest.Exec(t, pgtest.Dial(t, database), "begin; select fanfare.publish('c', 'locked', '')")
	pgtest.Exec(t, pgtest.Dial(t, database), "select fanfare.send_change('c', unnest(array['locked', 'locked', chr(10)]), '{}', 0)")
	command := func(line string) *exec.Cmd {
		cmd := servicetest.Command(t, strings.Fields(line)...)
		cmd.Env = append(cmd.Env, "FANFARE_SERVER="+address)
		return cmd
	}
	edge := servicetest.Launch(t, command("edge --http 127.0.0.1:0"))
	const httpAddrPattern = `health on http://(\S+)/healthz`
	serverHTTP, edgeHTTP := awaitOutput(t, server, httpAddrPattern), awaitOutput(t, edge, httpAddrPattern)
	tlsServer, _ := servicetest.Serve(t, append(tlstest.New(t).ServerFlags(), "--store", "sqlite::memory:", "--metrics-addr", "127.0.0.1:0")...)
	prometheusAddr := startPrometheus(t, serverHTTP, edgeHTTP, awaitOutput(t, tlsServer, `"serving metrics" address=(\S+) `))

	servicetest.Launch(t, command("bench fanout --subscribers 100 --rate 20 --time 1m"))
	// The worker runs each payload as a shell script, so one task succeeds and one fails.
	servicetest.Launch(t, command("task run c g -- sh"))
	run(t, command("task enqueue c g --data true"))
	run(t, command("task enqueue c g --data false --max-attempts 1"))
	get(t, "http://"+edgeHTTP+"/v1/events?channel=c&scope=s")

	queries := append(findAll(t, "alerts.yml", `(fanfare_\w+(?:\{.*?\})?)`),
		"fanfare_outbox_pending_frames == 2", "fanfare_outbox_lag_seconds > 0", "fanfare_outbox_dead_letters == 1",
		"sum(fanfare_ready) == 3", "fanfare_delivered_frames_total > 1000", "fanfare_sse_delivered_frames_total > 0",
		`fanfare_task_events_total{event="claimed"} == 2`, `fanfare_task_events_total{event="completed"} == 1`,
		`fanfare_task_events_total{event="failed"} == 1`, "fanfare_task_last_dead_timestamp_seconds > 0")
	variables := strings.NewReplacer("$job", "fanfare", "$instance", ".+", "$__rate_interval", "1m")
	for _, quotedQuery := range findAll(t, "dashboard.json", `"expr": ("(?:\\.|[^"\\])*")`) {
		query, err := strconv.Unquote(variables.Replace(quotedQuery))
		require.NoError(t, err)
		queries = append(queries, query)
	}
	for _, query := range queries {
		testenv.Eventually(t, "data for "+query, func() bool {
			if hasData(t, prometheusAddr, query) {
				return true
			}
			_ = command("publish c s --data x").Run()
			_ = command("task cancel 99").Run() // fails on purpose, so that the dashboard's error panel has data
			return false
		})
	}
	for _, target := range []string{serverHTTP, edgeHTTP} {
		lint := exec.Command("promtool", "check", "metrics")
		lint.Stdin = get(t, "http://"+target+"/metrics").Body
		run(t, lint)
	}
}

// startPrometheus starts a Prometheus server and returns its address. The server scrapes
// the targets until the test ends.
func startPrometheus(t *testing.T, targets ...string) string {
	config := filepath.Join(t.TempDir(), "prometheus.yml")
	const format = "scrape_configs: [{job_name: fanfare, scrape_interval: 1s, static_configs: [{targets: ['%s']}]}]"
	require.NoError(t, os.WriteFile(config, fmt.Appendf(nil, format, strings.Join(targets, "', '")), 0o600))
	p := servicetest.Launch(t, exec.Command("prometheus", "--config.file", config, "--storage.tsdb.path", t.TempDir(), "--web.listen-address", "127.0.0.1:0"))
	awaitOutput(t, p, "(Server is ready)")
	return awaitOutput(t, p, `"Listening on".* address=(\S+)\s`)
}

// hasData reports whether a query returns a number other than NaN.
func hasData(t *testing.T, prometheusAddr, query string) bool {
	response := get(t, "http://"+prometheusAddr+"/api/v1/query?query="+url.QueryEscape("("+query+") >= 0"))
	require.Equal(t, http.StatusOK, response.StatusCode, query)
	var body struct{ Data struct{ Result []any } }
	require.NoError(t, json.NewDecoder(response.Body).Decode(&body))
	return len(body.Data.Result) > 0
}

func get(t *testing.T, target string) *http.Response {
	t.Helper()
	response, err := http.Get(target)
	require.NoError(t, err)
	t.Cleanup(func() { _ = response.Body.Close() })
	return response
}

func run(t *testing.T, cmd *exec.Cmd) {
	t.Helper()
	output, err := cmd.CombinedOutput()
	require.NoError(t, err, "%s: %s", cmd, output)
}

// awaitOutput returns the first capture group of pattern once the process has printed it.
func awaitOutput(t *testing.T, p *servicetest.Process, pattern string) string {
	t.Helper()
	match, err := p.AwaitOutput(t.Context(), pattern)
	require.NoError(t, err)
	return match[1]
}

// findAll returns the first capture group of each match in a file.
func findAll(t *testing.T, path, pattern string) (groups []string) {
	t.Helper()
	content, err := os.ReadFile(path)
	require.NoError(t, err)
	for _, match := range regexp.MustCompile(pattern).FindAllStringSubmatch(string(content), -1) {
		groups = append(groups, match[1])
	}
	require.NotEmpty(t, groups)
	return groups
}
