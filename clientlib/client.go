package clientlib

import (
	"context"
	"errors"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/resolver"
	"google.golang.org/grpc/resolver/manual"

	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
)

// Client publishes and subscribes over one gRPC connection. It is safe for concurrent
// use.
type Client struct {
	config
	conn       grpc.ClientConnInterface
	stub       fanfarev1.FanfareServiceClient
	taskStub   fanfarev1.TaskServiceClient
	tokenCache tokenCache
	telemetry  telemetry
	session    *session // nil without WithSession

	// goroutines tracks the goroutines that Close waits for.
	goroutines sync.WaitGroup
	// closing is closed by Close, with mu held.
	closing chan struct{}

	mu sync.Mutex // guards the fields below
	// cancels holds the cancel function of each running goroutine that spawn started.
	cancels      map[uint64]context.CancelCauseFunc
	lastCancelID uint64
}

// New returns a client that uses conn, usually a *grpc.ClientConn from [Connect] or one
// created with [DialOptions]. The caller owns conn and closes it after the client.
func New(conn grpc.ClientConnInterface, options ...Option) *Client {
	c := &Client{
		config: newConfig(options), conn: conn, stub: fanfarev1.NewFanfareServiceClient(conn),
		taskStub: fanfarev1.NewTaskServiceClient(conn),
		closing:  make(chan struct{}), cancels: map[uint64]context.CancelCauseFunc{},
	}
	c.tokenCache, c.telemetry = newTokenCache(c.tokenSource), c.newTelemetry()
	if c.multiplexed {
		c.session = newSession(c)
	}
	return c
}

// Close stops the client's subscriptions, publishers, workers and session, and waits for their
// goroutines. Close each publisher before the client. Otherwise, frames that have not been
// acknowledged may or may not have been stored.
//
// Later calls to [Client.Publish] and [Client.PublishBatch] return [ErrClosed]. Calls in
// progress stop retrying, but Close does not wait for them. The connection stays open.
// Close is idempotent and always returns nil.
func (c *Client) Close() error {
	c.cancelAll()
	c.goroutines.Wait()
	return nil
}

func (c *Client) cancelAll() {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.isClosed() {
		return
	}
	close(c.closing)
	for _, cancel := range c.cancels {
		cancel(ErrClosed)
	}
}

func (c *Client) isClosed() bool {
	select {
	case <-c.closing:
		return true
	default:
		return false
	}
}

// spawn runs fn in a goroutine, or returns false if the client is closed. Close
// cancels the goroutine's context with ErrClosed and waits for fn to return.
func (c *Client) spawn(ctx context.Context, fn func(ctx context.Context)) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.isClosed() {
		return false
	}
	ctx, cancel := context.WithCancelCause(ctx)
	c.lastCancelID++
	id := c.lastCancelID
	c.cancels[id] = cancel
	c.goroutines.Go(func() {
		defer c.removeCancel(id)
		fn(ctx)
	})
	return true
}

func (c *Client) removeCancel(id uint64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.cancels[id](nil)
	delete(c.cancels, id)
}

// callWaitTimeout limits how long a streaming RPC waits for a free HTTP/2 stream.
const callWaitTimeout = 5 * time.Second

// isConnected reports whether the connection is known to be ready. Callers use it to
// detect the server's limit on HTTP/2 streams: if a call has not been sent although the
// connection is ready, grpc-go has queued the call until a stream is free.
func (c *Client) isConnected() bool {
	conn, ok := c.conn.(*grpc.ClientConn)
	return ok && conn.GetState() == connectivity.Ready
}

// openCall calls open, which starts a streaming RPC under ctx. If the RPC gets no
// HTTP/2 stream in time, openCall cancels ctx and returns ErrCallLimit.
func openCall[T any](ctx context.Context, cancel context.CancelCauseFunc, c *Client, open func() (T, error)) (T, error) {
	timer := time.AfterFunc(callWaitTimeout, func() {
		if c.isConnected() {
			cancel(ErrCallLimit)
		}
	})
	defer timer.Stop()
	call, err := open()
	switch {
	case err == nil:
		return call, nil
	case errors.Is(context.Cause(ctx), ErrCallLimit):
		return call, callLimitError()
	default:
		return call, recvError(ctx, err)
	}
}

func callLimitError() *Error {
	return &Error{Code: codes.Unavailable, Message: ErrCallLimit.Error(), cause: ErrCallLimit, unsent: true}
}

const (
	// keepaliveTime must exceed the server's minimum ping interval of 10 s.
	keepaliveTime    = 20 * time.Second
	keepaliveTimeout = 10 * time.Second
	// Fixed window sizes turn off grpc-go's dynamic flow control, which wastes server CPU.
	// With dynamic flow control, a client on a quiet connection sends a ping and a window
	// update after nearly every message.
	streamWindowBytes = 1 << 20
	connWindowBytes   = 16 << 20
)

// DialOptions returns the recommended options for a [Client]'s connection, without
// transport credentials:
//
//   - Keepalive pings detect a dead connection within 30 s. Servers disconnect clients
//     that ping more often than every 10 s.
//   - Publishes prefer one of the target's addresses, and other calls are balanced
//     round-robin; see [BalancerName] and [WithoutPublishAffinity].
//   - Flow-control windows are static, which saves server CPU. Each RPC receives at most
//     1 MiB per round trip; raise that with grpc.WithStaticStreamWindowSize.
//   - Reconnects back off from 100 ms to 5 s.
//
// Options appended to the result take precedence.
func DialOptions() []grpc.DialOption {
	return []grpc.DialOption{
		withBalancer(BalancerName),
		grpc.WithStaticStreamWindowSize(streamWindowBytes),
		grpc.WithStaticConnWindowSize(connWindowBytes),
		grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: keepaliveTime, Timeout: keepaliveTimeout, PermitWithoutStream: true}),
		grpc.WithConnectParams(grpc.ConnectParams{
			Backoff:           backoff.Config{BaseDelay: defaultMinBackoff, Multiplier: 1.6, Jitter: 0.5, MaxDelay: defaultMaxBackoff},
			MinConnectTimeout: 5 * time.Second,
		}),
	}
}

// Connect returns a connection that balances calls across the replicas at addresses
// (each HOST:PORT), skipping unavailable ones. It dials lazily with [DialOptions]
// followed by options, which must include transport credentials. The caller closes the
// connection.
//
// Each replica's TLS certificate must be valid for the host in its address. Each address
// counts as one replica. If one DNS name resolves to all replicas, pass that name and
// [DialOptions] to grpc.NewClient instead.
func Connect(addresses []string, options ...grpc.DialOption) (*grpc.ClientConn, error) {
	var replicas resolver.State
	for _, a := range addresses {
		replicas.Endpoints = append(replicas.Endpoints, resolver.Endpoint{Addresses: []resolver.Address{{Addr: a, ServerName: a}}})
	}
	staticResolver := manual.NewBuilderWithScheme("fanfare")
	staticResolver.InitialState(replicas)
	defaults := append(DialOptions(), grpc.WithResolvers(staticResolver))
	return grpc.NewClient("fanfare:///replicas", append(defaults, options...)...)
}
