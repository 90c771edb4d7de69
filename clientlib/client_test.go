package clientlib_test

import (
	"context"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"math/big"
	"net"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/fanfare-io/fanfare/clientlib"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/auth"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/clienttest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// Invalid UTF-8 makes protobuf marshaling fail, which aborts the RPC with a retryable code.
// The client must reject such input first, because other frames or subscriptions may share
// the RPC.
func TestClient_RejectsInvalidUTF8(t *testing.T) {
	forEachSubscribeMode(t, func(t *testing.T, f *fixture) {
		ctx := clienttest.Context(t)
		requireInvalid := func(err error, field string) {
			t.Helper()
			e := requireClientError(t, err, codes.InvalidArgument)
			require.Equal(t, clientlib.ReasonInvalidField, e.Reason)
			require.Equal(t, field, e.Field)
		}
		unaffectedSub := subscribe(t, f.client, "s", clientlib.Oldest())
		await[*clientlib.CaughtUp](unaffectedSub)
		p := f.client.NewPublisher(ctx)
		validStream := clienttest.Stream("s")
		for field, invalidFrame := range map[string]clientlib.FrameInput{
			"channel":         {Stream: clientlib.Stream{Channel: "a\xff"}},
			"scope":           {Stream: clienttest.Stream("\xff")},
			"content_type":    {Stream: validStream, ContentType: "\xff"},
			"event_type":      {Stream: validStream, EventType: "\xff"},
			"idempotency_key": {Stream: validStream, IdempotencyKey: "\xff"},
			"headers":         {Stream: validStream, Headers: map[string]string{"name": "\xff"}},
		} {
			_, err := f.client.Publish(ctx, invalidFrame)
			requireInvalid(err, "frame."+field)
			_, err = f.client.PublishBatch(ctx, []clientlib.FrameInput{frame("s", "valid"), invalidFrame})
			requireInvalid(err, "frames[1]."+field)
			requireInvalid(waitErr(t, enqueueFrame(t, p, invalidFrame)), "frame."+field)
			if invalidFrame.Stream != validStream {
				_, err = f.client.Subscribe(ctx, invalidFrame.Stream, clientlib.Oldest()).Next(ctx)
				requireInvalid(err, field)
			}
		}
		requirePublished(t, enqueue(t, p, "s", "marker")...)
		require.NoError(t, p.Close())
		unaffectedSub.expect("1 marker")
	})
}

func withToken(token string) clientlib.Option {
	return clientlib.WithTokenSource(func(context.Context, bool) (string, error) { return token, nil })
}

// withNumberedTokens supplies "token-N", where N counts refreshes.
func withNumberedTokens() clientlib.Option {
	refreshes := 0
	return clientlib.WithTokenSource(func(_ context.Context, refresh bool) (string, error) {
		if refresh {
			refreshes++
		}
		return fmt.Sprint("token-", refreshes), nil
	})
}

func authorizationHeader(ctx context.Context) string {
	return strings.Join(metadata.ValueFromIncomingContext(ctx, "authorization"), ",")
}

func TestClient_RefreshesRejectedToken(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		server := &fakeServer{onPublish: func(ctx context.Context, _ int) error {
			if authorizationHeader(ctx) != "Bearer token-3" {
				return plainError(codes.Unauthenticated)
			}
			return nil
		}}
		c := server.client(t, withNumberedTokens())
		r := subscribe(t, c, "s", clientlib.Oldest())
		server.acceptSubscribe(1).end(plainError(codes.Unauthenticated))
		server.acceptSubscribe(2).end(plainError(codes.Unauthenticated))
		require.Equal(t, "Bearer token-2", authorizationHeader(server.acceptSubscribe(3).ctx))
		r.expect("subscribed after 0", "1 1", "interrupted", "resumed after 1", "2 2", "interrupted", "resumed after 2", "3 3")
		publish(t, c, "s", "")
	})
}

func TestClient_TokenSourceError(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var failing atomic.Bool
		server := &fakeServer{onPublish: func(context.Context, int) error {
			failing.Store(true)
			return plainError(codes.Unavailable)
		}}
		c := server.client(t, clientlib.WithTokenSource(func(context.Context, bool) (string, error) {
			if failing.Load() {
				return "", assert.AnError
			}
			return "token", nil
		}))
		// The token source fails after an attempt that may have stored the frame.
		_, err := c.Publish(t.Context(), frame("s", ""))
		require.ErrorIs(t, err, assert.AnError)
		require.ErrorIs(t, err, clientlib.ErrOutcomeUnknown)

		// The token source fails before the first attempt.
		_, err = c.Publish(t.Context(), frame("s", ""))
		require.ErrorIs(t, err, assert.AnError)
		require.NotErrorIs(t, err, clientlib.ErrOutcomeUnknown)

		r := subscribe(t, c, "s", clientlib.Oldest())
		require.ErrorIs(t, await[*clientlib.Interrupted](r).Err, assert.AnError)
		failing.Store(false)
		server.acceptSubscribe(1)
		r.expectFrames("1")
	})
}

func TestClient_RejectsNonPrintableToken(t *testing.T) {
	for _, token := range []string{"to\nken", "t\xf6ken"} {
		_, err := new(fakeServer).client(t, withToken(token)).Publish(clienttest.Context(t), frame("s", ""))
		require.ErrorContains(t, err, "invalid token")
	}
}

func TestClient_TrimsToken(t *testing.T) {
	_, err := new(fakeServer).client(t, withToken("token\n")).Publish(clienttest.Context(t), frame("s", ""))
	require.NoError(t, err)
}

// This test lets a token expire while each kind of streaming RPC is open on a real server.
func TestClient_TokenExpiry(t *testing.T) {
	testenv.Integration(t)
	t.Parallel()
	key, err := auth.ParseSecret("", []byte(strings.Repeat("secret", 10)))
	require.NoError(t, err)
	// The client is unaware of the server's leeway and renews before the nominal expiry.
	// The leeway gives that renewal time to finish on a loaded machine.
	verifier, err := auth.NewVerifier(t.Context(), auth.Config{Keys: []auth.Key{key}, Leeway: 5 * time.Second})
	require.NoError(t, err)
	addr := servicetest.Start(t, clienttest.MemoryStore, func(c *servicetest.Config) { c.Service.Verifier = verifier }).Addr
	sign := func(lifetime time.Duration) string {
		orders := []auth.Permission{{Channel: "orders", Scope: "*"}}
		token, err := auth.Sign(key, auth.Grant{Subject: "test", Lifetime: lifetime, Permissions: auth.Permissions{Subscribe: orders, Publish: orders}})
		require.NoError(t, err)
		return token
	}
	shortLivedToken, longLivedToken := sign(time.Second), sign(time.Hour)
	withRenewal := func() clientlib.Option {
		calls := 0
		return clientlib.WithTokenSource(func(context.Context, bool) (string, error) {
			if calls++; calls <= 2 { // the client asks twice at startup, because the first token is about to expire
				return shortLivedToken, nil
			}
			return longLivedToken, nil
		})
	}
	standaloneSub := subscribe(t, clienttest.New(t, addr, withRenewal()), "s", clientlib.Oldest())
	sessionSub := subscribe(t, clienttest.New(t, addr, withRenewal(), clientlib.WithSession()), "s", clientlib.Oldest())
	noRenewalSub := subscribe(t, clienttest.New(t, addr, withToken(shortLivedToken), clientlib.WithSession()), "s", clientlib.Oldest())

	// Keep publishing while the token expires. Idempotency keys are disabled, so that a
	// frame resent by mistake would show up as a duplicate.
	p := clienttest.New(t, addr, withRenewal(), clientlib.WithoutIdempotencyKeys()).NewPublisher(t.Context())
	expiryErr := make(chan error, 1)
	go func() { expiryErr <- noRenewalSub.drain() }()
	// Publish three more frames after noRenewalSub has failed. len(expiryErr) is 0 before
	// that failure and 1 afterward. Each RPC has its own expiry timer, so also wait for
	// standaloneSub's.
	for n, framesAfterExpiry := 1, 0; framesAfterExpiry < 3 || !slices.Contains(standaloneSub.seen, "interrupted"); n, framesAfterExpiry = n+1, framesAfterExpiry+len(expiryErr) {
		require.Less(t, n, 1000, "the token did not expire")
		payload := strconv.Itoa(n)
		requirePublished(t, enqueue(t, p, "s", payload)...)
		standaloneSub.expectFrames(payload)
		sessionSub.expectFrames(payload)
		time.Sleep(50 * time.Millisecond)
	}
	require.NoError(t, p.Close())
	require.Equal(t, "TOKEN_EXPIRED", requireClientError(t, <-expiryErr, codes.Unauthenticated).Reason)
	require.Contains(t, standaloneSub.seen, "interrupted")
	require.NotContains(t, sessionSub.seen, "interrupted")
}

// The TLS server name and :authority must be the replica's own host, not the resolver's
// target, or certificate checks and host-based routing fail.
func TestDial_SendsTokenOverTLSToReplicaHostName(t *testing.T) {
	t.Parallel()
	publicKey, privateKey, err := ed25519.GenerateKey(rand.Reader)
	require.NoError(t, err)
	template := &x509.Certificate{SerialNumber: big.NewInt(1), DNSNames: []string{"localhost"}, NotAfter: time.Now().Add(time.Hour)}
	der, err := x509.CreateCertificate(rand.Reader, template, template, publicKey, privateKey)
	require.NoError(t, err)
	certificate, err := x509.ParseCertificate(der)
	require.NoError(t, err)
	rootCAs := x509.NewCertPool()
	rootCAs.AddCert(certificate)

	listener, err := net.Listen("tcp", "localhost:0")
	require.NoError(t, err)
	headers := make(chan []string, 1)
	server := grpc.NewServer(
		grpc.Creds(credentials.NewServerTLSFromCert(&tls.Certificate{Certificate: [][]byte{der}, PrivateKey: privateKey})),
		grpc.UnknownServiceHandler(func(_ any, call grpc.ServerStream) error {
			md, _ := metadata.FromIncomingContext(call.Context())
			headers <- append(md.Get(":authority"), md.Get("authorization")...)
			return status.Error(codes.NotFound, "injected error")
		}),
	)
	go func() { _ = server.Serve(listener) }()
	defer server.Stop()

	_, port, err := net.SplitHostPort(listener.Addr().String())
	require.NoError(t, err)
	address := net.JoinHostPort("localhost", port)
	for _, target := range []string{address, "127.0.0.1:1, " + address, "dns:///" + address} {
		c, err := clientlib.Dial(target, clientlib.WithTLS(&tls.Config{RootCAs: rootCAs}), clientlib.WithToken("secret"))
		require.NoError(t, err)
		defer c.Close()
		_, err = c.Publish(clienttest.Context(t), frame("s", ""))
		requireCode(t, err, codes.NotFound)
		require.Equal(t, []string{address, "Bearer secret"}, <-headers, target)
	}
}

func TestDial_RejectsMalformedTarget(t *testing.T) {
	t.Parallel()
	for _, target := range []string{"", "localhost", "7420", "http://localhost", "http://localhost:7420", "a:1,", "a:1,b", "a:65536"} {
		_, err := clientlib.Dial(target)
		require.ErrorContains(t, err, "want HOST:PORT", target)
	}
}

// If Close left the connection open, synctest would report its goroutines as blocked.
func TestDial_ReportsUnresolvableName(t *testing.T) {
	// A label of more than 63 characters fails without a DNS query.
	target := strings.Repeat("x", 64) + ".invalid:7420"
	conn, err := grpc.NewClient(target, append(clientlib.DialOptions(), grpc.WithNoProxy(), grpc.WithTransportCredentials(insecure.NewCredentials()))...)
	require.NoError(t, err)
	defer conn.Close()
	_, err = fanfarev1.NewFanfareServiceClient(conn).GetStream(t.Context(), &fanfarev1.GetStreamRequest{Channel: "c"})
	require.Equal(t, codes.Unavailable, status.Code(err))
	require.ErrorContains(t, err, "name resolution found no address for "+target)
}

func TestDial_CloseClosesConnection(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, err := clientlib.Dial("passthrough:///fake", clientlib.WithDialOptions(clienttest.InMemory(new(fakeServer).start(t))...))
		require.NoError(t, err)
		publish(t, c, "s", "a")
		require.NoError(t, c.Close())
		require.NoError(t, c.Close())
	})
}

func TestNew_RejectsTLS(t *testing.T) {
	t.Parallel()
	require.Panics(t, func() { clientlib.New(nil, clientlib.WithTLS(nil)) })
}

// Two replicas suffer network faults, drains and crashes while frames are published.
// Every subscription must receive every frame once and in order.
func TestClient_SurvivesChaos(t *testing.T) {
	t.Parallel()
	random := testenv.NewRandom(t)
	servicetest.OnEachStore(t, servicetest.Needs{servicetest.Replicas}, func(t *testing.T, db servicetest.Database) {
		faults, streams := testenv.Scale(8, 200), testenv.Scale(4, 8)
		cluster := clienttest.StartCluster(t, db.URL)
		ctx, cancel := context.WithTimeout(t.Context(), testenv.Scale(2*testenv.Timeout, 10*time.Minute))
		defer cancel()
		group, ctx := errgroup.WithContext(ctx)

		var interruptions atomic.Int64
		for mode, options := range modes {
			c := clienttest.FromConn(t, cluster.Connect(), options...)
			for i := range 2 * streams {
				sub := c.Subscribe(ctx, clienttest.Stream(strconv.Itoa(i%streams)), clientlib.Oldest(), clientlib.WithReadAhead(4<<10))
				group.Go(func() error {
					if err := verifySequence(ctx, sub, &interruptions); err != nil {
						return fmt.Errorf("%s %d: %w", mode, i, err)
					}
					return nil
				})
			}
		}
		var stop atomic.Bool
		publisher := clienttest.FromConn(t, cluster.Connect())
		for i := range streams {
			group.Go(func() error {
				for n := 0; ; n++ {
					f := frame(strconv.Itoa(i), strconv.Itoa(n))
					if stop.Load() {
						f.EventType = "last"
					}
					if _, err := publisher.Publish(ctx, f); err != nil || f.EventType == "last" {
						return err
					}
				}
			})
		}

		// All subscriptions may be on one replica, and the random faults may all hit the other.
		// In that case, continue until a subscription has been interrupted.
		for n := 0; (n < faults || interruptions.Load() == 0) && ctx.Err() == nil; n++ {
			i := random.IntN(len(cluster.Proxies))
			switch fault := []string{"reset", "drain", "refuse", "crash", "cut", "reset"}[n%6]; fault {
			case "cut":
				cluster.Proxies[i].Cut()
			case "reset":
				cluster.Proxies[i].Reset()
			case "refuse":
				cluster.Proxies[i].Refuse()
				cluster.Proxies[i].Reset()
			case "drain":
				cluster.Drain(i)
			case "crash":
				cluster.Crash(i)
			}
			time.Sleep(random.Duration(300 * time.Millisecond)) // lets the next fault hit any stage of recovery
			cluster.Proxies[i].Restore()
		}
		stop.Store(true)
		assert.NoError(t, group.Wait())
		assert.Positive(t, interruptions.Load(), "no subscription reported an interruption")
	})
}

// verifySequence checks that payloads count up from 0 until a frame of type "last".
func verifySequence(ctx context.Context, sub *clientlib.Subscription, interruptions *atomic.Int64) error {
	for next := 0; ; {
		event, err := sub.Next(ctx)
		if err != nil {
			return fmt.Errorf("after %d frames: %w", next, err)
		}
		switch e := event.(type) {
		case *clientlib.Frame:
			if string(e.Payload) != strconv.Itoa(next) {
				return fmt.Errorf("got frame %s, want %d", e.Payload, next)
			}
			if e.EventType == "last" {
				return nil
			}
			next++
		case *clientlib.Gap:
			return fmt.Errorf("gap after %d frames: %+v", next, e)
		case *clientlib.Interrupted:
			interruptions.Add(1)
		}
	}
}

// grpc-go silently queues calls beyond the peer's limit on concurrent HTTP/2 streams. The
// client must report ErrCallLimit instead of hanging.
func TestClient_ReportsCallLimit(t *testing.T) {
	t.Parallel()
	const limit = 100
	synctest.Test(t, func(t *testing.T) {
		server := &fakeServer{serverOptions: []grpc.ServerOption{grpc.MaxConcurrentStreams(limit)}}
		c := server.client(t, clientlib.WithIdleTimeout(time.Hour))
		var lastSub *reader
		for range limit {
			lastSub = subscribe(t, c, "s", clientlib.Live())
		}
		synctest.Wait()

		extraSub := subscribe(t, c, "s", clientlib.Live())
		require.ErrorIs(t, await[*clientlib.Interrupted](extraSub).Err, clientlib.ErrCallLimit)
		require.NoError(t, extraSub.Close())

		shortCtx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		for _, ctx := range []context.Context{shortCtx, t.Context()} {
			_, err := c.Publish(ctx, frame("s", "x"))
			require.ErrorIs(t, err, clientlib.ErrCallLimit)
			require.NotErrorIs(t, err, clientlib.ErrOutcomeUnknown)
		}
		_, err := c.Publish(t.Context(), ephemeral("s", "x"))
		require.ErrorIs(t, err, clientlib.ErrCallLimit, "publish without a key or a deadline")

		pending, err := c.NewPublisher(t.Context()).Publish(t.Context(), frame("s", "x"))
		require.NoError(t, err)
		_, err = pending.Wait(t.Context())
		require.ErrorIs(t, err, clientlib.ErrCallLimit)
		require.Empty(t, server.frames())

		require.NoError(t, lastSub.Close())
		_, err = c.Publish(t.Context(), frame("s", "x"))
		require.NoError(t, err)
	})
}
