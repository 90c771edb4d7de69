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
	lastPosition := s.mustRun("publish b 2")
	require.Equal(t, lastPosition, s.mustRun("close b 2"))
	require.Equal(t, lastPosition, s.run("close b 2").expect(exitOK, "already closed").stdout)

	require.Regexp(t, `^CHANNEL.*\na .* open .*Z\nb .* open .*Z\nb .* closed .*Z\n$`, s.mustRun("streams"))
	streams := decodeLines(t, s.mustRun("streams --json --channel b"))
	require.Equal(t, []any{"10", "2"}, fieldValues(streams, "scope"))
	require.Subset(t, streams[1], object{"closed": true})
	require.Regexp(t, `^[1-9]\d*-0$`, streams[1]["head"])
}

// listStreamsHandler returns a handler that lists one stream per page. Each name is used as both
// channel and scope.
func listStreamsHandler(names ...string) func(*fakeCall) error {
	return func(call *fakeCall) error {
		var request fanfarev1.ListStreamsRequest
		if err := call.RecvMsg(&request); err != nil {
			return err
		}
		// The page token has one dot for each page that was already returned.
		page := len(request.GetPageToken())
		response := &fanfarev1.ListStreamsResponse{Streams: []*fanfarev1.Stream{{Channel: names[page], Scope: names[page]}}}
		if page+1 < len(names) {
			response.NextPageToken = request.GetPageToken() + "."
		}
		return call.send(response)
	}
}

func TestStreams_FetchesAllPagesAndTruncatesLongNames(t *testing.T) {
	t.Parallel()
	longName := strings.Repeat("ä", 120)
	s := startFake(t, listStreamsHandler("a", "b", longName))
	require.Equal(t, []any{"a", "b", longName}, fieldValues(decodeLines(t, s.mustRun("streams --json")), "scope"))
	// The table truncates names to 40 characters, including the ellipsis.
	require.Regexp(t, `^CHANNEL.*\na .*\nb .*\nä{39}…  ä{39}…  .*\n$`, s.mustRun("streams"))
}
