package sse

import (
	"context"
	"crypto/tls"
	"io"
	"net"
	"net/http"
	"runtime"
	"runtime/debug"
	"strconv"
	"sync"
	"sync/atomic"
	"time"
)

// hijackedConn continues an HTTP/1.x response without net/http, whose buffers and two large
// goroutine stacks are most of an idle client's memory. One small goroutine waits for the client
// to disconnect, and a writer goroutine runs only while the stream has work.
type hijackedConn struct {
	net.Conn
	stream *conn
	// chunked is true if net/http started a chunked body (RFC 9112, section 7.1), whose last
	// chunk lets a client tell a complete response from a broken connection. An HTTP/1.0 body
	// has no framing.
	chunked bool
	// ctx replaces the request's context. It is canceled when the client disconnects.
	ctx context.Context
	// wakeups counts the calls to wake that the writer has not handled. The call that makes it
	// positive starts a writer. It stays positive once the response has ended.
	wakeups atomic.Int64
	// writers counts the writer goroutines, plus one until the response has ended.
	writers sync.WaitGroup
	// broken is true if the response may have stopped in the middle of an event.
	broken bool
}

// hijack takes over the connection of a response that has been started and flushed. If it returns
// true, the caller must no longer use c. It returns false for HTTP/2.
func (c *conn) hijack(r *http.Request) bool {
	socket, _, err := http.NewResponseController(c.writer).Hijack()
	if err != nil {
		return false
	}
	ctx, cancel := context.WithCancel(context.Background())
	h := &hijackedConn{Conn: socket, stream: c, chunked: r.ProtoAtLeast(1, 1), ctx: ctx}
	c.handler.mu.Lock()
	c.output = h
	c.handler.mu.Unlock()
	// These refer to the request, which would keep net/http's buffers in memory.
	c.writer, c.grant.Begin, c.grant.Presence = nil, nil, nil
	h.writers.Add(1)
	c.handler.tasks.Go(func() {
		defer cancel()
		// As in net/http, a half-close ends the response, and reading stops at the first
		// pipelined byte, so that input costs no CPU time.
		if _, err := socket.Read(make([]byte, 1)); err != nil {
			cancel()
			h.wake()
		}
		h.writers.Wait()
	})
	c.hijacked.Store(h)
	h.wake()
	return true
}

func (h *hijackedConn) wake() {
	if h.wakeups.Add(1) == 1 {
		h.writers.Go(h.runWriter)
	}
}

// growStack makes a new goroutine outgrow its 2 KiB stack while there are few frames to copy.
// Growing it in the middle of writePending takes a tenth of the CPU time of a delivery.
//
//go:noinline
func growStack() {
	var frame [2 << 10]byte
	runtime.KeepAlive(&frame)
}

func (h *hijackedConn) runWriter() {
	growStack()
	defer func() {
		if p := recover(); p != nil { // as in net/http, a panic ends only this connection
			h.stream.handler.config.Logger.Error("panic in SSE writer", "panic", p, "stack", string(debug.Stack()))
			h.broken = true
			h.finish()
		}
	}()
	for n := h.wakeups.Load(); n > 0; n = h.wakeups.Add(-n) {
		if !h.stream.writePending(h.ctx) {
			h.finish()
			return
		}
	}
}

// Write sends p, which must not be empty, in one system call.
func (h *hijackedConn) Write(p []byte) (int, error) {
	data := p
	if h.chunked {
		b := batchPool.Get().(*batch)
		defer b.release()
		b.buf = append(strconv.AppendInt(b.buf[:0], int64(len(p)), 16), "\r\n"...)
		b.buf = append(append(b.buf, p...), "\r\n"...)
		data = b.buf
	}
	if _, err := h.Conn.Write(data); err != nil {
		h.broken = true
		return 0, err
	}
	return len(p), nil
}

// Flush does nothing, because Write does not buffer.
func (h *hijackedConn) Flush() error { return nil }

// finish ends the response and closes the connection within closeTimeout. It releases the stream
// first, so that a client that reconnects at once finds its quota free.
func (h *hijackedConn) finish() {
	h.stream.release()
	defer h.writers.Done()
	defer h.stream.handler.config.OnHijackedClose(h.Conn)
	transport := withoutTLS(h.Conn)
	if h.broken {
		_ = transport.Close()
		return
	}
	// A deadline is not enough, because tls.Conn.Close sets its own of five seconds.
	defer time.AfterFunc(closeTimeout, func() { _ = transport.Close() }).Stop()
	if h.chunked {
		_ = h.SetWriteDeadline(time.Time{})
		_, _ = io.WriteString(h.Conn, "0\r\n\r\n")
	}
	_ = h.Close()
}

func withoutTLS(c net.Conn) net.Conn {
	if t, ok := c.(*tls.Conn); ok {
		return t.NetConn()
	}
	return c
}
