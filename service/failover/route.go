package failover

import (
	"context"
	"sync"

	"google.golang.org/grpc"
)

// route is a connection to the hub (the host's shared server) or to an in-process server.
// It tracks the calls in progress on that connection. Every switch between servers retires
// the old route and creates a new one. A retired route closes when its last call ends.
type route struct {
	conn *grpc.ClientConn
	// hub is nil for an in-process server.
	hub *hubConn
	// release closes the connection and stops the in-process server, if any.
	release func()
	// closed is closed when release has returned.
	closed chan struct{}

	mu sync.Mutex // guards the fields below; never held while blocking
	// retired is set once the route accepts no new calls.
	retired bool
	calls   map[*call]struct{}
}

// call is an RPC in progress.
type call struct {
	route  *route
	cancel context.CancelCauseFunc
	unary  bool
}

func newRoute(conn *grpc.ClientConn, hub *hubConn, release func()) *route {
	return &route{conn: conn, hub: hub, release: release, closed: make(chan struct{}), calls: map[*call]struct{}{}}
}

// startCall registers a call. It returns nil if the route is retired.
func (r *route) startCall(cancel context.CancelCauseFunc, unary bool) *call {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.retired {
		return nil
	}
	c := &call{route: r, cancel: cancel, unary: unary}
	r.calls[c] = struct{}{}
	return c
}

// end unregisters the call. It is idempotent.
func (c *call) end() {
	r := c.route
	r.mu.Lock()
	_, wasRegistered := r.calls[c]
	delete(r.calls, c)
	shouldClose := wasRegistered && r.retired && len(r.calls) == 0
	r.mu.Unlock()
	if shouldClose {
		r.closeAsync()
	}
}

// retire rejects new calls and cancels the streaming calls. Unary calls may finish
// unless force is set. retire does not wait for calls to end. It may be called again with
// force set to cancel the remaining unary calls.
func (r *route) retire(cause error, force bool) {
	r.mu.Lock()
	newlyRetired := !r.retired
	r.retired = true
	var toCancel []*call
	for c := range r.calls {
		if force || !c.unary {
			toCancel = append(toCancel, c)
		}
	}
	shouldClose := newlyRetired && len(r.calls) == 0
	r.mu.Unlock()
	for _, c := range toCancel {
		c.cancel(cause)
	}
	if shouldClose {
		r.closeAsync()
	}
}

// closeAsync closes the route and is called exactly once. It uses a new goroutine because
// r.release may wait for the RPC that is calling closeAsync.
func (r *route) closeAsync() {
	go func() {
		defer close(r.closed)
		r.release()
	}()
}
