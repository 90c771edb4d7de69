package clientlib

import (
	"cmp"
	"maps"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/balancer"
	"google.golang.org/grpc/balancer/endpointsharding"
	"google.golang.org/grpc/balancer/pickfirst"
	"google.golang.org/grpc/balancer/roundrobin"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/resolver"

	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
)

// BalancerName names the gRPC load-balancing policy that [DialOptions] selects, for use in
// a custom service config. The policy sends publishes to the connected replica whose
// address sorts first as text, and balances all other calls round-robin. Independent
// processes therefore publish through the same replica, which commits their frames in
// larger batches. Publishes avoid a replica for 30 s after it was unavailable, draining,
// overloaded or too slow.
//
// If a replica keeps closing the connection, the policy waits up to a minute before it
// reconnects. It does not wait if no other replica is connected.
const BalancerName = "fanfare_publish_affinity"

// replicaCooldown is how long publish calls avoid a replica after a failure.
const replicaCooldown = 30 * time.Second

// Bounds on the delay before reconnecting to a replica that keeps closing the connection.
const (
	minReconnectDelay = 100 * time.Millisecond
	maxReconnectDelay = time.Minute
)

// WithoutPublishAffinity balances publishes round-robin like all other calls. Pass it to
// [WithDialOptions] or append it to [DialOptions]. It helps only if one replica's CPU or
// network, rather than the database, limits publishing.
func WithoutPublishAffinity() grpc.DialOption { return withBalancer(roundrobin.Name) }

func withBalancer(name string) grpc.DialOption {
	return grpc.WithDefaultServiceConfig(`{"loadBalancingConfig": [{"` + name + `": {}}]}`)
}

func init() { balancer.Register(affinityBuilder{}) }

type affinityBuilder struct{}

func (affinityBuilder) Name() string { return BalancerName }

func (affinityBuilder) Build(cc balancer.ClientConn, options balancer.BuildOptions) balancer.Balancer {
	a := &affinity{ClientConn: cc, failedAt: map[string]time.Time{}, resolvedAt: time.Now()}
	return healthCheckBalancer{endpointsharding.NewBalancer(a, options, balancer.Get(pickfirst.Name).Build, endpointsharding.Options{DisableAutoReconnect: true})}
}

// healthCheckBalancer makes a balancer honor the healthCheckConfig of a service config.
type healthCheckBalancer struct{ balancer.Balancer }

func (b healthCheckBalancer) UpdateClientConnState(state balancer.ClientConnState) error {
	return b.Balancer.UpdateClientConnState(balancer.ClientConnState{ResolverState: pickfirst.EnableHealthListener(state.ResolverState)})
}

// affinity directs publishes to one preferred replica. It does so by wrapping the
// round-robin pickers of gRPC's endpointsharding balancer, which manages the connections.
type affinity struct {
	balancer.ClientConn

	mu    sync.Mutex // guards the fields below
	ready []readyReplica
	// failedAt holds the time of the latest failure of each address that is cooling down.
	failedAt   map[string]time.Time
	reconnects map[string]reconnectState
	resolvedAt time.Time // time of the latest request for a DNS lookup
}

// reconnectState holds the reconnect backoff for one address. A busy server closes
// unauthenticated connections. That includes a client's unused connections, because tokens
// are sent only with calls. By default gRPC would reconnect immediately, so a few hundred
// clients would flood the server with connections.
type reconnectState struct {
	idle      bool
	attemptAt time.Time     // time of the latest scheduled attempt
	delay     time.Duration // backoff before the following attempt
}

func (r *reconnectState) update(child endpointsharding.ChildState, anyReady bool) {
	wasIdle := r.idle
	r.idle = child.State.ConnectivityState == connectivity.Idle
	switch {
	case r.idle && !anyReady:
		child.ExitIdle()
	case r.idle && !wasIdle:
		if time.Since(r.attemptAt) > maxReconnectDelay {
			r.delay = 0
		}
		wait := r.delay - rand.N(r.delay/2+1)
		time.AfterFunc(wait, child.ExitIdle) // has no effect once the balancer is closed
		r.attemptAt, r.delay = time.Now().Add(wait), min(max(2*r.delay, minReconnectDelay), maxReconnectDelay)
	}
}

type readyReplica struct {
	affinity *affinity
	address  string
	picker   balancer.Picker
}

func (a *affinity) UpdateState(state balancer.State) {
	var ready []readyReplica
	reconnects := map[string]reconnectState{}
	a.mu.Lock()
	for _, child := range endpointsharding.ChildStatesFromPicker(state.Picker) {
		if len(child.Endpoint.Addresses) == 0 {
			continue
		}
		address := child.Endpoint.Addresses[0].Addr
		reconnect := a.reconnects[address]
		reconnect.update(child, state.ConnectivityState == connectivity.Ready)
		reconnects[address] = reconnect
		if child.State.ConnectivityState == connectivity.Ready {
			ready = append(ready, readyReplica{a, address, child.State.Picker})
		}
	}
	a.ready, a.reconnects = ready, reconnects
	a.mu.Unlock()
	state.Picker = &affinityPicker{affinity: a, roundRobin: state.Picker}
	a.ClientConn.UpdateState(state)
}

// preferred returns the replica for publishes, or false if none is connected. If all are
// cooling down, it returns the one that failed longest ago.
func (a *affinity) preferred() (readyReplica, bool) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if len(a.ready) == 0 {
		return readyReplica{}, false
	}
	// gRPC looks up a name only after a connection fails, so it would miss added replicas. Ask
	// rarely if there is no other replica to use, because a lookup delays the next one by 30 s.
	if age := time.Since(a.resolvedAt); age > 5*time.Minute || age > 30*time.Second && len(a.reconnects) > 1 {
		a.resolvedAt = time.Now()
		a.ResolveNow(resolver.ResolveNowOptions{})
	}
	maps.DeleteFunc(a.failedAt, func(_ string, t time.Time) bool { return time.Since(t) >= replicaCooldown })
	return slices.MinFunc(a.ready, func(x, y readyReplica) int {
		return cmp.Or(a.failedAt[x.address].Compare(a.failedAt[y.address]), cmp.Compare(x.address, y.address))
	}), true
}

// recordError starts the replica's cooldown if the publish that failed with e might have
// succeeded on another replica.
func (r readyReplica) recordError(e *Error) {
	unavailable := e.Code == codes.Unavailable && e.Reason != ReasonMaxCallAge
	if unavailable || e.mayHaveStored() && e.Code != codes.Canceled || e.Reason == ReasonPublishQueueFull {
		r.affinity.mu.Lock()
		defer r.affinity.mu.Unlock()
		r.affinity.failedAt[r.address] = time.Now()
	}
}

type affinityPicker struct {
	affinity   *affinity
	roundRobin balancer.Picker
}

func (p *affinityPicker) Pick(info balancer.PickInfo) (balancer.PickResult, error) {
	switch info.FullMethodName {
	case fanfarev1.FanfareService_Publish_FullMethodName,
		fanfarev1.FanfareService_PublishBatch_FullMethodName,
		fanfarev1.FanfareService_PublishPipeline_FullMethodName:
		if replica, ok := p.affinity.preferred(); ok {
			return replica.pick(info)
		}
	}
	return p.roundRobin.Pick(info)
}

func (r readyReplica) pick(info balancer.PickInfo) (balancer.PickResult, error) {
	if route, ok := info.Ctx.Value(routeKey{}).(*publishRoute); ok {
		route.replica.Store(&r)
	}
	result, err := r.picker.Pick(info) // gRPC's pick_first picker leaves Done nil, so it is safe to overwrite
	result.Done = func(done balancer.DoneInfo) {
		if done.Err != nil {
			r.recordError(toError(done.Err))
		}
	}
	return result, err
}

// publishRoute records which replica serves a Publisher's streaming RPC. The balancer
// cannot see errors inside a running RPC, or move the RPC to another replica. The Publisher
// therefore uses the route to report errors and to learn when to switch replicas. The picker
// finds the route in the RPC's context under routeKey. With any other balancer, the route's
// methods have no effect.
type publishRoute struct{ replica atomic.Pointer[readyReplica] }

type routeKey struct{}

func (p *publishRoute) recordError(e *Error) {
	if r := p.replica.Load(); r != nil {
		r.recordError(e)
	}
}

// isStale reports whether a new RPC would go to a different replica.
func (p *publishRoute) isStale() bool {
	r := p.replica.Load()
	if r == nil {
		return false
	}
	preferred, ok := r.affinity.preferred()
	return ok && preferred.address != r.address
}
