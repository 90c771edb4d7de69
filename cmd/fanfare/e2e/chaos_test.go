//go:build e2e

package e2e

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"os/exec"
	"runtime/debug"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"text/tabwriter"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/cmd/fanfare/internal/cli"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// TestStreamChaos runs two replicas on one PostgreSQL server under mixed traffic,
// injects every fault listed in docs/operations/reliability.md, and checks the recorded
// run against the guarantees. FANFARE_CHAOS_SEED and FANFARE_CHAOS_TIME determine the
// fault schedule; "make chaos" sets both.
func TestStreamChaos(t *testing.T) {
	// This test is not parallel, because load from other tests could delay deliveries enough
	// to fail the check of the Isolated guarantee (a stalled subscriber, locked stream or bulk
	// send must not delay other subscribers or streams).
	seed, length := chaosSettings(t)
	t.Logf("to reproduce: make chaos TIME=%s SEED=%d", length, seed)
	c := newChaosRun(t, seed, length, servicetest.NewPostgreSQL(t))
	c.startReplicas()
	c.startWorkload()
	c.startSharedPublisher()
	c.startGroupedPublishers()
	c.startLifecycles()
	c.startRevocations()
	c.causeRequiredEvents()
	presence, watchers := c.startPresence(), c.startWatchers()
	for i, round := range planChaos(seed, length) {
		c.runRound(i, round)
	}
	c.finish()
	c.finishWatchers(watchers)
	run := c.recorder.History()
	c.allowNeighboringEpochs(run)
	gapless := servicetest.GaplessExcept(func(s backlog.StreamName) bool { return mayHaveGaps(s) || losesRows(s) })
	results := servicetest.Validate(run, gapless, c.gapsCoverOnlyDeletedRows(), c.finishPresence(presence))
	c.printReport(run, results)
	servicetest.Report(t, results)
	c.printFailedLifecycles(run, results)
	c.checkCoverage(run)
	c.checkRevocationCoverage(run)
	c.checkFeeds(run)
}

// chaosSettings defaults to a short run with a fixed seed. If FANFARE_CHAOS_TIME is
// set and FANFARE_CHAOS_SEED is not, the seed is random.
func chaosSettings(t *testing.T) (seed uint64, length time.Duration) {
	t.Helper()
	seed, length = 1, 25*time.Second
	if text := os.Getenv("FANFARE_CHAOS_TIME"); text != "" {
		var err error
		length, err = time.ParseDuration(text)
		require.NoError(t, err)
		seed = rand.Uint64N(1_000_000)
	}
	return chaosSeed(t, seed), length
}

// chaosSeed returns FANFARE_CHAOS_SEED, or fallback if that is not set.
func chaosSeed(t *testing.T, fallback uint64) uint64 {
	text := os.Getenv("FANFARE_CHAOS_SEED")
	if text == "" {
		return fallback
	}
	seed, err := strconv.ParseUint(text, 10, 64)
	require.NoError(t, err)
	return seed
}

// chaosRun is the state of one chaos test run. Its followers are test subscribers that
// reconnect automatically and record the events they receive.
type chaosRun struct {
	t        *testing.T
	ctx      context.Context
	seed     uint64
	random   testenv.Random
	length   time.Duration
	db       servicetest.Database
	recorder *servicetest.Recorder
	replicas []*chaosReplica
	// maxPause is the longest pause between a publisher's calls.
	maxPause time.Duration
	// noDataLoss is write-locked by faults that can lose commits, and read-locked by the
	// parts of the workload whose checks cannot allow for that.
	noDataLoss sync.RWMutex
	// resourceLocks serializes faults that use the same resource. The map is guarded by mu.
	resourceLocks map[string]*sync.Mutex

	traffic     errgroup.Group
	stopTraffic context.CancelFunc
	trafficCtx  context.Context

	followerGroup errgroup.Group
	stopFollowing context.CancelFunc
	followCtx     context.Context
	followers     []*chaosFollower

	expiries atomic.Int64 // streams removed by lifecycle.expire

	mu      sync.Mutex
	faults  map[string]int                  // number injected, by kind
	deleted map[backlog.StreamName][]uint64 // the sequences of deleted rows
	// lifecycleSteps has lifecycle.steps of each finished lifecycle.
	lifecycleSteps map[backlog.StreamName][]timelineEntry
}

// chaosTimeout bounds waits that faults can prolong. Several faults in a row may keep a
// replica from starting.
const chaosTimeout = 3 * time.Minute

// memoryBound returns the limit on a replica's resident memory. The limit can be low,
// because the run's streams are far too small to fill the replica's cache of recent
// frames.
func memoryBound() int64 {
	if raceEnabled() {
		return 2 << 30 // the race detector needs extra memory
	}
	return 256 << 20
}

func raceEnabled() bool {
	info, ok := debug.ReadBuildInfo()
	return ok && slices.Contains(info.Settings, debug.BuildSetting{Key: "-race", Value: "true"})
}

func newChaosRun(t *testing.T, seed uint64, length time.Duration, db servicetest.Database) *chaosRun {
	t.Helper()
	// The deadline only ends a run that hangs. A round outlasts its plan until its bulk send is
	// published, which takes over a minute on two busy cores.
	bulkTime := time.Duration(int(length/chaosRoundLength)) * chaosTimeout
	ctx, cancel := context.WithTimeout(t.Context(), 2*length+bulkTime+5*time.Minute)
	t.Cleanup(cancel)
	c := &chaosRun{
		t: t, ctx: ctx, seed: seed, random: testenv.NewRandom(t), length: length,
		db:             db,
		maxPause:       50 * time.Millisecond,
		recorder:       servicetest.NewRecorder(),
		resourceLocks:  map[string]*sync.Mutex{},
		faults:         map[string]int{},
		deleted:        map[backlog.StreamName][]uint64{},
		lifecycleSteps: map[backlog.StreamName][]timelineEntry{},
	}
	c.trafficCtx, c.stopTraffic = context.WithCancel(ctx)
	c.followCtx, c.stopFollowing = context.WithCancel(ctx)
	return c
}

// startWorkload requires running replicas.
func (c *chaosRun) startWorkload() {
	c.t.Cleanup(c.stop)
	c.enableFeeds()
	c.startTraffic()
	c.traffic.Go(c.sampleMemory)
}

func (c *chaosRun) startReplicas() {
	for _, name := range []string{"a", "b"} {
		r := newChaosReplica(c.t, name, c.db)
		c.replicas = append(c.replicas, r)
		require.NoError(c.t, r.start(c.ctx, c.t))
	}
}

// stop ends all publishers and followers. It also runs after a failure.
func (c *chaosRun) stop() {
	c.stopTraffic()
	c.stopFollowing()
	_ = c.traffic.Wait() // errors are reported by the finish method
	_ = c.followerGroup.Wait()
}

// runRound injects the round's scheduled faults and waits for recovery. It then closes a
// stream and calls runIsolationWindow.
func (c *chaosRun) runRound(i int, r chaosRound) {
	start := time.Now()
	var wg sync.WaitGroup
	for _, f := range r.faults {
		c.sleep(f.offset - time.Since(start))
		wg.Go(func() { c.inject(f) })
	}
	wg.Wait()
	if err := c.awaitRecovery(fmt.Sprint("round ", i)); err != nil {
		c.t.Errorf("round %d: no recovery after faults: %v", i, err)
		return
	}
	if err := c.closeWhileHealthy(i); err != nil {
		c.t.Errorf("round %d: close a stream: %v", i, err)
	}
	c.runIsolationWindow(r)
}

// runIsolationWindow injects only the faults that must not affect other streams or
// subscribers, and records that period for the check of the Isolated guarantee.
func (c *chaosRun) runIsolationWindow(r chaosRound) {
	w := servicetest.IsolationWindow{From: c.recorder.Elapsed()}
	var wg sync.WaitGroup
	for _, f := range r.isolationFaults {
		switch f.kind.name {
		case "subscriber stalled":
			w.Stalled = append(w.Stalled, c.followerToStall(f).Name())
		case "bulk sent": // must delay nothing
		default:
			w.Locked = append(w.Locked, c.lockedStream(f), streamCreatedBy(f))
		}
		wg.Go(func() { c.inject(f) })
	}
	c.sleep(r.isolationTime)
	w.To = c.recorder.Elapsed()
	c.recorder.RecordIsolationWindow(w)
	wg.Wait()
}

// inject runs a fault once the resources that it uses are free.
func (c *chaosRun) inject(f chaosFault) {
	resourceNames := slices.Clone(f.kind.resources)
	for _, p := range f.kind.replicaResources {
		resourceNames = append(resourceNames, replicaResource(p, f.replica))
	}
	slices.Sort(resourceNames) // a fixed lock order prevents deadlock
	for _, name := range resourceNames {
		m := c.resourceLock(name)
		m.Lock()
		defer m.Unlock()
	}
	start := c.recorder.Elapsed()
	if err := f.kind.inject(c, f); err != nil {
		c.t.Errorf("fault %s: %v", f, err)
		return
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.faults[f.kind.name]++
	c.t.Logf("%8.3f to %8.3f s: %s", start.Seconds(), c.recorder.Elapsed().Seconds(), f)
}

func (c *chaosRun) resourceLock(name string) *sync.Mutex {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.resourceLocks[name] == nil {
		c.resourceLocks[name] = &sync.Mutex{}
	}
	return c.resourceLocks[name]
}

// awaitRecovery calls awaitMarkers and then records the number of LISTEN connections per
// replica. An earlier count could include a dead connection that PostgreSQL still holds
// because of a network fault.
func (c *chaosRun) awaitRecovery(marker string) error {
	if err := c.awaitMarkers(marker); err != nil {
		return err
	}
	connections, err := c.db.ListenerConnections(c.ctx)
	for replica, n := range connections {
		c.recorder.RecordListenerConnections(replica, n)
	}
	return err
}

// awaitMarkers publishes a marker to each stream and waits until the marker has reached
// every subscriber that stays connected and reads promptly.
func (c *chaosRun) awaitMarkers(marker string) error {
	ctx, cancel := context.WithTimeout(c.ctx, testenv.Timeout)
	defer cancel()
	for _, s := range chaosStreams() {
		content, err := c.publishMarker(ctx, s, marker)
		if err != nil {
			return fmt.Errorf("publish to %s: %w", s, err)
		}
		for _, f := range c.followers {
			if f.Stream() == s && f.steady {
				if err := f.AwaitFrame(ctx, content); err != nil {
					return err
				}
			}
		}
	}
	return nil
}

// finish stops the publishers and waits until every follower has the last frame of its
// stream. For each stream, it also starts a new follower, which replays the stream from
// the beginning.
func (c *chaosRun) finish() {
	c.stopTraffic()
	if err := c.traffic.Wait(); err != nil {
		c.t.Errorf("publish: %v", err)
	}
	// Frames from fanfare.send wait in the outbox table before they are published. Let the
	// outbox drain, so that the markers below really are the last frames.
	assert.NoError(c.t, c.db.Retry(c.ctx, "wait for an empty outbox", func(ctx context.Context, conn *pgx.Conn) error {
		return conn.QueryRow(ctx, "select where not exists (select from fanfare.outbox)").Scan()
	}))
	ctx, cancel := context.WithTimeout(c.ctx, chaosTimeout)
	defer cancel()
	for _, s := range chaosStreams() {
		content, err := c.publishMarker(ctx, s, "last")
		if err != nil {
			c.t.Errorf("publish the last frame of %s: %v", s, err)
			return
		}
		c.startFollower("late", s, servicetest.FollowerConfig{})
		for _, f := range c.followers {
			if f.Stream() == s {
				assert.NoError(c.t, f.AwaitFinalFrame(ctx, content))
			}
		}
	}
	c.stopFollowing()
	if err := c.followerGroup.Wait(); err != nil {
		c.t.Errorf("follow: %v", err)
	}
}

// sampleMemory records the replicas' memory use until publishing stops.
func (c *chaosRun) sampleMemory() error {
	for c.trafficCtx.Err() == nil {
		c.recordMemory()
		sleepContext(c.trafficCtx, 500*time.Millisecond)
	}
	return nil
}

func (c *chaosRun) recordMemory() {
	for _, r := range c.replicas {
		if bytes, err := r.process().ResidentBytes(); err == nil { // fails while the replica is down
			c.recorder.RecordMemory(r.name, bytes, memoryBound())
		}
	}
}

func (c *chaosRun) sleep(d time.Duration) { sleepContext(c.ctx, d) }

func sleepContext(ctx context.Context, d time.Duration) {
	timer := time.NewTimer(d)
	defer timer.Stop()
	select {
	case <-timer.C:
	case <-ctx.Done():
	}
}

// await is like testenv.Eventually but returns an error instead of failing the test.
// Faults run in their own goroutines, which must not call t.FailNow.
func (c *chaosRun) await(description string, condition func() bool) error {
	ctx, cancel := context.WithTimeout(c.ctx, chaosTimeout)
	defer cancel()
	for !condition() {
		if sleepContext(ctx, 20*time.Millisecond); ctx.Err() != nil {
			return fmt.Errorf("wait for %s: %w", description, ctx.Err())
		}
	}
	return nil
}

// callWithRetry retries an RPC on one replica until it succeeds.
func (c *chaosRun) callWithRetry(description string, replica int, call func(ctx context.Context, client fanfarev1.FanfareServiceClient) error) error {
	var lastErr error
	err := c.await(description, func() bool {
		ctx, cancel := context.WithTimeout(c.ctx, 10*time.Second)
		defer cancel()
		lastErr = call(ctx, c.replicas[replica].stubs[0])
		return lastErr == nil
	})
	if err != nil {
		return fmt.Errorf("%w: %w", err, lastErr)
	}
	return nil
}

// roleEnv is the environment variable that makes the test binary run as the fanfare
// command or as a task worker. Because child processes use the test binary, go test -race
// checks them for data races too. A child process exits when its standard input closes,
// so it cannot outlive a killed test.
const (
	roleEnv     = "TEST_BINARY_ROLE"
	roleFanfare = "fanfare"
	roleWorker  = "worker"
)

func init() {
	role := os.Getenv(roleEnv)
	if role == "" {
		return
	}
	go func() {
		_, _ = io.Copy(io.Discard, os.Stdin)
		os.Exit(1)
	}()
	if role == roleWorker {
		fmt.Println("worker exited:", runChaosWorker(context.Background(), os.Args[1], os.Args[2:]))
		os.Exit(1)
	}
	os.Exit(cli.Main(""))
}

// testBinaryCommand returns a command that runs the test binary in the given role.
func testBinaryCommand(t *testing.T, role string, args ...string) (*exec.Cmd, error) {
	executable, err := os.Executable()
	if err != nil {
		return nil, err
	}
	command := exec.Command(executable, args...)
	isFanfareVariable := func(variable string) bool { return strings.HasPrefix(variable, "FANFARE_") }
	command.Env = append(slices.DeleteFunc(os.Environ(), isFanfareVariable), roleEnv+"="+role)
	stdin, err := command.StdinPipe()
	if err != nil {
		return nil, err
	}
	t.Cleanup(func() { stdin.Close() })
	return command, nil
}

// deadAddress refuses all connections.
const deadAddress = "127.0.0.1:1"

// connsPerReplica is the number of client connections to each replica.
const connsPerReplica = 3

// chaosReplica represents one replica, whose process may be restarted many times. Except in
// TestCluster, all of its connections pass through fault-injecting proxies.
type chaosReplica struct {
	name string
	// The proxies carry the replica's pooled database connections, its LISTEN connection
	// and its clients' connections, respectively.
	poolProxy, listenProxy, clientProxy *pgtest.ProxyServer
	// stubs are gRPC clients that connect through clientProxy. The stubs at odd indexes
	// multiplex their subscriptions on a Session.
	stubs [connsPerReplica]fanfarev1.FanfareServiceClient
	url   string

	mu        sync.Mutex // guards the fields below
	current   *servicetest.Process
	processes []*servicetest.Process // every process started so far
}

func newChaosReplica(t *testing.T, name string, db servicetest.Database) *chaosReplica {
	r := &chaosReplica{
		name:        name,
		url:         db.URL,
		poolProxy:   pgtest.Proxy(t, db.URL),
		listenProxy: pgtest.Proxy(t, db.URL),
		clientProxy: pgtest.Proxy(t, deadAddress),
	}
	r.dial(t, r.clientProxy.Addr())
	t.Cleanup(func() {
		if p := r.process(); p != nil {
			p.Kill()
		}
		if t.Failed() {
			for i, log := range r.logs() {
				t.Logf("log of replica %s-%d:\n%s", r.name, i, log)
			}
		}
	})
	return r
}

func (r *chaosReplica) dial(t *testing.T, address string) {
	for i := range r.stubs {
		r.stubs[i] = dialWithFastReconnect(t, address)
		if i%2 == 1 {
			r.stubs[i] = servicetest.NewSessionClient(r.stubs[i])
		}
	}
}

// start launches a process and routes clients to it once it is ready. A process must not
// exit during startup, even if the database is down. If it does, start marks the test as
// failed and launches another process, so that the run can continue.
func (r *chaosReplica) start(ctx context.Context, t *testing.T) error {
	ctx, cancel := context.WithTimeout(ctx, chaosTimeout)
	defer cancel()
	for {
		p, err := r.launch(t)
		if err != nil {
			return err
		}
		address, err := p.AwaitReady(ctx)
		for errors.Is(err, context.DeadlineExceeded) && ctx.Err() == nil {
			address, err = p.AwaitReady(ctx) // AwaitReady's timeout is shorter than chaosTimeout
		}
		if err == nil {
			r.clientProxy.SetTarget(t, address)
			return nil
		}
		if ctx.Err() != nil {
			return fmt.Errorf("%s: %w", r.name, err)
		}
		t.Errorf("%s: %v", r.name, err)
		sleepContext(ctx, 100*time.Millisecond)
	}
}

func (r *chaosReplica) launch(t *testing.T) (*servicetest.Process, error) {
	command, err := testBinaryCommand(t, roleFanfare, "serve", "--store", r.poolProxy.URL(r.url), "--listen-store", r.listenProxy.URL(r.url),
		"--grpc", "127.0.0.1:0", "--http", "off", "--drain-delay", "200ms", "--replicas", "2",
		"--backlog", "1000000000", "--instance", r.nextInstanceName())
	if err != nil {
		return nil, err
	}
	p, err := servicetest.StartProcess(command)
	if err != nil {
		return nil, err
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	r.current, r.processes = p, append(r.processes, p)
	return p, nil
}

// nextInstanceName returns a name that identifies the next process in pg_stat_activity.
func (r *chaosReplica) nextInstanceName() string {
	r.mu.Lock()
	defer r.mu.Unlock()
	return fmt.Sprint(r.name, "-", len(r.processes))
}

func (r *chaosReplica) process() *servicetest.Process {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.current
}

func (r *chaosReplica) kill(t *testing.T) {
	r.process().Kill()
	r.clientProxy.SetTarget(t, deadAddress) // another process may reuse the port
}

func (r *chaosReplica) drain(ctx context.Context, t *testing.T) error {
	p := r.process()
	if err := p.Signal(syscall.SIGTERM); err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, chaosTimeout)
	defer cancel()
	err := p.AwaitExit(ctx)
	for errors.Is(err, context.DeadlineExceeded) && ctx.Err() == nil {
		err = p.AwaitExit(ctx)
	}
	r.clientProxy.SetTarget(t, deadAddress)
	return err
}

// logs returns the output of every process started so far.
func (r *chaosReplica) logs() (logs []string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, p := range r.processes {
		logs = append(logs, p.Log())
	}
	return logs
}

// tally is a set of named counters in insertion order.
type tally struct {
	names  []string
	counts map[string]int
}

func (t *tally) add(name string, n int) {
	if t.counts == nil {
		t.counts = map[string]int{}
	}
	if _, known := t.counts[name]; !known {
		t.names = append(t.names, name)
	}
	t.counts[name] += n
}

// printReport logs the run's statistics and the command that reproduces it.
func (c *chaosRun) printReport(run servicetest.Run, results []servicetest.CheckResult) {
	var text strings.Builder
	w := tabwriter.NewWriter(&text, 0, 0, 2, ' ', 0)
	table := func(title string, rows tally) {
		fmt.Fprintf(w, "\n%s\t\n", title)
		for _, name := range rows.names {
			fmt.Fprintf(w, "  %s\t%d\n", name, rows.counts[name])
		}
	}
	table("frames sent", sentTally(run))
	table("seen by subscribers", seenTally(run))
	table("stream lifecycles", c.lifecycleTally(run))
	table("replicas", c.replicaTally(run))
	var faults, violations tally
	for _, kind := range faultKinds() {
		faults.add(kind.name, c.faults[kind.name])
	}
	table("faults", faults)
	for _, v := range results {
		violations.add(v.Name, len(v.Violations))
	}
	table("violations", violations)
	_ = w.Flush()
	c.t.Logf("chaos run of %s, seed %d\n%s", c.length, c.seed, text.String())
}

func sentTally(run servicetest.Run) (rows tally) {
	kinds := map[bool]string{false: "durable", true: "ephemeral"}
	results := []string{servicetest.Unknown: "outcome unknown", servicetest.Confirmed: "confirmed", servicetest.Rejected: "rejected", servicetest.RolledBack: "rolled back"}
	for _, ephemeral := range []bool{false, true} {
		for _, result := range []servicetest.Result{servicetest.Confirmed, servicetest.Unknown, servicetest.Rejected, servicetest.RolledBack} {
			rows.add(kinds[ephemeral]+", "+results[result], 0)
		}
	}
	rows.add("send, confirmed", 0)
	rows.add("send, rolled back", 0)
	for _, p := range run.Publishes {
		kind := kinds[p.Ephemeral]
		if p.SendTransaction != 0 {
			kind = "send"
		}
		if run.RejectedBySeal(p) {
			kind = "after a seal"
		}
		rows.add(kind+", "+results[p.Result], 1)
	}
	return rows
}

func seenTally(run servicetest.Run) (rows tally) {
	rows.add("subscribers", len(run.Subscribers))
	for _, name := range []string{"durable frames", "ephemeral frames", "subscriptions", "streams closed", "streams sealed"} {
		rows.add(name, 0)
	}
	for _, s := range run.Subscribers {
		for _, e := range s.Events {
			switch e.Kind {
			case servicetest.EventFrame:
				rows.add("durable frames", 1)
			case servicetest.EventEphemeral:
				rows.add("ephemeral frames", 1)
			case servicetest.EventSubscribed:
				rows.add("subscriptions", 1)
			case servicetest.EventClosed:
				rows.add(map[bool]string{false: "streams closed", true: "streams sealed"}[e.Sealed], 1)
			case servicetest.EventEnd:
				rows.add("ended "+e.EndReason, 1)
			case servicetest.EventGap:
				rows.add("gap "+strings.TrimPrefix(e.Reason.String(), "GAP_REASON_"), 1)
			}
		}
	}
	return rows
}

func (c *chaosRun) replicaTally(run servicetest.Run) (rows tally) {
	var peak int64
	for _, m := range run.Memory {
		peak = max(peak, m.Bytes)
	}
	var errorCount int
	processes := 0
	for _, r := range c.replicas {
		for _, log := range r.logs() {
			processes++
			errorCount += strings.Count(log, "level=ERROR")
		}
	}
	rows.add("processes", processes)
	rows.add("peak memory, KiB", int(peak>>10))
	rows.add("errors logged", errorCount)
	var isolationTime time.Duration
	for _, window := range run.IsolationWindows {
		isolationTime += window.To - window.From
	}
	rows.add("seconds of isolation windows", int(isolationTime.Seconds()))
	return rows
}

// checkCoverage fails the test if the run missed a kind of fault, event or publish
// outcome, or if a replica crashed. These checks must pass with any random fault schedule,
// so causeRequiredEvents deliberately causes the events that a schedule might not produce.
func (c *chaosRun) checkCoverage(run servicetest.Run) {
	for _, kind := range faultKinds() {
		if c.faults[kind.name] == 0 {
			c.t.Errorf("fault %q was never injected", kind.name)
		}
	}
	seen, sent := seenTally(run), sentTally(run)
	for _, name := range []string{"durable frames", "ephemeral frames", "streams closed", "streams sealed", "gap TRIMMED", "gap EPOCH_CHANGED", "gap EPHEMERAL_MAYBE_MISSED"} {
		if seen.counts[name] == 0 {
			c.t.Errorf("no subscriber saw: %s", name)
		}
	}
	for name, n := range sent.counts {
		if n == 0 && name != "ephemeral, rolled back" {
			c.t.Errorf("no publish with the outcome: %s", name)
		}
	}
	for name, n := range c.lifecycleTally(run).counts {
		assert.Positive(c.t, n, name)
	}
	assert.NotEmpty(c.t, run.IsolationWindows)
	assert.NotEmpty(c.t, run.Memory)
	assert.NotEmpty(c.t, run.ListenerSamples)
	c.checkReplicaLogs()
}

// checkReplicaLogs fails the test if a replica crashed or reported a data race.
func (c *chaosRun) checkReplicaLogs() {
	for _, r := range c.replicas {
		for i, log := range r.logs() {
			for _, crashText := range []string{"DATA RACE", "panic:", "panic in ", "fatal error:"} {
				if _, after, found := strings.Cut(log, crashText); found {
					c.t.Errorf("replica %s-%d: %s%s", r.name, i, crashText, after[:min(len(after), 4000)])
				}
			}
		}
	}
}
