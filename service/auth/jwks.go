package auth

import (
	"context"
	"crypto/ed25519"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"net/url"
	"slices"
	"sync"
	"time"

	"github.com/MicahParks/jwkset"
	"golang.org/x/time/rate"

	"github.com/fanfare-io/fanfare/backlog/textfile"
)

const (
	// jwksRefreshInterval is the delay until the next fetch after a success.
	jwksRefreshInterval = 5 * time.Minute
	// jwksRetryInterval is the delay until the next fetch after a failure.
	jwksRetryInterval = 30 * time.Second
	// jwksTimeout bounds one fetch.
	jwksTimeout = 5 * time.Second
	// jwksMinInterval is the minimum time between fetches triggered by unknown key IDs.
	// The limit is needed because any client can send a token with a made-up key ID.
	jwksMinInterval = 10 * time.Second
	// maxJWKSBytes limits the response size. It fits hundreds of keys with certificates.
	maxJWKSBytes = 1 << 20
	// maxSkipReasons limits the log message about unusable keys.
	maxSkipReasons = 10
)

// jwks caches an issuer's JSON Web Key Set, which one goroutine refreshes. If fetching
// fails the last keys stay valid indefinitely, so that an outage of the issuer, or an
// attack on the issuer, does not lock out every client.
type jwks struct {
	url     string
	client  *http.Client
	logger  *slog.Logger
	trigger chan struct{} // requests an on-demand fetch; capacity 1
	stopped chan struct{} // closed when run returns
	// failing is true before the first fetch and after a failed fetch. Only the goroutine
	// that fetches uses this field.
	failing bool

	mu      sync.Mutex // guards the fields below
	limiter *rate.Limiter
	// inFlight is closed when the current fetch ends. It is nil between fetches.
	inFlight chan struct{}
	// Fetches are numbered from 1. These fields hold the numbers of the last fetch that
	// started and the last fetch that finished.
	lastStarted, lastFinished uint64
	// bypassedLimit is true if the latest fetch was exempt from the rate limit.
	bypassedLimit  bool
	keys           []Key     // replaced on refresh, never modified in place
	lastSuccessful uint64    // number of the last successful fetch, or 0
	fetchedAt      time.Time // time of the last successful fetch
}

// newJWKS attempts one fetch and then refreshes in the background until ctx ends.
func newJWKS(ctx context.Context, address string, logger *slog.Logger) (*jwks, error) {
	if _, err := url.ParseRequestURI(address); err != nil {
		return nil, errors.New("invalid JWKS URL") // err quotes the URL, which may contain credentials
	}
	j := &jwks{
		url: address, client: &http.Client{CheckRedirect: noRedirect, Timeout: jwksTimeout}, logger: logger,
		trigger: make(chan struct{}, 1), stopped: make(chan struct{}),
		limiter: rate.NewLimiter(rate.Every(jwksMinInterval), 1), failing: true,
	}
	j.markFetchStartedLocked()
	j.fetch(ctx)
	go j.run(ctx)
	return j, nil
}

// matchingKeys returns the cached keys that could have signed a token. An empty kid
// (key ID) matches any key.
func (j *jwks) matchingKeys(algorithm, kid string) []Key {
	j.mu.Lock()
	keys := j.keys
	j.mu.Unlock()
	var matched []Key
	for _, k := range keys {
		if slices.Contains(k.algorithms, algorithm) && (kid == "" || k.id == "" || k.id == kid) {
			matched = append(matched, k)
		}
	}
	return matched
}

func (j *jwks) isEmpty() bool {
	j.mu.Lock()
	defer j.mu.Unlock()
	return len(j.keys) == 0
}

func (j *jwks) fetchNumbers() (lastStarted, lastFinished, lastSuccessful uint64) {
	j.mu.Lock()
	defer j.mu.Unlock()
	return j.lastStarted, j.lastFinished, j.lastSuccessful
}

// awaitFetch waits for a fetch whose number is higher than lastSeen, and reports
// whether such a fetch completed. It starts a fetch if necessary and if the rate limit
// allows. Callers share fetches, so canceling ctx ends the wait but not the fetch.
//
// followUp is true if the caller is waiting for a second time. That happens when the first
// fetch began before the caller's token arrived and did not return the token's key.
func (j *jwks) awaitFetch(ctx context.Context, lastSeen uint64, followUp bool) bool {
	inFlight, completed := j.startOrJoin(lastSeen, followUp)
	if inFlight == nil {
		return completed
	}
	select {
	case <-inFlight:
		return true
	case <-ctx.Done():
	case <-j.stopped:
	}
	return false
}

// startOrJoin starts a fetch or joins the fetch in flight, and returns a channel that is
// closed when that fetch ends. It returns nil instead of starting a fetch if a fetch
// newer than lastSeen has completed or if the rate limit has been reached.
//
// A follow-up fetch (see awaitFetch) bypasses the rate limit. Otherwise an attacker could
// use up the limit with a fetch that begins just before the issuer adds a key, and a valid
// token signed with that key would be rejected. Two consecutive fetches cannot
// both bypass the limit, because the fetch rate would then be unbounded.
func (j *jwks) startOrJoin(lastSeen uint64, followUp bool) (inFlight chan struct{}, completed bool) {
	j.mu.Lock()
	defer j.mu.Unlock()
	if j.inFlight != nil || j.lastFinished > lastSeen {
		return j.inFlight, j.lastFinished > lastSeen
	}
	bypass := followUp && !j.bypassedLimit
	if !bypass && !j.limiter.Allow() {
		return nil, false
	}
	j.markFetchStartedLocked()
	j.bypassedLimit = bypass
	j.trigger <- struct{}{} // never blocks: run empties the channel before each fetch
	return j.inFlight, false
}

func (j *jwks) markFetchStartedLocked() {
	j.inFlight = make(chan struct{})
	j.lastStarted++
	j.bypassedLimit = false
}

// run fetches the keys until ctx ends.
func (j *jwks) run(ctx context.Context) {
	defer close(j.stopped)
	for {
		select {
		case <-ctx.Done():
			return
		case <-j.trigger:
		case <-time.After(j.refreshDelay()):
			j.mu.Lock()
			if j.inFlight == nil {
				j.markFetchStartedLocked()
			} else {
				<-j.trigger // an on-demand fetch is pending, and the fetch below will serve it
			}
			j.mu.Unlock()
		}
		j.fetch(ctx)
	}
}

func (j *jwks) refreshDelay() time.Duration {
	if j.isEmpty() {
		return jwksMinInterval // a process that is not ready gets no tokens to trigger a fetch
	}
	if j.failing {
		return jwksRetryInterval
	}
	return jwksRefreshInterval
}

// fetch refreshes the keys and wakes waiters.
func (j *jwks) fetch(ctx context.Context) {
	keys, skipped, err := j.download(ctx)
	if ctx.Err() != nil {
		return // run closes j.stopped, which wakes the waiters
	}
	j.logFetch(ctx, len(keys), skipped, err)
	j.failing = err != nil
	j.mu.Lock()
	defer j.mu.Unlock()
	j.lastFinished = j.lastStarted
	if err == nil {
		j.keys = keys
		j.lastSuccessful = j.lastFinished
		j.fetchedAt = time.Now()
	}
	close(j.inFlight)
	j.inFlight = nil
}

// logFetch logs the result of a fetch, except for repeated successes.
func (j *jwks) logFetch(ctx context.Context, keys int, skipped []string, err error) {
	j.mu.Lock()
	lastSuccess := j.fetchedAt
	j.mu.Unlock()
	switch {
	case err != nil && lastSuccess.IsZero():
		j.logger.WarnContext(ctx, "JWKS fetch failed; no keys available yet", "error", err)
	case err != nil:
		j.logger.WarnContext(ctx, "JWKS fetch failed; using cached keys",
			"error", err, "age", time.Since(lastSuccess).Round(time.Second))
	case keys == 0:
		j.logger.WarnContext(ctx, "JWKS contains no usable keys", "skipped", skipped)
	case j.failing:
		j.logger.InfoContext(ctx, "JWKS fetched", "keys", keys, "skipped", skipped)
	}
}

// download retrieves and parses the key set.
func (j *jwks) download(ctx context.Context) (keys []Key, skipped []string, err error) {
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, j.url, http.NoBody)
	if err != nil {
		return nil, nil, redactURL(err)
	}
	response, err := j.client.Do(request)
	if err != nil {
		return nil, nil, redactURL(err)
	}
	defer response.Body.Close()
	if response.StatusCode != http.StatusOK {
		return nil, nil, fmt.Errorf("unexpected HTTP status %d", response.StatusCode)
	}
	text, err := io.ReadAll(io.LimitReader(response.Body, maxJWKSBytes+1))
	switch {
	case err != nil:
		return nil, nil, err
	case len(text) > maxJWKSBytes:
		return nil, nil, fmt.Errorf("response exceeds %d bytes", maxJWKSBytes)
	}
	return parseKeySet(textfile.Decode(text))
}

// redactURL strips the user info and query, which may contain credentials, from the URL
// in err.
func redactURL(err error) error {
	var urlErr *url.Error
	if !errors.As(err, &urlErr) {
		return err
	}
	u, err := url.Parse(urlErr.URL)
	if err != nil {
		return errors.New("invalid JWKS URL")
	}
	redacted := url.URL{Scheme: u.Scheme, Host: u.Host, Path: u.Path, RawPath: u.RawPath}
	return &url.Error{Op: urlErr.Op, URL: redacted.String(), Err: urlErr.Err}
}

// noRedirect disables redirects, which could downgrade from TLS or reach the server's
// internal network.
func noRedirect(*http.Request, []*http.Request) error { return http.ErrUseLastResponse }

// keySet is a JWK Set (RFC 7517, section 5).
type keySet []json.RawMessage

// UnmarshalJSON implements json.Unmarshaler. It requires the "keys" array; otherwise any
// JSON object would parse as an empty set and revoke all keys.
func (s *keySet) UnmarshalJSON(text []byte) error {
	var keys []json.RawMessage
	if _, err := decodeObject(text, map[string]any{"keys": &keys}); err != nil {
		return err
	}
	if keys == nil {
		return errors.New(`missing "keys" array`)
	}
	*s = keys
	return nil
}

// parseKeySet returns the usable keys, and why it skipped the others. RFC 7517, section 5, says
// to ignore unsupported, incomplete and out-of-range keys.
func parseKeySet(text []byte) (keys []Key, skipped []string, err error) {
	var set keySet
	if err := json.Unmarshal(text, &set); err != nil {
		return nil, nil, fmt.Errorf("invalid JWKS: %w", err)
	}
	for i, raw := range set {
		if key, err := parseKey(raw); err == nil {
			keys = append(keys, key)
		} else if len(skipped) < maxSkipReasons {
			skipped = append(skipped, fmt.Sprintf("key %d: %.200v", i+1, err))
		}
	}
	return keys, skipped, nil
}

// parseKey accepts only public signature keys.
func parseKey(raw json.RawMessage) (Key, error) {
	var jwk jwkset.JWKMarshal
	if err := json.Unmarshal(raw, &jwk); err != nil {
		return Key{}, describeTypeError(err)
	}
	if err := checkKeyID(jwk.KID); err != nil {
		return Key{}, err
	}
	// A key is trusted because it came from the JWKS URL, so its certificate fields are
	// not needed. Clear those fields, because some issuers encode them in nonstandard
	// ways that would fail validation.
	jwk.X5C, jwk.X5T, jwk.X5TS256, jwk.X5U = nil, "", "", ""
	if jwk.ALG == algorithmEd25519 {
		jwk.ALG = jwkset.AlgEdDSA // jwkset knows only this name
	}
	parsed, err := jwkset.NewJWKFromMarshal(jwk, jwkset.JWKMarshalOptions{}, jwkset.JWKValidateOptions{})
	if err != nil {
		return Key{}, err
	}
	if jwk.USE != "" && jwk.USE != jwkset.UseSig || len(jwk.KEYOPS) > 0 && !slices.Contains(jwk.KEYOPS, jwkset.KeyOpsVerify) {
		return Key{}, errors.New("not for verifying signatures")
	}
	key, err := newPublicKey(jwk.KID, parsed.Key())
	if err != nil {
		return Key{}, err
	}
	if _, isEd25519 := key.material.(ed25519.PublicKey); jwk.ALG != "" && (jwk.ALG != jwkset.AlgEdDSA || !isEd25519) { // either name allows both
		key.algorithms = slices.DeleteFunc(key.algorithms, func(a string) bool { return a != jwk.ALG.String() })
	}
	if len(key.algorithms) == 0 {
		return Key{}, fmt.Errorf("alg %q does not suit the key", jwk.ALG)
	}
	return key, nil
}
