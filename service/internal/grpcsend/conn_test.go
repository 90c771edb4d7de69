package grpcsend

import (
	"context"
	"io"
	"runtime"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/mem"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

func newTestConn() *Conn { return NewConn(io.NopCloser(nil)) }

func isClosed(c *Conn) bool {
	select {
	case <-c.Done():
		return true
	default:
		return false
	}
}

func retainNothing() func() { return func() {} }

// encodedResponse runs a unary call through LimitUnread and returns the encoded response.
func encodedResponse(ctx context.Context, c *Conn, text string) (mem.BufferSlice, error) {
	response, err := c.LimitUnread(ctx, "a", nil, func(context.Context, any) (any, error) { return wrapperspb.String(text), nil }, retainNothing)
	if err != nil {
		return nil, err
	}
	return NewCodec().Marshal(response)
}

func TestConn_LimitUnreadWaitsForSlot(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newTestConn()
		for range MaxUnreadResponses {
			data, err := encodedResponse(t.Context(), c, "x")
			require.NoError(t, err)
			time.AfterFunc(time.Minute, data.Free) // the client reads after a minute
		}
		start := time.Now()
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		_, err := encodedResponse(ctx, c, "x")
		require.Equal(t, codes.DeadlineExceeded, status.Code(err))

		data, err := encodedResponse(t.Context(), c, "x")
		require.NoError(t, err)
		data.Free()
		require.Equal(t, time.Minute, time.Since(start))
	})
}

func TestConn_LimitUnreadReleasesSlot(t *testing.T) {
	c := newTestConn()
	for _, text := range []string{"x", ""} {
		data, err := encodedResponse(t.Context(), c, text)
		require.NoError(t, err)
		data.Free()
	}
	_, err := encodedResponse(t.Context(), c, "\xff")
	require.Error(t, err, "invalid UTF-8 cannot be encoded")
	_, err = c.LimitUnread(t.Context(), "a", nil, func(context.Context, any) (any, error) { return nil, assert.AnError }, retainNothing)
	require.ErrorIs(t, err, assert.AnError)
	require.Empty(t, c.responseSlots.identities)
}

func TestConn_LimitUnreadReleasesDroppedResponses(t *testing.T) {
	c := newTestConn()
	// Simulate grpc-go dropping an encoded response without freeing its buffers.
	_, err := encodedResponse(t.Context(), c, "x")
	require.NoError(t, err)
	// Simulate an outer interceptor that inspects a response and then discards it.
	response, err := c.LimitUnread(t.Context(), "a", nil, func(context.Context, any) (any, error) { return wrapperspb.String("x"), nil }, retainNothing)
	require.NoError(t, err)
	require.True(t, proto.Equal(wrapperspb.String("x"), response.(proto.Message)))

	testenv.Eventually(t, "all slots are released", func() bool {
		runtime.GC()
		return c.responseSlots.addRefs("a", 0).TryAcquire(MaxUnreadResponses)
	})
}

// An unread call is a finished call whose messages the client has not read. As long as the
// client keeps reading from another call, the connection is closed only if there are more
// than maxUnreadCalls unread calls.
func TestConn_ClosedWithTooManyUnreadCalls(t *testing.T) {
	for _, calls := range []int{maxUnreadCalls, maxUnreadCalls + 1} {
		synctest.Test(t, func(t *testing.T) {
			c := newTestConn()
			for range calls {
				tracker := NewTracker(c)
				tracker.Ref() // a message that the client never reads
				t.Cleanup(tracker.Free)
				go tracker.Finish(t.Context(), time.Minute)()
			}
			// The client reads a message from this call every 25 s, well within the
			// one-minute timeout.
			activeCall := NewTracker(c)
			for range 10 {
				time.Sleep(25 * time.Second)
				activeCall.Ref()
				activeCall.Free()
			}
			require.Equal(t, calls > maxUnreadCalls, isClosed(c))
		})
	}
}
