package pgbacklog

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	"github.com/fanfare-io/fanfare/backlog/wait"
)

// Load is the sequencer's work for the copies that feeds add to the outbox, in the unit of the
// SQL function _copy_to_feeds.
const (
	// roundLoad is the load that one sequencer round can publish.
	roundLoad = 512
	// maxFeedLoad is the load at which a replica's writes wait for a round.
	maxFeedLoad = roundLoad / 2
	// maxFeedWait keeps a stalled sequencer from blocking writes.
	maxFeedWait = time.Second
)

// feedThrottle is the backpressure between a replica's writes and its sequencer. Publishers can
// queue copies faster than the sequencer removes them, and every other send would wait behind
// those copies. Once the replica has queued maxFeedLoad, its writes therefore pause until its
// sequencer has run enough rounds to publish that load.
type feedThrottle struct {
	// wake receives a value when writes pause.
	wake   chan struct{}
	waited atomic.Int64 // a time.Duration

	mu      sync.Mutex
	enabled bool // the sequencer is running
	load    int64
	resumed chan struct{} // nil unless writes are paused
}

func (t *feedThrottle) setEnabled(enabled bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.enabled = enabled
	t.setLoadLocked(0)
}

// add changes the load by n, which may be negative.
func (t *feedThrottle) add(n int64) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.enabled {
		t.setLoadLocked(max(0, t.load+n))
	}
}

func (t *feedThrottle) setLoadLocked(load int64) {
	t.load = load
	switch {
	case load >= maxFeedLoad:
		if t.resumed == nil {
			t.resumed = make(chan struct{})
		}
		wait.Signal(t.wake)
	case t.resumed != nil:
		close(t.resumed)
		t.resumed = nil
	}
}

// paused returns a channel that is closed when writes may resume, or nil if they are not paused.
func (t *feedThrottle) paused() <-chan struct{} {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.resumed
}

// wait blocks while writes are paused. The caller must not hold a connection, because the
// sequencer needs one.
func (t *feedThrottle) wait(ctx context.Context) {
	resumed := t.paused()
	if resumed == nil {
		return
	}
	start := time.Now()
	select {
	case <-resumed:
	case <-ctx.Done():
	case <-time.After(maxFeedWait):
	}
	t.waited.Add(int64(time.Since(start)))
}

// FeedWaitTime returns the total time for which the store's write transactions have waited
// for the sequencer to publish copies to feeds.
func (s *Store) FeedWaitTime() time.Duration { return time.Duration(s.committer.feeds.waited.Load()) }
