package sse_test

import (
	"bytes"
	"fmt"
	"net/http"
	"net/http/httptest"
	"net/url"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/clientlib"
	"github.com/fanfare-io/fanfare/clientlib/sse"
	"github.com/fanfare-io/fanfare/service/servicetest/clienttest"
)

var key1, key2 = bytes.Repeat([]byte{1}, 32), bytes.Repeat([]byte{2}, 32)

func newSigner(t testing.TB, keys ...[]byte) *sse.Signer {
	t.Helper()
	s, err := sse.NewSigner(keys...)
	require.NoError(t, err)
	return s
}

func signWithLifetime(t testing.TB, s *sse.Signer, target string, lifetime time.Duration) (*url.URL, error) {
	t.Helper()
	u, err := url.Parse(target)
	require.NoError(t, err)
	return s.Sign(u, time.Now().Add(lifetime))
}

func sign(t testing.TB, s *sse.Signer, target string) string {
	t.Helper()
	signed, err := signWithLifetime(t, s, target, time.Minute)
	require.NoError(t, err)
	return signed.String()
}

func TestSigner_Verify(t *testing.T) {
	s := newSigner(t, key1)
	h, _ := newFakeFixture(t, sse.Config{Authorize: s.Verify})
	twoStreams := sign(t, s, "/v1/events?stream=orders/1&stream=orders/2")
	for _, c := range []struct {
		name, target string
		want         int
	}{
		{"unchanged", sign(t, s, streamPath), 200},
		{"unsigned from, format and heartbeat parameters added", sign(t, s, streamPath) + "&from=live&format=json&heartbeat=event", 200},
		{"stream moved from path to query", strings.Replace(sign(t, s, streamPath), streamPath+"?", "/v1/events?channel=orders&scope=1&", 1), 200},
		{"reordered streams", strings.Replace(twoStreams, "stream=orders%2F1&stream=orders%2F2", "stream=orders%2F2&stream=orders%2F1", 1), 200},
		{"path prefix stripped by a proxy", strings.TrimPrefix(sign(t, s, "/api"+streamPath), "/api"), 200},
		{"stream replaced", strings.Replace(sign(t, s, streamPath), "orders/1", "orders/2", 1), 401},
		{"with an identity", sign(t, s, streamPath+"?identity=ann"), 200},
		{"identity removed", strings.Replace(sign(t, s, streamPath+"?identity=ann"), "&identity=ann", "", 1), 401},
		{"with a subject", sign(t, s, streamPath+"?subject=ann&issued=1"), 200},
		{"subject removed", strings.Replace(sign(t, s, streamPath+"?subject=ann"), "&subject=ann", "", 1), 401},
		{"issue time changed", strings.Replace(sign(t, s, streamPath+"?issued=1"), "issued=1", "issued=2", 1), 401},
		{"quota added", sign(t, s, streamPath) + "&quota=9-9-9", 401},
		{"repeated stream", sign(t, s, "/v1/events?stream=orders/1&stream=orders/1") + "&per_stream=true&from.1=live", 200},
		{"one invalid start", twoStreams + "&per_stream=true&after.0=x", 200},
		{"repeat added", twoStreams + "&per_stream=true&stream=orders/1", 401},
		{"join moved by an invalid stream", strings.Replace(sign(t, s, "/v1/events?stream=a/1&stream=a/2&join.1="), "?", "?per_stream=true&stream=/&", 1), 401},
		{"stream added", twoStreams + "&stream=orders/3", 401},
		{"stream removed", strings.Replace(twoStreams, "&stream=orders%2F2", "", 1), 401},
		{"extended expiry", strings.Replace(sign(t, s, streamPath), "expires=1", "expires=2", 1), 401},
		{"signed with an unknown key", sign(t, newSigner(t, key2), streamPath), 401},
		{"without a signature", streamPath, 401},
		{"malformed signature", streamPath + "?expires=1&signature=%21", 401},
		{"malformed expiry", streamPath + "?expires=x&signature=AAAA", 401},
		// Repeated parameters are rejected, because a proxy and the handler might each
		// use a different value.
		{"repeated expiry", sign(t, s, streamPath) + "&expires=1", 401},
		{"with a second signature", sign(t, s, streamPath) + "&signature=AAAA", 401},
		// Non-canonical base64 is rejected even though it decodes to the correct
		// signature.
		{"with a flipped padding bit", flipPaddingBit(sign(t, s, streamPath)), 401},
		{"with a line break in its signature", strings.Replace(sign(t, s, streamPath), "signature=", "signature=%0A", 1), 401},
		{"character moved from channel to scope", strings.NewReplacer("channel=ab", "channel=a", "scope=c", "scope=bc").Replace(sign(t, s, "/v1/events?channel=ab&scope=c")), 401},
	} {
		require.Equal(t, c.want, h.status(c.target), c.name)
	}
}

// flipPaddingBit flips an unused bit of the base64 signature at the end of a URL.
func flipPaddingBit(signed string) string {
	const alphabet = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_"
	last := len(signed) - 1
	return signed[:last] + string(alphabet[strings.IndexByte(alphabet, signed[last])^1])
}

func TestSigner_KeyRotation(t *testing.T) {
	oldKeyOnly, bothKeys, newKeyOnly := newSigner(t, key1), newSigner(t, key2, key1), newSigner(t, key2)
	for i, c := range []struct {
		signer, verifier *sse.Signer
		valid            bool
	}{{oldKeyOnly, bothKeys, true}, {bothKeys, bothKeys, true}, {bothKeys, newKeyOnly, true}, {oldKeyOnly, newKeyOnly, false}, {bothKeys, oldKeyOnly, false}} {
		r := httptest.NewRequest(http.MethodGet, sign(t, c.signer, streamPath), nil)
		_, err := c.verifier.Verify(r, []clientlib.Stream{clienttest.Stream("1")})
		require.Equal(t, c.valid, err == nil, "case %d: %v", i, err)
	}
}

func TestSigner_RejectsInvalidInput(t *testing.T) {
	for _, keys := range [][][]byte{nil, {key1, key1[:31]}, {{}}} {
		_, err := sse.NewSigner(keys...)
		require.Error(t, err)
	}
	s := newSigner(t, key1)
	for _, lifetime := range []time.Duration{-time.Second, sse.MaxSignedURLLifetime + time.Minute} {
		_, err := signWithLifetime(t, s, streamPath, lifetime)
		require.Error(t, err, lifetime)
	}
	for _, target := range []string{
		"/other", "/v1/events", "/v1/events?stream=%zz",
		"/v1/streamsfoo?channel=a", "/v1/streams2/orders/1", "/v1/events/orders/1/v1/streamsfoo",
	} {
		_, err := signWithLifetime(t, s, target, time.Minute)
		require.Error(t, err, target)
	}
}

// A signed URL stays valid after a proxy strips its path prefix, even if the prefix looks
// like the /v1/events route.
func TestSigner_PrefixResemblingRoute(t *testing.T) {
	s := newSigner(t, key1)
	h, _ := newFakeFixture(t, sse.Config{Authorize: s.Verify})
	for prefix, target := range map[string]string{
		"/v1/events": streamPath, "/v1/events/api": streamPath, "/v1/streamsfoo": streamPath, "/a/v1/events/b/c": "/v1/events?channel=v1&scope=streams", "": "/v1/events/v1/events",
	} {
		stripped := strings.TrimPrefix(sign(t, s, prefix+target), prefix)
		require.Equal(t, http.StatusOK, recordResponse(h, http.MethodHead, stripped).Code, prefix)
	}
}

func TestSigner_MaxStreams(t *testing.T) {
	target := "/v1/events?stream=orders/0"
	for i := range 60 {
		target += fmt.Sprintf("&stream=orders/%d", i+1)
	}
	for limit, allowed := range map[int]bool{0: false, 60: false, 61: true} {
		s := newSigner(t, key1)
		s.MaxStreams = limit
		_, err := signWithLifetime(t, s, target, time.Minute)
		require.Equal(t, allowed, err == nil, "limit %d: %v", limit, err)
	}
}
