package transcode

import (
	"bytes"
	"context"
	"encoding/binary"
	"fmt"
	"io"
	"net/http"
	"strings"
	"time"

	"connectrpc.com/vanguard"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
)

// serveStream serves a server-streaming RPC. There is a deadline for reading the request
// and for each write, but not for the call as a whole.
func (h *Handler) serveStream(w http.ResponseWriter, r *http.Request, method Method) {
	if !isEnveloped(r) {
		Reject(w, http.StatusUnsupportedMediaType, "unsupported Content-Type for a streaming RPC; use application/connect+json, application/connect+proto, gRPC-Web or gRPC")
		return
	}
	if h.config.AcquireStream != nil {
		release, err := h.config.AcquireStream(r, method)
		if err != nil {
			h.rejectLimit(w, r, err)
			return
		}
		defer release()
	}
	w.Header().Set("X-Accel-Buffering", "no") // nginx buffers responses by default
	stream := &deadlineWriter{ResponseWriter: w, control: http.NewResponseController(w), timeout: h.config.WriteTimeout}
	// Also set a deadline for the final write that net/http makes after the handler returns.
	defer stream.setDeadline()
	w = stream
	message, ok := h.readStreamRequest(w, r)
	if !ok {
		return
	}

	call := &callState{needsValidation: !isJSON(r)}
	ctx, cancel := context.WithCancel(withCallState(r.Context(), call))
	defer cancel()
	if isJSON(r) {
		memory := h.jsonMemory.newReservation(r, h.config.WriteTimeout)
		defer memory.close()
		_, responseType := methodTypes(r.URL.Path)
		mediaType := r.Header.Get("Content-Type")
		w = &jsonStreamWriter{
			ResponseWriter: stream, mediaType: mediaType, messageType: responseType, json: h.json, reservation: memory,
			growReservation: func(bytes int64) error {
				err := memory.grow(ctx, bytes)
				if err != nil && ctx.Err() == nil {
					RecordLimit(h.config.Rejections, r, callerFrom(r), err)
				}
				return err
			},
			cancel: cancel, call: call,
		}
		r.Header.Set("Content-Type", strings.TrimSuffix(mediaType, "+json")+"+proto")
	}
	r = r.WithContext(ctx)
	r.Body, r.ContentLength = io.NopCloser(bytes.NewReader(withEnvelope(0, message))), -1
	h.rpc.ServeHTTP(w, r)
}

// readStreamRequest returns the call's single request message as uncompressed binary
// protobuf. On failure it writes the error response and returns false.
func (h *Handler) readStreamRequest(w http.ResponseWriter, r *http.Request) (message []byte, ok bool) {
	ctx, cancel := context.WithTimeout(r.Context(), h.config.UnaryTimeout)
	defer cancel()
	memory := h.newRequestMemory(ctx, w, r)
	defer memory.close()
	body, err := h.readBody(memory, w, r)
	if err != nil {
		h.rejectBody(w, r, err)
		return nil, false
	}
	if message, err = h.decodeStreamRequest(r, body); err != nil {
		_ = h.rpcErrors.Write(w, r, toConnectError(malformedRequestStatus(err)))
		return nil, false
	}
	return message, true
}

func (h *Handler) decodeStreamRequest(r *http.Request, body []byte) ([]byte, error) {
	flags, message, err := parseEnvelope(body)
	if err != nil {
		return nil, err
	}
	gzipped := removeGzipHeader(r)
	switch {
	case flags == 0:
	case flags != flagCompressed || !gzipped:
		return nil, fmt.Errorf("unsupported envelope flags %#x; compressed messages must declare gzip encoding", flags)
	case len(message) > 0:
		// readBody has already counted the memory for decompression.
		message, err = io.ReadAll(&gzipBody{ReadCloser: io.NopCloser(bytes.NewReader(message)), limit: maxStreamingRequestBytes})
		if err != nil {
			return nil, err
		}
	}
	if !isJSON(r) {
		return message, nil
	}
	requestType, _ := methodTypes(r.URL.Path)
	request := requestType.New().Interface()
	if err := h.json.Unmarshal(message, request); err != nil {
		return nil, err
	}
	return proto.Marshal(request)
}

// removeGzipHeader reports whether the request declares gzip message encoding. It removes
// that header, because the message is decompressed before it is passed to the transcoder.
func removeGzipHeader(r *http.Request) bool {
	name := "Grpc-Encoding"
	if strings.HasPrefix(r.Header.Get("Content-Type"), "application/connect+") {
		name = "Connect-Content-Encoding"
	}
	if r.Header.Get(name) != vanguard.CompressionGzip {
		return false
	}
	r.Header.Del(name)
	return true
}

// deadlineWriter applies a timeout to each write.
type deadlineWriter struct {
	http.ResponseWriter
	control *http.ResponseController
	timeout time.Duration
}

// WriteHeader implements http.ResponseWriter.
func (w *deadlineWriter) WriteHeader(status int) {
	w.setDeadline()
	defer w.clearDeadline()
	w.ResponseWriter.WriteHeader(status)
}

// Write implements http.ResponseWriter.
func (w *deadlineWriter) Write(p []byte) (int, error) {
	w.setDeadline()
	defer w.clearDeadline()
	return w.ResponseWriter.Write(p)
}

// Flush implements http.Flusher.
func (w *deadlineWriter) Flush() { _ = w.FlushError() }

// FlushError supports [http.ResponseController].
func (w *deadlineWriter) FlushError() error {
	w.setDeadline()
	defer w.clearDeadline()
	return w.control.Flush()
}

// Unwrap supports [http.ResponseController].
func (w *deadlineWriter) Unwrap() http.ResponseWriter { return w.ResponseWriter }

func (w *deadlineWriter) setDeadline() { _ = w.control.SetWriteDeadline(time.Now().Add(w.timeout)) }

// clearDeadline removes the deadline between writes, so that an idle stream stays open. In
// HTTP/2, an expired deadline resets the stream even if no write is in progress.
func (w *deadlineWriter) clearDeadline() { _ = w.control.SetWriteDeadline(time.Time{}) }

// smallResponseBytes is the size of the largest message that is converted to JSON without
// reserving memory. The server's batches of frames fit within this size, so a larger
// message always consists of one large frame.
const smallResponseBytes = 64<<10 + 1<<10

// jsonStreamWriter converts a stream of binary protobuf responses to JSON and frees each
// message once it is written. The vanguard transcoding library could do the conversion,
// but would keep both encodings of the last message in memory while the stream is idle.
type jsonStreamWriter struct {
	http.ResponseWriter
	mediaType   string // the client's Content-Type
	messageType protoreflect.MessageType
	json        vanguard.Codec
	// growReservation grows the reservation, blocking until memory is available.
	growReservation func(bytes int64) error
	reservation     *reservation
	// cancel aborts the upstream call.
	cancel context.CancelFunc
	call   *callState

	wroteHeader bool
	// passthrough is true if the response is an HTTP error and not a message stream.
	passthrough bool
	// envelope collects the current message's prefix: a flags byte and a 4-byte length.
	envelope []byte
	message  bytes.Buffer
	// remaining is the number of bytes of the current message still to be received.
	remaining int64
	// dropping is set when a message exceeds the memory limit. All later messages are
	// dropped too, so that the client can resume from its last position without skipping a
	// message.
	dropping bool
}

// WriteHeader implements http.ResponseWriter.
func (w *jsonStreamWriter) WriteHeader(status int) {
	if !w.wroteHeader {
		w.wroteHeader = true
		header := w.Header()
		w.passthrough = !isEnvelopedType(header.Get("Content-Type"))
		if !w.passthrough {
			header.Set("Content-Type", w.mediaType)
		}
	}
	w.ResponseWriter.WriteHeader(status)
}

// Write implements http.ResponseWriter.
func (w *jsonStreamWriter) Write(p []byte) (int, error) {
	if !w.wroteHeader {
		w.WriteHeader(http.StatusOK)
	}
	if w.passthrough {
		return w.ResponseWriter.Write(p)
	}
	for rest := p; len(rest) > 0; {
		if len(w.envelope) < envelopeBytes {
			n := min(envelopeBytes-len(w.envelope), len(rest))
			w.envelope = append(w.envelope, rest[:n]...)
			rest = rest[n:]
			if len(w.envelope) < envelopeBytes {
				break
			}
			w.startMessage()
		}
		n := int(min(w.remaining, int64(len(rest))))
		if !w.dropping || w.isTrailer() {
			w.message.Write(rest[:n])
		}
		rest = rest[n:]
		w.remaining -= int64(n)
		if w.remaining == 0 {
			if err := w.finishMessage(); err != nil {
				return 0, err
			}
		}
	}
	return len(p), nil
}

// isTrailer reports whether the current message is a Connect end-of-stream message or a
// gRPC-Web trailer.
func (w *jsonStreamWriter) isTrailer() bool { return w.envelope[0]&^flagCompressed != 0 }

// startMessage reserves memory once a message's envelope is complete.
func (w *jsonStreamWriter) startMessage() {
	w.remaining = int64(binary.BigEndian.Uint32(w.envelope[1:]))
	if w.isTrailer() || w.dropping || w.remaining <= smallResponseBytes {
		return
	}
	// Reserve four times the message's size, because its binary, decoded and JSON forms are
	// in memory at the same time.
	if w.growReservation(4*w.remaining) != nil {
		w.dropping = true
		w.call.abortStatus.Store(limitStatus(errJSONMemory.Limit, errJSONMemory))
	}
}

// finishMessage converts and writes a complete message.
func (w *jsonStreamWriter) finishMessage() error {
	envelope := w.envelope
	out := w.message.Bytes()
	drop := w.dropping && !w.isTrailer()
	if !w.isTrailer() && !drop {
		message := w.messageType.New().Interface()
		err := proto.Unmarshal(out, message)
		if err == nil {
			out, err = w.json.MarshalAppend(nil, message)
		}
		if err != nil {
			return err
		}
		binary.BigEndian.PutUint32(envelope[1:], uint32(len(out)))
	}
	w.envelope, w.message = nil, bytes.Buffer{}
	defer w.reservation.shrink(0)
	if drop {
		// Cancel the call now rather than in startMessage, because vanguard can write the
		// final status only between messages.
		w.cancel()
		return nil
	}
	w.reservation.shrink(int64(cap(out)))
	if _, err := w.ResponseWriter.Write(envelope); err != nil {
		return err
	}
	_, err := w.ResponseWriter.Write(out)
	return err
}

// Flush implements http.Flusher. It does nothing in the middle of a message.
func (w *jsonStreamWriter) Flush() {
	if !w.wroteHeader {
		w.WriteHeader(http.StatusOK) // replace Content-Type before the header is sent
	}
	if len(w.envelope) == 0 {
		_ = http.NewResponseController(w.ResponseWriter).Flush()
	}
}

// Unwrap supports [http.ResponseController].
func (w *jsonStreamWriter) Unwrap() http.ResponseWriter { return w.ResponseWriter }
