package service

import (
	"context"
	"errors"
	"log/slog"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"

	"github.com/fanfare-io/fanfare/backlog/logsample"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/internal/limits"
)

// errorLogBurst is the number of similar ERROR records logged per sampling interval.
// It is above 1 because internal errors with the same code can have different causes.
const errorLogBurst = 10

// callLog logs finished calls. Warnings and errors are sampled, so only a few similar
// records are logged per interval. Otherwise a database outage, which fails every call,
// would flood the log. DEBUG records are not sampled.
//
// The sampling key is the method, code and reason. The number of keys is bounded,
// because grpc-go rejects unknown methods before any interceptor runs.
type callLog struct {
	logger           *slog.Logger
	warnings, errors logsample.Sampler
	onError          func(fanfarev1.ErrorReason) // may be nil
	rejections       *limits.Recorder
}

func newCallLog(logger *slog.Logger, onError func(fanfarev1.ErrorReason), rejections *limits.Recorder) *callLog {
	rejections.Declare(limitSubscriptions, limitPublishQueue, limits.WatchSize, limits.WatchMemory)
	return &callLog{logger: logger, onError: onError, rejections: rejections, errors: logsample.Sampler{Burst: errorLogBurst}}
}

func (l *callLog) interceptUnary(ctx context.Context, req any, info *grpc.UnaryServerInfo, handler grpc.UnaryHandler) (any, error) {
	start := time.Now()
	response, err := handler(ctx, req)
	l.logCall(ctx, info.FullMethod, err, time.Since(start))
	return response, err
}

func (l *callLog) interceptStream(srv any, stream grpc.ServerStream, info *grpc.StreamServerInfo, handler grpc.StreamHandler) error {
	start := time.Now()
	err := handler(srv, stream)
	l.logCall(stream.Context(), info.FullMethod, err, time.Since(start))
	return err
}

// logCall logs a finished call. It runs for every call, so it checks the level before
// building any fields.
func (l *callLog) logCall(ctx context.Context, fullMethod string, err error, duration time.Duration) {
	code := status.Code(err)
	var reason fanfarev1.ErrorReason
	if rpcErr, ok := errors.AsType[*rpcError](err); ok {
		reason = rpcErr.reason
		l.runErrorHook(reason)
		if rpcErr.limit != "" {
			l.recordRejection(ctx, rpcErr)
			return
		}
	}
	level := logLevelForStatus(code, reason)
	if !l.logger.Enabled(ctx, level) {
		return
	}
	service, method, _ := strings.Cut(strings.TrimPrefix(fullMethod, "/"), "/")
	fields := append([]any{"grpc.service", service, "grpc.method", method}, callerFields(ctx, err)...)
	fields = append(fields, "grpc.code", code.String())
	if err != nil {
		fields = append(fields, "grpc.error", err.Error())
	}
	if reason != fanfarev1.ErrorReason_ERROR_REASON_UNSPECIFIED {
		fields = append(fields, "reason", ReasonName(reason))
	}
	fields = append(fields, "grpc.duration", duration.String())
	l.write(ctx, level, fullMethod+code.String()+reason.String(), "finished call", fields)
}

// logInBandError logs the failure of one frame or subscription within a streaming call.
// message must be a constant, because it is part of the sampling key.
func (l *callLog) logInBandError(ctx context.Context, message string, err *rpcError) {
	l.runErrorHook(err.reason)
	if err.limit != "" {
		l.recordRejection(ctx, err)
		return
	}
	code, reason := err.code.String(), ReasonName(err.reason)
	fields := append(callerFields(ctx, err), "grpc.code", code, "reason", reason, "grpc.error", err.Error())
	l.write(ctx, logLevelForStatus(err.code, err.reason), message+code+reason, message, fields)
}

// recordRejection counts and logs a request that was rejected because it exceeded a limit.
func (l *callLog) recordRejection(ctx context.Context, err *rpcError) {
	method, _ := grpc.Method(ctx)
	fields := append(callerFields(ctx, err), "grpc.method", method[strings.LastIndex(method, "/")+1:], "reason", ReasonName(err.reason), "grpc.error", err.Error())
	if err.identity != "" {
		fields = append(fields, "identity", err.identity)
	}
	l.rejections.Record(ctx, err.limit, fields...)
}

func (l *callLog) runErrorHook(reason fanfarev1.ErrorReason) {
	if l.onError != nil && reason != fanfarev1.ErrorReason_ERROR_REASON_UNSPECIFIED {
		l.onError(reason)
	}
}

func (l *callLog) write(ctx context.Context, level slog.Level, key, message string, fields []any) {
	switch level {
	case slog.LevelError:
		l.errors.LogKey(ctx, l.logger, level, key, message, fields...)
	case slog.LevelWarn:
		l.warnings.LogKey(ctx, l.logger, level, key, message, fields...)
	default:
		l.logger.Log(ctx, level, message, fields...)
	}
}

// logLevelForStatus returns the log level for a status. Routine disconnects and client mistakes
// are DEBUG, so that they do not fill the log of a busy server.
func logLevelForStatus(code codes.Code, reason fanfarev1.ErrorReason) slog.Level {
	switch reason {
	case fanfarev1.ErrorReason_ERROR_REASON_DRAINING, fanfarev1.ErrorReason_ERROR_REASON_MAX_CALL_AGE,
		fanfarev1.ErrorReason_ERROR_REASON_TOKEN_EXPIRED:
		return slog.LevelDebug
	case fanfarev1.ErrorReason_ERROR_REASON_STREAM_LOCKED:
		return slog.LevelWarn
	}
	switch code {
	case codes.OK, codes.Canceled, codes.InvalidArgument, codes.NotFound, codes.AlreadyExists, codes.Aborted,
		codes.FailedPrecondition, codes.Unimplemented, codes.DeadlineExceeded:
		return slog.LevelDebug
	case codes.Unavailable, codes.ResourceExhausted, codes.Unknown, codes.Unauthenticated, codes.PermissionDenied:
		return slog.LevelWarn
	default:
		return slog.LevelError
	}
}

const (
	// inProcessNetwork is the network name of in-memory listeners
	// (google.golang.org/grpc/test/bufconn), which only this process can dial.
	inProcessNetwork = "bufconn"
	// httpNetwork is the network name of callers that connect over HTTP. The HTTP handler
	// stores such a caller in the context as a gRPC peer.
	httpNetwork = "http"
	// forwardedForKey is the metadata key in which the HTTP gateway passes the client's
	// address. It is trusted only from in-process peers.
	forwardedForKey = "x-forwarded-for"
	// inProcessAddress stands for the address of a call that this process makes for itself.
	inProcessAddress = "in-process"
)

// isInProcess reports whether a call arrived through an in-memory listener.
func isInProcess(ctx context.Context) bool {
	p, ok := peer.FromContext(ctx)
	return ok && p.Addr != nil && p.Addr.Network() == inProcessNetwork
}

// callerFields returns the log attributes that identify the caller of a call that ended with err.
func callerFields(ctx context.Context, err error) (fields []any) {
	if subject := subjectOfCall(ctx, err); subject != "" {
		fields = append(fields, "subject", subject)
	}
	address, network := peerAddress(ctx)
	if address != "" {
		fields = append(fields, "peer.address", address)
	}
	if network == httpNetwork {
		fields = append(fields, "peer.via", httpNetwork)
	}
	return fields
}

// peerAddress returns the caller's address, or "" if it is unknown. For an HTTP client, the
// address is that of the direct peer, which may be a proxy.
func peerAddress(ctx context.Context) (address, network string) {
	p, ok := peer.FromContext(ctx)
	if !ok || p.Addr == nil {
		return "", ""
	}
	if p.Addr.Network() != inProcessNetwork {
		return p.Addr.String(), p.Addr.Network()
	}
	if client := metadata.ValueFromIncomingContext(ctx, forwardedForKey); len(client) == 1 {
		return client[0], httpNetwork
	}
	return inProcessAddress, inProcessNetwork
}
