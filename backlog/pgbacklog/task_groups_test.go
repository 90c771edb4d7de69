package pgbacklog

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
)

// fillGroupsSQL gives each of $1 groups 2 waiting, 7 completed and 1 dead task, spread over the table.
const fillGroupsSQL = `
insert into fanfare.tasks (channel, group_name, state, finished)
select 'jobs', to_char(i % $1, 'FM000000'), case when i / $1 < 2 then 'waiting' when i / $1 < 9 then 'completed' else 'dead' end,
       case when i / $1 >= 2 then now() end
  from generate_series(0, 10 * $1::int - 1) i`

func TestListGroups_ReadsOnlyThePagesTasks(t *testing.T) {
	t.Parallel()
	conn := pgtest.Dial(t, newMigratedDatabase(t))
	pgtest.Exec(t, conn, fillGroupsSQL, 2000)
	pgtest.Exec(t, conn, "analyze fanfare.tasks")
	const rowsRead = "select seq_tup_read + idx_tup_fetch from pg_stat_xact_user_tables where relname = 'tasks'"
	for _, channel := range []string{"", "jobs"} {
		pgtest.Exec(t, conn, "begin;"+listSettingsSQL)
		before := pgtest.Query[int](t, conn, rowsRead)
		require.Equal(t, 10, pgtest.Query[int](t, conn, "select count(*) from ("+listGroupsSQL+") page", channel, "jobs", "001000", 10))
		require.Less(t, pgtest.Query[int](t, conn, rowsRead)-before, 200)
		pgtest.Exec(t, conn, "commit")
	}
}

// BenchmarkListGroups pages through all groups, 100 at a time.
func BenchmarkListGroups(b *testing.B) {
	for _, groups := range []int{1000, 10_000} {
		b.Run(fmt.Sprint("groups=", groups), func(b *testing.B) {
			url := newMigratedDatabase(b)
			conn := pgtest.Dial(b, url)
			pgtest.Exec(b, conn, fillGroupsSQL, groups)
			pgtest.Exec(b, conn, "analyze fanfare.tasks")
			s := startStore(b, url)
			for b.Loop() {
				var after backlog.GroupName
				for range groups / 100 {
					page, err := s.ListGroups(b.Context(), "", after, 100)
					require.NoError(b, err)
					require.Len(b, page, 100)
					after = page[99].Group
				}
			}
		})
	}
}
