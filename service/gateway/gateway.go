// Package gateway serves Fanfare over HTTP: Server-Sent Events, JSON, Connect, gRPC-Web,
// health endpoints and the console.
package gateway

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"net"
	"net/http"
	"sync/atomic"
	"time"

	"golang.org/x/net/netutil"
	"google.golang.org/grpc"
	"google.golang.org/grpc/test/bufconn"

	"github.com/fanfare-io/fanfare/clientlib"
	"github.com/fanfare-io/fanfare/clientlib/sse"
	"github.com/fanfare-io/fanfare/service/auth"
	"github.com/fanfare-io/fanfare/service/gateway/transcode"
)

// webTimeouts bound what a client may take its time for. Event streams and streaming
// calls replace all but the first by bounds of their own, for each write.
type webTimeouts struct {
	// header bounds the reading of a request's header: clients send it with the
	// connection.
	header time.Duration
	// read bounds the reading of a request, and write, from its header on, that and its
	// answer: a batch of 4 MiB has to pass a slow line.
	read, write time.Duration
	// idle lets go of clients that ask nothing more. It is longer than proxies keep
	// connections of theirs, so that none loses a request in the moment of an end.
	idle time.Duration
	// shutdown bounds the wait for answers under way at the end.
	shutdown time.Duration
}

const (
	maxWebHeaderBytes = 16 << 10
	// maxWebStreams bounds the requests of one connection over HTTP/2.
	maxWebStreams = 250
	// webDeadTime is after how long of silence a connection over HTTP/2 is asked whether
	// it is still there, and how long what was sent may stay unacknowledged.
	webDeadTime = 30 * time.Second
)

// Config configures a [Gateway]. The zero value serves without authentication.
type Config struct {
	// MaxConnections caps concurrent event streams and streaming RPCs. Zero means
	// DefaultMaxConnections.
	MaxConnections int
	// AllowedOrigins lists the origins that may make cross-origin requests. See
	// [sse.CheckOrigins] for the syntax.
	AllowedOrigins []string
	// LoopbackOnly rejects requests whose Host or Origin is not a loopback name, which
	// protects an unauthenticated server from DNS rebinding. It has no effect unless
	// the listener is bound to a loopback address.
	LoopbackOnly bool
	// Verifier verifies bearer tokens. Nil disables token authentication.
	Verifier *auth.Verifier
	// Cookie names a cookie that may carry the token for event streams.
	Cookie string
	// Signer signs and verifies event stream URLs. Nil disables signed URLs.
	Signer *sse.Signer
	// Retry is the minimum reconnection delay sent to browsers. Zero means the default
	// of [sse.Config].
	Retry time.Duration
	// Logger defaults to slog.Default().
	Logger *slog.Logger

	// timeouts overrides defaultTimeouts in tests.
	timeouts webTimeouts
}

// DefaultMaxConnections is the default of [Config.MaxConnections].
const DefaultMaxConnections = 20_000

var defaultTimeouts = webTimeouts{
	header: 5 * time.Second, read: 30 * time.Second, write: 30 * time.Second, idle: 90 * time.Second, shutdown: time.Second,
}

// Gateway serves HTTP/1.1 and cleartext HTTP/2. It runs from before the store is open
// until everything else has stopped, so that health probes always get a response.
//
// Call SetUnavailable, start Run, then call AttachServer or AttachEdge once. To shut down,
// call Drain, then Detach, then cancel Run.
type Gateway struct {
	config  Config
	server  *http.Server
	lis     net.Listener
	places  *webPlaces
	handler atomic.Pointer[http.Handler]

	// Set by AttachServer and AttachEdge.
	health http.Handler
	events *sse.Handler
	// Set by AttachServer only.
	inside *bufconn.Listener
	conn   *grpc.ClientConn
	client *clientlib.Client
	calls  *transcode.Handler
}

// New returns a gateway that serves on lis once Run is called.
func New(lis net.Listener, config Config) *Gateway {
	config.MaxConnections = cmp.Or(config.MaxConnections, DefaultMaxConnections)
	config.Logger = cmp.Or(config.Logger, slog.Default())
	config.timeouts = cmp.Or(config.timeouts, defaultTimeouts)
	connections, timeouts, logger := config.MaxConnections, config.timeouts, config.Logger
	w := &Gateway{
		// One more than there are places: that which takes one.
		lis:    netutil.LimitListener(lis, connections+webReserve+1),
		places: newWebPlaces(connections, webReserve),
		config: config,
	}
	var protocols http.Protocols
	protocols.SetHTTP1(true)
	protocols.SetUnencryptedHTTP2(true)
	w.server = &http.Server{
		Handler: guardedWeb(http.HandlerFunc(func(response http.ResponseWriter, request *http.Request) {
			(*w.handler.Load()).ServeHTTP(response, request)
		}), logger),
		Protocols:         &protocols,
		HTTP2:             &http.HTTP2Config{MaxConcurrentStreams: maxWebStreams, SendPingTimeout: webDeadTime, WriteByteTimeout: timeouts.write},
		ReadHeaderTimeout: timeouts.header,
		ReadTimeout:       timeouts.read,
		WriteTimeout:      timeouts.write,
		IdleTimeout:       timeouts.idle,
		MaxHeaderBytes:    maxWebHeaderBytes,
		ConnState:         w.places.changed,
		ConnContext: func(ctx context.Context, conn net.Conn) context.Context {
			return breakUnacknowledged(context.WithValue(ctx, webConn{}, conn), conn)
		},
		ErrorLog: slog.NewLogLogger(logger.Handler(), slog.LevelDebug),
	}
	if tcp, ok := lis.Addr().(*net.TCPAddr); config.LoopbackOnly && ok && tcp.IP.IsLoopback() {
		w.server.Handler = loopbackOnly(w.server.Handler, originMatcher(config.AllowedOrigins))
	}
	w.answer(http.NotFoundHandler())
	return w
}

// breakUnacknowledged finds browsers that lost their network without a word.
var breakUnacknowledged = sse.ConnContext(webDeadTime)

// webConn is the key of a request's connection in its context.
type webConn struct{}

// hold has the connection of a request keep its place for a stream.
func (w *Gateway) hold(r *http.Request) (release func(), ok bool) {
	conn, _ := r.Context().Value(webConn{}).(net.Conn)
	return w.places.hold(conn)
}

func (w *Gateway) answer(h http.Handler) { w.handler.Store(&h) }

// Run serves until ctx ends, then lets the answers under way out, and returns
// nil. It closes the socket. Streams have been told to go before, or are cut.
func (w *Gateway) Run(ctx context.Context) error {
	served := make(chan error, 1)
	go func() { served <- w.server.Serve(w.lis) }()
	select {
	case err := <-served:
		return err
	case <-ctx.Done():
	}
	ending, cancel := context.WithTimeout(context.WithoutCancel(ctx), w.config.timeouts.shutdown)
	defer cancel()
	err := w.server.Shutdown(ending)
	if errors.Is(err, context.DeadlineExceeded) {
		err = w.server.Close()
	}
	<-served
	return err
}
