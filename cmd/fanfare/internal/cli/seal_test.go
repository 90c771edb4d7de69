package cli

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestSeal(t *testing.T) {
	t.Parallel()
	s := startServer(t, "--max-frame-bytes", "4096")
	lastPosition := s.mustRun("publish c single-frame --data a --seal")
	require.Equal(t, lastPosition, s.run("seal c single-frame").expect(exitOK, "already sealed").stdout)
	s.run("publish c single-frame --data b").expect(exitFailed, "STREAM_SEALED")
	s.mustRun("seal c never-published")
	s.mustRun("publish c empty-input --lines --seal")
	s.withInput("a\nb\n").mustRun("publish c lines --lines --seal")
	for scope, want := range map[string]string{"single-frame": "a\n", "never-published": "", "empty-input": "", "lines": "a\nb\n"} {
		require.Equal(t, want, s.run("subscribe c", scope).expect(exitOK, "stream sealed at").stdout)
	}

	// The second line exceeds --max-frame-bytes, so the stream must stay open.
	s.withInput("a\n"+strings.Repeat("x", 4097)+"\nc\n").run("publish d failed --lines --seal").expect(exitFailed, "--seal skipped")
	require.Regexp(t, `^CHANNEL.*\n(c .* sealed .*\n){4}d .* open .*\n$`, s.mustRun("streams"))
	require.Equal(t, []any{true, true, true, true, false}, fieldValues(decodeLines(t, s.mustRun("streams --json")), "sealed"))
}
