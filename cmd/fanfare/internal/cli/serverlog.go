package cli

import (
	"context"
	"io"
	"log/slog"
	"time"

	"github.com/fanfare-io/fanfare/backlog/subscriptionlog"
	"github.com/fanfare-io/fanfare/cmd/fanfare/internal/logqueue"
)

// logFlushTimeout limits how long a server that has stopped waits for its log to be read.
const logFlushTimeout = 2 * time.Second

// startLog returns the server's logger, and sets the options that depend on it. Call flush before
// the process exits.
func (o *serverOptions) startLog(w io.Writer) (logger *slog.Logger, flush func(), err error) {
	var level slog.Level
	if err := level.UnmarshalText([]byte(o.logLevel)); err != nil {
		return nil, nil, usagef("--log-level must be debug, info, warn or error, got %q", o.logLevel)
	}
	if o.logFormat != "text" && o.logFormat != "json" {
		return nil, nil, usagef("--log-format must be text or json, got %q", o.logFormat)
	}
	queue := logqueue.New()
	o.monitoring.DroppedLogLines = queue.Dropped
	o.subscriptionLogger = subscriptionlog.Bounded(o.newLogger(queue.LowPriority(), level))
	if o.logSubscriptions {
		o.subscriptionLogger = o.newLogger(queue.LowPriority(), slog.LevelInfo)
	}

	ctx, stop := context.WithCancel(context.Background())
	flushed := make(chan struct{})
	go func() {
		defer close(flushed)
		unbuffered := o.newLogger(w, slog.LevelWarn)
		queue.Run(ctx, w, func(dropped uint64) { unbuffered.Warn("log lines dropped", "count", dropped) })
	}()
	return o.newLogger(queue, level), func() {
		stop()
		select {
		case <-flushed:
		case <-time.After(logFlushTimeout):
		}
	}, nil
}

func (o *serverOptions) newLogger(w io.Writer, level slog.Level) *slog.Logger {
	options := &slog.HandlerOptions{Level: level}
	if o.logFormat == "json" {
		return subscriptionlog.Redacting(slog.New(slog.NewJSONHandler(w, options)))
	}
	return subscriptionlog.Redacting(slog.New(slog.NewTextHandler(w, options)))
}
