package sse

import (
	"cmp"
	"crypto/hmac"
	"crypto/sha256"
	"encoding/base64"
	"encoding/binary"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/fanfare-io/fanfare/clientlib"
)

const (
	// MaxSignedURLLifetime is the maximum lifetime of a signed URL.
	MaxSignedURLLifetime = time.Hour
	// MinKeyBytes is the minimum length of a [Signer] key.
	MinKeyBytes = 32

	// maxSkew is the allowed clock skew between the signer and the verifier.
	maxSkew = time.Minute

	expiresField   = "expires"
	signatureField = "signature"
	identityField  = "identity"
	quotaField     = "quota"
	subjectField   = "subject"
	issuedField    = "issued"
)

var signedURLFields = []string{expiresField, signatureField, identityField, quotaField, subjectField, issuedField}

// Signer creates and verifies short-lived signed URLs. EventSource cannot send headers,
// and a long-lived token in a URL would leak into logs and browser history. A Signer is
// safe for concurrent use.
//
// The signature covers the method (GET, also valid for HEAD), base path, streams and expiry
// time, and the parameters "join", "join.N" and "member". Clients may change the start,
// format, heartbeat, per_stream, event_ids and reconnect parameters. A stream may be listed more than once, but the
// URL then works only with per_stream=true.
//
// The signature also covers the optional parameters "identity" and "quota". Fanfare
// counts all URLs with the same identity against one subscription quota, so set
// "identity" to the user's ID before signing. Do not set "quota"; it is reserved for URLs
// that a Fanfare server signs itself.
//
// To make a URL revocable, also set "subject" to the user's subject and "issued" to the
// current time in Unix seconds. Both are signed, and Fanfare's servers and edges treat them
// like the "sub" and "iat" claims of a token. [Signer.Verify] does not check for revocations.
type Signer struct {
	// MaxStreams limits the streams in a URL and should match [Config.MaxStreams]. Zero
	// or less means 50. Set it before calling Sign.
	MaxStreams int

	keys [][]byte
}

// NewSigner returns a signer that signs with the first key and verifies with all of
// them. Each key must be at least [MinKeyBytes] random bytes and used for nothing else.
//
// To rotate keys, append the new key on all servers, then move it to the front, and
// remove the old key an hour later.
func NewSigner(keys ...[]byte) (*Signer, error) {
	if len(keys) == 0 {
		return nil, errors.New("sse: at least one signing key is required")
	}
	s := &Signer{}
	for i, k := range keys {
		if len(k) < MinKeyBytes {
			return nil, fmt.Errorf("sse: signing key %d is too short: %d bytes; the minimum is %d", i+1, len(k), MinKeyBytes)
		}
		s.keys = append(s.keys, slices.Clone(k))
	}
	return s, nil
}

// Sign returns a copy of u with the query parameters "expires" and "signature". The URL
// must address a [Handler] and may have a prefix before /v1/events. The expiry time is
// truncated to seconds and must be between now and [MaxSignedURLLifetime] from now.
func (s *Signer) Sign(u *url.URL, expires time.Time) (*url.URL, error) {
	return s.sign(u, expires, func(query url.Values) (target signedTarget, err error) {
		target.path = basePath
		if target.streams, err = s.findStreams(u.EscapedPath(), query); err == nil {
			target.joins, err = parseJoins(query, target.streams)
		}
		return target, err
	})
}

// signedTarget is what a signed URL gives access to.
type signedTarget struct {
	path    string
	streams []clientlib.Stream
	joins   []Join
}

func (s *Signer) sign(u *url.URL, expires time.Time, parse func(url.Values) (signedTarget, error)) (*url.URL, error) {
	lifetime := time.Until(expires)
	if lifetime <= 0 || lifetime > MaxSignedURLLifetime {
		return nil, fmt.Errorf("sse: signed URL lifetime must be positive and at most %s, got %s", MaxSignedURLLifetime, lifetime.Round(time.Second))
	}
	query, err := url.ParseQuery(u.RawQuery)
	if err != nil {
		return nil, fmt.Errorf("sse: query: %w", err)
	}
	target, err := parse(query)
	if err != nil {
		return nil, fmt.Errorf("sse: %w", err)
	}
	expiry := strconv.FormatInt(expires.Unix(), 10)
	query.Set(expiresField, expiry)
	query.Set(signatureField, signature(s.keys[0], target, query))
	signed := *u
	signed.RawQuery = query.Encode()
	return &signed, nil
}

func (s *Signer) maxStreams() int {
	limit := s.MaxStreams
	setDefault(&limit, defaultMaxStreams)
	return limit
}

// findStreams parses the streams of a URL that may have a path prefix. The base path can
// also occur in the prefix or in stream names, so findStreams tries each occurrence. At
// most one occurrence starts a valid stream path.
func (s *Signer) findStreams(path string, query url.Values) (streams []clientlib.Stream, err error) {
	err = fmt.Errorf("URL path does not contain %s", basePath)
	for end := len(path); ; {
		start := strings.LastIndex(path[:end], basePath)
		if start < 0 {
			return nil, err
		}
		if rest := path[start+len(basePath):]; rest == "" || rest[0] == '/' {
			streams, err = parseStreams(path[start:], query, s.maxStreams())
			if err = cmp.Or(err, cmp.Or(checkStreams(streams, true)...)); err == nil {
				return streams, nil
			}
		}
		end = start
	}
}

// Verify checks that r's URL was signed for streams, and returns a grant that expires
// with the URL. It can be used as [Config.Authorize]. The error is a *[Rejection] with
// status 401, whose reason is TOKEN_EXPIRED if the URL has expired.
func (s *Signer) Verify(r *http.Request, streams []clientlib.Stream) (Grant, error) {
	query := r.URL.Query()
	// With per_stream, streams may be only some of those in the URL. The signature covers them all,
	// and the indexes of the joins refer to the whole list.
	if n := len(query["stream"]); n > 0 {
		all, err := parseStreams(basePath, query, n)
		if err != nil || slices.ContainsFunc(streams, func(s clientlib.Stream) bool { return !slices.Contains(all, s) }) {
			return Grant{}, &Rejection{Status: http.StatusUnauthorized, Message: "URL is not signed for the requested streams"}
		}
		streams = all
	}
	joins, err := parseJoins(query, streams)
	if err != nil {
		return Grant{}, &Rejection{Status: http.StatusUnauthorized, Message: err.Error()}
	}
	return s.verify(query, signedTarget{basePath, streams, joins})
}

func (s *Signer) verify(query url.Values, target signedTarget) (Grant, error) {
	for _, field := range signedURLFields {
		if _, err := singleValue(query, field); err != nil {
			return Grant{}, &Rejection{Status: http.StatusUnauthorized, Message: err.Error()}
		}
	}
	expiry := query.Get(expiresField)
	gotSignature := []byte(query.Get(signatureField))
	valid := false
	for _, k := range s.keys { // try all keys, so that timing does not reveal which matched
		valid = hmac.Equal([]byte(signature(k, target, query)), gotSignature) || valid
	}
	unixSeconds, err := strconv.ParseInt(expiry, 10, 64)
	if !valid || err != nil {
		return Grant{}, &Rejection{Status: http.StatusUnauthorized, Message: "missing or invalid URL signature"}
	}
	expires, subject := time.Unix(unixSeconds, 0), query.Get(subjectField)
	switch lifetime := time.Until(expires); {
	case lifetime <= 0:
		return Grant{}, &Rejection{Status: http.StatusUnauthorized, Reason: reasonTokenExpired, Message: "signed URL has expired", Subject: subject}
	case lifetime > MaxSignedURLLifetime+maxSkew:
		return Grant{}, &Rejection{Status: http.StatusUnauthorized, Message: fmt.Sprintf("signed URL lifetime exceeds %s", MaxSignedURLLifetime), Subject: subject}
	}
	return Grant{Expires: expires, Subject: subject}, nil
}

// signature returns a base64url HMAC. Callers compare signatures in encoded form. Several
// base64 strings decode to the same bytes, so comparing decoded bytes would accept an altered
// signature. Fields are length-prefixed so that different stream lists cannot collide.
func signature(key []byte, target signedTarget, query url.Values) string {
	sorted := slices.SortedFunc(slices.Values(target.streams), func(a, b clientlib.Stream) int {
		// Sort by channel, then scope. Doubling gives the channel comparison precedence.
		return strings.Compare(a.Channel, b.Channel)*2 + strings.Compare(a.Scope, b.Scope)
	})
	h := hmac.New(sha256.New, key)
	writeField := func(s string) {
		_ = binary.Write(h, binary.BigEndian, uint32(len(s)))
		h.Write([]byte(s))
	}
	writeField("fanfare signed URL 3") // identifies the signature format and its version
	writeField(http.MethodGet)
	writeField(target.path)
	writeField(query.Get(expiresField))
	writeField(query.Get(identityField))
	writeField(query.Get(quotaField))
	writeField(query.Get(subjectField))
	writeField(query.Get(issuedField))
	for _, stream := range sorted {
		writeField(stream.Channel)
		writeField(stream.Scope)
	}
	for _, join := range target.joins {
		// No channel is empty, so the empty field tells a join from a stream.
		for _, field := range []string{"", join.Stream.Channel, join.Stream.Scope, join.Member, join.Info} {
			writeField(field)
		}
	}
	return base64.RawURLEncoding.EncodeToString(h.Sum(nil))
}
