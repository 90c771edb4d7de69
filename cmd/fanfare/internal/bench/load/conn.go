// Package load is a minimal gRPC client for benchmarks. A grpc-go client would use more
// CPU than the server being measured.
//
// It speaks HTTP/2 using the framer from golang.org/x/net/http2. Each [Conn]
// has one read and one write goroutine. Responses are parsed in place, and only the
// sequence number of each Fanfare frame is decoded. Concurrent requests share socket writes.
//
// Flow-control windows are as large as HTTP/2 allows. Real clients use smaller windows,
// which cost the server more. [Conn.SubscribeStalled] simulates a client that stops
// reading.
//
// Arrival times are taken when the socket read returns.
package load

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"net"
	"strings"
	"sync"
	"time"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/status"
)

const (
	// maxWindow is the largest flow-control window (RFC 9113, section 6.9.1).
	maxWindow = 1<<31 - 1
	// initialWindow is the default flow-control window (RFC 9113, section 6.9.2).
	initialWindow = 1<<16 - 1
	// windowUpdateThreshold is the number of bytes that the client receives before it sends
	// a WINDOW_UPDATE. With a threshold of half the window, updates are infrequent but
	// early enough that the server never blocks.
	windowUpdateThreshold = maxWindow / 2
	// defaultMaxFrameSize is the default SETTINGS_MAX_FRAME_SIZE (RFC 9113, section 6.5.2).
	defaultMaxFrameSize = 16 << 10
	// maxWriteBuffer limits the bytes buffered for a server that stops reading.
	maxWriteBuffer = 64 << 20
	maxStreamID    = 1<<31 - 1
)

// ErrClosed is the error of calls interrupted by, or started after, [Conn.Close].
var ErrClosed = errors.New("connection closed by client")

// ErrCallLimit is returned when a call would exceed the server's concurrent call
// limit or the connection has run out of stream IDs.
var ErrCallLimit = errors.New("connection call limit reached")

// Options tune a connection. The zero value is the default.
type Options struct {
	// StreamWindow is the number of bytes that a stalled subscription receives before
	// flow control blocks the server. It must be set to use SubscribeStalled. Other
	// streams always get the maximum window.
	StreamWindow uint32
	// Metadata is sent with every call. Keys must be lowercase, and the map must not be
	// modified after Dial.
	Metadata map[string]string
	// TLS secures the connection. Nil means plaintext.
	TLS credentials.TransportCredentials
}

// Conn is a connection to a server. Its methods are safe for concurrent use.
type Conn struct {
	socket  net.Conn
	options Options
	// goroutines tracks the read and write goroutines.
	goroutines sync.WaitGroup
	// ready is closed when the server's SETTINGS arrive.
	ready chan struct{}
	// ended is closed when the connection has failed or was closed.
	ended chan struct{}
	// wake signals the write goroutine that writeBuffer has data.
	wake chan struct{}

	// Owned by the read goroutine.
	reader  *readBuffer
	decoder *hpack.Decoder
	// fields accumulates the current header block.
	fields      headerFields
	gotSettings bool
	consumed    uint32 // bytes received since the last WINDOW_UPDATE for the connection

	// mu guards the remaining fields and is never held during I/O.
	mu  sync.Mutex
	err error
	// goAwayErr rejects new streams after a GOAWAY.
	goAwayErr error
	streams   map[uint32]*stream
	nextID    uint32
	// writeBuffer holds frames for the write goroutine. HEADERS frames must be appended in
	// order of stream ID, as HTTP/2 requires.
	writeBuffer bytes.Buffer
	framer      *http2.Framer
	encoder     *hpack.Encoder
	headerBlock bytes.Buffer // output of encoder
	// Limits set by the server.
	maxStreams   uint32
	maxFrameSize int
	streamWindow int64
	connWindow   int64
	// blocked lists the streams waiting for flow control, oldest first.
	blocked []*stream
}

// Dial connects to a server at host:port or unix:///PATH, and waits for
// its SETTINGS.
func Dial(ctx context.Context, address string, o Options) (*Conn, error) {
	network, target := "tcp", address
	if path, ok := strings.CutPrefix(address, "unix://"); ok {
		network, target = "unix", path
	}
	var d net.Dialer
	socket, err := d.DialContext(ctx, network, target)
	if err == nil && o.TLS != nil {
		socket, _, err = o.TLS.ClientHandshake(ctx, target, socket) // closes the socket on failure
	}
	if err != nil {
		return nil, err
	}
	c := newConn(socket, o)
	select {
	case <-c.ready:
		return c, nil
	case <-c.ended:
		err = c.failure()
	case <-ctx.Done():
		err = ctx.Err()
	}
	_ = c.Close()
	return nil, fmt.Errorf("HTTP/2 handshake with %s: %w", address, err)
}

// newConn sends the client preface and starts the connection's goroutines.
func newConn(socket net.Conn, o Options) *Conn {
	if o.StreamWindow == 0 {
		o.StreamWindow = maxWindow
	}
	c := &Conn{
		socket: socket, options: o,
		ready: make(chan struct{}), ended: make(chan struct{}), wake: make(chan struct{}, 1),
		reader:  newReadBuffer(socket),
		streams: map[uint32]*stream{}, nextID: 1,
		maxStreams: maxStreamID, maxFrameSize: defaultMaxFrameSize, streamWindow: initialWindow, connWindow: initialWindow,
	}
	c.decoder = hpack.NewDecoder(4096, c.fields.add)
	c.decoder.SetMaxStringLength(maxHeaderBytes)
	c.framer = http2.NewFramer(&c.writeBuffer, nil)
	c.encoder = hpack.NewEncoder(&c.headerBlock)

	c.writeBuffer.WriteString(http2.ClientPreface)
	c.must(c.framer.WriteSettings(
		http2.Setting{ID: http2.SettingEnablePush, Val: 0},
		http2.Setting{ID: http2.SettingInitialWindowSize, Val: o.StreamWindow},
	))
	c.must(c.framer.WriteWindowUpdate(0, maxWindow-initialWindow))
	c.wakeWriter()
	c.goroutines.Go(c.readLoop)
	c.goroutines.Go(c.writeLoop)
	return c
}

// Close ends all open calls with ErrClosed and waits for their handlers to return. It
// must not be called from a handler.
func (c *Conn) Close() error {
	c.fail(ErrClosed)
	c.goroutines.Wait()
	return nil
}

// failure returns the error that ended the connection, or nil.
func (c *Conn) failure() error {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.err
}

// fail closes the socket and keeps the first error. The read goroutine then ends the
// open streams.
func (c *Conn) fail(err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.err != nil {
		return
	}
	c.err = err
	close(c.ended)
	_ = c.socket.Close()
}

// writeLoop flushes writeBuffer to the socket until the connection ends.
func (c *Conn) writeLoop() {
	var sendBuffer bytes.Buffer
	for {
		select {
		case <-c.wake:
		case <-c.ended:
			return
		}
		c.mu.Lock()
		c.writeBuffer, sendBuffer = sendBuffer, c.writeBuffer
		c.mu.Unlock()
		if _, err := sendBuffer.WriteTo(c.socket); err != nil {
			c.fail(connectionLost(err))
			return
		}
	}
}

func (c *Conn) wakeWriter() {
	select {
	case c.wake <- struct{}{}:
	default:
	}
}

// must panics if err is not nil. Use it for writes to a memory buffer, which fail only if
// the HTTP/2 frame is invalid.
func (c *Conn) must(err error) {
	if err != nil {
		panic(err)
	}
}

func connectionLost(err error) error {
	return status.Errorf(codes.Unavailable, "connection lost: %v", err)
}

// readBuffer is a buffered reader. Its buffer starts small, so that idle connections use
// little memory, and doubles whenever a socket read fills it.
type readBuffer struct {
	socket net.Conn
	buffer []byte
	// buffer[start:end] holds the unread bytes.
	start, end int
	// readTime is when the bytes in the buffer were read.
	readTime time.Time
}

const (
	minReadBuffer = 4 << 10
	maxReadBuffer = 256 << 10
)

func newReadBuffer(socket net.Conn) *readBuffer {
	return &readBuffer{socket: socket, buffer: make([]byte, minReadBuffer)}
}

func (r *readBuffer) Read(p []byte) (int, error) {
	if r.start == r.end {
		if r.end == len(r.buffer) && r.end < maxReadBuffer {
			r.buffer = make([]byte, 2*len(r.buffer))
		}
		n, err := r.socket.Read(r.buffer)
		if n == 0 {
			return 0, err
		}
		r.start, r.end, r.readTime = 0, n, time.Now()
	}
	n := copy(p, r.buffer[r.start:r.end])
	r.start += n
	return n, nil
}

// readLoop handles incoming frames until the connection ends, then ends the open
// streams.
func (c *Conn) readLoop() {
	framer := http2.NewFramer(nil, c.reader)
	framer.SetReuseFrames()
	framer.SetMaxReadFrameSize(defaultMaxFrameSize)
	for {
		frame, err := framer.ReadFrame()
		if err == nil {
			err = c.handleFrame(frame)
		}
		var streamErr http2.StreamError
		switch {
		case err == nil:
		case errors.As(err, &streamErr):
			c.abortStream(streamErr.StreamID, status.Errorf(codes.Internal, "HTTP/2 protocol error: %v", err))
		case errors.As(err, new(http2.ConnectionError)), errors.Is(err, http2.ErrFrameTooLarge):
			c.fail(status.Errorf(codes.Internal, "HTTP/2 protocol error: %v", err))
		default:
			c.fail(connectionLost(err))
		}
		if c.endStreamsIfClosed() {
			return
		}
	}
}

// endStreamsIfClosed ends every stream if the connection has ended.
func (c *Conn) endStreamsIfClosed() bool {
	select {
	case <-c.ended:
	default:
		return false
	}
	c.mu.Lock()
	streams, err := c.streams, c.err
	c.streams = nil
	c.blocked = nil
	c.mu.Unlock()
	for _, s := range streams {
		s.receiver.end(err)
	}
	return true
}

// protocolError returns an error that ends the connection.
func protocolError(format string, arguments ...any) error {
	return fmt.Errorf(format+": %w", append(arguments, http2.ConnectionError(http2.ErrCodeProtocol))...)
}

func (c *Conn) handleFrame(frame http2.Frame) error {
	if settings, ok := frame.(*http2.SettingsFrame); ok {
		return c.handleSettings(settings)
	}
	if !c.gotSettings {
		return protocolError("%v before SETTINGS", frame.Header().Type)
	}
	switch f := frame.(type) {
	case *http2.DataFrame:
		return c.handleData(f)
	case *http2.HeadersFrame:
		return c.handleHeaders(f.StreamID, f.HeaderBlockFragment(), f.HeadersEnded(), f.StreamEnded())
	case *http2.ContinuationFrame:
		return c.handleHeaders(f.StreamID, f.HeaderBlockFragment(), f.HeadersEnded(), c.fields.endStream)
	case *http2.RSTStreamFrame:
		if s := c.removeStream(f.StreamID); s != nil {
			s.receiver.end(resetError(f.ErrCode))
		}
	case *http2.WindowUpdateFrame:
		return c.handleWindowUpdate(f.StreamID, int64(f.Increment))
	case *http2.PingFrame:
		if !f.IsAck() {
			return c.queueControl(func() error { return c.framer.WritePing(true, f.Data) })
		}
	case *http2.GoAwayFrame:
		c.handleGoAway(f.LastStreamID, f.ErrCode, string(f.DebugData()))
	case *http2.PushPromiseFrame:
		return protocolError("unexpected PUSH_PROMISE")
	}
	return nil
}

// queueControl buffers a control frame. It runs on the read goroutine and must not block,
// because the server may not read again until the client has read its responses.
func (c *Conn) queueControl(write func() error) error {
	c.mu.Lock()
	c.must(write())
	bufferedBytes := c.writeBuffer.Len()
	c.mu.Unlock()
	c.wakeWriter()
	if bufferedBytes > maxWriteBuffer {
		return errors.New("write buffer full: server is not reading")
	}
	return nil
}

func (c *Conn) handleSettings(f *http2.SettingsFrame) error {
	if f.IsAck() {
		return nil
	}
	c.mu.Lock()
	err := f.ForeachSetting(func(s http2.Setting) error {
		if err := s.Valid(); err != nil {
			return err
		}
		switch s.ID {
		case http2.SettingInitialWindowSize:
			for _, openStream := range c.streams {
				openStream.window += int64(s.Val) - c.streamWindow
			}
			c.streamWindow = int64(s.Val)
		case http2.SettingMaxConcurrentStreams:
			c.maxStreams = s.Val
		case http2.SettingMaxFrameSize:
			c.maxFrameSize = int(s.Val)
		case http2.SettingHeaderTableSize:
			c.encoder.SetMaxDynamicTableSizeLimit(s.Val)
		}
		return nil
	})
	c.sendBlockedLocked()
	c.mu.Unlock()
	if err != nil {
		return err
	}
	if !c.gotSettings {
		c.gotSettings = true
		close(c.ready)
	}
	return c.queueControl(c.framer.WriteSettingsAck)
}

// handleData delivers a DATA frame and replenishes the windows. Data for canceled
// streams still counts against the connection's window.
func (c *Conn) handleData(f *http2.DataFrame) error {
	c.consumed += f.Length
	if c.consumed >= windowUpdateThreshold {
		increment := c.consumed
		c.consumed = 0
		if err := c.queueControl(func() error { return c.framer.WriteWindowUpdate(0, increment) }); err != nil {
			return err
		}
	}
	s, err := c.findStream(f.StreamID)
	if s == nil {
		return err
	}
	s.consumed += f.Length
	if s.consumed >= windowUpdateThreshold {
		increment := s.consumed
		s.consumed = 0
		if err := c.queueControl(func() error { return c.framer.WriteWindowUpdate(f.StreamID, increment) }); err != nil {
			return err
		}
	}
	if err := s.consume(f.Data(), c.reader.readTime); err != nil {
		c.abortStream(f.StreamID, err)
		return nil
	}
	if f.StreamEnded() {
		if s := c.removeStream(f.StreamID); s != nil {
			s.receiver.end(status.Error(codes.Internal, "call ended without a status"))
		}
	}
	return nil
}

// handleHeaders decodes a header fragment. It does so even for canceled streams, because
// the HPACK table is shared by the connection.
func (c *Conn) handleHeaders(id uint32, fragment []byte, endHeaders, endStream bool) error {
	c.fields.endStream = endStream
	c.fields.bytes += len(fragment)
	if c.fields.bytes > maxHeaderBytes {
		return protocolError("header block exceeds %d bytes", maxHeaderBytes)
	}
	if _, err := c.decoder.Write(fragment); err != nil {
		return protocolError("decode headers: %v", err)
	}
	if !endHeaders {
		return nil
	}
	if err := c.decoder.Close(); err != nil {
		return protocolError("decode headers: %v", err)
	}
	block := c.fields
	c.fields = headerFields{}
	s, err := c.findStream(id)
	if s == nil {
		return err
	}
	switch err := block.validate(s.hasHeaders); {
	case err != nil:
		c.abortStream(id, err)
	case endStream:
		if s := c.removeStream(id); s != nil {
			s.receiver.end(block.statusError(len(s.partial)))
		}
	default:
		s.hasHeaders = true
	}
	return nil
}

func (c *Conn) handleWindowUpdate(id uint32, increment int64) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	window := &c.connWindow
	if id != 0 {
		s := c.streams[id]
		if s == nil {
			return nil
		}
		window = &s.window
	}
	if *window += increment; *window > maxWindow {
		return protocolError("flow-control window exceeds 2^31-1 bytes")
	}
	c.sendBlockedLocked()
	return nil
}

// handleGoAway prevents new streams from starting, and ends the open streams that the
// server did not accept.
func (c *Conn) handleGoAway(lastStreamID uint32, code http2.ErrCode, text string) {
	err := status.Errorf(codes.Unavailable, "server sent GOAWAY: %v %s", code, text)
	var rejected []*stream
	c.mu.Lock()
	c.goAwayErr = err
	for id, s := range c.streams {
		if id > lastStreamID {
			rejected = append(rejected, s)
			delete(c.streams, id)
		}
	}
	c.mu.Unlock()
	for _, s := range rejected {
		s.receiver.end(err)
	}
}

// findStream returns an open stream. It returns nil for a closed stream, and an error for a
// stream that never existed.
func (c *Conn) findStream(id uint32) (*stream, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if s := c.streams[id]; s != nil {
		return s, nil
	}
	if id >= c.nextID || id%2 == 0 {
		return nil, protocolError("frame for unknown stream %d", id)
	}
	return nil, nil
}

// removeStream unregisters a stream that the server has ended. It returns the stream, or
// nil if the stream is not open. It sends RST_STREAM only if part of the request is unsent.
func (c *Conn) removeStream(id uint32) *stream {
	c.mu.Lock()
	defer c.mu.Unlock()
	s := c.streams[id]
	if s == nil {
		return nil
	}
	delete(c.streams, id)
	if len(s.unsent) > 0 {
		s.unsent = nil
		c.must(c.framer.WriteRSTStream(id, http2.ErrCodeNo))
		c.wakeWriter()
	}
	return s
}

// abortStream cancels a stream and ends its receiver with err.
func (c *Conn) abortStream(id uint32, err error) {
	if s := c.cancelStream(id); s != nil {
		s.receiver.end(err)
	}
}

// cancelStream unregisters and resets a stream. It returns nil if the stream is not open.
func (c *Conn) cancelStream(id uint32) *stream {
	c.mu.Lock()
	defer c.mu.Unlock()
	s := c.streams[id]
	if s == nil {
		return nil
	}
	delete(c.streams, id)
	s.unsent = nil
	c.must(c.framer.WriteRSTStream(id, http2.ErrCodeCancel))
	c.wakeWriter()
	return s
}
