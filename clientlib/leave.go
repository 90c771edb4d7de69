package clientlib

import (
	"context"
	"sync"
	"time"

	"github.com/cenkalti/backoff/v7"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/health/grpc_health_v1"

	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
)

// A replica that has lost its database cannot tell its own fault from an outage of the database.
// In an outage, a call that left could not start again anywhere. Calls therefore leave a replica
// only when it is not ready and another one is known to be.
const (
	// readyService is the health service for readiness. stableService is SERVING after 10 s of
	// unbroken readiness.
	readyService, stableService = "", "stable"
	// The wait before each check starts at firstCheckDelay and doubles up to maxCheckDelay. Each
	// wait varies by checkJitter, so the first is 2 to 3 s, and the longest 20 to 30 s.
	firstCheckDelay = 2500 * time.Millisecond
	maxCheckDelay   = 25 * time.Second
	checkJitter     = 0.2
	checkTimeout    = 2 * time.Second
	// slowResponse is how long a request may go unanswered before its replica is suspected. A
	// replica whose database has stopped responding takes up to a minute to fail the request.
	slowResponse = time.Second
)

// movableCall is an RPC that can leave its replica. It is safe for concurrent use.
type movableCall struct {
	client *Client
	route  route
	cancel context.CancelCauseFunc

	mu     sync.Mutex     // guards the fields below; lock it before replicaSearches.mu
	search *replicaSearch // set while the replica is suspected
	closed bool
}

// newMovableCall returns the context and the state for an RPC that cancel ends. target is the
// address of the replica to prefer, or empty. The caller must call close when the RPC has ended.
func (c *Client) newMovableCall(ctx context.Context, cancel context.CancelCauseFunc, target string) (context.Context, *movableCall) {
	call := &movableCall{client: c, route: route{target: target}, cancel: cancel}
	return call.route.attach(ctx), call
}

// suspect records a sign that the replica has lost its database.
func (c *movableCall) suspect() { c.setHealthy(false) }

// setHealthy records the latest sign of the replica's health.
func (c *movableCall) setHealthy(healthy bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	switch {
	case healthy:
		c.leaveSearchLocked()
	case c.search == nil && !c.closed:
		c.search = c.client.searches.join(c)
	}
}

func (c *movableCall) close() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.closed = true
	c.leaveSearchLocked()
}

func (c *movableCall) leaveSearchLocked() {
	if c.search != nil {
		c.client.searches.leave(c.search, c)
		c.search = nil
	}
}

// replicaSearch looks for a ready replica on behalf of all the calls that suspect one replica.
type replicaSearch struct {
	address string                    // of the suspected replica
	calls   map[*movableCall]struct{} // guarded by replicaSearches.mu
	stop    context.CancelFunc
}

// replicaSearches holds a client's running searches. The zero value is ready to use.
type replicaSearches struct {
	mu        sync.Mutex
	byAddress map[string]*replicaSearch
}

// join adds a call to the search for its replica, and starts that search if necessary. It returns
// nil if the call has no replica yet, or does not use the balancer of [DialOptions].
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
		search = &replicaSearch{address: replica.address, calls: map[*movableCall]struct{}{}, stop: stop}
		if s.byAddress == nil {
			s.byAddress = map[string]*replicaSearch{}
		}
		s.byAddress[replica.address] = search
		call.client.spawn(ctx, func(ctx context.Context) {
			if address, ok := call.client.findReplacement(ctx, replica); ok {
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
			Message: "replica " + search.address + " is not ready; moving to " + address,
		})
	}
}

func (s *replicaSearches) removeLocked(search *replicaSearch) {
	search.stop()
	if s.byAddress[search.address] == search {
		delete(s.byAddress, search.address)
	}
}

// findReplacement waits until the suspected replica is not ready while another one is stable, and
// returns that replica's address. It returns false when ctx is done.
func (c *Client) findReplacement(ctx context.Context, suspected *readyReplica) (address string, ok bool) {
	replicas := suspected.replicas
	delays := backoff.ExponentialBackOff{InitialInterval: firstCheckDelay, RandomizationFactor: checkJitter, Multiplier: 2, MaxInterval: maxCheckDelay}
	for sleep(ctx, delays.NextBackOff()) {
		other, ok := replicas.randomOther(suspected.address)
		if !ok {
			replicas.reconnectAll()
			continue
		}
		if c.isServing(ctx, suspected.address, readyService) || ctx.Err() != nil {
			delays.Reset() // a slow request must not delay the reaction to a later fault
			continue
		}
		replicas.startCooldown(suspected.address)
		if c.isServing(ctx, other, stableService) {
			return other, true
		}
	}
	return "", false
}

// isServing checks a health service of the replica at address.
func (c *Client) isServing(ctx context.Context, address, service string) bool {
	ctx, cancel := context.WithTimeout(ctx, checkTimeout)
	defer cancel()
	route := &route{target: address}
	response, err := grpc_health_v1.NewHealthClient(c.conn).Check(route.attach(ctx), &grpc_health_v1.HealthCheckRequest{Service: service})
	return err == nil && response.GetStatus() == grpc_health_v1.HealthCheckResponse_SERVING && route.reachedTarget()
}
