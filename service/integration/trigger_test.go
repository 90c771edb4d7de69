package integration

import (
	"encoding/json"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// watchTable creates a table named "t" with the given number of rows and a
// fanfare.send_row trigger. It returns a subscription to later changes of the table.
func (fx *fixture) watchTable(rows int) *subscription {
	conn := fx.dialSQL()
	pgtest.Exec(fx.t, conn, "create table t (id int primary key, version int default 0)")
	pgtest.Exec(fx.t, conn, "insert into t select generate_series(1, $1::int)", rows)
	pgtest.Exec(fx.t, conn, "create trigger send after update on t for each row execute function fanfare.send_row('t')")
	var head string
	require.NoError(fx.t, conn.QueryRow(fx.ctx, "select fanfare.head('t', '')").Scan(&head))
	position, err := backlog.ParsePosition(head)
	require.NoError(fx.t, err)
	return fx.subscribe(after(backlog.StreamName{Channel: "t"}, position))
}

// requireRowChanges reads n changes, checks that each row's versions are consecutive, and
// returns a map from row ID to the last version.
func requireRowChanges(t *testing.T, sub *subscription, n int) map[int]int {
	versions := map[int]int{}
	for _, frame := range sub.next(n) {
		var change struct{ New struct{ ID, Version int } }
		require.NoError(t, json.Unmarshal(frame.GetPayload(), &change))
		versions[change.New.ID]++
		require.Equal(t, versions[change.New.ID], change.New.Version)
	}
	require.Empty(t, sub.gaps())
	return versions
}

// Transaction A updates row 1, B updates row 2, and then A updates row 2. A trigger that
// called fanfare.publish would deadlock: B would wait for A's lock on the stream, and A
// would wait for B's lock on row 2. fanfare.send_row does not lock the stream.
func TestTrigger_InterleavedTransactionsDoNotDeadlock(t *testing.T) {
	parallel(t)
	fx := newFixture(t, postgres(t))
	sub, connA, connB := fx.watchTable(2), fx.dialSQL(), fx.dialSQL()
	const update = "update t set version = version + 1 where id = "
	pgtest.Exec(t, connA, "begin;"+update+"1")
	pgtest.Exec(t, connB, "begin;"+update+"2")
	pid := connA.PgConn().PID()
	commitErr := async(func() error {
		_, err := connA.Exec(fx.ctx, update+"2; commit")
		return err
	})
	testenv.Eventually(t, "A waits for row 2", func() (blocked bool) {
		require.NoError(t, connB.QueryRow(fx.ctx, "select pg_backend_pid() = any (pg_blocking_pids($1))", pid).Scan(&blocked))
		return blocked
	})
	pgtest.Exec(t, connB, "commit")
	require.NoError(t, <-commitErr)
	require.Equal(t, map[int]int{1: 1, 2: 2}, requireRowChanges(t, sub, 3))
}

func TestTrigger_UpdateLargerThanBacklogCausesNoGap(t *testing.T) {
	parallel(t)
	fx := newFixture(t, postgres(t))
	rows := testenv.Scale(2500, 50_000)
	sub := fx.watchTable(rows)
	pgtest.Exec(t, fx.dialSQL(), "select fanfare.set_policy('t', backlog => 1000); update t set version = 1")
	require.Len(t, requireRowChanges(t, sub, rows), rows)
}
