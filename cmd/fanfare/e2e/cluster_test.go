//go:build e2e && cluster

package e2e

import (
	"context"
	"fmt"
	"math/rand/v2"
	"os"
	"slices"
	"strings"
	"testing"
	"text/tabwriter"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/servicetest"
)

// TestCluster runs the chaos workload on three replicas, an edge, and a Patroni cluster behind
// HAProxy. It injects every fault once in each replication mode. To select a mode or a fault:
//
//	make test-cluster SEED=1 TESTFLAGS='-run TestCluster/^synchronous/switchover'
func TestCluster(t *testing.T) {
	requireNamespaces(t)
	seed := chaosSeed(t, rand.Uint64N(1_000_000))
	t.Logf("to reproduce: make test-cluster SEED=%d", seed)
	for i, mode := range []string{"synchronous", "asynchronous"} {
		t.Run(mode, func(t *testing.T) {
			c := startClusterRun(t, seed, mode == "synchronous")
			rng := rand.New(rand.NewPCG(seed, uint64(i)))
			faults := slices.Clone(clusterFaults)
			rng.Shuffle(len(faults), func(i, j int) { faults[i], faults[j] = faults[j], faults[i] })
			for _, kind := range faults {
				f := clusterFault{name: kind.name, replica: replicaHosts[rng.IntN(len(replicaHosts))], jitter: time.Duration(rng.Int64N(int64(3 * time.Second)))}
				// The subtest only lets -run select the fault. The processes that a fault
				// starts belong to the parent test.
				selected := false
				t.Run(kind.name, func(*testing.T) { selected = true })
				if selected {
					c.runFault(f, kind.inject)
				}
			}
			c.check()
		})
	}
}

// clusterRun is the state of TestCluster in one replication mode.
type clusterRun struct {
	*cluster
	synchronous bool
	primary     string
	tasks       *taskChaosRun
	presence    *servicetest.PresenceHistory
	recoveries  []recovery
	// primaryKilled is set once a fault has discarded commits on purpose.
	primaryKilled bool
}

// recovery is the moment from which service can resume: a promotion or the end of a partition.
type recovery struct {
	fault           string
	injected, ended time.Duration // on the recorder's clock
}

func startClusterRun(t *testing.T, seed uint64, synchronous bool) *clusterRun {
	dir, err := os.MkdirTemp("/run", "cluster")
	require.NoError(t, err)
	c := &clusterRun{synchronous: synchronous, cluster: &cluster{
		chaosRun: newChaosRun(t, seed, 3*time.Minute, servicetest.Database{URL: proxyURL + "&connect_timeout=2&target_session_attrs=read-write"}),
		dir:      dir, patroni: map[string]*servicetest.Process{},
	}}
	c.maxPause = 500 * time.Millisecond
	c.createNetwork()
	c.startDatabase(synchronous)
	c.primary = c.awaitStandbys(synchronous)
	c.tasks = newTaskChaosRun(c.chaosRun, 2, c.startFanfare()...)
	pgtest.Exec(t, pgtest.Dial(t, c.db.URL), `create table orders (scope text, name text);
		create trigger send after insert on orders for each row execute function fanfare.send_row('chat', 'scope', 'name')`)

	c.startWorkload()
	c.presence = c.startPresence()
	c.startPublisher("trigger", 0, (*chaosPublisher).insertRow)
	for i, contentType := range []string{completeInSQL, completeViaRPC} {
		c.startPublisher("producer", i, func(*chaosPublisher, context.Context) error { return c.tasks.enqueue(contentType) })
	}
	for i := range chatStreams {
		c.startFollower("steady", chaosStream("chat", i), servicetest.FollowerConfig{Client: edgeClient})
		c.startFollower("reconnecting", chaosStream("chat", i), servicetest.FollowerConfig{Client: edgeClient, ReconnectEvery: 2 * time.Second})
	}
	c.startProbes()
	for _, f := range c.followers {
		require.NoError(t, f.AwaitSubscribed(c.ctx))
	}
	require.NoError(t, c.awaitRecovery("start"))
	return c
}

// rowStream receives the rows of the orders table.
var rowStream = chaosStream("chat", 1)

func rowFrame(name string) *fanfarev1.FrameInput {
	return &fanfarev1.FrameInput{
		Channel: rowStream.Channel, Scope: rowStream.Scope, ContentType: "application/json",
		Payload: fmt.Appendf(nil, `{"op": "insert", "table": "orders", "old": null, "new": {"name": %q}}`, name),
	}
}

// insertRow publishes through a trigger. It leaves the outcome unknown, because checkRows
// compares the stream with the table.
func (p *chaosPublisher) insertRow(ctx context.Context) error {
	if p.connect(ctx) {
		p.sent++
		name := fmt.Sprint("row ", p.sent)
		p.Recorder.BeginPublish(p.Name, rowFrame(name))
		_, _ = p.conn.Exec(ctx, "insert into orders values ($1, $2)", rowStream.Scope, name)
	}
	return nil
}

// clusterFault is one scheduled fault.
type clusterFault struct {
	name    string
	replica string
	// jitter delays the fault and extends its duration.
	jitter time.Duration
}

// A faultFunc injects a fault, and returns the time of the promotion or of the partition's end.
type faultFunc func(*clusterRun, clusterFault) time.Time

var clusterFaults = []struct {
	name   string
	inject faultFunc
}{
	{"switchover", (*clusterRun).switchOver},
	{"primary killed", (*clusterRun).killPrimary},
	{"primary cut off from etcd", (*clusterRun).partitionEtcd},
	{"replica cut off from database", (*clusterRun).partitionReplica},
	{"edge cut off from replicas", (*clusterRun).partitionEdge},
}

func (c *clusterRun) runFault(f clusterFault, inject faultFunc) {
	c.sleep(f.jitter)
	r := recovery{fault: f.name, injected: c.recorder.Elapsed()}
	c.t.Logf("%s: %s; the primary is %s", time.Now().UTC().Format(time.TimeOnly), f.name, c.primary)
	ended := inject(c, f)
	r.ended = c.recorder.Elapsed() - time.Since(ended)
	c.recoveries = append(c.recoveries, r)
	c.t.Logf("%s: promoted or reconnected", ended.UTC().Format(time.TimeOnly))
	c.reconnect()
	c.primary = c.awaitStandbys(c.synchronous)
	c.awaitService(f.name + " ended")
}

// awaitService waits until every replica is listening, and publishing and delivery work.
func (c *clusterRun) awaitService(marker string) {
	require.NoError(c.t, c.awaitMarkers(marker))
	// After a partition, PostgreSQL keeps a dead connection until the next TCP retransmission.
	c.poll("one listener per replica", func() bool {
		connections, _ := c.db.ListenerConnections(c.ctx)
		return !slices.ContainsFunc(replicaHosts, func(host string) bool { return connections["fanfare-listen/"+host] != 1 })
	})
	for _, r := range c.replicas {
		p := c.newPublisher("marker", 0)
		p.Client = func() fanfarev1.FanfareServiceClient { return r.stubs[0] }
		f := p.frame(probeStream, false)
		f.IdempotencyKey = r.name + ": " + marker
		f.Payload = []byte(f.GetIdempotencyKey())
		_, err := p.PublishWithRetry(c.ctx, f)
		require.NoError(c.t, err)
	}
}

func (c *clusterRun) switchOver(clusterFault) time.Time {
	start := time.Now()
	c.poll("a switchover", func() bool {
		return c.callPatroni(c.primary, "POST", "/switchover", fmt.Sprintf(`{"leader": %q}`, c.primary)) || !c.callPatroni(c.primary, "GET", "/primary", "")
	})
	return c.awaitPromotion(start)
}

// killPrimary cuts replication, lets commits accumulate on the primary, and then stops the
// host as a power failure would, without closing any connection.
func (c *clusterRun) killPrimary(f clusterFault) time.Time {
	c.noDataLoss.Lock()
	defer c.noDataLoss.Unlock()
	c.primaryKilled = true
	conn := pgtest.Dial(c.t, c.db.URL)
	written := pgtest.Query[string](c.t, conn, "select pg_current_wal_lsn()::text")
	c.poll("the standbys to catch up", func() bool {
		return pgtest.Query[bool](c.t, conn, "select min(flush_lsn) >= $1::text::pg_lsn from pg_stat_replication", written)
	})
	// Cut the synchronous standby off last. If the other standby were ahead of it, commits would
	// wait after the promotion until Patroni had rewound that standby.
	c.partition(c.primary, pgtest.Query[[]string](c.t, conn, "select array_agg(application_name order by sync_state = 'sync') from pg_stat_replication")...)
	if c.synchronous {
		c.stallCommits(conn)
	} else {
		require.NoError(c.t, c.awaitMarkers("never replicated"))
	}
	c.sleep(f.jitter)
	if c.synchronous {
		c.poll("a commit that waits for the standby", func() bool {
			return pgtest.Query[bool](c.t, conn, "select count(*) > 0 from pg_stat_activity where wait_event = 'SyncRep'")
		})
	}
	require.NoError(c.t, conn.Close(c.ctx))
	c.partition(c.primary, clusterHosts...)
	c.patroni[c.primary].Kill()
	promoted := c.awaitPromotion(time.Now())
	// Keep the host silent until service has resumed. Its TCP resets would speed that up.
	c.awaitService("promoted")
	c.reconnect()
	c.startPatroni(c.primary)
	return promoted
}

// transactionTimeout is the time after which a replica gives up on a commit.
const transactionTimeout = 30 * time.Second

// stallCommits runs while the synchronous standby is unreachable. It returns once publishers
// have retried idempotency keys that only the primary has, for longer than any timeout.
func (c *clusterRun) stallCommits(conn *pgx.Conn) {
	// A waiting commit holds the NOTIFY lock, which keeps all other publishes from committing.
	// End the waits until one with an idempotency key has had its turn. Other sessions are
	// terminated, because pgx would report their canceled wait as a successful commit.
	const (
		keysSQL     = "select count(*) from fanfare.idempotency_keys"
		endWaitsSQL = `select case when application_name like 'fanfare-%' then pg_cancel_backend(pid) else pg_terminate_backend(pid) end
			from pg_stat_activity where wait_event = 'SyncRep'`
	)
	c.sleep(500 * time.Millisecond) // let the commits that the standby has confirmed finish
	replicatedKeys := pgtest.Query[int](c.t, conn, keysSQL)
	for _, r := range c.replicas {
		p := c.newPublisher("stalled on "+r.name, 0)
		p.Client = func() fanfarev1.FanfareServiceClient { return r.stubs[0] }
		f := p.frame(probeStream, false)
		f.IdempotencyKey = p.Name
		c.traffic.Go(func() error {
			_, err := p.PublishWithRetry(c.ctx, f)
			return err
		})
	}
	require.NoError(c.t, c.await("an idempotency key that is not replicated", func() bool {
		pgtest.Exec(c.t, conn, endWaitsSQL)
		return pgtest.Query[int](c.t, conn, keysSQL) > replicatedKeys
	}))
	c.sleep(transactionTimeout + time.Second)
}

// partitionEtcd makes the primary demote itself, while clients and standbys can still reach it.
func (c *clusterRun) partitionEtcd(clusterFault) time.Time {
	c.partition(c.primary, "etcd")
	return c.awaitPromotion(time.Now())
}

// partitionTime exceeds the 5 s after which a listener gives up on a silent connection.
const partitionTime = 6 * time.Second

func (c *clusterRun) partitionReplica(f clusterFault) time.Time {
	c.partition(f.replica, append([]string{"haproxy"}, databaseHosts...)...)
	c.sleep(partitionTime + f.jitter)
	return time.Now()
}

func (c *clusterRun) partitionEdge(f clusterFault) time.Time {
	c.partition("edge", replicaHosts...)
	c.sleep(partitionTime + f.jitter)
	return time.Now()
}

func (c *clusterRun) check() {
	t := c.t
	c.finish()
	c.tasks.awaitFinished()
	run := c.recorder.History()
	stored := c.readStreams(run)
	surviving, loss := withoutLostFrames(run, stored)
	results := servicetest.Validate(surviving, servicetest.Gapless, c.finishPresence(c.presence), failoverGuarantee(run, stored))
	servicetest.Report(t, results)
	lostTasks, _ := c.tasks.checkTasks()
	t.Logf("%d frames acknowledged, %d of them lost; %d lost frames delivered; %d acknowledged tasks lost\n%s",
		loss.acknowledged, len(loss.acknowledgedAndLost), loss.deliveredAndLost, lostTasks, c.recoveryTable(run))
	if c.synchronous {
		assert.Empty(t, loss.acknowledgedAndLost, "acknowledged frames were lost")
		assert.Zero(t, lostTasks, "acknowledged tasks were lost")
	}
	if c.primaryKilled {
		assert.Positive(t, loss.deliveredAndLost, "no subscriber received a frame that the failover lost")
	}
	c.checkRows(run, stored)
	c.checkFeeds(surviving)
}

// readStreams returns the frames that the database has at the end of the run.
func (c *clusterRun) readStreams(run servicetest.Run) storedFrames {
	stored := storedFrames{}
	for _, p := range run.Publishes {
		if stored[p.Stream] != nil {
			continue
		}
		stored[p.Stream] = map[servicetest.Content]backlog.Position{}
		for f := range c.readFrames(p.Stream) {
			stored[p.Stream][servicetest.ContentOfReceived(f)] = backlog.Position{Epoch: f.GetPosition().GetEpoch(), Sequence: f.GetPosition().GetSequence()}
		}
	}
	return stored
}

// checkRows verifies that a failover keeps or loses each row together with its frame.
func (c *clusterRun) checkRows(run servicetest.Run, stored storedFrames) {
	var rows, frames []servicetest.Content
	for _, name := range pgtest.Query[[]string](c.t, pgtest.Dial(c.t, c.db.URL), "select array_agg(name) from orders") {
		rows = append(rows, servicetest.ContentOf(rowFrame(name)))
	}
	for _, p := range run.Publishes {
		if _, ok := stored[p.Stream][p.Content]; ok && p.Publisher == "trigger 0" {
			frames = append(frames, p.Content)
		}
	}
	require.NotEmpty(c.t, rows)
	assert.ElementsMatch(c.t, rows, frames, "the table and its stream differ")
}

// probeStream carries the frames that measure recovery times.
var probeStream = chaosStream("chat", 3)

// startProbes starts a publisher and a follower on each replica, a follower on the edge, and a
// publisher that uses only HAProxy and PostgreSQL.
func (c *clusterRun) startProbes() {
	probe := func(name string, publish func(context.Context, *chaosPublisher, *fanfarev1.FrameInput)) {
		p := c.newPublisher("probe "+name, 0)
		c.traffic.Go(func() error {
			defer p.disconnect()
			for c.trafficCtx.Err() == nil {
				ctx, cancel := context.WithTimeout(c.trafficCtx, time.Second)
				publish(ctx, p, p.frame(probeStream, false))
				cancel()
				sleepContext(c.trafficCtx, 200*time.Millisecond)
			}
			return nil
		})
	}
	probe("SQL", func(ctx context.Context, p *chaosPublisher, f *fanfarev1.FrameInput) {
		if p.connect(ctx) {
			_ = p.PublishInTransaction(ctx, p.conn, []*fanfarev1.FrameInput{f}, 0, true)
		}
	})
	for _, r := range c.replicas {
		client := func() fanfarev1.FanfareServiceClient { return r.stubs[0] }
		probe(r.name, func(ctx context.Context, p *chaosPublisher, f *fanfarev1.FrameInput) {
			p.Client = client
			_, _ = p.Publish(ctx, f)
		})
		c.startFollower("probe "+r.name, probeStream, servicetest.FollowerConfig{Client: client}).steady = true
	}
	c.startFollower("probe edge", probeStream, servicetest.FollowerConfig{Client: edgeClient}).steady = true
}

// recoveryTable lists the seconds from each recovery until each probe's first acknowledged
// publish, and until its first delivery of a probe frame published after the recovery.
func (c *clusterRun) recoveryTable(run servicetest.Run) string {
	var text strings.Builder
	w := tabwriter.NewWriter(&text, 0, 0, 2, ' ', 0)
	probes := slices.Concat([]string{"SQL"}, replicaHosts, []string{"edge"})
	fmt.Fprintf(w, "seconds until publishing/delivery\tfault lasted\t%s\n", strings.Join(probes, "\t"))
	for _, r := range c.recoveries {
		fmt.Fprintf(w, "%s\t%.1f", r.fault, (r.ended - r.injected).Seconds())
		since := func(at time.Duration) string { return fmt.Sprintf("%.1f", (at - r.ended).Seconds()) }
		for _, probe := range probes {
			published, delivered, prefix := "-", "-", "probe "+probe
			isNew := map[servicetest.Content]bool{}
			for _, p := range run.Publishes {
				isNew[p.Content] = strings.HasPrefix(p.Publisher, "probe") && p.StartedAt > r.ended
				if published == "-" && strings.HasPrefix(p.Publisher, prefix) && p.Result == servicetest.Confirmed && p.EndedAt > r.ended {
					published = since(p.EndedAt)
				}
			}
			for _, s := range run.Subscribers {
				if !strings.HasPrefix(s.Name, prefix) {
					continue
				}
				if i := slices.IndexFunc(s.Events, func(e servicetest.Event) bool { return isNew[e.Content] }); i >= 0 {
					delivered = since(s.Events[i].At)
				}
			}
			fmt.Fprintf(w, "\t%s/%s", published, delivered)
		}
		fmt.Fprintln(w)
	}
	_ = w.Flush()
	return text.String()
}
