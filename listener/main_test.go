package listener

import (
	"cmp"
	"context"
	"fmt"
	"net"
	"net/url"
	"os"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgproto3"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

func TestMain(m *testing.M) {
	code := pgtest.Run(m)
	if err := goleak.Find(); err != nil {
		fmt.Fprintln(os.Stderr, err)
		code = 1
	}
	os.Exit(code)
}

// run runs f in the background until stop is called or the test ends. f must return nil.
func run(t testing.TB, f func(context.Context) error) (stop func()) {
	t.Helper()
	ctx, cancel := context.WithCancel(context.Background())
	runErr := make(chan error, 1)
	go func() { runErr <- f(ctx) }()
	var once sync.Once
	stop = func() {
		once.Do(func() {
			cancel()
			select {
			case err := <-runErr:
				assert.NoError(t, err)
			case <-time.After(testenv.Timeout):
				t.Error("Run did not return")
			}
		})
	}
	t.Cleanup(stop)
	return stop
}

// startListener runs a Listener until the test ends. Timeouts that config leaves unset
// default to testenv.Timeout, so that a busy machine causes no reconnects. The channels, by
// default "a", each have a recorder.
func startListener(t testing.TB, config Config, channels ...string) (*Listener, *testenv.Logs) {
	t.Helper()
	l, logs := newListener(t, config, channels...)
	run(t, l.Run)
	return l, logs
}

// newListener is like startListener, but leaves Run to the caller.
func newListener(t testing.TB, config Config, channels ...string) (*Listener, *testenv.Logs) {
	t.Helper()
	logs := &testenv.Logs{}
	config.Logger = logs.Logger()
	for _, timeout := range []*time.Duration{&config.PingTimeout, &config.CommandTimeout, &config.ConnectTimeout, &config.EnsureTimeout} {
		*timeout = cmp.Or(*timeout, testenv.Timeout)
	}
	l, err := New(config)
	require.NoError(t, err)
	if len(channels) == 0 {
		channels = []string{"a"}
	}
	for _, name := range channels {
		require.NoError(t, l.Attach(name, &recorder{}))
	}
	t.Cleanup(func() {
		if t.Failed() {
			t.Logf("listener log:\n%s", logs)
		}
	})
	return l, logs
}

// awaitListening waits for a session, like Bus.Ensure.
func awaitListening(ctx context.Context, l *Listener) (backlog.ListenSession, error) {
	return l.awaitSession(ctx, func() (backlog.ListenSession, <-chan struct{}) { return l.Current(), nil })
}

func ensureListening(t testing.TB, l *Listener) backlog.ListenSession {
	t.Helper()
	listenSession, err := awaitListening(t.Context(), l)
	require.NoError(t, err)
	return listenSession
}

// requireDelivery sends payload on the named notify channel and waits for r to receive it.
// A reconnect can lose the notification, so the payload is sent again if l reconnects.
func (r *recorder) requireDelivery(t testing.TB, l *Listener, conn *pgx.Conn, name, payload string) {
	t.Helper()
	for deadline := time.Now().Add(testenv.Timeout); !r.has(payload); {
		require.False(t, time.Now().After(deadline), "timed out waiting for %q", payload)
		listenSession := ensureListening(t, l)
		notify(t, conn, name, payload)
		testenv.Eventually(t, fmt.Sprintf("delivery of %q or a reconnect", payload), func() bool {
			return r.has(payload) || l.Current().ID > listenSession.ID
		})
	}
}

// awaitEnsureError retries awaitListening until its error contains substring. On a busy
// machine, the first calls may time out before the cause is known.
func awaitEnsureError(t testing.TB, l *Listener, substring string) (err error) {
	t.Helper()
	testenv.Eventually(t, "awaitListening to fail because of "+substring, func() bool {
		_, err = awaitListening(t.Context(), l)
		require.Error(t, err)
		return strings.Contains(strings.ToLower(err.Error()), substring)
	})
	return err
}

func notify(t testing.TB, conn *pgx.Conn, name, payload string) {
	t.Helper()
	pgtest.Exec(t, conn, "select pg_notify($1, $2)", name, payload)
}

// killListeners terminates the listener sessions in conn's database.
func killListeners(t testing.TB, conn *pgx.Conn) int {
	t.Helper()
	return pgtest.Query[int](t, conn, `select count(pg_terminate_backend(pid)) from pg_stat_activity
		where application_name like 'fanfare-listen/%' and datname = current_database()`)
}

func countListeners(t testing.TB, conn *pgx.Conn) int {
	t.Helper()
	return pgtest.Query[int](t, conn, `select count(*) from pg_stat_activity
		where application_name like 'fanfare-listen/%' and datname = current_database()`)
}

// recorder is a Consumer that records its calls.
type recorder struct {
	mu          sync.Mutex
	payloads    []string
	sessions    []Connected
	disconnects int
	block       func() // if set, OnNotify calls it to simulate a stalled consumer
}

func (r *recorder) OnListen(c Connected) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.sessions = append(r.sessions, c)
}

func (r *recorder) OnDisconnect(error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.disconnects++
}

func (r *recorder) OnNotify(n Notification) {
	if r.block != nil {
		r.block()
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	r.payloads = append(r.payloads, n.Payload)
}

func (r *recorder) has(payload string) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.Contains(r.payloads, payload)
}

func (r *recorder) counts() (sessions, disconnects int) {
	r.mu.Lock()
	defer r.mu.Unlock()
	return len(r.sessions), r.disconnects
}

func recorderOf(l *Listener, name string) *recorder { return l.consumers[name].(*recorder) }

// crashBackend sends SIGKILL to a PostgreSQL backend process, which forces crash recovery.
func crashBackend(t testing.TB, url string) {
	t.Helper()
	pid := pgtest.Query[int](t, pgtest.Dial(t, url), "select pg_backend_pid()")
	require.NoError(t, syscall.Kill(pid, syscall.SIGKILL))
}

// wireProxy rewrites PostgreSQL protocol messages to simulate poolers and faulty
// servers.
type wireProxy struct {
	t          testing.TB
	listener   net.Listener
	server     string
	goroutines sync.WaitGroup

	mu sync.Mutex
	// respond, if set, is called for each query. If it returns messages, the proxy sends
	// them to the client and does not forward the query.
	respond func(sql string) []pgproto3.BackendMessage
	// filter may replace a server message, or drop it by returning nil.
	filter func(m pgproto3.BackendMessage) pgproto3.BackendMessage
	conns  []*proxiedConn
}

// proxiedConn pairs a client's connection with the proxy's connection to PostgreSQL.
type proxiedConn struct {
	client, server net.Conn
	writeMu        sync.Mutex // guards writes to the client
	backend        *pgproto3.Backend
}

func newWireProxy(t testing.TB, databaseURL string) *wireProxy {
	t.Helper()
	u, err := url.Parse(databaseURL)
	require.NoError(t, err)
	l, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	w := &wireProxy{t: t, listener: l, server: u.Host}
	w.goroutines.Go(func() {
		for {
			client, err := l.Accept()
			if err != nil {
				return
			}
			w.goroutines.Go(func() { w.serve(client) })
		}
	})
	t.Cleanup(func() {
		_ = l.Close()
		w.forEachConn(func(conn *proxiedConn) { _, _ = conn.client.Close(), conn.server.Close() })
		w.goroutines.Wait()
	})
	return w
}

func (w *wireProxy) url(databaseURL string) string {
	u, err := url.Parse(databaseURL)
	require.NoError(w.t, err)
	u.Host = w.listener.Addr().String()
	return u.String()
}

func (w *wireProxy) setHooks(respond func(string) []pgproto3.BackendMessage, filter func(pgproto3.BackendMessage) pgproto3.BackendMessage) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.respond, w.filter = respond, filter
}

func (w *wireProxy) hooks() (func(string) []pgproto3.BackendMessage, func(pgproto3.BackendMessage) pgproto3.BackendMessage) {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.respond, w.filter
}

// forEachConn calls f for every connection that is open.
func (w *wireProxy) forEachConn(f func(*proxiedConn)) {
	w.mu.Lock()
	conns := append([]*proxiedConn(nil), w.conns...)
	w.mu.Unlock()
	for _, conn := range conns {
		f(conn)
	}
}

func (w *wireProxy) addConn(conn *proxiedConn) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.conns = append(w.conns, conn)
}

func (w *wireProxy) removeConn(conn *proxiedConn) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for i, other := range w.conns {
		if other == conn {
			w.conns = append(w.conns[:i], w.conns[i+1:]...)
			return
		}
	}
}

func (w *wireProxy) serve(client net.Conn) {
	defer client.Close()
	server, err := net.Dial("tcp", w.server)
	if err != nil {
		return
	}
	defer server.Close()
	conn := &proxiedConn{client: client, server: server, backend: pgproto3.NewBackend(client, client)}
	w.addConn(conn)
	defer w.removeConn(conn)
	startup, err := conn.backend.ReceiveStartupMessage()
	if err != nil {
		return
	}
	frontend := pgproto3.NewFrontend(server, server)
	if m, ok := startup.(*pgproto3.StartupMessage); ok {
		frontend.Send(m)
		_ = frontend.Flush()
	} else {
		return // TLS and cancel requests are not supported
	}
	var wg sync.WaitGroup
	wg.Go(func() { w.forwardToClient(conn, frontend); _ = client.Close() })
	w.forwardToServer(conn, frontend)
	_ = server.Close()
	wg.Wait()
}

func (w *wireProxy) forwardToServer(conn *proxiedConn, frontend *pgproto3.Frontend) {
	for {
		m, err := conn.backend.Receive()
		if err != nil {
			return
		}
		if q, ok := m.(*pgproto3.Query); ok {
			if respond, _ := w.hooks(); respond != nil {
				if messages := respond(q.String); messages != nil {
					conn.write(messages...)
					continue
				}
			}
		}
		frontend.Send(m)
		if frontend.Flush() != nil {
			return
		}
	}
}

func (w *wireProxy) forwardToClient(conn *proxiedConn, frontend *pgproto3.Frontend) {
	for {
		m, err := frontend.Receive()
		if err != nil {
			return
		}
		if _, filter := w.hooks(); filter != nil {
			if m = filter(m); m == nil {
				continue
			}
		}
		if !conn.write(m) {
			return
		}
	}
}

func (conn *proxiedConn) write(messages ...pgproto3.BackendMessage) bool {
	conn.writeMu.Lock()
	defer conn.writeMu.Unlock()
	for _, m := range messages {
		conn.backend.Send(m)
	}
	return conn.backend.Flush() == nil
}

// writeRaw sends arbitrary bytes to the client.
func (conn *proxiedConn) writeRaw(b []byte) {
	conn.writeMu.Lock()
	defer conn.writeMu.Unlock()
	_, _ = conn.client.Write(b)
}

func errorResponse(code, message string) []pgproto3.BackendMessage {
	return []pgproto3.BackendMessage{
		&pgproto3.ErrorResponse{Severity: "ERROR", SeverityUnlocalized: "ERROR", Code: code, Message: message},
		&pgproto3.ReadyForQuery{TxStatus: 'I'},
	}
}

func fatalResponse(code string) *pgproto3.ErrorResponse {
	return &pgproto3.ErrorResponse{Severity: "FATAL", SeverityUnlocalized: "FATAL", Code: code, Message: "injected error"}
}

func isListen(sql string) bool { return strings.Contains(sql, "listen ") }

// originResponse is the result of the origin query, which precedes the LISTENs.
func originResponse(origin string) []pgproto3.BackendMessage {
	return []pgproto3.BackendMessage{
		&pgproto3.RowDescription{Fields: []pgproto3.FieldDescription{{Name: []byte("origin")}}},
		&pgproto3.DataRow{Values: [][]byte{[]byte(origin)}},
		&pgproto3.CommandComplete{CommandTag: []byte("SELECT 1")},
	}
}
