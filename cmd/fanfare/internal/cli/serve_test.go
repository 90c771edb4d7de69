package cli

import (
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"net"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/spf13/cobra"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog"
	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/service/app"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// httpDo sends a request with headers given as name, value pairs. The response stays open
// until the test ends.
func httpDo(t *testing.T, method, url string, headers ...string) *http.Response {
	t.Helper()
	request, err := http.NewRequestWithContext(t.Context(), method, url, nil)
	require.NoError(t, err)
	for pair := range slices.Chunk(headers, 2) {
		request.Header.Set(pair[0], pair[1])
	}
	request.Host = request.Header.Get("Host")
	client := &http.Client{Transport: &http.Transport{DisableKeepAlives: true}, Timeout: testenv.Timeout}
	response, err := client.Do(request)
	require.NoError(t, err)
	t.Cleanup(func() { _ = response.Body.Close() })
	return response
}

func httpStatus(t *testing.T, url string, headers ...string) int {
	t.Helper()
	return httpDo(t, http.MethodGet, url, headers...).StatusCode
}

func execSQL(t *testing.T, database, sql string) {
	t.Helper()
	_, err := pgtest.Dial(t, database).Exec(t.Context(), sql)
	require.NoError(t, err)
}

func TestServe_Defaults(t *testing.T) {
	t.Parallel()
	home := t.TempDir()
	dir := filepath.Join(home, ".local", "share", "fanfare")
	s := newShell(t).withEnv("HOME=" + home).serve()
	require.Equal(t, fmt.Sprintf(`data in %s/fanfare.db
health on %[2]s/healthz
console on %[2]s/
serving on %[3]s; try: fanfare subscribe chat/messages lobby --server %[3]s
`, dir, s.url(), s.address), s.out.String())
	info, err := os.Stat(dir)
	require.NoError(t, err)
	require.EqualValues(t, 0o700, info.Mode().Perm())
	require.Equal(t, "SERVING\n", s.mustRun("health"))
	require.Equal(t, http.StatusOK, httpStatus(t, s.url()+"/healthz"))
	require.Equal(t, http.StatusForbidden, httpStatus(t, s.url()+"/healthz", "Host", "attacker.example"))
	s.stop().expect(exitOK)
}

func TestLogFormat_PrintsOnlyJSON(t *testing.T) {
	t.Parallel()
	sh := newShell(t).withEnv("FANFARE_LOG_FORMAT=json", "FANFARE_STORE=sqlite::memory:", "FANFARE_MISSPELLED=1")
	server := sh.start(serveOnFreePorts)
	address := server.await(`"msg":"serving","grpc":"([^"]+)"`)[1]
	edge := sh.start(edgeOnFreePort, "--server", address)
	edge.await(`"msg":"serving"`)
	failed := sh.run("serve --grpc", address)
	require.Contains(t, failed.stderr, `"level":"ERROR"`)
	for _, r := range []result{failed, edge.stop(), server.stop()} {
		require.Empty(t, r.stdout)
		require.Equal(t, "WARN", decodeLines(t, r.stderr)[0]["level"], "the misspelled variable")
	}
}

func TestMigrate_SQLitePaths(t *testing.T) {
	dir := t.TempDir()
	t.Chdir(dir)
	sh := newShell(t).withEnv("FANFARE_DATA_DIR=data")
	for store, file := range map[string]string{
		"sqlite:":                             "data/fanfare.db",
		"sqlite:a.db":                         "a.db",
		"sqlite://" + dir + "/a.db":           "a.db",
		"sqlite:" + dir + "/odd name?%20#.db": "odd name?%20#.db",
	} {
		require.Equal(t, filepath.Join(dir, file)+" is up to date\n", sh.mustRun("migrate --store", store))
		require.FileExists(t, file)
	}
	s := startServer(t, "--http", "off")
	require.Regexp(t, `^data in memory \(lost on exit\)\nserving on `, s.out.String())
	require.NoFileExists(t, ":memory:")
}

func TestServe_SQLiteErrors(t *testing.T) {
	t.Parallel()
	sh, dir, file := newShell(t), t.TempDir(), tempFile(t, "")
	dir, err := filepath.EvalSymlinks(dir) // errors name the real path
	require.NoError(t, err)
	firstServer := sh.serve("--data-dir", dir)
	lockedFile := filepath.Join(dir, dataFile)
	// The error must name the locked data file, even though the gRPC port is also in use.
	sh.run("serve --data-dir", dir, "--grpc", firstServer.address).expectError(exitFailed, lockedFile, "--data-dir")
	sh.run("migrate --store", "sqlite:"+lockedFile).expectError(exitFailed, lockedFile)
	firstServer.mustRun("publish c s")

	sh.run("serve --data-dir", file+"/data").expectError(exitFailed, file+": not a directory", "--data-dir")
	sh.run("serve --store", "sqlite:"+dir).expectError(exitFailed, dir)
	sh.run("serve --store", "sqlite:"+dir+"/missing/a.db").expectError(exitFailed, "missing")
}

func TestServe_ListenErrors(t *testing.T) {
	t.Parallel()
	// All cases share a data directory, so each failed start must release the store's lock.
	dir := t.TempDir()
	sh := newShell(t).withEnv("FANFARE_DATA_DIR=" + dir)
	for address, want := range map[string]string{
		listenTCP(t).Addr().String():                       "address already in use",
		startServer(t, "--grpc", socketAddress(t)).address: "address already in use",
		"unix:///nowhere/s":                                "directory /nowhere does not exist",
		"unix://" + tempFile(t, ""):                        "file exists and is not a socket",
	} {
		for _, flag := range []string{"--grpc", "--http"} {
			sh.withFreePorts().run("serve", flag, address).expectError(exitFailed, address+": "+want, "use "+flag)
		}
	}
}

func TestServe_DefaultHTTPPortInUse(t *testing.T) {
	t.Parallel()
	lis, err := net.Listen("tcp", defaultHTTPAddress)
	if err != nil {
		t.Skipf("cannot reserve the default port: %v", err)
	}
	defer lis.Close()
	const commandLine = "serve --store sqlite::memory: --grpc 127.0.0.1:0 --drain-delay 0"
	sh := newShell(t)
	j := sh.start(commandLine)
	j.await("HTTP disabled: " + defaultHTTPAddress + " is in use.*\nserving on")
	j.stop().expect(exitOK, "level=WARN")
	sh.withEnv("FANFARE_HTTP="+defaultHTTPAddress).run(commandLine).expectError(exitFailed, "address already in use")
}

func TestServeOptions_RemoteAccess(t *testing.T) {
	t.Parallel()
	for flags, loopbackOnly := range map[string]bool{
		"--grpc [::1]:1 --http localhost:2":                                                true,
		"--grpc 0.0.0.0:1 --insecure-allow-remote":                                         true,
		"--http 127.0.0.1:2 --insecure-allow-remote":                                       false,
		"--grpc 0.0.0.0:1 --http :2 --jwt-jwks-url https://id.example --jwt-audience shop": false,
	} {
		var o serveOptions
		cmd := &cobra.Command{}
		o.addFlags(cmd)
		require.NoError(t, cmd.ParseFlags(strings.Fields(flags)))
		require.NoError(t, o.check(t.Context(), map[string]string{"HOME": "/"}, cmd.Flags()), flags)
		require.Equal(t, loopbackOnly, o.gatewayConfig(nil).LoopbackOnly, flags)
	}
}

func TestCheckOrigin(t *testing.T) {
	t.Parallel()
	check := func(origin string) error {
		var o serverOptions
		cmd := &cobra.Command{}
		o.addFlags(cmd)
		o.allowedOrigins = []string{origin}
		return o.check(t.Context(), nil, cmd.Flags())
	}
	for _, origin := range []string{"*", "https://app.example.com", "http://localhost:3000", "https://*.example.com", "https://*.example.com:8443", "capacitor://localhost"} {
		require.NoError(t, check(origin))
	}
	for _, origin := range []string{
		"app.example.com", "https://*", "https://app*.example.com", "https://*example.com", "https://app.example.com:*",
		"https://app.example.*", "*://app.example.com", "https://*.*.example.com",
		"//localhost", "localhost:3000", "null", "file://", "capacitor://localhost/", "https://app.example.com?", "http://localhost:port",
	} {
		require.Error(t, check(origin), origin)
	}
}

func TestServe_HTTPFlagsReachGateway(t *testing.T) {
	t.Parallel()
	const origin = "capacitor://localhost"
	s := startServer(t, "--jwt-secret-file", tempFile(t, testSecret), "--http-cookie", "session",
		"--http-allowed-origin", origin, "--http-retry", "20m", "--http-max-connections", "1")
	url, cookie := s.url()+"/v1/events/c/s", "session="+signToken(t, "--subscribe c")
	unauthorizedResponse := httpDo(t, http.MethodGet, url, "Origin", origin)
	require.Equal(t, http.StatusUnauthorized, unauthorizedResponse.StatusCode)
	require.Equal(t, origin, unauthorizedResponse.Header.Get("Access-Control-Allow-Origin"))
	events := openEvents(t, url, "Cookie", cookie)
	events.await(`^retry: \d{7}$`) // 20 minutes plus jitter, in milliseconds
	openEvents(t, url, "Cookie", cookie).await("LIMIT_REACHED")
	s.stop().expect(exitOK)
	events.await("DRAINING")
}

func TestServe_MaxFrameBytes(t *testing.T) {
	testenv.Integration(t)
	t.Parallel()
	s := startServer(t, "--max-frame-bytes", "4194304")
	payload := strings.Repeat("x", 4194304)
	s.withInput(payload).mustRun("publish c s")
	require.Equal(t, payload+"\n", s.mustRun("subscribe c s --count 1"))
	s.withInput(payload+"x").run("publish c s").expectError(exitFailed, "4194304")
}

func TestServe_PostgreSQLReplicas(t *testing.T) {
	t.Parallel()
	u, err := url.Parse(pgtest.NewDatabase(t))
	require.NoError(t, err)
	if _, ok := u.User.Password(); !ok {
		u.User = url.UserPassword(u.User.Username(), "hunter2")
	}
	database := u.String()
	a := startServer(t, "--store", database, "--backlog", "2", "--task-retention", "72h", "--replicas", "1000")
	a.await(`level=WARN.*replicas`)
	require.Contains(t, a.out.String(), "data in postgres://"+u.Host+u.Path+", schema fanfare\n")
	require.NotContains(t, a.out.String()+a.err.String(), "hunter2")

	b := startServer(t, "--store", database)
	subscriber := b.start("subscribe c s --count 2")
	subscriber.await("caught up")
	a.mustRun("publish c s --data grpc")
	execSQL(t, database, `select fanfare.publish('c', 's', 'sql')`)
	require.Equal(t, "grpc\nsql\n", subscriber.wait().expect(exitOK).stdout)

	// The second server was started without --backlog, so the backlog of 2 frames that the
	// first server saved in the database still applies.
	b.mustRun("publish c s --data last")
	require.Equal(t, "sql\nlast\n", b.mustRun("subscribe c s --count 2"))
	require.Equal(t, "72:00:00", pgtest.Query[string](t, pgtest.Dial(t, database), "select task_retention::text from fanfare.settings"))
}

func TestMigrate_Print(t *testing.T) {
	t.Parallel()
	sh := newShell(t)
	want, err := pgbacklog.MigrationSQL("events")
	require.NoError(t, err)
	require.Equal(t, want, sh.mustRun("migrate --print --schema events"))
	sh.run("migrate --print --schema public").expectError(exitUsage, "schema of its own")
	sh.run("migrate --print --store sqlite:x").expectError(exitUsage, "requires PostgreSQL")
}

func TestMigrate_CustomSchema(t *testing.T) {
	t.Parallel()
	sh := newShell(t).withEnv("FANFARE_STORE="+pgtest.NewDatabase(t), `FANFARE_SCHEMA=Odd "name"`, "FANFARE_MIGRATE=off")
	for _, j := range []*job{sh.start("migrate"), sh.start("migrate"), sh.start("migrate")} {
		require.Contains(t, j.wait().expect(exitOK).stdout, "is up to date")
	}
	sh.serve().mustRun("publish c s")
	sh.run(serveOnFreePorts, "--schema", "fanfare").expectError(exitFailed, "fanfare migrate")
}

func TestServe_DoesNotRetryConfigurationErrors(t *testing.T) {
	t.Parallel()
	u, err := url.Parse(pgtest.NewDatabase(t))
	require.NoError(t, err)
	badRole, badDatabase := *u, *u
	badRole.User, badDatabase.Path = url.UserPassword("missing", "hunter2"), "/missing"
	for _, store := range []url.URL{badRole, badDatabase} {
		result := newShell(t).run(serveOnFreePorts, "--store", store.String())
		result.expectError(exitFailed, `"missing"`)
		require.NotContains(t, result.stderr, "backoff")
	}
}

func TestRotateOrigin(t *testing.T) {
	t.Parallel()
	store := pgtest.NewDatabase(t)
	sh, conn := newShell(t).withEnv("FANFARE_STORE="+store, "FANFARE_SCHEMA=Events"), pgtest.Dial(t, store)
	sh.run("rotate-origin --store sqlite:a.db").expectError(exitUsage, "postgres://")
	sh.run("rotate-origin").expectError(exitFailed, "does not exist")
	sh.mustRun("migrate")
	before := pgtest.Query[int64](t, conn, `select "Events"._current_origin()`)
	sh.mustRun("rotate-origin")
	newShell(t).mustRun("rotate-origin --schema Events --store", store)
	require.NotEqual(t, before, pgtest.Query[int64](t, conn, `select "Events"._current_origin()`))
}

func TestRotateOrigin_TimesOutBehindOpenTransaction(t *testing.T) {
	t.Parallel()
	store := pgtest.NewDatabase(t)
	sh := newShell(t).withEnv("FANFARE_STORE=" + store)
	sh.mustRun("migrate")
	pgtest.Exec(t, pgtest.Dial(t, store), "begin; select from fanfare.streams")
	_, err := pgtest.Dial(t, store).Exec(t.Context(), "set statement_timeout = '20s'; select fanfare.rotate_origin()")
	require.ErrorContains(t, err, "retry after open transactions and dumps have finished (SQLSTATE 55P03)")
	sh.run("rotate-origin").expectError(exitFailed, "retry after open transactions")
}

func TestServe_WaitsForDatabase(t *testing.T) {
	t.Parallel()
	database := pgtest.NewDatabase(t)
	proxy := pgtest.Proxy(t, database)
	proxy.Refuse()
	// Use Unix sockets, whose addresses are known in advance. The server would not print
	// its TCP ports until it is ready.
	grpcAddress, httpAddress := socketAddress(t), socketAddress(t)
	client := &http.Client{Transport: &http.Transport{
		DisableKeepAlives: true,
		DialContext: func(context.Context, string, string) (net.Conn, error) {
			network, address := networkAddress(httpAddress)
			return net.Dial(network, address)
		},
	}}
	get := func(path string, wantStatus int) (body object) {
		response, err := client.Get("http://fanfare.example" + path)
		require.NoError(t, err)
		defer response.Body.Close()
		require.Equal(t, wantStatus, response.StatusCode, path)
		require.NoError(t, json.NewDecoder(response.Body).Decode(&body))
		return body
	}
	sh := newShell(t).withServer(grpcAddress)
	j := sh.withFreePorts().start("serve", "--store", proxy.URL(database), "--grpc", grpcAddress, "--http", httpAddress)
	j.await("waiting for the database")

	sh.mustRun("health liveness")
	require.Equal(t, "NOT_SERVING\n", sh.run("health").expect(exitFailed).stdout)
	sh.run("publish c s").expectError(exitFailed, "STORE_UNAVAILABLE", "nothing was stored")
	require.NotContains(t, sh.run("subscribe c s").expectError(exitFailed, "STORE_UNAVAILABLE").stderr, "stored")
	get("/livez", http.StatusOK)
	require.Equal(t, "STORE_UNAVAILABLE", get("/v1/policies", http.StatusServiceUnavailable)["reason"])
	startupHealth := get("/healthz", http.StatusServiceUnavailable)
	require.Subset(t, startupHealth["channel"], object{"kind": "postgresql"})

	proxy.Restore()
	j.await("health on " + httpAddress + ", /healthz\n")
	sh.mustRun("publish c s")
	require.Equal(t, slices.Sorted(maps.Keys(startupHealth)), slices.Sorted(maps.Keys(get("/healthz", http.StatusOK))))
	j.stop().expect(exitOK)
	require.NoFileExists(t, strings.TrimPrefix(grpcAddress, app.UnixPrefix))
}

func TestServe_InterruptedWhileWaitingForDatabase(t *testing.T) {
	t.Parallel()
	j := newShell(t).start(serveOnFreePorts, "--store", "postgres://postgres@"+deadAddress+"/db")
	j.await("waiting for the database")
	j.stop().expect(exitOK)
}

func TestServe_PollMode(t *testing.T) {
	t.Parallel()
	database := pgtest.NewDatabase(t)
	s := startServer(t, "--store", database, "--poll-interval", "100ms")
	subscriber := s.start("subscribe c s --count 1")
	subscriber.await("caught up")
	execSQL(t, database, `select fanfare.publish('c', 's', 'sql')`)
	require.Equal(t, "sql\n", subscriber.wait().expect(exitOK).stdout)
	require.Zero(t, pgtest.Query[int](t, pgtest.Dial(t, database),
		`select count(*)::int from pg_stat_activity where datname = current_database() and application_name like 'fanfare-listen/%'`))
	s.run("publish c s --ephemeral").expectError(exitFailed, "EPHEMERAL_UNAVAILABLE")
}

func TestServe_RefusedListenerLoginNamesTheFlagInUse(t *testing.T) {
	t.Parallel()
	url := pgtest.Start(t).URL("postgres")
	admin := pgtest.Dial(t, url)
	pgtest.Exec(t, admin, "create role app superuser login")
	appURL := strings.Replace(url, "postgres@", "app@", 1)
	shared := startServer(t, "--store", appURL)
	separate := startServer(t, "--store", url, "--listen-store", appURL)

	pgtest.Exec(t, admin, "alter role app nologin")
	pgtest.Exec(t, admin, "select pg_terminate_backend(pid) from pg_stat_activity where usename = 'app'")
	shared.await("password of --store")
	separate.await("password of --listen-store")
}
