package cli

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestWatch(t *testing.T) {
	t.Parallel()
	s := startServer(t)
	s.mustRun("publish c acme/2 --data", "two\nframe\tacme/3")
	s.mustRun("publish c acme/1 --data old")
	position := strings.TrimSpace(s.mustRun("publish c acme/1 --data one"))
	s.mustRun("publish c other --data x")
	text, asJSON := s.start("watch c acme/"), s.start("watch c acme/1 --json")
	text.await("watching 2 streams")
	asJSON.await("status")
	s.mustRun("close c acme/1")
	text.await("removed")
	asJSON.await("removed")
	require.Equal(t, "frame\tacme/1\tone\nframe\tacme/2\ttwo\\nframe\\tacme/3\nremoved\tacme/1\n", text.stop().expect(exitOK).stdout)
	objects := decodeLines(t, asJSON.stop().expect(exitOK).stdout)
	require.Subset(t, objects[0], object{"type": "frame", "scope": "acme/1", "payload": "one", "position": position})
	require.Regexp(t, `^\d+$`, objects[0]["stream_epoch"])
	require.Equal(t, []object{{"type": "status", "live": true}, {"type": "removed", "scope": "acme/1"}}, objects[1:])

	s.start("watch c acme/*").await("not a wildcard")
	s.run("watch c").expect(exitUsage, "CHANNEL and PREFIX")
	s.run("watch fanfare.feed c").expect(exitUsage, "reserved")
	s.withServer(socketAddress(t)).run("watch c acme/").expect(exitFailed)
}

func TestSubscribe_WarnsOfPatternWithoutFrames(t *testing.T) {
	t.Parallel()
	s := startServer(t)
	for scope, command := range map[string]string{"acme/*": "fanfare watch c acme/\n", "*": "fanfare watch c ''\n"} {
		job := s.start("subscribe c --json", scope)
		job.await("caught_up")
		stderr := job.stop().expect(exitOK, command, "fanfare subscribe --feed c").stderr
		require.Equal(t, 1, strings.Count(stderr, "warning"))
	}
}
