package logqueue

import (
	"bytes"
	"context"
	"io"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"
)

func TestQueue_DropsAndCountsWhileLogIsBlocked(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		q := New()
		reader, writer := io.Pipe()
		ctx, stop := context.WithCancel(t.Context())
		var reported uint64
		go func() {
			q.Run(ctx, writer, func(dropped uint64) { reported += dropped })
			_ = writer.Close()
		}()

		const lineBytes = 1 << 10
		const fit, extra = lowPriorityCapacity / lineBytes, 5
		for range fit + extra {
			_, _ = q.LowPriority().Write(bytes.Repeat([]byte("s"), lineBytes))
			synctest.Wait()
		}
		_, _ = q.Write([]byte("warning"))
		require.EqualValues(t, extra, q.Dropped())

		stop()
		written, err := io.ReadAll(reader)
		require.NoError(t, err)
		require.Len(t, written, fit*lineBytes+len("warning"))
		require.True(t, bytes.HasSuffix(written, []byte("warning")))
		require.EqualValues(t, extra, reported)
	})
}

func TestQueue_CountsFailedWrites(t *testing.T) {
	q := New()
	_, _ = q.Write([]byte("line"))
	_, closed := io.Pipe()
	require.NoError(t, closed.Close())
	ctx, stop := context.WithCancel(t.Context())
	stop()
	q.Run(ctx, closed, func(uint64) {})
	require.EqualValues(t, 1, q.Dropped())
}
