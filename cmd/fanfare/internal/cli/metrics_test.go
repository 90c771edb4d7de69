package cli

import (
	"io"
	"net/http"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// awaitMetrics polls /metrics until each sample has appeared as a line of the response. It
// returns the last response body.
func awaitMetrics(t *testing.T, url string, samples ...string) (body string) {
	t.Helper()
	for _, sample := range samples {
		testenv.Eventually(t, "/metrics reports "+sample, func() bool {
			data, err := io.ReadAll(httpDo(t, http.MethodGet, url+"/metrics").Body)
			require.NoError(t, err)
			body = string(data)
			return strings.Contains(body, "\n"+sample+"\n")
		})
	}
	return body
}

func (j *job) metricsURL() string { return "http://" + j.await(`"serving metrics" address=(\S+) `)[1] }

func TestMetrics_CountActivity(t *testing.T) {
	t.Parallel()
	for name, storeURL := range map[string]func(testing.TB) string{
		"SQLite":     func(testing.TB) string { return "sqlite::memory:" },
		"PostgreSQL": func(t testing.TB) string { return pgtest.NewDatabase(t) },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := startServer(t, "--store", storeURL(t), "--max-frame-bytes", "4096")
			s.withInput("1\n2\n").mustRun("publish private-channel s --lines")
			s.mustRun("publish private-channel s --data 3")
			s.withInput(strings.Repeat("x", 4097)).run("publish private-channel s --lines").expect(exitFailed)
			s.run("task cancel 99").expect(exitFailed)
			s.mustRun("subscribe private-channel s --from 1-1 --count 3")
			s.mustRun("task enqueue private-channel g")
			body := awaitMetrics(t, s.url(),
				"fanfare_ready 1", "fanfare_published_frames_total 3", "fanfare_publish_duration_seconds_count 3",
				"fanfare_delivered_frames_total 3", `fanfare_gaps_total{reason="EPOCH_CHANGED"} 1`,
				`fanfare_errors_total{reason="INVALID_FIELD"} 1`, `fanfare_errors_total{reason="TASK_NOT_FOUND"} 1`,
				`grpc_server_handled_total{grpc_code="NotFound",grpc_method="CancelTask",grpc_service="fanfare.v1.TaskService",grpc_type="unary"} 1`,
				`grpc_server_started_total{grpc_method="Subscribe",grpc_service="fanfare.v1.FanfareService",grpc_type="server_stream"} 1`,
				`fanfare_task_events_total{event="enqueued"} 1`, "fanfare_task_last_dead_timestamp_seconds 0")
			for _, loop := range strings.Fields("committer dispatcher janitor lease_expiry loader metrics page_reader presence presence_expiry refresher sse_relay watch_reader") {
				require.Contains(t, body, `fanfare_loop_stalled_seconds{loop="`+loop+`"}`)
			}
			require.NotContains(t, body, "private-channel", "metrics must not reveal channel names")
			// This metric counts frames that were committed in batches. A frame whose stream is
			// locked at that moment is committed separately, so the exact sum varies.
			require.Regexp(t, `\nfanfare_commit_batch_frames_sum [1-9]`, body)

			edge := s.start(edgeOnFreePort)
			awaitMetrics(t, edge.url(), "fanfare_ready 1", "fanfare_sse_connections 0", `fanfare_loop_stalled_seconds{loop="presence"} 0`, `fanfare_loop_stalled_seconds{loop="sse_relay"} 0`)
			openEvents(t, edge.url()+"/v1/events/c/s?join=&member=ann").await("^event: fanfare.subscribed")
			awaitMetrics(t, edge.url(), "fanfare_presence_members 1")
		})
	}
}

func TestMetrics_BrokenStreamedTable(t *testing.T) {
	t.Parallel()
	database := pgtest.NewDatabase(t)
	newShell(t).mustRun("migrate --store " + database)
	pgtest.Exec(t, pgtest.Dial(t, database), "create table private (s text); select fanfare.stream_table('private', scope => '{s}'); alter table private drop s cascade")
	s := startServer(t, "--store", database)
	s.await(`"streamed table has a problem" table=public.private .* remedy="call stream_table`)
	metrics := awaitMetrics(t, s.url(), "fanfare_ready 1", "fanfare_streamed_table_problems 1")
	require.Contains(t, metrics, `fanfare_loop_stalled_seconds{loop="table_check"}`)

	response := httpDo(t, http.MethodGet, s.url()+"/healthz")
	health, err := io.ReadAll(response.Body)
	require.NoError(t, err)
	require.Equal(t, http.StatusOK, response.StatusCode)
	require.Contains(t, string(health), "STREAMED_TABLE_BROKEN")
	require.NotContains(t, string(health)+metrics, "private")
}

func TestMetrics_ServedOnSeparateAddress(t *testing.T) {
	t.Parallel()
	s := startServer(t, "--metrics-addr", "127.0.0.1:0", "--pprof")
	edge := s.start(edgeOnFreePort, "--metrics-addr", "127.0.0.1:0")
	for j, pprofStatus := range map[*job]int{s.job: 200, edge: 404} {
		for url, want := range map[string]int{
			j.url() + "/metrics": 404, j.url() + "/debug/pprof/heap": 404, j.url() + "/livez": 200,
			j.metricsURL() + "/metrics": 200, j.metricsURL() + "/livez": 200, j.metricsURL() + "/v1/events": 404,
			j.metricsURL() + "/debug/pprof/heap": pprofStatus, j.metricsURL() + "/debug/pprof/cmdline": 404,
		} {
			require.Equal(t, want, httpStatus(t, url), url)
		}
		awaitHealth(t, j.metricsURL(), http.StatusOK, "ready")
	}
	// A web page must not reach a loopback address through DNS rebinding.
	request, err := http.NewRequestWithContext(t.Context(), http.MethodGet, s.metricsURL()+"/debug/pprof/heap", nil)
	require.NoError(t, err)
	request.Host, request.Close = "attacker.example", true
	response, err := http.DefaultClient.Do(request)
	require.NoError(t, err)
	require.NoError(t, response.Body.Close())
	require.Equal(t, http.StatusForbidden, response.StatusCode)

	s.run(edgeOnFreePort, "--pprof").expect(exitUsage, "--pprof requires --metrics-addr")
	s.run(edgeOnFreePort, "--metrics-addr", "9090").expect(exitUsage, "invalid --metrics-addr")
	s.run(edgeOnFreePort, "--metrics-addr", listenTCP(t).Addr().String()).expect(exitFailed, "use --metrics-addr")
}

func TestMetrics_DatabaseOutage(t *testing.T) {
	t.Parallel()
	database := pgtest.NewDatabase(t)
	proxy := pgtest.Proxy(t, database)
	proxy.Refuse()
	url := newShell(t).withFreePorts().start("serve", "--store", proxy.URL(database), "--http", "off", "--metrics-addr", "127.0.0.1:0").metricsURL()
	outageSamples := []string{"fanfare_ready 0", "fanfare_store_up 0", "fanfare_listener_up 0"}
	awaitMetrics(t, url, outageSamples...)
	require.Equal(t, http.StatusServiceUnavailable, httpStatus(t, url+"/healthz"))
	proxy.Restore()
	awaitMetrics(t, url, "fanfare_ready 1", "fanfare_store_up 1", "fanfare_listener_up 1", `fanfare_pool_connections_max{pool="load"} 2`)
	proxy.Refuse()
	proxy.Cut()
	awaitMetrics(t, url, outageSamples...)
}
