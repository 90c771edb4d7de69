package pgbacklog

import (
	"bytes"
	"context"
	"fmt"
	"net"
	"net/url"
	"os"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/backlog/wait"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

func TestServerKeepalives_ApplyToEveryPool(t *testing.T) {
	t.Parallel()
	s := openStore(t)
	for _, p := range []*pool{s.publishPool, s.loadPool, s.pagePool, s.revocationPool} {
		settings, err := queryAll(t.Context(), p, `select name || '=' || setting from pg_settings where name like 'tcp%'`, pgx.RowTo[string])
		require.NoError(t, err)
		assert.Subset(t, settings, []string{"tcp_user_timeout=10000", "tcp_keepalives_idle=10", "tcp_keepalives_interval=5", "tcp_keepalives_count=3"})
	}
}

func TestServerKeepalives_AllowUnixSockets(t *testing.T) {
	t.Parallel()
	// PostgreSQL may run as a different OS user, which could not write to a t.TempDir.
	dir, err := os.MkdirTemp("", "fanfare-")
	require.NoError(t, err)
	t.Cleanup(func() { _ = os.RemoveAll(dir) })
	require.NoError(t, os.Chmod(dir, os.ModeSticky|0o777))
	u, err := url.Parse(pgtest.Start(t, "unix_socket_directories="+dir).URL("postgres"))
	require.NoError(t, err)
	s := startStore(t, migrateDefaultSchema(t, "host='"+dir+"' user=postgres port="+u.Port()))
	mustPublish(t, s, publication("s", "x"))
	require.NoError(t, s.janitor.sweep(t.Context()))
}

func hasTransactionTimeout(t *testing.T, url string) bool {
	t.Helper()
	return query[bool](t, url, `select current_setting('transaction_timeout', true) is not null`)
}

func TestTransactionTimeouts_ApplyOnlyToReplicas(t *testing.T) {
	t.Parallel()
	url := newMigratedDatabase(t)
	conn := pgtest.Dial(t, url)
	settingAfter := func(begin, name string) string {
		pgtest.Exec(t, conn, begin)
		defer pgtest.Exec(t, conn, "commit")
		return pgtest.Query[string](t, conn, "show "+name)
	}
	assert.Equal(t, "5s", settingAfter(janitorBeginSQL, "idle_in_transaction_session_timeout"))
	assert.Equal(t, "15s", settingAfter(beginMigrationSQL, "idle_in_transaction_session_timeout"))
	if !hasTransactionTimeout(t, url) {
		return
	}
	for configured, want := range map[string]string{"0": "35s", "1d": "35s", "1min": "35s", "30500ms": "30500ms"} {
		pgtest.Exec(t, conn, "select set_config('transaction_timeout', $1, false)", configured)
		assert.Equal(t, want, settingAfter(janitorBeginSQL, "transaction_timeout"))
		assert.Equal(t, want, settingAfter("begin; select fanfare._await_stream('c', 's', 100)", "transaction_timeout"))
		assert.Equal(t, configured, settingAfter("begin; select fanfare.publish('c', 's', 'x'), fanfare.enqueue('c', 'g', 'x')", "transaction_timeout"))
	}
}

// faultyLink connects a replica to PostgreSQL and fails during one request. From then on it
// forwards nothing, and keeps the server's connections open.
type faultyLink struct {
	after    string // arms the link when a request contains it
	trigger  string // identifies the request, once the link is armed
	withheld int    // the number of bytes at the end of the request that never arrive
	// frozen keeps the kernel acknowledging packets, as it does for a stopped process.
	frozen bool

	armed, failed atomic.Bool
}

// start returns a URL that reaches databaseURL through the link.
func (l *faultyLink) start(t *testing.T, databaseURL string) string {
	t.Helper()
	u, err := url.Parse(databaseURL)
	require.NoError(t, err)
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	context.AfterFunc(t.Context(), func() { _ = listener.Close() })
	// With loopback's large segments, the socket buffers would hold any result.
	dialer := net.Dialer{KeepAlive: -1, Control: func(_, _ string, raw syscall.RawConn) error {
		return raw.Control(func(fd uintptr) {
			assert.NoError(t, unix.SetsockoptInt(int(fd), unix.IPPROTO_TCP, unix.TCP_MAXSEG, 1400))
			assert.NoError(t, unix.SetsockoptInt(int(fd), unix.SOL_SOCKET, unix.SO_RCVBUF, 8192))
		})
	}}
	target := u.Host
	go func() {
		for client, err := listener.Accept(); err == nil; client, err = listener.Accept() {
			context.AfterFunc(t.Context(), func() { _ = client.Close() })
			if server, err := dialer.Dial("tcp", target); err == nil {
				context.AfterFunc(t.Context(), func() { _ = server.Close() })
				go l.readUntilFailed(client, func(request []byte) { l.send(t, server.(*net.TCPConn), request) })
				go l.readUntilFailed(server, func(response []byte) { _, _ = client.Write(response) })
			}
		}
	}()
	u.Host = listener.Addr().String()
	return u.String()
}

func (l *faultyLink) readUntilFailed(conn net.Conn, handle func([]byte)) {
	buffer := make([]byte, 32<<10)
	for n, err := conn.Read(buffer); err == nil && !l.failed.Load(); n, err = conn.Read(buffer) {
		handle(buffer[:n])
	}
}

func (l *faultyLink) send(t *testing.T, server *net.TCPConn, request []byte) {
	if bytes.Contains(request, []byte(l.after)) {
		l.armed.Store(true)
	}
	if !l.armed.Load() || !bytes.Contains(request, []byte(l.trigger)) {
		_, _ = server.Write(request)
		return
	}
	l.failed.Store(true)
	_, _ = server.Write(request[:len(request)-l.withheld])
	if l.frozen {
		return
	}
	// Wait for the acknowledgment. Retransmissions would show the server that its peer is alive.
	raw, _ := server.SyscallConn()
	_ = raw.Control(func(fd uintptr) {
		for unacknowledged := 1; unacknowledged > 0 && wait.Sleep(t.Context(), time.Millisecond); {
			unacknowledged, _ = unix.IoctlGetInt(int(fd), unix.SIOCOUTQ)
		}
	})
	dropPackets(t, server)
}

// The test waits out the production timeouts, and logs how long each transaction stayed open.
func TestFailedReplica_ReleasesLocks(t *testing.T) {
	if !testenv.Long() {
		t.Skip("set FANFARE_LONG=1")
	}
	t.Parallel()
	const (
		marker      = "marker"
		syncBytes   = 5
		commitBytes = 10 + syncBytes // Execute and Sync at the end of a pipeline
		commitQuery = "Q\x00\x00\x00\x0bcommit\x00"
	)
	stream := publication(marker, "").Stream
	group := backlog.GroupName{Channel: "c", Group: marker}
	claim := func(ctx context.Context, s *Store) error {
		claims, _, err := s.ClaimTasks(ctx, group, 1, time.Hour)
		if err == nil && len(claims) == 0 {
			return errTaskLocked
		}
		return err
	}
	reopen := func(ctx context.Context, s *Store) error {
		opened, err := Open(ctx, Config{URL: s.cfg.URL, Logger: discardLogger, TaskRetention: time.Hour, Backlog: new(int64(7))})
		if err == nil {
			opened.Close()
		}
		return err
	}
	for name, tt := range map[string]struct {
		after, trigger string
		withheld       int
		run            func(context.Context, *Store) error
	}{
		"publish": {"", marker, syncBytes, func(ctx context.Context, s *Store) error {
			return errorOf(backlog.Publish(ctx, s, publication(marker, "x")))
		}},
		"presence": {"", marker, syncBytes, func(ctx context.Context, s *Store) error {
			changes := []backlog.PresenceChange{{Stream: stream, Member: backlog.Member{Name: "m"}}}
			return errorOf(s.ReportPresence(ctx, backlog.PresenceBatch{Holder: 1, Sequence: 1, Changes: changes}))
		}},
		"batch": {"", marker, commitBytes, func(ctx context.Context, s *Store) error { return publishBatch(ctx, s, "x", marker) }},
		"policy": {"", marker, commitBytes, func(ctx context.Context, s *Store) error {
			return s.SetPolicy(ctx, backlog.Policy{Channel: marker, Backlog: new(uint64(7))})
		}},
		"enqueue": {"", marker, commitBytes, func(ctx context.Context, s *Store) error {
			return errorOf(s.Enqueue(ctx, backlog.NewTask{Group: group, UniqueKey: "k"}))
		}},
		"large claim":      {"", marker, 0, claim},
		"janitor":          {"_clean_streams($1", commitQuery, len(commitQuery), func(ctx context.Context, s *Store) error { return s.janitor.sweep(ctx) }},
		"startup settings": {"set max_frame_bytes", commitQuery, len(commitQuery), reopen},
		"startup backlog":  {"_set_policy('', true", commitQuery, len(commitQuery), reopen},
		"migration": {"create table", commitQuery, len(commitQuery), func(ctx context.Context, s *Store) error {
			return Migrate(ctx, s.cfg.URL, "second", discardLogger)
		}},
	} {
		for fault, frozen := range map[string]bool{"packets dropped": false, "frozen": true} {
			t.Run(name+"/"+fault, func(t *testing.T) {
				t.Parallel()
				healthy := openStore(t)
				admin := pgtest.Dial(t, healthy.url)
				if frozen && tt.trigger == marker && tt.withheld > 0 {
					if !hasTransactionTimeout(t, healthy.url) {
						t.Skip("before PostgreSQL 17, nothing limits the wait for the rest of a request")
					}
					// The replica's timeout must replace a longer one that is already running.
					pgtest.Exec(t, admin, fmt.Sprintf("alter database %s set transaction_timeout = '1h'", admin.Config().Database))
				}
				healthy.fillStreams(t, "c", 1, 1)
				healthy.execute(t, `update fanfare.streams set cleanup_at = now()`)
				// A claim that fits in the server's send buffer would commit.
				require.NoError(t, errorOf(healthy.Enqueue(t.Context(), backlog.NewTask{Group: group, Payload: make([]byte, 1_000_000)})))

				link := &faultyLink{after: tt.after, trigger: tt.trigger, withheld: tt.withheld, frozen: frozen}
				failing := startStore(t, link.start(t, healthy.url))
				done := runConcurrently(1, func(int) error { return tt.run(t.Context(), failing) })
				t.Cleanup(func() { assert.Error(t, <-done) })
				testenv.Eventually(t, "the link to fail", link.failed.Load)
				start := time.Now()
				awaitStalledWriterExit(t, admin)
				t.Logf("locks released after %.1f s", time.Since(start).Seconds())
				require.NoError(t, tt.run(t.Context(), healthy.Store))
			})
		}
	}
}

// awaitStalledWriterExit waits until a session that has written waits for its client, and then
// until that session ends.
func awaitStalledWriterExit(t *testing.T, admin *pgx.Conn) {
	t.Helper()
	var pid int
	testenv.Eventually(t, "the transaction to wait for the replica", func() bool {
		pid = pgtest.Query[int](t, admin, `select coalesce(min(pid), 0) from pg_stat_activity
			where datname = current_database() and backend_xid is not null and wait_event_type = 'Client'`)
		return pid != 0
	})
	testenv.Eventually(t, "PostgreSQL to end the transaction", func() bool {
		time.Sleep(200 * time.Millisecond) // pg_locks is expensive
		return pgtest.Query[bool](t, admin, `select not exists (select from pg_locks where pid = $1)`, pid)
	})
}
