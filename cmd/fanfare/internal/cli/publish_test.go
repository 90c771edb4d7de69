package cli

import (
	"fmt"
	"io"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestPublish_PayloadSources(t *testing.T) {
	t.Parallel()
	s := startServer(t)
	const binaryPayload = "\x00\x1b\r\xff"
	// Each command publishes to channel "c". The final "" argument is the empty scope.
	for i, out := range []string{
		s.mustRun("publish --data hello c", ""),
		s.mustRun("publish c --file", tempFile(t, binaryPayload), ""),
		s.withInput("a\nb\n").mustRun("publish c", ""),
		s.mustRun("publish c", ""),
		s.withInput("ignored").mustRun("publish --data= c", ""),
	} {
		require.Regexp(t, fmt.Sprintf(`^\d+-%d\n$`, i+1), out)
	}
	require.Equal(t, "hello\n"+binaryPayload+"\na\nb\n\n\n\n", s.mustRun("subscribe --count 5 c", ""))
	s.run("publish c s --file /nowhere").expectError(exitFailed, "no such file")
}

func TestPublish_Metadata(t *testing.T) {
	t.Parallel()
	s := startServer(t)
	s.mustRun("publish c s --data x --event-type paid --content-type text/plain --header a=1=2 --header b=")
	frame := decodeLines(t, s.mustRun("subscribe c s --json --count 1"))[1]
	require.Subset(t, frame, object{"payload": "x", "event_type": "paid", "content_type": "text/plain", "headers": object{"a": "1=2", "b": ""}})
	require.Contains(t, frame, "created")
}

func TestPublish_IdempotencyKeyAndExpectedSequence(t *testing.T) {
	t.Parallel()
	s := startServer(t)
	const command = "publish c s --data x --idempotency-key k"
	position := s.mustRun(command)
	require.Equal(t, position, s.run(command).expect(exitOK, "duplicate key").stdout)
	require.Equal(t, []object{{"type": "published", "position": strings.TrimSpace(position), "duplicate": true}}, decodeLines(t, s.mustRun(command, "--json")))
	s.run("publish c s --data y --idempotency-key k").expectError(exitFailed, "KEY_CONFLICT")
	s.run("publish c s --expected-sequence 0").expectError(exitFailed, "EXPECTATION_FAILED")
	s.mustRun("publish c s --expected-sequence 1")
}

func TestPublish_Ephemeral(t *testing.T) {
	t.Parallel()
	s := startServer(t)
	subscriber := s.start("subscribe c s --json --count 6")
	subscriber.await("caught_up")
	s.mustRun("publish c s --data first")
	for flags, want := range map[string]string{
		"":               "",
		"--lines":        "",
		"--json":         `{"type":"published","position":null,"duplicate":false}` + "\n",
		"--lines --json": `{"type":"published","position":null,"duplicate":false,"line":1}` + "\n",
	} {
		r := s.withInput("e").run("publish c s --ephemeral " + flags).expect(exitOK)
		require.Equal(t, want, r.stdout+r.stderr)
	}
	s.mustRun("publish c s --data last")
	events := decodeLines(t, subscriber.wait().expect(exitOK).stdout)
	require.Equal(t, []any{"first", "e", "e", "e", "e", "last"}, fieldValues(events, "payload"))
	firstEphemeral := events[3] // after subscribed, caught_up and the frame "first"
	require.Equal(t, true, firstEphemeral["ephemeral"])
	require.NotContains(t, firstEphemeral, "position")
	require.Equal(t, "first\nlast\n", s.mustRun("subscribe c s --count 2"))
}

func TestPublish_InterruptedWhileReadingStdin(t *testing.T) {
	t.Parallel()
	stdin, writer := io.Pipe()
	defer writer.Close()
	newShell(t).withStdin(stdin).start("publish c s").stop().expectError(exitFailed, "nothing was sent")
}
