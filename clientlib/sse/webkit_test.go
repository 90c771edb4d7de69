package sse_test

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/clientlib/sse"
)

func TestWebKit_CommentsFollowEvents(t *testing.T) {
	const (
		safari      = "Mozilla/5.0 (Macintosh) AppleWebKit/605.1.15 (KHTML, like Gecko) Version/26.0 Safari/605.1.15"
		chromium    = "Mozilla/5.0 (Macintosh) AppleWebKit/537.36 (KHTML, like Gecko) Chrome/140.0.0.0 Safari/537.36"
		clientQuery = "?per_stream=true&heartbeat=event"
	)
	for name, c := range map[string]struct {
		userAgent, query string
		want             int
	}{
		"fanfare.js in Safari":   {safari, clientQuery, 2},
		"fanfare.js in Chromium": {chromium, clientQuery, 0},
		"EventSource in Safari":  {safari, "?heartbeat=event", 0},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f, server := newFakeFixture(t, sse.Config{Heartbeat: 3 * time.Second})
				b := f.openCaughtUp(streamPath+c.query, "User-Agent", c.userAgent)
				commentsBeforeHeartbeat := func() int {
					before := b.parser.comments
					b.await("fanfare.heartbeat")
					return b.parser.comments - before - 1 // a heartbeat includes one comment
				}
				require.Equal(t, c.want, commentsBeforeHeartbeat(), "after the start of the response")
				require.Zero(t, commentsBeforeHeartbeat(), "after a heartbeat")
				for _, frames := range []int{1, 5} {
					server.publishPadded(frames, 20<<10)
					require.Equal(t, c.want, commentsBeforeHeartbeat(), "after %d frames", frames)
				}
			})
		})
	}
}
