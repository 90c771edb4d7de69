package main

import (
	"bytes"
	"context"
	"errors"
	"log"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"
	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"
	"google.golang.org/grpc/resolver"
	"google.golang.org/grpc/resolver/manual"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// newDatabase starts a dedicated server, because the example creates a server-wide role.
// Commit timestamps give the tests an ordering that is independent of Fanfare.
func newDatabase(t *testing.T) string {
	t.Helper()
	return pgtest.Start(t, "track_commit_timestamp=on").NewDatabase(t)
}

// newShop creates the shop's schema and connects as orders_app. Start a replica first.
func newShop(t *testing.T, database string) *pgxpool.Pool {
	t.Helper()
	require.NoError(t, createSchema(t.Context(), database))
	pool, err := connect(t.Context(), database)
	require.NoError(t, err)
	t.Cleanup(pool.Close)
	return pool
}

// committedChanges returns the audit log in commit order.
func committedChanges(t *testing.T, database string) []change {
	t.Helper()
	rows, err := pgtest.Dial(t, database).Query(t.Context(), `select order_id, version, status, cents, receipt from shop.order_log
		order by pg_xact_commit_timestamp(xmin), log_id`)
	require.NoError(t, err)
	changes, err := pgx.CollectRows(rows, pgx.RowToStructByPos[change])
	require.NoError(t, err)
	return changes
}

type testWatcher struct {
	t       *testing.T
	changes chan change
	// stop stops the watcher and returns its log.
	stop func() string
}

// startWatcher runs a watcher that connects to the first reachable address.
func startWatcher(t *testing.T, addresses ...string) *testWatcher {
	t.Helper()
	servers := manual.NewBuilderWithScheme("replicas")
	var state resolver.State
	for _, a := range addresses {
		state.Addresses = append(state.Addresses, resolver.Address{Addr: a})
	}
	servers.InitialState(state)
	conn, err := dial("replicas:///", grpc.WithResolvers(servers))
	require.NoError(t, err)
	tw := &testWatcher{t: t, changes: make(chan change, 1000)} // large enough never to block
	var logged bytes.Buffer
	w := &watcher{
		client: fanfarev1.NewFanfareServiceClient(conn),
		log:    log.New(&logged, "", 0),
		onGap:  func(g *fanfarev1.Gap) error { return errors.New("gap: " + g.String()) },
		onChange: func(_ *fanfarev1.Position, c change) error {
			tw.changes <- c
			return nil
		},
	}
	ctx, cancel := context.WithCancel(t.Context())
	runErr := make(chan error, 1)
	go func() {
		defer close(tw.changes)
		runErr <- w.run(ctx)
	}()
	tw.stop = func() string {
		cancel()
		assert.NoError(t, <-runErr)
		_ = conn.Close()
		return logged.String()
	}
	return tw
}

// readUntil returns the changes up to and including the first match.
func (tw *testWatcher) readUntil(match func(change) bool) []change {
	tw.t.Helper()
	deadline := time.After(testenv.Timeout)
	var changes []change
	for {
		select {
		case c, ok := <-tw.changes:
			if !ok {
				tw.t.Fatalf("watcher stopped after %d changes: %s", len(changes), tw.stop())
			}
			if changes = append(changes, c); match(c) {
				return changes
			}
		case <-deadline:
			tw.t.Fatalf("timed out after %d changes", len(changes))
		}
	}
}

func hasReceipt(receipt string) func(change) bool {
	return func(c change) bool { return c.Receipt == receipt }
}

// commitOrder commits a new order. Tests use it as an end marker: once it arrives, no
// earlier change can follow.
func commitOrder(t *testing.T, pool *pgxpool.Pool, receipt string) {
	t.Helper()
	require.NoError(t, (&cashier{pool: pool}).placeOrder(t.Context(), receipt))
}

// Live and replaying subscribers must both match the audit log, even though the live
// subscriber's replica stops partway through.
func TestWatcher_ReceivesOnlyCommittedChanges(t *testing.T) {
	t.Parallel()
	database := newDatabase(t)
	a, b := servicetest.Start(t, database), servicetest.Start(t, database)
	pool := newShop(t, database)

	live := startWatcher(t, a.Addr, b.Addr)
	var firstRun, secondRun receipts
	selling, ctx := errgroup.WithContext(t.Context())
	selling.Go(func() (err error) {
		if firstRun, err = sell(ctx, pool, 4, 21); err == nil {
			secondRun, err = sell(ctx, pool, 4, 21)
		}
		return err
	})
	seen := live.readUntil(func(c change) bool { return c.OrderID >= 10 })
	require.NoError(t, a.Stop())
	require.NoError(t, selling.Wait())
	commitOrder(t, pool, "marker")
	replaying := startWatcher(t, b.Addr)
	seen = append(seen, live.readUntil(hasReceipt("marker"))...)
	replayed := replaying.readUntil(hasReceipt("marker"))
	replaying.stop()
	require.Contains(t, live.stop(), "subscribing after")

	want := committedChanges(t, database)
	require.GreaterOrEqual(t, len(want), 100)
	require.Equal(t, want, seen)
	require.Equal(t, want, replayed)

	var received []string
	for _, c := range seen {
		received = append(received, c.Receipt)
	}
	require.Subset(t, received, slices.Concat(firstRun.committed, secondRun.committed))
	rolledBack := slices.Concat(firstRun.rolledBack, secondRun.rolledBack)
	savepoints := 0
	for _, receipt := range rolledBack {
		require.NotContains(t, received, receipt)
		if strings.HasSuffix(receipt, "/payment") {
			savepoints++
		}
	}
	require.Positive(t, savepoints, "no savepoint was rolled back")
	require.Less(t, savepoints, len(rolledBack), "no transaction was rolled back")
}

// Each transaction locks one order, publishes, and then needs the other order. One
// holds the stream lock while the other waits for it, so PostgreSQL aborts one of them.
func TestTransact_RetriesDeadlock(t *testing.T) {
	t.Parallel()
	database := newDatabase(t)
	replica := servicetest.Start(t, database)
	pool := newShop(t, database)
	commitOrder(t, pool, "order 1")
	commitOrder(t, pool, "order 2")

	locked := [2]chan struct{}{make(chan struct{}), make(chan struct{})}
	var attempts [2]int
	settleBoth := func(tx pgx.Tx, i int) error {
		attempts[i]++
		for _, order := range [2]int{i, 1 - i} {
			c, err := settleOrder(t.Context(), tx, int64(order+1), canceled, "both")
			if err != nil {
				return err
			}
			if order == i && attempts[i] == 1 {
				close(locked[i])
			}
			<-locked[1-i]
			if err := publish(t.Context(), tx, c); err != nil {
				return err
			}
		}
		return nil
	}
	var wg sync.WaitGroup
	var outcomes [2]error
	for i := range outcomes {
		wg.Go(func() {
			outcomes[i] = transact(t.Context(), pool, func(tx pgx.Tx) error { return settleBoth(tx, i) })
		})
	}
	wg.Wait()
	// The aborted transaction retries and finds the orders already canceled.
	aborted := slices.IndexFunc(outcomes[:], func(err error) bool { return errors.Is(err, errNotOpen) })
	require.NotEqual(t, -1, aborted, "outcomes: %v", outcomes)
	require.NoError(t, outcomes[1-aborted])
	require.Greater(t, attempts[aborted], 1)
	commitOrder(t, pool, "marker")
	tw := startWatcher(t, replica.Addr)
	defer tw.stop()
	require.Equal(t, committedChanges(t, database), tw.readUntil(hasReceipt("marker")))
}

func TestTransact_FailedAttemptsPublishNothing(t *testing.T) {
	t.Parallel()
	database := newDatabase(t)
	replica := servicetest.Start(t, database)
	pool := newShop(t, database)
	attempts := 0
	err := transact(t.Context(), pool, func(tx pgx.Tx) error {
		attempts++
		opened, err := openOrder(t.Context(), tx, int64(attempts), "retried")
		if err != nil {
			return err
		}
		if err := publish(t.Context(), tx, opened); err != nil || attempts == 3 {
			return err
		}
		_, err = tx.Exec(t.Context(), `do $$ begin raise 'injected serialization failure' using errcode = '40001'; end $$`)
		return err
	})
	require.NoError(t, err)
	commitOrder(t, pool, "marker")
	tw := startWatcher(t, replica.Addr)
	defer tw.stop()
	seen := tw.readUntil(hasReceipt("marker"))
	require.Equal(t, committedChanges(t, database), seen)
	require.Len(t, seen, 2)
	require.EqualValues(t, 3, seen[0].Cents, "only the third attempt commits")
}

func TestAppRole_CanOnlyPublish(t *testing.T) {
	t.Parallel()
	database := newDatabase(t)
	servicetest.Start(t, database)
	pool := newShop(t, database)
	commitOrder(t, pool, "allowed")
	for _, sql := range []string{
		"select * from fanfare.channel_frames",
		"insert into fanfare.streams default values",
		"select * from fanfare.announcement_keys",
		"select fanfare.close_stream('shop/orders', 'berlin')",
		"select fanfare.publish_batch(null, null, null)",
	} {
		_, err := pool.Exec(t.Context(), sql)
		var pgErr *pgconn.PgError
		require.ErrorAs(t, err, &pgErr, sql)
		require.Equal(t, "42501", pgErr.Code, sql) // insufficient_privilege
	}
}

// runCommand runs the command successfully and returns its output lines.
func runCommand(t *testing.T, args ...string) []string {
	t.Helper()
	var stdout, stderr bytes.Buffer
	code := run(t.Context(), args, &stdout, &stderr)
	require.Zero(t, code, stderr.String())
	return strings.Split(strings.TrimSuffix(stdout.String(), "\n"), "\n")
}

func TestWatch_ResumesAfterPosition(t *testing.T) {
	t.Parallel()
	database := newDatabase(t)
	replica := servicetest.Start(t, database)
	watch := func(args ...string) []string {
		t.Helper()
		return runCommand(t, append([]string{"watch", "--server", replica.Addr}, args...)...)
	}
	sellSome := func() {
		t.Helper()
		runCommand(t, "sell", "--database", database, "--cashiers", "3", "--transactions", "7")
	}

	sellSome()
	seen := watch("--count", "5")
	position, _, _ := strings.Cut(seen[4], " ")
	sellSome() // also checks that schema creation is idempotent
	total := len(committedChanges(t, database))
	seen = append(seen, watch("--after", position, "--count", strconv.Itoa(total-5))...)

	require.Equal(t, watch("--count", strconv.Itoa(total)), seen)
}

func TestRun_InvalidArguments(t *testing.T) {
	for _, test := range []struct {
		args []string
		code int
		want string
	}{
		{nil, 2, "usage:"},
		{[]string{"buy"}, 2, "usage:"},
		{[]string{"sell"}, 2, "usage:"},
		{[]string{"sell", "--database", "postgres://127.0.0.1", "--cashiers", "0"}, 2, "usage:"},
		{[]string{"watch", "extra"}, 2, "usage:"},
		{[]string{"watch", "--count", "-1"}, 2, "usage:"},
		{[]string{"watch", "--after", "7"}, 1, "--after"},
	} {
		var stdout, stderr bytes.Buffer
		require.Equal(t, test.code, run(t.Context(), test.args, &stdout, &stderr), test.args)
		require.Contains(t, stderr.String(), test.want, test.args)
	}
}

func TestSell_RequiresFanfareSchema(t *testing.T) {
	t.Parallel()
	var stdout, stderr bytes.Buffer
	code := run(t.Context(), []string{"sell", "--database", newDatabase(t)}, &stdout, &stderr)
	require.Equal(t, 1, code)
	require.Contains(t, stderr.String(), "fanfare serve")
}
