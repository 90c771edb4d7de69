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
