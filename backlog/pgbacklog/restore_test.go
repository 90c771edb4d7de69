package pgbacklog

import (
	"context"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// idleFollower makes each read check for revocations.
type idleFollower struct{ cursor string }

func (f idleFollower) Cursor() string { return f.cursor }
func (idleFollower) CatchUp()         {}

// frequentTransactions returns reads and writes that a busy database runs all the time.
func frequentTransactions(t *testing.T, url string) map[string]func() error {
	ctx := t.Context()
	s, err := Open(ctx, Config{URL: url, Logger: discardLogger, ConnectTimeout: testenv.Timeout})
	require.NoError(t, err)
	t.Cleanup(s.Close)
	execute(t, url, "create table orders (id serial primary key); select fanfare.stream_table('orders')")
	revocations, err := s.ReadRevocations(ctx, "")
	require.NoError(t, err)
	s.SetFollower(idleFollower{revocations.Cursor})

	stream := publication("a", "").Stream
	failure := func(_ any, err error) error { return err }
	sql := func(statement string) func() error {
		conn := pgtest.Dial(t, url)
		return func() error { return failure(conn.Exec(context.WithoutCancel(ctx), statement)) }
	}
	return map[string]func() error{
		"load": func() error {
			return failure(s.Load(ctx, 0, []backlog.LoadRequest{{Stream: stream, MaxFrames: 1}}))
		},
		"presence": func() error {
			_, _, err := s.Presence(ctx, stream)
			return err
		},
		"changed":        func() error { return failure(s.Changed(ctx, 0, []backlog.StreamState{{Stream: stream}})) },
		"outbox stats":   func() error { return failure(s.OutboxStats(ctx)) },
		"watch tables":   sql("select fanfare._watch_tables(60000)"),
		"sequencer":      sql("select fanfare._sequence(null, 0, 0)"),
		"streamed write": sql("insert into orders default values"),
		"publish":        sql("select fanfare.publish('c', 'a', '')"),
		"enqueue":        sql("select fanfare.enqueue('c', 'g', '')"),
		"revoke":         sql("select fanfare.revoke('ann')"),
	}
}

// TRUNCATE locks its tables one by one. A transaction that waits for one of them while it holds a
// later one is in a deadlock with the restore, and both stall until the restore's attempt times out.
// No order suits every transaction: a load locks channel_frames before streams, and a live map's
// read does the opposite. The order must suit the frequent ones.
func TestDocumentedRestore_LockOrder(t *testing.T) {
	t.Parallel()
	script := testenv.ReadDoc(t, "docs/operations/backups.md").Block(t, "sh", "truncate")
	tables := strings.Split(regexp.MustCompile(`(?s)truncate (.*) restart identity`).FindStringSubmatch(script)[1], ",")
	url := newMigratedDatabase(t)
	restorer := pgtest.Dial(t, url)
	pgtest.Exec(t, restorer, "set search_path = fanfare")
	const waitersSQL = `select array(select pid from pg_locks
		where not granted and database = (select oid from pg_database where datname = current_database()))`
	const heldSQL = `select array(select c.relname::text from pg_locks l join pg_class c on c.oid = l.relation
		where l.pid = any ($1) and l.granted and c.relnamespace = 'fanfare'::regnamespace and c.relkind = 'r')`
	for name, call := range frequentTransactions(t, url) {
		var waiters []int32
		for i := 0; i < len(tables) && len(waiters) == 0; i++ {
			pgtest.Exec(t, restorer, "begin; lock table "+tables[i])
			done := runConcurrently(1, func(int) error { return call() })
			testenv.Eventually(t, name+" to finish or wait", func() bool {
				waiters = pgtest.Query[[]int32](t, restorer, waitersSQL)
				return len(done) > 0 || len(waiters) > 0
			})
			assert.Empty(t, pgtest.Query[[]string](t, restorer, heldSQL, waiters), "%s waits for %s", name, tables[i])
			pgtest.Exec(t, restorer, "rollback")
			require.NoError(t, <-done, name)
		}
		require.NotEmpty(t, waiters, name)
	}
}
