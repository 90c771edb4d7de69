package gateway

import (
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"mime"
	"net/http"
	"net/url"
	"path"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/clientlib"
	"github.com/fanfare-io/fanfare/clientlib/sse"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/auth"
	"github.com/fanfare-io/fanfare/service/internal/gateway/transcode"
	"github.com/fanfare-io/fanfare/service/internal/limits"
)

const (
	// defaultSignedURLLifetime can be short because a browser requests a new URL for each
	// connection.
	defaultSignedURLLifetime = time.Minute
	maxSignedURLStreams      = 50
	// maxSignRequestBytes is small because no budget counts the body, which grows twentyfold when
	// decoded. The URL for a larger request would not fit in a request header.
	maxSignRequestBytes = 2 * maxHeaderBytes
	// maxTokenCookies limits the signature checks that one anonymous request can cause.
	maxTokenCookies = 4
	// quotaFormat encodes the fields of a limits.Quota in a signed URL.
	quotaFormat = "%d-%d-%d"
	// noIssueTimeInURL replaces the message of an [auth.RevokedError] for a signed URL.
	noIssueTimeInURL = `signed URL has no issue time, so it counts as issued before its subject was revoked; ` +
		`sign it with the "issued" parameter, or request it with a token that has the "iat" claim`
)

var reasonTokenExpired = clientlib.ReasonName(fanfarev1.ErrorReason_ERROR_REASON_TOKEN_EXPIRED)

// authorizer controls access to event streams and signed URLs.
type authorizer struct {
	// verifier is nil if tokens are not required.
	verifier *auth.Verifier
	// cookieName names the cookie that may carry a token. Empty disables cookies.
	cookieName string
	// signer is nil if URLs are not signed.
	signer *sse.Signer
	// revocations may be nil.
	revocations *auth.Revocations
}

// authorize is like [sse.Config.Authorize], but also returns the caller whose quota the
// request counts against, and the identity if the request has a token.
func (a *authorizer) authorize(r *http.Request, streams []clientlib.Stream) (sse.Grant, limits.Caller, *auth.Identity, error) {
	grant, caller, identity, err := a.verifyRequest(r, func() (sse.Grant, error) { return a.signer.Verify(r, streams) })
	if err == nil && identity != nil {
		err = checkSubscribePermission(identity, streams)
	}
	return grant, caller, identity, err
}

// authorizeWatch is like authorize, for [sse.Config.AuthorizeWatch].
func (a *authorizer) authorizeWatch(r *http.Request, prefixes []clientlib.Prefix) (sse.Grant, limits.Caller, error) {
	grant, caller, identity, err := a.verifyRequest(r, func() (sse.Grant, error) { return a.signer.VerifyWatch(r, prefixes) })
	if err == nil && identity != nil {
		err = checkWatchPermission(identity, prefixes)
	}
	return grant, caller, err
}

// verifyRequest verifies the signed URL or the token. It leaves a token's permissions to the caller.
func (a *authorizer) verifyRequest(r *http.Request, verifyURL func() (sse.Grant, error)) (grant sse.Grant, caller limits.Caller, identity *auth.Identity, err error) {
	request, metered := r.Context().Value(meteredRequestKey{}).(*meteredRequest)
	switch {
	case a.verifier == nil && a.signer == nil:
		return grant, caller, nil, nil
	case metered && request.identity != nil:
		// The request has a verified token, so it is not signed. Parsing its query again is costly.
	case a.signer != nil && (a.verifier == nil || r.URL.Query().Has("signature")):
		if grant, err = verifyURL(); err != nil {
			return grant, caller, nil, err
		}
		query := r.URL.Query()
		seconds, _ := strconv.ParseInt(query.Get("issued"), 10, 64) // 0 precedes every revocation
		subject := query.Get("subject")
		issued := time.Unix(seconds, 0)
		if err := a.revocations.Admit(r.Context(), subject, issued); err != nil {
			err = toRejection(err)
			if rejection, ok := errors.AsType[*sse.Rejection](err); ok && seconds == 0 {
				rejection.Message = noIssueTimeInURL
			}
			return grant, caller, nil, err
		}
		grant = a.revocableGrant(grant.Expires, subject, issued)
		caller = signedURLCaller(query)
		markAuthenticated(r, caller)
		return grant, caller, nil, nil
	}
	identity, err = a.authenticate(r)
	if errors.Is(err, auth.ErrUnknownKey) {
		// The token may be signed with a new key that the verifier has not fetched yet. Return
		// a retryable error, because an EventSource never reconnects after a 401.
		return grant, caller, nil, auth.ErrUnknownKey
	}
	if err != nil {
		return grant, caller, nil, err
	}
	grant = a.revocableGrant(identity.Deadline(), identity.Subject, identity.Issued)
	return grant, identity.QuotaOwner(), identity, nil
}

// revocableGrant returns the grant for a credential. It ends when the credential is revoked, and
// pauses while the revocations are stale.
func (a *authorizer) revocableGrant(expires time.Time, subject string, issued time.Time) sse.Grant {
	return sse.Grant{
		Subject: subject,
		Expires: expires,
		Paused:  func() bool { return a.revocations.Paused(subject, time.Now()) },
		Behind:  func() bool { return subject != "" && a.revocations.Behind() },
		Watch: func(revoke func(retryIn time.Duration)) (stop func()) {
			return a.revocations.Watch(subject, func() {
				if revoked, ok := errors.AsType[*auth.RevokedError](a.revocations.Check(subject, issued)); ok {
					revoke(revoked.RetryIn)
				}
			})
		},
	}
}

// mayDeliver reports whether data that has just been read may be sent under the grant.
func mayDeliver(grant sse.Grant) bool {
	if grant.Watch == nil {
		return true
	}
	paused := grant.Paused() // first, because a pause can end with a revocation
	var revoked atomic.Bool
	stop := grant.Watch(func(time.Duration) { revoked.Store(true) })
	stop()
	return !paused && !revoked.Load()
}

// signedURLCaller returns the caller whose quota applies to a verified URL. A URL without
// an identity parameter is treated as a separate caller, with its own quota.
func signedURLCaller(query url.Values) limits.Caller {
	caller := limits.Caller{ID: query.Get("identity")}
	if caller.ID == "" {
		// Hash the signature, because it is a secret and the ID appears in logs.
		caller.ID = fmt.Sprintf("url:%.16x", sha256.Sum256([]byte(query.Get("signature"))))
	}
	quota := &caller.Quota
	_, _ = fmt.Sscanf(query.Get("quota"), quotaFormat, &quota.Subscriptions, &quota.Calls, &quota.PublishRate) // missing values select the defaults
	return caller
}

// authenticate verifies the request's token. It requires a verifier. Permanent failures
// are returned as a *sse.Rejection.
func (a *authorizer) authenticate(r *http.Request) (*auth.Identity, error) {
	// With per_stream, one request is authorized up to 52 times, and each invalid cookie is costly.
	request, metered := r.Context().Value(meteredRequestKey{}).(*meteredRequest)
	if metered && request.identity != nil {
		return request.identity, nil
	}
	tokens, err := a.extractTokens(r)
	if err != nil {
		return nil, err
	}
	var errToReport error
	for _, token := range tokens[:min(len(tokens), maxTokenCookies)] {
		identity, err := a.verify(r.Context(), token)
		if err == nil {
			markAuthenticated(r, identity.QuotaOwner())
			if metered {
				request.identity = identity
			}
			return identity, nil
		}
		// If all tokens fail, prefer to report an error that the client can recover from.
		var rejection *sse.Rejection
		isTransient := !errors.As(err, &rejection)
		if errToReport == nil || isTransient || rejection.Reason == reasonTokenExpired {
			errToReport = err
		}
	}
	if rejection, ok := errors.AsType[*sse.Rejection](errToReport); ok && len(tokens) > maxTokenCookies {
		rejection.Message += fmt.Sprintf("; only the first %d cookies named %q are tried", maxTokenCookies, a.cookieName)
	}
	return nil, errToReport
}

func (a *authorizer) verify(ctx context.Context, token string) (*auth.Identity, error) {
	identity, err := a.verifier.Verify(ctx, token)
	if err == nil {
		err = a.revocations.Admit(ctx, identity.Subject, identity.Issued)
	}
	return identity, toRejection(err)
}

// toRejection converts a permanent verification error to a *sse.Rejection. It returns other errors
// unchanged.
func toRejection(err error) error {
	revoked, isRevoked := errors.AsType[*auth.RevokedError](err)
	subject := auth.RejectedSubject(err)
	switch {
	case isRevoked:
		return &sse.Rejection{
			Status: http.StatusUnauthorized, Reason: reasonTokenExpired, Message: revoked.Error(), Subject: subject,
			Revoked: true, RetryIn: revoked.RetryIn, ReissueIn: revoked.ReissueIn,
		}
	case errors.Is(err, auth.ErrExpired):
		return &sse.Rejection{Status: http.StatusUnauthorized, Reason: reasonTokenExpired, Message: "token expired", Cause: err, Subject: subject}
	case errors.Is(err, auth.ErrInvalid):
		return &sse.Rejection{Status: http.StatusUnauthorized, Message: auth.InvalidTokenMessage(err), Cause: err}
	default:
		return err
	}
}

// extractTokens returns the token in the Authorization header or else the values of all
// matching cookies. Several cookies can match, because a sibling domain can set a cookie
// with the same name. extractTokens fails if the request has no token.
func (a *authorizer) extractTokens(r *http.Request) (tokens []string, err error) {
	headers := r.Header.Values("Authorization")
	if len(headers) > 1 {
		return nil, &sse.Rejection{Status: http.StatusUnauthorized, Message: fmt.Sprintf("multiple Authorization headers (%d); send only one", len(headers))}
	}
	if header := strings.Join(headers, ""); header != "" && !a.allowsCookie(r) {
		scheme, token, _ := strings.Cut(header, " ")
		if !strings.EqualFold(scheme, "Bearer") || token == "" {
			return nil, &sse.Rejection{Status: http.StatusUnauthorized, Message: "malformed Authorization header; expected \"Bearer <token>\""}
		}
		return []string{strings.TrimSpace(token)}, nil
	}
	if a.cookieName != "" {
		for _, cookie := range r.CookiesNamed(a.cookieName) {
			if cookie.Value != "" {
				tokens = append(tokens, cookie.Value)
			}
		}
	}
	if len(tokens) > 0 {
		return tokens, nil
	}
	return nil, &sse.Rejection{Status: http.StatusUnauthorized, Message: "missing token"}
}

// allowsCookie reports whether the request's token may come from a cookie. An Authorization header
// takes precedence, unless it holds the login for a proxy in front of Fanfare. Browsers add such a
// login to every request, and a page cannot remove it.
func (a *authorizer) allowsCookie(r *http.Request) bool {
	header := r.Header.Get("Authorization")
	scheme, _, _ := strings.Cut(strings.ToLower(header), " ")
	return a.cookieName != "" && (header == "" || slices.Contains([]string{"basic", "digest", "negotiate", "ntlm"}, scheme))
}

func checkSubscribePermission(identity *auth.Identity, streams []clientlib.Stream) error {
	for _, s := range streams {
		if !identity.Allows(auth.Subscribe, s.Channel, s.Scope) {
			permission := "subscribe"
			if source, ok := strings.CutPrefix(s.Channel, backlog.PresencePrefix); ok {
				permission = "presence"
				s.Channel = source
			}
			return &sse.Rejection{Status: http.StatusForbidden, Message: fmt.Sprintf("permission denied: token lacks %q on %s", permission, s), Subject: identity.Subject}
		}
	}
	return nil
}

func checkWatchPermission(identity *auth.Identity, prefixes []clientlib.Prefix) error {
	for _, p := range prefixes {
		if !identity.AllowsPrefix(backlog.Prefix(p)) {
			return &sse.Rejection{Status: http.StatusForbidden, Message: auth.PrefixDeniedMessage(backlog.Prefix(p)), Subject: identity.Subject}
		}
	}
	return nil
}

// signRequest is the body of POST /v1/signed-url.
type signRequest struct {
	Streams []signedStream `json:"streams"`
	// Watches replaces Streams.
	Watches []signedWatch `json:"watches"`
	// Seconds is the URL's lifetime. Zero means one minute.
	Seconds int `json:"seconds"`
}

type signedStream struct {
	Channel string `json:"channel"`
	Scope   string `json:"scope"`
	// Join, if not nil, is the info with which the caller joins the stream.
	Join *string `json:"join"`
}

type signedWatch struct {
	Channel string `json:"channel"`
	// Prefix must not be omitted, because the empty prefix selects a whole channel.
	Prefix *string `json:"prefix"`
}

// serveSignedURL handles POST /v1/signed-url. A signed URL must not grant more access than
// the caller's token does, so the endpoint requires token authentication.
func (routes *router) serveSignedURL(w http.ResponseWriter, r *http.Request) {
	w.Header().Set("Cache-Control", "no-store")
	access := routes.access
	if access.signer == nil {
		transcode.Reject(w, http.StatusNotFound, "signed URLs are disabled; start the server with --signed-url-key-file")
		return
	}
	if access.verifier == nil {
		routes.events.Reject(w, r, &sse.Rejection{Status: http.StatusForbidden, Message: "cannot sign URLs without token authentication; sign them in your application with the same key"})
		return
	}
	identity, err := access.authenticate(r)
	if err != nil {
		routes.events.Reject(w, r, err)
		return
	}
	caller := identity.QuotaOwner()
	account, err := routes.quotas.Acquire(caller, limits.QuotaCalls)
	if err != nil {
		transcode.RejectLimit(w, transcode.RecordLimit(routes.rejections, r, caller, err), err)
		return
	}
	defer account.Release(limits.QuotaCalls)
	routes.signURL(w, r, identity)
}

func (routes *router) signURL(w http.ResponseWriter, r *http.Request, identity *auth.Identity) {
	request, field, message := readSignRequest(w, r)
	if request == nil {
		transcode.RejectField(w, field, message)
		return
	}
	if err := cmp.Or(checkSubscribePermission(identity, request.streams()), checkWatchPermission(identity, request.prefixes())); err != nil {
		routes.events.Reject(w, r, err)
		return
	}
	expires := time.Now().Add(request.lifetime())
	if deadline := identity.Deadline(); !deadline.IsZero() && deadline.Before(expires) {
		expires = deadline
	}
	unsigned := request.url(identity)
	if err := request.addJoins(unsigned, identity); err != nil {
		if invalid, ok := errors.AsType[*clientlib.Error](err); ok {
			transcode.RejectField(w, "streams", invalid.Message)
		} else {
			routes.events.Reject(w, r, err)
		}
		return
	}
	sign, field := routes.access.signer.Sign, "streams"
	if request.Watches != nil {
		sign, field = routes.access.signer.SignWatch, "watches"
	}
	signedURL, err := sign(unsigned, expires)
	if err != nil {
		transcode.RejectField(w, field, strings.TrimPrefix(err.Error(), "sse: "))
		return
	}
	// A forged X-Forwarded-Prefix header is harmless, because it affects only the caller's
	// own response. Join collapses leading slashes, so the URL cannot name another host.
	signedURL.Path = path.Join("/", r.Header.Get("X-Forwarded-Prefix"), signedURL.Path)
	w.Header().Set("Content-Type", "application/json")
	encoder := json.NewEncoder(w)
	encoder.SetEscapeHTML(false) // keep & literal, so that the URL can be copied
	_ = encoder.Encode(struct {
		URL     string    `json:"url"`
		Expires time.Time `json:"expires"`
	}{signedURL.String(), expires.UTC().Truncate(time.Second)})
}

// readSignRequest decodes and validates the body. On failure it returns a nil request,
// the invalid field and a message.
func readSignRequest(w http.ResponseWriter, r *http.Request) (request *signRequest, field, message string) {
	if media, _, err := mime.ParseMediaType(r.Header.Get("Content-Type")); err != nil || media != "application/json" {
		return nil, "Content-Type", "Content-Type must be application/json"
	}
	decoder := json.NewDecoder(http.MaxBytesReader(w, r.Body, maxSignRequestBytes))
	decoder.DisallowUnknownFields()
	request = new(signRequest)
	if err := decoder.Decode(request); err != nil {
		if _, tooLarge := errors.AsType[*http.MaxBytesError](err); tooLarge {
			return nil, "body", fmt.Sprintf("request body exceeds the limit of %d bytes; sign fewer streams at once", maxSignRequestBytes)
		}
		return nil, "body", fmt.Sprintf("invalid JSON body: %v", err)
	}
	field, n := "streams", len(request.Streams)
	if request.Watches != nil {
		field, n = "watches", len(request.Watches)
	}
	switch {
	case n < 1 || n > maxSignedURLStreams:
		return nil, field, fmt.Sprintf("%s must have 1 to %d entries, got %d", field, maxSignedURLStreams, n)
	case request.Watches != nil && request.Streams != nil:
		return nil, field, "watches cannot be combined with streams; sign two URLs"
	case slices.ContainsFunc(request.Watches, func(w signedWatch) bool { return w.Prefix == nil }):
		return nil, field, "watches must each have a prefix, which may be empty"
	}
	if maxSeconds := int(sse.MaxSignedURLLifetime / time.Second); request.Seconds < 0 || request.Seconds > maxSeconds {
		return nil, "seconds", fmt.Sprintf("seconds must be from 1 to %d, or 0 for the default of %d", maxSeconds, defaultSignedURLLifetime/time.Second)
	}
	return request, "", ""
}

func (r *signRequest) streams() []clientlib.Stream {
	names := make([]clientlib.Stream, len(r.Streams))
	for i, s := range r.Streams {
		names[i] = clientlib.Stream{Channel: s.Channel, Scope: s.Scope}
	}
	return names
}

func (r *signRequest) prefixes() (prefixes []clientlib.Prefix) {
	for _, w := range r.Watches {
		prefixes = append(prefixes, clientlib.Prefix{Channel: w.Channel, ScopePrefix: *w.Prefix})
	}
	return prefixes
}

func (r *signRequest) lifetime() time.Duration {
	if r.Seconds == 0 {
		return defaultSignedURLLifetime
	}
	return time.Duration(r.Seconds) * time.Second
}

// url returns the unsigned event stream URL. The URL includes the caller's ID, so that
// all URLs issued to one caller share one quota. It also includes the token's subject and issue
// time, so that revoking the token revokes the URL.
func (r *signRequest) url(identity *auth.Identity) *url.URL {
	caller := identity.QuotaOwner()
	query := url.Values{"identity": {caller.ID}}
	if identity.Subject != "" {
		query.Set("subject", identity.Subject)
		query.Set("issued", strconv.FormatInt(max(0, identity.Issued.Unix()), 10))
	}
	if quota := caller.Quota; quota != (limits.Quota{}) {
		query.Set("quota", fmt.Sprintf(quotaFormat, quota.Subscriptions, quota.Calls, quota.PublishRate))
	}
	if r.Watches != nil {
		for _, p := range r.prefixes() {
			query.Add("channel", p.Channel)
			query.Add("prefix", p.ScopePrefix)
		}
		return &url.URL{Path: watchPath, RawQuery: query.Encode()}
	}
	if len(r.Streams) == 1 {
		query.Set("channel", r.Streams[0].Channel)
		query.Set("scope", r.Streams[0].Scope)
	} else {
		for _, s := range r.Streams {
			query.Add("stream", url.PathEscape(s.Channel)+"/"+url.PathEscape(s.Scope))
		}
	}
	return &url.URL{Path: "/v1/events", RawQuery: query.Encode()}
}
