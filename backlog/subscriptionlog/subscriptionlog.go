// Package subscriptionlog logs the start and end of subscriptions, in the same form for gRPC and
// SSE. Problems are warnings, and the default log has only those; see [Bounded].
// docs/operations/troubleshooting.md describes the lines.
//
// This package is not part of the supported Go API and may change in any release.
package subscriptionlog

import (
	"context"
	"log/slog"
	"slices"
	"time"

	"github.com/fanfare-io/fanfare/backlog"
)

// Reasons that exist only in the log. All other reasons are those that the client receives.
const (
	// Disconnected means that the client unsubscribed, or that its connection broke.
	Disconnected = "DISCONNECTED"
	// Closed means that the stream was closed or sealed.
	Closed = "CLOSED"
	// TokenRevoked replaces TOKEN_EXPIRED, which clients receive for a revocation too.
	TokenRevoked = "TOKEN_REVOKED"
)

const (
	routineLevel = slog.LevelInfo
	problemLevel = slog.LevelWarn
)

// Client identifies a subscriber. It must hold no credential.
type Client struct {
	// Subject is empty unless the signature of the client's token or URL is valid.
	Subject string
	// Protocol is "grpc" or "sse".
	Protocol string
	// Address is that of the direct peer, which may be a proxy.
	Address string
	// RenewsToken is true if the client was told when its credential expires, so that it can
	// reconnect before. For other clients, an expiry is routine.
	RenewsToken bool
}

// Entry follows one subscription. A nil Entry logs nothing. It is not safe for concurrent use.
type Entry struct {
	logger         *slog.Logger
	client         Client
	stream         backlog.StreamName
	requested      time.Time
	started, ended bool
	watch          bool
	start, sent    backlog.Position
}

// New returns the entry of a subscription that has just been requested, or nil if logger is nil.
// The logger must not block. stream is zero if the request is rejected before it is known.
func New(logger *slog.Logger, client Client, stream backlog.StreamName) *Entry {
	if logger == nil {
		return nil
	}
	return &Entry{logger: logger, client: client, stream: stream, requested: time.Now()}
}

// ForWatch makes e describe a watch, whose prefix is the scope of e's stream, and returns e. A watch
// has no positions.
func (e *Entry) ForWatch() *Entry {
	if e != nil {
		e.watch = true
	}
	return e
}

// Advance records the client's position after a message was sent. The first call is for the
// acknowledgment, and logs the start of the subscription.
func (e *Entry) Advance(position backlog.Position) {
	if e == nil {
		return
	}
	e.sent = position
	if !e.started {
		e.started, e.start = true, position
		if e.enabled(routineLevel) {
			e.log(routineLevel, "subscription started", slog.String("position", position.String()))
		}
	}
}

// Gap logs that the client was told to skip the durable frames up to position.
func (e *Entry) Gap(position backlog.Position) {
	if e == nil {
		return
	}
	e.log(problemLevel, "subscription gap", slog.String("from", e.sent.String()), slog.String("position", position.String()))
	e.sent = position
}

// End logs the end of the subscription or, if it has not started, its rejection. err may be nil.
// Only the first call has an effect.
func (e *Entry) End(reason string, err error) {
	if e == nil || e.ended {
		return
	}
	e.ended = true
	level := e.endLevel(reason)
	if !e.enabled(level) {
		return
	}
	attrs := []slog.Attr{slog.String("reason", reason)}
	if err != nil {
		attrs = append(attrs, slog.String("error", err.Error()))
	}
	if !e.started {
		e.log(level, "subscription rejected", attrs...)
		return
	}
	e.log(level, "subscription ended", append(attrs,
		slog.String("from", e.start.String()), slog.String("position", e.sent.String()),
		slog.String("duration", time.Since(e.requested).Round(time.Millisecond).String()))...)
}

// endLevel tells the ends that a healthy client meets from the others.
func (e *Entry) endLevel(reason string) slog.Level {
	switch reason {
	case Disconnected, Closed, "DRAINING", "MAX_CALL_AGE":
		return routineLevel
	case "TOKEN_EXPIRED":
		if e.started && !e.client.RenewsToken {
			return routineLevel
		}
	}
	return problemLevel
}

func (e *Entry) enabled(level slog.Level) bool {
	return e != nil && e.logger.Enabled(context.Background(), level)
}

func (e *Entry) log(level slog.Level, message string, details ...slog.Attr) {
	attrs := []slog.Attr{slog.String("subject", e.client.Subject)}
	scopeKey := "scope"
	if e.watch {
		scopeKey = "prefix"
		details = slices.DeleteFunc(details, func(a slog.Attr) bool { return a.Key == "position" || a.Key == "from" })
	}
	if e.stream != (backlog.StreamName{}) {
		attrs = append(attrs, slog.String("channel", e.stream.Channel), slog.String(scopeKey, e.stream.Scope))
	}
	attrs = append(attrs, details...)
	attrs = append(attrs, slog.String("protocol", e.client.Protocol), slog.String("peer.address", e.client.Address))
	Redacting(e.logger).LogAttrs(context.Background(), level, message, attrs...)
}
