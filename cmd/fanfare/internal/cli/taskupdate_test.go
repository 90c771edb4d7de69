package cli

import (
	"fmt"
	"io"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
)

func TestTaskUpdate_ManyTasks(t *testing.T) {
	t.Parallel()
	url := pgtest.NewDatabase(t)
	s := startServer(t, "--store", url)
	const n = taskUpdatePage + 44
	pgtest.Exec(t, pgtest.Dial(t, url), "select fanfare.enqueue('jobs', 'emails', 'x') from generate_series(1, $1)", n)
	count := func(state string) int { return strings.Count(s.mustRun("task list --json --state "+state), "\n") }

	// Nothing is changed unless all IDs are valid.
	s.withInput("1\n2\nnull\n").run("task cancel -").expectError(exitUsage, `"null"`)
	require.Empty(t, s.withInput("").mustRun("task cancel -"))
	require.Zero(t, count("canceled"))

	ids := fieldValues(decodeLines(t, s.withInput("\ufeff"+numberedLines("%d\r", 1, n)).mustRun("task cancel - --json")), "id")
	require.Len(t, ids, n)
	for i, id := range ids {
		require.EqualValues(t, i+1, id)
	}
	require.Equal(t, n, count("canceled"))

	require.Regexp(t, `^ID.*\n3 .*waiting.*\n1 .*waiting.*\n$`, s.mustRun("task requeue 3 1 3"))
	result := s.withInput("9999\n" + numberedLines("%d", 1, n)).run("task requeue -")
	result.expect(exitFailed, "skipped task 9999: ", "TASK_NOT_FOUND", "skipped task 3: ", fmt.Sprint("skipped 3 of ", n+1))
	require.Equal(t, 1, strings.Count(result.stdout, "ID"))
	require.Equal(t, n, count("waiting"))
}

func TestTaskUpdate_StopsWhenTheServerFails(t *testing.T) {
	t.Parallel()
	var calls atomic.Int64
	server := startFake(t, func(call *fakeCall) error {
		if calls.Add(1) > 20 {
			return status.Error(codes.Internal, "broken")
		}
		return call.send(&fanfarev1.RequeueTaskResponse{Task: &fanfarev1.Task{Id: 1}})
	})
	result := server.withInput(numberedLines("%d", 1, 1000)).run("task requeue - --json")
	result.expect(exitFailed, "broken", "at least 20 of 1000 tasks")
	require.Len(t, decodeLines(t, result.stdout), 20)
	require.LessOrEqual(t, calls.Load(), int64(20+2*concurrentTaskUpdates))
}

func TestTaskUpdate_InterruptsReadingIDs(t *testing.T) {
	t.Parallel()
	input, writer := io.Pipe()
	defer writer.Close()
	newShell(t).withStdin(input).start("task requeue -").stop().expect(exitFailed, "interrupted")
}
