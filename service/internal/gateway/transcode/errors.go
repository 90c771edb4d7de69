package transcode

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"strconv"
	"strings"
	"time"

	"connectrpc.com/connect"
	"google.golang.org/genproto/googleapis/rpc/errdetails"
	statuspb "google.golang.org/genproto/googleapis/rpc/status"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/protoadapt"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/fanfare-io/fanfare/clientlib"
	"github.com/fanfare-io/fanfare/service/internal/limits"
)

// Problem is the JSON body of an HTTP error. It has the code and message of a Connect
// error, with the gRPC status details flattened into fields.
type Problem struct {
	// Code is the gRPC code in snake case, such as "invalid_argument".
	Code string `json:"code"`
	// Message is a human-readable description. Its wording may change.
	Message string `json:"message"`
	// Reason is a fanfare.v1.ErrorReason without its prefix, such as "DRAINING". It is
	// empty for transport and protocol errors.
	Reason string `json:"reason,omitempty"`
	// Field is the path of the invalid request field, if any.
	Field string `json:"field,omitempty"`
	// Metadata holds reason-specific values, such as the stream's head position.
	Metadata map[string]string `json:"metadata,omitempty"`
	// RetryInMillis is the suggested retry delay in milliseconds, or 0 if there is none. The
	// Retry-After header has the same delay, rounded up to seconds.
	RetryInMillis int64 `json:"retry_in_ms,omitempty"`
}

const (
	// maxErrorBytes limits the error response that errorWriter buffers.
	maxErrorBytes = 64 << 10
	// maxDecodeErrorBytes limits the text of a decoding error, which may quote client input.
	maxDecodeErrorBytes = 300
)

// statusWithReason returns a status with a google.rpc.ErrorInfo detail.
func statusWithReason(code codes.Code, reason, message string) *status.Status {
	st := status.New(code, message)
	withDetails, err := st.WithDetails(&errdetails.ErrorInfo{Reason: reason, Domain: clientlib.ErrorDomain})
	if err != nil {
		return st
	}
	return withDetails
}

// malformedRequestStatus converts a request decoding error to an INVALID_ARGUMENT status.
func malformedRequestStatus(err error) *status.Status {
	if connectErr, ok := errors.AsType[*connect.Error](err); ok {
		return statusWithReason(codes.InvalidArgument, clientlib.ReasonInvalidField, connectErr.Message())
	}
	// In some builds the protobuf module puts non-breaking spaces in its error messages.
	// Replace them with ordinary spaces, so that the substring checks below work.
	text := strings.ReplaceAll(err.Error(), "\u00a0", " ")
	text = strings.TrimSpace(strings.TrimPrefix(text, "proto:"))
	if len(text) > maxDecodeErrorBytes {
		text = strings.ToValidUTF8(text[:maxDecodeErrorBytes], "") + "…"
	}
	if strings.Contains(text, "bytes field") {
		text += " (bytes must be Base64-encoded)"
	}
	if strings.Contains(text, "google.protobuf.Duration") {
		text += ` (durations must be in seconds, such as "300s")`
	}
	return statusWithReason(codes.InvalidArgument, clientlib.ReasonInvalidField, "malformed request: "+text)
}

func toConnectError(st *status.Status) error {
	e := connect.NewError(connect.Code(st.Code()), errors.New(st.Message()))
	for _, detail := range st.Details() {
		if message, ok := detail.(protoadapt.MessageV1); ok {
			if d, err := connect.NewErrorDetail(protoadapt.MessageV2Of(message)); err == nil {
				e.AddDetail(d)
			}
		}
	}
	return e
}

// codeByHTTPStatus maps HTTP statuses to error codes. It is used for errors that occur
// before a request reaches the gRPC server.
var codeByHTTPStatus = map[int]connect.Code{
	http.StatusBadRequest:                  connect.CodeInvalidArgument,
	http.StatusUnauthorized:                connect.CodeUnauthenticated,
	http.StatusForbidden:                   connect.CodePermissionDenied,
	http.StatusNotFound:                    connect.CodeUnimplemented,
	http.StatusMethodNotAllowed:            connect.CodeUnimplemented,
	http.StatusRequestTimeout:              connect.CodeDeadlineExceeded,
	http.StatusRequestEntityTooLarge:       connect.CodeInvalidArgument,
	http.StatusUnsupportedMediaType:        connect.CodeInvalidArgument,
	http.StatusHTTPVersionNotSupported:     connect.CodeUnimplemented,
	http.StatusRequestHeaderFieldsTooLarge: connect.CodeInvalidArgument,
	http.StatusServiceUnavailable:          connect.CodeUnavailable,
	http.StatusBadGateway:                  connect.CodeUnavailable,
	http.StatusGatewayTimeout:              connect.CodeDeadlineExceeded,
}

// Reject writes a [Problem] whose code is derived from httpStatus.
func Reject(w http.ResponseWriter, httpStatus int, message string) {
	code, ok := codeByHTTPStatus[httpStatus]
	if !ok {
		code = connect.CodeInternal
	}
	writeProblem(w, httpStatus, Problem{Code: code.String(), Message: message})
}

// RejectField writes a 400 [Problem] with reason INVALID_FIELD. field is empty if unknown.
func RejectField(w http.ResponseWriter, field, message string) {
	writeProblem(w, http.StatusBadRequest, Problem{
		Code: connect.CodeInvalidArgument.String(), Reason: clientlib.ReasonInvalidField, Field: field, Message: message,
	})
}

func rejectTooLarge(w http.ResponseWriter, limit int64) {
	writeProblem(w, http.StatusRequestEntityTooLarge, Problem{
		Code: connect.CodeInvalidArgument.String(), Reason: clientlib.ReasonInvalidField,
		Message: tooLargeMessage(limit),
	})
}

func tooLargeMessage(limit int64) string {
	return fmt.Sprintf("request too large: the limit is %d bytes after decompression", limit)
}

// LimitError reports that a request exceeded one of the HTTP gateway's resource limits.
type LimitError struct {
	Limit limits.Limit
	// Message is sent to the client. It states the limit's value and the remedy.
	Message string
}

func (e *LimitError) Error() string { return e.Message }

var (
	errRequestMemory = &LimitError{limits.RequestMemory, "server memory limit for unfinished requests reached; retry with fewer concurrent requests or on another replica"}
	errDecodeTimeout = &LimitError{limits.RequestMemory, fmt.Sprintf("timed out behind other large requests (%d are decoded at a time; one client may use half); retry with fewer concurrent requests", maxDecodes)}
	errJSONMemory    = &LimitError{"json_stream_memory", fmt.Sprintf("memory limit for JSON streams reached (%d MiB in total; one client may use half); retry later or use binary protobuf", jsonMemoryBytes>>20)}
)

// RecordLimit records that r failed with err, which must be a [*LimitError] or a
// [*limits.Error]. It returns the name of the limit.
func RecordLimit(rejections *limits.Recorder, r *http.Request, caller limits.Caller, err error) (limit limits.Limit) {
	if quotaErr, ok := errors.AsType[*limits.Error](err); ok {
		limit = quotaErr.Limit
	} else if limitErr, ok := errors.AsType[*LimitError](err); ok {
		limit = limitErr.Limit
	}
	rejections.Record(r.Context(), limit, "identity", caller.ID, "peer.address", r.RemoteAddr, "error", err)
	return limit
}

// RejectLimit writes a retryable 429 [Problem] with reason LIMIT_REACHED.
func RejectLimit(w http.ResponseWriter, limit limits.Limit, err error) {
	writeProblem(w, http.StatusTooManyRequests, problemFromStatus(limitStatus(limit, err).Proto()))
}

func limitStatus(limit limits.Limit, cause error) *status.Status {
	st := status.New(codes.ResourceExhausted, cause.Error())
	withDetails, err := st.WithDetails(
		&errdetails.ErrorInfo{Reason: clientlib.ReasonLimitReached, Domain: clientlib.ErrorDomain, Metadata: map[string]string{"limit": string(limit)}},
		&errdetails.RetryInfo{RetryDelay: durationpb.New(time.Second)})
	if err != nil {
		return st
	}
	return withDetails
}

// rejectLimit records err with [RecordLimit] and writes it to w in the error format of the
// request's protocol.
func (h *Handler) rejectLimit(w http.ResponseWriter, r *http.Request, err error) {
	h.writeLimitError(w, r, RecordLimit(h.config.Rejections, r, callerFrom(r), err), err)
}

func (h *Handler) writeLimitError(w http.ResponseWriter, r *http.Request, limit limits.Limit, err error) {
	if strings.HasPrefix(r.URL.Path, "/v1/") {
		RejectLimit(w, limit, err)
		return
	}
	_ = h.rpcErrors.Write(w, r, toConnectError(limitStatus(limit, err)))
}

func writeProblem(w http.ResponseWriter, httpStatus int, p Problem) {
	body, err := json.Marshal(p)
	if err != nil {
		body = []byte(`{"code":"internal","message":"cannot encode the error"}`)
	}
	header := w.Header()
	if p.RetryInMillis > 0 {
		header.Set("Retry-After", strconv.FormatInt((p.RetryInMillis+999)/1000, 10))
	}
	header.Set("Content-Type", "application/json")
	header.Set("X-Content-Type-Options", "nosniff")
	header.Del("Content-Encoding")
	header.Set("Content-Length", strconv.Itoa(len(body)+1))
	w.WriteHeader(httpStatus)
	_, _ = w.Write(append(body, '\n'))
}

// withRESTErrors converts the REST errors of the vanguard transcoding library to
// [Problem] bodies. vanguard writes either a JSON google.rpc.Status or plain text.
func withRESTErrors(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		e := &errorWriter{ResponseWriter: chargedWriter{w, callStateFrom(r.Context()).responseMemory}}
		next.ServeHTTP(e, r)
		if e.status == 0 {
			return
		}
		for _, name := range []string{"Grpc-Status", "Grpc-Message", "Grpc-Status-Details-Bin"} {
			w.Header().Del(name)
		}
		p := e.problem()
		// vanguard reports some malformed requests as server errors. If the request never
		// reached the gRPC server, report a client error instead.
		if !callStateFrom(r.Context()).forwarded && e.status >= http.StatusInternalServerError {
			e.status = http.StatusBadRequest
			p.Code = connect.CodeInvalidArgument.String()
		}
		if p.Reason == "" && p.Code == connect.CodeInvalidArgument.String() {
			p.Reason = clientlib.ReasonInvalidField
		}
		writeProblem(w, e.status, p)
	})
}

// withProtocolErrors converts plain-text errors to Problems. vanguard sends plain text
// when it cannot determine a request's protocol. All other errors keep the format of the
// request's protocol.
func withProtocolErrors(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		e := &errorWriter{ResponseWriter: w, plainTextOnly: true}
		next.ServeHTTP(e, r)
		if e.status != 0 {
			writeProblem(w, e.status, e.plainTextProblem())
		}
	})
}

// errorWriter buffers an error response for rewriting and passes other responses
// through.
type errorWriter struct {
	http.ResponseWriter
	// plainTextOnly restricts buffering to text/plain errors.
	plainTextOnly bool
	// status is the HTTP status of the buffered error, or 0.
	status      int
	body        bytes.Buffer
	wroteHeader bool
}

// WriteHeader implements http.ResponseWriter.
func (e *errorWriter) WriteHeader(httpStatus int) {
	if e.wroteHeader {
		return
	}
	e.wroteHeader = true
	if httpStatus >= http.StatusBadRequest && (!e.plainTextOnly || strings.HasPrefix(e.Header().Get("Content-Type"), "text/plain")) {
		e.status = httpStatus
		return
	}
	e.ResponseWriter.WriteHeader(httpStatus)
}

// Write implements http.ResponseWriter.
func (e *errorWriter) Write(p []byte) (int, error) {
	e.wroteHeader = true
	if e.status == 0 {
		return e.ResponseWriter.Write(p)
	}
	e.body.Write(p[:min(len(p), maxErrorBytes-e.body.Len())])
	return len(p), nil
}

// Flush implements http.Flusher. It does nothing while an error is buffered.
func (e *errorWriter) Flush() {
	if e.status == 0 {
		_ = http.NewResponseController(e.ResponseWriter).Flush()
	}
}

// Unwrap supports [http.ResponseController].
func (e *errorWriter) Unwrap() http.ResponseWriter { return e.ResponseWriter }

func (e *errorWriter) problem() Problem {
	var st statuspb.Status
	if err := (protojson.UnmarshalOptions{DiscardUnknown: true}).Unmarshal(e.body.Bytes(), &st); err != nil || st.Code == 0 {
		return e.plainTextProblem()
	}
	return problemFromStatus(&st)
}

func problemFromStatus(st *statuspb.Status) Problem {
	p := Problem{Code: connect.Code(st.Code).String(), Message: st.Message}
	for _, detail := range st.Details {
		message, err := detail.UnmarshalNew()
		if err != nil {
			continue // unknown detail type
		}
		switch d := message.(type) {
		case *errdetails.ErrorInfo:
			p.Reason, p.Metadata = d.Reason, d.Metadata
		case *errdetails.RetryInfo:
			p.RetryInMillis = (d.RetryDelay.AsDuration() + time.Millisecond - 1).Milliseconds() // round up, because 0 means no retry
		case *errdetails.BadRequest:
			for _, violation := range d.FieldViolations {
				p.Field = violation.Field
			}
		}
	}
	return p
}

// plainTextProblem converts a buffered text/plain error.
func (e *errorWriter) plainTextProblem() Problem {
	code, ok := codeByHTTPStatus[e.status]
	if !ok {
		code = connect.CodeInternal
	}
	message := strings.TrimSpace(e.body.String())
	switch e.status {
	case http.StatusNotFound:
		message = "path not found; see /openapi.json"
	case http.StatusMethodNotAllowed:
		message = "method not allowed; use " + e.Header().Get("Allow")
	}
	return Problem{Code: code.String(), Message: message}
}
