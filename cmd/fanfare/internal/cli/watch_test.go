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

func TestWatch_IsCountedLimitedAndLogged(t *testing.T) {
	t.Parallel()
	flags := []string{"--jwt-secret-file", tempFile(t, testSecret), "--log-subscriptions", "--quota-subscriptions", "2"}
	s := startServer(t, flags...)
	admin := s.withToken(signToken(t, "--subject admin --admin --publish c"))
	admin.mustRun("publish c acme/1 --data one")
	token := signToken(t, "--subject ann --subscribe c=acme/*")
	ann := s.withToken(token)

	ann.run("watch c acm").expect(exitFailed, "PERMISSION_DENIED")
	s.await(`"subscription rejected" subject=ann channel=c prefix=acm reason=PERMISSION_DENIED `)
	watches := []*job{ann.start("watch c acme/"), ann.start("watch c acme/")}
	for _, watch := range watches {
		watch.await("watching 1 stream")
	}
	s.await(`"subscription started" subject=ann channel=c prefix=acme/ protocol=`)
	require.Regexp(t, `\nfanfare_watch_bytes [1-9]`, awaitMetrics(t, s.url(), "fanfare_watches 2", "fanfare_watch_prefixes 1"))
	third := ann.start("watch c acme/1")
	third.await("quota")
	watches[0].stop()
	s.await(`"subscription ended" subject=ann channel=c prefix=acme/ reason=DISCONNECTED duration=`)
	third.await("watching 1 stream")
	third.stop()

	// The browsers of an edge share one watch of the replica.
	edge := s.withToken(signToken(t, "--subject edge --edge --subscribe c")).start(edgeOnFreePort, flags...)
	url := edge.url() + "/v1/watch?channel=c&prefix=acme/"
	browsers := []eventStream{openEvents(t, url, "Authorization", "Bearer "+token), openEvents(t, url, "Authorization", "Bearer "+token)}
	for _, browser := range browsers {
		browser.await("^event: fanfare.synced")
	}
	openEvents(t, url, "Authorization", "Bearer "+token).await("LIMIT_REACHED")
	edge.await(`"subscription started" subject=ann channel=c prefix=acme/ protocol=`)
	awaitMetrics(t, edge.url(), "fanfare_sse_watches 2", "fanfare_sse_watch_prefixes 1")
	awaitMetrics(t, s.url(), "fanfare_watches 2", "fanfare_watch_prefixes 1")

	admin.mustRun("revoke ann")
	for _, process := range []*job{s.job, edge} {
		process.await(`"subscription ended" subject=ann channel=c prefix=acme/ reason=TOKEN_REVOKED `)
	}
	awaitMetrics(t, edge.url(), "fanfare_sse_watches 0", "fanfare_sse_watch_bytes 0")
	awaitMetrics(t, s.url(), "fanfare_watches 0", "fanfare_watch_bytes 0")
}
