// Package transcode serves a gRPC server's unary and server-streaming RPCs as REST (see
// proto/fanfare/v1/http.yaml), Connect and gRPC-Web, over HTTP/1.1 and HTTP/2. It also
// accepts native gRPC over HTTP/2. Client-streaming RPCs are not supported.
//
// Requests are proxied over connections from [Config.Dial]. grpc-go's http.Handler is
// not used, because the server's backpressure depends on grpc-go's own HTTP/2 transport.
// Each call carries only its caller's credentials.
//
// connectrpc.com/vanguard translates between the protocols. This package adds a uniform
// error format, and limits on request size (before and after decompression), buffer
// memory, and read and write times.
//
// The server receives the TCP peer's address in X-Forwarded-For. Any value sent by the
// client is dropped, so behind a reverse proxy the address is the proxy's.
package transcode

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"maps"
	"mime"
	"net"
	"net/http"
	"os"
	"path"
	"slices"
	"strings"
	"sync"
	"time"

	"connectrpc.com/connect"
	"connectrpc.com/vanguard"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/service/internal/limits"
)

const (
	// jsonMemoryBytes limits the memory for large response messages on JSON streams.
	jsonMemoryBytes = 128 << 20
	// maxPublicBodyBytes limits requests to public RPCs, such as health checks. These requests
	// contain at most a service name.
	maxPublicBodyBytes = 1 << 10
	// maxStreamingRequestBytes limits requests to streaming RPCs. These requests contain only
	// names and a position.
	maxStreamingRequestBytes = 64 << 10
	// batchOverheadBytes covers the names, types and headers in the largest batch.
	batchOverheadBytes = 2 << 20
	// maxResponseBytes exceeds the server's largest response: a 1 MiB page or one frame. In
	// REST JSON, an escaped control character in a payload takes six bytes.
	maxResponseBytes = 32 << 20

	defaultUnaryTimeout = 25 * time.Second
	defaultWriteTimeout = 20 * time.Second
)

// Method holds the properties of an RPC that affect how it is served over HTTP.
type Method struct {
	// Public exempts the RPC from [Config.Authorize] and limits its requests to 1 KiB.
	Public bool
	// Streaming is true unless the RPC is unary.
	Streaming bool
	// UnsafeToRetry is true if repeating the RPC could apply it twice. An eviction or a lost server
	// connection is then reported as OUTCOME_UNKNOWN, which clients do not retry blindly.
	UnsafeToRetry bool
	// GRPCOnly rejects the RPC with UNIMPLEMENTED. It must be set for client-streaming RPCs.
	GRPCOnly bool
}

// Config configures a [Handler]. Dial, Methods, Rules and Budgets are required.
type Config struct {
	// Dial opens a cleartext connection to the gRPC server. If its error has a gRPC
	// status, clients receive that status. Otherwise they receive UNAVAILABLE.
	Dial func(ctx context.Context) (net.Conn, error)
	// Methods lists the server's RPCs by full name ("/fanfare.v1.FanfareService/Publish").
	// Their descriptors must be in the global protobuf registry.
	Methods map[string]Method
	// Rules maps REST paths to RPCs. It is a JSON-encoded google.api.Http.
	Rules []byte
	// MaxFrameBytes is the server's payload limit. The request size limit fits a frame
	// of this size or a full batch, whichever is larger.
	MaxFrameBytes int
	// UnaryTimeout limits a unary call, including reading the request, even if the client
	// asks for longer. It also limits reading a streaming call's request. It must leave time to
	// write the response before http.Server.WriteTimeout. Zero means 25 seconds.
	UnaryTimeout time.Duration
	// WriteTimeout limits each write of a streaming response. Keep it below the gRPC
	// server's write timeout. Zero means 20 seconds.
	WriteTimeout time.Duration
	// Authorize is called before the body of a non-public RPC is read. If it returns an
	// error, the client receives that error's gRPC status. The request context carries
	// the client's address as a gRPC peer. Authorize must not read the body and must be
	// safe for concurrent use. If it is nil, only the server checks credentials, so
	// unauthenticated clients can exhaust the request memory.
	Authorize func(*http.Request) (limits.Caller, error)
	// Quotas limits the requests in progress for each caller that Authorize returns. Nil
	// means no limit.
	Quotas *limits.Quotas
	// Budgets limits the memory held for clients.
	Budgets *limits.Budgets
	// Rejections, if not nil, records the requests that exceed a limit.
	Rejections *limits.Recorder
	// AcquireStream is called before a streaming call's request is read. The returned
	// release function is called when the call ends. An error must be a [*LimitError].
	// Nil means no limit.
	AcquireStream func(r *http.Request, method Method) (release func(), err error)
	// Logger receives error details that are hidden from clients. Nil means
	// slog.Default().
	Logger *slog.Logger
}

// Handler serves RPCs over HTTP. Mount it at /v1/ and at each of [Handler.ServicePaths].
// It is safe for concurrent use.
//
// The http.Server should set ReadTimeout and WriteTimeout, which streaming calls
// override. Middleware that wraps the ResponseWriter must support
// [http.ResponseController].
type Handler struct {
	config   Config
	upstream *upstream
	rest     http.Handler
	rpc      http.Handler
	// rpcErrors writes errors in the Connect, gRPC-Web and gRPC formats.
	rpcErrors *connect.ErrorWriter
	// requestTypesByPath maps each REST GET path to the type of its request message.
	requestTypesByPath map[string]protoreflect.MessageDescriptor
	jsonMemory         *memoryLimiter
	decodes            *memoryLimiter // counts requests, not bytes
	// json is the standard JSON codec, for all protocols except REST. Their requests come from
	// generated clients, so an unknown field indicates a newer schema and is ignored.
	json         vanguard.Codec
	maxBodyBytes int64
}

// New returns a Handler that connects to the server on first use. It fails if Rules is
// invalid or Methods names an unknown service.
func New(config Config) (*Handler, error) {
	if config.Logger == nil {
		config.Logger = slog.Default()
	}
	config.UnaryTimeout = cmp.Or(config.UnaryTimeout, defaultUnaryTimeout)
	config.WriteTimeout = cmp.Or(config.WriteTimeout, defaultWriteTimeout)
	config.Rejections.Declare(errJSONMemory.Limit)
	h := &Handler{
		config:             config,
		rpcErrors:          connect.NewErrorWriter(),
		upstream:           newUpstream(config),
		requestTypesByPath: map[string]protoreflect.MessageDescriptor{},
		jsonMemory:         newMemoryLimiter(jsonMemoryBytes),
		decodes:            newMemoryLimiter(maxDecodes),
		json:               newJSONCodec(protoregistry.GlobalTypes, true),
		maxBodyBytes:       maxBodyBytes(config.MaxFrameBytes),
	}
	annotatedServices, err := annotateServices(config.Rules)
	if err != nil {
		return nil, err
	}
	var restServices []*vanguard.Service
	for _, desc := range annotatedServices {
		restServices = append(restServices, vanguard.NewServiceWithSchema(desc, h.upstream))
		maps.Copy(h.requestTypesByPath, requestTypesByPath(desc))
	}
	restJSON, err := newRESTCodec()
	if err != nil {
		return nil, err
	}
	rest, err := h.newTranscoder(restJSON, restServices...)
	if err != nil {
		return nil, err
	}
	var services []*vanguard.Service
	for _, name := range h.serviceNames() {
		services = append(services, vanguard.NewService(name, h.upstream))
	}
	rpc, err := h.newTranscoder(h.json, services...)
	if err != nil {
		return nil, err
	}
	h.rest = withRESTErrors(rest)
	h.rpc = withProtocolErrors(rpc)
	return h, nil
}

// maxBodyBytes returns a limit that fits the largest batch or frame in Base64.
func maxBodyBytes(maxFrameBytes int) int64 {
	return int64(max(backlog.MaxBatchBytes, maxFrameBytes)+batchOverheadBytes) * 4 / 3
}

func (h *Handler) newTranscoder(codec vanguard.Codec, services ...*vanguard.Service) (http.Handler, error) {
	transcoder, err := vanguard.NewTranscoder(services,
		vanguard.WithCodec(func(vanguard.TypeResolver) vanguard.Codec { return codec }),
		vanguard.WithCompression(vanguard.CompressionGzip, newCompressor, newDecompressorFactory(h.maxBodyBytes)),
		vanguard.WithDefaultServiceOptions(
			vanguard.WithTargetProtocols(vanguard.ProtocolGRPC),
			vanguard.WithTargetCodecs(vanguard.CodecProto),
			// The server is local, so compression would only cost CPU.
			vanguard.WithNoTargetCompression(),
			vanguard.WithTypeResolver(protoregistry.GlobalTypes),
			vanguard.WithMaxMessageBufferBytes(uint32(max(h.maxBodyBytes, maxResponseBytes))),
		))
	if err != nil {
		return nil, fmt.Errorf("create transcoder: %w", err)
	}
	return transcoder, nil
}

func (h *Handler) serviceNames() []string {
	var names []string
	for fullMethod := range h.config.Methods {
		names = append(names, strings.TrimPrefix(path.Dir(fullMethod), "/"))
	}
	slices.Sort(names)
	return slices.Compact(names)
}

// ServicePaths returns the URL prefix of each service, such as "/fanfare.v1.FanfareService/".
func (h *Handler) ServicePaths() []string {
	var paths []string
	for _, name := range h.serviceNames() {
		paths = append(paths, "/"+name+"/")
	}
	return paths
}

// Close closes idle connections to the server. Call it when the server begins to shut down. The
// Handler remains usable, but no longer warns of a lost connection.
func (h *Handler) Close() { h.upstream.close() }

// ServeHTTP implements http.Handler.
func (h *Handler) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	w.Header().Set("Cache-Control", "no-store")
	if strings.HasPrefix(r.URL.Path, "/v1/") {
		h.serveREST(w, r)
		return
	}
	mediaType, ok := normalizeContentType(r)
	if mediaType == "application/json" || mediaType == "application/proto" {
		// Handwritten requests tend to omit this header, and only one version exists.
		r.Header.Set("Connect-Protocol-Version", "1")
	}
	method, known := h.config.Methods[r.URL.Path]
	switch {
	case !known:
		Reject(w, http.StatusNotFound, "unknown RPC method")
	case method.GRPCOnly:
		err := fmt.Errorf("%s is not available on the HTTP port; use the gRPC port", path.Base(r.URL.Path))
		_ = h.rpcErrors.Write(w, r, connect.NewError(connect.CodeUnimplemented, err))
	case !ok || !isRPCType(mediaType):
		Reject(w, http.StatusUnsupportedMediaType, "unsupported Content-Type; use application/json (UTF-8), application/proto, Connect, gRPC or binary gRPC-Web")
	default:
		h.serveCall(w, r, method, h.rpc)
	}
}

// callerKey is the context key for a request's limits.Caller.
type callerKey struct{}

func callerFrom(r *http.Request) limits.Caller {
	caller, _ := r.Context().Value(callerKey{}).(limits.Caller)
	return caller
}

// QuotaCaller returns the caller under which the HTTP port counts RPCs and connections. The gRPC
// server counts a call only once the whole request has arrived, so the gateway must count slow
// uploads and downloads itself. It uses a separate account, so that no call is counted twice.
func QuotaCaller(caller limits.Caller) limits.Caller {
	if caller.ID != "" {
		caller.ID = "http:" + caller.ID
	}
	return caller
}

// serveCall authorizes a request, applies the caller's quota and serves the call.
func (h *Handler) serveCall(w http.ResponseWriter, r *http.Request, method Method, next http.Handler) {
	caller, ok := h.authorize(w, r, method)
	if !ok {
		return
	}
	r = r.WithContext(context.WithValue(r.Context(), callerKey{}, caller))
	limit := limits.QuotaCalls
	if method.Streaming {
		limit = limits.QuotaSubscriptions
	}
	account, err := h.config.Quotas.Acquire(QuotaCaller(caller), limit)
	if err != nil {
		h.rejectLimit(w, r, err)
		return
	}
	defer account.Release(limit)
	if method.Streaming {
		h.serveStream(w, r, method)
	} else {
		h.serveUnary(w, r, next)
	}
}

func (h *Handler) serveREST(w http.ResponseWriter, r *http.Request) {
	if r.Method != http.MethodGet && r.Method != http.MethodHead && r.Method != http.MethodOptions {
		// Requiring JSON forces a CORS preflight, which prevents cross-site request
		// forgery.
		if mediaType, ok := normalizeContentType(r); !ok || mediaType != "application/json" {
			Reject(w, http.StatusUnsupportedMediaType, "unsupported Content-Type; use application/json (UTF-8)")
			return
		}
		// vanguard would let query parameters override the body's fields.
		if r.URL.RawQuery != "" {
			RejectField(w, "query", "query parameters are not allowed in a request with a JSON body; put the fields in the body")
			return
		}
		// Ignoring the header would make the caller's retries unsafe.
		if r.Header.Get("Idempotency-Key") != "" {
			RejectField(w, "Idempotency-Key", "Idempotency-Key applies only to POST /v1/events; set a frame's idempotency_key or a task's unique_key in the body")
			return
		}
	} else {
		r.Header.Del("Content-Type")
		if !h.normalizeQuery(w, r) {
			return
		}
	}
	if h.normalizeTimeout(w, r) {
		h.serveCall(w, r, Method{}, h.rest)
	}
}

// normalizeContentType returns the request's media type and strips its parameters from
// the header, because vanguard does not accept them. ok is false if the header is
// missing or malformed, or names a charset other than UTF-8.
func normalizeContentType(r *http.Request) (mediaType string, ok bool) {
	mediaType, parameters, err := mime.ParseMediaType(r.Header.Get("Content-Type"))
	if charset, hasCharset := parameters["charset"]; err != nil || hasCharset && !strings.EqualFold(charset, "utf-8") {
		return "", false
	}
	r.Header.Set("Content-Type", mediaType)
	return mediaType, true
}

// isRPCType reports whether mediaType is a supported RPC content type. All of them
// require a CORS preflight.
func isRPCType(mediaType string) bool {
	return mediaType == "application/json" || mediaType == "application/proto" || isEnvelopedType(mediaType)
}

// isEnveloped reports whether the request's messages are length-prefixed.
func isEnveloped(r *http.Request) bool { return isEnvelopedType(r.Header.Get("Content-Type")) }

func isEnvelopedType(mediaType string) bool {
	protocol, _, _ := strings.Cut(mediaType, "+")
	return protocol == "application/connect" || protocol == "application/grpc" || protocol == "application/grpc-web"
}

// isJSON reports whether the request uses JSON. REST GET requests have no Content-Type.
func isJSON(r *http.Request) bool {
	mediaType := r.Header.Get("Content-Type")
	return mediaType == "" || mediaType == "application/json" || strings.HasSuffix(mediaType, "+json")
}

// clientAddr is the net.Addr of an HTTP client, for logging by Config.Authorize.
type clientAddr string

func (clientAddr) Network() string  { return "http" }
func (a clientAddr) String() string { return string(a) }

// authorize runs Config.Authorize. On failure it writes the error response and returns
// false.
func (h *Handler) authorize(w http.ResponseWriter, r *http.Request, method Method) (limits.Caller, bool) {
	if h.config.Authorize == nil || method.Public {
		return limits.Caller{}, true
	}
	client := &peer.Peer{Addr: clientAddr(r.RemoteAddr)}
	caller, err := h.config.Authorize(r.WithContext(peer.NewContext(r.Context(), client)))
	if err == nil {
		return caller, true
	}
	st := status.Convert(err)
	if !strings.HasPrefix(r.URL.Path, "/v1/") {
		_ = h.rpcErrors.Write(w, r, toConnectError(st))
		return caller, false
	}
	httpStatus, ok := authErrorStatuses[st.Code()]
	if !ok {
		httpStatus = http.StatusInternalServerError
	}
	writeProblem(w, httpStatus, problemFromStatus(st.Proto()))
	return caller, false
}

// authErrorStatuses maps the codes that Config.Authorize returns to HTTP statuses.
var authErrorStatuses = map[codes.Code]int{
	codes.Unauthenticated:  http.StatusUnauthorized,
	codes.PermissionDenied: http.StatusForbidden,
	codes.Unavailable:      http.StatusServiceUnavailable,
	codes.DeadlineExceeded: http.StatusGatewayTimeout,
	codes.Canceled:         499, // nginx's "client closed request"
}

// serveUnary buffers the request and then forwards it. A single deadline covers reading the
// request and the call itself, because both count against http.Server.WriteTimeout. Otherwise, a
// publish could commit when its response can no longer be written.
func (h *Handler) serveUnary(w http.ResponseWriter, r *http.Request, next http.Handler) {
	ctx, cancel := context.WithTimeout(r.Context(), h.config.UnaryTimeout)
	defer cancel()
	memory := h.newRequestMemory(ctx, w, r)
	defer memory.close()
	body, err := h.readBody(memory, w, r)
	if err != nil {
		h.rejectBody(w, r, err)
		return
	}
	// vanguard allocates the length that an envelope declares, which the budget has not counted.
	// Drop a malformed body, so that the call fails as one without a message. A raw publish has no
	// envelope, whatever its Content-Type.
	if _, _, err := parseEnvelope(body); err != nil && isEnveloped(r) && !strings.HasPrefix(r.URL.Path, eventsPath) {
		body = nil
	}
	responseMemory := h.config.Budgets.Responses.NewHolder(clientKey(r), func() {
		_ = http.NewResponseController(w).SetWriteDeadline(time.Unix(1, 0))
		cancel()
	})
	defer responseMemory.Close()
	call := &callState{needsValidation: !isJSON(r), responseMemory: responseMemory}
	if memory.bytes > smallRequestBytes && !strings.HasPrefix(r.URL.Path, eventsPath) {
		turn := h.decodes.newReservation(r, h.config.UnaryTimeout)
		call.endTurn = sync.OnceFunc(turn.close)
		defer call.endTurn()
		if err := turn.grow(memory.ctx, 1); err != nil {
			if isEvicted(memory.ctx) {
				h.rejectBody(w, r, errRequestMemory)
			} else {
				h.rejectLimit(w, r, errDecodeTimeout)
			}
			return
		}
		w = turnEndingWriter{w, call.endTurn}
	}
	r = r.WithContext(withCallState(memory.ctx, call))
	r.Body, r.ContentLength = io.NopCloser(bytes.NewReader(body)), int64(len(body))
	next.ServeHTTP(w, r)
}

// readBody reads the request body before the deadline of memory.ctx and decompresses it if
// Content-Encoding is gzip. If the body is instead a length-prefixed message with its own
// compression flag set, readBody only counts the memory needed to decompress it later.
func (h *Handler) readBody(memory *requestMemory, w http.ResponseWriter, r *http.Request) ([]byte, error) {
	control := http.NewResponseController(w)
	if deadline, ok := memory.ctx.Deadline(); ok {
		_ = control.SetReadDeadline(deadline)
	}
	limit := h.maxBodyBytes
	method := h.config.Methods[r.URL.Path]
	if method.Public {
		limit = maxPublicBodyBytes
	} else if method.Streaming {
		limit = maxStreamingRequestBytes
	} else if strings.HasPrefix(r.URL.Path, eventsPath) {
		limit = int64(h.config.MaxFrameBytes) // the body is the payload
	}
	in := http.MaxBytesReader(w, r.Body, limit)
	if r.Header.Get("Content-Encoding") == "gzip" && !isEnveloped(r) {
		in = &gzipBody{ReadCloser: in, limit: limit}
		r.Header.Del("Content-Encoding")
	}
	memory.holder.Add(requestOverheadBytes)
	body, err := io.ReadAll(chargedReader{in, memory})
	if isEnveloped(r) && len(body) > envelopeBytes && body[0]&flagCompressed != 0 && err == nil {
		message := &gzipBody{ReadCloser: io.NopCloser(bytes.NewReader(body[envelopeBytes:])), limit: limit}
		// The decoder reports invalid and oversized messages in the RPC's protocol, but it does not
		// apply the lower limit of public methods.
		if _, gzipErr := io.Copy(io.Discard, chargedReader{message, memory}); method.Public {
			err = gzipErr
		}
	}
	if err = cmp.Or(memory.finishReading(), err); err != nil {
		return nil, err
	}
	// Clear the read deadline. net/http keeps reading in the background to detect a
	// disconnect, and would cancel the call if that read timed out.
	_ = control.SetReadDeadline(time.Time{})
	return body, nil
}

// rejectBody writes the response for an error from readBody.
func (h *Handler) rejectBody(w http.ResponseWriter, r *http.Request, err error) {
	var tooLarge *http.MaxBytesError
	switch {
	case errors.As(err, &tooLarge):
		rejectTooLarge(w, tooLarge.Limit)
	case errors.Is(err, errRequestMemory):
		if r.ProtoMajor == 1 {
			// The interrupted read may have canceled the context of the connection's later requests.
			w.Header().Set("Connection", "close")
		}
		h.writeLimitError(w, r, limits.RequestMemory, err)
	case errors.Is(err, os.ErrDeadlineExceeded):
		Reject(w, http.StatusRequestTimeout, "timed out reading the request body; the request was not processed")
	case errors.Is(err, errNotGzip):
		RejectField(w, "", err.Error())
	default:
		// The client has probably disconnected.
		Reject(w, http.StatusBadRequest, "incomplete request body")
	}
}
