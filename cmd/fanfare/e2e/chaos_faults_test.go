//go:build e2e

package e2e

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"
	"google.golang.org/protobuf/types/known/fieldmaskpb"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/servicetest"
)

// faultKind describes one kind of fault.
type faultKind struct {
	name string
	// The duration range is zero for instantaneous faults.
	minDuration, maxDuration time.Duration
	inject                   func(c *chaosRun, f chaosFault) error
	// resources lists the shared resources that the fault needs exclusively.
	resources []string
	// replicaResources lists the parts of the targeted replica, such as its connection
	// pool, that the fault needs exclusively.
	replicaResources []string
}

// Resource names. Two faults that need the same resource never run at the same time.
const (
	resourceDatabase = "server"
	resourceProcess  = "process"
	resourcePool     = "pool"
	resourceListener = "listen"
	resourceClients  = "clients"
)

// chaosFault is one scheduled fault.
type chaosFault struct {
	kind faultKind
	// offset is the fault's start time, relative to the start of the round.
	offset   time.Duration
	replica  int
	duration time.Duration
	// random is a random number that selects the fault's target or variant.
	random uint64
}

func (f chaosFault) String() string {
	return fmt.Sprintf("%s at %s, replica %d, for %s", f.kind.name, f.offset.Round(time.Millisecond), f.replica, f.duration.Round(time.Millisecond))
}

// chaosRound is one round of a chaos test run, and has two phases. In the
// first phase, faults of every kind overlap. The second phase, called the isolation
// window, injects only faults that target one stream or subscriber. All other streams and
// subscribers must be unaffected.
type chaosRound struct {
	faults          []chaosFault
	isolationFaults []chaosFault
	isolationTime   time.Duration
}

const (
	chaosRoundLength = time.Minute
	isolationWindow  = 9 * time.Second
	// recoveryTime is the typical time from the last fault to full recovery.
	recoveryTime = 6 * time.Second
)

// planChaos returns a schedule that depends only on seed and length. Actual timing
// varies, because each fault waits until its resources are free, and each isolation
// window waits until the replicas have recovered.
func planChaos(seed uint64, length time.Duration) []chaosRound {
	rng := rand.New(rand.NewPCG(seed, 0))
	rounds := make([]chaosRound, max(1, int(length/chaosRoundLength)))
	roundLength := length / time.Duration(len(rounds))
	for i := range rounds {
		rounds[i] = planRound(rng, max(roundLength-isolationWindow-recoveryTime, 5*time.Second))
	}
	return rounds
}

// planRound schedules each kind of fault once, at a random offset within length.
func planRound(rng *rand.Rand, length time.Duration) chaosRound {
	r := chaosRound{isolationTime: isolationWindow}
	kinds := faultKinds()
	rng.Shuffle(len(kinds), func(i, j int) { kinds[i], kinds[j] = kinds[j], kinds[i] })
	for _, kind := range kinds {
		f := planFault(rng, kind, length)
		// Cap the duration, so that a long fault does not make a short run last longer
		// than requested.
		f.duration = min(f.duration, length/5)
		r.faults = append(r.faults, f)
	}
	slices.SortStableFunc(r.faults, func(a, b chaosFault) int { return int(a.offset - b.offset) })
	for _, kind := range isolationFaultKinds() {
		f := planFault(rng, kind, 1)
		f.offset, f.duration = 0, isolationWindow
		r.isolationFaults = append(r.isolationFaults, f)
	}
	return r
}

func planFault(rng *rand.Rand, kind faultKind, maxOffset time.Duration) chaosFault {
	f := chaosFault{kind: kind, replica: rng.IntN(2), random: rng.Uint64(), offset: time.Duration(rng.Int64N(int64(maxOffset)))}
	f.duration = kind.minDuration
	if kind.maxDuration > kind.minDuration {
		f.duration += time.Duration(rng.Int64N(int64(kind.maxDuration - kind.minDuration)))
	}
	return f
}

func TestPlanChaos(t *testing.T) {
	plan := func(seed uint64) string { return fmt.Sprint(planChaos(seed, 10*time.Minute)) }
	first := plan(5)
	require.Equal(t, first, plan(5))
	require.NotEqual(t, first, plan(6))
	rounds := planChaos(5, 10*time.Minute)
	require.Len(t, rounds, 10)
	for _, r := range rounds {
		kinds := map[string]bool{}
		for _, f := range r.faults {
			kinds[f.kind.name] = true
			require.Less(t, f.offset, chaosRoundLength-isolationWindow)
			require.GreaterOrEqual(t, f.duration, f.kind.minDuration)
			require.LessOrEqual(t, f.duration, f.kind.maxDuration)
		}
		require.Len(t, kinds, len(faultKinds()))
		require.Len(t, r.isolationFaults, len(isolationFaultKinds()))
	}
}

// faultKinds returns every kind of fault. Reordering the list changes the schedule that a
// given seed produces.
func faultKinds() []faultKind {
	const shortestOutage = time.Millisecond
	databaseOnly := []string{resourceDatabase}
	databaseAndReplicas := []string{resourceDatabase, replicaResource(resourceProcess, 0), replicaResource(resourceProcess, 1)}
	kinds := []faultKind{
		{name: "listener backend killed", resources: databaseOnly, inject: (*chaosRun).killListenerBackend},
		{name: "pool backends killed", resources: databaseOnly, inject: (*chaosRun).killPoolBackends},
		{name: "all backends killed", resources: databaseOnly, inject: (*chaosRun).killAllBackends},
		{name: "PostgreSQL restarted, fast", minDuration: shortestOutage, maxDuration: 2 * time.Second, resources: databaseOnly, inject: restartPostgres("fast")},
		{name: "PostgreSQL restarted, immediate", minDuration: shortestOutage, maxDuration: 2 * time.Second, resources: databaseOnly, inject: restartPostgres("immediate")},
		{name: "backend crashed", resources: databaseOnly, inject: (*chaosRun).crashBackend},
		{name: "commit response lost", minDuration: shortestOutage, maxDuration: time.Second, replicaResources: []string{resourcePool}, inject: (*chaosRun).dropCommitResponse},
		{name: "replica killed", minDuration: shortestOutage, maxDuration: 2 * time.Second, replicaResources: []string{resourceProcess}, inject: (*chaosRun).killReplica},
		{name: "replica drained", minDuration: shortestOutage, maxDuration: 2 * time.Second, replicaResources: []string{resourceProcess}, inject: (*chaosRun).drainReplica},
		{name: "replica suspended", minDuration: time.Second, maxDuration: 6 * time.Second, replicaResources: []string{resourceProcess}, inject: (*chaosRun).suspendReplica},
		{name: "notify lock held", minDuration: time.Second, maxDuration: 4 * time.Second, resources: databaseOnly, inject: (*chaosRun).holdNotifyLock},
		{name: "stream closed", resources: []string{"closing"}, inject: (*chaosRun).closeStream},
		{name: "policy changed", minDuration: time.Second, maxDuration: 4 * time.Second, resources: []string{"policy"}, inject: (*chaosRun).shrinkBacklog},
		{name: "database clock stepped", resources: databaseAndReplicas, inject: (*chaosRun).stepClock},
		{name: "sequencing replica killed", minDuration: shortestOutage, maxDuration: time.Second, resources: databaseAndReplicas, inject: (*chaosRun).killSequencer},
		{name: "rows deleted", inject: (*chaosRun).deleteRows},
	}
	kinds = append(kinds, isolationFaultKinds()...)
	for _, p := range []struct{ name, part string }{
		{"listener connection", resourceListener}, {"pool connections", resourcePool}, {"client connections", resourceClients},
	} {
		parts := []string{p.part}
		for _, fault := range networkFaults {
			kinds = append(kinds, faultKind{name: p.name + " " + fault.name, replicaResources: parts, minDuration: fault.minDuration, maxDuration: fault.maxDuration,
				inject: func(c *chaosRun, f chaosFault) error { return c.breakNetwork(f, p.part, fault) }})
		}
	}
	return kinds
}

// isolationFaultKinds returns the faults that must not affect other streams or subscribers.
func isolationFaultKinds() []faultKind {
	return []faultKind{
		{name: "stream locked", minDuration: time.Second, maxDuration: 4 * time.Second, inject: (*chaosRun).holdStreamLock},
		{name: "stream creation locked", minDuration: time.Second, maxDuration: 4 * time.Second, inject: (*chaosRun).holdStreamCreationLock},
		{name: "subscriber stalled", minDuration: time.Second, maxDuration: 8 * time.Second, inject: (*chaosRun).stallSubscriber},
		{name: "bulk sent", minDuration: time.Second, maxDuration: 2 * time.Second, inject: (*chaosRun).sendBulk},
	}
}

// replicaResource returns the resource name for one part of a replica.
func replicaResource(name string, replica int) string { return fmt.Sprint(name, " of ", replica) }

// networkFault is a fault applied to a TCP proxy.
type networkFault struct {
	name                     string
	minDuration, maxDuration time.Duration
	apply                    func(p *pgtest.ProxyServer)
}

var networkFaults = []networkFault{
	{"cut", 0, 0, (*pgtest.ProxyServer).Cut},
	{"reset", 0, 0, (*pgtest.ProxyServer).Reset},
	{"blackholed to the server", 500 * time.Millisecond, 9 * time.Second, blackhole(pgtest.ToServer)},
	{"blackholed to the client", 500 * time.Millisecond, 9 * time.Second, blackhole(pgtest.ToClient)},
	{"blackholed", 500 * time.Millisecond, 9 * time.Second, blackhole(pgtest.BothWays)},
	{"delayed", 500 * time.Millisecond, 4 * time.Second, func(p *pgtest.ProxyServer) { p.Delay(100 * time.Millisecond) }},
}

func blackhole(direction pgtest.Direction) func(p *pgtest.ProxyServer) {
	return func(p *pgtest.ProxyServer) { p.Blackhole(direction) }
}

// breakNetwork applies a fault to a proxy's open connections. When the fault ends, a random
// choice decides whether the data that the proxy held back is delivered or lost.
func (c *chaosRun) breakNetwork(f chaosFault, part string, fault networkFault) error {
	r := c.replicas[f.replica]
	p := map[string]*pgtest.ProxyServer{resourceListener: r.listenProxy, resourcePool: r.poolProxy, resourceClients: r.clientProxy}[part]
	if err := c.await("connections to break", func() bool { return p.Connections() > 0 }); err != nil {
		return err
	}
	fault.apply(p)
	c.sleep(f.duration)
	if f.duration > 0 && f.random%2 == 0 {
		p.Cut()
	}
	p.Restore()
	return nil
}

// dropCommitResponse lets a publish reach PostgreSQL and drops the response.
func (c *chaosRun) dropCommitResponse(f chaosFault) error {
	p := c.replicas[f.replica].poolProxy
	select {
	case <-p.HoldReply(unaryPayloadPrefix):
	case <-time.After(chaosTimeout):
		p.Restore()
		return errors.New("nothing was published")
	case <-c.ctx.Done():
		return c.ctx.Err()
	}
	c.sleep(f.duration)
	p.Cut()
	p.Restore()
	return nil
}

func (c *chaosRun) killListenerBackend(f chaosFault) error {
	_, err := c.db.KillBackends(c.ctx, "^fanfare-listen/"+c.replicas[f.replica].name+"-")
	return err
}

func (c *chaosRun) killPoolBackends(f chaosFault) error {
	_, err := c.db.KillBackends(c.ctx, "^fanfare-(?!listen)[a-z]+/"+c.replicas[f.replica].name+"-")
	return err
}

func (c *chaosRun) killAllBackends(chaosFault) error {
	_, err := c.db.KillBackends(c.ctx, "")
	return err
}

func restartPostgres(mode string) func(*chaosRun, chaosFault) error {
	return func(c *chaosRun, f chaosFault) error {
		c.db.Server.Stop(mode)
		c.sleep(f.duration)
		c.db.Server.StartAgain()
		return nil
	}
}

func (c *chaosRun) crashBackend(chaosFault) error { return c.db.CrashBackend(c.ctx) }

func (c *chaosRun) killReplica(f chaosFault) error {
	r := c.replicas[f.replica]
	r.kill(c.t)
	c.sleep(f.duration)
	return r.start(c.ctx, c.t)
}

// killSequencer kills the replica that runs the sequencer, which moves outbox rows into
// streams. It first blocks the sequencer with a table lock, so that the replica dies in
// the middle of a transaction.
func (c *chaosRun) killSequencer(f chaosFault) error {
	const blockedSQL = `select application_name from pg_stat_activity where wait_event_type = 'Lock' and query ~ '\._sequence\('`
	var victim *chaosReplica
	attempt := func(ctx context.Context, conn *pgx.Conn) error {
		_, err := conn.Exec(ctx, "begin; set local lock_timeout = '200ms'; lock fanfare.channel_frames in share mode; select pg_sleep(0.2)")
		if err != nil {
			return err
		}
		var session string
		err = conn.QueryRow(ctx, blockedSQL).Scan(&session)
		for _, r := range c.replicas {
			if strings.Contains(session, "/"+r.name+"-") {
				victim = r
				r.kill(c.t)
			}
		}
		return err
	}
	var lastErr error
	err := c.await("a sequencer to kill", func() bool {
		lastErr = c.db.Retry(c.ctx, "block the sequencer", attempt)
		return victim != nil
	})
	if err != nil {
		return errors.Join(err, lastErr)
	}
	c.sleep(f.duration)
	return victim.start(c.ctx, c.t)
}

func (c *chaosRun) drainReplica(f chaosFault) error {
	r := c.replicas[f.replica]
	err := r.drain(c.ctx, c.t)
	if err != nil {
		err = fmt.Errorf("drained replica exited with an error: %w", err)
	}
	c.sleep(f.duration)
	return errors.Join(err, r.start(c.ctx, c.t))
}

func (c *chaosRun) suspendReplica(f chaosFault) error {
	p := c.replicas[f.replica].process()
	if err := p.Signal(syscall.SIGSTOP); err != nil {
		return err
	}
	c.sleep(f.duration)
	return p.Signal(syscall.SIGCONT)
}

func (c *chaosRun) holdNotifyLock(f chaosFault) error {
	release, err := c.db.HoldNotifyLock(c.ctx)
	if err != nil {
		return err
	}
	c.sleep(f.duration)
	return release()
}

func (c *chaosRun) holdStreamLock(f chaosFault) error {
	return c.withLock(f, func() (func(), error) { return c.db.LockStream(c.ctx, c.lockedStream(f)) })
}

// lockedStream returns the existing stream that f locks.
func (c *chaosRun) lockedStream(f chaosFault) backlog.StreamName {
	return chaosStream("locked", int(f.random%lockedStreams))
}

// holdStreamCreationLock creates a stream in an open transaction, publishes to the stream
// concurrently, and then rolls the transaction back.
func (c *chaosRun) holdStreamCreationLock(f chaosFault) error {
	s := streamCreatedBy(f)
	return c.withLock(f, func() (func(), error) {
		release, err := c.db.CreateStreamUncommitted(c.ctx, s)
		if err == nil {
			c.traffic.Go(func() error { return c.publishFirstFrame(s) })
		}
		return release, err
	})
}

func streamCreatedBy(f chaosFault) backlog.StreamName {
	return backlog.StreamName{Channel: "created", Scope: fmt.Sprint(f.random)}
}

// withLock holds a database lock for the duration of f. It retries acquire, because other
// faults may kill the database session.
func (c *chaosRun) withLock(f chaosFault, acquire func() (release func(), err error)) error {
	var release func()
	var lastErr error
	err := c.await("a lock", func() bool {
		release, lastErr = acquire()
		return lastErr == nil
	})
	if err != nil {
		return errors.Join(err, lastErr)
	}
	c.sleep(f.duration)
	release()
	return nil
}

func (c *chaosRun) stallSubscriber(f chaosFault) error {
	resume := c.followerToStall(f).Stall()
	c.sleep(f.duration)
	resume()
	return nil
}

// sendBulk keeps the sequencer busy for about f.duration, so that other sends must overtake. The
// transaction ends with frames for the chat streams, whose later sends must not overtake those.
func (c *chaosRun) sendBulk(f chaosFault) error {
	const rowsPerSecond = 25_000
	bulkSQL := fmt.Sprintf("begin; select count(fanfare.send('backfill', '', '')) from generate_series(1, %.0f)", f.duration.Seconds()*rowsPerSecond)
	p := c.newPublisher(fmt.Sprint("backfill ", f.random), 0)
	p.UseSend = true
	err := c.await("a bulk send", func() bool {
		defer p.disconnect()
		if !p.connect(c.ctx) {
			return false
		}
		var frames []*fanfarev1.FrameInput
		for i := range chatStreams {
			frames = append(frames, p.frame(chaosStream("chat", i), false))
		}
		_, err := p.conn.Exec(c.ctx, bulkSQL)
		return err == nil && p.PublishInTransaction(c.ctx, p.conn, frames, 0, true) == nil
	})
	if err != nil {
		return err
	}
	// An outage can leave a stream with too many rows to overtake, so no bulk may reach the next phase.
	return c.await("the bulk to be published", func() bool {
		return c.db.Retry(c.ctx, "check the outbox", func(ctx context.Context, conn *pgx.Conn) error {
			const published = "select where not exists (select from fanfare.outbox where channel = 'backfill' and scope = '')"
			if err := conn.QueryRow(ctx, published).Scan(); err != nil {
				return err
			}
			// The replicas keep every frame, and stepClock would have to rewrite millions of them.
			_, err := conn.Exec(ctx, "select fanfare.trim_stream('backfill', '')")
			return err
		}) == nil
	})
}

// closeStream closes a stream and waits until publishers have reopened it and a follower
// (a test subscriber that reconnects automatically) has seen the new epoch.
func (c *chaosRun) closeStream(f chaosFault) error {
	s := chaosStream("closing", int(f.random%closingStreams))
	awaitEpochChange := c.followerOf(s, "steady").Expect("an epoch change", func(e servicetest.Event) bool {
		return e.Kind == servicetest.EventGap && e.Reason == fanfarev1.GapReason_GAP_REASON_EPOCH_CHANGED
	})
	return c.closeAndAwait(s, f.replica, awaitEpochChange)
}

// closeWhileHealthy closes a stream while no fault is active, so that a follower is
// certain to see the Closed event. A disconnected follower sees only the epoch change.
func (c *chaosRun) closeWhileHealthy(i int) error {
	s := chaosStream("closing", i%closingStreams)
	awaitClosed := c.followerOf(s, "steady").Expect("a Closed event", func(e servicetest.Event) bool {
		return e.Kind == servicetest.EventClosed
	})
	return c.closeAndAwait(s, i%len(c.replicas), awaitClosed)
}

func (c *chaosRun) closeAndAwait(s backlog.StreamName, replica int, awaitEvent func(context.Context) error) error {
	err := c.callWithRetry("close a stream", replica, func(ctx context.Context, client fanfarev1.FanfareServiceClient) error {
		response, err := client.CloseStream(ctx, &fanfarev1.CloseStreamRequest{Channel: s.Channel, Scope: s.Scope})
		if err == nil && response.GetAlreadyClosed() {
			err = errors.New("stream is already closed")
		}
		return err
	})
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(c.ctx, chaosTimeout)
	defer cancel()
	return awaitEvent(ctx)
}

// shrinkBacklog lowers a channel's backlog limit, waits for a follower to see a gap, and
// then restores the limit. It uses the "intermittent" follower, which disconnects
// periodically and therefore falls behind.
func (c *chaosRun) shrinkBacklog(f chaosFault) error {
	follower := c.followerOf(chaosStream("shrinking", int(f.random>>8%shrinkingStreams)), "intermittent")
	awaitGap := follower.Expect("a gap", func(e servicetest.Event) bool {
		return e.Kind == servicetest.EventGap && e.Reason == fanfarev1.GapReason_GAP_REASON_TRIMMED
	})
	setPolicy := func(policy *fanfarev1.Policy) error {
		policy.Channel = "shrinking"
		return c.callWithRetry("set a policy", f.replica, func(ctx context.Context, client fanfarev1.FanfareServiceClient) error {
			_, err := client.SetPolicy(ctx, &fanfarev1.SetPolicyRequest{Policy: policy, UpdateMask: &fieldmaskpb.FieldMask{Paths: []string{"backlog"}}})
			return err
		})
	}
	if err := setPolicy(&fanfarev1.Policy{Backlog: new(f.random % 4)}); err != nil {
		return err
	}
	c.sleep(f.duration)
	ctx, cancel := context.WithTimeout(c.ctx, chaosTimeout)
	defer cancel()
	return errors.Join(awaitGap(ctx), setPolicy(&fanfarev1.Policy{}))
}

// stepClock moves the database clock forward or backward by up to ten minutes while both
// replicas are down.
func (c *chaosRun) stepClock(f chaosFault) error {
	step := time.Duration(f.random%600+1) * time.Second
	if f.random>>32%2 == 0 {
		step = -step
	}
	for _, r := range c.replicas {
		r.kill(c.t)
	}
	err := c.db.TryStepClock(c.ctx, step)
	var restarts errgroup.Group
	for _, r := range c.replicas {
		restarts.Go(func() error { return r.start(c.ctx, c.t) })
	}
	return errors.Join(err, restarts.Wait())
}
