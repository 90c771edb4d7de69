//go:build e2e

package e2e

import (
	"fmt"
	"os"
	"os/exec"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// BenchmarkRequeueDeadTasks runs the recipe of the tasks guide, with grep and cut in place of jq.
func BenchmarkRequeueDeadTasks(b *testing.B) {
	const recipe = `"$0" task list mail senders --state dead --json | grep -o '^{"id":[0-9]*' | cut -d: -f2 | "$0" task requeue - >/dev/null`
	for _, tasks := range []int{10_000, 100_000} {
		b.Run(fmt.Sprint("tasks=", tasks), func(b *testing.B) {
			url := pgtest.NewDatabase(b)
			_, address := servicetest.Serve(b, "--store", url)
			conn := pgtest.Dial(b, url)
			for b.Loop() {
				b.StopTimer()
				pgtest.Exec(b, conn, `insert into fanfare.tasks (channel, group_name, state, finished)
					select 'mail', 'senders', 'dead', now() from generate_series(1, $1)`, tasks)
				pgtest.Exec(b, conn, "analyze fanfare.tasks")
				cmd := exec.Command("sh", "-c", recipe, testenv.Build(b, "cmd/fanfare"))
				cmd.Env = append(os.Environ(), "FANFARE_SERVER="+address)
				b.StartTimer()
				output, err := cmd.CombinedOutput()
				require.NoError(b, err, "%s", output)
			}
			require.Equal(b, b.N*tasks, pgtest.Query[int](b, conn, "select count(*) from fanfare.tasks where state = 'waiting'"))
		})
	}
}

// BenchmarkCommandStart measures a command that does no work.
func BenchmarkCommandStart(b *testing.B) {
	binary := testenv.Build(b, "cmd/fanfare")
	for b.Loop() {
		require.NoError(b, exec.Command(binary, "version").Run())
	}
}
