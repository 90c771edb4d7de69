package sse

import (
	"context"
	"errors"
	"io"
	"log/slog"
	"net/http"
	"os"
	"slices"
	"time"
)

// writeChunkBytes is the maximum size of one write. The write timeout restarts for each
// chunk. Smaller chunks would cost more system calls.
const writeChunkBytes = 16 << 10

// closeTimeout is how long writes may continue after Close, or after a grant has ended.
const closeTimeout = time.Second

// output is a responseOutput or a *hijackedConn.
type output interface {
	io.Writer
	Flush() error
	SetWriteDeadline(time.Time) error
}

type responseOutput struct {
	io.Writer
	*http.ResponseController
}

func (c *conn) writeErrorEvents() bool {
	b := c.errorEvents
	c.errorEvents = nil
	if len(b) == 0 {
		return true
	}
	return c.writeAndFlush(b)
}

func (c *conn) writeHeader() {
	c.admission.release() // the client decides how long a write takes
	h := c.writer.Header()
	h.Set("Content-Type", "text/event-stream")
	if !c.http2 {
		// Disable keep-alive for two reasons: the write deadline set for this response must
		// not affect a later request, and a reconnect should go through the load balancer
		// again.
		h.Set("Connection", "close")
	}
	c.writer.WriteHeader(http.StatusOK)
}

// writeAndFlush reports whether p was sent.
func (c *conn) writeAndFlush(p []byte) bool {
	c.webKit.scheduleComments()
	if !c.write(p) {
		return false
	}
	return c.flush()
}

// writeBatch writes the events and their ids. It then releases the batch's memory, so
// that the memory is not held if a later heartbeat write blocks.
func (c *conn) writeBatch(b *batch) bool {
	c.batchIsCharged = len(b.held) > 0
	b.buf = b.buf[:0]
	frames := uint64(0)
	for _, o := range b.events {
		// A stream that never stored a frame gains an epoch when it is closed.
		movedByClose := o.kind == outClosed && o.after != c.id[o.stream].position
		switch o.kind {
		case outFrame, outEphemeral, outChange:
			frames++
		case outGap, outEphemeralGap:
			c.handler.gaps.Add(1)
		}
		if len(o.encoded) > batchBytes { // write large events without copying
			tail := len(o.encoded) - len(jsonEventEnd) // insertIndex and insertID edit the end
			if !c.write(b.buf) || !c.write(o.encoded[:tail]) {
				return false
			}
			b.buf = append(b.buf[:0], o.encoded[tail:]...)
		} else {
			b.buf = append(b.buf, o.encoded...)
		}
		if c.request.perStream {
			b.buf = insertIndex(b.buf, o.stream)
		}
		if o.kind == outFrame || o.kind == outGap || o.kind == outSealed || movedByClose {
			c.id[o.stream] = streamProgress{o.after, o.kind == outSealed}
			b.buf = c.insertID(b.buf)
		}
	}
	c.handler.frames.Add(frames)
	if !c.writeAndFlush(b.buf) {
		return false
	}
	c.log.sent(b.events)
	b.reset()
	c.batchIsCharged = false
	return true
}

// write writes b in chunks, each with its own deadline. The write counts as in progress
// until the following flush completes.
func (c *conn) write(b []byte) bool {
	evictable := c.batchIsCharged || slices.ContainsFunc(c.cursors, (*cursor).replaying)
	for len(b) > 0 {
		chunk := b[:min(len(b), writeChunkBytes)]
		b = b[len(chunk):]
		c.lastWrite = time.Now()
		_ = c.output.SetWriteDeadline(c.lastWrite.Add(c.handler.config.WriteTimeout))
		if evictable {
			c.writingSince.Store(c.lastWrite.UnixNano())
		}
		c.applyCloseDeadline()
		if _, err := c.output.Write(chunk); err != nil {
			return c.handleWriteError(err)
		}
		c.handler.bytes.Add(uint64(len(chunk)))
	}
	return true
}

// applyCloseDeadline shortens the write deadline if the handler is closed or the grant has ended.
// Handler.Close and conn.endGrant call it for writes in progress. conn.write also calls it after
// setting a new deadline, which might otherwise replace the shortened deadline.
func (c *conn) applyCloseDeadline() {
	if deadline := c.handler.closeDeadline.Load(); deadline != nil {
		_ = c.output.SetWriteDeadline(*deadline)
	} else if end := c.grantEnd.Load(); end != nil {
		_ = c.output.SetWriteDeadline(end.writeDeadline)
	}
}

func (c *conn) flush() bool {
	if err := c.output.Flush(); err != nil {
		return c.handleWriteError(err)
	}
	c.writingSince.Store(0)
	if c.http2 {
		_ = c.output.SetWriteDeadline(time.Time{})
	}
	return true
}

func (c *conn) handleWriteError(err error) bool {
	c.logBroken(err)
	switch {
	case c.handler.isClosed(), c.expired(): // the deadline was shortened; the client was not slow
	case errors.Is(err, os.ErrDeadlineExceeded):
		c.handler.slow.Add(1)
	case errors.Is(err, http.ErrNotSupported):
		c.handler.logError(context.Background(), slog.LevelError, "SSE requires a ResponseWriter that implements Flush or Unwrap", err)
	}
	return false
}
