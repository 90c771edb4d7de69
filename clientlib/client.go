package clientlib

import (
	"context"
	"errors"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/connectivity"

	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
)

// Client publishes and subscribes over one gRPC connection. It is safe for concurrent
// use.
type Client struct {
	config
	conn       grpc.ClientConnInterface
	ownedConn  *grpc.ClientConn // nil unless Dial created conn
	stub       fanfarev1.FanfareServiceClient
	taskStub   fanfarev1.TaskServiceClient
	tokenCache tokenCache
	session    *session // nil without WithSession
	searches   replicaSearches
	groups     publishGroups

	reportHandlers reportHandlers

	// goroutines tracks the goroutines that Close waits for.
	goroutines sync.WaitGroup
	// closing is closed by Close, with mu held.
	closing chan struct{}

	mu sync.Mutex // guards the fields below
	// cancels holds the cancel function of each running goroutine that spawn started.
	cancels      map[uint64]context.CancelCauseFunc
	lastCancelID uint64
	// flushErrors holds the unread failures of the publishers that Close has stopped.
	flushErrors []error
}

// New returns a client that uses an existing connection, such as a failover.Conn or one
// created with [DialOptions]. The caller owns conn and closes it after the client. Most
// programs use [Dial] instead.
//
// New panics if given [WithTLS] or [WithDialOptions], which cannot change conn.
func New(conn grpc.ClientConnInterface, options ...Option) *Client {
	cfg := newConfig(append([]Option{withoutGroups}, options...))
	if len(cfg.dialOptions) > 0 {
		panic("clientlib: WithTLS and WithDialOptions apply only to Dial, not to New")
	}
	return newClient(conn, cfg)
}

func newClient(conn grpc.ClientConnInterface, cfg config) *Client {
	c := &Client{
		config: cfg, conn: conn, taskStub: fanfarev1.NewTaskServiceClient(halfClosingConn{conn}),
		closing: make(chan struct{}), cancels: map[uint64]context.CancelCauseFunc{},
	}
	c.stub = fanfarev1.NewFanfareServiceClient(reportingConn{halfClosingConn{conn}, &c.reportHandlers})
	c.tokenCache = newTokenCache(c.tokenSource, min(maxTokenWait, c.idleTimeout))
	c.tokenCache.fixed = c.fixedToken
	if c.multiplexed {
		c.session = newSession(c)
	}
	return c
}

// Close stops the client's subscriptions, workers and session, and waits until its publishers have
// stored their queued frames. It gives up on a publisher that gets no result for a whole
// [WithAttemptTimeout]. To give up sooner, cancel the context passed to [Client.NewPublisher].
//
// Close fails if a frame of a running publisher has failed and [Pending.Wait] has not been called
// for that error, as [Publisher.Close] does. It is idempotent.
//
// Later calls to [Client.Publish] and [Client.PublishBatch] return [ErrClosed]. Calls in
// progress stop retrying, but Close does not wait for them. Close closes the connection
// if [Dial] created it, which interrupts those calls.
func (c *Client) Close() error {
	c.cancelAll()
	c.goroutines.Wait()
	if c.ownedConn != nil {
		_ = c.ownedConn.Close() // fails only if it is already closed
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	return errors.Join(c.flushErrors...)
}

func (c *Client) recordFlushError(err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.flushErrors = append(c.flushErrors, err)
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
