package service

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"

	"github.com/fanfare-io/fanfare/backlog"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/auth"
	"github.com/fanfare-io/fanfare/service/internal/hub"
)

// healthFixture is a healthService that runs under synctest with a fake store and bus.
// Tests disconnect the bus's listener with setSessionID(0), and connect it with any other
// ID.
type healthFixture struct {
	*healthService
	t     *testing.T
	store *fakeStore
	bus   *fakeBus
}

func withHealthFixture(t *testing.T, test func(fx *healthFixture)) {
	synctest.Test(t, func(t *testing.T) {
		fx := &healthFixture{t: t, store: &fakeStore{}, bus: &fakeBus{}}
		fx.healthService = newHealthService(fx.store.Ping, fx.bus, BusPostgreSQL, slog.New(slog.DiscardHandler))
		fx.whileRunning(func() { test(fx) })
	})
}

// whileRunning runs the health service for the duration of f.
func (fx *healthFixture) whileRunning(f func()) {
	ctx, cancel := context.WithCancel(fx.t.Context())
	done := make(chan error, 1)
	go func() { done <- fx.run(ctx) }()
	f()
	cancel()
	assert.NoError(fx.t, <-done)
}

func (fx *healthFixture) requireReady(ready bool) {
	fx.t.Helper()
	for _, name := range []string{"", fanfarev1.FanfareService_ServiceDesc.ServiceName, fanfarev1.TaskService_ServiceDesc.ServiceName} {
		require.Equal(fx.t, ready, fx.isServing(name), "readiness of %q", name)
	}
	require.True(fx.t, fx.isServing(LivenessService))
}

func (fx *healthFixture) isServing(name string) bool {
	response, err := fx.Check(fx.t.Context(), &grpc_health_v1.HealthCheckRequest{Service: name})
	assert.NoError(fx.t, err)
	return response.GetStatus() == grpc_health_v1.HealthCheckResponse_SERVING
}

func TestHealth_NotReadyUntilListening(t *testing.T) {
	t.Parallel()
	withHealthFixture(t, func(fx *healthFixture) {
		fx.requireReady(false)
		time.Sleep(5 * time.Second)
		fx.requireReady(false) // the listener has not connected yet
		fx.bus.setSessionID(1)
		time.Sleep(200 * time.Millisecond)
		fx.requireReady(true)
	})
}

// Readiness must not wait for the next poll, which would slow every start and recovery.
func TestHealth_ReadyAsSoonAsListening(t *testing.T) {
	t.Parallel()
	withHealthFixture(t, func(fx *healthFixture) {
		for i := range 20 {
			fx.bus.setSessionID(0)
			// Vary the sleep so that the listener connects at different points between two
			// polls.
			time.Sleep(5*time.Second + time.Duration(7*i)*time.Millisecond)
			fx.requireReady(false)
			fx.bus.setSessionID(uint64(i + 1))
			synctest.Wait()
			fx.requireReady(true)
		}
	})
}

func TestHealth_ToleratesBriefOutages(t *testing.T) {
	t.Parallel()
	withHealthFixture(t, func(fx *healthFixture) {
		fx.bus.setSessionID(1)
		time.Sleep(time.Second)
		for i := range 50 {
			fx.bus.setSessionID(0)
			fx.store.setErr(errors.New("connection refused"))
			for range 5 {
				time.Sleep(100 * time.Millisecond)
				fx.requireReady(true)
			}
			fx.bus.setSessionID(uint64(i + 2))
			fx.store.setErr(nil)
			for range 7 {
				time.Sleep(100*time.Millisecond + time.Duration(i)*time.Millisecond)
				fx.requireReady(true)
			}
		}
	})
}

func TestHealth_RecoveryNeedsStoreAndListener(t *testing.T) {
	t.Parallel()
	withHealthFixture(t, func(fx *healthFixture) {
		fx.bus.setSessionID(1)
		time.Sleep(time.Second)
		fx.bus.setSessionID(0)
		fx.store.setErr(errors.New("connection refused"))
		time.Sleep(5 * time.Second)
		fx.bus.setSessionID(2)
		time.Sleep(time.Second)
		fx.requireReady(false)
		fx.store.setErr(nil)
		time.Sleep(500 * time.Millisecond)
		fx.requireReady(true)
	})
}

func TestHealth_StableAfterUnbrokenReadiness(t *testing.T) {
	t.Parallel()
	withHealthFixture(t, func(fx *healthFixture) {
		awaitStable := func() {
			time.Sleep(stableAfter - time.Second)
			fx.requireReady(true)
			require.False(fx.t, fx.isServing(StableService))
			time.Sleep(2 * time.Second)
			require.True(fx.t, fx.isServing(StableService))
		}
		time.Sleep(time.Minute)
		require.False(fx.t, fx.isServing(StableService))
		fx.bus.setSessionID(1)
		awaitStable()

		fx.bus.setSessionID(0)
		time.Sleep(outageTolerance / 2)
		fx.requireReady(true)
		require.False(fx.t, fx.isServing(StableService), "the outage may be the start of one for all replicas")
		time.Sleep(outageTolerance)
		fx.bus.setSessionID(2)
		awaitStable()

		fx.drain()
		time.Sleep(time.Second)
		require.False(fx.t, fx.isServing(StableService))
	})
}

// The revocations of all replicas go stale at slightly different times if their table is locked.
// Clients must not move to the last one.
func TestHealth_NotStableWithOverdueRevocations(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := configuredServer(nil, Config{Revocations: loadedRevocations()})
		makeReady(s, time.Now())
		for _, stable := range []bool{true, false} {
			time.Sleep(s.Revocations().MaxAge() / 3)
			makeReady(s, time.Now())
			require.True(t, s.Ready())
			require.Equal(t, stable, s.health.current().stable)
		}
	})
}

func TestHealth_StoreFailingExceptions(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		name, busKind string
		wait          time.Duration
		failing       bool
	}{
		{"one slow ping", BusPostgreSQL, 90 * time.Second, false},
		{"two slow pings", BusPostgreSQL, 150 * time.Second, true},
		{"SQLite store", BusInProcess, 150 * time.Second, false},
	} {
		synctest.Test(t, func(t *testing.T) {
			ping := func(ctx context.Context) error {
				time.Sleep(time.Minute)
				return ctx.Err()
			}
			fx := &healthFixture{t: t, healthService: newHealthService(ping, &fakeBus{}, c.busKind, slog.New(slog.DiscardHandler))}
			fx.state.store.markHealthy(time.Now())
			fx.whileRunning(func() {
				time.Sleep(c.wait)
				assert.Equal(t, c.failing, fx.current().storeFailing, c.name)
			})
		})
	}
}

// newStatusFixture returns a fixture that pings its store, and whose revocations are current for an hour.
func newStatusFixture(t *testing.T, maxCallAge time.Duration) *fixture {
	fx := newFixtureWithHub(t, hub.Config{StatusNotices: true}, func(c *Config) {
		c.Verifier, c.Revocations, c.Heartbeat, c.MaxCallAge = testVerifier(t), loadedRevocations(), time.Hour, maxCallAge
	})
	fx.goroutines.Go(func() { fx.server.health.watchStore(t.Context()) })
	return fx
}

// expireRevocations lets the revocations go stale without any other event.
func (fx *fixture) expireRevocations() {
	r := fx.server.Revocations()
	r.MarkCurrent(time.Now().Add(time.Second - r.MaxAge()))
	time.Sleep(time.Second)
}

// watchStatuses returns a function that takes the Status values that a call has received so far.
func watchStatuses[R interface{ GetStatus() *fanfarev1.Status }](recv func() (R, error)) func() []bool {
	received := make(chan bool, 100)
	go func() {
		for response, err := recv(); err == nil; response, err = recv() {
			if response.GetStatus() != nil {
				received <- response.GetStatus().GetListening()
			}
		}
	}()
	return func() (statuses []bool) {
		for synctest.Wait(); len(received) > 0; {
			statuses = append(statuses, <-received)
		}
		return statuses
	}
}

// watchCalls opens one idle call of each kind, and returns a function that checks their new statuses.
func watchCalls(t *testing.T, conn *grpc.ClientConn, subject string) func(want ...bool) {
	ctx, client := tenantContext(t, subject), fanfarev1.NewFanfareServiceClient(conn)
	call, err := client.Subscribe(ctx, &fanfarev1.SubscribeRequest{Channel: "chat"})
	require.NoError(t, err)
	session, err := client.Session(ctx)
	require.NoError(t, err)
	require.NoError(t, session.SendMsg(validRequests[fanfarev1.FanfareService_Session_FullMethodName]))
	worker, err := fanfarev1.NewTaskServiceClient(conn).Work(ctx)
	require.NoError(t, err)
	require.NoError(t, worker.Send(workStartRequest(0)))
	calls := map[string]func() []bool{"Subscribe": watchStatuses(call.Recv), "Session": watchStatuses(session.Recv), "Work": watchStatuses(worker.Recv)}
	return func(want ...bool) {
		t.Helper()
		time.Sleep(pingRetryInterval)
		for name, statuses := range calls {
			assert.Equal(t, want, statuses(), name)
		}
	}
}

func TestStatus_CombinesCauses(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		fx := newStatusFixture(t, 0)
		conn := serveInMemory(t, fx.server, insecure.NewCredentials())
		expectRevocable, expectSubjectless := watchCalls(t, conn, "alice"), watchCalls(t, conn, "")
		expectAll := func(want ...bool) {
			t.Helper()
			expectRevocable(want...)
			expectSubjectless(want...)
		}
		expectAll()
		fx.expireRevocations()
		expectRevocable(false)
		fx.server.Revocations().MarkCurrent(time.Now())
		expectRevocable(true)
		expectSubjectless()

		fx.store.setErr(backlog.ErrUnavailable)
		time.Sleep(storeFailingAfter - time.Second)
		expectAll()
		time.Sleep(2 * time.Second)
		expectAll(false)
		fx.disconnect()
		fx.expireRevocations()
		fx.listen(2)
		expectAll()
		fx.store.setErr(nil)
		expectSubjectless(true)
		expectRevocable()
		fx.server.Revocations().MarkCurrent(time.Now())
		expectRevocable(true)
	})
}

func TestMaxCallAge_PostponedWhileClientCannotResubscribe(t *testing.T) {
	t.Parallel()
	for _, fault := range []func(*fixture){(*fixture).expireRevocations, func(fx *fixture) { fx.store.setErr(backlog.ErrUnavailable) }} {
		synctest.Test(t, func(t *testing.T) {
			fx := newStatusFixture(t, 2*storeFailingAfter)
			var err error
			fx.caller, err = fx.server.Authenticate(t.Context(), "", []string{"Bearer " + signToken(t, subscribeGrant("alice", "chat"))})
			require.NoError(t, err)
			call := fx.subscribe(chatLobby, newConn())
			call.readAll()
			fault(fx)
			for range 3 {
				time.Sleep(storeFailingAfter)
				call.readAll()
			}
			call.requireRunning()
		})
	}
}

func TestHealth_DrainIsPermanent(t *testing.T) {
	t.Parallel()
	withHealthFixture(t, func(fx *healthFixture) {
		fx.bus.setSessionID(1)
		time.Sleep(time.Second)
		fx.drain()
		fx.requireReady(false)
		time.Sleep(10 * time.Second)
		fx.requireReady(false)
	})
}

func TestHealth_NotReadyWithoutVerificationKey(t *testing.T) {
	t.Parallel()
	issuer := httptest.NewServer(http.NotFoundHandler())
	defer issuer.Close()
	verifier, err := auth.NewVerifier(t.Context(), auth.Config{JWKSURL: issuer.URL, Logger: slog.New(slog.DiscardHandler)})
	require.NoError(t, err)
	s := configuredServer(nil, Config{Verifier: verifier})
	makeReady(s, time.Now())
	require.False(t, s.Ready())
	require.Contains(t, serveHTTP(t, s, http.MethodGet, "/healthz").Body.String(), auth.NoKeysMessage)
}

func makeReady(s *Server, at time.Time) {
	s.health.updateState(func(h *healthState) { h.store.markHealthy(at); h.bus.markHealthy(at) })
}

func serveHTTP(t *testing.T, s *Server, method, path string) *httptest.ResponseRecorder {
	t.Helper()
	response := httptest.NewRecorder()
	s.HTTPHandler().ServeHTTP(response, httptest.NewRequestWithContext(t.Context(), method, "http://localhost"+path, http.NoBody))
	return response
}

func readHealthz(t *testing.T, s *Server) (code int, document healthz) {
	t.Helper()
	response := serveHTTP(t, s, http.MethodGet, "/healthz")
	require.NoError(t, json.Unmarshal(response.Body.Bytes(), &document))
	return response.Code, document
}

// Operators and probes depend on these field names. The "channel" object describes the
// bus, which receives announcements on PostgreSQL's notify channel.
func TestHealthz_Format(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) { // time is 2000-01-01T00:00:00Z
		s := configuredServer(nil, Config{Version: "v1.2.3", Instance: "db1-17"})
		time.Sleep(time.Second)
		makeReady(s, time.Now())
		time.Sleep(1500 * time.Millisecond)
		const want = `{
  "status": "ready",
  "since": "2000-01-01T00:00:01Z",
  "reasons": [],
  "draining": false,
  "warnings": [],
  "channel": {
    "kind": "postgresql",
    "listening": true,
    "since": "2000-01-01T00:00:01Z"
  },
  "store": {
    "available": true,
    "since": "2000-01-01T00:00:01Z"
  },
  "hub": {
    "streams": 0,
    "subscribers": 0,
    "tail_bytes": 0,
    "page_bytes": 0,
    "frames": 0,
    "ephemeral": 0,
    "slow_subscribers": 0
  },
  "work": {
    "subscriptions": 0,
    "claim_queries": 0,
    "claimed": 0
  },
  "published": 0,
  "version": "v1.2.3",
  "instance": "db1-17",
  "started": "2000-01-01T00:00:00Z",
  "now": "2000-01-01T00:00:02.5Z"
}
`
		require.Equal(t, want, serveHTTP(t, s, http.MethodGet, "/healthz").Body.String())
	})
}

type sqlStateError struct{ error }

func (sqlStateError) SQLState() string { return "53300" }

func TestHealthz_WarnsAboutStalledLoops(t *testing.T) {
	t.Parallel()
	secret := errors.New("secret")
	for want, err := range map[string]error{
		"an attempt is still running":                   nil,
		"last error: unexpected failure":                secret,
		"last error: store unavailable, SQLSTATE 53300": errors.Join(backlog.ErrUnavailable, sqlStateError{secret}),
		"last error: gRPC status PermissionDenied":      status.Error(codes.PermissionDenied, "secret"),
		"last error: public":                            errors.Join(secret, backlog.PublicError("public")),
	} {
		synctest.Test(t, func(t *testing.T) {
			loops := new(backlog.Loops)
			s := configuredServer(nil, Config{Loops: loops})
			makeReady(s, time.Now())
			loop := loops.Add("janitor")
			loop.Begin()
			loop.End(err)
			loop.Begin()
			time.Sleep(backlog.StallThreshold - time.Second)
			_, document := readHealthz(t, s)
			require.Empty(t, document.Warnings)

			time.Sleep(time.Second)
			code, document := readHealthz(t, s)
			require.Equal(t, http.StatusOK, code)
			require.Equal(t, []Warning{{"LOOP_STALLED", `the background loop "janitor" has not succeeded for 1m0s (` + want + "); see the log"}}, document.Warnings)
		})
	}
}

func TestHealthz_ReportsOutagesAndRecovery(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		store, bus := &fakeStore{}, &fakeBus{}
		s := New(store, hub.New(bus, store, EncodeFrame, hub.Config{}), bus, nil, Config{Logger: slog.New(slog.DiscardHandler)})
		fx := &healthFixture{t: t, healthService: s.health, store: store, bus: bus}
		start := time.Now().UTC()
		const listenerDownReason = "listener is not connected"
		storeDownReason := backlog.ErrUnavailable.Error()
		// sleepAndCheck sleeps for d, then verifies both /healthz and the gRPC health
		// service. changedAt is the approximate time of the last readiness change, measured
		// from the start of the test.
		sleepAndCheck := func(d time.Duration, ready bool, changedAt time.Duration, reasons ...string) healthz {
			t.Helper()
			time.Sleep(d)
			fx.requireReady(ready)
			code, document := readHealthz(t, s)
			status, wantCode := "not ready", http.StatusServiceUnavailable
			if ready {
				status, wantCode = "ready", http.StatusOK
			}
			require.Equal(t, wantCode, code)
			require.Equal(t, status, document.Status)
			require.ElementsMatch(t, reasons, document.Reasons)
			requireBetween(t, document.Since.Sub(start), changedAt, changedAt+pingInterval+outageTolerance)
			return document
		}
		sleepAndCheck(0, false, 0, "store has not responded yet", listenerDownReason)
		fx.whileRunning(func() {
			sleepAndCheck(time.Minute, false, 0, listenerDownReason)
			bus.setSessionID(1)
			sleepAndCheck(time.Minute, true, time.Minute)

			// A brief disconnect appears in /healthz but does not affect readiness.
			bus.setSessionID(0)
			document := sleepAndCheck(500*time.Millisecond, true, time.Minute)
			require.False(t, document.Bus.Listening)
			require.WithinDuration(t, document.Now, document.Bus.Since, time.Second)
			bus.setSessionID(2)
			document = sleepAndCheck(time.Minute, true, time.Minute)
			// A reconnect resets the "since" field, which lets operators detect a flapping
			// listener.
			require.True(t, document.Bus.Listening)
			require.GreaterOrEqual(t, document.Bus.Since.Sub(start), 2*time.Minute)

			store.setErr(fmt.Errorf("ping: %w: %s", backlog.ErrUnavailable, driverErrorText))
			document = sleepAndCheck(time.Minute, false, 3*time.Minute, storeDownReason)
			require.False(t, document.Store.Available)
			require.LessOrEqual(t, document.Store.Since, document.Since)
			bus.setSessionID(0)
			sleepAndCheck(time.Minute, false, 3*time.Minute, storeDownReason, listenerDownReason)
			store.setErr(nil)
			bus.setSessionID(3)
			sleepAndCheck(time.Minute, true, 5*time.Minute)
			s.health.drain()
			document = sleepAndCheck(time.Minute, false, 6*time.Minute, "server is draining")
			require.True(t, document.Draining)
			require.True(t, document.Store.Available)
		})
	})
}

func TestHealthz_PingTimeout(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		store := &hangingStore{}
		bus := &fakeBus{}
		bus.setSessionID(1)
		s := New(store, hub.New(bus, store, EncodeFrame, hub.Config{}), bus, nil, Config{Logger: slog.New(slog.DiscardHandler)})
		fx := &healthFixture{t: t, healthService: s.health, bus: bus}
		fx.whileRunning(func() {
			time.Sleep(10 * time.Second)
			code, document := readHealthz(t, s)
			require.Equal(t, http.StatusServiceUnavailable, code)
			require.Equal(t, []string{"store ping timed out after 2s"}, document.Reasons)
		})
	})
}

func TestHealthz_BusKind(t *testing.T) {
	t.Parallel()
	for kind, want := range map[string]string{
		"":            "listener",
		BusPostgreSQL: "listener",
		BusPoll:       "polling",
		BusInProcess:  "in-process",
	} {
		s := configuredServer(nil, Config{BusKind: kind})
		s.health.updateState(func(h *healthState) { h.store.markHealthy(time.Now()) })
		_, document := readHealthz(t, s)
		require.Len(t, document.Reasons, 1)
		require.Contains(t, document.Reasons[0], want)
		require.Equal(t, cmp.Or(kind, BusPostgreSQL), document.Bus.Kind)
	}
}

func TestHealthz_HidesDriverErrors(t *testing.T) {
	t.Parallel()
	s, logs := serverWithLogs(nil)
	makeReady(s, time.Now())
	s.health.updateState(func(h *healthState) {
		h.store.markUnhealthy(time.Now().Add(-time.Minute), toReadError(withDriverError(backlog.ErrUnavailable)))
	})
	require.NotContains(t, serveHTTP(t, s, http.MethodGet, "/healthz").Body.String(), "10.0.0.7", "/healthz exposes the database address from the driver error")
	require.Len(t, logs.Lines(driverErrorText, "bus=healthy"), 1)
}

func TestHealthz_MethodsAndHeaders(t *testing.T) {
	t.Parallel()
	s := configuredServer(nil, Config{})
	server := httptest.NewServer(s.HTTPHandler())
	defer server.Close()
	call := func(method, path string) (*http.Response, string) {
		t.Helper()
		request, err := http.NewRequestWithContext(t.Context(), method, server.URL+path, strings.NewReader(""))
		require.NoError(t, err)
		response, err := server.Client().Do(request)
		require.NoError(t, err)
		defer response.Body.Close()
		body, err := io.ReadAll(response.Body)
		require.NoError(t, err)
		require.Equal(t, "no-store", response.Header.Get("Cache-Control"))
		require.Equal(t, "nosniff", response.Header.Get("X-Content-Type-Options"))
		return response, string(body)
	}
	for _, ready := range []bool{false, true} {
		readiness := http.StatusServiceUnavailable
		if ready {
			makeReady(s, time.Now())
			readiness = http.StatusOK
		}
		for path, code := range map[string]int{"/healthz": readiness, "/healthz?verbose": readiness, "/livez": http.StatusOK} {
			response, body := call(http.MethodGet, path)
			require.Equal(t, code, response.StatusCode, path)
			require.Equal(t, "application/json", response.Header.Get("Content-Type"))
			require.True(t, json.Valid([]byte(body)), body)
			head, _ := call(http.MethodHead, path)
			require.Equal(t, code, head.StatusCode, path)
			require.Positive(t, head.ContentLength)
		}
	}
	for _, path := range []string{"/healthz", "/livez"} {
		for _, method := range []string{http.MethodPost, http.MethodPut, http.MethodDelete, http.MethodOptions, http.MethodTrace, "BREW"} {
			response, _ := call(method, path)
			require.Equal(t, http.StatusMethodNotAllowed, response.StatusCode, "%s %s", method, path)
			require.Equal(t, "GET, HEAD", response.Header.Get("Allow"))
		}
	}
	for _, path := range []string{"/", "/healthz/", "/healthz/x", "/metrics"} {
		response, _ := call(http.MethodGet, path)
		require.Equal(t, http.StatusNotFound, response.StatusCode, path)
	}
}
