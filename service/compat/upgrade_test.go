//go:build compat

package compat

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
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
	source := os.Getenv("FANFARE_TEST_PREVIOUS_SOURCE")
	require.NotEmpty(t, source, "FANFARE_TEST_PREVIOUS_SOURCE is not set; run make test-upgrade")
	return filepath.Join(source, "bin", "fanfare"), testenv.Build(t, "cmd/fanfare")
}

// TestPostgreSQLUpgrade stops the previous release's replicas, migrates, and starts new ones. The
// application's SQL must keep working throughout.
func TestPostgreSQLUpgrade(t *testing.T) {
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
			url := server.NewDatabase(t)
			admin := pgtest.Dial(t, url)
			pgtest.Exec(t, admin, "create role shop login; create role fanfare_server login")
			installSchema(t, oldBinary, url)
			as := func(role string) string { return strings.Replace(url, "postgres@", role+"@", 1) }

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

			d.step("refused upgrade", func() {
				d.stop(0)
				output, err := fanfareCommand(newBinary, "migrate", "--store", url).CombinedOutput()
				require.Error(t, err)
				require.Contains(t, string(output), "stop all replicas")
				d.start(0, oldBinary)
			})
			d.step("upgrade", func() {
				d.stop(0)
				d.stop(1)
				d.awaitOrders() // leaves rows of the old schema in the outbox
				d.revoke("during the upgrade")
				migrate(t, server, url)
				pgtest.Exec(t, admin, serverGrantsSQL)
				d.awaitOrders()
				d.start(0, newBinary)
				d.start(1, newBinary)
			})
			d.finish()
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
	// The blocker does not publish, because the migration would then wait for it.
	pgtest.Exec(t, blocker, "select fanfare.publish('c', 's', 'x', idempotency_key => 'a')")
	pgtest.Exec(t, blocker, "begin; select from fanfare.streams for update")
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
	d.step("upgrade", func() {
		d.stop(0)
		d.start(0, newBinary)
	})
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
	adminToken        string
	client            *clientlib.Client                // balances across the replicas
	stubs             []fanfarev1.FanfareServiceClient // one per replica

	app           application
	traffic       *servicetest.Traffic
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
	d.processes = make([]*servicetest.Process, replicas)
	for i := range replicas {
		d.addresses = append(d.addresses, testenv.FreeAddress(t))
		d.start(i, oldBinary)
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

// start starts replica i, which must not be running.
func (d *deployment) start(i int, binary string) {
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
	assert.Empty(d.t, p.Stderr.Lines("level=ERROR"))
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
	enableFeed := fanfareCommand(d.oldBinary, "policy", "set", "orders", "--feed-backlog", "1000000")
	enableFeed.Env = []string{"FANFARE_SERVER=" + d.addresses[0], "FANFARE_TOKEN=" + d.adminToken}
	commandOutput(t, enableFeed)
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

	random := testenv.NewRandom(t)
	d.traffic = servicetest.StartTraffic(t, func() fanfarev1.FanfareServiceClient { return d.stubs[random.IntN(len(d.stubs))] })
	d.traffic.AddUnkeyedPublishers()
	d.step("start", func() {})
	return d.traffic
}

// step changes the deployment, and checks that each feature works afterwards.
func (d *deployment) step(name string, change func()) {
	t := d.t
	t.Logf("after %d frames and %d orders: %s", d.traffic.Acknowledged(), d.orders.Load(), name)
	change()
	d.traffic.AwaitEachPublisher(40)
	d.awaitOrders()
	members, err := d.client.GetPresence(clienttest.Context(t), room)
	require.NoError(t, err)
	require.Equal(t, []clientlib.Member{member}, members)

	d.revoke(name)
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

func (d *deployment) awaitOrders() {
	orders := d.orders.Load()
	testenv.Eventually(d.t, "more orders", func() bool { return d.orders.Load() > orders+10 })
}

// revoke issues a token and revokes its subject. Each later step checks that the token is rejected.
func (d *deployment) revoke(subject string) {
	d.revokedTokens = append(d.revokedTokens, d.token(subject))
	d.app.revoke(subject)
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
