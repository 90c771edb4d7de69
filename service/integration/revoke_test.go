package integration

import (
	"bufio"
	"context"
	"encoding/json"
	"io"
	"net/http"
	"net/http/httptest"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/pgbacklog"
	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/backlog/sqlitebacklog"
	"github.com/fanfare-io/fanfare/clientlib"
	"github.com/fanfare-io/fanfare/clientlib/sse"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service"
	"github.com/fanfare-io/fanfare/service/app"
	"github.com/fanfare-io/fanfare/service/auth"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/clienttest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// revocationMaxAge is the production value in the long tests.
var revocationMaxAge = testenv.Scale(time.Second, 10*time.Second)

const revocationSecret = "a secret that has at least 32 bytes"

var revocationRoom = backlog.StreamName{Channel: "room"}

// revocationFixture is a replica and an edge with authentication, whose connections pass through
// proxies. A second replica, direct, always reaches the database and needs no tokens.
type revocationFixture struct {
	t                      *testing.T
	key                    auth.Key
	verifier               *auth.Verifier
	signer                 *sse.Signer
	database               string
	direct                 *servicetest.Replica
	pool, listen, upstream *pgtest.ProxyServer
	replica, edge          app.Addresses
	client                 fanfarev1.FanfareServiceClient
	logs                   testenv.Logs         // of the replica and the edge
	sets                   [2]*auth.Revocations // likewise
	// Tests may change these before start. With sqlite, the replica does not use database.
	maxAge time.Duration
	sqlite *sqlitebacklog.Config
}

// newRevocationFixture starts a PostgreSQL server of its own if there are settings.
func newRevocationFixture(t *testing.T, settings ...string) *revocationFixture {
	secret := []byte(revocationSecret)
	fx := &revocationFixture{t: t, maxAge: revocationMaxAge}
	if len(settings) > 0 {
		fx.database = pgtest.Start(t, settings...).NewDatabase(t)
	} else {
		fx.database = pgtest.NewDatabase(t)
	}
	var err error
	fx.key, err = auth.ParseSecret("", secret)
	require.NoError(t, err)
	fx.verifier, err = auth.NewVerifier(t.Context(), auth.Config{Keys: []auth.Key{fx.key}})
	require.NoError(t, err)
	fx.signer, err = sse.NewSigner(secret)
	require.NoError(t, err)
	fx.direct = servicetest.Start(t, fx.database)
	fx.pool, fx.listen = pgtest.Proxy(t, fx.database), pgtest.Proxy(t, fx.database)
	return fx
}

// start starts the replica, which polls if pollInterval is positive, and the edge.
func (fx *revocationFixture) start(pollInterval time.Duration) {
	fx.sets = [2]*auth.Revocations{auth.NewRevocations(fx.maxAge), auth.NewRevocations(fx.maxAge)}
	logger := fx.logs.Logger()
	gateway := app.GatewayConfig{Verifier: fx.verifier, Signer: fx.signer, Cookie: "session"}
	presence := app.PresenceConfig{Grace: testenv.Scale(time.Millisecond, app.DefaultPresenceGrace)}
	fx.replica = fx.run(func(ctx context.Context, onReady func(app.Addresses)) error {
		cfg := app.ServeConfig{
			SQLite: fx.sqlite, GRPCAddress: "127.0.0.1:0", HTTPAddress: "127.0.0.1:0", Gateway: gateway, Logger: logger, OnReady: onReady,
			Service: service.Config{Verifier: fx.verifier, Revocations: fx.sets[0], MaxSubscriptions: 1000, Presence: presence},
		}
		cfg.PostgreSQL.Store.URL, cfg.PostgreSQL.Store.Logger = fx.pool.URL(fx.database), logger
		cfg.PostgreSQL.Listener.URL, cfg.PostgreSQL.PollInterval = fx.listen.URL(fx.database), pollInterval
		return app.Serve(ctx, cfg)
	})
	fx.client = fanfarev1.NewFanfareServiceClient(clienttest.Connect(fx.t, []string{fx.replica.GRPC}))
	fx.upstream = pgtest.Proxy(fx.t, fx.replica.GRPC)
	token := fx.token("service:edge")
	gateway.Revocations = fx.sets[1]
	fx.edge = fx.run(func(ctx context.Context, onReady func(app.Addresses)) error {
		return app.Edge(ctx, app.EdgeConfig{
			Servers: []string{fx.upstream.Addr()}, HTTPAddress: "127.0.0.1:0", Gateway: gateway, Presence: presence, Logger: logger, OnReady: onReady,
			Token: func(context.Context, bool) (string, error) { return token, nil },
		})
	})
}

func (fx *revocationFixture) run(process func(context.Context, func(app.Addresses)) error) app.Addresses {
	ctx, cancel := context.WithCancel(context.Background())
	ready, done := make(chan app.Addresses, 1), make(chan error, 1)
	go func() { done <- process(ctx, func(a app.Addresses) { ready <- a }) }()
	fx.t.Cleanup(func() {
		cancel()
		assert.NoError(fx.t, <-done)
	})
	testenv.Eventually(fx.t, "the process to be ready", func() bool { return len(ready)+len(done) > 0 })
	require.Len(fx.t, ready, 1)
	return <-ready
}

func (fx *revocationFixture) token(subject string) string {
	room := []auth.Permission{{Channel: revocationRoom.Channel, Scope: "*"}}
	token, err := auth.Sign(fx.key, auth.Grant{Subject: subject, Lifetime: time.Hour, Permissions: auth.Permissions{
		Subscribe: room, Publish: room, Presence: room, Edge: subject == "service:edge", Admin: subject == "service:edge",
	}})
	require.NoError(fx.t, err)
	return token
}

func (fx *revocationFixture) as(token string) context.Context {
	return metadata.AppendToOutgoingContext(fx.t.Context(), "authorization", "Bearer "+token)
}

func (fx *revocationFixture) publish(payload string) {
	_, err := backlog.Publish(fx.t.Context(), fx.direct.Store, backlog.Publication{Stream: revocationRoom, Payload: []byte(payload)})
	require.NoError(fx.t, err)
}

func (fx *revocationFixture) get(address, target string, header http.Header) *http.Response {
	request, err := http.NewRequestWithContext(fx.t.Context(), http.MethodGet, "http://"+address+target, nil)
	require.NoError(fx.t, err)
	request.Header, request.Close = header, true
	response, err := http.DefaultClient.Do(request)
	require.NoError(fx.t, err)
	return response
}

func (fx *revocationFixture) ready(address string) bool {
	response := fx.get(address, "/healthz", nil)
	defer response.Body.Close()
	return response.StatusCode == http.StatusOK
}

// roomReader records the payloads that one connection receives. It never reconnects.
type roomReader struct {
	mu       sync.Mutex
	payloads []string
	ended    bool
}

// readRoom calls next on a new goroutine until it fails.
func readRoom(next func() ([]*fanfarev1.Frame, error)) *roomReader {
	r := new(roomReader)
	go func() {
		for ended := false; !ended; {
			frames, err := next()
			ended = err != nil
			r.mu.Lock()
			for _, f := range frames {
				r.payloads = append(r.payloads, string(f.GetPayload()))
			}
			r.ended = ended
			r.mu.Unlock()
		}
	}()
	return r
}

func (r *roomReader) state() (payloads []string, ended bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.Clone(r.payloads), r.ended
}

// openEvents retries while the server asks for that, as it does if a busy machine delays its
// reads of the revocations.
func (fx *revocationFixture) openEvents(address, target string, header http.Header) *roomReader {
	var body io.ReadCloser
	var lines *bufio.Reader
	testenv.Eventually(fx.t, "a subscription at "+target, func() bool {
		body = fx.get(address, target, header).Body
		for lines = bufio.NewReader(body); ; {
			if line, err := lines.ReadString('\n'); err != nil || strings.Contains(line, "fanfare.subscribed") {
				return err == nil
			}
		}
	})
	return readRoom(func() ([]*fanfarev1.Frame, error) {
		line, err := lines.ReadString('\n')
		if payload, ok := strings.CutPrefix(strings.TrimSpace(line), "data: "); ok && !strings.HasPrefix(payload, "{") {
			return []*fanfarev1.Frame{{Payload: []byte(payload)}}, err
		}
		return nil, err
	})
}

func (fx *revocationFixture) subscribe(token string, request *fanfarev1.SubscribeRequest) *roomReader {
	var call fanfarev1.FanfareService_SubscribeClient
	testenv.Eventually(fx.t, "Subscribed", func() (ok bool) {
		var err error
		call, err = fx.client.Subscribe(fx.as(token), request)
		require.NoError(fx.t, err)
		_, err = call.Recv()
		return err == nil
	})
	return readRoom(func() ([]*fanfarev1.Frame, error) {
		response, err := call.Recv()
		return response.GetFrames(), err
	})
}

// openReaders subscribes to the room with each protocol and each kind of credential.
func (fx *revocationFixture) openReaders(subject string) map[string]*roomReader {
	const events = "/v1/events?channel=room"
	token, request := fx.token(subject), &fanfarev1.SubscribeRequest{Channel: revocationRoom.Channel}
	readers := map[string]*roomReader{"Subscribe": fx.subscribe(token, request)}

	var session fanfarev1.FanfareService_SessionClient
	testenv.Eventually(fx.t, "Subscribed in a session", func() bool {
		var err error
		session, err = fx.client.Session(fx.as(token))
		require.NoError(fx.t, err)
		_ = session.Send(&fanfarev1.SessionRequest{ // Recv reports any failure
			Request: &fanfarev1.SessionRequest_Subscribe{Subscribe: &fanfarev1.SessionSubscribe{SubscriptionId: 1, Request: request}},
		})
		response, _ := session.Recv()
		return response.GetSubscribed() != nil
	})
	readers["Session"] = readRoom(func() ([]*fanfarev1.Frame, error) {
		response, err := session.Recv()
		return response.GetFrames(), err
	})

	unsigned, err := url.Parse(events + "&subject=" + subject + "&issued=" + strconv.FormatInt(time.Now().Unix(), 10))
	require.NoError(fx.t, err)
	signed, err := fx.signer.Sign(unsigned, time.Now().Add(10*time.Minute))
	require.NoError(fx.t, err)
	for name, address := range map[string]string{"replica": fx.replica.HTTP, "edge": fx.edge.HTTP} {
		readers[name+" header"] = fx.openEvents(address, events, http.Header{"Authorization": {"Bearer " + token}})
		readers[name+" cookie"] = fx.openEvents(address, events, http.Header{"Cookie": {"session=" + token}})
		readers[name+" signed URL"] = fx.openEvents(address, signed.String(), nil)
	}
	return readers
}

func (fx *revocationFixture) requireReceived(readers map[string]*roomReader, want []string) {
	for name, reader := range readers {
		testenv.Eventually(fx.t, name+" to catch up", func() bool {
			payloads, ended := reader.state()
			require.False(fx.t, ended, "%s has ended", name)
			return len(payloads) >= len(want)
		})
		payloads, _ := reader.state()
		require.Equal(fx.t, want, payloads, name)
	}
}

func TestRevocation_FailsClosed(t *testing.T) {
	parallel(t)
	bound, cutDuration := revocationMaxAge*3/2, testenv.Scale(2*time.Second, 30*time.Second)
	for _, c := range []struct {
		name, cut    string
		pollInterval time.Duration
	}{
		{"LISTEN", "listen", 0},
		{"pool", "pool", 0},
		{"upstream", "upstream", 0},
		{"pool while polling", "pool", revocationMaxAge / 10},
		{"upstream while polling", "upstream", revocationMaxAge / 10},
	} {
		t.Run(c.name, func(t *testing.T) {
			t.Parallel()
			fx := newRevocationFixture(t)
			fx.start(c.pollInterval)
			aliceToken, alice, bob := fx.token("alice"), fx.openReaders("alice"), fx.openReaders("bob")
			published := []string{"first"}
			fx.publish("first")
			fx.requireReceived(alice, published)

			proxy := map[string]*pgtest.ProxyServer{"listen": fx.listen, "pool": fx.pool, "upstream": fx.upstream}[c.cut]
			proxy.Blackhole(pgtest.BothWays)
			defer proxy.Restore()
			_, err := fx.direct.Client.Revoke(t.Context(), &fanfarev1.RevokeRequest{Subject: "alice"})
			require.NoError(t, err)
			for revokedAt, elapsed := time.Now(), time.Duration(0); elapsed < cutDuration; time.Sleep(cutDuration / 20) {
				payload := "early"
				if elapsed = time.Since(revokedAt); elapsed > bound {
					payload = "late"
				}
				fx.publish(payload)
				published = append(published, payload)
			}

			ctx, cancel := context.WithTimeout(fx.as(aliceToken), testenv.Timeout)
			defer cancel()
			_, err = fx.client.Publish(ctx, &fanfarev1.PublishRequest{Frame: &fanfarev1.FrameInput{Channel: "room"}})
			require.Contains(t, []codes.Code{codes.Unauthenticated, codes.Unavailable}, status.Code(err))
			if c.cut == "listen" {
				client := clienttest.New(t, fx.replica.GRPC, clientlib.WithToken(fx.token("bob")))
				clienttest.PublishFrame(t, client, clientlib.FrameInput{Stream: clientlib.Stream{Channel: "room"}, Payload: []byte("late")})
				published = append(published, "late")
			} else {
				require.False(t, fx.ready(fx.edge.HTTP))
			}

			proxy.Restore()
			fx.requireReceived(bob, published)
			for name, reader := range alice {
				testenv.Eventually(t, name+" to end", func() bool {
					_, ended := reader.state()
					return ended
				})
				payloads, _ := reader.state()
				require.NotContains(t, payloads, "late", name)
			}
		})
	}
}

func TestRevocation_OutageClosesNothing(t *testing.T) {
	parallel(t)
	for name, begin := range map[string]func(*pgtest.ProxyServer){
		"silent":  func(p *pgtest.ProxyServer) { p.Blackhole(pgtest.BothWays) },
		"refused": func(p *pgtest.ProxyServer) { p.Refuse(); p.Cut() },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			fx := newRevocationFixture(t)
			fx.start(0)
			const join = "/v1/events?channel=fanfare.presence.room&join="
			readers := fx.openReaders("alice")
			members := []*roomReader{
				fx.subscribe(fx.token("bob"), &fanfarev1.SubscribeRequest{Channel: "fanfare.presence.room", Join: &fanfarev1.Member{}}),
				fx.openEvents(fx.replica.HTTP, join, http.Header{"Cookie": {"session=" + fx.token("carol")}}),
				fx.openEvents(fx.edge.HTTP, join, http.Header{"Cookie": {"session=" + fx.token("dave")}}),
			}
			fx.publish("before")
			fx.requireReceived(readers, []string{"before"})
			before, lastChange, err := fx.direct.Store.Presence(t.Context(), revocationRoom)
			require.NoError(t, err)
			require.Len(t, before, len(members))

			require.NoError(t, fx.direct.Stop()) // it would expire the members of the other two
			begin(fx.pool)
			begin(fx.listen)
			time.Sleep(testenv.Scale(2*revocationMaxAge, 2*time.Minute))
			fx.pool.Restore()
			fx.listen.Restore()
			fx.direct = servicetest.Start(t, fx.database)
			fx.publish("after")
			fx.requireReceived(readers, []string{"before", "after"})

			time.Sleep(testenv.Scale(0, backlog.DefaultPresenceLease+15*time.Second)) // until holders can expire again
			after, position, err := fx.direct.Store.Presence(t.Context(), revocationRoom)
			require.NoError(t, err)
			require.Equal(t, before, after)
			require.Equal(t, lastChange, position, "nobody has left and rejoined")
			for _, member := range members {
				_, ended := member.state()
				require.False(t, ended)
			}
		})
	}
}

// revoked reports whether the process has read a revocation of the subject.
func (fx *revocationFixture) revoked(address, token string) bool {
	response := fx.get(address, "/v1/events?channel=room", http.Header{"Authorization": {"Bearer " + token}})
	defer response.Body.Close()
	return response.StatusCode == http.StatusUnauthorized
}

func TestRevocation_WithoutSequencer(t *testing.T) {
	parallel(t)
	fx := newRevocationFixture(t)
	fx.start(0)
	carol, alice, bob := fx.token("carol"), fx.openReaders("alice"), fx.openReaders("bob")
	fx.publish("first")
	fx.requireReceived(alice, []string{"first"})
	conn, locker := pgtest.Dial(t, fx.database), pgtest.Dial(t, fx.database)
	pgtest.Exec(t, locker, "begin; lock fanfare.sequencer_lock, fanfare.outbox")
	pgtest.Exec(t, conn, "select fanfare.revoke('alice')")
	start := time.Now()
	for name, reader := range alice {
		testenv.Eventually(t, name+" to end", func() bool {
			_, ended := reader.state()
			return ended
		})
	}
	t.Logf("the revocation held after %s", time.Since(start))
	// At other isolation levels, a publish reads the outbox to find earlier sends.
	pgtest.Exec(t, conn, "begin isolation level serializable; select fanfare.publish('room', '', 'second'); commit")
	fx.requireReceived(bob, []string{"first", "second"})

	// Only a lock that hides revocations makes the replica and the edge fail closed.
	pgtest.Exec(t, locker, "select fanfare.revoke('carol'); lock fanfare.pending_revocations")
	testenv.Eventually(t, "both to be not ready", func() bool { return !fx.ready(fx.replica.HTTP) && !fx.ready(fx.edge.HTTP) })
	testenv.Eventually(t, "both to log the failure", func() bool { return len(fx.logs.Lines("cannot read revocations")) >= 2 })
	pgtest.Exec(t, locker, "commit")
	for _, address := range []string{fx.replica.HTTP, fx.edge.HTTP} {
		testenv.Eventually(t, "carol to be rejected", func() bool { return fx.revoked(address, carol) })
	}
	fx.publish("third")
	fx.requireReceived(bob, []string{"first", "second", "third"})
}

func TestRevocation_StartupMissingRowsAndRestore(t *testing.T) {
	parallel(t)
	fx := newRevocationFixture(t)
	alice, bob, carol := fx.token("alice"), fx.token("bob"), fx.token("carol")
	conn := pgtest.Dial(t, fx.database)
	// The lock keeps the revocations, which fill more than one page, from the sequencer.
	locker := pgtest.Dial(t, fx.database)
	pgtest.Exec(t, locker, "begin; lock fanfare.sequencer_lock")
	pgtest.Exec(t, conn, "select fanfare.revoke('user-' || n) from generate_series(1, 2500) n; select fanfare.revoke('alice')")
	fx.start(time.Hour) // neither notifications nor polls report the revocations
	require.True(t, fx.revoked(fx.replica.HTTP, alice))
	testenv.Eventually(t, "the edge to reject alice", func() bool { return fx.revoked(fx.edge.HTTP, alice) })

	// Missing rows hide no other revocation, whether they are in the middle or at the end.
	pgtest.Exec(t, conn, `begin; set local search_path = fanfare; select revoke(s) from unnest(array['lost', 'carol', 'lost']) s;
		select _publish_revocations(60000) from generate_series(1, 5); delete from channel_frames where payload = 'lost'; commit`)
	for _, address := range []string{fx.replica.HTTP, fx.edge.HTTP} {
		testenv.Eventually(t, "carol to be rejected", func() bool { return fx.revoked(address, carol) })
	}
	testenv.Eventually(t, "both to log the loss", func() bool { return len(fx.logs.Lines("revocations were deleted")) == 2 })
	time.Sleep(revocationMaxAge)
	testenv.Eventually(t, "both to be ready", func() bool { return fx.ready(fx.replica.HTTP) && fx.ready(fx.edge.HTTP) })

	// After a restore, the next revocation has a sequence that the readers have already passed.
	pgtest.Exec(t, conn, `delete from fanfare.channel_frames where sequence > 10; update fanfare.streams set head = 10`)
	require.NoError(t, pgbacklog.RotateOrigin(t.Context(), fx.database, ""))
	_, err := clienttest.New(t, fx.direct.Addr).Revoke(clienttest.Context(t), "bob")
	require.NoError(t, err)
	for _, address := range []string{fx.replica.HTTP, fx.edge.HTTP} {
		testenv.Eventually(t, "bob to be rejected", func() bool { return fx.revoked(address, bob) })
		require.True(t, fx.revoked(address, alice), "a lost revocation stays in memory")
	}
}

func TestEdge_NotReadyWithoutVerificationKey(t *testing.T) {
	parallel(t)
	fx := newRevocationFixture(t)
	issuer := httptest.NewServer(http.NotFoundHandler())
	t.Cleanup(issuer.Close)
	logger := fx.logs.Logger()
	verifier, err := auth.NewVerifier(t.Context(), auth.Config{JWKSURL: issuer.URL, Logger: logger})
	require.NoError(t, err)
	gateway := app.GatewayConfig{Verifier: verifier}
	fx.start(0)
	token := fx.token("service:edge")
	edge := fx.run(func(ctx context.Context, onReady func(app.Addresses)) error {
		return app.Edge(ctx, app.EdgeConfig{
			Servers: []string{fx.replica.GRPC}, HTTPAddress: "127.0.0.1:0", Gateway: gateway, Logger: logger, OnReady: onReady,
			Token: func(context.Context, bool) (string, error) { return token, nil },
		})
	})
	response := fx.get(edge.HTTP, "/healthz", nil)
	defer response.Body.Close()
	require.Equal(t, http.StatusServiceUnavailable, response.StatusCode)
	var readiness service.Readiness
	require.NoError(t, json.NewDecoder(response.Body).Decode(&readiness))
	require.Contains(t, readiness.Reasons, auth.NoKeysMessage)
}
