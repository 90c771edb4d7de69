//go:build compat

package compat

import (
	"context"
	"fmt"
	"net/url"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// guideBlock returns the first code block of a guide that contains text.
func guideBlock(t *testing.T, guide, text string) string {
	t.Helper()
	return testenv.ReadDoc(t, "docs/guides/"+guide).Block(t, "", text)
}

// consumerFixture runs the code of docs/guides/consumers.md through a transaction pooler.
type consumerFixture struct {
	t                         *testing.T
	conn                      *pgx.Conn
	url, pooler, dir, address string
}

func newConsumerFixture(t *testing.T) *consumerFixture {
	t.Parallel()
	fx := &consumerFixture{t: t, url: servicetest.MigrateDatabase(t, pgtest.NewDatabase(t)), dir: t.TempDir()}
	fx.conn = pgtest.Dial(t, fx.url)
	role := fx.conn.Config().Database + "_shop"
	pgtest.Exec(t, fx.conn, strings.ReplaceAll("create role shop login password 'x';"+fx.block("-- consumers.sql"), "shop", role))
	t.Cleanup(func() { _, _ = fx.conn.Exec(context.Background(), "drop owned by "+role+"; drop role "+role) })
	asRole, err := url.Parse(fx.url)
	require.NoError(t, err)
	asRole.User = url.UserPassword(role, "x")
	fx.pooler = startPgBouncer(t, "NEW", "transaction", asRole.String())
	_, fx.address = servicetest.Serve(t, "--store", fx.url)
	require.NoError(t, os.Symlink(filepath.Join(testenv.Root(t), "proto"), filepath.Join(fx.dir, "proto")))
	connect := guideBlock(t, "stubs.md", "insecure_channel") + guideBlock(t, "stubs.md", "def responses")
	fx.write("connect.py", strings.ReplaceAll(connect, "127.0.0.1:7420", fx.address))
	fx.write("effects.py", fx.block("# effects.py"))
	fx.write("consumer.py", fx.block("# consumer.py"))
	return fx
}

func (fx *consumerFixture) block(text string) string { return guideBlock(fx.t, "consumers.md", text) }

func (fx *consumerFixture) write(name, content string) {
	require.NoError(fx.t, os.WriteFile(filepath.Join(fx.dir, name), []byte(content), 0o600))
}

func (fx *consumerFixture) startInstance() *servicetest.Process {
	cmd := frameworkCommand(fx.t, fx.dir, `PYTHONPATH="$0/gen/python" exec "$tools/bin/python" consumer.py`)
	cmd.Env = append(cmd.Env, "DATABASE_URL="+fx.pooler)
	return servicetest.Launch(fx.t, cmd)
}

// send sends each state to one order, and waits until the feed has them all.
func (fx *consumerFixture) send(states ...string) {
	const head = "select split_part(fanfare.head('fanfare.feed', 'orders'), '-', 2)::int"
	want := pgtest.Query[int](fx.t, fx.conn, head) + len(states)
	pgtest.Exec(fx.t, fx.conn, "select fanfare.send_bytes('orders', '1', state::bytea) from unnest($1::text[]) state", states)
	testenv.Eventually(fx.t, "the feed has the frames", func() bool { return pgtest.Query[int](fx.t, fx.conn, head) == want })
}

// requireHistory waits until the guide's query reports a lag, and then checks the effects.
func (fx *consumerFixture) requireHistory(lag int, states ...string) {
	fx.t.Helper()
	testenv.Eventually(fx.t, fmt.Sprint("a lag of ", lag), func() bool { return pgtest.Query[int](fx.t, fx.conn, fx.block("as lag")) == lag })
	require.Equal(fx.t, states, pgtest.Query[[]string](fx.t, fx.conn, "select array_agg(state order by id) from order_history"))
}

func TestConsumersGuide_KilledAndFrozenInstances(t *testing.T) {
	fx := newConsumerFixture(t)
	blocker := pgtest.Dial(t, fx.url)
	var sent []string
	for _, signal := range []syscall.Signal{syscall.SIGKILL, syscall.SIGSTOP} {
		instances := []*servicetest.Process{fx.startInstance(), fx.startInstance()}
		for i := range 200 {
			sent = append(sent, fmt.Sprint("state ", i))
			fx.send(sent[len(sent)-1])
		}
		fx.requireHistory(0, sent...)

		// Signal the instances while one has updated the row and has not committed.
		pgtest.Exec(t, blocker, "begin; lock order_history")
		sent = append(sent, "shipped")
		fx.send("shipped")
		testenv.Eventually(t, "an instance waits", func() bool {
			return pgtest.Query[bool](t, blocker, "select exists (select from pg_locks where relation = 'order_history'::regclass and not granted)")
		})
		for _, instance := range instances {
			require.NoError(t, instance.Signal(signal))
		}
		pgtest.Exec(t, blocker, "rollback")
		successor := fx.startInstance()
		fx.requireHistory(0, sent...)

		successor.Kill()
		if signal == syscall.SIGSTOP {
			for _, instance := range instances {
				require.NoError(t, instance.Signal(syscall.SIGCONT))
			}
		}
	}
	fx.send("last")
	fx.requireHistory(0, append(sent, "last")...)
	require.Equal(t, 2, pgtest.Query[int](t, fx.conn, "select count(*) from fanfare.tasks"))
}

func TestConsumersGuide_ReplacesSilentCall(t *testing.T) {
	fx := newConsumerFixture(t)
	// The time limit becomes shorter than the interval between heartbeats.
	fx.write("consumer.py", "import threading\ntimer = threading.Timer\n"+
		"threading.Timer = lambda seconds, cancel: timer(seconds / 30, cancel)\n"+fx.block("# consumer.py"))
	_, err := fx.startInstance().AwaitOutput(t.Context(), "StatusCode.CANCEL")
	require.NoError(t, err)
	fx.send("after")
	fx.requireHistory(0, "after")
}

func TestConsumersGuide_SkipsFailingFrame(t *testing.T) {
	fx := newConsumerFixture(t)
	const handle = "def handle(db, checkpoint, response):\n"
	fx.write("consumer.py", strings.Replace(fx.block("# consumer.py"), handle, handle+fx.block("frame.position.epoch"), 1))
	fx.send("before", `\xff`, "after")
	_, err := fx.startInstance().AwaitOutput(t.Context(), "UnicodeDecodeError")
	require.NoError(t, err)
	fx.requireHistory(2, "before")

	cmd := frameworkCommand(t, fx.dir, fx.block("fanfare subscribe"))
	cmd.Env = append(cmd.Env, "FANFARE_SERVER="+fx.address, "TOKEN="+pgtest.Query[string](t, fx.conn, "select token from consumers"))
	position := regexp.MustCompile(`"type":"frame".*?"position":"([\d-]+)"`).FindStringSubmatch(mustRunCommand(t, cmd))
	require.NotNil(t, position)
	pgtest.Exec(t, fx.conn, strings.Replace(fx.block("'POSITION'"), "POSITION", position[1], 1))
	fx.requireHistory(0, "before", "after")
}

func TestConsumersGuide_StopsOrRebuildsAtGap(t *testing.T) {
	fx := newConsumerFixture(t)
	instance := fx.startInstance()
	fx.send("first")
	fx.requireHistory(0, "first")
	instance.Kill()

	// A token from another epoch makes the server repeat the feed after a gap.
	pgtest.Exec(t, fx.conn, "update consumers set token = '1-1'")
	fx.send("second")
	instance = fx.startInstance()
	_, err := instance.AwaitOutput(t.Context(), "(?s)RuntimeError: frames are missing.*RuntimeError: frames are missing")
	require.NoError(t, err)
	fx.requireHistory(1, "first")
	instance.Kill()

	pgtest.Exec(t, fx.conn, "grant delete on order_history to public")
	fx.write("effects.py", fx.block("# effects.py")+"def handle_gap(db): db.execute('delete from order_history')\n")
	fx.startInstance()
	fx.requireHistory(0, "first", "second")
}

func TestConsumersGuide_NoticesFramesTrimmedBeforeFirstStart(t *testing.T) {
	fx := newConsumerFixture(t)
	pgtest.Exec(t, fx.conn, "select fanfare.set_policy('orders', feed_backlog => 1)")
	fx.send(slices.Repeat([]string{"state"}, 1000)...)
	instance := fx.startInstance()
	testenv.Eventually(t, "the consumer reports the gap", func() bool { return strings.Contains(instance.Log(), "RuntimeError: frames are missing") })
	require.Zero(t, pgtest.Query[int](t, fx.conn, "select count(*) from order_history"))
}

func TestConsumersGuide_ExitsAtSeal(t *testing.T) {
	fx := newConsumerFixture(t)
	fx.write("consumer.py", strings.Replace(fx.block("# consumer.py"), `channel="fanfare.feed", scope="orders"`, `channel="orders", scope="1"`, 1))
	fx.send("first")
	pgtest.Exec(t, fx.conn, "select fanfare.send('orders', '1', 'last', seal => true)")
	for _, instance := range []*servicetest.Process{fx.startInstance(), fx.startInstance()} {
		require.NoError(t, instance.AwaitExit(t.Context()))
	}
	require.Equal(t, []string{"first", "last"}, pgtest.Query[[]string](t, fx.conn, "select array_agg(state order by id) from order_history"))
}

func TestConsumersGuide_ReportsGapAfterFeedWasDisabled(t *testing.T) {
	fx := newConsumerFixture(t)
	instance := fx.startInstance()
	fx.send("first")
	fx.requireHistory(0, "first")
	fx.write("disable.py", `from connect import pb, stub
stub.SetPolicy(pb.SetPolicyRequest(policy=pb.Policy(channel="orders", backlog=10), update_mask={"paths": ["*"]}))
stub.Publish(pb.PublishRequest(frame=pb.FrameInput(channel="orders", payload=b"missed")))`)
	mustRunCommand(t, frameworkCommand(t, fx.dir, `PYTHONPATH="$0/gen/python" "$tools/bin/python" disable.py`))
	_, err := instance.AwaitOutput(t.Context(), "INVALID_ARGUMENT")
	require.NoError(t, err)

	pgtest.Exec(t, fx.conn, "select fanfare.set_policy('orders', feed_backlog => 10)")
	_, err = instance.AwaitOutput(t.Context(), "(?s)INVALID_ARGUMENT.*RuntimeError: the feed was disabled")
	require.NoError(t, err)
	pgtest.Exec(t, fx.conn, "select fanfare.send('orders', '1', 'after')")
	_, err = instance.AwaitOutput(t.Context(), "RuntimeError: frames are missing")
	require.NoError(t, err)
	require.Equal(t, 1, pgtest.Query[int](t, fx.conn, "select count(*) from order_history"))
}
