package clientlib_test

import (
	"context"
	"encoding/base64"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/fanfare-io/fanfare/clientlib"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/servicetest/clienttest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// sessionCall is the server side of a Session RPC.
type sessionCall struct {
	fakeCall
	stream fanfarev1.FanfareService_SessionServer
}

func (s *fakeServer) Session(stream fanfarev1.FanfareService_SessionServer) error {
	call := &sessionCall{s.newCall(stream), stream}
	s.calls <- call
	return call.wait()
}

func (s *fakeServer) acceptSession() *sessionCall { return accept[*sessionCall](s) }

// next returns the next request, skipping requests that grant flow control credit.
func (c *sessionCall) next() *fanfarev1.SessionRequest {
	c.t.Helper()
	for {
		r, err := c.stream.Recv()
		require.NoError(c.t, err)
		if r.GetCredit() == nil {
			return r
		}
	}
}

func (c *sessionCall) send(r *fanfarev1.SessionResponse, ids ...uint32) {
	c.t.Helper()
	r.SubscriptionIds = ids
	require.NoError(c.t, c.stream.Send(r))
}

// acceptSubscribe answers the next subscribe request with Subscribed and the given frames,
// and returns the subscription ID.
func (c *sessionCall) acceptSubscribe(sequences ...uint64) uint32 {
	c.t.Helper()
	r := c.next().GetSubscribe()
	require.NotNil(c.t, r)
	id := r.GetSubscriptionId()
	c.send(&fanfarev1.SessionResponse{Notice: &fanfarev1.SessionResponse_Subscribed{Subscribed: fakeSubscribed(r.GetRequest())}}, id)
	c.sendFrames(id, sequences...)
	return id
}

func (c *sessionCall) sendFrames(id uint32, sequences ...uint64) {
	c.send(&fanfarev1.SessionResponse{Frames: fakeFrames(sequences...)}, id)
}

func (c *sessionCall) sendEnded(id uint32, code codes.Code) {
	e := &fanfarev1.Error{Code: int32(code)}
	if code == codes.PermissionDenied {
		e.Reason = fanfarev1.ErrorReason_ERROR_REASON_PERMISSION_DENIED
	}
	c.send(&fanfarev1.SessionResponse{Notice: &fanfarev1.SessionResponse_Ended{Ended: &fanfarev1.Ended{Error: e}}}, id)
}

func (c *sessionCall) sendLimitReached(id uint32, retryIn time.Duration) {
	e := &fanfarev1.Error{Code: int32(codes.ResourceExhausted), Reason: fanfarev1.ErrorReason_ERROR_REASON_LIMIT_REACHED, RetryIn: durationpb.New(retryIn)}
	c.send(&fanfarev1.SessionResponse{Notice: &fanfarev1.SessionResponse_Ended{Ended: &fanfarev1.Ended{Error: e}}}, id)
}

// acceptToken expects an Authenticate request with token and confirms it.
func (c *sessionCall) acceptToken(token string, expires *timestamppb.Timestamp) {
	c.t.Helper()
	require.Equal(c.t, token, c.next().GetAuthenticate().GetToken())
	c.send(&fanfarev1.SessionResponse{Notice: &fanfarev1.SessionResponse_Authenticated{Authenticated: &fanfarev1.Authenticated{Expires: expires}}})
}

func newFakeSession(t *testing.T, options ...clientlib.Option) (*fakeServer, *clientlib.Client) {
	server := &fakeServer{}
	return server, server.client(t, append(options, clientlib.WithSession())...)
}

func TestSession_PermanentErrorEndsSubscriptions(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		server, c := newFakeSession(t)
		for range 2 { // a later subscription opens a new session
			r := subscribe(t, c, "s", clientlib.Oldest())
			server.acceptSession().end(plainError(codes.Unimplemented))
			requireCode(t, r.drain(), codes.Unimplemented)
		}
	})
}

func TestSession_SlowConsumerDoesNotBlockOthers(t *testing.T) {
	t.Parallel()
	const readAhead, maxMessage = 32 << 10, 16 << 10
	// Bytes received and unused flow control credit, indexed by subscription ID.
	var receivedBytes, unusedCredit [3]atomic.Int64
	countBytesOption := withStreamHooks(func(message any) error {
		r := message.(*fanfarev1.SessionRequest)
		unusedCredit[r.GetSubscribe().GetSubscriptionId()].Add(int64(r.GetSubscribe().GetCredit()))
		unusedCredit[r.GetCredit().GetSubscriptionId()].Add(int64(r.GetCredit().GetBytes()))
		return nil
	}, func(message any) {
		r := message.(*fanfarev1.SessionResponse)
		size := int64(proto.Size(&fanfarev1.SubscribeResponse{Frames: r.GetFrames()}))
		for _, id := range r.GetSubscriptionIds() {
			receivedBytes[id].Add(size)
			unusedCredit[id].Add(-size)
		}
	})
	f := newFixture(t)
	c := clienttest.FromConn(t, clienttest.Connect(t, []string{f.replica.Addr}, countBytesOption), clientlib.WithSession())
	slow := subscribe(t, c, "slow", clientlib.Oldest(), clientlib.WithReadAhead(readAhead))
	await[*clientlib.Subscribed](slow) // ensures that the slow subscription has ID 1
	fast := subscribe(t, c, "fast", clientlib.Oldest(), clientlib.WithReadAhead(readAhead))

	payloads := numbers(1, 100)
	for i := range payloads {
		payloads[i] += strings.Repeat("x", 4000)
	}
	p := f.directClient.NewPublisher(t.Context())
	enqueue(t, p, "slow", payloads...)
	enqueue(t, p, "fast", payloads...)
	require.NoError(t, p.Close())
	fast.expectFrames(payloads...)
	require.LessOrEqual(t, receivedBytes[1].Load(), int64(readAhead+maxMessage))
	slow.expectFrames(payloads...)

	// The client must grant new credit for the bytes that it has consumed. Otherwise the
	// server would eventually run out of credit and stop sending.
	for id := 1; id <= 2; id++ {
		testenv.Eventually(t, "consumed bytes to be credited", func() bool { return unusedCredit[id].Load() >= readAhead*3/4 })
		require.LessOrEqual(t, unusedCredit[id].Load(), int64(readAhead))
	}
}

func TestSession_EndedNoticeAffectsOnlyOneSubscription(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		server, c := newFakeSession(t)
		healthy := subscribe(t, c, "healthy", clientlib.Oldest())
		call := server.acceptSession()
		healthyID := call.acceptSubscribe(1)

		denied := subscribe(t, c, "denied", clientlib.Oldest())
		call.sendEnded(call.acceptSubscribe(1), codes.PermissionDenied)
		requireCode(t, denied.drain(), codes.PermissionDenied)

		slow := subscribe(t, c, "slow", clientlib.Oldest())
		call.sendEnded(call.acceptSubscribe(1), codes.ResourceExhausted)
		call.acceptSubscribe(2)
		slow.expect("subscribed after 0", "1 1", "interrupted", "resumed after 1", "2 2")

		call.sendFrames(healthyID, 2)
		healthy.expect("subscribed after 0", "1 1", "2 2")
	})
}

func TestSession_OversizedRequestAffectsOnlyOneSubscription(t *testing.T) {
	t.Parallel()
	f := newFixture(t, clientlib.WithSession())
	healthy := subscribe(t, f.client, "s", clientlib.Live())
	await[*clientlib.CaughtUp](healthy)
	huge := strings.Repeat("x", 10<<20)
	for _, r := range []*reader{
		subscribe(t, f.client, huge, clientlib.Live()),
		subscribe(t, f.client, "s", clientlib.Live(), clientlib.WithJoin(clientlib.Member{Name: "n", Info: huge})),
	} {
		_, err := r.next()
		requireCode(t, err, codes.InvalidArgument)
	}
	publish(t, f.directClient, "s", "a")
	healthy.expect("1 a")
}

func TestSession_RefusedSubscriptionContinuesAsOwnCall(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const maxDetached = 5000
		server, c := newFakeSession(t)
		r := subscribe(t, c, "s", clientlib.Oldest())
		call := server.acceptSession()
		start := time.Now()
		call.sendLimitReached(call.acceptSubscribe(1), time.Second)
		server.acceptSubscribe(2)
		require.GreaterOrEqual(t, time.Since(start), time.Second)
		r.expect("subscribed after 0", "1 1", "interrupted", "resumed after 1", "2 2")

		for range maxDetached - 1 {
			subscribe(t, c, "s", clientlib.Oldest())
			call.sendLimitReached(call.next().GetSubscribe().GetSubscriptionId(), time.Hour)
		}
		subscribe(t, c, "s", clientlib.Oldest())
		call.sendLimitReached(call.next().GetSubscribe().GetSubscriptionId(), time.Second)
		id := call.acceptSubscribe() // one too many, so it retries in the session

		require.NoError(t, r.Close())
		synctest.Wait()
		call.sendLimitReached(id, time.Second)
		server.acceptSubscribe()
	})
}

func TestSession_DiscardsFramesForClosedSubscription(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		server, c := newFakeSession(t)
		r := subscribe(t, c, "s", clientlib.Oldest())
		call := server.acceptSession()
		oldID := call.acceptSubscribe(1)
		r.expectFrames("1")
		require.NoError(t, r.Close())
		require.Equal(t, oldID, call.next().GetUnsubscribe().GetSubscriptionId())
		call.sendFrames(oldID, 2)

		r = subscribe(t, c, "s", clientlib.After(r.Position()))
		newID := call.acceptSubscribe()
		require.NotEqual(t, oldID, newID)
		call.sendFrames(oldID, 3)
		call.send(&fanfarev1.SessionResponse{Notice: &fanfarev1.SessionResponse_Unsubscribed{Unsubscribed: &fanfarev1.Unsubscribed{}}}, oldID)
		call.sendFrames(newID, 2)
		r.expect("resumed after 1", "2 2")
	})
}

func TestSession_ResubscribesAfterSkippedFrame(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		server, c := newFakeSession(t)
		r := subscribe(t, c, "s", clientlib.Oldest())
		call := server.acceptSession()
		id := call.acceptSubscribe(1, 3)
		require.Equal(t, id, call.next().GetUnsubscribe().GetSubscriptionId())
		call.acceptSubscribe(2)
		r.expect("subscribed after 0", "1 1", "interrupted", "resumed after 1", "2 2")
	})
}

// The retry delay in the server's Reconnect notice applies only to the first reconnect
// attempt.
func TestSession_HonorsReconnectDelayOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		attempts := 0
		server, c := newFakeSession(t, clientlib.WithTokenSource(func(context.Context, bool) (string, error) {
			if attempts++; attempts == 2 { // the first reconnect fails before its RPC starts
				return "", plainError(codes.Unavailable)
			}
			return "token", nil
		}))
		r := subscribe(t, c, "s", clientlib.Oldest())
		call := server.acceptSession()
		call.acceptSubscribe(1)
		start := time.Now()
		call.send(&fanfarev1.SessionResponse{Notice: &fanfarev1.SessionResponse_Reconnect{Reconnect: &fanfarev1.Reconnect{RetryIn: durationpb.New(10 * time.Second)}}})
		call.end(serverError(codes.Unavailable, "DRAINING", 0))
		server.acceptSession().acceptSubscribe(2)
		require.GreaterOrEqual(t, time.Since(start), 10*time.Second)
		require.Less(t, time.Since(start), 20*time.Second)
		r.expectFrames("1", "2")
	})
}

func TestSession_ReconnectsWhenHeartbeatsStop(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		server, c := newFakeSession(t, clientlib.WithIdleTimeout(3*time.Second))
		r := subscribe(t, c, "s", clientlib.Oldest())
		call := server.acceptSession()
		call.acceptSubscribe(1)
		for range 5 {
			time.Sleep(2 * time.Second)
			call.send(&fanfarev1.SessionResponse{Notice: &fanfarev1.SessionResponse_Heartbeat{Heartbeat: &fanfarev1.Heartbeat{}}})
		}
		require.Empty(t, server.calls, "the client must not reconnect while heartbeats arrive")
		server.acceptSession().acceptSubscribe(2)
		r.expect("subscribed after 0", "1 1", "interrupted", "resumed after 1", "2 2")
	})
}

func TestSession_RefreshesRejectedToken(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		server, c := newFakeSession(t, withNumberedTokens())
		subscribe(t, c, "s", clientlib.Oldest())
		call := server.acceptSession()
		require.Equal(t, "Bearer token-0", authorizationHeader(call.ctx))
		call.end(plainError(codes.Unauthenticated))
		require.Equal(t, "Bearer token-1", authorizationHeader(server.acceptSession().ctx))
	})
}

func TestSession_RefreshesAgainForLaterSubscriptions(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		server, c := newFakeSession(t, withNumberedTokens())
		for round := range 2 {
			r := subscribe(t, c, "s", clientlib.Oldest())
			server.acceptSession().end(plainError(codes.Unauthenticated))
			call := server.acceptSession()
			require.Equal(t, fmt.Sprint("Bearer token-", round+1), authorizationHeader(call.ctx))
			call.end(plainError(codes.Unauthenticated))
			requireCode(t, r.drain(), codes.Unauthenticated)
		}
	})
}

func TestSession_RenewsTokenBeforeExpiry(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		expires := time.Now().Add(time.Minute)
		// The client reads only the expiry, so the header and signature are placeholders.
		jwt := "e30." + base64.RawURLEncoding.EncodeToString(fmt.Appendf(nil, `{"exp":%d}`, expires.Unix())) + ".c2ln"
		var refreshes atomic.Int64
		server, c := newFakeSession(t, clientlib.WithTokenSource(func(_ context.Context, refresh bool) (string, error) {
			if refresh {
				return fmt.Sprint("token-", refreshes.Add(1)), nil
			}
			return jwt, nil
		}))
		subscribe(t, c, "s", clientlib.Oldest())
		call := server.acceptSession()
		call.acceptSubscribe()
		for _, n := range numbers(1, 3) {
			call.acceptToken("token-"+n, timestamppb.New(expires.Add(time.Minute)))
			require.WithinRange(t, time.Now(), expires.Add(-20*time.Second), expires.Add(-10*time.Second))
			expires = expires.Add(time.Minute)
		}

		// Renewal stops once a refresh fails to extend the expiry.
		call.acceptToken("token-4", timestamppb.New(expires))
		time.Sleep(time.Minute)
		require.EqualValues(t, 4, refreshes.Load())
	})
}

// A token may be replaced by a token with more permissions long before it expires. After
// PERMISSION_DENIED, the client must therefore check its token source for a new token.
func TestSession_SwitchesTokenAfterPermissionDenied(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		token := "fewer-permissions"
		server, c := newFakeSession(t, clientlib.WithTokenSource(func(_ context.Context, refresh bool) (string, error) {
			assert.False(t, refresh, "a valid token must not be refreshed")
			return token, nil
		}))
		subscribe(t, c, "s", clientlib.Oldest())
		call := server.acceptSession()
		call.sendEnded(call.acceptSubscribe(), codes.PermissionDenied)
		synctest.Wait() // the token is unchanged, so the client sends nothing

		token = "more-permissions"
		subscribe(t, c, "s", clientlib.Oldest())
		call.sendEnded(call.acceptSubscribe(), codes.PermissionDenied)
		call.acceptToken("more-permissions", nil)

		r := subscribe(t, c, "s", clientlib.Oldest())
		call.acceptSubscribe(1)
		r.expectFrames("1")
	})
}
