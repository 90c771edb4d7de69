package sse

import (
	"net/http"
	"strings"
	"time"
)

// webKitCommentDelays holds the delay before each comment. The second comment is for a page that
// was still busy when the first arrived.
var webKitCommentDelays = [...]time.Duration{50 * time.Millisecond, time.Second}

// webKitWorkaround works around https://bugs.webkit.org/show_bug.cgi?id=322545, seen in
// WebKitGTK 2.52: bytes that arrive while a fetch body is not being pulled are withheld until more
// bytes arrive, which could delay a frame until the next heartbeat. SSE comments after the last
// event release those bytes. Delete this file once fixed versions of Safari are common.
type webKitWorkaround struct {
	enabled bool
	// pending is the number of comments left to write.
	pending uint8
}

func newWebKitWorkaround(r *http.Request, req streamRequest) webKitWorkaround {
	// fanfare.js always sets both parameters, and EventSource is not affected.
	// Chromium's User-Agent has AppleWebKit/537.
	return webKitWorkaround{enabled: req.perStream && req.heartbeatEvents && strings.Contains(r.UserAgent(), "AppleWebKit/6")}
}

// scheduleComments restarts the series of comments. Heartbeats do not call it, so that an idle
// connection has no extra writes.
func (w *webKitWorkaround) scheduleComments() {
	if w.enabled {
		w.pending = uint8(len(webKitCommentDelays))
	}
}

// nextWebKitComment returns when the next comment is due, if one is pending.
func (c *conn) nextWebKitComment() (due time.Time, ok bool) {
	if c.webKit.pending == 0 {
		return time.Time{}, false
	}
	return c.lastWrite.Add(webKitCommentDelays[len(webKitCommentDelays)-int(c.webKit.pending)]), true
}

// webKitCommentIfDue returns false if the write fails.
func (c *conn) webKitCommentIfDue() bool {
	if due, ok := c.nextWebKitComment(); !ok || time.Now().Before(due) {
		return true
	}
	c.webKit.pending--
	return c.write([]byte(":\n")) && c.flush()
}
