package sse

import (
	"cmp"
	"context"
	"log/slog"
	"net"
	"net/http"
	"strings"
	"time"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/livemap"
	"github.com/fanfare-io/fanfare/backlog/subscriptionlog"
	"github.com/fanfare-io/fanfare/clientlib"
)

// Defaults of a [Config].
const (
	defaultHeartbeat        = 15 * time.Second
	defaultWriteTimeout     = 30 * time.Second
	defaultSubscribeTimeout = 10 * time.Second
	defaultRetry            = 2 * time.Second
	defaultMaxConnections   = 20_000
	defaultMaxStreams       = 50
	defaultMaxRelays        = 50_000
	defaultRelayBytes       = 1 << 20
	defaultMaxRelayBytes    = 256 << 20
	defaultMaxReplays       = 32
	defaultMaxReplayBytes   = 256 << 20
)

// Config configures a [Handler]. Authorize is required. For the other fields, zero or negative
// values select the defaults.
type Config struct {
	// Authorize decides whether a request may read all the given streams. Return a
	// *[Rejection] to deny the request permanently. Any other error is logged, and the
	// client is told to reconnect later. If every stream is public, use [AllowAll].
	//
	// Check every element of streams. With per_stream=true, which the browser client uses, streams
	// may contain repeats and omits invalid streams; it is never empty. After a 403, Authorize is
	// called for each stream alone and then for all that were allowed. Only the last call's grant is
	// used, so Authorize should have no side effects.
	//
	// The client chooses the streams, so one allowed stream says nothing about the others. Allow
	// only the channels that you know, because "fanfare.feed" and "fanfare.presence.CHANNEL" reveal
	// the frames and members of other channels. A nil error allows the request, whatever the Grant.
	//
	// Authorize is called concurrently, should honor the request's context, and must not
	// retain the slice.
	Authorize func(r *http.Request, streams []clientlib.Stream) (Grant, error)
	// AuthorizeWatch is like Authorize, for /v1/watch. Allow a prefix only if the user may read every
	// stream whose scope starts with it: "user/1" also selects "user/12", and the empty prefix selects
	// the whole channel. If AuthorizeWatch is nil, every watch is refused.
	AuthorizeWatch func(r *http.Request, prefixes []clientlib.Prefix) (Grant, error)
	// Parameters lists extra query parameters that Authorize reads. The parameters that
	// a [Signer] adds are always allowed. Unknown parameters are rejected with 400.
	Parameters []string
	// AllowedOrigins lists the origins that may make CORS requests with credentials,
	// such as "https://app.example.com". The pattern "https://*.example.com" matches all
	// subdomains; its domain must have at least two labels. The entry "*" allows every
	// origin but disables credentials, even for origins listed explicitly. No other
	// wildcards are valid. If the list is empty, only same-origin pages can read responses.
	AllowedOrigins []string
	// Heartbeat is the idle time after which a keepalive comment is sent. Clients that set
	// the query parameter heartbeat=event receive heartbeat events at this interval.
	// Default: 15 s.
	Heartbeat time.Duration
	// WriteTimeout is the time allowed for each write of up to 16 KiB before the client is
	// disconnected. In effect, clients must read at a minimum rate (about 550 bytes/s by
	// default), whatever the frame size. With large socket buffers, clients must read
	// faster, because the kernel accepts more data only after much of the buffer has
	// drained. It is also the time allowed to send a request body, which is ignored.
	// Default: 30 s.
	WriteTimeout time.Duration
	// SubscribeTimeout is how long a request waits for its upstream subscriptions before
	// the client is told to reconnect later. The time starts when the request is admitted; see the
	// package documentation. Default: 10 s.
	SubscribeTimeout time.Duration
	// Retry is the minimum reconnect delay sent to clients. Each client gets a random delay
	// between Retry and 3*Retry. Default: 2 s.
	Retry time.Duration
	// MaxAge ends each response at a random 90-100% of this time, and tells the client to
	// reconnect within a second. A load balancer can then move the client to a server that was
	// added later. A response stays open while one of its streams is not live, because the client
	// could not resubscribe. Default: no limit.
	//
	// The reconnect takes up to a second, during which the client misses ephemeral frames. The
	// browser client avoids that pause if each grant expires after at most 1.25 times MaxAge,
	// because it replaces its connection at 50-70% of the grant's life.
	MaxAge time.Duration
	// MaxConnections limits concurrent event streams. Further clients are told to
	// reconnect later. One user can take all of them, unless [Grant.Begin] limits each user.
	// Default: 20,000.
	MaxConnections int
	// MaxStreams limits the streams or watches in one request. Default: 50.
	MaxStreams int
	// MaxRelays limits the number of relays. The handler keeps one relay per stream: an
	// upstream subscription and an event cache that the stream's clients share. At the
	// limit, a client that requests a new stream is told to reconnect later. Keep MaxRelays
	// below the server's subscription limit. Default: 50,000.
	//
	// Experimental: this field may change in any release.
	MaxRelays int
	// RelayBytes limits each stream's cache of recent events. The newest event is cached
	// regardless of size. Default: 1 MiB.
	//
	// Experimental: this field may change in any release.
	RelayBytes int
	// MaxRelayBytes limits the total size of all streams' caches. Even below this limit, they drop
	// an event once no client has needed it for 30 to 60 seconds. Default: 256 MiB.
	MaxRelayBytes int
	// MaxWatchBytes limits the memory of the watched prefixes, each of which has one copy and counts
	// as at least 34 KiB. One [Grant.Identity] may use half. Default: 256 MiB.
	MaxWatchBytes int
	// MaxReplays limits how many replay pages are read from the server at once. Further
	// reads wait. A replay page is a batch of stored frames, read for a client that needs
	// events older than the cached ones. Default: 32.
	//
	// Experimental: this field may change in any release.
	MaxReplays int
	// MaxReplayBytes limits the memory held by data that is waiting to be written to
	// clients. It counts replay pages, and cached events larger than 16 KiB whose write is
	// in progress. Data that several clients share is counted once.
	//
	// At the limit, page reads and large writes wait. To free memory for them, the
	// client with the oldest blocked write is disconnected if it has read less than 16
	// KiB in one second. Default: 256 MiB.
	//
	// Experimental: this field may change in any release.
	MaxReplayBytes int
	// Logger receives errors and rejected requests. Each combination of log message and
	// rejection reason is logged at most once every 5 s, with a count of suppressed records.
	// Rejections are logged at WARN, or at DEBUG for expired credentials. URLs and headers
	// are never logged, because they may hold credentials. For the same reason, both loggers
	// get long, random words in stream names and errors shortened. Nil disables logging.
	Logger *slog.Logger

	// The remaining fields serve Fanfare's own servers. Applications should leave them unset.

	// SubscriptionLogger, if not nil, receives the start, gaps and end of each stream of every
	// request, and every rejected request, without sampling. Problems, including the interruptions
	// that browsers report, are at WARN, and the rest at INFO. Its handler runs on the
	// goroutines that deliver events, so it must not block.
	//
	// Experimental: this field may change in any release.
	SubscriptionLogger *slog.Logger
	// ChecksRevocations is true if Authorize and [Grant.Watch] enforce revocations, so that the handler
	// need not follow them.
	//
	// Experimental: this field may change in any release.
	ChecksRevocations bool
	// Loops, if not nil, receives the relays that cannot subscribe.
	//
	// Experimental: this field may change in any release.
	Loops *backlog.Loops
	// OnMaxRelays, if not nil, is called whenever a request is refused because of MaxRelays,
	// and receives that limit. It is called concurrently and must not block.
	//
	// Experimental: this field may change in any release.
	OnMaxRelays func(ctx context.Context, limit int)
	// OnWatchMemory is like OnMaxRelays, for MaxWatchBytes or for an identity's half of it.
	//
	// Experimental: this field may change in any release.
	OnWatchMemory func(limit int64, identity string)
	// Unavailable, if not nil, reports whether the server refuses subscriptions. While it returns
	// true, new requests are told at once to reconnect later, instead of after SubscribeTimeout. It
	// is called concurrently and must not block.
	//
	// Experimental: this field may change in any release.
	Unavailable func() bool
	// OnHijackedClose, if not nil, makes the handler hijack an HTTP/1.x connection once its event
	// stream has started, and is called after the handler has closed that connection. That saves
	// memory, but ServeHTTP then returns early, the rest of the body bypasses middleware, and
	// http.Server.Close does not end it.
	//
	// Experimental: this field may change in any release.
	OnHijackedClose func(net.Conn)
}

// AllowAll is a [Config.Authorize] function that lets every request read every stream that the
// handler's client may read. Middleware that requires a login does not make it safe, because each
// user could still read the streams of all others.
func AllowAll(*http.Request, []clientlib.Stream) (Grant, error) { return Grant{}, nil }

// Grant is the result of a successful [Config.Authorize].
type Grant struct {
	// Subject names the user, in the log and for [clientlib.Client.Revoke] and the SQL function
	// fanfare.revoke. Revoking it ends the response before any frame that commits with the
	// revocation or later, and the client's next request calls Authorize again.
	//
	// If Subject is empty, every revocation ends the response, but at a bounded rate: 500 responses
	// at once, then 500 a second, and then none for 5 seconds. Frames continue until then.
	Subject string
	// Identity, if not empty, names the user or tenant. The connections of one identity may
	// together use half of [Config.MaxReplayBytes] and start 50 streams at a time. They may use a
	// sixteenth of [Config.MaxReplays], plus a half that all identities share.
	Identity string
	// Expires is when the connection is closed. A write in progress gets one more second. Zero
	// means never. See also [Config.MaxAge].
	Expires time.Time
	// Begin, if not nil, admits the connection before its event stream starts. Use it to limit
	// each user's connections. Count them here and not in [Config.Authorize], which can run several
	// times for one request. Begin is called at most once per request, however many streams the
	// request names. It is not called for HEAD, or for a request that has already been refused, as
	// at [Config.MaxConnections].
	//
	// If Begin returns an error, end is ignored. The client gets status 200 and a fanfare.reconnect
	// event with the reason LIMIT_REACHED and the error's text, and reconnects later; see
	// [Config.Retry]. Otherwise end, if not nil, is called exactly once when the response ends for
	// any reason, even if the event stream never started. [Handler.Close] waits for that call.
	//
	// Begin and end run concurrently with those of other requests, and must not block. Leave room
	// in a limit, because the browser client briefly needs two connections when it replaces one
	// before Expires.
	Begin func() (end func(), err error)

	// The remaining fields serve Fanfare's own servers.

	// Watch, if not nil, is called before the event stream starts, and the returned stop
	// function when it ends. Calling revoke, from any goroutine, ends the stream as if Expires
	// had passed, and tells the client to wait for retryIn. revoke does not block.
	//
	// Experimental: this field may change in any release.
	Watch func(revoke func(retryIn time.Duration)) (stop func())
	// Paused, if not nil, is called before frames are taken, and must not block. While it
	// returns true, frames are held back, heartbeats and memberships continue, and it is called
	// again every second. Use it while revocations cannot be checked. The client gets a
	// fanfare.status event when the result changes.
	//
	// Experimental: this field may change in any release.
	Paused func() bool
	// Behind, if not nil, is called after frames are taken, and must not block. It reports that they may
	// have overtaken a revocation. The response then ends without them, and the client reconnects. Paused
	// must return true while Behind does.
	//
	// Experimental: this field may change in any release.
	Behind func() bool
	// Presence handles the request's "join" parameters. If it is nil, a request that has such
	// parameters is rejected with 403.
	//
	// Experimental: this field may change in any release.
	Presence Presence
}

// Rejection is a [Config.Authorize] error that denies a request permanently.
type Rejection struct {
	// Status is 401 (missing or invalid credential) or 403 (insufficient permission).
	// Other values are sent as 403.
	Status int
	// Reason is the machine-readable reason sent to the client. Use TOKEN_EXPIRED to
	// signal that a refreshed credential would work. It defaults to UNAUTHENTICATED for
	// 401 and PERMISSION_DENIED for 403. It must come from a fixed set, not from client
	// input.
	Reason string
	// Message is the human-readable description sent to the client.
	Message string
	// RetryIn, if positive, is how long the client should wait before it gets a new
	// credential. It is sent as retry_in_ms.
	RetryIn time.Duration
	// Cause, if not nil, is logged in place of Message and is not sent to the client. It
	// must not contain the credential.
	Cause error
	// Subject, if not empty, names the user in the log. Set it only if the credential is authentic.
	Subject string
	// Revoked marks a TOKEN_EXPIRED that is due to a revocation, for the client and the log.
	//
	// Experimental: this field may change in any release.
	Revoked bool
	// ReissueIn, if positive and Revoked is true, is sent as reissue_in_ms.
	//
	// Experimental: this field may change in any release.
	ReissueIn time.Duration
}

// Error returns Message.
func (r *Rejection) Error() string { return r.Message }

// Unwrap returns the cause.
func (r *Rejection) Unwrap() error { return r.Cause }

func (r *Rejection) status() int {
	if r.Status == http.StatusUnauthorized {
		return http.StatusUnauthorized
	}
	return http.StatusForbidden
}

func (r *Rejection) reason() string {
	return cmp.Or(r.Reason, strings.ToUpper(codeByStatus[r.status()]))
}

func (c Config) withDefaults() Config {
	setDefault(&c.Heartbeat, defaultHeartbeat)
	setDefault(&c.WriteTimeout, defaultWriteTimeout)
	setDefault(&c.SubscribeTimeout, defaultSubscribeTimeout)
	setDefault(&c.Retry, defaultRetry)
	setDefault(&c.MaxConnections, defaultMaxConnections)
	setDefault(&c.MaxStreams, defaultMaxStreams)
	setDefault(&c.MaxRelays, defaultMaxRelays)
	setDefault(&c.RelayBytes, defaultRelayBytes)
	setDefault(&c.MaxRelayBytes, defaultMaxRelayBytes)
	setDefault(&c.MaxWatchBytes, livemap.DefaultMaxBytes)
	setDefault(&c.MaxReplays, defaultMaxReplays)
	setDefault(&c.MaxReplayBytes, defaultMaxReplayBytes)
	if c.Logger == nil {
		c.Logger = slog.New(slog.DiscardHandler)
	}
	c.Logger = subscriptionlog.Redacting(c.Logger)
	return c
}

func setDefault[T int | time.Duration](value *T, def T) {
	if *value <= 0 {
		*value = def
	}
}
