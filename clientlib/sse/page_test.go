package sse

import (
	"context"
	"testing"

	"github.com/stretchr/testify/require"
)

// Subscribers that need the same page of the backlog share one read. A canceled read stays
// in readQueue.current until readPages advances the queue. A subscriber that requests the
// page during that time must get a new read instead of sharing the canceled read.
func TestReadPage_DoesNotJoinCanceledRead(t *testing.T) {
	h := New(nil, Config{MaxReplays: 1})
	h.budget.readSlots <- struct{}{} // take the only slot, so that the read cannot start
	queue := &readQueue{current: newPageRead()}
	r := &relay{handler: h, reads: map[readKey]*readQueue{{}: queue}}
	r.runCurrentRead(t.Context(), readKey{}, queue) // cancels the read, because no subscriber is waiting for it
	require.ErrorIs(t, queue.current.err, context.Canceled)

	read, ok := r.readPage(&cursor{budget: h.budget, state: cursorSeeking}, start{})
	require.True(t, ok)
	require.Same(t, queue.next, read)
}
