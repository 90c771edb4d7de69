package pgbacklog

import (
	"context"
	"fmt"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// startWithoutStandby returns the URL of a database whose synchronous standby never connects.
// Only transactions that raise synchronous_commit, as the store's writes must, wait for it.
func startWithoutStandby(t *testing.T) string {
	t.Helper()
	server := pgtest.Start(t, "synchronous_standby_names=missing", "synchronous_commit=local", "client_min_messages=error")
	return migrateDefaultSchema(t, server.URL("postgres"))
}

// interruptCommits runs write, and calls the SQL function interrupt on each backend that waits
// for the standby. The store retries some writes, so write's context ends at the third commit.
// The first may be left over from the previous call.
func interruptCommits(t *testing.T, admin *pgx.Conn, interrupt string, write func(context.Context) error) error {
	t.Helper()
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	result := runConcurrently(1, func(int) error { return write(ctx) })
	commits := map[string]bool{}
	testenv.Eventually(t, "the write to return", func() bool {
		for _, xid := range pgtest.Query[[]string](t, admin, `select array_agg(backend_xid::text) filter (where `+interrupt+`(pid))
			from pg_stat_activity where wait_event = 'SyncRep' and backend_xid is not null`) {
			commits[xid] = true
		}
		if len(commits) >= 3 {
			cancel()
		}
		return len(result) > 0
	})
	return <-result
}

func errorOf[T any](_ T, err error) error { return err }

// No write may be acknowledged before the standby has it. That includes a retry, which finds
// that the first attempt committed on the primary.
func TestReplication_InterruptedWaitIsUnknown(t *testing.T) {
	t.Parallel()
	for _, interrupt := range []string{"pg_cancel_backend", "pg_terminate_backend"} {
		t.Run(interrupt, func(t *testing.T) {
			t.Parallel()
			url := startWithoutStandby(t)
			admin, s := pgtest.Dial(t, url), startStore(t, url)
			for _, w := range acknowledgedWrites(t, s, admin) {
				for _, attempt := range []string{"first attempt", "retry"} {
					assert.ErrorIs(t, interruptCommits(t, admin, interrupt, w.run), backlog.ErrOutcomeUnknown, "%s: %s", w.name, attempt)
				}
			}
		})
	}
}

type namedWrite struct {
	name string
	run  func(context.Context) error
}

func acknowledgedWrites(t *testing.T, s *Store, admin *pgx.Conn) []namedWrite {
	t.Helper()
	const token = "00000000-0000-0000-0000-000000000001"
	group := backlog.GroupName{Channel: "c", Group: "g"}
	runningTask := func() int64 {
		return pgtest.Query[int64](t, admin, `insert into fanfare.tasks (channel, group_name, payload, state, attempt, lease_token)
			values ('c', 'g', '', 'running', 1, $1) returning id`, token)
	}
	update := func(u backlog.ClaimUpdate) func(context.Context) error {
		u.ID, u.Group, u.LeaseToken = runningTask(), group, token
		return func(ctx context.Context) error {
			result := make(chan error, 1)
			s.UpdateClaim(ctx, u, func(_ backlog.ClaimResult, err error) { result <- err })
			return <-result
		}
	}
	keyed := func(scope string) backlog.Publication { return withIdempotencyKey(publication(scope, "x"), "key") }
	task, frames := runningTask(), uint64(5)
	return []namedWrite{
		{"publish", func(ctx context.Context) error { return errorOf(backlog.Publish(ctx, s, publication("s", "x"))) }},
		{"publish with a key", func(ctx context.Context) error { return errorOf(backlog.Publish(ctx, s, keyed("k"))) }},
		{"batch", func(ctx context.Context) error { return publishBatch(ctx, s, "x", "a", "b") }},
		{"batch with keys", func(ctx context.Context) error {
			return errorOf(s.PublishBatch(ctx, []backlog.Publication{keyed("a"), keyed("b")}))
		}},
		{"seal", func(ctx context.Context) error { return errorOf(s.SealStream(ctx, publication("s", "").Stream)) }},
		{"close", func(ctx context.Context) error { return closeStream(ctx, s, "s") }},
		{"revoke", func(ctx context.Context) error { return errorOf(s.Revoke(ctx, "alice")) }},
		{"set policy", func(ctx context.Context) error {
			return s.SetPolicy(ctx, backlog.Policy{Channel: "c", Backlog: &frames})
		}},
		{"remove policy", func(ctx context.Context) error { return s.SetPolicy(ctx, backlog.Policy{Channel: "c"}, "backlog") }},
		{"enqueue", func(ctx context.Context) error {
			return errorOf(s.Enqueue(ctx, backlog.NewTask{Group: group, UniqueKey: "key"}))
		}},
		{"complete", update(backlog.ClaimUpdate{Action: backlog.ActionComplete})},
		{"fail", update(backlog.ClaimUpdate{Action: backlog.ActionFail, Error: "failed"})},
		{"extend", update(backlog.ClaimUpdate{Action: backlog.ActionExtend, Duration: time.Minute})},
		{"cancel", func(ctx context.Context) error { return errorOf(s.CancelTask(ctx, task)) }},
		{"requeue", func(ctx context.Context) error { return errorOf(s.RequeueTask(ctx, task)) }},
	}
}

// An application's retry must wait for the standby too.
func TestReplication_SQLDuplicateWaits(t *testing.T) {
	t.Parallel()
	url := startWithoutStandby(t)
	admin, app := pgtest.Dial(t, url), pgtest.Dial(t, url)
	pgtest.Exec(t, app, "set synchronous_commit = on")
	for _, call := range []string{"publish('c', 's', 'x', idempotency_key => 'key')", "enqueue('c', 'g', 'x', unique_key => 'key')"} {
		for _, want := range []bool{false, true} {
			var duplicate bool
			result := runConcurrently(1, func(int) error {
				return app.QueryRow(t.Context(), "select duplicate from fanfare."+call).Scan(&duplicate)
			})
			awaitBlockedCommit(t, admin)
			pgtest.Exec(t, admin, "select pg_cancel_backend($1)", app.PgConn().PID())
			require.NoError(t, <-result)
			require.Equal(t, want, duplicate, call)
		}
	}
}

// A backend that waits for a standby does not notice that its client has gone. The store must
// cancel the wait when it gives up, or each timeout would use up one of max_connections.
func TestReplication_TimeoutLeavesNoBackend(t *testing.T) {
	t.Parallel()
	url := startWithoutStandby(t)
	admin := pgtest.Dial(t, url)
	// PostgreSQL ignores a cancel request that arrives before it has read the statement, so the
	// timeout must leave a busy server time to reach the commit.
	s := startStore(t, url, func(c *committerConfig) { c.TxTimeout = time.Second })
	require.ErrorIs(t, errorOf(backlog.Publish(t.Context(), s, publication("s", "x"))), backlog.ErrOutcomeUnknown)
	require.ErrorIs(t, closeStream(t.Context(), s, "s"), backlog.ErrOutcomeUnknown)
	require.ErrorIs(t, errorOf(s.Enqueue(t.Context(), backlog.NewTask{Group: backlog.GroupName{Channel: "c", Group: "g"}})), backlog.ErrOutcomeUnknown)
	testenv.Eventually(t, "the abandoned commits to end", func() bool {
		return pgtest.Query[bool](t, admin, `select not exists (select from pg_stat_activity where wait_event = 'SyncRep')`)
	})
}

// Cleanup locks streams, so a slow commit would delay their publishers.
func TestReplication_CleanupDoesNotWait(t *testing.T) {
	t.Parallel()
	url := startWithoutStandby(t)
	admin, s := pgtest.Dial(t, url), startStore(t, url)
	pgtest.Exec(t, admin, "alter role current_user set synchronous_commit = on")
	s.resetPools("the role's settings changed", 0)
	pgtest.Exec(t, admin, "select fanfare.publish('c', 's', ''); update fanfare.streams set cleanup_at = now(); set local synchronous_commit = local")
	testenv.Eventually(t, "the stream to be visited", func() bool {
		require.NoError(t, s.janitor.sweep(t.Context()))
		return pgtest.Query[bool](t, admin, "select cleanup_at is null from fanfare.streams")
	})
}

// This test follows "Upgrade PostgreSQL by logical replication" in docs/operations/backups.md.
func TestReplication_LogicalUpgrade(t *testing.T) {
	t.Parallel()
	server := pgtest.Start(t, "wal_level=logical", "max_prepared_transactions=5", "wal_retrieve_retry_interval=20ms")
	sourceURL, targetURL := server.NewDatabase(t), server.NewDatabase(t)
	source, target := pgtest.Dial(t, sourceURL), pgtest.Dial(t, targetURL)
	pgtest.Exec(t, source, "create role shop login; grant create on database "+source.Config().Database+" to shop; grant create on schema public to shop")
	app := pgtest.Dial(t, migrateDefaultSchema(t, withUser(t, sourceURL, "shop", "x")))
	pgtest.Exec(t, app, `create table t (id int primary key); select fanfare.stream_table('t'), fanfare.enqueue('c', 'g', ''), fanfare.publish('c', '', '');
		set search_path = public, fanfare; select pg_advisory_lock(_sender_lock()) -- makes every sender wake the sequencer`)

	dump := filepath.Join(t.TempDir(), "dump")
	server.RunClient(t, "pg_dump", "--schema-only", "--format=custom", "--file="+dump, sourceURL)
	server.RunClient(t, "pg_restore", "--exit-on-error", "--dbname="+targetURL, dump)
	pgtest.Exec(t, source, "create publication upgrade for all tables")
	pgtest.Exec(t, source, "select pg_create_logical_replication_slot('upgrade', 'pgoutput')")
	pgtest.Exec(t, target, "create subscription upgrade connection '"+sourceURL+"' publication upgrade with (create_slot = false)")
	await := func(condition string) {
		testenv.Eventually(t, condition, func() bool { return pgtest.Query[bool](t, target, "select "+condition) })
	}
	await("bool_and(srsubstate = 'r') from pg_subscription_rel")
	channel := pgtest.Listen(t, target, "_send")

	// These writes fire both triggers that are always enabled.
	pgtest.Exec(t, app, "insert into t values (1); select fanfare.publish('c', '', ''), pg_sleep(0.11)")
	await("count(*) = 1 from t")
	require.False(t, notifiedBeforeMarker(t, target, channel), "fanfare_wake fired, which stops a subscription from PostgreSQL 16")
	require.Equal(t, 1, pgtest.Query[int](t, target, "select count(*) from fanfare.outbox"))

	cfg := DiagnoseConfig{Store: Config{URL: withUser(t, targetURL, "shop", "x")}}
	applyRemedy := func(check, evidence string) {
		_, statement, _ := strings.Cut(requireFinding(t, cfg, check, VerdictFail, evidence).Remedy, "run ")
		pgtest.Exec(t, target, statement)
		requireFinding(t, cfg, check, VerdictOK, "")
	}
	requireFinding(t, cfg, "triggers", VerdictOK, "t (channel")
	pgtest.Exec(t, target, fmt.Sprintf("alter table t enable always trigger %q", triggerName("t")))
	applyRemedy("triggers", "sent twice")

	pgtest.Exec(t, target, "drop subscription upgrade")
	applyRemedy("sequences", "behind")
	pgtest.Exec(t, target, "insert into t values (2); select fanfare.enqueue('c', 'g', ''), fanfare.publish('c', '', '')")
	requirePayloads(t, openStoreOn(t, cfg.Store), "c", "", "", "")
}
