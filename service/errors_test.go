package service

import (
	"context"
	"errors"
	"fmt"
	"io"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/fanfare-io/fanfare/backlog"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/auth"
	"github.com/fanfare-io/fanfare/service/internal/hub"
)

// driverErrorText is a typical driver error, with details that clients must not see.
const driverErrorText = "dial tcp 10.0.0.7:5432: password authentication failed for user fanfare"

func withDriverError(sentinel error) error {
	return fmt.Errorf("publish: %w: %w", sentinel, errors.New(driverErrorText))
}

func TestRPCError_Mapping(t *testing.T) {
	t.Parallel()
	head := backlog.Position{Epoch: 3, Sequence: 4}
	for name, test := range map[string]struct {
		err    error
		code   codes.Code
		reason string // empty if the status has no ErrorInfo detail
		field  string
		retry  bool
		head   string
	}{
		"invalid field":      {err: &backlog.LimitError{Field: "channel", Message: "must not be empty"}, code: codes.InvalidArgument, reason: "INVALID_FIELD", field: "channel"},
		"key conflict":       {err: &backlog.KeyConflictError{Position: head}, code: codes.AlreadyExists, reason: "KEY_CONFLICT", head: "3-4"},
		"expectation failed": {err: &backlog.ExpectationError{Head: head}, code: codes.Aborted, reason: "EXPECTATION_FAILED", head: "3-4"},
		"invalid field in a batch": {err: &backlog.BatchError{Index: 2, Err: &backlog.LimitError{Field: "payload", Message: "is too large"}}, code: codes.InvalidArgument,
			reason: "INVALID_FIELD", field: "frames[2].payload"},
		"partly duplicate":   {err: backlog.ErrPartlyDuplicate, code: codes.FailedPrecondition, reason: "PARTLY_DUPLICATE"},
		"sealed":             {err: backlog.ErrStreamSealed, code: codes.FailedPrecondition, reason: "STREAM_SEALED"},
		"sequence exhausted": {err: backlog.ErrSequenceExhausted, code: codes.FailedPrecondition, reason: "SEQUENCE_EXHAUSTED"},
		"outcome unknown":    {err: withDriverError(backlog.ErrOutcomeUnknown), code: codes.Unknown, reason: "OUTCOME_UNKNOWN", retry: true},
		"unavailable":        {err: withDriverError(backlog.ErrUnavailable), code: codes.Unavailable, reason: "STORE_UNAVAILABLE", retry: true},
		"stream locked":      {err: &backlog.StreamLockedError{Err: context.DeadlineExceeded}, code: codes.DeadlineExceeded, reason: "STREAM_LOCKED"},
		"stream locked without a deadline": {err: &backlog.StreamLockedError{Err: backlog.ErrUnavailable},
			code: codes.Unavailable, reason: "STREAM_LOCKED", retry: true},
		"store timeout": {err: fmt.Errorf("%w: %w", backlog.ErrUnavailable, context.DeadlineExceeded),
			code: codes.Unavailable, reason: "STORE_UNAVAILABLE", retry: true},
		"origin mismatch":         {err: withDriverError(backlog.ErrOriginMismatch), code: codes.Unavailable, reason: "STORE_UNAVAILABLE", retry: true},
		"queue full":              {err: withDriverError(backlog.ErrPublishQueueFull), code: codes.ResourceExhausted, reason: "PUBLISH_QUEUE_FULL", retry: true},
		"notification queue full": {err: withDriverError(backlog.ErrNotificationQueueFull), code: codes.ResourceExhausted, reason: "NOTIFICATION_QUEUE_FULL", retry: true},
		"disk full":               {err: withDriverError(backlog.ErrDiskFull), code: codes.ResourceExhausted, reason: "DISK_FULL", retry: true},
		"too many policies":       {err: backlog.ErrTooManyPolicies, code: codes.ResourceExhausted, reason: "LIMIT_REACHED"},
		"not listening":           {err: withDriverError(hub.ErrNotListening), code: codes.Unavailable, reason: "NOT_LISTENING", retry: true},
		"canceled":                {err: context.Canceled, code: codes.Canceled},
		"deadline":                {err: context.DeadlineExceeded, code: codes.DeadlineExceeded},
		"gRPC status":             {err: status.Error(codes.ResourceExhausted, "message too large"), code: codes.ResourceExhausted},
		"unknown error":           {err: errors.New(driverErrorText), code: codes.Internal, reason: "INTERNAL"},
		"wrapped EOF":             {err: fmt.Errorf("read: %w", io.EOF), code: codes.Internal, reason: "INTERNAL"},
		"panic":                   {err: catchPanic(func() error { panic(driverErrorText) }), code: codes.Internal, reason: "INTERNAL"},
		"draining":                {err: drainingError(time.Second), code: codes.Unavailable, reason: "DRAINING", retry: true},
		"write timeout":           {err: writeTimeoutError(time.Second, head), code: codes.ResourceExhausted, reason: "SLOW_SUBSCRIBER", retry: true, head: "3-4"},
		"server limit":            {err: serverLimitError(1), code: codes.ResourceExhausted, reason: "LIMIT_REACHED", retry: true},
		"no verification keys":    {err: toAuthError(withDriverError(auth.ErrNoKeys)), code: codes.Unavailable, reason: "UNAUTHENTICATED", retry: true},
	} {
		t.Run(name, func(t *testing.T) {
			rpcErr := toRPCError(test.err)
			st, protoErr := status.Convert(rpcErr), rpcErr.toProto()
			require.Equal(t, test.code, st.Code())
			require.NotContains(t, st.String()+protoErr.String(), "10.0.0.7")
			// Unlike the status, rpcErr.Error() is written to the server's log, so it must
			// include the cause. The one exception is PUBLISH_QUEUE_FULL.
			if strings.Contains(test.err.Error(), driverErrorText) && test.reason != "PUBLISH_QUEUE_FULL" {
				require.ErrorContains(t, rpcErr, driverErrorText, "the log must include the cause")
			}
			var got struct {
				reason, field, position string
				retry                   bool
			}
			for _, d := range st.Details() {
				switch d := d.(type) {
				case *errdetails.ErrorInfo:
					got.reason = d.GetReason()
					require.Equal(t, ErrorDomain, d.GetDomain())
					for _, p := range d.GetMetadata() {
						got.position = p
					}
				case *errdetails.RetryInfo:
					got.retry = d.GetRetryDelay().AsDuration() > 0
				case *errdetails.BadRequest:
					got.field = d.GetFieldViolations()[0].GetField()
				}
			}
			require.Equal(t, test.reason, got.reason)
			require.Equal(t, test.field, got.field)
			require.Equal(t, test.retry, got.retry)
			require.Equal(t, test.head, got.position)
			require.EqualValues(t, test.code, protoErr.GetCode())
			require.Equal(t, test.field, protoErr.GetField())
			require.Equal(t, test.retry, protoErr.GetRetryIn() != nil)
		})
	}
}

func TestRPCError_DoesNotRepeatSentinelText(t *testing.T) {
	t.Parallel()
	const publishUnknownText = "outcome unknown; retry the publish with the same idempotency key"
	const taskUnknownText = "outcome unknown: the task may or may not have been updated"
	err := fmt.Errorf("%w: load: %w", backlog.ErrUnavailable, fmt.Errorf("%w: %s", backlog.ErrUnavailable, driverErrorText))
	unavailableText := backlog.ErrUnavailable.Error()
	for _, c := range []struct {
		err          *rpcError
		message, log string
	}{
		{toRPCError(err), storeUnavailableMessage, storeUnavailableMessage + ": load: " + driverErrorText},
		{toReadError(err), unavailableText, unavailableText + ": load: " + driverErrorText},
		{toRPCError(backlog.ErrUnavailable), storeUnavailableMessage, storeUnavailableMessage},
		{toReadError(backlog.ErrOriginMismatch), unavailableText, unavailableText + ": " + backlog.ErrOriginMismatch.Error()},
		{toRPCError(withDriverError(backlog.ErrOutcomeUnknown)), publishUnknownText, publishUnknownText + ": publish: " + driverErrorText},
		{toTaskError(withDriverError(backlog.ErrOutcomeUnknown)), taskUnknownText, taskUnknownText + ": publish: " + driverErrorText},
	} {
		assert.Equal(t, c.message, status.Convert(c.err).Message())
		assert.EqualError(t, c.err, c.log)
	}
}

// CloseStream has no idempotency key, so a retry could close a stream that has since been
// reopened. The error must therefore recommend setting expected_epoch.
func TestCloseStream_UnknownOutcome(t *testing.T) {
	t.Parallel()
	s := testServer(&fakeStore{err: withDriverError(backlog.ErrOutcomeUnknown)})
	_, err := s.CloseStream(t.Context(), &fanfarev1.CloseStreamRequest{Channel: "c"})
	require.Contains(t, requireRPCError(t, err, "OUTCOME_UNKNOWN").message, "expected_epoch")
}

// The error must not recommend a retry for frames without an idempotency key.
func TestPublish_UnknownOutcome(t *testing.T) {
	t.Parallel()
	store := &fakeStore{err: backlog.ErrOutcomeUnknown}
	store.onSubmit = func(_ context.Context, _ backlog.Publication, done func(backlog.Outcome, error)) {
		done(backlog.Outcome{}, backlog.ErrOutcomeUnknown)
	}
	s := testServer(store)
	stream := openPublishPipeline(t, store)
	for name, c := range map[string]struct {
		frame *fanfarev1.FrameInput
		want  string
	}{
		"with a key":    {&fanfarev1.FrameInput{Channel: "a", IdempotencyKey: "k"}, backlog.ErrOutcomeUnknown.Error()},
		"without a key": {&fanfarev1.FrameInput{Channel: "a"}, "without an idempotency key"},
		"ephemeral":     {&fanfarev1.FrameInput{Channel: "a", Ephemeral: true}, "without an idempotency key"},
	} {
		_, publishErr := s.Publish(t.Context(), &fanfarev1.PublishRequest{Frame: c.frame})
		_, batchErr := s.PublishBatch(t.Context(), &fanfarev1.PublishBatchRequest{Frames: []*fanfarev1.FrameInput{{Channel: "a", IdempotencyKey: "other"}, c.frame}})
		mustSend(t, stream, &fanfarev1.PublishPipelineRequest{Frame: c.frame})
		response, err := stream.Recv()
		require.NoError(t, err)
		require.Contains(t, status.Convert(publishErr).Message(), c.want, name)
		require.Contains(t, status.Convert(batchErr).Message(), c.want, name)
		require.Contains(t, response.GetError().GetMessage(), c.want, name)
	}
}
