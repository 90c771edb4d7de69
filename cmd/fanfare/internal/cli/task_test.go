package cli

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestTask_ManageTasks(t *testing.T) {
	t.Parallel()
	s := startServer(t)
	require.Equal(t, "1\n", s.mustRun("task enqueue jobs emails --data a --unique-key k --delay 2d"))
	require.JSONEq(t, `{"task_id": 2, "duplicate": false}`, s.withInput("\xff").mustRun("task enqueue jobs reports --json"))
	require.Equal(t, "1\n", s.run("task enqueue jobs emails --unique-key k").expect(exitOK, "duplicate key").stdout)
	require.Regexp(t, `^ID.*\n1 +jobs +emails +waiting +0/10 .*Z +-\n$`, s.mustRun("task list jobs emails"))

	require.Contains(t, s.mustRun("task cancel 2"), "canceled")
	require.Equal(t, []any{2.0}, fieldValues(decodeLines(t, s.mustRun("task list --state canceled --json")), "id"))
	// Task 2's payload, the byte 0xff, is not valid UTF-8, so it is printed as base64.
	require.Subset(t, decodeLines(t, s.mustRun("task requeue 2 --json"))[0], object{"state": "waiting", "payload_base64": "/w=="})
	s.run("task requeue 2").expectError(exitFailed, "TASK_NOT_REQUEUEABLE")
	s.run("task cancel 99").expectError(exitFailed, "TASK_NOT_FOUND")
	s.run("task enqueue jobs emails --release-key-on-claim").expectError(exitUsage, "--release-key-on-claim requires a unique key")
}

func TestTask_IdempotencyKey(t *testing.T) {
	t.Parallel()
	s := startServer(t)
	const enqueue = "task enqueue mail receipts --idempotency-key order-1 --data"
	require.Equal(t, "1\n", s.mustRun(enqueue, "a"))
	s.mustRun("task cancel 1")
	require.Equal(t, "1\n", s.run(enqueue, "a").expect(exitOK, "duplicate key").stdout)
	s.run(enqueue, "b").expectError(exitFailed, "KEY_CONFLICT")
	s.run("task enqueue mail receipts --idempotency-key", "a\tb").expectError(exitUsage, "--idempotency-key")
}
