package integration

import (
	"testing"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
)

func TestTableWatch_ReloadsScopeThatNeverHadAFrame(t *testing.T) {
	parallel(t)
	fx := newCluster(t, postgres(t))
	conn := fx.dialSQL()
	pgtest.Exec(t, conn, `create table t (s text) partition by list (s); create table t1 partition of t default;
		insert into t values ('quiet'); select fanfare.stream_table('t', scope => '{s}')`)
	sub := fx.subscribe(live(backlog.StreamName{Channel: "t", Scope: "quiet"}))
	pgtest.Exec(t, conn, "drop table t1")
	sub.requirePayloads(`{"op": "signal"}`)
}
