package grpcsend

import (
	"bufio"
	"cmp"
	"context"
	"encoding/binary"
	"fmt"
	"io"
	"net"
	"sync"
	"sync/atomic"

	"golang.org/x/net/http2"

	"github.com/fanfare-io/fanfare/service/internal/limits"
)

const (
	frameHeaderBytes = 9
	// readBufferBytes exceeds the largest frame that grpc-go accepts, which is 16 KiB.
	readBufferBytes  = 20 << 10
	writeBufferBytes = 32 << 10
	// frameOverheadBytes estimates the memory that grpc-go needs to queue one frame.
	frameOverheadBytes = 80
	// rejectedHeadersBytes is the largest error response that grpc-go queues for invalid
	// headers. The response is large because it quotes the headers.
	rejectedHeadersBytes = 64 << 10
	// The first unchargedWriteQueueBytes of grpc-go's write queue do not count toward a
	// memory budget.
	unchargedWriteQueueBytes = 4 << 10
)

// frameHeader is the header of an HTTP/2 frame (RFC 9113, section 4.1).
type frameHeader [frameHeaderBytes]byte

func (h *frameHeader) length() int                { return int(binary.BigEndian.Uint32(h[:]) >> 8) }
func (h *frameHeader) kind() http2.FrameType      { return http2.FrameType(h[3]) }
func (h *frameHeader) has(flags http2.Flags) bool { return http2.Flags(h[4]).Has(flags) }
func (h *frameHeader) streamID() uint32           { return binary.BigEndian.Uint32(h[5:]) &^ (1 << 31) }

// meteredConn observes the HTTP/2 frames of a connection, without changing them, to learn
// how much memory grpc-go holds. grpc-go has no API for that, and its connection-level
// flow-control window does not limit memory, because grpc-go replenishes the window as soon
// as data arrives.
//
// The memory is charged to the Limiter's budgets. A connection is anonymous, with stricter
// limits, until it is admitted, which normally happens when it presents a valid token.
type meteredConn struct {
	net.Conn // carries plaintext; wraps raw if TLS is enabled
	raw      net.Conn
	limiter  *Limiter
	uploads  slots // see maxUploads
	// ctx ends when the connection is released.
	ctx    context.Context
	cancel context.CancelFunc
	// established is true once the first frame has arrived, which ends the handshake.
	established atomic.Bool

	// Only grpc-go's reader goroutine uses these fields.
	reader      *bufio.Reader
	unreadBytes int // bytes left in the current frame
	// pendingHeaders is the frame header of the latest HEADERS frame. It is cleared when
	// grpc-go starts a call for that frame.
	pendingHeaders frameHeader
	lastStreamID   uint32 // of the latest HEADERS frame
	// anonymousBytes is the cost of the frames read before admission.
	anonymousBytes int64
	// trusted is true if the connection needs no token and is admitted at its first frame.
	trusted bool

	// Only grpc-go's writer goroutine uses these fields.
	outHeader      frameHeader
	outHeaderLen   int // bytes of outHeader seen so far
	unwrittenBytes int // bytes left in the current frame

	// writing is true while the writer goroutine waits for the socket.
	writing atomic.Bool

	mu    sync.Mutex // guards the fields below and the connection's calls
	calls map[uint32]*call
	// unverifiedCall is the call whose token is awaiting verification. While it is not nil,
	// Read waits on readsResumed.
	unverifiedCall *call
	readsResumed   sync.Cond
	// exemptCall is the one call whose fixed overhead is not charged to the anonymous
	// budget, so that a flood of anonymous requests cannot evict a health probe.
	exemptCall       *call
	admitted, closed bool
	account          *limits.Account // holds one unit of QuotaConnections
	// client is the identity that the connection was admitted for, or else its remote address.
	client        string
	admittedCalls int
	// unpin ends the connection's protection from eviction. It is called when the last
	// admitted call ends.
	unpin func()
	// writeQueueBytes estimates the size of grpc-go's write queue. writeQueueCharge records
	// that memory in a budget.
	writeQueueBytes  int
	writeQueueCharge limits.Charge
	// The queue is first in, first out. bytesBeforeMark of it were queued before the call markID
	// began, so they are gone once grpc-go writes a frame of that call or a later one.
	markID          uint32
	bytesBeforeMark int
}

func newMeteredConn(l *Limiter, raw, secured net.Conn) *meteredConn {
	m := &meteredConn{
		Conn: secured, raw: raw, limiter: l, uploads: slots{size: maxUploads},
		reader:      bufio.NewReaderSize(secured, readBufferBytes),
		unreadBytes: len(http2.ClientPreface),
		trusted:     !l.config.Authenticates || raw.LocalAddr().Network() == "unix",
		client:      fmt.Sprint(raw.RemoteAddr()),
		calls:       make(map[uint32]*call),
	}
	m.ctx, m.cancel = context.WithCancel(context.Background())
	m.readsResumed.L = &m.mu
	l.metered.Store(raw, m)
	return m
}

// Read never crosses a frame boundary, so grpc-go has handled one frame before the next
// one is observed.
func (m *meteredConn) Read(p []byte) (int, error) {
	if m.unreadBytes == 0 {
		if err := m.nextFrame(); err != nil {
			return 0, err
		}
	}
	n, err := m.reader.Read(p[:min(len(p), m.unreadBytes)])
	m.unreadBytes -= n
	return n, err
}

func (m *meteredConn) nextFrame() error {
	m.limiter.enforce()
	frame, err := m.reader.Peek(frameHeaderBytes)
	if err != nil {
		return err
	}
	header := frameHeader(frame)
	if frame, err = m.reader.Peek(frameHeaderBytes + header.length()); err != nil {
		return err
	}
	m.established.Store(true)
	if m.trusted {
		m.trusted = false
		_ = m.admit(limits.Caller{}) // exempt from quotas, so it cannot fail
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	for m.unverifiedCall != nil {
		m.readsResumed.Wait()
	}
	if !m.admitted {
		m.mu.Unlock()
		m.throttle(&header)
		m.mu.Lock()
	}
	if m.closed {
		return net.ErrClosed
	}
	m.unreadBytes = len(frame)
	m.chargeWriteQueueLocked(&header)
	switch c := m.calls[header.streamID()]; {
	case header.kind() == http2.FrameHeaders:
		id := header.streamID()
		if id%2 == 0 || id <= m.lastStreamID {
			// grpc-go would drop the queued messages without returning their write quota, and end the
			// calls only a second later. Until then, a send would block a worker of the Pool.
			return http2.ConnectionError(http2.ErrCodeProtocol)
		}
		m.pendingHeaders, m.lastStreamID = header, id
	case c != nil && header.kind() == http2.FrameData:
		c.addDataLocked(&header, frame[frameHeaderBytes:])
	case c != nil && header.kind() == http2.FrameRSTStream:
		c.resetLocked()
	}
	return nil
}

// throttle waits until the rate limit for anonymous connections allows the frame. It
// returns early if the connection is released.
func (m *meteredConn) throttle(header *frameHeader) {
	l := m.limiter
	cost := frameOverheadBytes + header.length()
	if header.kind() == http2.FrameHeaders {
		cost += streamOverheadBytes
	}
	m.anonymousBytes += int64(cost)
	if m.anonymousBytes <= unthrottledBytes {
		return
	}
	if err := l.anonymousRateLock.Acquire(m.ctx, 1); err == nil {
		_ = l.anonymousRate.WaitN(m.ctx, cost)
		l.anonymousRateLock.Release(1)
	}
}

// chargeWriteQueueLocked accounts for the replies that a frame adds to grpc-go's write
// queue. If the client does not read, the queue can grow to 10,000 items of any size. The
// estimate shrinks only when the queue empties or a newer call is answered, which may never
// happen on a busy connection. Small items are therefore counted only while the connection is
// anonymous.
func (m *meteredConn) chargeWriteQueueLocked(header *frameHeader) {
	if m.pendingHeaders.kind() == http2.FrameHeaders && header.kind() != http2.FrameContinuation {
		// The previous HEADERS frame did not start a call, so assume that grpc-go rejected
		// it and queued an error response.
		m.pendingHeaders = frameHeader{}
		m.writeQueueBytes += rejectedHeadersBytes
	}
	if header.kind() == http2.FrameSettings {
		m.writeQueueBytes += 2 * header.length()
	}
	if !m.admitted {
		m.writeQueueBytes += frameOverheadBytes
	}
	m.addToWriteQueueLocked(0)
}

func (m *meteredConn) addToWriteQueueLocked(bytes int) {
	b := m.limiter.responseBudget
	if !m.admitted {
		b = m.limiter.anonymousBudget
	}
	m.writeQueueBytes += bytes
	m.writeQueueCharge.Set(b, m.client, m.writeQueueBytes-unchargedWriteQueueBytes, m)
}

func (m *meteredConn) Write(p []byte) (int, error) {
	m.observeWrite(p)
	m.writing.Store(true)
	n, err := m.Conn.Write(p)
	m.writing.Store(false)
	if err != nil {
		m.release() // grpc-go waits for the reader to fail, but the reader may be paused
	}
	return n, err
}

func (m *meteredConn) observeWrite(p []byte) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if len(p) < writeBufferBytes { // grpc-go flushes a partial buffer only when it has nothing more to write
		m.writeQueueBytes, m.bytesBeforeMark = 0, 0
		m.writeQueueCharge.Clear()
	}
	for len(p) > m.unwrittenBytes {
		n := copy(m.outHeader[m.outHeaderLen:], p[m.unwrittenBytes:])
		p = p[m.unwrittenBytes+n:]
		m.unwrittenBytes = 0
		m.outHeaderLen += n
		if m.outHeaderLen < frameHeaderBytes {
			return
		}
		m.outHeaderLen = 0
		m.unwrittenBytes = m.outHeader.length()
		if m.bytesBeforeMark > 0 && m.outHeader.streamID() >= m.markID && !m.closed {
			m.addToWriteQueueLocked(-m.bytesBeforeMark)
			m.bytesBeforeMark = 0
		}
		if kind := m.outHeader.kind(); kind == http2.FrameRSTStream || kind == http2.FrameHeaders && m.outHeader.has(http2.FlagHeadersEndStream) {
			if c := m.calls[m.outHeader.streamID()]; c != nil {
				c.removeLocked()
			}
		}
	}
	m.unwrittenBytes -= len(p)
}

// admit ends the connection's anonymous phase, unless caller has too many connections. It
// can safely release mu between checking and setting m.admitted: reading is paused while a
// token is verified, so no other call can try to admit the connection.
func (m *meteredConn) admit(caller limits.Caller) error {
	l := m.limiter
	m.mu.Lock()
	done := m.admitted || m.closed
	m.mu.Unlock()
	if done {
		return nil
	}
	account, err := l.config.Quotas.AcquireConn(caller, l.config.MaxConns)
	if err != nil {
		return err
	}
	l.admittedConns.Add(m.raw)
	l.anonymousConns.RemoveAuthenticated(m.raw)
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.closed {
		l.admittedConns.Remove(m.raw)
		account.Release(limits.QuotaConnections)
	}
	m.admitted = true
	m.account = account
	m.client = cmp.Or(caller.ID, m.client)
	return nil
}

// Evict closes the connection, which is the only way to discard unwritten responses.
func (m *meteredConn) Evict(b *limits.Budget) {
	// Call release before closing the socket. Otherwise grpc-go could notice the closed
	// socket and trigger the release first, and the eviction would not be recorded.
	released := m.release()
	_ = m.raw.Close()
	if released {
		m.limiter.record(b.Limit, m.raw, fmt.Sprintf("memory limit of %d MiB reached; closed the connection", b.Size>>20))
	}
}

func (m *meteredConn) Close() error {
	// Closing a TLS connection can block. Release the connection only afterward, so that
	// the limiter can still evict it in the meantime.
	err := m.Conn.Close()
	m.release()
	m.limiter.anonymousConns.Remove(m.raw)
	m.limiter.admittedConns.Remove(m.raw)
	return err
}

// release makes Read fail and frees all charges. It returns true the first time.
func (m *meteredConn) release() bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.closed {
		return false
	}
	m.closed = true
	m.cancel()
	m.limiter.metered.Delete(m.raw)
	m.writeQueueCharge.Clear()
	for _, c := range m.calls {
		c.removeLocked()
	}
	m.resumeReadsLocked(m.unverifiedCall)
	m.account.Release(limits.QuotaConnections)
	return true
}

// resumeReadsLocked resumes reading if it is paused for c.
func (m *meteredConn) resumeReadsLocked(c *call) {
	if m.unverifiedCall == c {
		m.unverifiedCall = nil
		m.readsResumed.Signal()
	}
}

// readerConn is a connection whose reads go through a reader.
type readerConn struct {
	net.Conn
	reader io.Reader
}

func (c *readerConn) Read(p []byte) (int, error) { return c.reader.Read(p) }
