package load

import (
	"context"
	"encoding/base64"
	"encoding/binary"
	"net/url"
	"strconv"
	"strings"
	"time"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
	spb "google.golang.org/genproto/googleapis/rpc/status"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
)

const (
	// prefixBytes is the size of gRPC's message prefix: a compression flag and a length.
	prefixBytes = 5
	// maxMessageBytes is the largest accepted message. Servers send much smaller messages.
	maxMessageBytes = 64 << 20
	// maxIdleBuffer limits the capacity, in bytes, that stream.partial keeps between messages.
	// A larger buffer is released once it is empty.
	maxIdleBuffer = 64 << 10
)

// receiver handles a call's responses on the read goroutine.
type receiver interface {
	// handleMessage handles one message and must not retain b.
	handleMessage(b []byte, receivedAt time.Time) error
	// end is called once, after all messages. err is nil if the status is OK.
	end(err error)
}

// stream is the HTTP/2 stream of one call.
type stream struct {
	id       uint32
	receiver receiver

	// Only the read goroutine uses these fields.
	partial    []byte // the start of an incomplete message
	consumed   uint32 // bytes received since the last WINDOW_UPDATE
	hasHeaders bool

	// Guarded by Conn.mu.
	window int64  // the send window, in bytes
	unsent []byte // the part of the request that has not been sent
}

// consume splits the payload of a DATA frame into gRPC messages and delivers them. It
// buffers an incomplete message in s.partial until the rest arrives.
func (s *stream) consume(b []byte, receivedAt time.Time) error {
	if !s.hasHeaders {
		return status.Error(codes.Internal, "received a message before headers")
	}
	if len(s.partial) == 0 {
		rest, err := s.deliverMessages(b, receivedAt)
		s.partial = append(s.partial, rest...)
		return err
	}
	s.partial = append(s.partial, b...)
	rest, err := s.deliverMessages(s.partial, receivedAt)
	s.partial = s.partial[:copy(s.partial, rest)]
	if len(rest) == 0 && cap(s.partial) > maxIdleBuffer {
		s.partial = nil
	}
	return err
}

// deliverMessages delivers the complete messages in b and returns the remainder.
func (s *stream) deliverMessages(b []byte, receivedAt time.Time) ([]byte, error) {
	for len(b) >= prefixBytes {
		size := binary.BigEndian.Uint32(b[1:])
		switch {
		case b[0] != 0:
			return nil, status.Error(codes.Internal, "unexpected compressed message")
		case size > maxMessageBytes:
			return nil, status.Errorf(codes.Internal, "message too large: %d bytes", size)
		}
		end := prefixBytes + int(size)
		if len(b) < end {
			break
		}
		if err := s.receiver.handleMessage(b[prefixBytes:end], receivedAt); err != nil {
			return nil, err
		}
		b = b[end:]
	}
	return b, nil
}

// open starts a call and sends as much of the request as flow control allows. If stalled
// is true, the receive window is never enlarged, which simulates a client that stops
// reading.
func (c *Conn) open(method string, request []byte, r receiver, stalled bool) (*stream, error) {
	unsent := make([]byte, prefixBytes, prefixBytes+len(request))
	binary.BigEndian.PutUint32(unsent[1:], uint32(len(request)))
	unsent = append(unsent, request...)

	c.mu.Lock()
	defer c.mu.Unlock()
	switch {
	case c.err != nil:
		return nil, c.err
	case c.goAwayErr != nil:
		return nil, c.goAwayErr
	case uint32(len(c.streams)) >= c.maxStreams, c.nextID > maxStreamID:
		return nil, ErrCallLimit
	}
	s := &stream{id: c.nextID, receiver: r, window: c.streamWindow, unsent: unsent}
	c.nextID += 2
	c.streams[s.id] = s
	c.must(c.framer.WriteHeaders(http2.HeadersFrameParam{
		StreamID: s.id, BlockFragment: c.encodeHeadersLocked(method), EndHeaders: true,
	}))
	if !stalled && c.options.StreamWindow < maxWindow {
		c.must(c.framer.WriteWindowUpdate(s.id, maxWindow-c.options.StreamWindow))
	}
	if len(c.blocked) > 0 || !c.sendLocked(s) {
		c.blocked = append(c.blocked, s)
	}
	c.wakeWriter()
	return s, nil
}

// encodeHeadersLocked encodes request headers. After the first request, HPACK compresses
// each repeated header to one byte, provided that the header fits in the 4 KiB dynamic
// table.
func (c *Conn) encodeHeadersLocked(method string) []byte {
	c.headerBlock.Reset()
	scheme := "http"
	if c.options.TLS != nil {
		scheme = "https"
	}
	for _, field := range [...]hpack.HeaderField{
		{Name: ":method", Value: "POST"},
		{Name: ":scheme", Value: scheme},
		{Name: ":path", Value: method},
		{Name: ":authority", Value: "fanfare"},
		{Name: "content-type", Value: "application/grpc"},
		{Name: "user-agent", Value: "fanfare-bench"},
		{Name: "te", Value: "trailers"},
	} {
		c.must(c.encoder.WriteField(field))
	}
	for name, value := range c.options.Metadata {
		c.must(c.encoder.WriteField(hpack.HeaderField{Name: name, Value: value}))
	}
	return c.headerBlock.Bytes()
}

// sendLocked sends as much of the request as flow control allows and reports whether the
// whole request has been sent.
func (c *Conn) sendLocked(s *stream) bool {
	for len(s.unsent) > 0 {
		n := min(len(s.unsent), c.maxFrameSize, int(s.window), int(c.connWindow))
		if n <= 0 {
			return false
		}
		c.must(c.framer.WriteData(s.id, n == len(s.unsent), s.unsent[:n]))
		s.unsent = s.unsent[n:]
		s.window -= int64(n)
		c.connWindow -= int64(n)
	}
	return true
}

// sendBlockedLocked resumes sending, in order, on the streams that flow control has
// blocked. A stream stays in c.blocked until its whole request has been sent.
func (c *Conn) sendBlockedLocked() {
	if len(c.blocked) == 0 {
		return
	}
	stillBlocked := c.blocked[:0]
	for _, s := range c.blocked {
		if !c.sendLocked(s) {
			stillBlocked = append(stillBlocked, s)
		}
	}
	clear(c.blocked[len(stillBlocked):])
	c.blocked = stillBlocked
	c.wakeWriter()
}

// Call makes a unary call with an encoded request and returns the encoded response.
// Concurrent calls beyond the server's call limit fail with [ErrCallLimit].
func (c *Conn) Call(ctx context.Context, method string, request []byte) ([]byte, error) {
	u := unaryReceiver{done: make(chan struct{})}
	s, err := c.open(method, request, &u, false)
	if err != nil {
		return nil, err
	}
	select {
	case <-u.done:
	case <-ctx.Done():
		if c.cancelStream(s.id) != nil {
			return nil, ctx.Err()
		}
		// cancelStream found no open stream, so the read goroutine is already finishing the call.
		<-u.done
	}
	return u.response, u.err
}

// unaryReceiver is the receiver of a unary call.
type unaryReceiver struct {
	// done is closed once response and err are final.
	done     chan struct{}
	response []byte
	err      error

	received bool
}

func (u *unaryReceiver) handleMessage(b []byte, _ time.Time) error {
	if u.received {
		return status.Error(codes.Internal, "duplicate response to a unary call")
	}
	u.received = true
	u.response = append(make([]byte, 0, len(b)), b...)
	return nil
}

func (u *unaryReceiver) end(err error) {
	switch {
	case err != nil:
		u.response, u.err = nil, err
	case !u.received:
		u.err = status.Error(codes.Internal, "unary call ended without a response")
	}
	close(u.done)
}

// maxHeaderBytes bounds the headers of a response.
const maxHeaderBytes = 1 << 20

// headerFields holds the relevant fields of a response header block.
type headerFields struct {
	endStream bool // the block has the END_STREAM flag
	bytes     int  // encoded size so far

	httpStatus  string
	contentType string
	grpcStatus  string
	grpcMessage string
	details     string
}

func (f *headerFields) add(h hpack.HeaderField) {
	switch h.Name {
	case ":status":
		f.httpStatus = h.Value
	case "content-type":
		f.contentType = h.Value
	case "grpc-status":
		f.grpcStatus = h.Value
	case "grpc-message":
		f.grpcMessage = h.Value
	case "grpc-status-details-bin":
		f.details = h.Value
	}
}

// validate checks response headers. For trailers it only checks that they end the
// stream.
func (f *headerFields) validate(isTrailers bool) error {
	switch {
	case isTrailers && !f.endStream:
		return status.Error(codes.Internal, "duplicate response headers")
	case isTrailers:
		return nil
	case f.httpStatus != "200":
		return status.Errorf(codes.Unknown, "unexpected HTTP status %q", f.httpStatus)
	case !strings.HasPrefix(f.contentType, "application/grpc"):
		return status.Errorf(codes.Unknown, "unexpected content type %q", f.contentType)
	}
	return nil
}

// statusError converts trailers to the call's error. leftoverBytes is the size of any
// incomplete message.
func (f *headerFields) statusError(leftoverBytes int) error {
	code, err := strconv.ParseUint(f.grpcStatus, 10, 32)
	switch {
	case err != nil:
		return status.Errorf(codes.Internal, "invalid grpc-status %q", f.grpcStatus)
	case code == 0 && leftoverBytes > 0:
		return status.Error(codes.Internal, "call ended with a truncated message")
	case code == 0:
		return nil
	}
	var details spb.Status
	if raw, err := base64.RawStdEncoding.DecodeString(strings.TrimRight(f.details, "=")); err == nil && len(raw) > 0 &&
		proto.Unmarshal(raw, &details) == nil && details.GetCode() == int32(code) {
		return status.ErrorProto(&details)
	}
	message, err := url.PathUnescape(f.grpcMessage)
	if err != nil {
		message = f.grpcMessage
	}
	return status.Error(codes.Code(code), message)
}

// resetError maps a RST_STREAM code to a status, following gRPC's PROTOCOL-HTTP2.md.
func resetError(code http2.ErrCode) error {
	grpcCode := codes.Internal
	switch code {
	case http2.ErrCodeRefusedStream:
		grpcCode = codes.Unavailable
	case http2.ErrCodeCancel:
		grpcCode = codes.Canceled
	case http2.ErrCodeEnhanceYourCalm:
		grpcCode = codes.ResourceExhausted
	case http2.ErrCodeInadequateSecurity:
		grpcCode = codes.PermissionDenied
	}
	return status.Errorf(grpcCode, "stream reset by server: %v", code)
}
