package clientlib

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/balancer"
	"google.golang.org/grpc/balancer/base"
	"google.golang.org/grpc/balancer/endpointsharding"
	"google.golang.org/grpc/balancer/pickfirst"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/resolver"

	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
)

// BalancerName names the gRPC load-balancing policy that [DialOptions] selects, for use in
// a custom service config. The policy sends publishes to the connected replica whose
// address sorts first as text, and balances all other calls round-robin. Independent
// processes therefore publish through the same replica, which commits their frames in
// larger batches.
//
// A replica is in cooldown for 30 s after it was unavailable, draining, overloaded or too
// slow. New calls avoid it, unless all connected replicas are in cooldown. Subscriptions and
// workers need this policy to leave a replica that has lost its database.
//
// If a replica keeps closing the connection, the policy waits up to a minute before it
// reconnects. It does not wait if no other replica is connected.
const BalancerName = "fanfare_publish_affinity"

// roundRobinBalancerName names the same policy without publish affinity.
const roundRobinBalancerName = "fanfare_round_robin"

// replicaCooldown is how long new calls avoid a replica after a failure.
const replicaCooldown = 30 * time.Second

// Bounds on the delay before reconnecting to a replica that keeps closing the connection.
const (
	minReconnectDelay = 100 * time.Millisecond
	maxReconnectDelay = time.Minute
)

// WithoutPublishAffinity balances publishes round-robin like all other calls. Pass it to
// [WithDialOptions] or append it to [DialOptions]. It helps only if one replica's CPU or
// network, rather than the database, limits publishing.
func WithoutPublishAffinity() grpc.DialOption { return withBalancer(roundRobinBalancerName) }

// balancerOption lets WithDialOptions recognize the option that selects a balancer.
type balancerOption struct{ grpc.DialOption }

func withBalancer(name string) grpc.DialOption {
	return balancerOption{grpc.WithDefaultServiceConfig(`{"loadBalancingConfig": [{"` + name + `": {}}]}`)}
}

func init() {
	balancer.Register(balancerBuilder{BalancerName})
	balancer.Register(balancerBuilder{roundRobinBalancerName})
}

type balancerBuilder struct{ name string }

func (b balancerBuilder) Name() string { return b.name }

func (b balancerBuilder) Build(cc balancer.ClientConn, options balancer.BuildOptions) balancer.Balancer {
	replicas := &replicaSet{
		ClientConn: cc, target: options.Target.Endpoint(), publishAffinity: b.name == BalancerName,
		failedAt: map[string]time.Time{}, resolvedAt: time.Now(), turn: rand.Uint(),
	}
	return healthCheckBalancer{endpointsharding.NewBalancer(replicas, options, balancer.Get(pickfirst.Name).Build, endpointsharding.Options{DisableAutoReconnect: true})}
}

// healthCheckBalancer makes a balancer honor the healthCheckConfig of a service config.
type healthCheckBalancer struct{ balancer.Balancer }

func (b healthCheckBalancer) UpdateClientConnState(state balancer.ClientConnState) error {
	return b.Balancer.UpdateClientConnState(balancer.ClientConnState{ResolverState: pickfirst.EnableHealthListener(state.ResolverState)})
}

// replicaSet chooses the replica for each call. It does so by replacing the pickers of gRPC's
// endpointsharding balancer, which manages the connections.
type replicaSet struct {
	balancer.ClientConn
	target          string
	publishAffinity bool

	mu    sync.Mutex      // guards the fields below
	ready []*readyReplica // sorted by address
	// failedAt holds the time of the latest failure of each address that is cooling down.
	failedAt   map[string]time.Time
	reconnects map[string]reconnectState
	resolvedAt time.Time // time of the latest request for a DNS lookup
	turn       uint      // counts round-robin picks
}

// reconnectState holds the reconnect backoff for one address. A busy server closes
// unauthenticated connections. That includes a client's unused connections, because tokens
// are sent only with calls. By default gRPC would reconnect immediately, so a few hundred
// clients would flood the server with connections.
type reconnectState struct {
	idle      bool
	exitIdle  func()
	attemptAt time.Time     // time of the latest scheduled attempt
	delay     time.Duration // backoff before the following attempt
}

func (r *reconnectState) update(child endpointsharding.ChildState, anyReady bool) {
	wasIdle := r.idle
	r.idle = child.State.ConnectivityState == connectivity.Idle
	r.exitIdle = child.ExitIdle
	switch {
	case r.idle && !anyReady:
		child.ExitIdle()
	case r.idle && !wasIdle:
		if time.Since(r.attemptAt) > maxReconnectDelay {
			r.delay = 0
		}
		wait := r.delay - rand.N(r.delay/2+1)
		time.AfterFunc(wait, child.ExitIdle) // has no effect once the balancer is closed
		r.attemptAt = time.Now().Add(wait)
		r.delay = min(max(2*r.delay, minReconnectDelay), maxReconnectDelay)
	}
}

type readyReplica struct {
	replicas *replicaSet
	address  string
	picker   balancer.Picker
}

func (s *replicaSet) UpdateState(state balancer.State) {
	children := endpointsharding.ChildStatesFromPicker(state.Picker)
	if len(children) == 0 {
		// The error of endpointsharding's own picker does not mention name resolution.
		state.Picker = base.NewErrPicker(fmt.Errorf("name resolution found no address for %s", s.target))
	}
	var ready []*readyReplica
	reconnects := map[string]reconnectState{}
	s.mu.Lock()
	for _, child := range children {
		if len(child.Endpoint.Addresses) == 0 {
			continue
		}
		address := child.Endpoint.Addresses[0].Addr
		reconnect := s.reconnects[address]
		reconnect.update(child, state.ConnectivityState == connectivity.Ready)
		reconnects[address] = reconnect
		if child.State.ConnectivityState == connectivity.Ready {
			ready = append(ready, &readyReplica{s, address, child.State.Picker})
		}
	}
	slices.SortFunc(ready, func(x, y *readyReplica) int { return cmp.Compare(x.address, y.address) })
	s.ready, s.reconnects = ready, reconnects
	s.mu.Unlock()
	state.Picker = &replicaPicker{replicas: s, fallback: state.Picker}
	s.ClientConn.UpdateState(state)
}

// reconnectAll ends the reconnect backoff of all replicas, because calls are about to move.
func (s *replicaSet) reconnectAll() {
	s.mu.Lock()
	defer s.mu.Unlock()
	for address, reconnect := range s.reconnects {
		if reconnect.idle {
			reconnect.exitIdle()
		}
		reconnect.delay = 0
		s.reconnects[address] = reconnect
	}
}

// refreshLocked ends expired cooldowns and asks for a DNS lookup if one is due.
func (s *replicaSet) refreshLocked() {
	maps.DeleteFunc(s.failedAt, func(_ string, t time.Time) bool { return time.Since(t) >= replicaCooldown })
	// gRPC looks up a name only after a connection fails, so it would miss added replicas. Ask
	// rarely if there is no other replica to use, because a lookup delays the next one by 30 s.
	if age := time.Since(s.resolvedAt); age > 5*time.Minute || age > 30*time.Second && len(s.reconnects) > 1 {
		s.resolvedAt = time.Now()
		s.ResolveNow(resolver.ResolveNowOptions{})
	}
}

// preferred returns the replica for publishes, or nil if none is connected. If all are
// cooling down, it returns the one that failed longest ago.
func (s *replicaSet) preferred() *readyReplica {
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.ready) == 0 {
		return nil
	}
	s.refreshLocked()
	return slices.MinFunc(s.ready, func(x, y *readyReplica) int { return s.failedAt[x.address].Compare(s.failedAt[y.address]) })
}

// next returns the replica at the address target if it is connected, and otherwise the next
// replica in round-robin order. It returns nil if none is connected.
func (s *replicaSet) next(target string) *readyReplica {
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.ready) == 0 {
		return nil
	}
	s.refreshLocked()
	if i := slices.IndexFunc(s.ready, func(r *readyReplica) bool { return r.address == target }); i >= 0 {
		return s.ready[i]
	}
	candidates := s.avoidCooldownLocked(s.ready)
	s.turn++
	return candidates[s.turn%uint(len(candidates))]
}

// randomOther returns the address of a connected replica other than the given ones, or false
// if there is none.
func (s *replicaSet) randomOther(addresses ...string) (string, bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.refreshLocked()
	others := slices.DeleteFunc(slices.Clone(s.ready), func(r *readyReplica) bool { return slices.Contains(addresses, r.address) })
	if len(others) == 0 {
		return "", false
	}
	candidates := s.avoidCooldownLocked(others)
	return candidates[rand.N(len(candidates))].address, true
}

// avoidCooldownLocked returns the replicas that are not cooling down, or all if there are none.
func (s *replicaSet) avoidCooldownLocked(replicas []*readyReplica) []*readyReplica {
	if len(s.failedAt) == 0 {
		return replicas
	}
	available := slices.DeleteFunc(slices.Clone(replicas), func(r *readyReplica) bool { return !s.failedAt[r.address].IsZero() })
	if len(available) == 0 {
		return replicas
	}
	return available
}

func (s *replicaSet) startCooldown(address string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.failedAt[address] = time.Now()
}

// recordError starts the replica's cooldown if the call that failed with e might have
// succeeded on another replica.
func (r *readyReplica) recordError(e *Error) {
	switch {
	case e.Reason == ReasonMaxCallAge:
		// The servers also end connections at this age, which is no reason to back off.
		r.replicas.reconnectAll()
	case e.Code == codes.Unavailable, e.mayHaveStored() && e.Code != codes.Canceled, e.Reason == ReasonPublishQueueFull, e.mayBeProxyRefusal():
		r.replicas.startCooldown(r.address)
	}
}

type replicaPicker struct {
	replicas *replicaSet
	// fallback makes calls wait or fail while no replica is connected.
	fallback balancer.Picker
}

func (p *replicaPicker) Pick(info balancer.PickInfo) (balancer.PickResult, error) {
	route := routeFromContext(info.Ctx)
	var replica *readyReplica
	switch {
	case p.replicas.publishAffinity && isPublish(info.FullMethodName):
		replica = p.replicas.preferred()
	case route != nil:
		replica = p.replicas.next(route.target)
	default:
		replica = p.replicas.next("")
	}
	if replica == nil {
		return p.fallback.Pick(info)
	}
	if route != nil {
		route.replica.Store(replica)
	}
	result, err := replica.picker.Pick(info) // gRPC's pick_first picker leaves Done nil, so it is safe to overwrite
	result.Done = func(done balancer.DoneInfo) {
		if done.Err == nil {
			return
		}
		switch e := toError(done.Err); {
		case e.Code == codes.Unavailable && !done.BytesSent:
			// The call may only have raced with a routine GOAWAY. gRPC repeats it.
		case e.mayBeProxyRefusal() && info.FullMethodName == grpc_health_v1.Health_Check_FullMethodName:
			// An embedded server or a proxy need not offer the health service.
		default:
			replica.recordError(e)
		}
	}
	return result, err
}

func isPublish(method string) bool {
	switch method {
	case fanfarev1.FanfareService_Publish_FullMethodName,
		fanfarev1.FanfareService_PublishBatch_FullMethodName,
		fanfarev1.FanfareService_PublishPipeline_FullMethodName:
		return true
	default:
		return false
	}
}

// route connects an RPC with the balancer, which can neither see errors inside a running RPC nor
// move it to another replica. The picker finds the route in the RPC's context, and records the
// replica that it chose. With any other balancer, a route has no effect.
type route struct {
	// target, if not empty, is the address of the replica to use if it is connected.
	target  string
	replica atomic.Pointer[readyReplica]
}

type routeKey struct{}

// attach returns the context for an RPC that uses the route.
func (r *route) attach(ctx context.Context) context.Context {
	return context.WithValue(ctx, routeKey{}, r)
}

// routeFromContext returns the route that is attached to ctx, or nil.
func routeFromContext(ctx context.Context) *route {
	r, _ := ctx.Value(routeKey{}).(*route)
	return r
}

func (r *route) reachedTarget() bool {
	replica := r.replica.Load()
	return replica != nil && replica.address == r.target
}

func (r *route) recordError(e *Error) {
	if replica := r.replica.Load(); replica != nil {
		replica.recordError(e)
	}
}

// isStale reports whether publish affinity would now choose a different replica.
func (r *route) isStale() bool {
	replica := r.replica.Load()
	if replica == nil || !replica.replicas.publishAffinity {
		return false
	}
	preferred := replica.replicas.preferred()
	return preferred != nil && preferred.address != replica.address
}
