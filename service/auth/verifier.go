package auth

import (
	"cmp"
	"context"
	"crypto/rand"
	"crypto/sha256"
	"crypto/subtle"
	"encoding/base64"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"time"

	"github.com/golang-jwt/jwt/v5"
)

// MaxTokenBytes is the size of the largest accepted token. It fits a token of Microsoft Entra ID
// with its maximum of 200 groups, and leaves 2 KiB of a request's 16 KiB for other headers.
const MaxTokenBytes = 14 << 10

// TooLongError is the [ErrInvalid] of a token that exceeds [MaxTokenBytes]. Clients may see its text.
type TooLongError struct{ Bytes int }

func (e *TooLongError) Error() string {
	return fmt.Sprintf("token too long: has %d bytes, the limit is %d; issue it with fewer claims", e.Bytes, MaxTokenBytes)
}

func (e *TooLongError) Unwrap() error { return ErrInvalid }

// maxKeysToTry limits the signature checks that one forged token can cause.
const maxKeysToTry = 16

const defaultLeeway = 30 * time.Second

// Errors returned by [Verifier.Verify]. Wrapped details are meant for logs, not clients,
// and never include the token.
var (
	// ErrInvalid means the token's format, signature or claims failed verification.
	ErrInvalid = errors.New("invalid token")
	// ErrExpired means the token has expired but is otherwise valid.
	ErrExpired = errors.New("token expired")
	// ErrNoKeys means no JWKS fetch has succeeded yet. A retry may succeed.
	ErrNoKeys = errors.New("JWKS not fetched yet")
	// ErrUnknownKey is a retryable ErrInvalid: no cached key matches the token, and the
	// JWKS could not be refreshed after the token arrived. Retry after 10 seconds.
	ErrUnknownKey = fmt.Errorf("%w: unknown signing key", ErrInvalid)
)

// Config configures a Verifier. At least one of Keys and JWKSURL is required.
type Config struct {
	// Keys are static verification keys.
	Keys []Key
	// JWKSURL is the URL of the issuer's JSON Web Key Set (RFC 7517, section 5).
	JWKSURL string
	// Issuer, if not empty, must equal the "iss" claim.
	Issuer string
	// Audience, if not empty, must appear in the "aud" claim.
	Audience string
	// PermissionsClaim locates a token's [Permissions]: a top-level claim name or, if it
	// starts with "/", a JSON Pointer (RFC 6901) through nested objects. Empty means "fanfare".
	// The claim, and each object on the path to it, may be encoded as a JSON string.
	PermissionsClaim string
	// Rules grant permissions in addition to those in the token.
	Rules []Rule
	// Leeway is the allowed clock skew. Zero means 30 seconds; negative means none.
	Leeway time.Duration
	// Logger receives JWKS fetch results. Nil means slog.Default().
	Logger *slog.Logger
}

func (c Config) withDefaults() Config {
	c.Leeway = max(0, cmp.Or(c.Leeway, defaultLeeway))
	c.PermissionsClaim = cmp.Or(c.PermissionsClaim, defaultPermissionsClaim)
	c.Logger = cmp.Or(c.Logger, slog.Default())
	return c
}

// Verifier verifies tokens.
type Verifier struct {
	leeway           time.Duration
	keys             []Key
	jwks             *jwks // nil without a URL
	parser           *jwt.Parser
	permissionsClaim string
	rules            []Rule
	internalToken    string
	internalIdentity *Identity
	cache            *cache
}

// NewVerifier returns a Verifier.
//
// If JWKSURL is set, NewVerifier waits up to 5 seconds for the first fetch of the keys. It
// succeeds even if that fetch fails.
//
// A goroutine then refreshes the keys every 5 minutes until ctx ends, or 30 seconds after a
// failure, or every 10 seconds while the set is empty.
// Tokens with an unknown key trigger extra fetches, at most one every 10 seconds.
// There is one exception to that limit: if a token arrives during a fetch and that fetch
// does not return the token's key, another fetch can start immediately.
func NewVerifier(ctx context.Context, config Config) (*Verifier, error) {
	config = config.withDefaults()
	if len(config.Keys) == 0 && config.JWKSURL == "" {
		return nil, errors.New("token verification requires a key or a JWKS URL")
	}
	v := &Verifier{leeway: config.Leeway, keys: config.Keys, permissionsClaim: config.PermissionsClaim, rules: config.Rules, internalIdentity: Trusted(), cache: newCache()}
	methods := supportedAlgorithms(config.Keys)
	if config.JWKSURL != "" {
		var err error
		if v.jwks, err = newJWKS(ctx, config.JWKSURL, config.Logger); err != nil {
			return nil, err
		}
		methods = append(methods, publicKeyAlgorithms...)
	}
	v.parser = newParser(methods, config)
	secret := make([]byte, 32)
	_, _ = rand.Read(secret) // rand.Read never fails
	v.internalToken = "internal-" + base64.RawURLEncoding.EncodeToString(secret)
	return v, nil
}

func newParser(methods []string, config Config) *jwt.Parser {
	options := []jwt.ParserOption{
		jwt.WithValidMethods(methods), jwt.WithLeeway(config.Leeway),
		jwt.WithExpirationRequired(), jwt.WithIssuedAt(), jwt.WithStrictDecoding(),
	}
	if config.Issuer != "" {
		options = append(options, jwt.WithIssuer(config.Issuer))
	}
	if config.Audience != "" {
		options = append(options, jwt.WithAudience(config.Audience))
	}
	return jwt.NewParser(options...)
}

// NoKeysMessage is the reason that /healthz gives while [Verifier.LacksKeys] is true.
const NoKeysMessage = "no token verification key: the JWKS is unreachable or has no usable key"

// LacksKeys reports whether v has neither a static key nor a key from the JWKS, and so can verify
// no token. A failed fetch keeps the previous keys. It returns false if v is nil.
func (v *Verifier) LacksKeys() bool { return v != nil && len(v.keys) == 0 && v.jwks.isEmpty() }

// InternalToken returns a random token with all permissions, for the server's connections to
// itself. It must not leave the process.
func (v *Verifier) InternalToken() string { return v.internalToken }

// InvalidTokenMessage returns what a client may learn about an [ErrInvalid].
func InvalidTokenMessage(err error) string {
	if tooLong, ok := errors.AsType[*TooLongError](err); ok {
		return tooLong.Error()
	}
	return "invalid token; see the server log for details"
}

// Verify authenticates a token, given without the "Bearer " prefix. If its key is
// unknown, Verify may wait up to 10 seconds for the JWKS. Successes are cached for a
// minute. The error is ErrExpired, ErrInvalid, ErrUnknownKey, ErrNoKeys or ctx's error.
func (v *Verifier) Verify(ctx context.Context, token string) (*Identity, error) {
	if subtle.ConstantTimeCompare([]byte(token), []byte(v.internalToken)) == 1 {
		return v.internalIdentity, nil
	}
	if len(token) > MaxTokenBytes {
		return nil, &TooLongError{len(token)}
	}
	if strings.ContainsAny(token, "\r\n") {
		// encoding/base64 skips line breaks, so a token that was altered by inserting a
		// line break could still pass verification.
		return nil, fmt.Errorf("%w: contains a line break", ErrInvalid)
	}
	now := time.Now()
	hash := tokenHash(sha256.Sum256([]byte(token)))
	if cachedIdentity := v.cache.get(hash, now); cachedIdentity != nil {
		if cachedIdentity.Expired(now) {
			return nil, &expiredError{cachedIdentity.Subject}
		}
		return cachedIdentity, nil
	}
	identity, err := v.verify(ctx, token)
	if err == nil {
		v.cache.put(hash, identity, now)
	}
	return identity, err
}

// verify tries the available keys first, and refreshes the JWKS only if a new key could
// change the result.
func (v *Verifier) verify(ctx context.Context, token string) (*Identity, error) {
	if v.jwks == nil {
		identity, _, err := v.verifyWithoutFetch(token)
		return identity, classifyError(err)
	}
	// JWKS fetches are numbered from 1. These are the numbers of the latest fetches that
	// had started, finished and succeeded when the token arrived. Zero means that there was
	// no such fetch.
	lastStartedAtArrival, lastFinished, lastSuccessful := v.jwks.fetchNumbers()
	identity, keyMissing, err := v.verifyWithoutFetch(token)
	// Only a fetch that started after the token arrived is sure to include the token's
	// key. While the key is missing, wait and retry until such a fetch has finished.
	for followUp := false; keyMissing && lastFinished <= lastStartedAtArrival && v.jwks.awaitFetch(ctx, lastFinished, followUp); followUp = true {
		_, lastFinished, lastSuccessful = v.jwks.fetchNumbers()
		identity, keyMissing, err = v.verifyWithoutFetch(token)
	}
	switch {
	case ctx.Err() != nil:
		return nil, ctx.Err()
	case keyMissing && lastSuccessful == 0:
		return nil, ErrNoKeys
	case keyMissing && lastSuccessful <= lastStartedAtArrival:
		return nil, fmt.Errorf("%w: %w", ErrUnknownKey, err)
	}
	return identity, classifyError(err)
}

// verifyWithoutFetch verifies a token against the static and cached keys. keyMissing
// means verification failed and the JWKS has no matching key, so a refresh might help.
func (v *Verifier) verifyWithoutFetch(token string) (identity *Identity, keyMissing bool, err error) {
	c := claimsDecoder{permissionsClaim: v.permissionsClaim}
	_, err = v.parser.ParseWithClaims(token, &c, func(t *jwt.Token) (keys any, err error) {
		keys, keyMissing, err = v.candidateKeys(t)
		return keys, err
	})
	switch {
	case err == nil:
		for _, rule := range v.rules {
			if err := rule.apply(c.payload, &c.Fanfare); err != nil {
				return nil, false, err
			}
		}
		identity = &Identity{Subject: c.Subject, Expires: c.ExpiresAt.Time, leeway: v.leeway, permissions: c.Fanfare, callerID: c.callerID()}
		if c.IssuedAt != nil {
			identity.Issued = c.IssuedAt.Time
		}
		return identity, false, nil
	case errors.Is(err, errNoMatchingKey), errors.Is(err, jwt.ErrTokenSignatureInvalid):
		return nil, keyMissing, err
	case errors.Is(err, jwt.ErrTokenExpired) && !isAny(err, nonExpiryErrors):
		return nil, false, &expiredError{c.Subject} // golang-jwt checks the signature before the claims
	default:
		return nil, false, err
	}
}

var errNoMatchingKey = errors.New("no key matches the token's alg and kid")

// candidateKeys returns the keys to try. keyMissing is true if the token uses a public-key
// algorithm and a JWKS is configured, but no cached JWKS key matches the token.
func (v *Verifier) candidateKeys(t *jwt.Token) (set any, keyMissing bool, err error) {
	// Unsupported critical extensions invalidate a token (RFC 7515, section 4.1.11), and
	// this package supports none.
	if _, present := t.Header["crit"]; present {
		return nil, false, errors.New("unsupported crit header")
	}
	kid, err := keyID(t)
	if err != nil {
		return nil, false, err
	}
	algorithm := t.Method.Alg()
	keys := matchingKeys(v.keys, algorithm, kid)
	if v.jwks != nil && slices.Contains(publicKeyAlgorithms, algorithm) {
		issuerKeys := v.jwks.matchingKeys(algorithm, kid)
		keyMissing = len(issuerKeys) == 0
		keys = append(keys, issuerKeys...)
	}
	if len(keys) == 0 {
		return nil, keyMissing, errNoMatchingKey
	}
	return selectKeys(keys, kid), keyMissing, nil
}

// selectKeys returns up to maxKeysToTry keys, exact ID matches first.
func selectKeys(keys []Key, kid string) jwt.VerificationKeySet {
	slices.SortStableFunc(keys, func(a, b Key) int {
		switch {
		case a.id == kid && b.id != kid:
			return -1
		case a.id != kid && b.id == kid:
			return 1
		default:
			return 0
		}
	})
	var set jwt.VerificationKeySet
	for _, k := range keys[:min(len(keys), maxKeysToTry)] {
		set.Keys = append(set.Keys, k.material)
	}
	return set
}

// keyID returns the token's "kid" header, or "" if it is absent.
func keyID(t *jwt.Token) (string, error) {
	value, present := t.Header["kid"]
	if !present {
		return "", nil
	}
	kid, ok := value.(string)
	if !ok || kid == "" || checkKeyID(kid) != nil {
		return "", fmt.Errorf("kid must be a string of 1 to %d bytes", maxKeyIDBytes)
	}
	return kid, nil
}

// classifyError maps every error but ErrExpired to ErrInvalid.
func classifyError(err error) error {
	if err == nil || errors.Is(err, ErrExpired) {
		return err
	}
	return fmt.Errorf("%w: %w", ErrInvalid, err)
}

func isAny(err error, targets []error) bool {
	return slices.ContainsFunc(targets, func(target error) bool { return errors.Is(err, target) })
}

// expiredError is the [ErrExpired] of a token with a valid signature.
type expiredError struct{ subject string }

func (e *expiredError) Error() string { return ErrExpired.Error() }
func (e *expiredError) Unwrap() error { return ErrExpired }

// RejectedSubject returns the subject of the token that err reports as expired or revoked, for the
// log. It returns "" for other errors, because anyone can put a subject into an invalid token.
func RejectedSubject(err error) string {
	if expired, ok := errors.AsType[*expiredError](err); ok {
		return expired.subject
	}
	if revoked, ok := errors.AsType[*RevokedError](err); ok {
		return revoked.subject
	}
	return ""
}

// nonExpiryErrors are reported as ErrInvalid even if the token has also expired, because
// renewing the token would not fix these errors.
var nonExpiryErrors = []error{
	jwt.ErrTokenMalformed, jwt.ErrTokenUnverifiable, jwt.ErrTokenSignatureInvalid, jwt.ErrTokenRequiredClaimMissing,
	jwt.ErrTokenInvalidAudience, jwt.ErrTokenInvalidIssuer, jwt.ErrTokenUsedBeforeIssued, jwt.ErrTokenNotValidYet,
}
