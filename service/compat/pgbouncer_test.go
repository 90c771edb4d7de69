//go:build compat

package compat

import (
	"context"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/pgbacklog"
	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/clientlib"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/clienttest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// setUnusualDefaults gives the role of url uncommon settings that Fanfare must tolerate.
func setUnusualDefaults(t *testing.T, url string) {
	settings := []string{
		"default_transaction_isolation = serializable", "search_path = ''", "synchronous_commit = off",
		"statement_timeout = '20s'", "lock_timeout = '1ms'", "idle_in_transaction_session_timeout = '10s'",
		"bytea_output = escape", "DateStyle = 'German, DMY'", "IntervalStyle = iso_8601", "TimeZone = 'Asia/Kathmandu'",
		"client_encoding = LATIN1", "array_nulls = off", "extra_float_digits = -15",
	}
	admin := pgtest.Dial(t, url)
	if pgtest.AllowsNonstandardStrings(t, admin) {
		settings = append(settings, "standard_conforming_strings = off")
	}
	for _, setting := range settings {
		pgtest.Exec(t, admin, "alter role current_user in database "+admin.Config().Database+" set "+setting)
	}
}

// setTraps puts a namesake of each built-in function, operator and type on the database's search_path.
func setTraps(t *testing.T, url string) {
	require.NoError(t, pgtest.SetTraps(url))
	admin := pgtest.Dial(t, url)
	pgtest.Exec(t, admin, "alter database "+admin.Config().Database+" set search_path = "+pgtest.TrapPath)
}

func TestPgBouncer_DocumentedSetups(t *testing.T) {
	t.Parallel()
	// In flags, POOLER and DIRECT are placeholders for the URLs of PgBouncer and
	// PostgreSQL.
	for _, tt := range []struct {
		name, mode, flags string
		needsNewVersion   bool
	}{
		{"session", "session", "--store POOLER", false},
		{"transaction", "transaction", "--store POOLER --listen-store DIRECT", false},
		{"poll", "transaction", "--store POOLER --poll-interval 100ms", false},
		{"prepared statements", "transaction", "--store POOLER&default_query_exec_mode=cache_statement --listen-store DIRECT", true},
	} {
		for _, version := range []string{"OLD", "NEW"} {
			if tt.needsNewVersion && version == "OLD" {
				continue
			}
			for _, name := range []string{"standard", "unusual", "hostile"} {
				t.Run(fmt.Sprintf("%s/%s/%s defaults", tt.name, version, name), func(t *testing.T) {
					t.Parallel()
					directURL := pgtest.NewDatabase(t)
					switch name {
					case "unusual":
						setUnusualDefaults(t, directURL)
					case "hostile":
						setTraps(t, directURL)
					}
					urlReplacer := strings.NewReplacer("DIRECT", directURL, "POOLER", startPgBouncer(t, version, tt.mode, directURL))
					requireDeliveryAndReplay(t, strings.Fields(urlReplacer.Replace(tt.flags+" --backlog 1000000")), tt.name != "poll")
					requireTaskRoundTrip(t, urlReplacer.Replace(strings.Fields(tt.flags)[1]))
					if name == "hostile" {
						pgtest.RequireNoTrapCalled(t, directURL)
					}
				})
			}
		}
	}
}

// requireDeliveryAndReplay starts two servers in turn. The first migrates the schema and
// delivers a frame live. The second replays that frame from the database and, if
// withTraffic is set, also handles a sustained publish load. flags must start with
// --store URL.
func requireDeliveryAndReplay(t *testing.T, flags []string, withTraffic bool) {
	start := time.Now()
	frame := clienttest.Frame("é", "\x00\xff\\074")
	frame.Headers = map[string]string{"ü": `"\`}
	for i := range 2 {
		server, addr := servicetest.Serve(t, flags...)
		client := clienttest.New(t, addr)
		sub := subscribe(t, client, frame.Stream)
		if i == 0 {
			clienttest.PublishFrame(t, client, frame)
		}
		got := next[*clientlib.Frame](t, sub)
		require.Equal(t, frame.Payload, got.Payload)
		require.Equal(t, frame.Headers, got.Headers)
		require.WithinRange(t, got.Created, start, time.Now())
		if i == 1 {
			// The role's lock_timeout applies to an application's commit, which shares the NOTIFY
			// lock with all other tests.
			pgtest.Exec(t, pgtest.Dial(t, flags[1]), "set local lock_timeout = 0; select fanfare.send('outbox', '', 'sent')")
			require.Equal(t, "sent", string(next[*clientlib.Frame](t, subscribe(t, client, clientlib.Stream{Channel: "outbox"})).Payload))
		}
		if i == 1 && withTraffic {
			stub := fanfarev1.NewFanfareServiceClient(clienttest.Connect(t, []string{addr}))
			traffic := servicetest.StartTraffic(t, func() fanfarev1.FanfareServiceClient { return stub })
			traffic.AwaitAcknowledged(500)
			traffic.Finish()
		}
		require.NotContains(t, server.Log(), "SQLSTATE")
	}
}

func requireTaskRoundTrip(t *testing.T, url string) {
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	store, err := pgbacklog.Open(ctx, pgbacklog.Config{URL: url})
	require.NoError(t, err)
	t.Cleanup(store.Close)
	var group errgroup.Group
	group.Go(func() error { return store.Run(ctx) })
	t.Cleanup(func() { require.NoError(t, group.Wait()) })

	task := backlog.NewTask{Group: backlog.GroupName{Channel: "é", Group: "NULL"}, Payload: []byte("\x00\xff"), UniqueKey: "k"}
	for range 3 {
		_, err := store.Enqueue(ctx, task)
		require.NoError(t, err)
		claims, _, err := store.ClaimTasks(ctx, task.Group, 10, time.Hour)
		require.NoError(t, err)
		require.Len(t, claims, 1)
		require.Equal(t, task.Payload, claims[0].Payload)
		done := make(chan error, 1)
		update := backlog.ClaimUpdate{ID: claims[0].ID, Group: task.Group, LeaseToken: claims[0].LeaseToken, Action: backlog.ActionComplete}
		store.UpdateClaim(ctx, update, func(_ backlog.ClaimResult, err error) { done <- err })
		require.NoError(t, <-done)
	}
}

func TestPgBouncer_RejectsListenInTransactionMode(t *testing.T) {
	t.Parallel()
	for _, version := range []string{"OLD", "NEW"} {
		t.Run(version, func(t *testing.T) {
			t.Parallel()
			url := startPgBouncer(t, version, "transaction", pgtest.NewDatabase(t))
			server := servicetest.Launch(t, servicetest.Command(t, "serve", "--store", url, "--grpc", "127.0.0.1:0", "--http", "off"))
			_, err := server.AwaitOutput(t.Context(), "pooler in transaction mode")
			require.NoError(t, err)
		})
	}
}

// pgbacklog.Admit checks that the database has room for another process's connections.
// Repeated calls reuse the pooler's server connections, so a prepared statement left by
// one call would make a later call fail.
func TestPgBouncer_AdmitLeavesNoPreparedStatements(t *testing.T) {
	t.Parallel()
	cfg := pgbacklog.Config{URL: startPgBouncer(t, "OLD", "transaction", pgtest.NewDatabase(t))}
	for range 3 {
		require.NoError(t, pgbacklog.Admit(t.Context(), cfg, func(context.Context) error { return nil }))
	}
}

// Applications share the pooler's server connections with Fanfare.
func TestPgBouncer_LeavesNoSessionSettings(t *testing.T) {
	t.Parallel()
	for _, version := range []string{"OLD", "NEW"} {
		t.Run(version, func(t *testing.T) {
			t.Parallel()
			directURL := pgtest.NewDatabase(t)
			url := startPgBouncer(t, version, "transaction", directURL)
			requireDeliveryAndReplay(t, []string{"--store", url, "--listen-store", directURL, "--backlog", "100"}, false)
			servicetest.RunDoctor(t, url) // its listener goes through the pooler too
			// With an explicit query mode, the store does not look for a pooler at startup.
			url += "&default_query_exec_mode=exec"
			requireTaskRoundTrip(t, url)

			// Each open transaction occupies another server connection.
			for range pgtest.Query[int](t, pgtest.Dial(t, directURL), `select numbackends from pg_stat_database where datname = current_database()`) {
				application := pgtest.Dial(t, url)
				pgtest.Exec(t, application, "begin")
				require.Empty(t, pgtest.Query[[]string](t, application, `select array_agg(name) from pg_settings where source = 'session' and name ~ '^tcp_|_timeout$|search_path'`))
			}
		})
	}
}

// startPgBouncer starts a pooler in front of a database and returns the pooler's URL.
// version is "OLD" or "NEW" and selects the PgBouncer release. The pooler assigns server
// connections round-robin, so that tests fail if Fanfare relies on session state.
func startPgBouncer(t *testing.T, version, mode, databaseURL string) string {
	t.Helper()
	binary := os.Getenv("FANFARE_TEST_PGBOUNCER_" + version)
	require.NotEmpty(t, binary, "FANFARE_TEST_PGBOUNCER_%s is not set; run make test-compat", version)
	db, err := pgx.ParseConfig(databaseURL)
	require.NoError(t, err)
	target := fmt.Sprintf("host=%s port=%d dbname=%s user=%s", db.Host, db.Port, db.Database, db.User)
	if db.Password != "" {
		target += " password=" + db.Password
	}
	addr := testenv.FreeAddress(t)
	host, port, err := net.SplitHostPort(addr)
	require.NoError(t, err)
	config := fmt.Sprintf(`[databases]
app = %s
[pgbouncer]
listen_addr = %s
listen_port = %s
unix_socket_dir =
auth_type = any
pool_mode = %s
default_pool_size = 50
server_round_robin = 1
`, target, host, port, mode)
	if os.Geteuid() == 0 {
		config += "user = nobody\n" // PgBouncer refuses to run as root
	}
	file := filepath.Join(t.TempDir(), "pgbouncer.ini")
	require.NoError(t, os.WriteFile(file, []byte(config), 0o600))
	_, err = servicetest.Launch(t, exec.Command(binary, file)).AwaitOutput(t.Context(), "process up")
	require.NoError(t, err)
	return fmt.Sprintf("postgres://%s@%s/app?sslmode=disable", db.User, addr)
}
