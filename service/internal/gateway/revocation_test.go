package gateway

import (
	"encoding/json"
	"io"
	"net/http"
	"net/url"
	"regexp"
	"strconv"
	"testing"
	"testing/synctest"
	"time"

	"github.com/golang-jwt/jwt/v5"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/clientlib/sse"
	"github.com/fanfare-io/fanfare/service/auth"
)

func TestRevocation_RetryTimeReachesBrowsers(t *testing.T) {
	t.Parallel()
	key, err := auth.ParseSecret("", []byte("a secret that has at least 32 bytes"))
	require.NoError(t, err)
	verifier, err := auth.NewVerifier(t.Context(), auth.Config{Keys: []auth.Key{key}})
	require.NoError(t, err)
	token, err := auth.Sign(key, auth.Grant{Subject: "alice", Lifetime: time.Hour, Permissions: auth.Permissions{Subscribe: []auth.Permission{{Channel: "c"}}}})
	require.NoError(t, err)
	f := newFixture(t, Config{Verifier: verifier})
	open := func(path string) *http.Response {
		request, err := http.NewRequestWithContext(t.Context(), http.MethodGet, f.url+path, nil)
		require.NoError(t, err)
		request.Header, request.Close = http.Header{"Authorization": {"Bearer " + token}}, true
		response, err := http.DefaultClient.Do(request)
		require.NoError(t, err)
		return response
	}
	stream := open("/v1/events?channel=c")
	defer stream.Body.Close()

	// A cutoff in the future makes the retry time independent of the test's speed.
	f.revocations.Add("alice", time.Now().Add(time.Hour), time.Now().Add(2*time.Hour))
	events, err := io.ReadAll(stream.Body)
	require.NoError(t, err)
	match := regexp.MustCompile(`"reason":"TOKEN_EXPIRED","retry_in_ms":(\d+),"metadata":{"revoked":"true"}`).FindSubmatch(events)
	require.NotNil(t, match, "%s", events)
	retryIn, err := strconv.Atoi(string(match[1]))
	require.NoError(t, err)
	require.InEpsilon(t, time.Hour.Milliseconds(), retryIn, 0.1)

	for _, path := range []string{"/v1/events?channel=c", "/v1/watch?channel=c&prefix=", "/v1/presence?channel=c", "/v1/streams"} {
		response := open(path)
		var body map[string]any
		require.NoError(t, json.NewDecoder(response.Body).Decode(&body))
		require.NoError(t, response.Body.Close())
		require.Equal(t, http.StatusUnauthorized, response.StatusCode, path)
		require.Equal(t, "TOKEN_EXPIRED", body["reason"], path)
		require.InEpsilon(t, time.Hour.Milliseconds(), body["retry_in_ms"], 0.1, path)
		require.Equal(t, map[string]any{"revoked": "true", "reissue_in_ms": "30000"}, body["metadata"], path)
	}
}

func TestRevocation_NamesMissingIssueTime(t *testing.T) {
	t.Parallel()
	secret := []byte("a secret that has at least 32 bytes")
	key, err := auth.ParseSecret("", secret)
	require.NoError(t, err)
	verifier, err := auth.NewVerifier(t.Context(), auth.Config{Keys: []auth.Key{key}})
	require.NoError(t, err)
	signer, err := sse.NewSigner(secret)
	require.NoError(t, err)
	f := newFixture(t, Config{Verifier: verifier, Signer: signer})
	now, expires := time.Now(), time.Now().Add(10*time.Minute)
	f.revocations.Add("alice", now, expires)

	for _, hasIssueTime := range []bool{true, false} {
		claims := jwt.MapClaims{"sub": "alice", "exp": expires.Unix()}
		query := url.Values{"channel": {"c"}, "subject": {"alice"}}
		if hasIssueTime {
			claims["iat"] = now.Unix()
			query.Set("issued", strconv.FormatInt(now.Unix(), 10))
		}
		token, err := jwt.NewWithClaims(jwt.SigningMethodHS256, claims).SignedString(secret)
		require.NoError(t, err)
		signed, err := signer.Sign(&url.URL{Path: "/v1/events", RawQuery: query.Encode()}, expires)
		require.NoError(t, err)

		// /v1/streams returns the status of the gRPC service.
		for path, missing := range map[string]string{"/v1/events?channel=c": `"iat"`, "/v1/streams": `"iat"`, signed.String(): `"issued"`} {
			request, err := http.NewRequestWithContext(t.Context(), http.MethodGet, f.url+path, nil)
			require.NoError(t, err)
			request.Header, request.Close = http.Header{"Authorization": {"Bearer " + token}}, true
			response, err := http.DefaultClient.Do(request)
			require.NoError(t, err)
			var body struct{ Reason, Message string }
			require.NoError(t, json.NewDecoder(response.Body).Decode(&body))
			require.NoError(t, response.Body.Close())
			require.Equal(t, "TOKEN_EXPIRED", body.Reason, path)
			if hasIssueTime {
				require.NotContains(t, body.Message, missing, path)
			} else {
				require.Contains(t, body.Message, missing, path)
			}
		}
	}
}

func TestMayDeliver_SeesRevocationAfterAuthorization(t *testing.T) {
	t.Parallel()
	a := &authorizer{revocations: auth.NewRevocations(time.Hour)}
	grant := a.revocableGrant(time.Time{}, "alice", time.Now())
	require.False(t, mayDeliver(grant), "the revocations are stale")
	a.revocations.MarkCurrent(time.Now())
	require.True(t, mayDeliver(grant))
	a.revocations.Add("alice", time.Now(), time.Now())
	require.False(t, mayDeliver(grant))
}

func TestRevocableGrant_IsBehindOnlyAfterUncheckedFrames(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a := &authorizer{revocations: auth.NewRevocations(time.Hour)}
		grant := a.revocableGrant(time.Time{}, "alice", time.Now())
		require.True(t, grant.Paused(), "the revocations are stale")
		require.False(t, grant.Behind())

		a.revocations.MarkCurrent(time.Now())
		a.revocations.CatchUp() // times out, because nothing reads the revocations
		require.True(t, grant.Paused())
		require.True(t, grant.Behind())
		require.False(t, a.revocableGrant(time.Time{}, "", time.Now()).Behind(), "nothing can revoke it")
	})
}
