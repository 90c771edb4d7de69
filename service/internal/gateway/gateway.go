// Package gateway serves Fanfare over HTTP: Server-Sent Events, JSON, Connect, gRPC-Web,
// health endpoints and the console.
package gateway

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"log"
	"log/slog"
	"math"
	"net"
	"net/http"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/net/netutil"
	"golang.org/x/sync/semaphore"
	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"
	"google.golang.org/grpc/test/bufconn"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/logsample"
	"github.com/fanfare-io/fanfare/clientlib"
	"github.com/fanfare-io/fanfare/clientlib/sse"
	"github.com/fanfare-io/fanfare/gen/openapi"
	"github.com/fanfare-io/fanfare/service"
	"github.com/fanfare-io/fanfare/service/auth"
	"github.com/fanfare-io/fanfare/service/internal/gateway/transcode"
	"github.com/fanfare-io/fanfare/service/internal/limits"
	"github.com/fanfare-io/fanfare/service/internal/presence"
)

// serverTimeouts protects the server from slow clients. Event streams and streaming RPCs
// replace the read and write timeouts with a deadline for each write.
type serverTimeouts struct {
	// header limits reading the request header.
	header time.Duration
	// read limits reading the whole request. It must allow a 4 MiB batch on a slow link.
	read time.Duration
	// write limits the time from the end of the request header to the end of the response,
	// which includes reading the request body.
	write time.Duration
	// idle limits the time between requests. It exceeds the keep-alive time of common
	// proxies, so that a proxy does not send a request on a connection that the server is
	// closing.
	idle time.Duration
	// shutdown limits how long Run waits for in-flight responses.
	shutdown time.Duration
}

const (
	maxHeaderBytes = 16 << 10
	// maxHTTP2Streams caps concurrent requests on one HTTP/2 connection.
	maxHTTP2Streams = 250
	// http2WindowBytes is the flow-control window of an HTTP/2 request. It limits how much of
	// the body is buffered before the handler reads it.
	http2WindowBytes = 64 << 10
	// maxHTTP2FrameBytes limits the size of incoming HTTP/2 frames. It is set to the lowest
	// value that HTTP/2 allows, because net/http allocates a buffer of a frame's declared
	// size before the payload arrives.
	maxHTTP2FrameBytes = 16 << 10
	// deadPeerTimeout is how long an HTTP/2 connection may be silent before it is
	// pinged, and how long sent TCP data may remain unacknowledged.
	deadPeerTimeout = 30 * time.Second
)

// Config configures a [Gateway]. The zero value serves without authentication.
type Config struct {
	// MaxConnections caps concurrent event streams and streaming RPCs. Zero means
	// DefaultMaxConnections.
	MaxConnections int
	// AllowedOrigins lists the origins that may make cross-origin requests, in the form
	// that weborigin.Normalize returns.
	AllowedOrigins []string
	// LoopbackOnly rejects requests whose Host or Origin is not a loopback name, which
	// protects an unauthenticated server from DNS rebinding. It has no effect unless
	// the listener is bound to a loopback address.
	LoopbackOnly bool
	// AllowForwarded serves requests that a proxy has forwarded from another machine, although
	// there is neither a Verifier nor a Signer.
	AllowForwarded bool
	// TLS enables HTTPS. Its NextProtos must include "h2" for HTTP/2. Nil means plaintext.
	TLS *tls.Config
	// Verifier verifies bearer tokens. Nil disables token authentication.
	Verifier *auth.Verifier
	// Revocations applies to tokens and signed URLs on an edge. AttachServer replaces it with the
	// server's. Nil revokes nothing.
	Revocations *auth.Revocations
	// Loops, if not nil, tracks the SSE relays. AttachServer replaces it with the backend's.
	Loops *backlog.Loops
	// Quotas limits the usage of each identity. Pass the same value to the gRPC service, so
	// that HTTP and gRPC calls count against the same quotas. Nil disables quotas.
	Quotas *limits.Quotas
	// Budgets limits the memory held for clients. Pass the same value to the gRPC service. Nil
	// means budgets for this gateway alone.
	Budgets *limits.Budgets
	// Rejections, if not nil, records the requests that exceed a limit.
	Rejections *limits.Recorder
	// Cookie names a cookie that may carry the token for event streams.
	Cookie string
	// Signer signs and verifies event stream URLs. Nil disables signed URLs.
	Signer *sse.Signer
	// Retry is the minimum reconnection delay sent to browsers. Zero means the default
	// of [sse.Config].
	Retry time.Duration
	// MaxAge limits the duration of event streams; see [sse.Config]. Zero means no limit.
	MaxAge time.Duration
	// MaxRelayBytes and MaxWatchBytes are as in [sse.Config].
	MaxRelayBytes, MaxWatchBytes int
	// Metrics, if not nil, serves /metrics without authentication, even while the gateway
	// is unavailable.
	Metrics http.Handler
	// Logger defaults to slog.Default().
	Logger *slog.Logger
	// SubscriptionLogger, if not nil, logs event streams; see [sse.Config].
	SubscriptionLogger *slog.Logger

	// timeouts overrides defaultTimeouts in tests.
	timeouts serverTimeouts
}

// DefaultMaxConnections is the default of [Config.MaxConnections].
const DefaultMaxConnections = 20_000

var defaultTimeouts = serverTimeouts{
	header: 5 * time.Second, read: 30 * time.Second, write: 30 * time.Second, idle: 90 * time.Second, shutdown: time.Second,
}

// Gateway serves HTTP/1.1 and HTTP/2. It starts before the store is opened and is the
// last component to stop, so that health probes always get a response.
//
// Call SetUnavailable, start Run, then call AttachServer or AttachEdge once. To shut down,
// call Drain, then Detach, then cancel Run.
type Gateway struct {
	config  Config
	server  *http.Server
	lis     net.Listener
	limiter *limits.ConnLimiter
	handler atomic.Pointer[http.Handler]

	// conns maps each open net.Conn to its *openConn.
	conns sync.Map

	// Set by AttachServer and AttachEdge.
	health   http.Handler
	events   *sse.Handler
	presence *presence.Holder
	// Set by AttachServer only.
	inProcessListener *bufconn.Listener
	conn              *grpc.ClientConn
	client            *clientlib.Client
	transcoder        *transcode.Handler
}

// New returns a gateway that serves on lis once Run is called.
func New(lis net.Listener, config Config) *Gateway {
	config.MaxConnections = cmp.Or(config.MaxConnections, DefaultMaxConnections)
	config.Logger = cmp.Or(config.Logger, slog.Default())
	config.Budgets = cmp.Or(config.Budgets, limits.NewBudgets(config.Rejections))
	config.timeouts = cmp.Or(config.timeouts, defaultTimeouts)
	maxStreams := config.MaxConnections
	timeouts := config.timeouts
	logger := config.Logger
	g := &Gateway{
		// Accept one connection beyond the limiter's capacity, because the limiter evicts an
		// idle connection only when a new connection arrives.
		lis: netutil.LimitListener(userTimeoutListener{lis}, maxStreams+reservedConns+1),
		limiter: limits.NewConnLimiter(limits.ConnConfig{
			MaxConns: maxStreams + reservedConns, MaxPins: maxStreams, Grace: evictionGrace,
			Rejections: config.Rejections, Limit: limitConns,
		}),
		config: config,
	}
	config.Rejections.Declare(limitUpstreamSubscriptions, limits.WatchMemory)
	if config.Verifier != nil || config.Signer != nil {
		g.lis = newAnonymousListener(g.lis, config.TLS != nil, config.Budgets, config.Rejections)
	}
	if config.TLS != nil {
		g.lis = tls.NewListener(g.lis, config.TLS)
	}
	var protocols http.Protocols
	protocols.SetHTTP1(true)
	protocols.SetHTTP2(true)
	protocols.SetUnencryptedHTTP2(true)
	g.server = &http.Server{
		Handler: withSecurityAndRecovery(withAnonymousLimits(func(response http.ResponseWriter, request *http.Request) {
			isRead := request.Method == http.MethodGet || request.Method == http.MethodHead
			if config.Metrics != nil && isRead && request.URL.Path == "/metrics" {
				if metered, ok := response.(*meteredRequest); ok {
					metered.charge() // a scrape waits before its first write, and never authenticates
				}
				config.Metrics.ServeHTTP(response, request)
				return
			}
			(*g.handler.Load()).ServeHTTP(response, g.withIdentityConnLimit(response, request))
		}), logger),
		Protocols: &protocols,
		HTTP2: &http.HTTP2Config{
			MaxConcurrentStreams: maxHTTP2Streams, SendPingTimeout: deadPeerTimeout, WriteByteTimeout: timeouts.write,
			MaxReadFrameSize: maxHTTP2FrameBytes, MaxReceiveBufferPerStream: http2WindowBytes,
			// The connection's flow-control window fits the windows of all its requests, so that an
			// unread body does not block the other requests.
			MaxReceiveBufferPerConnection: maxHTTP2Streams * http2WindowBytes,
		},
		ReadHeaderTimeout: timeouts.header,
		ReadTimeout:       timeouts.read,
		WriteTimeout:      timeouts.write,
		IdleTimeout:       -1, // see openConn.idleTimer
		MaxHeaderBytes:    maxHeaderBytes,
		ConnState:         g.onConnState,
		ConnContext: func(ctx context.Context, conn net.Conn) context.Context {
			return context.WithValue(ctx, connKey{}, conn)
		},
		ErrorLog: log.New(&errorLog{logger: logger}, "", 0),
	}
	if tcp, ok := lis.Addr().(*net.TCPAddr); config.LoopbackOnly && ok && tcp.IP.IsLoopback() {
		g.server.Handler = LoopbackOnly(g.server.Handler, originMatcher(config.AllowedOrigins),
			"require tokens with the --jwt-* flags, or pass --insecure-allow-remote and --http to serve anyone")
	}
	if config.Verifier == nil && config.Signer == nil && !config.AllowForwarded {
		g.server.Handler = refuseForwarded(g.server.Handler, logger)
	}
	g.setHandler(http.NotFoundHandler())
	return g
}

// userTimeoutListener sets the TCP user timeout, which detects clients that vanish
// without closing their connection. It must be the innermost wrapper, because the other
// listener wrappers hide the *net.TCPConn.
type userTimeoutListener struct{ net.Listener }

func (l userTimeoutListener) Accept() (net.Conn, error) {
	conn, err := l.Listener.Accept()
	if err == nil {
		// ConnContext sets the socket option as a side effect. The returned context is not needed.
		sse.ConnContext(deadPeerTimeout)(context.Background(), conn)
	}
	return conn, err
}

const (
	// evictionGrace is how long a connection is protected from eviction after its last
	// activity. It is long enough for a typical request, and short enough that a health
	// probe queued behind thousands of connections is accepted within a second.
	evictionGrace = 10 * time.Millisecond
	// reservedConns is the number of connections that streaming responses cannot occupy,
	// which leaves capacity for health probes.
	reservedConns = 64

	limitConns                 limits.Limit = "http_connections"
	limitUpstreamSubscriptions limits.Limit = "sse_upstream_subscriptions"
)

// openConn is the gateway's state for one connection.
type openConn struct {
	quota connQuota
	// idleTimer closes the connection after the idle timeout. It replaces http.Server.IdleTimeout,
	// whose timer net/http restarts when an HTTP/2 connection closes with requests in progress.
	// That timer keeps the closed connection's buffers in memory, where no limit counts them.
	idleTimer *time.Timer
}

// onConnState implements [http.Server.ConnState].
func (g *Gateway) onConnState(conn net.Conn, state http.ConnState) {
	switch state {
	case http.StateNew:
		g.limiter.Add(conn)
		g.conns.Store(conn, &openConn{idleTimer: time.AfterFunc(g.config.timeouts.idle, func() { _ = conn.Close() })})
	case http.StateActive:
		g.limiter.Touch(conn)
		if c, open := g.conns.Load(conn); open {
			c.(*openConn).idleTimer.Stop()
		}
	case http.StateIdle:
		g.limiter.Touch(conn)
		if c, open := g.conns.Load(conn); open {
			c.(*openConn).idleTimer.Reset(g.config.timeouts.idle)
		}
		if c := asMeteredConn(conn); c != nil && !c.authenticated.Load() {
			c.onIdle()
		}
	case http.StateHijacked: // still counts until the SSE handler reports StateClosed
	case http.StateClosed:
		g.limiter.Remove(conn)
		if c, open := g.conns.LoadAndDelete(conn); open {
			c.(*openConn).idleTimer.Stop()
			c.(*openConn).quota.close()
		}
	}
}

// connKey is the context key for a request's net.Conn.
type connKey struct{}

func requestConn(r *http.Request) net.Conn {
	conn, _ := r.Context().Value(connKey{}).(net.Conn)
	return conn
}

// acquireStreamingSlot takes one of the Config.MaxConnections slots for streaming
// responses and protects the request's connection from eviction.
func (g *Gateway) acquireStreamingSlot(r *http.Request) (release func(), err error) {
	if release, ok := g.limiter.Pin(requestConn(r)); ok {
		if request, ok := r.Context().Value(meteredRequestKey{}).(*meteredRequest); ok {
			request.lacksSlot.Store(false)
		}
		return release, nil
	}
	return nil, &transcode.LimitError{Limit: limitConns, Message: fmt.Sprintf(
		"HTTP streaming call limit reached (%d); retry later, or raise --http-max-connections on the server", g.config.MaxConnections)}
}

// acquireRPCStreamingSlot calls acquireStreamingSlot for a streaming RPC. When
// authentication is enabled, methods that need no token, such as the health service's
// Watch, take no slot. Otherwise anonymous clients could use up all the slots.
func (g *Gateway) acquireRPCStreamingSlot(r *http.Request, method transcode.Method) (release func(), err error) {
	if method.Public && g.config.Verifier != nil {
		return func() {}, nil
	}
	return g.acquireStreamingSlot(r)
}

// beginEventStream takes one streaming slot for an SSE response. The response delivers
// streamCount Fanfare streams, each of which counts toward the caller's subscription quota.
func (g *Gateway) beginEventStream(r *http.Request, caller limits.Caller, streamCount int) (end func(), err error) {
	var accounts []*limits.Account
	releaseQuota := func() {
		for _, account := range accounts {
			account.Release(limits.QuotaSubscriptions)
		}
	}
	defer func() {
		if err != nil {
			releaseQuota()
			transcode.RecordLimit(g.config.Rejections, r, caller, err)
		}
	}()
	for range streamCount {
		account, err := g.config.Quotas.Acquire(caller, limits.QuotaSubscriptions)
		if err != nil {
			return nil, err
		}
		accounts = append(accounts, account)
	}
	releaseSlot, err := g.acquireStreamingSlot(r)
	if err != nil {
		return nil, err
	}
	return func() {
		releaseSlot()
		releaseQuota()
	}, nil
}

func (g *Gateway) setHandler(h http.Handler) { g.handler.Store(&h) }

// Run serves until ctx is canceled. It then closes the listener, waits up to one second
// for in-flight responses and aborts the rest. It returns nil after a normal shutdown.
func (g *Gateway) Run(ctx context.Context) error {
	serveErr := make(chan error, 1)
	go func() { serveErr <- g.server.Serve(g.lis) }()
	select {
	case err := <-serveErr:
		return err
	case <-ctx.Done():
	}
	shutdownCtx, cancel := context.WithTimeout(context.WithoutCancel(ctx), g.config.timeouts.shutdown)
	defer cancel()
	err := g.server.Shutdown(shutdownCtx)
	if errors.Is(err, context.DeadlineExceeded) {
		err = g.server.Close()
	}
	<-serveErr //nolint:errcheck // always http.ErrServerClosed
	return err
}

const (
	maxMessageBytes = 16 << 20
	// inProcessBufferBytes is the buffer size of an in-process connection.
	inProcessBufferBytes = 256 << 10
	// drainTimeout limits how long Drain waits for event streams. Streams whose clients
	// have stopped reading are then aborted.
	drainTimeout    = 5 * time.Second
	drainingMessage = "server is shutting down"
)

// errDraining is returned for RPCs that arrive after the server has stopped accepting
// connections.
var errDraining = newDrainingError()

func newDrainingError() error {
	st := status.New(codes.Unavailable, drainingMessage+"; the request was not processed")
	statusWithDetails, err := st.WithDetails(
		&errdetails.ErrorInfo{Domain: service.ErrorDomain, Reason: clientlib.ReasonDraining},
		&errdetails.RetryInfo{RetryDelay: durationpb.New(time.Second)})
	if err != nil {
		return st.Err()
	}
	return statusWithDetails.Err()
}

// Backend describes the in-process Fanfare server to which the gateway forwards requests.
type Backend struct {
	Service *service.Server
	// Serve makes Service accept gRPC connections from a listener. It must not block.
	Serve func(net.Listener)
	// MaxFrameBytes is the store's payload limit.
	MaxFrameBytes int
	// MaxRelays caps the SSE handler's relays. A relay is one subscription to Service,
	// shared by all browsers that watch the same stream. Zero means the default of
	// [sse.Config].
	MaxRelays int
	// Loops is the server's tracker of background loops, or nil.
	Loops *backlog.Loops
}

// AttachServer starts serving event streams, RPCs and the console from backend.
func (g *Gateway) AttachServer(backend Backend) error {
	g.config.Revocations = backend.Service.Revocations()
	if g.config.Signer != nil {
		backend.Service.RequireRevocations()
	}
	g.config.Loops = backend.Loops
	g.inProcessListener = bufconn.Listen(inProcessBufferBytes)
	dial := func(ctx context.Context) (net.Conn, error) {
		conn, err := g.inProcessListener.DialContext(ctx)
		if err != nil && ctx.Err() == nil {
			err = errDraining // only a drain closes the listener
		}
		return conn, err
	}
	attached := false
	defer func() {
		if !attached {
			g.closeConnections()
		}
	}()
	var err error
	g.transcoder, err = transcode.New(transcode.Config{
		Dial: dial, Rules: openapi.Rules, Methods: transcodeMethods(), MaxFrameBytes: backend.MaxFrameBytes,
		AcquireStream: g.acquireRPCStreamingSlot, Quotas: g.config.Quotas, Rejections: g.config.Rejections, Logger: g.config.Logger,
		Budgets: g.config.Budgets,
		// These timeouts must expire before the HTTP server's write timeout, which would
		// truncate the response.
		UnaryTimeout: g.config.timeouts.write * 2 / 3, WriteTimeout: g.config.timeouts.write * 2 / 3,
		Authorize: func(r *http.Request) (limits.Caller, error) {
			identity, err := backend.Service.Authenticate(r.Context(), r.URL.Path, r.Header.Values("Authorization"))
			if err == nil {
				markAuthenticated(r, identity.QuotaOwner())
			}
			return identity.QuotaOwner(), err
		},
	})
	if err != nil {
		return err
	}
	g.conn, err = grpc.NewClient("passthrough:///in-process", append(clientlib.DialOptions(),
		grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) { return dial(ctx) }),
		grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(maxMessageBytes)))...)
	if err != nil {
		return err
	}
	options := []clientlib.Option{clientlib.WithSession()}
	if verifier := g.config.Verifier; verifier != nil {
		// The gateway authorizes browsers itself and subscribes with an internal token.
		options = append(options, clientlib.WithTokenSource(func(context.Context, bool) (string, error) { return verifier.InternalToken(), nil }))
	}
	g.client = clientlib.New(g.conn, options...)
	backend.Serve(g.inProcessListener)
	config := g.sseConfig()
	config.MaxRelays = backend.MaxRelays
	config.Unavailable = backend.Service.RefusesSubscriptions
	g.attach(g.client, config, backend.Service.Presence(), backend.Service.HTTPHandler(), backend.Service.Ready)
	backend.Service.CountSharedSubscriptions(func(stream backlog.StreamName) int { return g.events.SharedSubscriptions(clientlib.Stream(stream)) })
	attached = true
	return nil
}

func transcodeMethods() map[string]transcode.Method {
	methods := map[string]transcode.Method{}
	for name, m := range service.Methods() {
		methods[name] = transcode.Method{Public: m.Public, Streaming: m.Streaming, UnsafeToRetry: m.Publishes || m.EndsStream, GRPCOnly: m.GRPCOnly}
	}
	return methods
}

// AttachEdge makes the gateway an edge: a relay that uses client to subscribe to remote
// Fanfare servers and serves the frames as event streams. An edge serves no RPCs. The health
// handler serves /healthz and /livez and may call Stats, and ready must agree with it. The caller
// runs holder, and closes client after Detach.
func (g *Gateway) AttachEdge(client *clientlib.Client, holder *presence.Holder, health http.Handler, ready func() bool) {
	g.attach(client, g.sseConfig(), holder, health, ready)
}

func (g *Gateway) attach(client *clientlib.Client, config sse.Config, holder *presence.Holder, health http.Handler, ready func() bool) {
	access := &authorizer{verifier: g.config.Verifier, cookieName: g.config.Cookie, signer: g.config.Signer, revocations: g.config.Revocations}
	withQuota := func(r *http.Request, grant sse.Grant, caller limits.Caller, subscriptions int) sse.Grant {
		grant.Identity = caller.ID
		grant.Begin = func() (func(), error) { return g.beginEventStream(r, caller, subscriptions) }
		return grant
	}
	config.Authorize = func(r *http.Request, streams []clientlib.Stream) (sse.Grant, error) {
		grant, caller, identity, err := access.authorize(r, streams)
		grant.Presence = &joiner{gateway: g, request: r, caller: caller, identity: identity}
		return withQuota(r, grant, caller, len(streams)), err
	}
	config.AuthorizeWatch = func(r *http.Request, prefixes []clientlib.Prefix) (sse.Grant, error) {
		grant, caller, err := access.authorizeWatch(r, prefixes)
		return withQuota(r, grant, caller, len(prefixes)), err
	}
	config.OnWatchMemory = func(limit int64, identity string) {
		g.config.Rejections.Record(context.Background(), limits.WatchMemory, "value", limit, "identity", identity)
	}
	config.MaxConnections = math.MaxInt // beginEventStream enforces the limit
	config.ChecksRevocations = true
	config.Loops = g.config.Loops
	config.OnHijackedClose = func(conn net.Conn) { g.onConnState(conn, http.StateClosed) }
	config.OnMaxRelays = func(ctx context.Context, limit int) {
		g.config.Rejections.Record(ctx, limitUpstreamSubscriptions, "value", limit)
	}
	g.events = sse.New(client, config)
	g.health = health
	g.presence = holder
	routes := &router{
		health: health, events: g.events, transcoder: g.transcoder, access: access, origins: g.config.AllowedOrigins,
		quotas: g.config.Quotas, rejections: g.config.Rejections,
	}
	routes.snapshots = &snapshotHandler{routes: routes, store: holder.Store(), reads: semaphore.NewWeighted(maxSnapshotReads), logger: g.config.Logger}
	g.setHandler(closeUnlessReady(routes.handler(), ready))
}

func (g *Gateway) sseConfig() sse.Config {
	return sse.Config{
		AllowedOrigins: g.config.AllowedOrigins, Retry: g.config.Retry, MaxAge: g.config.MaxAge, MaxRelayBytes: g.config.MaxRelayBytes,
		MaxWatchBytes: g.config.MaxWatchBytes, Logger: g.config.Logger, SubscriptionLogger: g.config.SubscriptionLogger,
	}
}

// Stats returns the event stream counters of an attached gateway.
func (g *Gateway) Stats() sse.Stats { return g.events.Stats() }

// SetUnavailable makes the gateway reject requests with a retryable error that has the given
// reason (such as "STORE_UNAVAILABLE") and message. Requests for /healthz and /livez go to
// the health handler instead.
func (g *Gateway) SetUnavailable(health http.Handler, reason, message string) {
	handler := unavailableHandler(health, g.sseConfig(), transcode.Problem{Reason: reason, Message: message})
	g.setHandler(closeUnlessReady(handler, func() bool { return false }))
}

// Drain tells SSE clients to reconnect to another server, and waits up to five seconds for
// their event streams to end.
func (g *Gateway) Drain(ctx context.Context) {
	g.presence.Drain()
	if g.transcoder != nil {
		// Unlike grpc-go, the transcoder's HTTP/2 client keeps idle connections open
		// after a GOAWAY, which would delay the server's shutdown by a second.
		g.transcoder.Close()
	}
	ctx, cancel := context.WithTimeout(ctx, drainTimeout)
	defer cancel()
	g.events.Drain(ctx)
}

// Detach ends the remaining event streams and disconnects from the backend. Health
// endpoints are served until Run returns.
func (g *Gateway) Detach() {
	g.SetUnavailable(g.health, clientlib.ReasonDraining, drainingMessage)
	g.events.Close()
	if g.client != nil {
		_ = g.client.Close()
		g.closeConnections()
	}
}

// closeConnections closes the in-process connections. It is safe to call even if
// AttachServer failed before creating all of them.
func (g *Gateway) closeConnections() {
	if g.conn != nil {
		_ = g.conn.Close()
	}
	if g.transcoder != nil {
		g.transcoder.Close()
	}
	_ = g.inProcessListener.Close()
}

// errorLog receives the messages of http.Server, which has no other hook for failed TLS
// handshakes. It logs handshake failures as sampled warnings, and all other messages at
// debug level.
type errorLog struct {
	logger  *slog.Logger
	sampler logsample.Sampler
}

func (l *errorLog) Write(line []byte) (int, error) {
	text := strings.TrimSpace(string(line))
	details, isHandshakeError := strings.CutPrefix(text, "http: TLS handshake error from ")
	if isHandshakeError && strings.Contains(details, "tls: ") { // excludes plain network errors, which TCP health probes cause
		address, cause, _ := strings.Cut(details, ": ")
		l.sampler.Log(context.Background(), l.logger, slog.LevelWarn, "TLS handshake failed", "peer.address", address, "error", cause)
	} else {
		l.logger.Debug("HTTP server error", "error", text)
	}
	return len(line), nil
}
