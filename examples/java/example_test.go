//go:build compat

// Package java_test runs the Java example, which "make test-java" builds first.
package java_test

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/relaytest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

func TestMain(m *testing.M) { os.Exit(pgtest.Run(m)) }

const orders = 20

// instrumentSQL records the committed changes in the order of their row locks. It also makes the
// commit of the state "rejected" fail, which rolls back a transaction after its send.
const instrumentSQL = `
	create table changes (id bigint generated always as identity, order_id text, state text);
	create function record_change() returns trigger language plpgsql as $$
	begin
	  assert new.state <> 'rejected';
	  insert into changes (order_id, state) values (new.id, new.state);
	  return null;
	end $$;
	create constraint trigger record_change after insert or update on orders
	  initially deferred for each row execute function record_change()`

// deployment is PostgreSQL, a Fanfare server and up to two instances of the example.
type deployment struct {
	t             *testing.T
	db            *pgtest.Server
	dir, grpcAddr string
	target        string // the address that the instances dial
	fanfare       *servicetest.Process
	addresses     [2]string
	instances     [2]*servicetest.Process
}

func newDeployment(t *testing.T) *deployment {
	d := &deployment{t: t, db: pgtest.Start(t), dir: t.TempDir(), grpcAddr: testenv.FreeAddress(t)}
	require.NoError(t, os.WriteFile(filepath.Join(d.dir, "secret"), []byte(strings.Repeat("secret", 6)), 0o600))
	d.renewTokens()
	d.target = d.grpcAddr
	return d
}

// start starts the instances and Fanfare, and creates the orders.
func (d *deployment) start(instances int) {
	t := d.t
	for i := range instances {
		d.addresses[i] = testenv.FreeAddress(t)
		d.startInstance(i)
	}
	pgtest.Exec(t, d.dial(), instrumentSQL)
	d.startFanfare()
	for range orders {
		response, err := http.Post("http://"+d.addresses[0]+"/orders", "", nil)
		require.NoError(t, err)
		require.NoError(t, response.Body.Close())
		require.Equal(t, http.StatusOK, response.StatusCode)
	}
}

func (d *deployment) dial() *pgx.Conn { return pgtest.Dial(d.t, d.db.URL("postgres")) }

// renewTokens writes tokens with the README's permissions.
func (d *deployment) renewTokens() {
	for file, flags := range map[string]string{
		"token":       "--subject service:orders --subscribe fanfare.feed=orders --publish emails --work orders=emails",
		"relay-token": "--subject service:relay --subscribe orders --quota-subscriptions 20000",
	} {
		cmd := servicetest.Command(d.t, strings.Fields("token --jwt-secret-file secret "+flags)...)
		cmd.Dir = d.dir
		token, err := cmd.Output()
		require.NoError(d.t, err)
		require.NoError(d.t, os.WriteFile(filepath.Join(d.dir, file), token, 0o600))
	}
}

func (d *deployment) startFanfare() {
	d.fanfare, _ = servicetest.Serve(d.t, "--store", d.db.URL("postgres"), "--migrate", "off", "--grpc", d.grpcAddr,
		"--jwt-secret-file", filepath.Join(d.dir, "secret"), "--backlog", "100000")
}

func (d *deployment) startInstance(i int) {
	db, err := url.Parse(d.db.URL("postgres"))
	require.NoError(d.t, err)
	password, _ := db.User.Password()
	_, port, _ := strings.Cut(d.addresses[i], ":")
	process := servicetest.Launch(d.t, exec.Command("java", "-XX:TieredStopAtLevel=1", "-jar", "target/example.jar", "--server.port="+port,
		"--spring.datasource.url=jdbc:postgresql://"+db.Host+db.Path,
		"--spring.datasource.username="+db.User.Username(), "--spring.datasource.password="+password,
		"--fanfare.server="+d.target, "--fanfare.token-file="+filepath.Join(d.dir, "token"),
		"--fanfare.relay-token-file="+filepath.Join(d.dir, "relay-token")))
	_, err = process.AwaitOutput(d.t.Context(), "Started Application")
	require.NoError(d.t, err)
	d.instances[i] = process
}

// write changes random orders through both instances until ctx ends. It ignores failures,
// because the table "changes" tells which requests committed.
func (d *deployment) write(ctx context.Context, random testenv.Random) {
	client := http.Client{Timeout: time.Second}
	for ctx.Err() == nil {
		state := []string{"rejected", "shipped", fmt.Sprint(random.Int()), fmt.Sprint(random.Int())}[random.IntN(4)]
		// Both instances change the order at once, to compete for its row lock.
		var requests sync.WaitGroup
		order := 1 + random.IntN(orders)
		for i, state := range []string{state, fmt.Sprint(random.Int())} {
			requests.Go(func() {
				request, _ := http.NewRequestWithContext(ctx, http.MethodPut, fmt.Sprintf("http://%s/orders/%d/state/%s", d.addresses[i], order, state), nil)
				if response, err := client.Do(request); err == nil {
					_ = response.Body.Close()
				}
			})
		}
		requests.Wait()
		time.Sleep(20 * time.Millisecond)
	}
}

// awaitProgress waits until the consumer has applied changes that were made after the call.
func (d *deployment) awaitProgress(after string) {
	conn := d.dial()
	want := pgtest.Query[int](d.t, conn, "select count(*) + 20 from changes")
	testenv.Eventually(d.t, "progress after "+after, func() bool {
		return pgtest.Query[int](d.t, conn, "select count(*) from order_history") >= want
	})
}

// interruptConsumers signals the instances while one has updated the consumer's row and has not
// committed.
func (d *deployment) interruptConsumers(signal syscall.Signal) {
	blocker := d.dial()
	pgtest.Exec(d.t, blocker, "begin; lock order_history")
	testenv.Eventually(d.t, "a consumer waits", func() bool {
		return pgtest.Query[bool](d.t, blocker, "select exists (select from pg_locks where relation = 'order_history'::regclass and not granted)")
	})
	for _, instance := range d.instances {
		require.NoError(d.t, instance.Signal(signal))
	}
	pgtest.Exec(d.t, blocker, "rollback")
}

// readEvents reads n frames of order 1 from an instance, and returns the last event ID.
func (d *deployment) readEvents(instance int, lastID string, n int) (states []string, id string) {
	ctx, cancel := context.WithTimeout(d.t.Context(), testenv.Timeout)
	defer cancel()
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+d.addresses[instance]+"/orders/1/events", nil)
	require.NoError(d.t, err)
	request.Header.Set("Last-Event-ID", lastID)
	response, err := http.DefaultClient.Do(request)
	require.NoError(d.t, err)
	defer response.Body.Close()
	var event string
	for lines := bufio.NewScanner(response.Body); lines.Scan(); {
		field, value, _ := strings.Cut(lines.Text(), ":")
		value = strings.TrimPrefix(value, " ")
		switch {
		case field == "event":
			event = value
		case field == "data" && event == "message":
			states = append(states, value)
		case field == "id":
			id = value
		case lines.Text() == "" && len(states) == n:
			return states, id
		}
	}
	require.FailNow(d.t, "event stream ended", "got %d of %d frames", len(states), n)
	return nil, ""
}

func TestExample_AppliesEachChangeOnceDespiteFailures(t *testing.T) {
	d := newDeployment(t)
	d.start(2)
	ctx, stopWriting := context.WithCancel(t.Context())
	var writer sync.WaitGroup
	random := testenv.NewRandom(t)
	writer.Go(func() { d.write(ctx, random) })
	t.Cleanup(writer.Wait)
	d.awaitProgress("the start")

	// Instance 0 must take over from the frozen instance 1, or from its own killed process.
	d.interruptConsumers(syscall.SIGSTOP)
	d.instances[0].Kill()
	d.startInstance(0)
	d.awaitProgress("a freeze")
	require.NoError(t, d.instances[1].Signal(syscall.SIGCONT))
	d.awaitProgress("a thaw")

	d.interruptConsumers(syscall.SIGKILL)
	d.startInstance(0)
	d.startInstance(1)
	d.awaitProgress("killing both instances")

	d.fanfare.Kill()
	require.NoError(t, os.WriteFile(filepath.Join(d.dir, "secret"), []byte(strings.Repeat("rotated", 6)), 0o600))
	d.startFanfare()
	_, err := d.instances[0].AwaitOutput(t.Context(), "UNAUTHENTICATED")
	require.NoError(t, err)
	d.renewTokens()
	d.awaitProgress("killing Fanfare and renewing the token")

	d.db.Restart("immediate")
	d.awaitProgress("a crash of PostgreSQL")

	stopWriting()
	writer.Wait()
	conn := d.dial()
	testenv.Eventually(t, "the consumer and the workers catch up", func() bool {
		return pgtest.Query[bool](t, conn, `select (select count(*) from order_history) >= (select count(*) from changes)
			and not exists (select from fanfare.tasks where state <> 'completed')`)
	})
	const list = "select array_agg(order_id || ' ' || state order by order_id, id) from "
	require.Equal(t, pgtest.Query[[]string](t, conn, list+"changes"), pgtest.Query[[]string](t, conn, list+"order_history"))
	shipped := pgtest.Query[int](t, conn, "select count(*) from changes where state = 'shipped'")
	require.Positive(t, shipped)
	require.Equal(t, shipped, pgtest.Query[int](t, conn, "select split_part(fanfare.head('emails', ''), '-', 2)::int"))
	require.Contains(t, d.instances[0].Log(), "assertion failed", "some transactions must have rolled back")

	want := pgtest.Query[[]string](t, conn, "select array_agg(state order by id) from changes where order_id = '1'")
	first, id := d.readEvents(0, "", len(want)/2)
	rest, _ := d.readEvents(1, id, len(want)-len(first))
	require.Equal(t, want, append(first, rest...))

	// A token from another epoch causes a gap, after which the server repeats the feed.
	pgtest.Exec(t, conn, "update consumers set token = '1-1', version = version + 1; select fanfare.send('orders', '1', 'late')")
	for _, instance := range d.instances {
		_, err = instance.AwaitOutput(t.Context(), "frames are missing")
		require.NoError(t, err)
	}
	require.Equal(t, "1-1", pgtest.Query[string](t, conn, "select token from consumers"))
}

// The subtests share a deployment, because it is slow to start.
func TestExample_FollowsRulesForStubs(t *testing.T) {
	d := newDeployment(t)
	var http2 http.Protocols
	http2.SetUnencryptedHTTP2(true)
	forward := httputil.NewSingleHostReverseProxy(&url.URL{Scheme: "http", Host: d.grpcAddr})
	forward.Transport = &http.Transport{Protocols: &http2}
	proxy := httptest.NewUnstartedServer(forward)
	proxy.Config.Protocols = &http2
	proxy.Start()
	t.Cleanup(proxy.Close)
	d.target = proxy.Listener.Addr().String()
	d.start(1)
	await := func(t *testing.T, pattern string) {
		t.Helper()
		_, err := d.instances[0].AwaitOutput(t.Context(), pattern)
		require.NoError(t, err)
	}
	conn := d.dial()
	testenv.Eventually(t, "the consumer catches up", func() bool {
		return pgtest.Query[int](t, conn, "select count(*) from order_history") == orders
	})
	token, err := servicetest.Command(t, "token", "--jwt-secret-file", filepath.Join(d.dir, "secret"), "--admin", "--publish", "orders", "--seal", "orders").Output()
	require.NoError(t, err)

	t.Run("disabled feed", func(t *testing.T) {
		disable := servicetest.Command(t, "policy", "set", "orders", "--feed-backlog", "off", "--server", d.grpcAddr)
		disable.Env = append(disable.Env, "FANFARE_TOKEN="+strings.TrimSpace(string(token)))
		require.NoError(t, disable.Run())
		await(t, "history consumer interrupted.*INVALID_ARGUMENT")
		pgtest.Exec(t, conn, "select fanfare.set_policy('orders', feed_backlog => 100)")
		pgtest.Exec(t, conn, "select fanfare.send('orders', '1', 'after')")
		await(t, "frames are missing")
	})

	t.Run("event IDs", func(t *testing.T) {
		relaytest.Check(t, "http://"+d.addresses[0]+"/orders/100/events", "100", d.grpcAddr, string(token))
	})

	t.Run("frozen replica behind a proxy that answers pings", func(t *testing.T) {
		client := http.Client{Timeout: time.Minute + testenv.Timeout}
		response, err := client.Get("http://" + d.addresses[0] + "/orders/1/events")
		require.NoError(t, err)
		defer response.Body.Close()
		for lines := bufio.NewScanner(response.Body); !strings.Contains(lines.Text(), "created"); {
			require.True(t, lines.Scan(), "the response ended before the first frame")
		}
		require.NoError(t, d.fanfare.Signal(syscall.SIGSTOP))
		_, err = io.Copy(io.Discard, response.Body)
		require.NoError(t, err, "the relay must end the response")
		await(t, "email worker interrupted.*TimeoutException")
		await(t, "history consumer interrupted.*TimeoutException")
	})
}
