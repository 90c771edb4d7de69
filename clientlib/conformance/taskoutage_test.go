//go:build e2e && compat

package conformance_test

import (
	"testing"
	"time"

	"github.com/stretchr/testify/assert"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// TestTaskOutage lets handlers in every language finish during a database outage that outlasts
// their leases. None of their tasks may run again or die, but those of a dead worker must.
func TestTaskOutage(t *testing.T) {
	const outage = 45 * time.Second
	commands := agentCommands(t)
	t.Run("PostgreSQL stops", func(t *testing.T) {
		t.Parallel()
		testTaskOutage(t, commands, func(server *pgtest.Server, _ []*node) {
			server.Stop("immediate")
			time.Sleep(outage)
			server.StartAgain()
		})
	})
	t.Run("no response", func(t *testing.T) {
		t.Parallel()
		testTaskOutage(t, commands, func(_ *pgtest.Server, nodes []*node) {
			for _, n := range nodes {
				n.dropDatabaseTraffic()
			}
			time.Sleep(outage)
			for _, n := range nodes { // the idle replica returns first
				n.restoreDatabase()
				time.Sleep(2 * time.Second)
			}
		})
	})
}

func testTaskOutage(t *testing.T, commands map[string][]string, outage func(*pgtest.Server, []*node)) {
	const tasksPerGroup = 20
	server, d := pgtest.Start(t), newDeployment(t, 3)
	d.databaseURL = server.NewDatabase(t)
	for _, n := range d.nodes {
		n.link.SetTarget(t, d.databaseURL)
		n.listenLink.SetTarget(t, d.databaseURL)
	}
	d.start(d.nodes...)
	agents := map[string][]*agent{}
	for name, command := range commands {
		for _, address := range d.addresses()[1:] { // the first replica has no workers
			agents[name] = append(agents[name], d.startAgent(name, command, []string{address}, false))
		}
	}
	conn := pgtest.Dial(t, d.databaseURL)
	count := func(condition string, args ...any) int {
		return pgtest.Query[int](t, conn, "select count(*) from fanfare.tasks where "+condition, args...)
	}
	var started consumer
	for name := range commands {
		pgtest.Exec(t, conn, `select fanfare.enqueue('tasks', $1, '', max_attempts => 1 + n % 2) from generate_series(1, $2::int) n`, name, tasksPerGroup)
		for _, a := range agents[name] {
			for range tasksPerGroup / 2 {
				a.send(message{"op": "work", "id": "w", "channel": "tasks", "group": name, "handler_ms": 15_000})
			}
			d.follow(a, "w", started.handleAgentEvent)
		}
	}
	testenv.Eventually(t, "all handlers to start", func() (all bool) {
		started.update(func() { all = len(started.payloads) == len(commands)*tasksPerGroup })
		return all
	})
	pgtest.Exec(t, conn, `select fanfare.enqueue('tasks', 'dead worker', '', max_attempts => 1);
		select fanfare._claim_tasks('tasks', 'dead worker', 1, 1, '30 s', 'infinity')`)
	assert.Zero(t, count("state <> 'running'"), "handlers finished before the outage")

	outage(server, d.nodes)

	conn = pgtest.Dial(t, d.databaseURL)
	d.awaitStable(d.nodes...)
	testenv.Eventually(t, "all first attempts to end", func() bool { return count("state = 'running' and attempt = 1") == 0 })
	for name := range commands {
		repeated, dead := count("group_name = $1 and attempt > 1", name), count("group_name = $1 and state = 'dead'", name)
		t.Logf("%-14s of %d tasks, %d ran again and %d died", name, tasksPerGroup, repeated, dead)
		assert.Equal(t, tasksPerGroup, count("group_name = $1 and state = 'completed' and attempt = 1", name), name)
	}
}
