package auth

import (
	"bytes"
	"context"
	"crypto/elliptic"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/MicahParks/jwkset"
	"github.com/golang-jwt/jwt/v5"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.org/x/time/rate"
)

// issuerServer is a token issuer's HTTP server. It serves a JSON Web Key Set (JWKS).
type issuerServer struct {
	url string
	// fetchCount counts requests.
	fetchCount atomic.Int64

	mu      sync.Mutex // guards respond
	respond http.HandlerFunc
}

func startIssuer(t *testing.T) *issuerServer {
	t.Helper()
	server := &issuerServer{}
	httpServer := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		server.fetchCount.Add(1)
		// Disable connection reuse. When a parallel test closes its httptest.Server, all idle
		// connections in http.DefaultTransport are closed too.
		w.Header().Set("Connection", "close")
		server.mu.Lock()
		respond := server.respond
		server.mu.Unlock()
		respond(w, r)
	}))
	t.Cleanup(httpServer.Close)
	server.url = httpServer.URL
	server.serve(jwkSet())
	return server
}

func (server *issuerServer) setHandler(respond http.HandlerFunc) {
	server.mu.Lock()
	defer server.mu.Unlock()
	server.respond = respond
}

func (server *issuerServer) serve(set []byte) {
	server.setHandler(func(w http.ResponseWriter, _ *http.Request) { _, _ = w.Write(set) })
}

// jwk returns the signer's public JWK, with extra fields given as name-value pairs.
func jwk(s signer, id string, extraFields ...string) map[string]any {
	key := must(jwkset.NewJWKFromKey(s.key, jwkset.JWKOptions{Metadata: jwkset.JWKMetadataOptions{KID: id}}))
	var fields map[string]any
	if err := json.Unmarshal(must(json.Marshal(key.Marshal())), &fields); err != nil {
		panic(err)
	}
	for i := 0; i+1 < len(extraFields); i += 2 {
		fields[extraFields[i]] = extraFields[i+1]
	}
	return fields
}

func jwkSet(keys ...map[string]any) []byte {
	if keys == nil {
		keys = []map[string]any{}
	}
	return must(json.Marshal(map[string]any{"keys": keys}))
}

// resetFetchRateLimit lets the next token with an unknown key trigger a fetch immediately.
func resetFetchRateLimit(v *Verifier) {
	v.jwks.mu.Lock()
	defer v.jwks.mu.Unlock()
	v.jwks.limiter = rate.NewLimiter(rate.Every(jwksMinInterval), 1)
}

func TestJWKS_KeySelection(t *testing.T) {
	server := startIssuer(t)
	otherSigner := newEd25519Signer()
	secretKey := map[string]any{"kty": "oct", "kid": "secret", "k": base64.RawURLEncoding.EncodeToString(secret)}
	server.serve(jwkSet(
		jwk(rsaSigner(), "rsa", "alg", "RS256"), jwk(p256Signer(), "ec", "use", "sig"), jwk(ed25519Signer(), "ed"),
		jwk(p384Signer(), "encryption", "use", "enc"), jwk(otherSigner, ""), secretKey,
		map[string]any{"kty": "FUTURE", "kid": "future"},
	))
	v := newVerifier(t, Config{JWKSURL: server.url})
	pssSigner := signer{jwt.SigningMethodPS256, rsaSigner().key}
	for _, c := range []struct {
		name  string
		token string
		want  error
	}{
		{"RSA", rsaSigner().sign(t, header("kid", "rsa")), nil},
		{"EC", p256Signer().sign(t, header("kid", "ec")), nil},
		{"Ed25519", ed25519Signer().sign(t, header("kid", "ed")), nil},
		{"token without kid", p256Signer().sign(t), nil},
		{"key without kid", otherSigner.sign(t, header("kid", "another")), nil},
		{"wrong algorithm", pssSigner.sign(t, header("kid", "rsa")), ErrInvalid},
		{"encryption key", p384Signer().sign(t, header("kid", "encryption")), ErrInvalid},
		{"HMAC secret in the key set", secretSigner().sign(t, header("kid", "secret")), ErrInvalid},
		{"the kid of another key", p256Signer().sign(t, header("kid", "ed")), ErrInvalid},
		{"an unknown kid", p256Signer().sign(t, header("kid", "x")), ErrInvalid},
		{"known kid signed by a different key", ecSigner(jwt.SigningMethodES256, elliptic.P256()).sign(t, header("kid", "ec")), ErrInvalid},
	} {
		assert.ErrorIs(t, tryVerify(t, v, c.token), c.want, c.name)
	}
}

// Concurrent verifications of tokens signed with a new key share one fetch. That fetch also
// drops the keys that the issuer has removed.
func TestJWKS_Rotation(t *testing.T) {
	server := startIssuer(t)
	oldSigner, nextSigner := p256Signer(), ecSigner(jwt.SigningMethodES256, elliptic.P256())
	server.serve(jwkSet(jwk(oldSigner, "old")))
	v := newVerifier(t, Config{JWKSURL: server.url})
	_, err := v.Verify(t.Context(), oldSigner.sign(t, header("kid", "old")))
	require.NoError(t, err)
	before := server.fetchCount.Load()
	server.serve(jwkSet(jwk(nextSigner, "next")))
	var wg sync.WaitGroup
	for n := range 50 {
		token := nextSigner.sign(t, header("kid", "next"), claim("n", n))
		wg.Go(func() {
			assert.NoError(t, tryVerify(t, v, token))
		})
	}
	wg.Wait()
	require.EqualValues(t, 1, server.fetchCount.Load()-before)
	assert.ErrorIs(t, tryVerify(t, v, oldSigner.sign(t, header("kid", "old"), claim("again", true))), ErrInvalid)
}

// A token with a known key ID (kid) and the wrong algorithm must not use up the fetch rate
// limit unless it actually causes a fetch. Otherwise an attacker could send such tokens to
// keep the verifier from fetching new keys.
func TestJWKS_WrongAlgorithmDoesNotBlockRotation(t *testing.T) {
	server := startIssuer(t)
	nextSigner := ecSigner(jwt.SigningMethodES256, elliptic.P256())
	server.serve(jwkSet(jwk(p256Signer(), "old")))
	v := newVerifier(t, Config{JWKSURL: server.url})
	server.serve(jwkSet(jwk(p256Signer(), "old"), jwk(nextSigner, "next")))
	assert.ErrorIs(t, tryVerify(t, v, rsaSigner().sign(t, header("kid", "old"))), ErrInvalid)
	assert.NoError(t, tryVerify(t, v, nextSigner.sign(t, header("kid", "next"))))
}

// If canceling a Verify call also canceled its fetch, an attacker could block key rotation
// by canceling calls.
func TestJWKS_FetchOutlivesCaller(t *testing.T) {
	server := startIssuer(t)
	server.serve(jwkSet(jwk(p256Signer(), "old")))
	v := newVerifier(t, Config{JWKSURL: server.url})
	ctx, cancel := context.WithCancel(t.Context())
	nextSigner := ecSigner(jwt.SigningMethodES256, elliptic.P256())
	returned := make(chan struct{})
	server.setHandler(func(w http.ResponseWriter, _ *http.Request) {
		cancel()
		<-returned
		_, _ = w.Write(jwkSet(jwk(nextSigner, "next")))
	})
	_, err := v.Verify(ctx, nextSigner.sign(t, header("kid", "next")))
	close(returned)
	assert.ErrorIs(t, err, context.Canceled)
	assert.NoError(t, tryVerify(t, v, nextSigner.sign(t, header("kid", "next"))))
	assert.EqualValues(t, 2, server.fetchCount.Load(), "the initial fetch and one more")
}

// An empty key set yields ErrInvalid, not the retryable ErrNoKeys.
func TestJWKS_EmptySetRevokesKeys(t *testing.T) {
	server := startIssuer(t)
	server.serve(jwkSet(jwk(p256Signer(), "ec")))
	v := newVerifier(t, Config{JWKSURL: server.url})
	server.serve(jwkSet())
	assert.ErrorIs(t, tryVerify(t, v, p256Signer().sign(t, header("kid", "other"))), ErrInvalid)
	assert.ErrorIs(t, tryVerify(t, v, p256Signer().sign(t, header("kid", "ec"))), ErrInvalid)
}

// A key published while a fetch is in flight needs a follow-up fetch. Otherwise an attacker
// could start a fetch with a forged key ID (kid) just before a rotation. That fetch would
// return the old key set, and valid tokens signed with the new key would get a
// non-retryable error.
func TestJWKS_FollowUpFetch(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		server := newSlowIssuer(t, jwkSet(jwk(p256Signer(), "old")))
		fetchesBefore := server.fetches()
		forgedResult := server.verify(t, p256Signer().sign(t, header("kid", "forged")))
		server.set = jwkSet(jwk(ed25519Signer(), "next"))
		newKeyResult := server.verify(t, ed25519Signer().sign(t, header("kid", "next")))
		unknownKeyResult := server.verify(t, p256Signer().sign(t, header("kid", "late")))
		server.release()
		if err := <-forgedResult; !errors.Is(err, ErrInvalid) || errors.Is(err, ErrUnknownKey) {
			t.Errorf("forged token: got %v, want a non-retryable ErrInvalid", err)
		}
		synctest.Wait()
		// There is only one follow-up fetch. A token that arrives during that fetch gets a
		// retryable error.
		duringFollowUpResult := server.verify(t, ed25519Signer().sign(t, header("kid", "newest")))
		server.release()
		require.NoError(t, <-newKeyResult)
		if err := <-unknownKeyResult; !errors.Is(err, ErrInvalid) || errors.Is(err, ErrUnknownKey) {
			t.Errorf("unknown key: got %v, want a non-retryable ErrInvalid", err)
		}
		require.ErrorIs(t, <-duringFollowUpResult, ErrUnknownKey)
		require.EqualValues(t, 2, server.fetches()-fetchesBefore)
	})
}

// The error for an unknown key is retryable unless a fetch has confirmed that the key does
// not exist. Only a successful fetch that started after the token arrived can confirm that.
func TestJWKS_UnknownKeyIsRetryableUntilRefresh(t *testing.T) {
	server := startIssuer(t)
	server.serve(jwkSet(jwk(p256Signer(), "ec")))
	v := newVerifier(t, Config{JWKSURL: server.url})
	token := ed25519Signer().sign(t, header("kid", "unknown"))
	check := func(label string, wantRetryable bool) {
		t.Helper()
		err := tryVerify(t, v, token)
		assert.ErrorIs(t, err, ErrInvalid, label)
		assert.Equal(t, wantRetryable, errors.Is(err, ErrUnknownKey), label)
	}
	check("after a successful fetch", false)
	check("while rate-limited", true)
	server.setHandler(func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(http.StatusBadGateway) })
	resetFetchRateLimit(v)
	check("while the issuer is unavailable", true)
	token = p256Signer().sign(t, header("kid", "ec"), claim("exp", "soon"))
	check("known key with invalid claims", false)
}

// slowIssuer blocks every fetch after the first until release is called. It responds with
// the set that was current when the fetch started.
type slowIssuer struct {
	verifier   *Verifier
	set        []byte
	fetchCount atomic.Int64
	released   chan struct{}
}

// newSlowIssuer must be called inside synctest.Test.
func newSlowIssuer(t *testing.T, set []byte) *slowIssuer {
	server := &slowIssuer{set: set, released: make(chan struct{})}
	transport := http.DefaultTransport
	http.DefaultTransport = roundTripper(func(*http.Request) (*http.Response, error) {
		set := server.set
		if server.fetchCount.Add(1) > 1 {
			<-server.released
		}
		return &http.Response{StatusCode: http.StatusOK, Body: io.NopCloser(bytes.NewReader(set))}, nil
	})
	t.Cleanup(func() { http.DefaultTransport = transport })
	server.verifier = newVerifier(t, Config{JWKSURL: "http://issuer.example/keys"})
	return server
}

func (server *slowIssuer) fetches() int64 { return server.fetchCount.Load() }

// release completes the fetch in flight.
func (server *slowIssuer) release() {
	server.released <- struct{}{}
	synctest.Wait()
}

// verify starts a verification and returns once it has blocked or finished.
func (server *slowIssuer) verify(t *testing.T, token string) <-chan error {
	done := make(chan error, 1)
	go func() {
		_, err := server.verifier.Verify(t.Context(), token)
		done <- err
	}()
	synctest.Wait()
	return done
}

func TestJWKS_RateLimitsFetches(t *testing.T) {
	server := startIssuer(t)
	server.serve(jwkSet(jwk(p256Signer(), "ec")))
	v := newVerifier(t, Config{JWKSURL: server.url})
	start := time.Now()
	for n := range 200 {
		assert.ErrorIs(t, tryVerify(t, v, p256Signer().sign(t, header("kid", fmt.Sprint(n)))), ErrInvalid)
	}
	// Allow the fetch at startup, one immediate refetch, and one more per elapsed interval.
	maxFetches := 2 + int64(time.Since(start)/jwksMinInterval)
	assert.LessOrEqual(t, server.fetchCount.Load(), maxFetches)
}

// The verifier starts during an issuer outage, recovers afterwards, and keeps its keys
// through the next outage.
func TestJWKS_IssuerOutage(t *testing.T) {
	server := startIssuer(t)
	validToken := p256Signer().sign(t, header("kid", "ec"))
	for name, outageHandler := range map[string]http.HandlerFunc{
		"HTTP 502":      func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(http.StatusBadGateway) },
		"HTML body":     func(w http.ResponseWriter, _ *http.Request) { _, _ = w.Write([]byte("<html>")) },
		"empty key set": func(w http.ResponseWriter, _ *http.Request) { _, _ = w.Write(jwkSet()) },
		"redirect": func(w http.ResponseWriter, r *http.Request) {
			if r.URL.Path == "/other" {
				_, _ = w.Write(jwkSet(jwk(p256Signer(), "ec")))
				return
			}
			http.Redirect(w, r, "/other", http.StatusFound)
		},
		"oversized key set": func(w http.ResponseWriter, _ *http.Request) {
			_, _ = w.Write(jwkSet(jwk(p256Signer(), "ec"), map[string]any{"kty": "FUTURE", "x": strings.Repeat("x", maxJWKSBytes)}))
		},
	} {
		server.setHandler(outageHandler)
		var log bytes.Buffer
		v, err := NewVerifier(t.Context(), Config{JWKSURL: server.url, Logger: slog.New(slog.NewTextHandler(&log, nil))})
		require.NoError(t, err, name)
		want := ErrNoKeys
		if name == "empty key set" {
			want = ErrInvalid // the fetch succeeded, so the error is not retryable
		}
		assert.ErrorIs(t, tryVerify(t, v, validToken), want, name)
		if logged := strings.Contains(log.String(), "JWKS fetch failed"); logged == (name == "empty key set") {
			t.Errorf("%s: unexpected log output %q", name, log.String())
		}
		server.serve(jwkSet(jwk(p256Signer(), "ec")))
		resetFetchRateLimit(v)
		assert.NoError(t, tryVerify(t, v, validToken), "%s, after recovery", name)
		if name == "empty key set" {
			continue // a second empty set would revoke the keys
		}
		server.setHandler(outageHandler)
		resetFetchRateLimit(v)
		// The first token triggers a fetch that fails. The second token must still be verified
		// with the cached key.
		for _, token := range []string{p256Signer().sign(t, header("kid", "unknown")), p256Signer().sign(t, header("kid", "ec"), claim("x", 1))} {
			_, err = v.Verify(t.Context(), token)
		}
		require.NoError(t, err)
	}
}

// The errors of net/http hide only a URL's password. The user name and query may also be
// secret, so the verifier must remove them before logging.
func TestJWKS_RedactsURLInLogs(t *testing.T) {
	server := startIssuer(t)
	server.setHandler(func(http.ResponseWriter, *http.Request) { panic(http.ErrAbortHandler) })
	host := strings.TrimPrefix(server.url, "http://")
	var log bytes.Buffer
	_, err := NewVerifier(t.Context(), Config{
		JWKSURL: "http://hunter1:hunter2@" + host + "?api_key=hunter3&x=%68unter4",
		Logger:  slog.New(slog.NewTextHandler(&log, nil)),
	})
	require.NoError(t, err)
	assert.Contains(t, log.String(), server.url)
	assert.Contains(t, log.String(), "EOF")
	assert.NotContains(t, log.String(), "unter") // the common part of "hunter1" to "hunter3" and "%68unter4"
	assert.NotContains(t, log.String(), "api_key")
}

func TestJWKS_CombinedWithStaticKeys(t *testing.T) {
	server := startIssuer(t)
	server.setHandler(func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(http.StatusBadGateway) })
	v := newVerifier(t, Config{JWKSURL: server.url, Keys: append(p256Signer().keys(t, ""), secretSigner().keys(t, "")...)})
	for _, s := range []signer{p256Signer(), secretSigner()} {
		assert.NoError(t, tryVerify(t, v, s.sign(t)), s.method.Alg())
	}
	secondSigner := ecSigner(jwt.SigningMethodES256, elliptic.P256())
	server.serve(jwkSet(jwk(secondSigner, "second")))
	resetFetchRateLimit(v)
	for _, s := range []signer{secondSigner, p256Signer()} {
		assert.NoError(t, tryVerify(t, v, s.sign(t, header("kid", "second"))))
	}
}

func TestJWKS_WaitHonorsContext(t *testing.T) {
	server := startIssuer(t)
	server.serve(jwkSet(jwk(p256Signer(), "ec")))
	v := newVerifier(t, Config{JWKSURL: server.url})
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	// The fetch stays in flight until the test ends.
	server.setHandler(func(http.ResponseWriter, *http.Request) {
		cancel()
		<-t.Context().Done()
	})
	_, err := v.Verify(ctx, p256Signer().sign(t, header("kid", "1")))
	assert.ErrorIs(t, err, context.Canceled, "call that triggered the fetch")
	_, err = v.Verify(ctx, p256Signer().sign(t, header("kid", "2")))
	assert.ErrorIs(t, err, context.Canceled, "call that joined the fetch")
}

func TestJWKS_RefreshSchedule(t *testing.T) {
	var fetchCount, status atomic.Int64
	status.Store(http.StatusOK)
	transport := http.DefaultTransport
	http.DefaultTransport = roundTripper(func(*http.Request) (*http.Response, error) {
		fetchCount.Add(1)
		return &http.Response{StatusCode: int(status.Load()), Body: io.NopCloser(bytes.NewReader(jwkSet(jwk(p256Signer(), "ec"))))}, nil
	})
	defer func() { http.DefaultTransport = transport }()
	synctest.Test(t, func(t *testing.T) {
		v := newVerifier(t, Config{JWKSURL: "http://issuer.example/keys"})
		check := func(label string, wantFetches int64, wantFetchedAt time.Time) {
			t.Helper()
			synctest.Wait()
			v.jwks.mu.Lock()
			defer v.jwks.mu.Unlock()
			assert.Equal(t, wantFetches, fetchCount.Load(), label)
			assert.WithinDuration(t, wantFetchedAt, v.jwks.fetchedAt, 0, label)
			assert.Len(t, v.jwks.keys, 1, label)
		}
		time.Sleep(10*jwksRefreshInterval + time.Second)
		lastSuccess := time.Now().Add(-time.Second)
		check("after 10 refresh intervals", 11, lastSuccess)
		// During an outage, fetches are more frequent and cached keys never expire.
		status.Store(http.StatusBadGateway)
		time.Sleep(jwksRefreshInterval + 24*time.Hour)
		failedFetches := 24*int64(time.Hour/jwksRetryInterval) + 1
		check("after a 24-hour outage", 11+failedFetches, lastSuccess)
		assert.NoError(t, tryVerify(t, v, p256Signer().sign(t, header("kid", "ec"))))
		status.Store(http.StatusOK)
		time.Sleep(jwksRetryInterval)
		check("after recovery", 12+failedFetches, time.Now().Add(-time.Second))
		time.Sleep(jwksRefreshInterval)
		check("one refresh interval after recovery", 13+failedFetches, time.Now().Add(-time.Second))
	})
}

func TestJWKS_LacksKeysUntilFetched(t *testing.T) {
	var body atomic.Value
	transport := http.DefaultTransport
	http.DefaultTransport = roundTripper(func(*http.Request) (*http.Response, error) {
		return &http.Response{StatusCode: http.StatusOK, Body: io.NopCloser(bytes.NewReader(body.Load().([]byte)))}, nil
	})
	defer func() { http.DefaultTransport = transport }()
	synctest.Test(t, func(t *testing.T) {
		const address = "http://issuer.example/keys"
		body.Store([]byte("outage"))
		v := newVerifier(t, Config{JWKSURL: address})
		lacksKeysAfter := func(response []byte, wait time.Duration) bool {
			body.Store(response)
			time.Sleep(wait)
			synctest.Wait()
			return v.LacksKeys()
		}
		assert.True(t, v.LacksKeys())
		assert.False(t, newVerifier(t, Config{JWKSURL: address, Keys: []Key{must(ParseSecret("", secret))}}).LacksKeys())
		assert.True(t, lacksKeysAfter(jwkSet(), jwksMinInterval))
		assert.False(t, lacksKeysAfter(jwkSet(jwk(p256Signer(), "ec")), jwksMinInterval))
		assert.False(t, lacksKeysAfter([]byte("outage"), time.Hour))
	})
}

type roundTripper func(*http.Request) (*http.Response, error)

func (f roundTripper) RoundTrip(r *http.Request) (*http.Response, error) { return f(r) }

func TestJWKS_InvalidURL(t *testing.T) {
	t.Parallel()
	_, err := NewVerifier(t.Context(), Config{JWKSURL: "://user:password@x"})
	require.Error(t, err)
	assert.NotContains(t, err.Error(), "password")
}

// A 200 response that is not a key set, such as a proxy's JSON error, must not clear the
// keys.
func TestJWKS_InvalidResponseKeepsKeys(t *testing.T) {
	t.Parallel()
	set := string(jwkSet(jwk(p256Signer(), "ec")))
	for _, response := range []string{
		`{}`, `{"error": "try again"}`, `{"keys": null}`, `{"KEYS": []}`, `{"keys": {}}`, `{"keys": "none"}`, `null`, `[]`, `[` + set + `]`, `"keys"`, "",
		set[:len(set)-1], set + "<html>", set + set, "\xff" + set,
	} {
		server := startIssuer(t)
		server.serve([]byte(set))
		v := newVerifier(t, Config{JWKSURL: server.url})
		server.serve([]byte(response))
		require.ErrorIs(t, tryVerify(t, v, p256Signer().sign(t, header("kid", "unknown"))), ErrInvalid, "response %q", response)
		require.EqualValues(t, 2, server.fetchCount.Load(), "response %q", response)
		assert.NoError(t, tryVerify(t, v, p256Signer().sign(t, header("kid", "ec"))), "response %q must not clear the cached key", response)
	}
}

func TestJWKS_SkipsUnsupportedKeys(t *testing.T) {
	t.Parallel()
	validJWK := func() map[string]any { return jwk(p256Signer(), "invalid") }
	jwkWith := func(fields ...any) map[string]any {
		key := validJWK()
		for n := 0; n < len(fields); n += 2 {
			key[fields[n].(string)] = fields[n+1]
		}
		return key
	}
	for name, invalidJWK := range map[string]any{
		"unknown key type":       map[string]any{"kty": "FUTURE", "kid": "invalid"},
		"missing key type":       map[string]any{"kid": "invalid"},
		"unknown key use":        jwkWith("use", "tls"),
		"numeric key use":        jwkWith("use", 1),
		"unknown key_ops value":  jwkWith("key_ops", []string{"future"}),
		"key_ops is a string":    jwkWith("key_ops", "verify"),
		"numeric kid":            jwkWith("kid", 7),
		"oversized kid":          jwkWith("kid", strings.Repeat("k", maxKeyIDBytes+1)),
		"point not on the curve": jwkWith("x", validJWK()["y"]),
		"missing coordinate":     jwkWith("y", ""),
		"invalid base64":         jwkWith("x", "!"),
		"unsupported curve":      jwkWith("crv", "secp256k1"),
		"weak RSA key":           map[string]any{"kty": "RSA", "kid": "invalid", "n": "AQAB", "e": "AQAB"},
		"short Ed25519 key":      map[string]any{"kty": "OKP", "crv": "Ed25519", "kid": "invalid", "x": "AQAB"},
		"entry is a number":      1,
		"entry is null":          nil,
		"entry is an array":      []any{},
	} {
		server := startIssuer(t)
		server.serve(must(json.Marshal(map[string]any{"keys": []any{invalidJWK, jwk(ed25519Signer(), "good")}})))
		v := newVerifier(t, Config{JWKSURL: server.url})
		assert.NoError(t, tryVerify(t, v, ed25519Signer().sign(t, header("kid", "good"))), "%s: the valid key must still work", name)
		assert.ErrorIs(t, tryVerify(t, v, p256Signer().sign(t, header("kid", "invalid"))), ErrInvalid, "%s: the invalid key must be skipped", name)
	}
}

func TestJWKS_IgnoresCertificates(t *testing.T) {
	t.Parallel()
	server := startIssuer(t)
	server.serve(jwkSet(jwk(p256Signer(), "ec", "x5t", "not-a-thumbprint", "x5t#S256", "not-a-thumbprint", "x5u", "http://127.0.0.1:1/")))
	v := newVerifier(t, Config{JWKSURL: server.url})
	_, err := v.Verify(t.Context(), p256Signer().sign(t, header("kid", "ec")))
	assert.NoError(t, err)
}

// An issuer may reuse a kid during rotation, so all keys with that ID are tried.
func TestJWKS_DuplicateKeyIDs(t *testing.T) {
	t.Parallel()
	server := startIssuer(t)
	otherSigner := newEd25519Signer()
	server.serve(jwkSet(jwk(ed25519Signer(), "same"), jwk(otherSigner, "same"), jwk(p256Signer(), "same")))
	v := newVerifier(t, Config{JWKSURL: server.url})
	for _, s := range []signer{ed25519Signer(), otherSigner, p256Signer()} {
		assert.NoError(t, tryVerify(t, v, s.sign(t, header("kid", "same"))), s.method.Alg())
	}
}

// The verifier tries at most maxKeysToTry keys per token, so it must try the key with the
// matching ID before keys that have no ID.
func TestJWKS_PrefersMatchingKeyID(t *testing.T) {
	t.Parallel()
	server := startIssuer(t)
	var keys []map[string]any
	for range maxKeysToTry {
		keys = append(keys, jwk(newEd25519Signer(), ""))
	}
	server.serve(jwkSet(append(keys, jwk(ed25519Signer(), "last"))...))
	var staticKeys []Key
	for range maxKeysToTry {
		staticKeys = append(staticKeys, newEd25519Signer().keys(t, "")...)
	}
	v := newVerifier(t, Config{JWKSURL: server.url, Keys: staticKeys})
	_, err := v.Verify(t.Context(), ed25519Signer().sign(t, header("kid", "last")))
	assert.NoError(t, err)
}

func TestJWKS_StaticKeysNeedNoFetch(t *testing.T) {
	t.Parallel()
	server := startIssuer(t)
	v := newVerifier(t, Config{JWKSURL: server.url, Keys: append(p256Signer().keys(t, "file"), ed25519Signer().keys(t, "")...)})
	release := make(chan struct{})
	server.setHandler(func(http.ResponseWriter, *http.Request) { <-release })
	defer close(release)
	for _, token := range []string{p256Signer().sign(t, header("kid", "file")), ed25519Signer().sign(t), ed25519Signer().sign(t, header("kid", "any"))} {
		_, err := v.Verify(t.Context(), token)
		assert.NoError(t, err)
	}
	require.EqualValues(t, 1, server.fetchCount.Load())
}

// Until the first fetch succeeds, a token that the JWKS issuer might have signed gets a
// retryable error, even if a static key has the same algorithm.
func TestJWKS_RetryableBeforeFirstFetch(t *testing.T) {
	t.Parallel()
	server := startIssuer(t)
	server.setHandler(func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(http.StatusBadGateway) })
	v := newVerifier(t, Config{JWKSURL: server.url, Keys: p256Signer().keys(t, "")})
	issuer := ecSigner(jwt.SigningMethodES256, p256Curve)
	for _, token := range []string{issuer.sign(t), issuer.sign(t, header("kid", "issuer")), ed25519Signer().sign(t)} {
		assert.ErrorIs(t, tryVerify(t, v, token), ErrNoKeys)
	}
	for name, token := range map[string]string{"garbage": "token", "HMAC": secretSigner().sign(t), "unknown critical header": issuer.sign(t, header("crit", []string{"x"}))} {
		assert.ErrorIs(t, tryVerify(t, v, token), ErrInvalid, "%s: no JWKS key could make this token valid", name)
	}
}

func TestJWKS_LogsFetchResults(t *testing.T) {
	server := startIssuer(t)
	server.setHandler(func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(http.StatusBadGateway) })
	var log bytes.Buffer
	v, err := NewVerifier(t.Context(), Config{JWKSURL: server.url, Logger: slog.New(slog.NewTextHandler(&log, nil))})
	require.NoError(t, err)
	check := func(kid string, want string) {
		t.Helper()
		log.Reset()
		resetFetchRateLimit(v)
		_, _ = v.Verify(t.Context(), ed25519Signer().sign(t, header("kid", kid)))
		if text := log.String(); want == "" && text != "" || !strings.Contains(text, want) {
			t.Errorf("the log is %q, want %q", text, want)
		}
	}
	assert.Contains(t, log.String(), "JWKS fetch failed")
	assert.Contains(t, log.String(), "502")
	server.serve(jwkSet(jwk(p256Signer(), "ec"), map[string]any{"kty": "FUTURE"}))
	check("1", "fetched")
	check("2", "") // repeated successes are not logged
	server.setHandler(func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(http.StatusServiceUnavailable) })
	check("3", "503")
	server.serve(jwkSet(jwk(p256Signer(), "ec")))
	check("4", "skipped=[]")
	server.serve(jwkSet(map[string]any{"kty": "FUTURE"}))
	check("5", "level=WARN")
}

// parseKeySet must return only supported public keys. Verifying an all-zero signature
// with any of them must fail without panicking.
func FuzzKeySet(f *testing.F) {
	for _, seed := range []string{
		`{}`, `{"keys": []}`, `{"keys": [1, null, {}]}`, `{"keys": [{"kty": "RSA", "n": "AQAB", "e": "AA"}]}`,
		`{"keys": [{"kty": "oct", "k": "AQAB"}]}`, `{"keys": [{"kty": "OKP", "crv": "Ed25519", "x": "AQAB", "d": "AQAB"}]}`,
		string(jwkSet(jwk(rsaSigner(), "rsa", "alg", "RS256"), jwk(p256Signer(), "ec", "use", "sig"))),
		string(jwkSet(jwk(ed25519Signer(), "ed"), jwk(p521Signer(), ""))),
	} {
		f.Add([]byte(seed))
	}
	f.Fuzz(func(t *testing.T, text []byte) {
		keys, skipped, err := parseKeySet(text)
		if err != nil && (len(keys) > 0 || len(skipped) > 0) {
			t.Fatalf("got %d keys and %d skipped along with error %v, want none", len(keys), len(skipped), err)
		}
		for _, k := range keys {
			allowed, err := algorithmsOf(k.material)
			require.NoError(t, err)
			require.NotEmpty(t, k.algorithms)
			require.LessOrEqual(t, len(k.id), maxKeyIDBytes)
			for _, algorithm := range k.algorithms {
				require.Contains(t, allowed, algorithm)
				require.Error(t, jwt.GetSigningMethod(algorithm).Verify("x", make([]byte, 256), k.material), "%s must reject a zero signature", algorithm)
			}
		}
	})
}

func TestParseKeySet_ExplainsSkippedKeys(t *testing.T) {
	t.Parallel()
	_, skipped, err := parseKeySet([]byte(`{"keys": [{"kty": "OKP", "crv": "Ed25519", "use": "enc", "x": "` + strings.Repeat("A", 43) + `"}]}`))
	require.NoError(t, err)
	require.Equal(t, []string{"key 1: not for verifying signatures"}, skipped)
}
