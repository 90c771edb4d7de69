package gateway

import (
	"context"
	"net"
	"net/http"
	"time"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"
	"google.golang.org/grpc/test/bufconn"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/fanfare-io/fanfare/clientlib"
	"github.com/fanfare-io/fanfare/clientlib/sse"
	"github.com/fanfare-io/fanfare/gen/openapi"
	"github.com/fanfare-io/fanfare/service"
	"github.com/fanfare-io/fanfare/service/gateway/transcode"
)

const (
	maxMessageBytes = 16 << 20
	// insideBytes is what a connection within the process holds on its way.
	insideBytes = 256 << 10
	// eventsGrace bounds how long event streams take to be told to go: one that is not
	// read is broken then.
	eventsGrace = 5 * time.Second
)

// errServerEnds is told to calls that come when the server takes none any more.
var errServerEnds = serverEnds()

func serverEnds() error {
	st := status.New(codes.Unavailable, messageServerEnd+"; nothing was sent to it")
	detailed, err := st.WithDetails(
		&errdetails.ErrorInfo{Domain: service.ErrorDomain, Reason: reasonServerEnd},
		&errdetails.RetryInfo{RetryDelay: durationpb.New(time.Second)})
	if err != nil {
		return st.Err()
	}
	return detailed.Err()
}

// Backend is a replica in the same process.
type Backend struct {
	Service *service.Server
	// Serve starts serving Service's gRPC server on a listener, in the background.
	Serve func(net.Listener)
	// MaxFrameBytes is the store's payload limit.
	MaxFrameBytes int
	// MaxRelays caps the subscriptions that event streams hold on Service. Zero means the
	// default of [sse.Config].
	MaxRelays int
}

// AttachServer starts serving event streams, RPCs and the console from backend.
func (s *Gateway) AttachServer(backend Backend) error {
	s.inside = bufconn.Listen(insideBytes)
	dial := func(ctx context.Context) (net.Conn, error) {
		conn, err := s.inside.DialContext(ctx)
		if err != nil && ctx.Err() == nil {
			err = errServerEnds // a drain closes it, and nothing else does before
		}
		return conn, err
	}
	opened := false
	defer func() {
		if !opened {
			s.closeConnections()
		}
	}()
	var err error
	s.calls, err = transcode.New(transcode.Config{
		Dial: dial, Rules: openapi.Rules, MaxFrameBytes: backend.MaxFrameBytes, Begin: s.hold, Logger: s.config.Logger,
		// Below the server's own times, which would cut an answer off.
		UnaryTimeout: s.config.timeouts.write * 2 / 3, WriteTimeout: s.config.timeouts.write * 2 / 3,
		Authorize: func(r *http.Request) error {
			return backend.Service.Authenticate(r.Context(), r.Header.Values("Authorization")...)
		},
	})
	if err != nil {
		return err
	}
	s.conn, err = grpc.NewClient("passthrough:///inside", append(clientlib.DialOptions(),
		grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) { return dial(ctx) }),
		grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(maxMessageBytes)))...)
	if err != nil {
		return err
	}
	options := []clientlib.Option{clientlib.WithSession()}
	if verifier := s.config.Verifier; verifier != nil {
		// The gateway authorizes browsers itself and subscribes with an internal token.
		options = append(options, clientlib.WithTokenSource(func(context.Context, bool) (string, error) { return verifier.Internal(), nil }))
	}
	s.client = clientlib.New(s.conn, options...)
	backend.Serve(s.inside)
	s.attach(s.client, backend.MaxRelays, backend.Service.HTTPHandler())
	opened = true
	return nil
}

// AttachEdge starts serving only event streams, from remote replicas. health serves
// /healthz and /livez and may call Stats. The caller closes client after Detach.
func (s *Gateway) AttachEdge(client *clientlib.Client, health http.Handler) {
	s.attach(client, 0, health)
}

func (s *Gateway) attach(client *clientlib.Client, maxRelays int, health http.Handler) {
	access := &webAccess{verifier: s.config.Verifier, cookie: s.config.Cookie, signer: s.config.Signer}
	config := s.sseConfig()
	config.Authorize, config.Begin, config.MaxConnections, config.MaxRelays = access.authorize, s.hold, s.places.limit, maxRelays
	s.events, s.health = sse.New(client, config), health
	routes := &webRoutes{health: health, events: s.events, calls: s.calls, access: access, origins: s.config.AllowedOrigins, console: s.calls != nil}
	s.answer(routes.handler())
}

func (s *Gateway) sseConfig() sse.Config {
	return sse.Config{AllowedOrigins: s.config.AllowedOrigins, Retry: s.config.Retry, Logger: s.config.Logger}
}

// Stats returns the event stream counters of an attached gateway.
func (s *Gateway) Stats() sse.Stats { return s.events.Stats() }

// SetUnavailable serves /healthz and /livez from health and rejects every other request
// as retryable, with the given error reason (such as "STORE_UNAVAILABLE") and message.
func (s *Gateway) SetUnavailable(health http.Handler, reason, message string) {
	s.answer(notReady(health, s.sseConfig(), transcode.Problem{Reason: reason, Message: message}))
}

// Drain asks all event streams to reconnect elsewhere and waits up to five seconds for
// them to end.
func (s *Gateway) Drain(ctx context.Context) {
	if s.calls != nil {
		// Unlike grpc-go, this client keeps idle connections open after a GOAWAY, which
		// would delay the server's shutdown by a second.
		s.calls.Close()
	}
	ctx, cancel := context.WithTimeout(ctx, eventsGrace)
	defer cancel()
	s.events.Drain(ctx)
}

// Detach ends the remaining event streams and disconnects from the backend. Health
// endpoints are served until Run returns.
func (s *Gateway) Detach() {
	s.SetUnavailable(s.health, reasonServerEnd, messageServerEnd)
	s.events.Close()
	if s.client != nil {
		_ = s.client.Close()
		s.closeConnections()
	}
}

// closeConnections closes what calls go by, as far as there is any.
func (s *Gateway) closeConnections() {
	if s.conn != nil {
		_ = s.conn.Close()
	}
	if s.calls != nil {
		s.calls.Close()
	}
	_ = s.inside.Close()
}
