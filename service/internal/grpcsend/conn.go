package grpcsend

import (
	"bufio"
	"context"
	"io"
	"net"
	"runtime"
	"sync"
	"sync/atomic"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"
	"google.golang.org/grpc/tap"
	"google.golang.org/protobuf/proto"
)

// MaxUnreadResponses is the number of unread unary responses that [Conn.LimitUnread]
// allows per identity on a connection. grpc-go buffers each one in full for as long as the
// client does not read.
const MaxUnreadResponses = 32

const (
	// The HTTP/2 receive windows have fixed sizes, because grpc-go's dynamic windows grow
	// to 16 MiB per stream and cost a ping round trip for nearly every request. A request
	// that is larger than the window can still be received. The drawback is lower
	// throughput: at a round-trip time of 100 ms, a PublishPipeline call is limited to 2.5
	// MB/s.
	streamWindow     = 256 << 10
	connectionWindow = 1 << 20
	// maxHandshakeBytes limits what a client sends during the TLS handshake. Without this
	// limit, crypto/tls would buffer a certificate chain of up to 256 KiB.
	maxHandshakeBytes = 32 << 10
)

// ErrNoConn is the INTERNAL status for a call that has no [Conn]. Serving such a call
// would bypass the per-connection memory limits.
var ErrNoConn = status.Error(codes.Internal,
	"server misconfigured: connection tracking is disabled; build the gRPC server with ServerOptions, and set Config.Credentials instead of grpc.Creds")

// ServerOptions returns the options that this package needs on a grpc.Server. Connections
// are secured with creds, except on Unix sockets and in-process listeners. If a later
// grpc.Creds option overrides these credentials, every call fails with [ErrNoConn].
func ServerOptions(creds credentials.TransportCredentials, limiter *Limiter) []grpc.ServerOption {
	return []grpc.ServerOption{
		grpc.Creds(trackingCredentials{creds, limiter}),
		grpc.MaxRecvMsgSize(limiter.config.MaxRequestBytes),
		grpc.RPCDecompressor(limiter.decompressor), //nolint:staticcheck // the replacement, encoding.RegisterCompressor, affects the whole process
		grpc.StaticStreamWindowSize(streamWindow),
		grpc.StaticConnWindowSize(connectionWindow),
		grpc.ReadBufferSize(0), // ServerHandshake adds a buffer
		grpc.WriteBufferSize(writeBufferBytes),
		grpc.InTapHandle(attachConn),
		grpc.ForceServerCodecV2(NewCodec()),
	}
}

// Conn holds the state shared by all calls on one client connection. It is safe for
// concurrent use.
type Conn struct {
	transport io.Closer
	closed    chan struct{}
	closeOnce sync.Once
	// writeProgress is incremented whenever grpc-go has written or dropped all of a call's pending
	// messages. If the counter advances, the client is still reading.
	writeProgress atomic.Uint64
	// unreadCalls counts calls that have finished but whose messages are still buffered,
	// because the client has not read them.
	unreadCalls   atomic.Int64
	responseSlots slots
	queue         writeQueue
}

// NewConn returns a Conn whose Close method closes transport. Servers built with
// [ServerOptions] create a Conn for each connection.
func NewConn(transport io.Closer) *Conn {
	return &Conn{transport: transport, closed: make(chan struct{}), responseSlots: slots{size: MaxUnreadResponses}}
}

// Close closes the connection, which ends all its calls.
func (c *Conn) Close() error {
	c.closeOnce.Do(func() { close(c.closed) })
	return c.transport.Close()
}

// Done returns a channel that is closed when the connection is closed.
func (c *Conn) Done() <-chan struct{} { return c.closed }

// LimitUnread waits for one of identity's [MaxUnreadResponses] slots, then runs a
// unary handler. It returns the response as a *[Message], which holds the slot until
// grpc-go has written or dropped the message. It returns an error if the handler fails or
// if ctx ends before a slot is free. It calls retain when the handler has succeeded, and
// retain's result when the response no longer holds the slot.
func (c *Conn) LimitUnread(ctx context.Context, identity string, req any, handler grpc.UnaryHandler, retain func() (release func())) (message any, err error) {
	releaseSlot, err := c.responseSlots.acquire(ctx, identity)
	if err != nil {
		return nil, err
	}
	defer func() {
		if message == nil { // the handler failed or panicked
			releaseSlot()
		}
	}()
	response, err := handler(ctx, req)
	if err != nil {
		return nil, err
	}
	releaseRetained := retain()
	release := sync.OnceFunc(func() {
		releaseSlot()
		releaseRetained()
	})
	tracker := NewTracker(c)
	tracker.onWritesDone.Store(&release)
	// grpc-go may drop the message without freeing it, and an outer interceptor may
	// discard the message before it is encoded. To avoid leaking the slot in those cases,
	// also release the slot when the tracker is garbage collected.
	runtime.AddCleanup(tracker, (*trackerState).notify, tracker.trackerState)
	return &Message{Proto: response.(proto.Message), Tracker: tracker}, nil
}

type connKey struct{}

// NewContext returns a copy of ctx that carries c.
func NewContext(ctx context.Context, c *Conn) context.Context {
	return context.WithValue(ctx, connKey{}, c)
}

// FromContext returns the connection of a call, or [ErrNoConn].
func FromContext(ctx context.Context) (*Conn, error) {
	c, ok := ctx.Value(connKey{}).(*Conn)
	if !ok {
		return nil, ErrNoConn
	}
	return c, nil
}

// trackingCredentials creates a Conn for each connection. The handshake is the only hook
// in grpc-go that both sees the net.Conn and can pass a value to the connection's calls.
type trackingCredentials struct {
	credentials.TransportCredentials
	limiter *Limiter
}

func (c trackingCredentials) ServerHandshake(raw net.Conn) (net.Conn, credentials.AuthInfo, error) {
	creds := c.TransportCredentials
	if raw.LocalAddr().Network() == "unix" || isInProcess(raw) {
		creds = insecure.NewCredentials()
	} else if err := c.limiter.anonymousConns.WaitHandshake(raw); err != nil {
		return nil, nil, err
	}
	handshakeConn := &readerConn{raw, io.LimitReader(raw, maxHandshakeBytes)}
	transport, info, err := creds.ServerHandshake(handshakeConn)
	if err != nil {
		c.limiter.anonymousConns.Remove(raw)
		return nil, nil, err
	}
	handshakeConn.reader = raw
	if isInProcess(raw) {
		transport = &readerConn{transport, bufio.NewReaderSize(transport, readBufferBytes)}
	} else {
		c.limiter.anonymousConns.Touch(raw)
		transport = newMeteredConn(c.limiter, raw, transport)
	}
	conn := NewConn(transport)
	return &trackedConn{transport, conn}, connAuthInfo{info, conn}, nil
}

func (c trackingCredentials) Clone() credentials.TransportCredentials {
	return trackingCredentials{c.TransportCredentials.Clone(), c.limiter}
}

// trackedConn notifies a Conn when grpc-go closes the connection.
type trackedConn struct {
	net.Conn
	conn *Conn
}

func (c *trackedConn) Close() error { return c.conn.Close() }

// connAuthInfo carries a Conn from the handshake to attachConn.
type connAuthInfo struct {
	credentials.AuthInfo
	conn *Conn
}

// attachConn moves the Conn into the call's context and restores the original AuthInfo,
// so that interceptors and handlers can type-assert it to credentials.TLSInfo.
func attachConn(ctx context.Context, request *tap.Info) (context.Context, error) {
	if p, ok := peer.FromContext(ctx); ok {
		if info, ok := p.AuthInfo.(connAuthInfo); ok {
			peerCopy := *p // p is shared by all calls on the connection
			peerCopy.AuthInfo = info.AuthInfo
			if metered, ok := info.conn.transport.(*meteredConn); ok {
				ctx = context.WithValue(ctx, callKey{}, metered.newCall(request))
			}
			return NewContext(peer.NewContext(ctx, &peerCopy), info.conn), nil
		}
	}
	return ctx, ErrNoConn
}
