package clientlib

import (
	"context"
	"math/rand/v2"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/health/grpc_health_v1"

	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
)

// A replica that has lost its database cannot tell its own fault from an outage of the database.
// In an outage, a call that left could not start again anywhere. Calls therefore leave a replica
// only when another one is known to be ready.
const (
	// stableService is the health service that is SERVING after 10 s of unbroken readiness.
	stableService = "stable"
	// The wait before each check of another replica starts at firstCheckDelay and doubles up to
	// maxCheckDelay. Jitter takes off up to a third.
	firstCheckDelay = 3 * time.Second
	maxCheckDelay   = 30 * time.Second
	checkTimeout    = 2 * time.Second
)

// movableCall is a Subscribe, Session or Work call that can leave its replica.
type movableCall struct {
	client *Client
	route  route
	cancel context.CancelCauseFunc
	// search is set while the replica is unhealthy. Only the call's receiving goroutine uses it.
	search *replicaSearch
}

// newMovableCall returns the state and the context for the next call. If the previous call left
// its replica, the new one goes to the replica that was found. cancel must end the call. The
// caller must call close when the call has ended.
func (r *retryPolicy) newMovableCall(ctx context.Context, cancel context.CancelCauseFunc) (context.Context, *movableCall) {
	call := &movableCall{client: r.client, route: route{target: r.resumeOn}, cancel: cancel}
	r.resumeOn = ""
	return call.route.attach(ctx), call
}

// setHealthy records what the replica has reported about its database connection.
func (c *movableCall) setHealthy(healthy bool) {
	switch {
	case healthy && c.search != nil:
		c.client.searches.leave(c.search, c)
		c.search = nil
	case !healthy && c.search == nil:
		c.search = c.client.searches.join(c)
	}
}

func (c *movableCall) close() { c.setHealthy(true) }

// replicaSearch looks for a ready replica on behalf of all the calls that a client has on one
// unhealthy replica.
type replicaSearch struct {
	unhealthy *readyReplica
	calls     map[*movableCall]struct{} // guarded by replicaSearches.mu
	stop      context.CancelFunc
}

// replicaSearches holds a client's running searches. The zero value is ready to use.
type replicaSearches struct {
	mu        sync.Mutex
	byAddress map[string]*replicaSearch
}

// join adds a call to the search for its replica, and starts that search if necessary. It returns
// nil if the connection does not use the balancer of [DialOptions].
func (s *replicaSearches) join(call *movableCall) *replicaSearch {
	replica := call.route.replica.Load()
	if replica == nil {
		return nil
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	search := s.byAddress[replica.address]
	if search == nil {
		ctx, stop := context.WithCancel(context.Background())
		search = &replicaSearch{unhealthy: replica, calls: map[*movableCall]struct{}{}, stop: stop}
		if s.byAddress == nil {
			s.byAddress = map[string]*replicaSearch{}
		}
		s.byAddress[replica.address] = search
		call.client.spawn(ctx, func(ctx context.Context) {
			if address, ok := call.client.findStableReplica(ctx, replica); ok {
				s.finish(search, address)
			}
		})
	}
	search.calls[call] = struct{}{}
	return search
}

// leave removes a call from a search, and stops the search if that was its last call.
func (s *replicaSearches) leave(search *replicaSearch, call *movableCall) {
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(search.calls, call)
	if len(search.calls) == 0 {
		s.removeLocked(search)
	}
}

// finish ends the calls of a search, so that they resume on the replica at address.
func (s *replicaSearches) finish(search *replicaSearch, address string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.removeLocked(search)
	for call := range search.calls {
		call.cancel(&Error{
			Code: codes.Unavailable, Reason: ReasonName(fanfarev1.ErrorReason_ERROR_REASON_NOT_LISTENING), resumeOn: address,
			Message: "replica " + search.unhealthy.address + " has lost its database connection; moving to " + address,
		})
	}
}

func (s *replicaSearches) removeLocked(search *replicaSearch) {
	search.stop()
	if s.byAddress[search.unhealthy.address] == search {
		delete(s.byAddress, search.unhealthy.address)
	}
}

// findStableReplica checks one other replica after each wait, until one is stable or ctx is done.
func (c *Client) findStableReplica(ctx context.Context, unhealthy *readyReplica) (address string, ok bool) {
	replicas := unhealthy.replicas
	for delay := firstCheckDelay; ; delay = min(2*delay, maxCheckDelay) {
		replicas.reconnectAll() // only connected replicas can be checked
		if !sleep(ctx, delay-rand.N(delay/3)) {
			return "", false
		}
		replicas.startCooldown(unhealthy.address)
		if address, ok := replicas.randomOther(unhealthy.address); ok && c.isStable(ctx, address) {
			return address, true
		}
	}
}

// isStable reports whether the replica at address is stable. Servers before 0.3.0 never are,
// because they do not know the service name.
func (c *Client) isStable(ctx context.Context, address string) bool {
	ctx, cancel := context.WithTimeout(ctx, checkTimeout)
	defer cancel()
	route := &route{target: address}
	response, err := grpc_health_v1.NewHealthClient(c.conn).Check(route.attach(ctx), &grpc_health_v1.HealthCheckRequest{Service: stableService})
	return err == nil && response.GetStatus() == grpc_health_v1.HealthCheckResponse_SERVING && route.reachedTarget()
}
