package grpcsend

import (
	"context"
	"errors"
	"runtime"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/mem"
)

// maxUnreadCalls limits how many finished calls on one connection may still have messages
// that the client has not read. For each such call, grpc-go can keep a full write buffer
// and one more message in memory. A connection that exceeds the limit is closed, even though
// that also ends its healthy calls. See Finish for when the limit is checked.
const maxUnreadCalls = 100

// Tracker counts a call's in-flight messages, which have been passed to grpc-go but not
// yet written to the connection. A Tracker is an empty mem.Buffer that the codec appends
// to each message. grpc-go frees a message's buffers once the message is written or
// dropped, so the Tracker's reference count is the number of in-flight messages.
//
// If the client cancels during SendMsg, grpc-go may drop the message without freeing it.
// To cover that case, the count is reset when the Tracker is garbage collected. Callers
// must therefore not keep a Tracker after the call has ended.
type Tracker struct {
	mem.SliceBuffer
	*trackerState
}

// trackerState is allocated separately so that it can be used without keeping the
// Tracker alive.
type trackerState struct {
	conn *Conn
	refs atomic.Int64
	// onWritesDone is called whenever refs drops to zero. It must not block.
	onWritesDone atomic.Pointer[func()]
}

// NewTracker returns a Tracker for one call on conn.
func NewTracker(conn *Conn) *Tracker {
	return &Tracker{trackerState: &trackerState{conn: conn}}
}

// InFlight returns the number of unwritten messages. It overcounts during SendMsg, when
// grpc-go holds several references to the new message.
func (t *Tracker) InFlight() int64 { return t.refs.Load() }

// Ref implements mem.Buffer.
func (t *Tracker) Ref() { t.refs.Add(1) }

// Free implements mem.Buffer.
func (t *Tracker) Free() {
	if t.refs.Add(-1) == 0 {
		t.conn.writeProgress.Add(1)
		t.notify()
	}
}

func (s *trackerState) notify() {
	if onWritesDone := s.onWritesDone.Load(); onWritesDone != nil {
		(*onWritesDone)()
	}
}

// Finish must be called when a streaming call ends, with the call's context. It returns
// nil if the call was canceled or has no in-flight messages. Otherwise it returns a wait
// function that blocks until the messages have been written or dropped.
//
// Each time timeout elapses, wait checks the connection. It closes the connection if no
// call has finished writing its pending messages since the last check, or if more than
// maxUnreadCalls finished calls have unread messages. grpc-go offers no other way to
// discard the messages of a finished call.
func (t *Tracker) Finish(ctx context.Context, timeout time.Duration) (wait func()) {
	state := t.trackerState // the closures below must not keep t alive
	if state.refs.Load() == 0 || errors.Is(ctx.Err(), context.Canceled) {
		return nil
	}
	writesDone := make(chan struct{}, 1)
	signal := func() {
		select {
		case writesDone <- struct{}{}:
		default:
		}
	}
	state.onWritesDone.Store(&signal)
	runtime.AddCleanup(t, (*trackerState).releaseAll, state)
	return func() { state.awaitWrites(writesDone, timeout) }
}

// releaseAll accounts for messages that grpc-go dropped without freeing them.
func (s *trackerState) releaseAll() {
	if s.refs.Swap(0) != 0 {
		s.notify()
	}
}

func (s *trackerState) awaitWrites(writesDone <-chan struct{}, timeout time.Duration) {
	c := s.conn
	c.unreadCalls.Add(1)
	defer c.unreadCalls.Add(-1)
	ticker := time.NewTicker(timeout)
	defer ticker.Stop()
	for previous := c.writeProgress.Load(); s.refs.Load() > 0; {
		select {
		case <-writesDone:
		case <-c.Done():
			return
		case <-ticker.C:
			current := c.writeProgress.Load()
			if current == previous || c.unreadCalls.Load() > maxUnreadCalls {
				_ = c.Close()
				return
			}
			previous = current
		}
	}
}
