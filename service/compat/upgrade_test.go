//go:build compat

package compat

import (
	"context"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/clientlib"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/clienttest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// upgradeBinaries returns the previous release and a build of the working tree.
func upgradeBinaries(t *testing.T) (oldBinary, newBinary string) {
	_, oldBinary = testenv.PreviousRelease(t)
	return oldBinary, testenv.Build(t, "cmd/fanfare")
}

// TestRollingUpgrade follows the upgrade steps in docs/operations/deployment.md under load.
func TestRollingUpgrade(t *testing.T) {
	oldBinary, newBinary := upgradeBinaries(t)
	for name, migrate := range map[string]func(t *testing.T, server *pgtest.Server, url string){
		"migrate": func(t *testing.T, _ *pgtest.Server, url string) {
			// Replicas that migrate at startup do so at the same time.
			var wg sync.WaitGroup
			for range 3 {
				wg.Go(func() {
					output, err := fanfareCommand(newBinary, "migrate", "--store", url).CombinedOutput()
					assert.NoError(t, err, "%s", output)
				})
			}
			wg.Wait()
		},
		"migrate --print": func(t *testing.T, server *pgtest.Server, url string) {
			file := filepath.Join(t.TempDir(), "fanfare.sql")
			require.NoError(t, os.WriteFile(file, []byte(commandOutput(t, fanfareCommand(newBinary, "migrate", "--print"))), 0o600))
			server.RunClient(t, "psql", "-X", "-v", "ON_ERROR_STOP=1", "-f", file, url)
		},
	} {
		t.Run(name, func(t *testing.T) {
			server := pgtest.Start(t)
			freshURL, upgradedURL := server.NewDatabase(t), server.NewDatabase(t)
			pgtest.Exec(t, pgtest.Dial(t, freshURL), "create role shop login; create role fanfare_server login")
			installSchema(t, newBinary, freshURL)
			installSchema(t, oldBinary, upgradedURL)
			as := func(role string) string { return strings.Replace(upgradedURL, "postgres@", role+"@", 1) }

			d := startDeployment(t, oldBinary, 2, "--store", as("fanfare_server"), "--migrate", "off")
			orders, revocations, publishes := pgtest.Dial(t, as("shop")), pgtest.Dial(t, as("shop")), pgtest.Dial(t, as("shop"))
			traffic := d.startTraffic(application{
				order: func(ctx context.Context, id int64) error {
					_, err := orders.Exec(ctx, fmt.Sprintf(`insert into orders values (%d, 'acme');
						select pg_sleep(random() / 20), fanfare.enqueue('orders', 'ship', '%[1]d')`, id))
					return err
				},
				revoke: func(subject string) { pgtest.Exec(t, revocations, "select fanfare.revoke($1)", subject) },
			})
			traffic.AddSQLPublisher(publishes)

			d.step("migrate", func() { migrate(t, server, upgradedURL) })
			d.step("restart the old binary on the new schema", func() { d.replace(1, oldBinary) })
			pgtest.Exec(t, pgtest.Dial(t, upgradedURL), serverGrantsSQL)
			d.step("upgrade the first replica", func() { d.replace(0, newBinary) })
			d.step("upgrade the second replica", func() { d.replace(1, newBinary) })
			d.step("roll back the first replica", func() { d.replace(0, oldBinary) })
			d.step("roll back the second replica", func() { d.replace(1, oldBinary) })
			d.finish()
			require.Equal(t, dumpSchema(t, server, freshURL), dumpSchema(t, server, upgradedURL))
		})
	}
}

// A call that waits for a lock during the migration continues with the previous release's function
// body, which looks up its helpers in the new schema.
func TestPublishBlockedDuringUpgrade(t *testing.T) {
	oldBinary, newBinary := upgradeBinaries(t)
	url := pgtest.Start(t).NewDatabase(t)
	commandOutput(t, fanfareCommand(oldBinary, "migrate", "--store", url))
	blocker, publisher := pgtest.Dial(t, url), pgtest.Dial(t, url)
	pgtest.Exec(t, blocker, "begin; select fanfare.publish('c', 's', 'x', idempotency_key => 'a')")
	published := make(chan error, 1)
	go func() {
		_, err := publisher.Exec(t.Context(), "select fanfare.publish_batch('{c,c}', '{s,s}', '{y,z}', idempotency_keys => '{b,c}')")
		published <- err
	}()
	testenv.Eventually(t, "the publish to block", func() bool {
		return pgtest.Query[bool](t, blocker, "select exists (select from pg_locks where not granted)")
	})

	commandOutput(t, fanfareCommand(newBinary, "migrate", "--store", url))
	pgtest.Exec(t, blocker, "commit")
	require.NoError(t, <-published)
}

// The triggers and grants of the previous release must keep working, and its commands must accept
// the new triggers after a rollback.
func TestStreamedTablesSurviveUpgrade(t *testing.T) {
	oldBinary, newBinary := upgradeBinaries(t)
	url := pgtest.Start(t).NewDatabase(t)
	commandOutput(t, fanfareCommand(oldBinary, "migrate", "--store", url))
	admin := pgtest.Dial(t, url)
	pgtest.Exec(t, admin, `create role shop login; grant create on schema public to shop; grant usage on schema fanfare to shop;
		grant execute on function fanfare.send_change, fanfare.stream_table, fanfare.unstream_table, fanfare.send_row to shop`)
	shop := pgtest.Dial(t, strings.Replace(url, "postgres@", "shop@", 1))
	const streamSQL = `select fanfare.stream_table('t', 'signals', '{s}'), fanfare.stream_table('t', 'rows', '{s}', '{}');`
	pgtest.Exec(t, shop, "create table t (id int primary key, s text);"+streamSQL+
		"create trigger send after insert or update on t for each row execute function fanfare.send_row('by hand', 's')")
	requireFrames := func() {
		t.Helper()
		for _, sql := range []string{"insert into t values (1, 'a'), (2, 'a')", "update t set s = 'b' where id = 2", "truncate t"} {
			pgtest.Exec(t, shop, sql)
		}
		require.Equal(t, []string{"by hand: aaab", "rows: aaaabb", "signals: aaabb"}, pgtest.Query[[]string](t, admin, `
			with sent as (delete from fanfare.outbox returning *)
			select array(select channel || ': ' || string_agg(scope, '' order by scope) from sent group by channel order by 1)`))
	}
	requireFrames()

	commandOutput(t, fanfareCommand(newBinary, "migrate", "--store", url))
	requireFrames()

	pgtest.Exec(t, shop, streamSQL)
	require.Equal(t, 3, pgtest.Query[int](t, admin, "select count(*) from pg_trigger where tgfoid = 'fanfare.send_signals'::regproc"))
	requireFrames()

	for _, command := range []string{"migrate", "doctor"} {
		commandOutput(t, fanfareCommand(oldBinary, command, "--store", url))
	}
	requireFrames()

	d := startDeployment(t, oldBinary, 1, "--store", url)
	signals := subscribe(t, d.client, clientlib.Stream{Channel: "signals", Scope: "c"})
	pgtest.Exec(t, shop, "insert into t values (3, 'c')")
	require.JSONEq(t, `{"op": "signal"}`, string(next[*clientlib.Frame](t, signals).Payload))
	d.stop(0)
}

func TestSQLiteUpgrade(t *testing.T) {
	oldBinary, newBinary := upgradeBinaries(t)
	d := startDeployment(t, oldBinary, 1, "--store", "sqlite:"+filepath.Join(t.TempDir(), "fanfare.db"))
	d.startTraffic(application{
		order: func(ctx context.Context, id int64) error {
			_, err := d.client.Publish(ctx, clienttest.Frame("acme", fmt.Sprintf(`{"new": {"id": %d}}`, id)))
			if err == nil {
				_, err = d.client.Enqueue(ctx, "orders", "ship", fmt.Append(nil, id), clientlib.EnqueueOptions{UniqueKey: fmt.Sprint(id)})
			}
			time.Sleep(10 * time.Millisecond)
			return err
		},
		revoke: func(subject string) {
			_, err := d.client.Revoke(clienttest.Context(t), subject)
			require.NoError(t, err)
		},
	})
	d.step("upgrade", func() { d.replace(0, newBinary) })
	d.step("roll back", func() { d.replace(0, oldBinary) })
	d.step("upgrade again", func() { d.replace(0, newBinary) })
	d.finish()
}

func commandOutput(t *testing.T, cmd *exec.Cmd) string {
	t.Helper()
	var stderr strings.Builder
	cmd.Stderr = &stderr
	stdout, err := cmd.Output()
	require.NoError(t, err, "%s: %s", cmd, stderr.String())
	return strings.TrimSpace(string(stdout))
}

// fanfareCommand returns a command that inherits no settings from the environment.
func fanfareCommand(binary string, args ...string) *exec.Cmd {
	cmd := exec.Command(binary, args...)
	cmd.Env = []string{}
	return cmd
}

// serverGrantsSQL is from docs/reference/sql.md.
const serverGrantsSQL = `grant usage on schema fanfare to fanfare_server;
	grant select, insert, update, delete on all tables in schema fanfare to fanfare_server;
	grant execute on all functions in schema fanfare to fanfare_server;`

// installSchema migrates an empty database, and adds the grants and the hand-written trigger of
// the application role "shop".
func installSchema(t *testing.T, binary, url string) {
	commandOutput(t, fanfareCommand(binary, "migrate", "--store", url))
	pgtest.Exec(t, pgtest.Dial(t, url), serverGrantsSQL+`
		grant usage on schema fanfare to shop;
		grant execute on function fanfare.publish, fanfare.publish_bytes, fanfare.send_change, fanfare.enqueue, fanfare.revoke to shop;
		create table orders (id bigint primary key, tenant text);
		grant insert on orders to shop;
		create trigger send after insert or update or delete on orders for each row execute function fanfare.send_row('orders', 'tenant', 'id')`)
}

// dumpSchema returns all definitions, owners and privileges. An upgrade renames outdated
// functions to *_obsolete so that calls in progress can finish. A fresh schema has no such
// functions, so dumpSchema drops them first.
func dumpSchema(t *testing.T, server *pgtest.Server, url string) string {
	conn := pgtest.Dial(t, url)
	for _, function := range pgtest.Query[[]string](t, conn, "select array(select oid::regprocedure::text from pg_proc where proname ~ '_obsolete$')") {
		pgtest.Exec(t, conn, "drop function "+function)
	}
	version := pgtest.Query[string](t, conn, `select concat_ws(E'\n', version, oldest_binary, settings, relations,
		array(select f from unnest(functions) f where f not like '%_obsolete(%')) from fanfare.fanfare_version, fanfare.settings`)
	file := filepath.Join(t.TempDir(), "schema.sql")
	server.RunClient(t, "pg_dump", "--schema-only", "--exclude-table", "fanfare.fanfare_version", "--file", file, url)
	dump, err := os.ReadFile(file)
	require.NoError(t, err)
	// Remove pg_dump's \restrict and \unrestrict lines, whose random key differs in every dump.
	return regexp.MustCompile(`(?m)^\\(un)?restrict .*$`).ReplaceAllString(string(dump), "") + version
}

// application is the part of the load that depends on the store.
type application struct {
	// order publishes {"new": {"id": id}} to the stream orders/acme, and enqueues a task whose
	// payload is the ID for the group orders/ship.
	order  func(ctx context.Context, id int64) error
	revoke func(subject string)
}

// deployment runs server processes on one store, and clients that use each feature without
// pause while a test replaces the processes.
type deployment struct {
	t                 *testing.T
	oldBinary, secret string
	flags, addresses  []string
	processes         []*servicetest.Process
	binaries          []string // of the processes
	adminToken        string
	client            *clientlib.Client                // balances across the replicas
	stubs             []fanfarev1.FanfareServiceClient // one per replica

	app           application
	traffic       *servicetest.Traffic
	policy        string             // as the previous release printed it
	saved         clientlib.Position // of order 1
	waitingTask   int64
	revokedTokens []string
	orders        atomic.Int64
	shipped       sync.Map // task payloads
	stopOrders    func()
	feed          *clientlib.Subscription
}

func startDeployment(t *testing.T, oldBinary string, replicas int, flags ...string) *deployment {
	d := &deployment{t: t, oldBinary: oldBinary, flags: flags, secret: filepath.Join(t.TempDir(), "secret")}
	require.NoError(t, os.WriteFile(d.secret, []byte(strings.Repeat("s", 32)), 0o600))
	d.adminToken = d.token(member.Name, "--admin", "--publish", "*", "--presence", "*", "--enqueue", "*", "--work", "*",
		"--subscribe", "fanfare.feed")
	// A subject would add a header to each frame, which the validators would take for a change.
	trafficToken := bearer(d.token("", "--publish", "*", "--quota-publish-rate", "1000000000"))
	d.processes, d.binaries = make([]*servicetest.Process, replicas), make([]string, replicas)
	for i := range replicas {
		d.addresses = append(d.addresses, pgtest.FreeAddress(t))
		d.replace(i, oldBinary)
		d.stubs = append(d.stubs, fanfarev1.NewFanfareServiceClient(
			clienttest.Connect(t, []string{d.addresses[i]}, grpc.WithPerRPCCredentials(trafficToken))))
	}
	d.client = clienttest.FromConn(t, clienttest.Connect(t, d.addresses), clientlib.WithToken(d.adminToken))
	return d
}

// bearer sends a token over a plaintext connection.
type bearer string

func (b bearer) GetRequestMetadata(context.Context, ...string) (map[string]string, error) {
	return map[string]string{"authorization": "Bearer " + string(b)}, nil
}

func (bearer) RequireTransportSecurity() bool { return false }

func (d *deployment) token(subject string, flags ...string) string {
	args := []string{"token", "--jwt-secret-file", d.secret, "--subject", subject, "--subscribe", "*"}
	return commandOutput(d.t, fanfareCommand(d.oldBinary, append(args, flags...)...))
}

// cli runs a command of the previous release against the first replica.
func (d *deployment) cli(args ...string) string {
	cmd := fanfareCommand(d.oldBinary, args...)
	cmd.Env = []string{"FANFARE_SERVER=" + d.addresses[0], "FANFARE_TOKEN=" + d.adminToken}
	return commandOutput(d.t, cmd)
}

// replace stops replica i if it is running, and starts binary in its place.
func (d *deployment) replace(i int, binary string) {
	if d.processes[i] != nil {
		d.stop(i)
	}
	d.binaries[i] = binary
	d.processes[i] = servicetest.Launch(d.t, fanfareCommand(binary, append([]string{"serve", "--grpc", d.addresses[i],
		"--http", "off", "--drain-delay", "0", "--backlog", "1000000000", "--jwt-secret-file", d.secret}, d.flags...)...))
	_, err := d.processes[i].AwaitReady(d.t.Context())
	require.NoError(d.t, err)
}

// stop drains replica i and checks that it logged no errors.
func (d *deployment) stop(i int) {
	p := d.processes[i]
	require.NoError(d.t, p.Signal(syscall.SIGTERM))
	require.NoError(d.t, p.AwaitExit(d.t.Context()))
	assert.Empty(d.t, slices.DeleteFunc(p.Stderr.Lines("level=ERROR"), func(line string) bool {
		// 0.9.0 can log this for a call that is canceled just as it starts.
		return d.binaries[i] == d.oldBinary && strings.Contains(line, "set send compressor called after headers sent or stream done")
	}))
}

var (
	ordersStream = clienttest.Stream("acme")
	room         = clientlib.Stream{Channel: "room"}
	member       = clientlib.Member{Name: "service:test"}
)

// startTraffic creates the state that must survive an upgrade, and starts the load.
func (d *deployment) startTraffic(app application) *servicetest.Traffic {
	t := d.t
	d.app = app
	d.cli("policy", "set", "orders", "--feed-backlog", "1000000", "--retention-age", "72h")
	d.policy = d.cli("policy", "list")
	d.feed = subscribe(t, d.client, clientlib.Feed("orders"))
	next[*clientlib.Subscribed](t, d.client.Subscribe(t.Context(), room, clientlib.Live(), clientlib.WithJoin(member)))
	waiting, err := d.client.Enqueue(t.Context(), "orders", "later", []byte("waiting"), clientlib.EnqueueOptions{})
	require.NoError(t, err)
	d.waitingTask = waiting.ID

	var stop atomic.Bool
	var worker, orders sync.WaitGroup
	d.stopOrders = func() {
		stop.Store(true)
		orders.Wait()
	}
	t.Cleanup(worker.Wait)
	t.Cleanup(d.stopOrders)
	worker.Go(func() {
		_ = d.client.Work(t.Context(), "orders", "ship", func(_ context.Context, task *clientlib.Task) error {
			d.shipped.Store(string(task.Payload), true)
			return nil
		}, clientlib.WorkOptions{Lease: 5 * time.Second}) // finish checks that every task ran
	})
	orders.Go(func() {
		for !stop.Load() && assert.NoError(t, app.order(t.Context(), d.orders.Load()+1)) {
			d.orders.Add(1)
		}
	})
	d.saved = next[*clientlib.Frame](t, subscribe(t, d.client, ordersStream)).Position

	d.traffic = servicetest.StartTraffic(t, func() fanfarev1.FanfareServiceClient { return d.stubs[rand.N(len(d.stubs))] })
	d.traffic.AddUnkeyedPublishers()
	d.step("start", func() {})
	return d.traffic
}

// step changes the deployment, and checks that each feature works afterwards.
func (d *deployment) step(name string, change func()) {
	t := d.t
	t.Logf("after %d frames and %d orders: %s", d.traffic.Acknowledged(), d.orders.Load(), name)
	change()
	orders := d.orders.Load()
	d.traffic.AwaitEachPublisher(40)
	testenv.Eventually(t, "more orders", func() bool { return d.orders.Load() > orders+10 })
	members, err := d.client.GetPresence(clienttest.Context(t), room)
	require.NoError(t, err)
	require.Equal(t, []clientlib.Member{member}, members)
	require.Equal(t, d.policy, d.cli("policy", "list"))

	d.revokedTokens = append(d.revokedTokens, d.token(name))
	d.app.revoke(name)
	for _, address := range d.addresses {
		conn, err := grpc.NewClient(address, grpc.WithTransportCredentials(insecure.NewCredentials()))
		require.NoError(t, err)
		defer conn.Close()
		for _, token := range d.revokedTokens {
			ctx := metadata.AppendToOutgoingContext(t.Context(), "authorization", "Bearer "+token)
			testenv.Eventually(t, "a revoked token to be rejected", func() bool {
				_, err := fanfarev1.NewFanfareServiceClient(conn).GetStream(ctx, &fanfarev1.GetStreamRequest{Channel: "orders", Scope: "acme"})
				return status.Code(err) == codes.Unauthenticated
			})
		}
	}
}

// finish stops the load, checks that nothing was lost or repeated, and stops the replicas.
func (d *deployment) finish() {
	t := d.t
	d.stopOrders()
	d.traffic.Finish()
	d.requireOrders(d.feed, 1)
	d.requireOrders(d.client.Subscribe(t.Context(), ordersStream, clientlib.After(d.saved)), 2)
	for id := range d.orders.Load() {
		testenv.Eventually(t, fmt.Sprint("the task of order ", id+1), func() bool {
			_, ok := d.shipped.Load(fmt.Sprint(id + 1))
			return ok
		})
	}
	task, err := d.client.ClaimTask(clienttest.Context(t), d.waitingTask, time.Minute)
	require.NoError(t, err)
	require.Equal(t, "waiting", string(task.Payload))
	for i := range d.processes {
		d.stop(i)
	}
}

// requireOrders reads every order from ID first on. A gap is an error.
func (d *deployment) requireOrders(sub *clientlib.Subscription, first int64) {
	want := first
	for frame, err := range sub.Frames(clienttest.Context(d.t)) {
		require.NoError(d.t, err)
		require.Contains(d.t, string(frame.Payload), fmt.Sprintf(`"new": {"id": %d}`, want))
		if want == d.orders.Load() {
			return
		}
		want++
	}
	d.t.Fatalf("the subscription ended before order %d", want)
}
