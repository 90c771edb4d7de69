package app

import (
	"context"
	"log/slog"
	"math"
	"net"
	"runtime/debug"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"
)

// Serve and Edge are mostly tested through their commands, in package cli.

var discardLogger = slog.New(slog.DiscardHandler)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

func TestEdge_FailureInterruptsDrainDelay(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		serveErr := make(chan error, 1)
		time.AfterFunc(time.Second, func() { serveErr <- net.ErrClosed })
		ctx, cancel := context.WithCancel(t.Context())
		cancel()
		e := &edge{cfg: EdgeConfig{DrainDelay: time.Hour, Logger: discardLogger}}
		start := time.Now()
		require.ErrorIs(t, e.awaitShutdown(ctx, serveErr), net.ErrClosed)
		require.Equal(t, time.Second, time.Since(start))
	})
}

func TestRunWithShutdownDeadline(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), time.Hour)
		defer cancel()
		start := time.Now()
		err := runWithShutdownDeadline(ctx, time.Minute, func() error {
			<-t.Context().Done()
			return nil
		})
		require.ErrorIs(t, err, errShutdownTimeout)
		// ctx ends after an hour. The call then waits for the one-minute drain delay and for
		// shutdownTimeout before it gives up.
		require.Equal(t, time.Hour+time.Minute+shutdownTimeout, time.Since(start))
	})
}

func TestCacheBytes(t *testing.T) {
	defer debug.SetMemoryLimit(debug.SetMemoryLimit(-1))
	for limit, want := range map[int64]int64{400 << 20: 50 << 20, 800 << 20: 0, math.MaxInt64: 0} {
		debug.SetMemoryLimit(limit)
		require.Equal(t, want, cacheBytes(), limit)
	}
}
