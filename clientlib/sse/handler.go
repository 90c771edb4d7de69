package sse

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/rs/cors"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/livemap"
	"github.com/fanfare-io/fanfare/backlog/logsample"
	"github.com/fanfare-io/fanfare/backlog/turns"
	"github.com/fanfare-io/fanfare/backlog/weborigin"
	"github.com/fanfare-io/fanfare/clientlib"
)

// Handler serves event streams. Create one with [New]. It is safe for concurrent use.
type Handler struct {
	// relayLoop has one attempt for each relay that is waiting for its upstream subscription.
	relayLoop *backlog.Loop

	client *clientlib.Client
	config Config
	cors   http.Handler
	// maxDirectWakes is the most cursors that a relay wakes without turns. Tests lower it.
	maxDirectWakes int
	wakeToken      *turns.Token
	watches        *livemap.Set
	sampler        logsample.Sampler
	pacer          reconnectPacer
	// reauthorizer is nil in a placeholder, and with Config.ChecksRevocations.
	reauthorizer *reauthorizer
	stopReports  func()
	// tasks tracks the background goroutines that Close waits for.
	tasks sync.WaitGroup

	mu sync.Mutex // guards the fields below
	// relays holds each stream's shared upstream subscription and event cache.
	relays map[clientlib.Stream]*relay
	// superseded holds the running relays that take no new clients.
	superseded map[*relay]struct{}
	// stopSweeper ends runSweeper. It is set while a relay is running.
	stopSweeper context.CancelFunc
	// relayRefs is the sum of the reference counts of all relays, including retired ones.
	relayRefs int
	// retired holds the relays that have ended but whose event caches are still in use.
	retired map[*relay]struct{}
	conns   map[*conn]struct{}
	// shares holds the budget of each Grant.Identity that has connections.
	shares map[string]*budget
	// cancels holds the cancel function of each running task, by task ID.
	cancels    map[uint64]context.CancelFunc
	lastTaskID uint64
	// drained is closed when conns becomes empty. It is nil if there are no waiters.
	drained chan struct{}

	// evictMu ensures that only one goroutine at a time runs evictCachedEvents.
	evictMu sync.Mutex

	// deadlinesWarning is used by warnOfMissingDeadlines.
	deadlinesWarning sync.Once

	drainStarted atomic.Bool
	// closeDeadline is set by Close. All writes must finish by then.
	closeDeadline atomic.Pointer[time.Time]
	budget        *budget
	spareReads    slots // see spareReadsDivisor
	counters
}

// counters holds the values reported by Stats.
type counters struct {
	relayBytes, replaysWaiting                                                        atomic.Int64
	requests, rejected, toldToReconnect, frames, bytes, pages, fellBehind, gaps, slow atomic.Uint64
}

// New returns a handler that subscribes through client, using the client's credentials.
// Requests are authorized separately by [Config.Authorize]. For many streams, create the
// client with [clientlib.WithSession].
//
// Mount the handler at /v1/events, /v1/events/ and, for watches, /v1/watch. Close it before
// closing the client. The handler starts no goroutines until the first request. The http.Server's
// ReadTimeout and WriteTimeout do not end its streams.
//
// With a nil client the handler is a placeholder for use during startup or shutdown: it
// tells every valid request to reconnect later, without calling Authorize.
//
// New panics if [Config.Authorize] is nil, except in a placeholder. It also panics if
// [Config.AllowedOrigins] is invalid, so validate user input with [CheckOrigins] first.
func New(client *clientlib.Client, config Config) *Handler {
	if client != nil && config.Authorize == nil {
		panic("sse: Config.Authorize is nil; check each request's streams, or use sse.AllowAll if every stream is public")
	}
	h := &Handler{
		client: client, config: config.withDefaults(), maxDirectWakes: turns.MaxDirect, wakeToken: turns.NewToken(),
		relays: map[clientlib.Stream]*relay{}, superseded: map[*relay]struct{}{}, retired: map[*relay]struct{}{},
		conns: map[*conn]struct{}{}, shares: map[string]*budget{}, cancels: map[uint64]context.CancelFunc{},
	}
	h.relayLoop = config.Loops.Add("sse_relay")
	h.budget = newBudget(h.config.MaxReplayBytes, h.config.MaxReplays, nil)
	h.spareReads = make(slots, h.config.MaxReplays/spareReadsDivisor)
	h.watches = livemap.NewSet(livemap.Config{
		Feed: h.feedCopy, EncodeRemoval: encodeRemoval, FeedBytes: upstreamWatchBytes,
		MaxBytes: int64(h.config.MaxWatchBytes), StartTimeout: h.config.SubscribeTimeout,
	})
	h.cors = withCORS(h.config.AllowedOrigins, http.HandlerFunc(h.serveRequest))
	if client != nil && !config.ChecksRevocations {
		h.reauthorizer = newReauthorizer(h)
		h.stopReports = client.OnRevocations(h.reauthorizer.apply)
	}
	return h
}

// ServeHTTP implements the protocol described in the package documentation. w must
// support flushing and deadlines through http.ResponseController, so any middleware that wraps it
// needs an Unwrap method. Without deadlines, the handler logs a warning once, and a client that has
// stopped reading blocks its request, [Handler.Close] and http.Server.Shutdown.
func (h *Handler) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	if bodyDelaysResponse(r) {
		// A server of event streams often has no ReadTimeout.
		_ = http.NewResponseController(w).SetReadDeadline(time.Now().Add(h.config.WriteTimeout))
	}
	h.cors.ServeHTTP(w, r)
}

func (h *Handler) warnOfMissingDeadlines() {
	h.deadlinesWarning.Do(func() {
		h.config.Logger.Warn("SSE write deadlines are not supported, so a client that stops reading is never disconnected and delays shutdown; " +
			"exclude " + basePath + " from middleware that wraps the ResponseWriter, such as compression, or give the wrapper an Unwrap method")
	})
}

// bodyDelaysResponse reports whether r has an HTTP/1.x body. net/http reads such a body to its end
// before it sends any response, even if the handler ignores the body.
func bodyDelaysResponse(r *http.Request) bool { return r.ProtoMajor == 1 && r.ContentLength != 0 }

// Drain tells current and future clients to reconnect, so that they move to another
// server. It blocks until all connections have ended or ctx is done.
func (h *Handler) Drain(ctx context.Context) {
	h.drainStarted.Store(true)
	select {
	case <-h.wakeAll():
	case <-ctx.Done():
	}
}

// Close ends all connections and subscriptions and waits for their goroutines. Stalled
// writes are aborted after one second. Call Drain first for a graceful shutdown. Close
// is idempotent.
func (h *Handler) Close() {
	deadline := time.Now().Add(closeTimeout)
	h.closeDeadline.CompareAndSwap(nil, &deadline)
	h.drainStarted.Store(true)
	drained := h.wakeAll()
	h.applyCloseDeadline()
	<-drained
	h.mu.Lock()
	for _, cancel := range h.cancels {
		cancel()
	}
	h.mu.Unlock()
	h.tasks.Wait()
	h.watches.Wait()
	if h.stopReports != nil {
		h.stopReports()
	}
}

func (h *Handler) draining() bool { return h.drainStarted.Load() }

func (h *Handler) isClosed() bool { return h.closeDeadline.Load() != nil }

// wakeAll interrupts every connection and returns a channel that is closed when none remain.
func (h *Handler) wakeAll() <-chan struct{} {
	h.mu.Lock()
	defer h.mu.Unlock()
	for c := range h.conns {
		c.interrupt()
	}
	if h.drained == nil {
		h.drained = make(chan struct{})
	}
	drained := h.drained
	h.signalDrainedLocked()
	return drained
}

// applyCloseDeadline shortens the deadline of writes in progress. A conn is removed from
// h.conns before its response ends, so every output here is still valid.
func (h *Handler) applyCloseDeadline() {
	h.mu.Lock()
	defer h.mu.Unlock()
	for c := range h.conns {
		c.applyCloseDeadline()
	}
}

func (h *Handler) signalDrainedLocked() {
	if len(h.conns) == 0 && h.drained != nil {
		close(h.drained)
		h.drained = nil
	}
}

// addConn registers c, or returns false if the handler is closed or at its connection
// limit.
func (h *Handler) addConn(c *conn) bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.isClosed() || len(h.conns) >= h.config.MaxConnections {
		return false
	}
	h.conns[c] = struct{}{}
	c.budget = h.budget
	if id := c.grant.Identity; id != "" {
		if h.shares[id] == nil {
			h.shares[id] = newBudget(h.config.MaxReplayBytes/identityBytesDivisor, h.config.MaxReplays/identityReadsDivisor, h.budget)
			h.shares[id].spareSlots = h.spareReads
		}
		c.budget = h.shares[id]
	}
	c.budget.conns++
	return true
}

func (h *Handler) removeConn(c *conn) {
	h.mu.Lock()
	defer h.mu.Unlock()
	delete(h.conns, c)
	c.budget.conns--
	if c.budget.conns == 0 {
		delete(h.shares, c.grant.Identity)
	}
	h.signalDrainedLocked()
}

// startTask runs task in a goroutine until cancel or Close is called. If the handler is already
// closed, ok is false and cancel does nothing.
func (h *Handler) startTask(task func(ctx context.Context)) (cancel context.CancelFunc, ok bool) {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.startTaskLocked(task)
}

func (h *Handler) startTaskLocked(task func(ctx context.Context)) (cancel context.CancelFunc, ok bool) {
	if h.isClosed() {
		return func() {}, false
	}
	ctx, cancel := context.WithCancel(context.Background())
	h.lastTaskID++
	id := h.lastTaskID
	h.cancels[id] = cancel
	h.tasks.Go(func() {
		defer h.removeTask(id)
		task(ctx)
	})
	return cancel, true
}

func (h *Handler) removeTask(id uint64) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.cancels[id]()
	delete(h.cancels, id)
}

// serveRequest handles a request after CORS processing.
func (h *Handler) serveRequest(w http.ResponseWriter, r *http.Request) {
	header := w.Header()
	header.Set("Cache-Control", "no-store, no-transform")
	header.Set("X-Accel-Buffering", "no")
	header.Set("X-Content-Type-Options", "nosniff")
	// A signed URL is a credential and must not leak through the Referer header.
	header.Set("Referrer-Policy", "no-referrer")
	if path := r.URL.EscapedPath(); path != basePath && path != watchPath && !strings.HasPrefix(path, basePath+"/") {
		h.writeError(w, http.StatusNotFound, errorBody{Message: "not found: event streams are served at " + basePath + ", and watches at " + watchPath})
		return
	}
	switch r.Method {
	case http.MethodGet, http.MethodHead:
		h.serveGet(w, r)
	case http.MethodOptions:
		header.Set("Allow", allowedMethods)
		w.WriteHeader(http.StatusNoContent)
	default:
		header.Set("Allow", allowedMethods)
		h.writeError(w, http.StatusMethodNotAllowed, errorBody{Message: "method not allowed: use " + allowedMethods})
	}
}

const (
	allowedMethods = "GET, HEAD, OPTIONS"
	// maxIgnoredBodyBytes is as much as net/http discards for a handler that ignores the body.
	maxIgnoredBodyBytes = 256 << 10
)

func (h *Handler) serveGet(w http.ResponseWriter, r *http.Request) {
	// Wait for the body now, while the request holds no connection slot and cannot delay Close.
	if bodyDelaysResponse(r) {
		if _, err := io.Copy(io.Discard, http.MaxBytesReader(w, r.Body, maxIgnoredBodyBytes)); err != nil {
			h.writeError(w, http.StatusBadRequest, errorBody{Message: "request body is incomplete or too large; send no body"})
			return
		}
	}
	h.requests.Add(1)
	parse := parseRequest
	if r.URL.EscapedPath() == watchPath {
		parse = parseWatchRequest
	}
	req, err := parse(r, h.config.MaxStreams, h.config.Parameters)
	if invalid := asInvalidField(err); invalid != nil {
		// The message is not logged, because it can quote any part of the URL.
		h.newLogEntry(r, nil, "", clientlib.Stream{}).End(invalid.Reason, nil)
		h.writeError(w, http.StatusBadRequest, *invalid)
		return
	}
	if h.client == nil {
		h.newLogEntry(r, nil, "", clientlib.Stream{}).End(reasonUnavailable, nil)
		h.newConn(w, r, req, Grant{}).respondWithReconnect(reasonUnavailable)
		return
	}
	arrived := time.Now()
	grant, err := h.authorizeStreams(r, &req)
	if err == nil {
		err = grant.authorizeJoins(r, &req)
		if invalid := asInvalidField(err); invalid != nil {
			h.logRejection(r, &req, grant, err)
			h.writeError(w, http.StatusBadRequest, *invalid)
			return
		}
	}
	if err != nil {
		h.logRejection(r, &req, grant, err)
	}
	if rejection := (*Rejection)(nil); errors.As(err, &rejection) {
		h.writeRejection(w, r, rejection)
		return
	}
	c := h.newConn(w, r, req, grant)
	c.arrived = arrived
	if err == nil && r.Method == http.MethodGet {
		h.logInterruption(r, &req, grant.Subject)
		c.log = h.newRequestLog(r, grant.Subject, &req)
	}
	switch {
	case err != nil:
		h.logAuthorizeError(r, err)
		c.respondWithReconnect(reasonUnavailable)
	case r.Method == http.MethodHead:
		c.writeHeader()
	case h.config.Unavailable != nil && h.config.Unavailable():
		c.respondWithReconnect(reasonUnavailable)
	default:
		if !h.addConn(c) {
			reason := reasonLimitReached
			if h.draining() {
				reason = reasonDraining
			}
			c.respondWithReconnect(reason)
			return
		}
		c.serve(r)
	}
}

// authorizeStreams returns the grant for the streams that are not refused. With per_stream, it
// adds the forbidden streams to req.refusals. The grant always comes from one call for all the
// remaining streams, so it allows nothing that a request for just those streams would not.
func (h *Handler) authorizeStreams(r *http.Request, req *streamRequest) (Grant, error) {
	grant, err := h.authorize(r, req, req.remainingStreams())
	if !req.perStream || !isForbidden(err) {
		return grant, err
	}
	for i, stream := range req.streams {
		if req.refusals[i] != nil {
			continue
		}
		if _, err := h.authorize(r, req, []clientlib.Stream{stream}); isForbidden(err) {
			req.refusals[i] = err
		} else if err != nil {
			return Grant{}, err
		}
	}
	return h.authorize(r, req, req.remainingStreams())
}

func (req *streamRequest) remainingStreams() (streams []clientlib.Stream) {
	for i, stream := range req.streams {
		if req.refusals[i] == nil {
			streams = append(streams, stream)
		}
	}
	return streams
}

func isForbidden(err error) bool {
	rejection, ok := errors.AsType[*Rejection](err)
	return ok && rejection.Status != http.StatusUnauthorized
}

func (h *Handler) authorize(r *http.Request, req *streamRequest, streams []clientlib.Stream) (Grant, error) {
	if len(streams) == 0 {
		return Grant{}, nil
	}
	authorize := h.config.Authorize
	if req.watch {
		authorize = h.authorizeWatches
	}
	g, err := authorize(r, streams)
	if err == nil && !g.Expires.IsZero() && !time.Now().Before(g.Expires) {
		return g, &Rejection{Status: http.StatusUnauthorized, Reason: reasonTokenExpired, Message: "credential has expired", Subject: g.Subject}
	}
	return g, err
}

// Reject logs an authorization error and writes the matching error response. Use it in
// related endpoints that are not event streams, such as an endpoint that signs URLs. A
// *[Rejection] produces 401 or 403; any other error produces 503.
func (h *Handler) Reject(w http.ResponseWriter, r *http.Request, err error) {
	h.logRejection(r, nil, Grant{}, err)
	if rejection := (*Rejection)(nil); errors.As(err, &rejection) {
		h.writeRejection(w, r, rejection)
		return
	}
	h.logAuthorizeError(r, err)
	w.Header().Set("Retry-After", "1")
	h.writeError(w, http.StatusServiceUnavailable, errorBody{Message: "authorization is temporarily unavailable; retry later", Reason: reasonUnavailable})
}

func (h *Handler) logAuthorizeError(r *http.Request, err error) {
	h.logError(r.Context(), slog.LevelError, "SSE authorization failed", err)
}

// logError writes a rate-limited log record. Errors caused by a client disconnecting are
// ignored.
func (h *Handler) logError(ctx context.Context, level slog.Level, msg string, err error, args ...any) {
	if ctx.Err() == nil && !errors.Is(err, context.Canceled) {
		h.sampler.Log(ctx, h.config.Logger, level, msg, append(args, "error", err)...)
	}
}

func (h *Handler) writeRejection(w http.ResponseWriter, r *http.Request, rejection *Rejection) {
	body := errorBody{Message: rejection.Message, Reason: rejection.reason(), RetryIn: rejection.RetryIn.Milliseconds()}
	if rejection.Revoked {
		body.Metadata = backlog.RevokedMetadata(rejection.ReissueIn)
	}
	if rejection.Status == http.StatusUnauthorized {
		w.Header().Set("WWW-Authenticate", "Bearer")
	}
	level := slog.LevelWarn
	if body.Reason == reasonTokenExpired { // expiry is routine
		level = slog.LevelDebug
	}
	// Logging is rate-limited per key. Rejections that have a Cause get a separate key, so
	// that a flood of anonymous requests does not suppress log records about invalid
	// credentials.
	key := body.Reason
	err := error(rejection)
	if rejection.Cause != nil {
		key, err = key+" with cause", rejection.Cause
	}
	if ctx := r.Context(); ctx.Err() == nil && !errors.Is(err, context.Canceled) {
		h.sampler.LogKey(ctx, h.config.Logger, level, key, "SSE request rejected", "subject", rejection.Subject, "peer.address", r.RemoteAddr, "reason", body.Reason, "error", err)
	}
	h.writeError(w, rejection.status(), body)
}

// errorBody is the JSON body of an error response. It matches the HTTP API's errors.
type errorBody struct {
	// Code is the gRPC code in lower case.
	Code    string `json:"code"`
	Message string `json:"message"`
	Reason  string `json:"reason,omitempty"`
	Field   string `json:"field,omitempty"`
	RetryIn int64  `json:"retry_in_ms,omitempty"`
	// Metadata is set for a revoked credential.
	Metadata map[string]string `json:"metadata,omitempty"`
}

// asInvalidField returns the body for an error that blames a request field, or else nil.
func asInvalidField(err error) *errorBody {
	body := &errorBody{Code: codeByStatus[http.StatusBadRequest], Reason: clientlib.ReasonInvalidField}
	if e, ok := errors.AsType[*fieldError](err); ok {
		body.Field, body.Message = e.field, e.message
	} else if e, ok := errors.AsType[*clientlib.Error](err); ok && e.Reason == body.Reason {
		body.Field, body.Message = e.Field, e.Message
	} else {
		return nil
	}
	return body
}

// streamErrorBody describes the error that ended one stream.
func streamErrorBody(err error) errorBody {
	rejection, forbidden := errors.AsType[*Rejection](err)
	upstream, isUpstream := errors.AsType[*clientlib.Error](err)
	_, lacksMemory := errors.AsType[*livemap.MemoryError](err)
	switch invalid := asInvalidField(err); {
	case invalid != nil:
		return *invalid
	case forbidden: // clients recognize a permanent error by this reason, so it is not Rejection.Reason
		return errorBody{Code: codeByStatus[http.StatusForbidden], Reason: "PERMISSION_DENIED", Message: rejection.Message}
	case isUpstream && upstream.Reason == reasonLimitReached:
		return errorBody{Code: "resource_exhausted", Reason: reasonLimitReached, Message: upstream.Message}
	case errors.Is(err, errTooManyRelays), lacksMemory:
		return errorBody{Code: "resource_exhausted", Reason: reasonLimitReached, Message: err.Error()}
	default:
		return errorBody{Code: codeByStatus[http.StatusServiceUnavailable], Reason: reasonUnavailable, Message: "stream is temporarily unavailable; retry later"}
	}
}

// codeByStatus maps an HTTP status to errorBody.Code.
var codeByStatus = map[int]string{
	http.StatusBadRequest:         "invalid_argument",
	http.StatusUnauthorized:       "unauthenticated",
	http.StatusForbidden:          "permission_denied",
	http.StatusNotFound:           "unimplemented",
	http.StatusMethodNotAllowed:   "unimplemented",
	http.StatusServiceUnavailable: "unavailable",
}

// writeError sends an error response, after which EventSource does not reconnect.
func (h *Handler) writeError(w http.ResponseWriter, status int, body errorBody) {
	h.rejected.Add(1)
	body.Code = codeByStatus[status]
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(status)
	_, _ = w.Write(append(jsonLine(body), '\n'))
}

// preflightMaxAgeSeconds is the cache lifetime of a preflight response. Chromium caps it at
// two hours.
const preflightMaxAgeSeconds = 7200

// withCORS handles preflight requests and adds CORS headers to all responses, including
// errors. It panics if an origin is invalid.
func withCORS(allowedOrigins []string, next http.Handler) http.Handler {
	if err := CheckOrigins(allowedOrigins); err != nil {
		panic(err)
	}
	if len(allowedOrigins) == 0 { // rs/cors would treat an empty list as "allow all"
		return next
	}
	origins := make([]string, len(allowedOrigins))
	for i, origin := range allowedOrigins {
		origins[i], _ = weborigin.Normalize(origin)
	}
	return cors.New(cors.Options{
		AllowedOrigins: origins,
		AllowedMethods: []string{http.MethodGet, http.MethodHead},
		// Tracing libraries and frameworks such as htmx add their own headers to a page's requests.
		// Access depends on the origin and the credential, so any header is allowed.
		AllowedHeaders:   []string{"*"},
		AllowCredentials: !slices.Contains(allowedOrigins, "*"),
		MaxAge:           preflightMaxAgeSeconds,
	}).Handler(next)
}

// CheckOrigins validates a value for [Config.AllowedOrigins]. In particular it rejects
// overly broad wildcards such as "https://*.com".
func CheckOrigins(origins []string) error {
	for _, o := range origins {
		if _, valid := weborigin.Normalize(o); !valid {
			return fmt.Errorf("sse: invalid allowed origin %.300q: use the form https://app.example.com, https://*.example.com or *", o)
		}
	}
	return nil
}

// Stats holds a [Handler]'s metrics. The int and int64 fields are current values. The
// uint64 fields are totals since the handler was created.
//
// Experimental: this type may change in any release.
type Stats struct {
	// Connections is the number of open event streams.
	Connections int
	// Streams is the number of streams that have an upstream subscription.
	Streams int
	// RelayBytes is the size of all cached events.
	RelayBytes int64
	// ReplayBytes is the memory counted against [Config.MaxReplayBytes].
	ReplayBytes int64
	// Watches describes the watches and their shared copies.
	Watches livemap.Stats
	// Replays is the number of page reads in progress.
	Replays int
	// ReplaysWaiting is the number of page reads queued because of [Config.MaxReplays].
	ReplaysWaiting int
	// Requests counts event stream requests.
	Requests uint64
	// Rejected counts error responses.
	Rejected uint64
	// ToldToReconnect counts requests that were told to reconnect later.
	ToldToReconnect uint64
	// Frames and Bytes count the output to all connections.
	Frames, Bytes uint64
	// Pages counts replay page reads.
	Pages uint64
	// FellBehind counts the times that a client needed events that had already been evicted
	// from the cache.
	FellBehind uint64
	// Gaps counts the gap events sent.
	Gaps uint64
	// Slow counts clients disconnected by the write timeout or evicted to enforce
	// [Config.MaxReplayBytes].
	Slow uint64
}

// Stats returns the current metrics. It is cheap, but not an atomic snapshot.
//
// Experimental: this method may change in any release.
func (h *Handler) Stats() Stats {
	h.mu.Lock()
	connections, streams := len(h.conns), h.runningRelaysLocked()
	h.mu.Unlock()
	return Stats{
		Connections: connections, Streams: streams, Watches: h.watches.Stats(),
		RelayBytes: h.relayBytes.Load(), ReplayBytes: h.budget.used(),
		Replays: len(h.budget.readSlots), ReplaysWaiting: int(h.replaysWaiting.Load()),
		Requests: h.requests.Load(), Rejected: h.rejected.Load(), ToldToReconnect: h.toldToReconnect.Load(),
		Frames: h.frames.Load(), Bytes: h.bytes.Load(),
		Pages: h.pages.Load(), FellBehind: h.fellBehind.Load(), Gaps: h.gaps.Load(), Slow: h.slow.Load(),
	}
}

// SharedSubscriptions returns how many more subscriptions the handler's clients have than the
// handler has upstream. Add it to the server's number of subscriptions to count each client.
// The zero stream selects all streams.
//
// Experimental: this method may change in any release.
func (h *Handler) SharedSubscriptions(stream clientlib.Stream) int {
	h.mu.Lock()
	defer h.mu.Unlock()
	if stream == (clientlib.Stream{}) {
		return h.relayRefs - h.runningRelaysLocked()
	}
	shared := 0
	if r := h.relays[stream]; r != nil {
		shared = r.refs - 1
	}
	for r := range h.superseded {
		if r.stream == stream {
			shared += r.refs - 1
		}
	}
	return shared
}

// ConnContext returns an http.Server.ConnContext hook that closes a connection when sent
// data stays unacknowledged for timeout; 30 s is a good value. It has an effect only on
// TCP connections on Linux.
//
// With the hook, a client that silently loses its network is detected after at most the
// heartbeat interval plus the timeout. Without the hook, small writes keep succeeding while
// the kernel retransmits for about 15 minutes.
func ConnContext(timeout time.Duration) func(ctx context.Context, c net.Conn) context.Context {
	return func(ctx context.Context, c net.Conn) context.Context {
		if t, ok := withoutTLS(c).(*net.TCPConn); ok {
			setUserTimeout(t, timeout)
		}
		return ctx
	}
}
