package cli

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
)

func TestStreams_ListAndClose(t *testing.T) {
	t.Parallel()
	s := startServer(t)
	require.Empty(t, s.mustRun("streams --json"))
	require.Equal(t, "0-0\n", s.run("close c missing").expect(exitOK, "does not exist").stdout)
	s.mustRun("publish a 1")
	s.mustRun("publish b 10")
	last := s.mustRun("publish b 2")
	require.Equal(t, last, s.mustRun("close b 2"))
	require.Equal(t, last, s.run("close b 2").expect(exitOK, "already closed").stdout)

	require.Regexp(t, `^CHANNEL.*\na .* open .*Z\nb .* open .*Z\nb .* closed .*Z\n$`, s.mustRun("streams"))
	streams := decodeLines(t, s.mustRun("streams --json --channel b"))
	require.Equal(t, []any{"10", "2"}, fieldValues(streams, "scope"))
	require.Subset(t, streams[1], object{"closed": true, "head": strings.TrimSpace(last)})
}

func TestSeal(t *testing.T) {
	t.Parallel()
	s := startServer(t, "--max-frame-bytes", "10")
	last := s.mustRun("publish c one --data a --seal")
	require.Equal(t, last, s.run("seal c one").expect(exitOK, "already sealed").stdout)
	s.run("publish c one --data b").expect(exitFailed, "STREAM_SEALED")
	s.mustRun("seal c unused")
	s.mustRun("publish c empty --lines --seal")
	s.withInput("a\nb\n").mustRun("publish c lines --lines --seal")
	for scope, want := range map[string]string{"one": "a\n", "unused": "", "empty": "", "lines": "a\nb\n"} {
		require.Equal(t, want, s.run("subscribe c", scope).expect(exitOK, "stream sealed at").stdout)
	}

	s.withInput("a\nmore than ten bytes\nc\n").run("publish d failed --lines --seal").expect(exitFailed, "--seal skipped")
	require.Regexp(t, `^CHANNEL.*\n(c .* sealed .*\n){4}d .* open .*\n$`, s.mustRun("streams"))
	require.Equal(t, []any{true, true, true, true, false}, fieldValues(decodeLines(t, s.mustRun("streams --json")), "sealed"))
}

// listStreams returns a handler that lists one stream per page. Each name is used as both
// channel and scope.
func listStreams(names ...string) func(*fakeCall) error {
	return func(call *fakeCall) error {
		var request fanfarev1.ListStreamsRequest
		if err := call.RecvMsg(&request); err != nil {
			return err
		}
		page := len(request.GetPageToken())
		response := &fanfarev1.ListStreamsResponse{Streams: []*fanfarev1.Stream{{Channel: names[page], Scope: names[page]}}}
		if page+1 < len(names) {
			response.NextPageToken = request.GetPageToken() + "."
		}
		return call.send(response)
	}
}

func TestStreams_PagesAndLongNames(t *testing.T) {
	t.Parallel()
	long := strings.Repeat("ä", 120)
	s := startFake(t, listStreams("a", "b", long))
	require.Equal(t, []any{"a", "b", long}, fieldValues(decodeLines(t, s.mustRun("streams --json")), "scope"))
	require.Regexp(t, `^CHANNEL.*\na .*\nb .*\nä{39}…  ä{39}…  .*\n$`, s.mustRun("streams"))
}
