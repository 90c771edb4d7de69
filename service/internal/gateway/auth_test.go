package gateway

import (
	"crypto/ed25519"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"net/http/httptest"
	"net/url"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"connectrpc.com/connect"
	"github.com/golang-jwt/jwt/v5"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/health/grpc_health_v1"

	"github.com/fanfare-io/fanfare/backlog/sqlitebacklog"
	"github.com/fanfare-io/fanfare/clientlib"
	"github.com/fanfare-io/fanfare/clientlib/sse"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/auth"
	"github.com/fanfare-io/fanfare/service/internal/limits"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

const signRequestBody = `{"streams": [{"channel": "c", "scope": "room-1"}]}`

var (
	subscribePermissions = auth.Permissions{Subscribe: []auth.Permission{{Channel: "c", Scope: "room-1"}}}
	publishPermissions   = auth.Permissions{Publish: subscribePermissions.Subscribe}
)

// authFixture accepts bearer tokens, the cookie "session" and signed URLs.
type authFixture struct {
	*fixture
	key auth.Key
	// readerToken may subscribe to the stream c/room-1, and writerToken may publish to
	// it.
	readerToken, writerToken string
}

func newAuthFixture(t *testing.T) *authFixture {
	t.Helper()
	return newAuthFixtureOn(t, listen(t))
}

func newAuthFixtureOn(t *testing.T, lis net.Listener) *authFixture {
	t.Helper()
	return newAuthFixtureWithMetrics(t, lis, nil)
}

func newAuthFixtureWithMetrics(t *testing.T, lis net.Listener, metrics http.Handler) *authFixture {
	t.Helper()
	key, err := auth.ParseSecret("", []byte(strings.Repeat("0123456789abcdef", 4)))
	require.NoError(t, err)
	verifier, err := auth.NewVerifier(t.Context(), auth.Config{Keys: []auth.Key{key}, Leeway: -1})
	require.NoError(t, err)
	signer, err := sse.NewSigner([]byte(strings.Repeat("k", 40)))
	require.NoError(t, err)
	config := Config{Verifier: verifier, Signer: signer, Cookie: "session", Metrics: metrics, Quotas: limits.NewQuotas(limits.Quota{Subscriptions: 20, Calls: 20})}
	f := &authFixture{fixture: newFixtureOn(t, lis, sqlitebacklog.MemoryPath, config), key: key}
	f.readerToken, f.writerToken = f.newToken(t, time.Hour, subscribePermissions), f.newToken(t, time.Hour, publishPermissions)
	return f
}

func (f *authFixture) newToken(t *testing.T, lifetime time.Duration, permissions auth.Permissions) string {
	t.Helper()
	token, err := auth.Sign(f.key, auth.Grant{Subject: "ann", Lifetime: lifetime, Permissions: permissions})
	require.NoError(t, err)
	return token
}

func (f *authFixture) publishAsWriter(t *testing.T, payload string) {
	t.Helper()
	require.Equal(t, 200, send(t, f.url+"/v1/publish", publishBody("c", "room-1", payload), withToken(f.writerToken)).status)
}

func withCookies(tokens ...string) requestOption {
	return withHeader("Cookie", "other=1; session="+strings.Join(tokens, "; session="))
}

func corruptSignature(token string) string { return token[:len(token)-4] + "AAAA" }

func TestAuth_EnforcesPermissions(t *testing.T) {
	t.Parallel()
	f := newAuthFixture(t)
	f.publishAsWriter(t, "hello")
	const room1, room2 = "/v1/events/c/room-1", "/v1/events/c/room-2"
	reader, writer, cookie := withToken(f.readerToken), withToken(f.writerToken), withCookies(f.readerToken)
	signResponse := send(t, f.url+signPath, signRequestBody, cookie)
	signedURL := signResponse.field(t, "url").(string)
	require.Contains(t, signResponse.body, signedURL, "the URL must not be escaped")
	require.NotContains(t, signedURL, f.readerToken)

	require.Equal(t, "hello", openEventStream(t, http1Client, f.url+room1, reader).nextFrame())
	require.Equal(t, "hello", openEventStream(t, http1Client, f.url+room1, cookie).nextFrame())
	require.Equal(t, "hello", openEventStream(t, http1Client, f.url+signedURL+"&from=oldest").nextFrame())

	frame := publishBody("c", "room-1", "x")
	for _, tc := range []struct {
		name, path, body string
		option           requestOption
		status           int
	}{
		{"no token", room1, "", nil, 401},
		{"bad signature", room1, "", withToken(corruptSignature(f.readerToken)), 401},
		{"wrong scheme", room1, "", withHeader("Authorization", "Basic "+f.readerToken), 401},
		{"token in the query", room1 + "?token=" + f.readerToken + "&access_token=" + f.readerToken, "", nil, 400},
		{"wrong scope", room2, "", reader, 403},
		{"wrong scope with cookie", room2, "", cookie, 403},
		{"wrong permission", room1, "", writer, 403},
		{"one of two streams forbidden", "/v1/events?stream=c/room-1&stream=c/room-2", "", reader, 403},
		{"signed URL with changed stream", strings.Replace(signedURL, "room-1", "room-2", 1), "", nil, 401},
		{"signed URL with changed expiry", strings.Replace(signedURL, "expires=", "expires=1", 1), "", nil, 401},
		{"first cookie valid", signPath, signRequestBody, withCookies(f.readerToken, "bad"), 200},
		{"last cookie valid", signPath, signRequestBody, withCookies("bad", f.readerToken), 200},
		{"fourth cookie valid", signPath, signRequestBody, withCookies("a", "b", "c", f.readerToken, "e"), 200},
		{"fifth cookie is not verified", signPath, signRequestBody, withCookies("a", "b", "c", "d", f.readerToken), 401},
		{"no cookie valid", signPath, signRequestBody, withCookies("bad", "worse"), 401},
		{"publish without token", "/v1/publish", frame, nil, 401},
		{"publish as reader", "/v1/publish", frame, reader, 403},
		{"RPCs ignore cookies", "/v1/publish", frame, withCookies(f.writerToken), 401},
		{"Connect without token", publishMethod, frame, nil, 401},
		{"close as writer", "/v1/streams/close", `{"channel": "c", "scope": "room-1"}`, writer, 403},
		{"read wrong scope", "/v1/frames?channel=c&scope=room-2", "", reader, 403},
		{"health endpoint is public", "/healthz", "", nil, 200},
		{"health RPC is public", grpc_health_v1.Health_Check_FullMethodName, "{}", nil, 200},
		{"console is public", "/console/", "", nil, 200},
	} {
		assert.Equal(t, tc.status, send(t, f.url+tc.path, tc.body, tc.option).status, tc.name)
	}
	// Without LoopbackOnly, any Host is accepted.
	require.Len(t, get(t, f.url+"/v1/streams", reader, withHost("fanfare.example")).field(t, "streams"), 1)

	require.NoError(t, f.drain())
	logs := f.logs.String()
	require.Contains(t, logs, jwt.ErrSignatureInvalid.Error(), "the log must explain rejected tokens")
	require.NotContains(t, logs, "signature=")
	for _, token := range []string{f.readerToken, f.writerToken} {
		require.NotContains(t, logs, strings.Split(token, ".")[2], "the log must not contain token signatures")
	}
}

// With several headers, a proxy and the gateway could each check a different token.
func TestAuth_RejectsMultipleAuthorizationHeaders(t *testing.T) {
	t.Parallel()
	f := newAuthFixture(t)
	f.publishAsWriter(t, "x")
	token := withToken(f.readerToken)
	for path, body := range map[string]string{
		"/v1/frames?channel=c&scope=room-1": "",
		"/v1/events/c/room-1":               "",
		signPath:                            signRequestBody,
		getStreamMethod:                     `{"channel": "c", "scope": "room-1"}`,
	} {
		assert.Equal(t, 200, roundTrip(t, http1Client, f.url+path, body, token).StatusCode, path)
		assert.Equal(t, 401, send(t, f.url+path, body, token, token, withCookies(f.readerToken)).status, path)
	}
}

func TestSignedURL_Errors(t *testing.T) {
	t.Parallel()
	f := newAuthFixture(t)
	url, reader := f.url+signPath, withToken(f.readerToken)
	send(t, url, signRequestBody).requireJSONError(t, 401, "unauthenticated", "UNAUTHENTICATED")
	f.awaitLog(t, "reason=UNAUTHENTICATED")
	send(t, url, signRequestBody, withToken(corruptSignature(f.readerToken))).requireJSONError(t, 401, "unauthenticated", "UNAUTHENTICATED")
	f.awaitLog(t, jwt.ErrSignatureInvalid.Error())
	send(t, url, strings.Replace(signRequestBody, "room-1", "room-2", 1), reader).requireJSONError(t, 403, "permission_denied", "PERMISSION_DENIED")
	f.awaitLog(t, "reason=PERMISSION_DENIED", "room-2")

	const stream = `{"channel": "c", "scope": "room-1"}`
	for _, tc := range []struct{ body, field string }{
		{`{`, "body"},
		{`{"streams": [` + strings.Repeat(`{},`, 12_000) + `{}]}`, "body"}, // refused before it is decoded
		{`{"streams": []}`, "streams"},
		{`{"streams": [` + strings.Repeat(stream+`,`, 50) + stream + `]}`, "streams"},
		{`{"streams": [` + stream + `], "seconds": 3601}`, "seconds"},
	} {
		problem := send(t, url, tc.body, reader).requireJSONError(t, 400, "invalid_argument", "INVALID_FIELD")
		assert.Equal(t, tc.field, problem.Field, tc.body)
	}
	largestBody := strings.Repeat(" ", 32<<10-len(signRequestBody)) + signRequestBody
	assert.Equal(t, 200, send(t, url, largestBody, reader).status)
}

func TestAuth_StreamsEndWhenTokenExpires(t *testing.T) {
	t.Parallel()
	// Use synctest's fake clock, so that the token cannot expire while the streams are still
	// opening.
	synctest.Test(t, testStreamsEndWhenTokenExpires)
}

func testStreamsEndWhenTokenExpires(t *testing.T) {
	f := newAuthFixtureOn(t, listenInMemory(t))
	f.publishAsWriter(t, "before")
	url := f.url + "/v1/events/c/room-1"
	const lifetime = 5 * time.Second
	token := f.newToken(t, lifetime, subscribePermissions)
	signResponse := send(t, f.url+signPath, signRequestBody, withToken(token))
	expires, err := time.Parse(time.RFC3339, signResponse.field(t, "expires").(string))
	require.NoError(t, err)
	require.LessOrEqual(t, time.Until(expires), lifetime, "a signed URL must not outlive its token")

	streams := map[string]*eventStream{
		"header":     openEventStream(t, http1Client, url, withToken(token)),
		"HTTP/2":     openEventStream(t, newHTTP2Client(t), url, withToken(token)),
		"cookie":     openEventStream(t, http1Client, url, withCookies(token)),
		"signed URL": openEventStream(t, http1Client, f.url+signResponse.field(t, "url").(string)),
	}
	var calls []*subscription
	var wg sync.WaitGroup
	for name, protocol := range rpcProtocols {
		call := f.subscribe(t, protocol, "c", "room-1", token)
		calls = append(calls, call)
		wg.Go(func() {
			var last *fanfarev1.SubscribeResponse
			for call.Receive() {
				last = call.Msg()
			}
			assert.NotNil(t, last.GetReconnect(), name)
			assert.False(t, time.Now().Before(expires), "%s ended early", name)
		})
	}
	wg.Wait()
	for _, call := range calls {
		requireRPCError(t, call.Err(), connect.CodeUnauthenticated, "TOKEN_EXPIRED")
	}
	for name, stream := range streams {
		require.Equal(t, []string{"before"}, stream.readToEnd(), name)
		require.Equal(t, "fanfare.reconnect", stream.last.Type, name)
		require.Contains(t, stream.last.Data, "TOKEN_EXPIRED", name)
		require.False(t, stream.endedAt.Before(expires), "%s ended early", name)
	}

	// The reason tells the client whether refreshing the token will help.
	get(t, url, withToken(token)).requireJSONError(t, 401, "unauthenticated", "TOKEN_EXPIRED")
	send(t, f.url+signPath, signRequestBody, withToken(token)).requireJSONError(t, 401, "unauthenticated", "TOKEN_EXPIRED")
	get(t, url, withToken(corruptSignature(f.readerToken))).requireJSONError(t, 401, "unauthenticated", "UNAUTHENTICATED")

	f.publishAsWriter(t, "after")
	resumedStream := openEventStream(t, http1Client, url, withToken(f.readerToken), withHeader("Last-Event-ID", streams["header"].last.LastEventID))
	require.Equal(t, "after", resumedStream.nextFrame())
}

func TestSignedURL_KeepsProxyPrefix(t *testing.T) {
	t.Parallel()
	f := newAuthFixture(t)
	f.publishAsWriter(t, "hello")
	for header, want := range map[string]string{"/live": "/live", "/a/b/": "/a/b", "//evil.example": "/evil.example", `/\evil.example`: "/%5Cevil.example"} {
		signedURL := send(t, f.url+signPath, signRequestBody, withToken(f.readerToken), withHeader("X-Forwarded-Prefix", header)).field(t, "url").(string)
		unprefixedURL, found := strings.CutPrefix(signedURL, want)
		require.True(t, found, signedURL)
		require.Equal(t, "hello", openEventStream(t, http1Client, f.url+unprefixedURL).nextFrame())
	}
}

// A token signed with an unknown key makes the verifier refetch the issuer's key set
// (JWKS), but refetches are rate limited. Until the next refetch is allowed, the verifier
// cannot tell whether the key is invalid or merely new, so the error must be retryable.
func TestAuthorizer_UnknownKeyIsRetryableUntilJWKSRefresh(t *testing.T) {
	t.Parallel()
	issuer := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		_, _ = io.WriteString(w, `{"keys": []}`)
	}))
	defer issuer.Close()
	verifier, err := auth.NewVerifier(t.Context(), auth.Config{JWKSURL: issuer.URL, Logger: slog.New(slog.DiscardHandler)})
	require.NoError(t, err)
	_, key, err := ed25519.GenerateKey(nil)
	require.NoError(t, err)
	token, err := jwt.NewWithClaims(jwt.SigningMethodEdDSA, jwt.MapClaims{"exp": time.Now().Add(time.Hour).Unix()}).SignedString(key)
	require.NoError(t, err)
	r := httptest.NewRequest(http.MethodGet, "/v1/events?channel=c", nil)
	withToken(token)(r)
	a, streams := &authorizer{verifier: verifier}, []clientlib.Stream{{Channel: "c"}}

	var rejection *sse.Rejection
	_, _, _, err = a.authorize(r, streams)
	require.ErrorAs(t, err, &rejection, "the first request refreshes the JWKS, so the key is known to be invalid and the error must not be retryable")
	_, _, _, err = a.authorize(r, streams)
	require.ErrorIs(t, err, auth.ErrUnknownKey)
	require.NotErrorAs(t, err, &rejection)
}

func TestGateway_CredentialsOfOneIdentityShareQuota(t *testing.T) {
	t.Parallel()
	f := newAuthFixture(t)
	token := f.newToken(t, time.Hour, auth.Permissions{Subscribe: []auth.Permission{{Channel: "c", Scope: "*"}}, Quota: limits.Quota{Subscriptions: 30}})
	open := func(streamCount int, option requestOption) *eventStream {
		target := f.url + "/v1/events?from=live"
		for i := range streamCount {
			target += fmt.Sprint("&stream=c/", i)
		}
		return openEventStream(t, http1Client, target, option)
	}
	openSigned := func() *eventStream {
		return openEventStream(t, http1Client, f.url+send(t, f.url+signPath, signRequestBody, withToken(token)).field(t, "url").(string))
	}
	cookie := withHeader("Cookie", "session="+token)
	firstResponse := open(27, withToken(token))
	firstResponse.skipTo("fanfare.caught_up")
	// Only 3 of the 30 subscriptions remain, so a request for 4 is rejected. The next three
	// requests show that the rejected request used none of the quota.
	open(4, cookie).skipTo("fanfare.reconnect")
	open(1, cookie).skipTo("fanfare.caught_up")
	openSigned().skipTo("fanfare.caught_up")
	open(1, withToken(token)).skipTo("fanfare.caught_up")

	for _, response := range []*eventStream{open(1, withToken(token)), open(1, cookie), openSigned()} {
		require.Regexp(t, "LIMIT_REACHED.*quota of 30", response.next().Data)
	}
	call := f.subscribe(t, rpcProtocols["gRPC"], "c", "s", token)
	require.False(t, call.Receive())
	requireRPCError(t, call.Err(), connect.CodeResourceExhausted, "LIMIT_REACHED")
	f.awaitLog(t, "limit=quota_subscriptions", "sub:ann")
	firstResponse.close()
	testenv.Eventually(t, "the quota is released", func() bool { return open(27, cookie).next().Type != "fanfare.reconnect" })
}

func TestSignedURLCaller_DefaultsToOneIdentityPerURL(t *testing.T) {
	t.Parallel()
	caller := signedURLCaller(url.Values{"signature": {"secret"}})
	require.NotContains(t, caller.ID, "secret")
	require.NotEqual(t, caller, signedURLCaller(url.Values{"signature": {"other"}}))
}

func TestGateway_IncompleteRequestsCountAgainstQuota(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newAuthFixtureOn(t, listenInMemory(t))
		for _, path := range []string{"/v1/publish", signPath} {
			// Use up the fixture's quota of 20 calls with requests whose bodies never arrive.
			for range 20 {
				dialRaw(t, f.url, rawPostHeader(path, "application/json\r\nAuthorization: Bearer "+f.writerToken, 100))
			}
			synctest.Wait()
			problem := send(t, f.url+path, "{}", withToken(f.writerToken)).requireJSONError(t, 429, "resource_exhausted", "LIMIT_REACHED")
			require.Equal(t, "quota_calls", problem.Metadata["limit"])
		}
	})
}

func TestAuth_CookieBesideSiteLogin(t *testing.T) {
	t.Parallel()
	f := newAuthFixture(t)
	room := subscribePermissions.Subscribe
	token := f.newToken(t, time.Hour, auth.Permissions{Subscribe: room, Publish: room, Presence: room})
	for _, tc := range []struct {
		path, body string
		want       int
	}{
		{"/v1/events/c/room-1", "", 200},
		{"/v1/events/c/room-2", "", 403},
		{presencePath + "?channel=c&scope=room-1", "", 200},
		{signPath, signRequestBody, 200},
		{"/v1/frames?channel=c&scope=room-1", "", 401},
		{"/v1/events/c/room-1", "x", 401},
		{"/v1/publish", publishBody("c", "room-1", "x"), 401},
	} {
		status := func(header, cookie string) int {
			response := roundTrip(t, http1Client, f.url+tc.path, tc.body, withHeader("Authorization", header), withCookies(cookie))
			defer response.Body.Close()
			return response.StatusCode
		}
		for _, header := range []string{"", "Basic dTpw", "basic dTpw", `Digest username="u"`, "Negotiate YII=", "NTLM TlRM"} {
			assert.Equal(t, tc.want, status(header, token), "%s with %q", tc.path, header)
			assert.Equal(t, 401, status(header, corruptSignature(token)), "%s with %q", tc.path, header)
		}
		for _, header := range []string{"Bearer " + corruptSignature(token), "Bearer", "Token " + token, token} {
			assert.Equal(t, 401, status(header, token), "%s with %q", tc.path, header)
		}
	}
}

// The test is not parallel because it counts allocations.
func TestAuth_ReadsCredentialsOncePerRequest(t *testing.T) {
	f := newAuthFixture(t)
	cookies := withCookies(append([]string{f.readerToken}, strings.Fields(strings.Repeat("bad ", 500))...)...)
	url := f.url + "/v1/events?per_stream=true" + strings.Repeat("&_=%61%61", 800)
	allocations := func(streams int) float64 {
		return testing.AllocsPerRun(3, func() {
			response := send(t, url+strings.Repeat("&stream=c/room-2", streams), "", cookies)
			require.Equal(t, streams, strings.Count(response.body, "PERMISSION_DENIED"))
		})
	}
	require.Less(t, allocations(50), 4*allocations(1))
}
