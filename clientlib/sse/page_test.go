package sse

import (
	"context"
	"testing"

	"github.com/stretchr/testify/require"
)

// A backlog read that is canceled while waiting at the MaxReplays limit remains in
// readQueue.current until readPages advances the queue. A cursor that arrives in between
// needs a new read.
func TestReadPage_DoesNotJoinCanceledRead(t *testing.T) {
	h := New(nil, Config{MaxReplays: 1})
	h.replaySlots <- struct{}{}
	queue := &readQueue{current: newPageRead()}
	r := &relay{handler: h, reads: map[start]*readQueue{{}: queue}}
	r.readNext(t.Context(), start{}, queue)
	require.ErrorIs(t, queue.current.err, context.Canceled)

	read, ok := r.readPage(&cursor{}, start{})
	require.True(t, ok)
	require.Same(t, queue.next, read)
}
