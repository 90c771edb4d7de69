package grpcsend

import (
	"cmp"
	"context"
	"encoding/binary"
	"fmt"
	"math"
	"sync/atomic"

	"golang.org/x/net/http2"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/encoding/gzip"
	"google.golang.org/grpc/status"
	"google.golang.org/grpc/tap"
	"google.golang.org/protobuf/proto"

	"github.com/fanfare-io/fanfare/service/internal/limits"
)

const (
	// grpcHeaderBytes is the size of the prefix that gRPC adds to each message.
	grpcHeaderBytes = 5
	// maxSmallRequestBytes separates small requests from large requests. A small request
	// fits in the stream's HTTP/2 flow-control window (streamWindow), so it can arrive in
	// full before RecvMsg is called.
	maxSmallRequestBytes = streamWindow / 2
	// maxPublicRequestBytes limits the size of requests to methods that need no token. It
	// applies both before and after decompression.
	maxPublicRequestBytes = 512

	// streamOverheadBytes estimates the memory of grpc-go's state for a call.
	// runningCallOverheadBytes also includes the call's goroutines.
	streamOverheadBytes      = 4 << 10
	runningCallOverheadBytes = 20 << 10
	// The first unchargedCallBytes of a call do not count toward a memory budget, so that idle
	// streaming calls are never evicted.
	unchargedCallBytes = 4 << 10
	// An error's text is sent once percent-encoded, and twice more in the Base64 of its details.
	statusCopies = 6
)

// errAborted makes the handler of an aborted call return. The client never sees this error,
// because abort has already sent a status.
var errAborted = status.Error(codes.Canceled, "call canceled")

type callKind uint8

const (
	unaryCall callKind = iota + 1
	serverStreamingCall
	clientStreamingCall
)

// transportStream holds undocumented methods of grpc-go's grpc.ServerTransportStream.
type transportStream interface {
	WriteStatus(*status.Status) error
	RecvCompress() string
}

// call tracks the memory of one HTTP/2 stream, which can outlive its handler. The memory is
// charged to one of the Limiter's budgets, which evicts calls when it is full.
type call struct {
	conn        *meteredConn
	method      string
	id          uint32
	public      bool // the method needs no token
	headerBytes int
	// A streaming call sets these when it sends; see unwrittenBytes.
	sentBytes atomic.Int64
	tracker   atomic.Pointer[trackerState]

	// conn.mu guards the fields below. kind and stream do not change after the begin method
	// has set them.

	kind     callKind
	stream   transportStream
	identity string // set by admit, before any request is received
	requests requestQueue
	// dataArrived is closed when data arrives. It is nil unless the handler is waiting.
	dataArrived     chan struct{}
	admitted        bool // the call has passed authentication and the connection limits
	requestReceived bool // the handler has received a request
	finished        bool // the handler has returned or the call was aborted
	handlerReturned bool
	removed         bool // grpc-go has dropped the stream
	abortErr        error
	// responseBytes is the size of a finished call's responses, unless a Tracker accounts for them.
	responseBytes int
	statusBytes   int
	charge        limits.Charge
}

type callKey struct{}

// callFromContext returns nil for an in-process call.
func callFromContext(ctx context.Context) *call {
	c, _ := ctx.Value(callKey{}).(*call)
	return c
}

// newCall creates the call for the HEADERS frame that grpc-go has just read.
func (m *meteredConn) newCall(info *tap.Info) *call {
	c := &call{conn: m, id: m.pendingHeaders.streamID(), method: info.FullMethodName, public: m.limiter.config.Public(info.FullMethodName)}
	c.requests.ended = m.pendingHeaders.has(http2.FlagHeadersEndStream)
	m.pendingHeaders = frameHeader{}
	c.headerBytes = len(c.method)
	for key, values := range info.Header {
		for _, value := range values {
			c.headerBytes += len(key) + len(value) + frameOverheadBytes
		}
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	c.removed = m.closed
	if c.removed {
		return c
	}
	m.calls[c.id] = c
	if m.bytesBeforeMark == 0 {
		m.markID, m.bytesBeforeMark = c.id, m.writeQueueBytes
	}
	if !m.admitted {
		m.unverifiedCall = c
	}
	c.chargeLocked()
	return c
}

// chargeLocked estimates the call's memory and charges it to the budget for the call's
// current state.
func (c *call) chargeLocked() {
	m := c.conn
	l := c.conn.limiter
	client := cmp.Or(c.identity, c.conn.client)
	bytes := c.requests.bytes - unchargedCallBytes
	// A call does not count toward the subscription limit until its request has arrived.
	awaitsRequest := c.dataArrived != nil || c.requests.size > maxSmallRequestBytes
	switch {
	case c.removed:
		c.charge.Clear()
	case !m.admitted || c.public && !c.finished:
		// One call per connection is exempt from the fixed overhead, so that a flood of
		// anonymous calls cannot evict a health probe.
		m.exemptCall = cmp.Or(m.exemptCall, c)
		if m.exemptCall != c {
			bytes += runningCallOverheadBytes + unchargedCallBytes
		}
		c.charge.Set(l.anonymousBudget, client, bytes+c.headerBytes, c)
	case c.finished:
		if c.tracker.Load() == nil || c.responseBytes > 0 {
			// Only a Tracker keeps a finished call within the subscription limit. The fixed overhead
			// of other calls, including rejected ones, must count toward the budget.
			bytes += unchargedCallBytes + streamOverheadBytes
		}
		c.charge.Set(l.responseBudget, client, bytes+c.headerBytes+c.responseBytes+c.statusBytes, c)
	case c.stream == nil: // the call has not reached its handler, and never will if its method is unknown
		c.charge.Set(l.requestBudget, client, bytes+c.headerBytes+unchargedCallBytes+streamOverheadBytes, c)
	case !c.requestReceived && (c.kind == unaryCall || c.kind == serverStreamingCall && awaitsRequest):
		c.charge.Set(l.requestBudget, client, bytes+c.headerBytes+runningCallOverheadBytes, c)
	default:
		c.charge.Set(l.requestBudget, client, bytes, c)
	}
}

func (c *call) addDataLocked(header *frameHeader, payload []byte) {
	c.requests.add(header, payload)
	if c.dataArrived != nil {
		close(c.dataArrived)
		c.dataArrived = nil
	}
	c.chargeLocked()
}

func (c *call) removeLocked() {
	m := c.conn
	c.removed = true
	c.charge.Clear()
	delete(m.calls, c.id)
	// Reads from an anonymous connection pause while a call's token is verified. Resume
	// reading now, unless the handler is running and may still be verifying the token. In
	// that case, c.pinConn or c.finish resumes reading later.
	if c.stream == nil || c.handlerReturned {
		m.resumeReadsLocked(c)
	}
	if m.exemptCall == c {
		m.exemptCall = nil
	}
	if c.admitted {
		m.admittedCalls--
		if m.admittedCalls == 0 {
			m.unpin()
		}
	}
}

// unwrittenBytes returns an upper bound on the responses of a streaming call that grpc-go holds.
func (c *call) unwrittenBytes() int {
	if t := c.tracker.Load(); t != nil && t.refs.Load() == 0 {
		return 0
	}
	return int(c.sentBytes.Load())
}

// resetLocked removes a call that the client has reset. grpc-go drops the call only when its writer
// gets to the reset, and a client that stops reading blocks the writer.
func (c *call) resetLocked() {
	c.removeLocked()
	if m := c.conn; m.writing.Load() {
		m.addToWriteQueueLocked(streamOverheadBytes + c.headerBytes + c.requests.bytes + c.statusBytes + max(c.responseBytes, c.unwrittenBytes()))
	}
}

// begin records that the call has reached its handler. If the server does not authenticate
// calls, begin also applies the connection limits to non-public methods.
func (c *call) begin(ctx context.Context, kind callKind) error {
	stream, ok := grpc.ServerTransportStreamFromContext(ctx).(transportStream)
	if !ok {
		return status.Error(codes.Internal, "server misconfigured: unsupported gRPC transport stream")
	}
	m := c.conn
	m.mu.Lock()
	c.stream, c.kind = stream, kind
	c.chargeLocked()
	if c.public {
		m.resumeReadsLocked(c)
	}
	ended := c.finished || c.removed
	m.mu.Unlock()
	switch {
	case ended:
		return errAborted
	case c.public || m.limiter.config.Authenticates:
		return nil
	default:
		return c.admit(limits.Caller{})
	}
}

// admit applies the connection limits to an authenticated call, and aborts the call if a
// limit is reached.
func (c *call) admit(caller limits.Caller) error {
	m := c.conn
	m.mu.Lock()
	c.identity = caller.ID
	m.mu.Unlock()
	if err := m.admit(caller); err != nil {
		return c.abort(limits.QuotaConnections, fmt.Sprintf("identity %q: %v", caller.ID, err))
	}
	if !c.pinConn() {
		return c.abort(limitConns, fmt.Sprintf(
			"server limit of %d gRPC connections reached; retry on another replica, or raise the server's open file limit", m.limiter.config.MaxConns))
	}
	return nil
}

// pinConn protects the connection from eviction until the call is removed.
func (c *call) pinConn() (ok bool) {
	m := c.conn
	m.mu.Lock()
	defer m.mu.Unlock()
	m.resumeReadsLocked(c)
	if c.removed {
		return true
	}
	if m.admittedCalls == 0 {
		if m.unpin, ok = m.limiter.admittedConns.Pin(m.raw); !ok {
			return false
		}
	}
	m.admittedCalls++
	c.admitted = true
	if m.exemptCall == c {
		m.exemptCall = nil
	}
	c.chargeLocked()
	return true
}

// finish records that the handler has returned with err, and returns the call's final
// error.
func (c *call) finish(responseBytes int, err error) error {
	m := c.conn
	defer m.limiter.enforce()
	m.mu.Lock()
	defer m.mu.Unlock()
	c.finished = true
	c.handlerReturned = true
	c.responseBytes = responseBytes
	if err != nil {
		c.statusBytes = statusCopies * len(err.Error())
	}
	c.chargeLocked()
	if c.removed {
		m.resumeReadsLocked(c)
	}
	return cmp.Or(c.abortErr, err)
}

// Evict implements [limits.Owner].
func (c *call) Evict(b *limits.Budget) {
	m := c.conn
	m.mu.Lock()
	switch {
	case !c.charge.In(b): // the call left the budget after it was chosen for eviction
		m.mu.Unlock()
	case c.finished || !m.admitted:
		m.mu.Unlock()
		m.Evict(b)
	default:
		c.abortAndUnlock(b.Limit, fmt.Sprintf("server limit of %d MiB for unfinished requests reached; retry with fewer concurrent requests or on another replica", b.Size>>20))
	}
}

// abort ends the call because of a limit and returns errAborted.
func (c *call) abort(limit limits.Limit, message string) error {
	c.conn.mu.Lock()
	c.abortAndUnlock(limit, message)
	return errAborted
}

func (c *call) abortAndUnlock(limit limits.Limit, message string) {
	m := c.conn
	if c.finished || c.removed {
		m.mu.Unlock()
		return
	}
	stream := c.stream
	err := m.limiter.config.NewError(c.method, message, c.requestReceived)
	c.finished, c.abortErr = true, err
	c.chargeLocked()
	m.mu.Unlock()
	m.limiter.record(limit, m.raw, message)
	if stream != nil {
		// Writing the status interrupts a blocked RecvMsg. Canceling the context would
		// interrupt it too, but the client would get CANCELED instead of err.
		_ = stream.WriteStatus(status.Convert(err))
	}
}

// receive calls recv, which is grpc-go's RecvMsg, subject to size and concurrency limits.
// It calls wait just before recv; see [ReadRequest].
func (c *call) receive(ctx context.Context, request any, wait func() error, recv func(any) error) error {
	large, err := c.awaitRequest(ctx)
	if err != nil {
		return err
	}
	if large && c.public {
		return c.abortOversizedPublicRequest()
	}
	if large {
		release, err := c.conn.uploads.acquire(ctx, c.identity)
		if err != nil {
			return err
		}
		defer release()
	}
	if err := wait(); err != nil {
		return err
	}
	if c.public && c.stream.RecvCompress() == gzip.Name {
		lock := c.conn.limiter.publicDecompressionLock
		if err := lock.Acquire(ctx, 1); err != nil {
			return status.FromContextError(err).Err()
		}
		defer lock.Release(1)
	}
	if err := recv(request); err != nil {
		return err
	}
	if c.public && proto.Size(request.(proto.Message)) > maxPublicRequestBytes {
		return c.abortOversizedPublicRequest()
	}
	c.conn.mu.Lock()
	defer c.conn.mu.Unlock()
	c.requests.pop()
	c.requestReceived = true
	c.charge.Clear() // moves the call to the end of the eviction order
	c.chargeLocked()
	if c.abortErr != nil {
		return errAborted // the client was told that the request was not processed
	}
	return nil
}

func (c *call) abortOversizedPublicRequest() error {
	return c.abort(limits.AnonymousMemory, fmt.Sprintf("request exceeds the limit of %d bytes for methods that need no token", maxPublicRequestBytes))
}

// awaitRequest waits until RecvMsg would not block, or until the next request turns out to
// be large. It cannot wait for all of a large request, because the client may be unable to
// send the rest until RecvMsg extends the flow-control window.
func (c *call) awaitRequest(ctx context.Context) (large bool, err error) {
	for {
		large, dataArrived := c.pollRequest()
		if dataArrived == nil {
			return large, nil
		}
		select {
		case <-dataArrived:
		case <-ctx.Done():
			return false, status.FromContextError(ctx.Err()).Err()
		}
	}
}

// pollRequest checks the state of the next request. If awaitRequest must wait, dataArrived
// is a channel that is closed when more data arrives.
func (c *call) pollRequest() (large bool, dataArrived <-chan struct{}) {
	c.conn.mu.Lock()
	defer c.conn.mu.Unlock()
	q := &c.requests
	streaming := c.kind == clientStreamingCall
	switch {
	case c.public && (q.size > maxPublicRequestBytes || q.hasSecondMessage()):
		return true, nil
	case q.ended || streaming && len(q.completeMessageBytes) > 0:
		return false, nil
	case q.size > maxSmallRequestBytes:
		return true, nil
	}
	c.dataArrived = make(chan struct{})
	c.chargeLocked()
	return false, c.dataArrived
}

// requestQueue tracks the messages that have arrived for a call and are not yet decoded.
type requestQueue struct {
	bytes                int   // estimated memory of all queued messages
	partialMessageBytes  int   // estimated memory of the incomplete message
	completeMessageBytes []int // estimated memory of each complete message
	// size is the declared size of the latest message. missingBytes is the number of its
	// bytes that have not arrived.
	size, missingBytes int
	prefixBytesRead    int // the number of bytes of prefix that have arrived
	prefix             [grpcHeaderBytes]byte
	ended              bool // the client has closed its side of the stream
}

// add records a DATA frame. If the frame holds data of several messages, the memory of its
// buffer is attributed to the last message.
func (q *requestQueue) add(header *frameHeader, data []byte) {
	q.ended = q.ended || header.has(http2.FlagDataEndStream)
	if header.has(http2.FlagDataPadded) && len(data) > 0 {
		data = data[1:max(1, len(data)-int(data[0]))]
	}
	for len(data) > 0 {
		data = q.consume(data)
		cost := 16 // an int in q.completeMessageBytes, doubled for the slice's spare capacity
		if len(data) == 0 {
			cost = frameOverheadBytes + bufferBytes(header.length())
		}
		q.bytes += cost
		q.partialMessageBytes += cost
		if q.prefixBytesRead == grpcHeaderBytes && q.missingBytes == 0 {
			q.completeMessageBytes = append(q.completeMessageBytes, q.partialMessageBytes)
			q.partialMessageBytes, q.prefixBytesRead = 0, 0
		}
	}
}

// consume advances over the bytes of data that belong to the current message, and returns
// the remaining bytes.
func (q *requestQueue) consume(data []byte) []byte {
	n := copy(q.prefix[q.prefixBytesRead:], data)
	q.prefixBytesRead += n
	if n > 0 && q.prefixBytesRead == grpcHeaderBytes {
		q.size = int(min(binary.BigEndian.Uint32(q.prefix[1:]), math.MaxInt32))
		q.missingBytes = q.size
	}
	body := min(q.missingBytes, len(data)-n)
	q.missingBytes -= body
	return data[n+body:]
}

// hasSecondMessage reports whether any part of a second message has arrived, in which case
// q.size may no longer be the size of the first.
func (q *requestQueue) hasSecondMessage() bool {
	return len(q.completeMessageBytes)+min(q.prefixBytesRead, 1) > 1
}

func (q *requestQueue) pop() {
	if len(q.completeMessageBytes) > 0 {
		q.bytes -= q.completeMessageBytes[0]
		q.completeMessageBytes = q.completeMessageBytes[1:]
	}
	if len(q.completeMessageBytes) == 0 && q.missingBytes == 0 {
		q.completeMessageBytes, q.size = nil, 0
	}
}

// bufferBytes returns the capacity of the buffer that grpc-go uses for a DATA frame.
func bufferBytes(length int) int {
	switch {
	case length <= 1<<10:
		return length
	case length <= 4<<10:
		return 4 << 10
	default:
		return 16 << 10
	}
}
