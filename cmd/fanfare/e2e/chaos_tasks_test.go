//go:build e2e

package e2e

import (
	"context"
	"fmt"
	"os"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/clientlib"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/clienttest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// TestTaskChaos runs tasks on eight worker processes and two replicas while injecting
// faults. Half of the tasks insert a row into the effects table and call complete_task in
// the same transaction, and the other half are completed through the Work RPC.
// "make chaos-tasks" runs the test at full size.
func TestTaskChaos(t *testing.T) {
	base := &chaosRun{t: t, ctx: t.Context(), random: testenv.NewRandom(t), db: servicetest.NewPostgreSQL(t)}
	base.startReplicas()
	c := newTaskChaosRun(base, 8, base.replicas[0].clientProxy.Addr(), base.replicas[1].clientProxy.Addr())
	faults := []func(chaosFault) error{
		c.killWorker, c.killReplica, c.killListenerBackend, c.suspendWorker,
		func(f chaosFault) error { return restartPostgres("immediate")(c.chaosRun, f) },
	}
	tasks, rounds := testenv.Scale(2_000, 100_000), testenv.Scale(1, 4)*len(faults)
	perRound := tasks / rounds
	for i := range rounds {
		producers := c.startProducers(perRound)
		c.awaitSQL("select count(*) >= $1 from completions", i*perRound+perRound/4)
		require.NoError(t, faults[i%len(faults)](chaosFault{replica: i % 2}), "round %d", i)
		require.NoError(t, producers.Wait())
	}
	c.awaitFinished()
	lost, retried := c.checkTasks()
	assert.Zero(t, lost, "lost tasks")
	assert.Positive(t, retried, "no fault interrupted a task")
}

// taskAuditSQL creates tables that record each task's side effect and completion. The
// tables have no unique constraints, so that duplicates are recorded.
const taskAuditSQL = `
	create table effects (task_id bigint, attempt int);
	create table completions (task_id bigint);
	create function record_completion() returns trigger language plpgsql as
		'begin insert into public.completions values (new.id); return null; end';
	create trigger record_completion after update on fanfare.tasks
		for each row when (new.state = 'completed') execute function record_completion()`

// Content types that select how a worker completes a task.
const (
	completeInSQL  = "sql"
	completeViaRPC = "stream"
)

// taskChaosRun is the state of one TestTaskChaos run. It embeds chaosRun, the state of the
// stream chaos test, to reuse its replicas and fault injection.
type taskChaosRun struct {
	*chaosRun
	addresses   []string
	client      fanfarev1.TaskServiceClient
	pool        *pgxpool.Pool
	workers     map[int]*servicetest.Process // by process ID
	lastPayload atomic.Int64

	ackedMu       sync.Mutex
	ackedPayloads [][]byte // payloads of acknowledged tasks
}

// newTaskChaosRun starts workers that connect to the running replicas at addresses.
func newTaskChaosRun(base *chaosRun, workers int, addresses ...string) *taskChaosRun {
	t := base.t
	c := &taskChaosRun{chaosRun: base, addresses: addresses, workers: map[int]*servicetest.Process{}}
	c.client = fanfarev1.NewTaskServiceClient(clienttest.Connect(t, c.addresses))
	pgtest.Exec(t, pgtest.Dial(t, c.db.URL), taskAuditSQL)
	var err error
	c.pool, err = pgxpool.New(c.ctx, c.db.URL)
	require.NoError(t, err)
	t.Cleanup(c.pool.Close)
	for range workers {
		c.startWorker()
	}
	return c
}

func (c *taskChaosRun) startWorker() {
	cmd, err := testBinaryCommand(c.t, roleWorker, append([]string{c.db.URL}, c.addresses...)...)
	require.NoError(c.t, err)
	p := servicetest.Launch(c.t, cmd)
	c.workers[p.PID()] = p
}

// startProducers enqueues n tasks in the background.
func (c *taskChaosRun) startProducers(n int) *errgroup.Group {
	const producers = 16
	var group errgroup.Group
	for first := range producers {
		group.Go(func() (err error) {
			for i := first; i < n && err == nil; i += producers {
				err = c.enqueue([]string{completeInSQL, completeViaRPC}[i%2])
			}
			return err
		})
	}
	return &group
}

// enqueue calls Enqueue until it succeeds. Each attempt uses a new payload, because a
// failed attempt may still have stored its task.
func (c *taskChaosRun) enqueue(contentType string) error {
	return c.await("a successful Enqueue", func() bool {
		payload := strconv.AppendInt(nil, c.lastPayload.Add(1), 10)
		_, err := c.client.Enqueue(c.ctx, &fanfarev1.EnqueueRequest{
			Channel: "chaos", Group: "workers", Payload: payload, ContentType: contentType, MaxAttempts: backlog.MaxAttempts,
		})
		if err != nil {
			return false
		}
		c.ackedMu.Lock()
		defer c.ackedMu.Unlock()
		c.ackedPayloads = append(c.ackedPayloads, payload)
		return true
	})
}

// awaitSQL waits until a query returns true. It retries after errors, because the database
// may be restarting.
func (c *taskChaosRun) awaitSQL(query string, args ...any) {
	var lastErr error
	err := c.await(query, func() (ok bool) {
		lastErr = c.pool.QueryRow(c.ctx, query, args...).Scan(&ok)
		return ok
	})
	require.NoError(c.t, err, "last query error: %v", lastErr)
}

func (c *taskChaosRun) awaitFinished() {
	c.awaitSQL("select not exists (select from fanfare.tasks where state in ('waiting', 'running'))")
}

// signalBusyWorker signals a worker that is between starting a transaction and calling
// complete_task. A table lock holds the worker at that point.
func (c *taskChaosRun) signalBusyWorker(signal syscall.Signal) *servicetest.Process {
	conn := pgtest.Dial(c.t, c.db.URL)
	pgtest.Exec(c.t, conn, "begin; lock table effects")
	defer pgtest.Exec(c.t, conn, "rollback")
	require.NoError(c.t, c.enqueue(completeInSQL))
	var pid int
	require.NoError(c.t, c.await("a blocked worker", func() bool {
		return c.pool.QueryRow(c.ctx, `select application_name::int from pg_stat_activity
			where wait_event = 'relation' and query like 'insert into effects%'`).Scan(&pid) == nil
	}))
	require.NoError(c.t, c.workers[pid].Signal(signal))
	if signal == syscall.SIGSTOP {
		// Signals are asynchronous, so hold the table lock until the worker has stopped.
		// Otherwise the worker might call complete_task first, which would lock the task's
		// row and keep other workers from taking over the task.
		require.NoError(c.t, c.await("the worker to stop", func() bool {
			stoppedPID, _ := syscall.Wait4(pid, nil, syscall.WUNTRACED|syscall.WNOHANG, nil)
			return stoppedPID == pid
		}))
	}
	return c.workers[pid]
}

func (c *taskChaosRun) killWorker(chaosFault) error {
	c.signalBusyWorker(syscall.SIGKILL)
	c.startWorker()
	return nil
}

// suspendWorker stops a worker until other workers have finished its tasks. The resumed
// worker then tries to commit with a stale lease token.
func (c *taskChaosRun) suspendWorker(chaosFault) error {
	p := c.signalBusyWorker(syscall.SIGSTOP)
	c.awaitFinished()
	require.NoError(c.t, p.Signal(syscall.SIGCONT))
	_, err := p.AwaitOutput(c.ctx, "commit effect: .*TASK_NOT_OPEN")
	return err
}

// checkTasks checks the stored tasks. It returns the numbers of acknowledged tasks that were
// not completed and of tasks that needed several attempts.
func (c *taskChaosRun) checkTasks() (lost, retried int) {
	t, conn := c.t, pgtest.Dial(c.t, c.db.URL)
	count := func(query string, args ...any) int {
		return pgtest.Query[int](t, conn, "select count(*) from ("+query+") found", args...)
	}
	const (
		completedSQL   = "select id from fanfare.tasks where state = 'completed'"
		wantEffectsSQL = "select id, attempt from fanfare.tasks where state = 'completed' and content_type = $1"
	)
	lost = count("select unnest($1::bytea[]) except select payload from fanfare.tasks where state = 'completed'", c.ackedPayloads)
	assert.Zero(t, count("select from fanfare.tasks group by payload having count(*) > 1"), "tasks stored twice")
	assert.Zero(t, count("table completions except all "+completedSQL), "extra completions")
	assert.Zero(t, count(wantEffectsSQL+" except all table effects", completeInSQL), "missing effects")
	assert.Zero(t, count("table effects except all "+wantEffectsSQL, completeInSQL), "extra effects")
	retried = count(completedSQL + " and attempt > 1")
	t.Logf("%d tasks acknowledged, %d completed, %d retried, %d effects", len(c.ackedPayloads), count(completedSQL), retried, count("table effects"))
	c.checkReplicaLogs()
	for pid, p := range c.workers {
		assert.NotRegexp(t, "DATA RACE|panic:|fatal error:|worker exited", p.Log(), "worker %d", pid)
	}
	return lost, retried
}

// runChaosWorker is the main function of a worker process.
func runChaosWorker(ctx context.Context, databaseURL string, addresses []string) error {
	config, err := pgxpool.ParseConfig(databaseURL)
	if err != nil {
		return err
	}
	config.MaxConns = 2
	config.ConnConfig.RuntimeParams["application_name"] = strconv.Itoa(os.Getpid())
	pool, err := pgxpool.NewWithConfig(ctx, config)
	if err != nil {
		return err
	}
	client, err := clientlib.Dial(strings.Join(addresses, ","))
	if err != nil {
		return err
	}
	// The handler ignores cancellation, so only the lease token can prevent a duplicate row
	// in the effects table.
	handler := func(_ context.Context, task *clientlib.Task) error {
		if task.ContentType == completeViaRPC {
			return nil
		}
		err := pgx.BeginFunc(ctx, pool, func(tx pgx.Tx) error {
			if _, err := tx.Exec(ctx, "insert into effects values ($1, $2)", task.ID, task.Attempt); err != nil {
				return err
			}
			_, err := tx.Exec(ctx, "select fanfare.complete_task($1, $2)", task.ID, task.LeaseToken)
			return err
		})
		if err != nil {
			fmt.Println("commit effect:", err)
			return clientlib.RetryAfter(100*time.Millisecond, err)
		}
		return nil
	}
	return client.Work(ctx, "chaos", "workers", handler, clientlib.WorkOptions{Concurrency: 8, Lease: time.Second})
}
