package service

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"runtime/debug"
	"strconv"
	"strings"
	"time"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/protoadapt"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/fanfare-io/fanfare/backlog"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/internal/hub"
	"github.com/fanfare-io/fanfare/service/internal/limits"
	"github.com/fanfare-io/fanfare/service/internal/presence"
)

// ErrorDomain is the domain of the google.rpc.ErrorInfo in the server's error statuses.
const ErrorDomain = "fanfare.dev"

// Retry delays suggested to clients.
const (
	storeRetryDelay          = time.Second            // a database restart takes seconds
	listenRetryDelay         = 500 * time.Millisecond // the listener reconnects quickly
	queueFullRetryDelay      = 200 * time.Millisecond // the next commits empty the publish queue
	operatorRetryDelay       = 10 * time.Second       // an operator must intervene
	slowSubscriberRetryDelay = time.Second
	limitRetryDelay          = time.Second // jittered up to five times this value
)

// quotaRetryDelays holds the retry delay for each exceeded quota, based on how soon usage
// is likely to fall below that quota. Clients add jitter.
var quotaRetryDelays = map[limits.Limit]time.Duration{
	limits.QuotaSubscriptions: 2 * time.Second, limits.QuotaCalls: 250 * time.Millisecond, limits.QuotaPublishRate: time.Second,
}

// Names of the server-wide limits in logs and metrics.
const (
	limitSubscriptions limits.Limit = "subscriptions"
	limitPublishQueue  limits.Limit = "publish_queue"
)

var errEphemeralUnavailable = errors.New("ephemeral frames are unavailable because this server polls its database; publish a durable frame")

// rpcError is an error reported to a client. Its Error method includes the cause and is
// meant for the log; GRPCStatus and toProto omit the cause.
//
// It deliberately has no Unwrap method. The cause may be an io.EOF from a database driver,
// and the logging and metrics interceptors treat any error that wraps io.EOF as success.
type rpcError struct {
	code    codes.Code
	reason  fanfarev1.ErrorReason
	message string
	// field is the path of the invalid field, such as "frames[3].payload".
	field string
	// position is reported in the ErrorInfo metadata under positionKey, unless
	// positionKey is empty.
	position    backlog.Position
	positionKey string
	// taskState is reported in the ErrorInfo metadata under "state", unless it is empty.
	taskState backlog.TaskState
	// retryIn is 0 if the server suggests no delay.
	retryIn time.Duration
	cause   error
	// limit names the limit that rejected the request, if any. If the limit is a quota,
	// identity names the authenticated client that exceeded it.
	limit    limits.Limit
	identity string
	// subject is that of the caller's verified token. It is only logged.
	subject string
	// revoked and reissueIn are reported in the ErrorInfo metadata; see auth.RevokedError.
	revoked   bool
	reissueIn time.Duration
}

func (e *rpcError) Error() string {
	if e.cause == nil {
		return e.message
	}
	return e.message + ": " + e.cause.Error()
}

// GRPCStatus returns the status that grpc-go sends to the client.
func (e *rpcError) GRPCStatus() *status.Status {
	st := status.New(e.code, e.message)
	if e.reason == fanfarev1.ErrorReason_ERROR_REASON_UNSPECIFIED {
		return st
	}
	info := &errdetails.ErrorInfo{Domain: ErrorDomain, Reason: ReasonName(e.reason)}
	if e.positionKey != "" {
		info.Metadata = map[string]string{e.positionKey: e.position.String()}
	}
	if e.taskState != "" {
		info.Metadata = map[string]string{"state": string(e.taskState)}
	}
	if e.revoked {
		info.Metadata = backlog.RevokedMetadata(e.reissueIn)
	}
	details := []protoadapt.MessageV1{info}
	if e.retryIn > 0 {
		details = append(details, &errdetails.RetryInfo{RetryDelay: durationpb.New(e.retryIn)})
	}
	if e.field != "" {
		details = append(details, &errdetails.BadRequest{FieldViolations: []*errdetails.BadRequest_FieldViolation{
			{Field: e.field, Description: e.message},
		}})
	}
	detailed, err := st.WithDetails(details...)
	if err != nil {
		// WithDetails fails only for an OK status or a detail that cannot be marshaled.
		return st
	}
	return detailed
}

// toProto returns the same information as GRPCStatus in a protobuf message. A streaming
// call sends this message when a single frame or subscription fails.
func (e *rpcError) toProto() *fanfarev1.Error {
	out := &fanfarev1.Error{Code: int32(e.code), Message: e.message, Reason: e.reason, Field: e.field}
	if e.positionKey != "" {
		out.Position = positionProto(e.position)
	}
	if e.retryIn > 0 {
		out.RetryIn = durationpb.New(e.retryIn)
	}
	return out
}

// ReasonName returns the reason as it appears in ErrorInfo, without the enum prefix.
func ReasonName(r fanfarev1.ErrorReason) string {
	return strings.TrimPrefix(r.String(), "ERROR_REASON_")
}

// toRPCError maps a domain error to the status that the client receives. Unrecognized
// errors become INTERNAL.
func toRPCError(err error) *rpcError {
	var rpcErr *rpcError
	if errors.As(err, &rpcErr) {
		return rpcErr
	}
	var batch *backlog.BatchError
	if errors.As(err, &batch) {
		return batchError(batch)
	}
	for _, convert := range []func(error) *rpcError{requestError, quotaError, taskStateError, streamLockedError, storeError, transportError} {
		if rpcErr := convert(err); rpcErr != nil {
			return rpcErr
		}
	}
	return internalError(err)
}

func internalError(err error) *rpcError {
	return &rpcError{
		code:    codes.Internal,
		reason:  fanfarev1.ErrorReason_ERROR_REASON_INTERNAL,
		message: "internal server error; see the server log for details",
		cause:   err,
	}
}

// toReadError is like toRPCError but is meant for read-only calls. It omits "nothing was
// stored" from the STORE_UNAVAILABLE message.
func toReadError(err error) *rpcError {
	return toRPCError(err).withMessageIfReason(fanfarev1.ErrorReason_ERROR_REASON_STORE_UNAVAILABLE, backlog.ErrUnavailable.Error())
}

// withMessageIfReason replaces the message if the error has the given reason. The default
// messages describe a failed publish, so other calls use this method to reword them.
func (e *rpcError) withMessageIfReason(reason fanfarev1.ErrorReason, message string) *rpcError {
	if e.reason == reason {
		e.message = message
	}
	return e
}

func batchError(batch *backlog.BatchError) *rpcError {
	e := toRPCError(batch.Err)
	e.message = fmt.Sprintf("frames[%d]: %s", batch.Index, e.message)
	if e.field != "" {
		e.field = "frames[" + strconv.Itoa(batch.Index) + "]." + e.field
	}
	return e
}

// requestError converts errors caused by the request's content. It returns nil for other
// errors.
func requestError(err error) *rpcError {
	var (
		limit          *backlog.LimitError
		conflict       *backlog.KeyConflictError
		expectationErr *backlog.ExpectationError
	)
	switch {
	case errors.As(err, &limit):
		return &rpcError{
			code:    codes.InvalidArgument,
			reason:  fanfarev1.ErrorReason_ERROR_REASON_INVALID_FIELD,
			message: limit.Error(),
			field:   limit.Field,
		}
	case errors.As(err, &conflict):
		return &rpcError{
			code:        codes.AlreadyExists,
			reason:      fanfarev1.ErrorReason_ERROR_REASON_KEY_CONFLICT,
			message:     conflict.Error(),
			position:    conflict.Position,
			positionKey: "position",
		}
	case errors.As(err, &expectationErr):
		return &rpcError{
			code:        codes.Aborted,
			reason:      fanfarev1.ErrorReason_ERROR_REASON_EXPECTATION_FAILED,
			message:     expectationErr.Error(),
			position:    expectationErr.Head,
			positionKey: "head",
		}
	case errors.Is(err, errEphemeralUnavailable):
		return &rpcError{
			code:    codes.FailedPrecondition,
			reason:  fanfarev1.ErrorReason_ERROR_REASON_EPHEMERAL_UNAVAILABLE,
			message: errEphemeralUnavailable.Error(),
		}
	}
	return nil
}

// taskStateError converts errors caused by a task's state. It returns nil for other errors.
func taskStateError(err error) *rpcError {
	if notOpen, ok := errors.AsType[*backlog.TaskNotOpenError](err); ok {
		return &rpcError{code: codes.FailedPrecondition, reason: fanfarev1.ErrorReason_ERROR_REASON_TASK_NOT_OPEN, message: notOpen.Error(), taskState: notOpen.State}
	}
	if conflict, ok := errors.AsType[*backlog.TaskKeyConflictError](err); ok {
		return &rpcError{code: codes.AlreadyExists, reason: fanfarev1.ErrorReason_ERROR_REASON_KEY_CONFLICT, message: conflict.Error()}
	}
	if errors.Is(err, backlog.ErrTaskNotRequeueable) {
		return &rpcError{code: codes.FailedPrecondition, reason: fanfarev1.ErrorReason_ERROR_REASON_TASK_NOT_REQUEUEABLE, message: err.Error()}
	}
	return nil
}

// streamLockedError converts a [*backlog.StreamLockedError]. It returns nil for other errors.
func streamLockedError(err error) *rpcError {
	locked, ok := errors.AsType[*backlog.StreamLockedError](err)
	if !ok {
		return nil
	}
	e := &rpcError{code: codes.DeadlineExceeded, reason: fanfarev1.ErrorReason_ERROR_REASON_STREAM_LOCKED, message: locked.Error()}
	if errors.Is(err, backlog.ErrUnavailable) {
		e.code, e.retryIn = codes.Unavailable, storeRetryDelay
	}
	return e
}

// storeErrors maps the sentinel errors of the store and the hub to gRPC statuses. The
// first match wins.
var storeErrors = []struct {
	sentinel error
	code     codes.Code
	reason   fanfarev1.ErrorReason
	retryIn  time.Duration
	limit    limits.Limit
	// message defaults to the sentinel's text.
	message string
	// omitCause is true if the wrapping error adds nothing worth logging.
	omitCause bool
}{
	{
		// The code is UNKNOWN because service meshes and client libraries automatically retry
		// UNAVAILABLE, which could store the frame twice.
		sentinel: backlog.ErrOutcomeUnknown, code: codes.Unknown,
		reason: fanfarev1.ErrorReason_ERROR_REASON_OUTCOME_UNKNOWN, retryIn: storeRetryDelay,
		message: "outcome unknown; retry the publish with the same idempotency key",
	},
	{
		sentinel: backlog.ErrTaskNotFound, code: codes.NotFound,
		reason: fanfarev1.ErrorReason_ERROR_REASON_TASK_NOT_FOUND, omitCause: true,
	},
	{
		sentinel: backlog.ErrPartlyDuplicate, code: codes.FailedPrecondition,
		reason: fanfarev1.ErrorReason_ERROR_REASON_PARTLY_DUPLICATE, omitCause: true,
	},
	{
		sentinel: backlog.ErrStreamSealed, code: codes.FailedPrecondition,
		reason: fanfarev1.ErrorReason_ERROR_REASON_STREAM_SEALED, omitCause: true,
	},
	{
		sentinel: backlog.ErrSequenceExhausted, code: codes.FailedPrecondition,
		reason: fanfarev1.ErrorReason_ERROR_REASON_SEQUENCE_EXHAUSTED, omitCause: true,
	},
	{
		sentinel: backlog.ErrTooManyPolicies, code: codes.ResourceExhausted,
		reason: fanfarev1.ErrorReason_ERROR_REASON_LIMIT_REACHED, omitCause: true,
	},
	{
		sentinel: presence.ErrStreamFull, code: codes.ResourceExhausted,
		reason: fanfarev1.ErrorReason_ERROR_REASON_LIMIT_REACHED, omitCause: true,
	},
	{
		sentinel: backlog.ErrBatchOutOfOrder, code: codes.Aborted,
		reason: fanfarev1.ErrorReason_ERROR_REASON_EXPECTATION_FAILED, omitCause: true,
	},
	{
		sentinel: backlog.ErrPublishQueueFull, code: codes.ResourceExhausted, limit: limitPublishQueue,
		reason: fanfarev1.ErrorReason_ERROR_REASON_PUBLISH_QUEUE_FULL, retryIn: queueFullRetryDelay, omitCause: true,
	},
	{
		sentinel: backlog.ErrNotificationQueueFull, code: codes.ResourceExhausted,
		reason: fanfarev1.ErrorReason_ERROR_REASON_NOTIFICATION_QUEUE_FULL, retryIn: operatorRetryDelay,
	},
	{
		sentinel: backlog.ErrDiskFull, code: codes.ResourceExhausted,
		reason: fanfarev1.ErrorReason_ERROR_REASON_DISK_FULL, retryIn: operatorRetryDelay,
	},
	{
		sentinel: backlog.ErrUnavailable, code: codes.Unavailable,
		reason: fanfarev1.ErrorReason_ERROR_REASON_STORE_UNAVAILABLE, retryIn: storeRetryDelay,
		message: storeUnavailableMessage,
	},
	{
		sentinel: backlog.ErrOriginMismatch, code: codes.Unavailable,
		reason: fanfarev1.ErrorReason_ERROR_REASON_STORE_UNAVAILABLE, retryIn: storeRetryDelay,
		message: "origin mismatch: the server is reconnecting after a database failover or restore; retry later",
	},
	{
		sentinel: hub.ErrNotListening, code: codes.Unavailable,
		reason: fanfarev1.ErrorReason_ERROR_REASON_NOT_LISTENING, retryIn: listenRetryDelay,
		message: "cannot subscribe: the server is not receiving announcements; retry later",
	},
}

var storeUnavailableMessage = backlog.ErrUnavailable.Error() + "; nothing was stored"

// storeError converts the errors in storeErrors. It returns nil for other errors.
func storeError(err error) *rpcError {
	for _, mapping := range storeErrors {
		if !errors.Is(err, mapping.sentinel) {
			continue
		}
		e := &rpcError{
			code:    mapping.code,
			reason:  mapping.reason,
			message: cmp.Or(mapping.message, mapping.sentinel.Error()),
			retryIn: mapping.retryIn,
			limit:   mapping.limit,
		}
		if !mapping.omitCause {
			e.cause = trimCause(err, mapping.sentinel, e.message)
		}
		return e
	}
	return nil
}

// trimCause removes the sentinel's text from err if message already starts with that
// text, to avoid repetition in the log. It returns nil if no text remains.
func trimCause(err, sentinel error, message string) error {
	sentinelText := sentinel.Error()
	if !strings.HasPrefix(message, sentinelText) {
		return err
	}
	text := strings.ReplaceAll(err.Error(), sentinelText+": ", "")
	text = strings.TrimSuffix(text, sentinelText)
	if text == "" {
		return nil
	}
	return errors.New(strings.TrimSuffix(text, ": "))
}

// transportError converts context errors and gRPC statuses. It returns nil for other
// errors.
func transportError(err error) *rpcError {
	switch {
	case errors.Is(err, context.Canceled):
		return &rpcError{code: codes.Canceled, message: "call canceled"}
	case errors.Is(err, context.DeadlineExceeded):
		return &rpcError{code: codes.DeadlineExceeded, message: "deadline exceeded"}
	}
	// Errors from a gRPC call's SendMsg and RecvMsg already have a status, so keep it.
	if st, ok := status.FromError(err); ok && st.Code() != codes.Unknown {
		return &rpcError{code: st.Code(), message: st.Message()}
	}
	return nil
}

func drainingError(retryIn time.Duration) *rpcError {
	return &rpcError{
		code:    codes.Unavailable,
		reason:  fanfarev1.ErrorReason_ERROR_REASON_DRAINING,
		message: "server is shutting down",
		retryIn: retryIn,
	}
}

func maxAgeError(retryIn time.Duration) *rpcError {
	return &rpcError{
		code:    codes.Unavailable,
		reason:  fanfarev1.ErrorReason_ERROR_REASON_MAX_CALL_AGE,
		message: "maximum RPC lifetime reached (--max-call-age)",
		retryIn: retryIn,
	}
}

func serverLimitError(limit int) *rpcError {
	return &rpcError{
		code:    codes.ResourceExhausted,
		reason:  fanfarev1.ErrorReason_ERROR_REASON_LIMIT_REACHED,
		message: fmt.Sprintf("server limit of %d streaming calls and session subscriptions reached (--max-subscriptions); retry later or on another replica", limit),
		limit:   limitSubscriptions,
		retryIn: limitRetryDelay + rand.N(4*limitRetryDelay).Truncate(time.Millisecond),
	}
}

// writeTimeoutError returns the status for a subscriber that has stopped reading.
// lastSent is the last position passed to grpc-go.
func writeTimeoutError(timeout time.Duration, lastSent backlog.Position) *rpcError {
	return slowSubscriberError(fmt.Sprintf("write timeout: client has not read for %s; resume from the last position", timeout), lastSent)
}

// droppedFramesError returns the status for a subscriber that missed ephemeral frames.
// lastSent is the subscription's position.
func droppedFramesError(lastSent backlog.Position) *rpcError {
	return slowSubscriberError("ephemeral frames dropped: they left the server's memory before they were sent, because of a slow subscriber, "+
		"a burst (by default, over 4,096 frames or 4 MiB) or a full cache; resume from the last position", lastSent)
}

func slowSubscriberError(message string, lastSent backlog.Position) *rpcError {
	return &rpcError{
		code:        codes.ResourceExhausted,
		reason:      fanfarev1.ErrorReason_ERROR_REASON_SLOW_SUBSCRIBER,
		message:     message,
		position:    lastSent,
		positionKey: "position",
		retryIn:     slowSubscriberRetryDelay,
	}
}

// catchPanic converts a panic in fn into an error. Use it on goroutines started by
// handlers, which the recovery interceptor does not cover.
func catchPanic(fn func() error) (err error) {
	defer func() {
		if p := recover(); p != nil {
			err = panicError(p)
		}
	}()
	return fn()
}

func panicError(p any) *rpcError {
	return internalError(fmt.Errorf("panic: %v\n%s", p, debug.Stack()))
}

func sessionWriteTimeoutError(timeout time.Duration) *rpcError {
	return &rpcError{
		code:    codes.ResourceExhausted,
		reason:  fanfarev1.ErrorReason_ERROR_REASON_SLOW_SUBSCRIBER,
		message: fmt.Sprintf("write timeout: client has not read for %s; resume each subscription from its last position", timeout),
		retryIn: slowSubscriberRetryDelay,
	}
}

// subscriptionError returns the status for a hub subscription that failed with err.
func subscriptionError(sub *hub.Subscription, err error) *rpcError {
	if errors.Is(err, hub.ErrSlowSubscriber) {
		return droppedFramesError(sub.Position())
	}
	return toReadError(err)
}
