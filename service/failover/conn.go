package failover

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"

	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service"
)

// Conn is a gRPC client connection that sends calls to the hub (the Fanfare server that
// the processes on a host share) or to a local server inside this process. It is safe for
// concurrent use. Create one per process and share it.
type Conn struct {
	cfg Config
	// tokenGuard is nil if calls may carry tokens.
	tokenGuard *tokenGuard
	// goroutines tracks the goroutines that Close waits for.
	goroutines sync.WaitGroup
	// returnToHubSem is a semaphore that serializes ReturnToHub.
	returnToHubSem chan struct{}

	mu sync.Mutex // guards the fields below; never held while blocking
	// route is the server connection that receives new calls. Without a hub, it is nil
	// until the first call.
	route *route
	// routes holds the current route and the retired (replaced) routes that still have
	// calls in progress.
	routes map[*route]struct{}
	// since, reason and cause are reported by State.
	since  time.Time
	reason Reason
	cause  error
	// startup is the local server startup in progress, or nil.
	startup *startup
	backoff startBackoff
	closed  bool
}

var _ grpc.ClientConnInterface = (*Conn)(nil)

// New returns a Conn that connects on first use. It fails only if cfg, or the value of
// FANFARE_HUB that it defaults to, is invalid. The caller must call Close.
func New(cfg Config) (*Conn, error) {
	hubSource := "Config.Hub"
	if cfg.Hub == "" {
		hubSource = HubEnv
	}
	cfg = cfg.withDefaults()
	if err := cfg.validate(hubSource); err != nil {
		return nil, err
	}
	c := &Conn{cfg: cfg, returnToHubSem: make(chan struct{}, 1), routes: map[*route]struct{}{}, since: time.Now(), backoff: newStartBackoff()}
	if !cfg.HubOnly && !cfg.SendsOwnToken {
		c.tokenGuard = &tokenGuard{logger: cfg.Logger}
		c.cfg.DialOptions = slices.Concat(cfg.DialOptions, c.tokenGuard.dialOptions())
	}
	if cfg.Hub == NoHub {
		return c, nil
	}
	h, err := newHubConn(&c.cfg)
	if err != nil {
		return nil, err
	}
	c.setRouteLocked(c.newHubRoute(h)) // c is not shared yet
	return c, nil
}

func (c *Conn) newHubRoute(h *hubConn) *route {
	return newRoute(h.conn, h, func() { _ = h.conn.Close() })
}

// setRouteLocked sends new calls to r and makes Close wait until r has closed.
func (c *Conn) setRouteLocked(r *route) {
	c.route = r
	c.routes[r] = struct{}{}
	c.goroutines.Go(func() {
		<-r.closed
		c.mu.Lock()
		defer c.mu.Unlock()
		delete(c.routes, r)
	})
}

// State describes which server a Conn is using.
type State struct {
	// Hub is true if calls go to the hub. It does not imply that the hub is reachable.
	Hub bool
	// Since is the time of the last switch, or of New if there was none.
	Since time.Time
	// Reason and Err explain the failover. They are zero if the hub is in use or no hub
	// is configured.
	Reason Reason
	Err    error
}

// State returns the current state.
func (c *Conn) State() State {
	c.mu.Lock()
	defer c.mu.Unlock()
	return State{Hub: c.usesHubLocked(), Since: c.since, Reason: c.reason, Err: c.cause}
}

// UsesHub reports whether calls go to the hub.
func (c *Conn) UsesHub() bool { return c.State().Hub }

func (c *Conn) usesHubLocked() bool { return c.cfg.Hub != NoHub && c.route.hub != nil }

// Close cancels all calls, including unary calls still running on a previously used
// server. It then stops the local server and waits for it to exit, which takes at most
// about 3 s even if the database is unresponsive. Later calls fail with CANCELED. Close is
// idempotent and always returns nil.
func (c *Conn) Close() error {
	c.mu.Lock()
	c.closed = true
	routes := slices.Collect(maps.Keys(c.routes))
	s := c.startup
	c.mu.Unlock()
	if s != nil {
		s.cancel()
	}
	for _, r := range routes {
		r.retire(errClosed, true)
	}
	c.goroutines.Wait()
	return nil
}

var errClosed = errors.New("connection closed")

// Invoke implements grpc.ClientConnInterface.
func (c *Conn) Invoke(ctx context.Context, method string, args, reply any, opts ...grpc.CallOption) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	for retried := false; ; retried = true {
		call, err := c.startCall(ctx, cancel, true)
		if err != nil {
			return unsentError{err}
		}
		var server peer.Peer
		options := append([]grpc.CallOption{grpc.Peer(&server)}, c.callOptions(call.route, opts)...)
		err = call.route.conn.Invoke(ctx, method, args, reply, options...)
		// The hub can go away just after startCall found it connected. If grpc-go
		// recorded no peer address, the call was not sent, so it is safe to start it
		// again.
		if !retried && server.Addr == nil && c.canFailOver(call.route) && classify(err) == classConnectionLost {
			call.end()
			continue
		}
		err = c.handleError(ctx, call.route, err)
		call.end()
		if err != nil && server.Addr == nil {
			return unsentError{err}
		}
		return err
	}
}

// unsentError tells clientlib that a unary call reached no server, so it had no effect.
type unsentError struct{ error }

func (unsentError) Unsent()                      {}
func (e unsentError) Unwrap() error              { return e.error }
func (e unsentError) GRPCStatus() *status.Status { return status.Convert(e.error) }

// NewStream implements grpc.ClientConnInterface.
func (c *Conn) NewStream(ctx context.Context, desc *grpc.StreamDesc, method string, opts ...grpc.CallOption) (grpc.ClientStream, error) {
	ctx, cancel := context.WithCancelCause(ctx)
	call, err := c.startCall(ctx, cancel, false)
	if err != nil {
		cancel(nil)
		return nil, err
	}
	timer := c.ackTimerFor(call, method)
	// NewStream blocks while the connection is at the hub's concurrent call limit, so the
	// acknowledgment timeout must cover this wait too.
	timer.setWaiting(true)
	s, err := call.route.conn.NewStream(ctx, desc, method, c.callOptions(call.route, opts)...)
	timer.setWaiting(false)
	if err != nil {
		err = c.handleError(ctx, call.route, err)
		call.end()
		cancel(nil)
		return nil, err
	}
	return newStream(ctx, c, call, s, timer), nil
}

// ackTimerFor returns a timer that cancels the call if the hub does not acknowledge a
// subscription within AckTimeout. It returns nil if the call needs no such timeout.
func (c *Conn) ackTimerFor(call *call, method string) *ackTimer {
	if !c.canFailOver(call.route) {
		return nil
	}
	return newAckTimer(method, c.cfg.AckTimeout, func() { call.cancel(errNotAcknowledged) })
}

// callOptions disables WaitForReady for calls to the hub, because it would hide the
// failures that trigger a failover.
func (c *Conn) callOptions(r *route, opts []grpc.CallOption) []grpc.CallOption {
	if !c.canFailOver(r) {
		return opts
	}
	return append(opts[:len(opts):len(opts)], grpc.WaitForReady(false))
}

// canFailOver reports whether a failure of r triggers a failover.
func (c *Conn) canFailOver(r *route) bool { return r.hub != nil && !c.cfg.HubOnly }

// startCall registers a call on the current route, waiting for a failover if necessary.
func (c *Conn) startCall(ctx context.Context, cancel context.CancelCauseFunc, unary bool) (*call, error) {
	for {
		r, s, err := c.currentRoute()
		if err != nil {
			return nil, err
		}
		if s == nil && c.canFailOver(r) {
			if s, err = c.connectHub(ctx, r); err != nil {
				return nil, err
			}
		}
		if s != nil {
			if err := s.wait(ctx); err != nil {
				return nil, err
			}
			continue
		}
		if call := r.startCall(cancel, unary); call != nil {
			return call, nil
		}
	}
}

// currentRoute returns the current route and the local server startup in progress, if any.
func (c *Conn) currentRoute() (*route, *startup, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	switch {
	case c.closed:
		return nil, nil, status.Error(codes.Canceled, errClosed.Error())
	case c.startup == nil && c.route == nil:
		return nil, c.beginStartupLocked(nil, "", nil), nil
	default:
		return c.route, c.startup, nil
	}
}

// connectHub waits until the hub is connected or the route r has been replaced. If the hub
// is unreachable, it starts a failover and returns the startup to wait for.
func (c *Conn) connectHub(ctx context.Context, r *route) (*startup, error) {
	err := r.hub.connect(ctx)
	var permissionErr *permissionError
	switch {
	case err == nil, errors.Is(err, errHubConnClosed):
		return nil, nil
	case ctx.Err() != nil:
		return nil, status.FromContextError(ctx.Err()).Err()
	case errors.As(err, &permissionErr):
		return nil, status.Error(codes.PermissionDenied, permissionErr.Error())
	default:
		return c.failOver(r, Absent, err), nil
	}
}

// handleError starts a failover if a call's error requires one, and returns the error
// for the caller.
func (c *Conn) handleError(ctx context.Context, r *route, err error) error {
	if err == nil {
		return nil
	}
	cause := context.Cause(ctx)
	if cancelErr := cancellationStatus(cause); cancelErr != nil {
		if errors.Is(cause, errNotAcknowledged) {
			c.failOver(r, NotAcknowledged, errNotAcknowledged)
		}
		return cancelErr
	}
	if r.hub == nil || cause != nil {
		return err
	}
	switch classify(err) {
	case classDraining:
		r.hub.beginRestartWait()
	case classConnectionLost:
		if permissionErr := r.hub.permissionDenied(); permissionErr != nil {
			return status.Error(codes.PermissionDenied, permissionErr.Error())
		}
		if !r.hub.isRestarting() {
			c.failOver(r, Lost, errors.New(status.Convert(err).Message()))
		}
	case classEvicted:
		c.failOver(r, Evicted, errors.New(status.Convert(err).Message()))
	case classOther:
	}
	return err
}

// ReturnToHub switches back to the hub and waits until the local server has stopped.
// Streaming calls on the local server end with UNAVAILABLE so that their clients resume;
// unary calls may finish.
//
// It does nothing if the hub is already in use. If the hub is not configured, unreachable or
// not ready, it returns an error and the Conn stays on the local server.
func (c *Conn) ReturnToHub(ctx context.Context) error {
	if c.cfg.Hub == NoHub {
		return errors.New("return to the hub: no hub is configured")
	}
	select {
	case c.returnToHubSem <- struct{}{}:
		defer func() { <-c.returnToHubSem }()
	case <-ctx.Done():
		return ctx.Err()
	}
	if c.UsesHub() {
		return nil
	}
	h, err := c.connectReadyHub(ctx)
	if err != nil {
		return fmt.Errorf("return to the hub: %w", err)
	}
	previous, err := c.switchToHub(h)
	if err != nil {
		return err
	}
	c.cfg.Logger.Info("returned to the hub", "hub", c.cfg.Hub)
	previous.retire(errSwitched, false)
	select {
	case <-previous.closed:
		return nil
	case <-ctx.Done():
		return fmt.Errorf("returned to the hub, but local calls are still running: %w", ctx.Err())
	}
}

// connectReadyHub connects to the hub and verifies that it is ready.
func (c *Conn) connectReadyHub(ctx context.Context) (*hubConn, error) {
	h, err := newHubConn(&c.cfg)
	if err != nil {
		return nil, err
	}
	err = h.connect(ctx)
	if err == nil {
		err = checkReady(ctx, h, c.cfg.ConnectTimeout)
	}
	if err != nil {
		return nil, errors.Join(err, h.conn.Close())
	}
	return h, nil
}

func checkReady(ctx context.Context, h *hubConn, timeout time.Duration) error {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	response, err := grpc_health_v1.NewHealthClient(h.conn).Check(ctx, &grpc_health_v1.HealthCheckRequest{})
	switch {
	case err != nil:
		return fmt.Errorf("check hub readiness: %w", err)
	case response.GetStatus() != grpc_health_v1.HealthCheckResponse_SERVING:
		return fmt.Errorf("hub is not ready: status %s", response.GetStatus())
	default:
		return nil
	}
}

// switchToHub sends new calls to h and returns the previous route.
func (c *Conn) switchToHub(h *hubConn) (previous *route, err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.closed {
		return nil, errors.Join(errClosed, h.conn.Close())
	}
	if c.startup != nil {
		return nil, errors.Join(errors.New("local server is starting; try again"), h.conn.Close())
	}
	previous = c.route
	c.setRouteLocked(c.newHubRoute(h))
	c.since, c.reason, c.cause = time.Now(), "", nil
	return previous, nil
}

// Reason is the cause of a failover.
type Reason string

const (
	// Absent means that the Conn could not connect to the hub.
	Absent Reason = "absent"
	// Lost means that the connection to the hub broke.
	Lost Reason = "lost"
	// NotAcknowledged means that a subscription got no response within AckTimeout.
	NotAcknowledged Reason = "not acknowledged"
	// Evicted means that the hub ended a subscription for being too slow.
	Evicted Reason = "evicted"
)

var errNotAcknowledged = errors.New("timed out waiting for the hub to acknowledge a subscription")

// errorClass groups call errors by how they affect failover.
type errorClass int

const (
	classOther errorClass = iota
	classDraining
	classConnectionLost
	classEvicted
)

// classify classifies the error of a call to the hub. Server errors always carry a
// reason, so UNAVAILABLE without a reason comes from grpc-go and means a broken
// connection.
func classify(err error) errorClass {
	st, _ := status.FromError(err)
	for _, detail := range st.Details() {
		if info, ok := detail.(*errdetails.ErrorInfo); ok && info.GetDomain() == service.ErrorDomain {
			return classifyReason(info.GetReason())
		}
	}
	if st.Code() == codes.Unavailable {
		return classConnectionLost
	}
	return classOther
}

func classifyReason(reason string) errorClass {
	switch reason {
	case service.ReasonName(fanfarev1.ErrorReason_ERROR_REASON_DRAINING):
		return classDraining
	case service.ReasonName(fanfarev1.ErrorReason_ERROR_REASON_SLOW_SUBSCRIBER):
		return classEvicted
	default:
		return classOther
	}
}
