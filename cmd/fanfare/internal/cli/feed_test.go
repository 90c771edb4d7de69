package cli

import (
	"net/http"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestFeed(t *testing.T) {
	t.Parallel()
	s := startServer(t)
	const eventsPath = "/v1/events/fanfare.feed/c"
	urls := []string{s.url(), s.start(edgeOnFreePort).url()}
	s.run("subscribe --feed c").expect(exitFailed, "--feed-backlog")
	s.run("subscribe --feed c s").expect(exitUsage, "--feed cannot be used")
	s.run("policy set c --prefix --feed-backlog 1").expect(exitUsage, "--feed-backlog must be set on an exact channel")
	for _, url := range urls {
		require.Equal(t, http.StatusBadRequest, httpStatus(t, url+eventsPath))
	}

	require.Regexp(t, `feed-backlog +10 +10 +channel`, s.mustRun("policy set c --feed-backlog 10"))
	require.Regexp(t, `feed-backlog +10 +10 +channel`, s.mustRun("policy set fanfare.presence.c --feed-backlog 10"))
	s.mustRun("policy remove fanfare.presence.c")
	s.run("policy set fanfare.presence.c --backlog 1").expect(exitUsage, "accepts only feed_backlog")
	s.run("policy set c/* --feed-backlog 10").expect(exitOK, "not a wildcard")
	position := strings.TrimSpace(s.mustRun("publish c a --data 1"))
	s.mustRun("seal c a")
	s.mustRun("publish c * --data 2")
	require.NotContains(t, s.run("subscribe c * --count 1").expect(exitOK).stderr, "wildcard", "the stream has frames")
	r := s.run("subscribe --feed c --count 3").expect(exitOK, `scope "a" sealed at `+position)
	require.Equal(t, "a\t1\n*\t2\n", r.stdout)
	require.Contains(t, fieldValues(decodeLines(t, s.mustRun("subscribe --feed c --count 1 --json")), "source"), object{"scope": "a", "position": position})

	for _, url := range urls {
		events := openEvents(t, url+eventsPath)
		events.await(`^data: .*"payload":"1".*"fanfare.scope":"a"`)
		events.await(`^data: .*"event_type":"fanfare.source_sealed"`)
	}
	events := openEvents(t, urls[1]+eventsPath)
	events.await("^event: fanfare.caught_up")
	s.mustRun("policy set c --feed-backlog off")
	events.await("^event: fanfare.closed")
	for _, url := range urls {
		require.Equal(t, http.StatusBadRequest, httpStatus(t, url+eventsPath))
	}
}
