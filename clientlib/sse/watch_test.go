package sse_test

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"
	"net/url"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/fanfare-io/fanfare/clientlib"
	"github.com/fanfare-io/fanfare/clientlib/sse"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/clienttest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// watchFixture is a fixture over pipes whose upstream watches a test can delay and break.
type watchFixture struct {
	*fixture
	// lag holds back upstream responses while it is locked.
	lag sync.RWMutex
	// calls counts the Watch RPCs, and confirms the ConfirmWatch RPCs that have returned.
	calls, confirms atomic.Int64
	// misroute makes ConfirmWatch miss its call, and fail makes the next response an error.
	misroute, fail atomic.Bool
}

type laggingStream struct {
	grpc.ClientStream
	f *watchFixture
}

func (s laggingStream) RecvMsg(m any) error {
	err := s.ClientStream.RecvMsg(m)
	s.f.lag.RLock()
	defer s.f.lag.RUnlock()
	if s.f.fail.Swap(false) {
		return status.Error(codes.Unavailable, "injected")
	}
	return err
}

func allowWatches(*http.Request, []clientlib.Prefix) (sse.Grant, error) { return sse.Grant{}, nil }

func newWatchFixture(t *testing.T, config sse.Config) *watchFixture {
	f := &watchFixture{}
	if config.AuthorizeWatch == nil {
		config.AuthorizeWatch = allowWatches
	}
	replica := servicetest.Start(t, clienttest.MemoryStore)
	conn := clienttest.Connect(t, []string{replica.Addr},
		grpc.WithStreamInterceptor(func(ctx context.Context, desc *grpc.StreamDesc, conn *grpc.ClientConn, method string, next grpc.Streamer, options ...grpc.CallOption) (grpc.ClientStream, error) {
			stream, err := next(ctx, desc, conn, method, options...)
			if method != fanfarev1.FanfareService_Watch_FullMethodName || err != nil {
				return stream, err
			}
			f.calls.Add(1)
			return laggingStream{stream, f}, nil
		}),
		grpc.WithUnaryInterceptor(func(ctx context.Context, method string, request, response any, conn *grpc.ClientConn, next grpc.UnaryInvoker, options ...grpc.CallOption) error {
			if confirm, ok := request.(*fanfarev1.ConfirmWatchRequest); ok {
				defer f.confirms.Add(1)
				if f.misroute.Load() {
					confirm.WatchId = "of another replica"
				}
			}
			return next(ctx, method, request, response, conn, options...)
		}))
	f.fixture = serveOn(t, newPipeListener(), clienttest.FromConn(t, conn, clientlib.WithBackoff(time.Millisecond, 5*time.Millisecond)), config)
	f.replica = replica
	return f
}

func watchURL(prefixes ...string) string {
	query := url.Values{}
	for _, prefix := range prefixes {
		query.Add("channel", "orders")
		query.Add("prefix", prefix)
	}
	return "/v1/watch?" + query.Encode()
}

// nextOfWatch returns the next event in a short form, such as "0 a/1=x", "0 -a/1" or "0 synced".
func (b *browser) nextOfWatch() string {
	b.t.Helper()
	e := b.next()
	var data struct {
		Index     int
		Stream    clientlib.Stream
		Payload   string
		Listening bool
		Reason    string
		RetryIn   int `json:"retry_in_ms"`
	}
	require.NoError(b.t, json.Unmarshal([]byte(e.data), &data))
	require.Empty(b.t, b.lastEventID())
	text := strings.TrimPrefix(e.kind, "fanfare.")
	switch text {
	case "removed":
		text = "-" + data.Stream.Scope
	case "status":
		text = fmt.Sprint("listening=", data.Listening)
	case "error", "reconnect":
		text = fmt.Sprint(text, " ", data.Reason, " retry=", data.RetryIn > 0)
	case "synced":
	default:
		text = fmt.Sprintf("%s=%.10s", data.Stream.Scope, data.Payload)
	}
	return fmt.Sprint(data.Index, " ", text)
}

// expectOfWatch asserts the next events, in any order.
func (b *browser) expectOfWatch(want ...string) {
	b.t.Helper()
	var got []string
	for range want {
		got = append(got, b.nextOfWatch())
	}
	require.ElementsMatch(b.t, want, got)
}

func TestWatch_Events(t *testing.T) { testWatchEvents(t) }

func TestHijack_WatchEvents(t *testing.T) { testWatchEvents(t) }

func testWatchEvents(t *testing.T) {
	t.Parallel()
	var logs testenv.Logs
	f := newWatchFixture(t, sse.Config{SubscriptionLogger: logs.Logger()})
	position := f.publish("a/1", "old", "new\nline")
	b := f.open(watchURL("a/") + "&heartbeat=event")
	require.Equal(t, "fanfare.heartbeat", b.next().kind)
	require.Regexp(t, `^\{"stream":\{"channel":"orders","scope":"a/1"\},"position":"`+position.String()+`","payload":"new\\nline","created":"[^"]+","stream_epoch":"\d+","index":0\}$`, b.next().data)
	b.expect(`fanfare.synced {"channel":"orders","prefix":"a/","index":0}`)

	f.publish("b/1", "elsewhere")
	f.publishEphemeral("a/1", "typing")
	f.publish("a/2", "x")
	b.expectOfWatch("0 a/2=x")
	clienttest.CloseStream(t, f.replica, "a/1")
	b.expect(`fanfare.removed {"stream":{"channel":"orders","scope":"a/1"},"index":0}`)
	require.Equal(t, 1, f.Stats().Watches.Watchers)

	go f.Drain(t.Context())
	b.expectReconnect("DRAINING", "")
	testenv.Eventually(t, "the copy is dropped", func() bool {
		return f.Stats().Watches.Bytes == 0 && f.replica.Server.Watches().Stats().Prefixes == 0
	})
	require.Len(t, logs.Lines("subscription started", "prefix=a/"), 1)
	require.Len(t, logs.Lines("subscription ended", "prefix=a/", "DRAINING"), 1)
}

func TestWatch_FailsAlone(t *testing.T) {
	t.Parallel()
	f := newWatchFixture(t, sse.Config{AuthorizeWatch: func(_ *http.Request, prefixes []clientlib.Prefix) (sse.Grant, error) {
		for _, p := range prefixes {
			if p.ScopePrefix == "secret/" {
				return sse.Grant{}, &sse.Rejection{Status: http.StatusForbidden, Message: "no"}
			}
		}
		return sse.Grant{}, nil
	}})
	f.publish("secret/1", "x")
	b := f.open(watchURL("secret/", "a/", "\n", "big/", "a/") + "&channel=fanfare.feed&prefix=")
	b.expectOfWatch("0 error PERMISSION_DENIED retry=false", "1 synced", "2 error INVALID_FIELD retry=false", "3 synced", "4 synced", "5 error INVALID_FIELD retry=false")
	for i := range 16 {
		f.publish(fmt.Sprint("big/", i), strings.Repeat("x", 1<<20))
	}
	require.Regexp(t, `"code":"resource_exhausted","message":"[^"]*16 MiB[^"]*","reason":"LIMIT_REACHED","index":3`, b.await("fanfare.error").data)
	f.publish("a/1", "x")
	b.expectOfWatch("1 a/1=x", "4 a/1=x")

	b = f.open(watchURL("secret/"))
	b.expectOfWatch("0 error PERMISSION_DENIED retry=false")
	b.expectEnd()
}

func TestWatch_AuthorizeAdmitsNoPrefix(t *testing.T) {
	t.Parallel()
	f := newFixture(t, sse.Config{Authorize: sse.AllowAll})
	f.publish("a", "x")
	b := f.open(watchURL("a", ""))
	b.expectOfWatch("0 error PERMISSION_DENIED retry=false", "1 error PERMISSION_DENIED retry=false")
	b.expectEnd()
	require.Contains(t, b.seen[0], "AuthorizeWatch")
}

func TestWatch_RejectsMalformedRequests(t *testing.T) {
	t.Parallel()
	h := sse.New(nil, sse.Config{MaxStreams: 2})
	for target, field := range map[string]string{
		"/v1/watch":                               "prefix",
		"/v1/watch?channel=c":                     "prefix",
		"/v1/watch?channel=c&prefix=a&prefix=b":   "prefix",
		"/v1/watch?channel=c&scope=a":             "scope",
		"/v1/watch?channel=c&prefix=a&from.0=x":   "from.0",
		"/v1/watch?channel=c&prefix=a&join=":      "join",
		"/v1/watch?channel=c&prefix=%zz":          "query",
		"/v1/watch?channel=c&prefix=&heartbeat=1": "heartbeat",
		"/v1/events?channel=c&prefix=a":           "prefix",
		watchURL("a", "b", "c"):                   "prefix",
	} {
		w := recordResponse(h, http.MethodGet, target)
		require.Equal(t, http.StatusBadRequest, w.Code, target)
		require.Equal(t, field, decodeError(t, w).Field, target)
	}
	require.Equal(t, http.StatusMethodNotAllowed, recordResponse(h, http.MethodPost, watchURL("a")).Code)
	require.Contains(t, recordResponse(h, http.MethodGet, watchURL("a")).Body.String(), "fanfare.reconnect")
}

func TestWatch_NewcomerWaitsForLaggingCopy(t *testing.T) {
	t.Parallel()
	for _, misrouted := range []bool{false, true} {
		f := newWatchFixture(t, sse.Config{})
		f.misroute.Store(misrouted)
		f.publish("changed", "old")
		f.publish("closed", "x")
		f.publish("same", "x")
		first := f.open(watchURL(""))
		first.expectOfWatch("0 changed=old", "0 closed=x", "0 same=x", "0 synced")

		f.lag.Lock()
		f.publish("changed", "new")
		clienttest.CloseStream(t, f.replica, "closed")
		var newcomers []*browser
		for range 10 {
			newcomers = append(newcomers, f.open(watchURL("")))
		}
		testenv.Eventually(t, "a confirmation is requested", func() bool { return f.confirms.Load() > 0 })
		f.lag.Unlock()
		for _, b := range newcomers {
			b.expectOfWatch("0 changed=new", "0 same=x", "0 synced")
		}
		first.expectOfWatch("0 changed=new", "0 -closed")
		f.publish("marker", "x")
		first.expectOfWatch("0 marker=x")
		require.LessOrEqual(t, f.confirms.Load(), int64(2), "arrivals share a check")
		require.Equal(t, misrouted, f.calls.Load() > 1, "upstream calls: %d", f.calls.Load())
	}
}

func TestWatch_UpstreamReconnectSendsDifferences(t *testing.T) {
	t.Parallel()
	f := newWatchFixture(t, sse.Config{})
	f.publish("closed", "x")
	f.publish("same", "x")
	b := f.open(watchURL(""))
	b.expectOfWatch("0 closed=x", "0 same=x", "0 synced")
	f.lag.Lock()
	f.fail.Store(true)
	clienttest.CloseStream(t, f.replica, "closed")
	f.publish("new", "x")
	f.lag.Unlock()
	// The interruption may be over before the browser is woken.
	var changes []string
	for listening := true; len(changes) < 2 || !listening; {
		if e := b.nextOfWatch(); strings.Contains(e, "listening") {
			listening = e == "0 listening=true"
		} else {
			changes = append(changes, e)
		}
	}
	require.ElementsMatch(t, []string{"0 -closed", "0 new=x"}, changes)

	require.NoError(t, f.replica.Stop())
	b.expectOfWatch("0 listening=false")
}

func TestWatch_StartTimesOut(t *testing.T) {
	t.Parallel()
	f := newWatchFixture(t, sse.Config{SubscribeTimeout: 50 * time.Millisecond})
	f.lag.Lock()
	defer f.lag.Unlock()
	b := f.open(watchURL(""))
	b.expectOfWatch("0 error UNAVAILABLE retry=true")
	b.expectEnd()
}

func TestWatch_IdentityTakesHalfOfTheMemory(t *testing.T) {
	t.Parallel()
	f := newWatchFixture(t, sse.Config{MaxWatchBytes: 4 << 20, AuthorizeWatch: func(r *http.Request, _ []clientlib.Prefix) (sse.Grant, error) {
		return sse.Grant{Identity: r.Header.Get("User")}, nil
	}})
	f.publish("a", strings.Repeat("x", 1<<20))
	f.publish("b", strings.Repeat("x", 1<<20))
	f.open(watchURL("a"), "User", "ann").await("synced")
	f.open(watchURL("b"), "User", "ann").await(`"reason":"LIMIT_REACHED","retry_in_ms"`)
	f.open(watchURL("b"), "User", "bo").await("synced")
}

// A stalled browser holds only the large event that it is being sent, which counts against a budget.
func TestWatch_StalledBrowserSkipsFrames(t *testing.T) {
	t.Parallel()
	f := newWatchFixture(t, sse.Config{})
	fast := f.open(watchURL(""))
	stalled := f.open(watchURL(""))
	fast.expectOfWatch("0 synced")
	stalled.expectOfWatch("0 synced")
	for i := range 20 {
		f.publish("a", fmt.Sprintf("%010d%s", i, strings.Repeat("x", 100<<10)))
		fast.expectOfWatch(fmt.Sprintf("0 a=%010d", i))
	}
	testenv.Eventually(t, "one event is held", func() bool { return f.Stats().ReplayBytes/(100<<10) == 1 })
	stalled.nextOfWatch()
	stalled.expectOfWatch("0 a=0000000019")
}

func TestWatch_WaitsForMemoryForLargeEvents(t *testing.T) {
	t.Parallel()
	f := newWatchFixture(t, sse.Config{MaxReplayBytes: 1})
	f.publish("a", strings.Repeat("a", 100<<10))
	f.publish("b", strings.Repeat("b", 100<<10))
	readThrough(t, f.rawGet(watchURL("a"), "HTTP/1.1"), "aaaa")
	f.open(watchURL("b")).expectOfWatch("0 b=bbbbbbbbbb", "0 synced")
	testenv.Eventually(t, "the stalled browser is evicted", func() bool { return f.Stats().Slow == 1 })
}

func TestWatch_EndsWithItsGrant(t *testing.T) {
	t.Parallel()
	var paused atomic.Bool
	f := newWatchFixture(t, sse.Config{AuthorizeWatch: func(r *http.Request, _ []clientlib.Prefix) (sse.Grant, error) {
		if r.Header.Get("Expires") != "" {
			return sse.Grant{Expires: time.Now().Add(time.Second)}, nil
		}
		return sse.Grant{Paused: paused.Load}, nil
	}})
	b := f.open(watchURL(""))
	b.expectOfWatch("0 synced")
	paused.Store(true)
	f.publish("a", "held back", "newest")
	b.expectOfWatch("0 listening=false")
	f.open(watchURL(""), "Expires", "soon").await("TOKEN_EXPIRED")
	paused.Store(false)
	require.Equal(t, []string{"0 a=newest", "0 listening=true"}, []string{b.nextOfWatch(), b.nextOfWatch()})

	newWatchFixture(t, sse.Config{MaxAge: 100 * time.Millisecond}).open(watchURL("")).await("MAX_CALL_AGE")
}

func TestSigner_Watches(t *testing.T) {
	t.Parallel()
	signer, err := sse.NewSigner([]byte(strings.Repeat("k", sse.MinKeyBytes)))
	require.NoError(t, err)
	sign := func(sign func(*url.URL, time.Time) (*url.URL, error), target string) (string, error) {
		u, err := url.Parse(target)
		require.NoError(t, err)
		if u, err = sign(u, time.Now().Add(time.Minute)); err != nil {
			return "", err
		}
		return u.String(), nil
	}
	watches, err := sign(signer.SignWatch, "/api"+watchURL("a/", "b/"))
	require.NoError(t, err)
	verify := func(target, prefix string) error {
		_, err := signer.VerifyWatch(httptest.NewRequest(http.MethodGet, target, nil), []clientlib.Prefix{{Channel: "orders", ScopePrefix: prefix}})
		return err
	}
	require.NoError(t, verify(watches, "b/"))
	require.Error(t, verify(watches, "b"))
	require.Error(t, verify(strings.Replace(watches, "b%2F", "b", 1), "b"))
	require.Error(t, verify(watches+"&channel=orders&prefix=", "a/"))

	// The same names never make a signature valid for the other route.
	stream, err := sign(signer.Sign, "/v1/events?channel=orders&scope=a")
	require.NoError(t, err)
	require.Error(t, verify(strings.Replace(stream, "scope=", "prefix=", 1), "a"))
	watch, err := sign(signer.SignWatch, watchURL("a"))
	require.NoError(t, err)
	_, err = signer.Verify(httptest.NewRequest(http.MethodGet, strings.Replace(watch, "prefix=", "scope=", 1), nil), []clientlib.Stream{clienttest.Stream("a")})
	require.Error(t, err)

	_, err = sign(signer.Sign, watchURL("a"))
	require.Error(t, err)
	for _, target := range []string{"/v1/events?channel=orders&prefix=a", "/v1/watch?channel=orders", watchURL("\n")} {
		_, err = sign(signer.SignWatch, target)
		require.Error(t, err, target)
	}
}
