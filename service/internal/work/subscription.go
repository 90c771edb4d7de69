package work

import (
	"container/list"
	"fmt"
	"time"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/wait"
	"github.com/fanfare-io/fanfare/service/internal/limits"
)

// sendTimeout is how long claimed tasks stay queued for a slow worker before they are
// released to other workers.
const sendTimeout = time.Second

// Subscription delivers claimed tasks to one worker, which grants one credit for each
// task that it can accept. A claim is a task together with its lease token. A
// Subscription buffers at most one batch of claims, and gets no further batch until Next
// has returned (nil, nil). A Subscription is not safe for concurrent use.
type Subscription struct {
	group               *group
	account             *limits.Account
	lease, pollInterval time.Duration
	ready               chan struct{}
	closed              bool

	// group.mu guards the fields below.
	credits int // decremented when Next returns a claim, not when the claim is queued
	queue   []backlog.Claim
	err     error
	// sending is true from the arrival of a batch until Next finds the queue empty.
	sending   bool
	sendTimer *time.Timer
	element   *list.Element // in group.waiting, or nil
}

// PollInterval returns the poll interval, with the default applied.
func (s *Subscription) PollInterval() time.Duration { return s.pollInterval }

// Ready returns a channel that receives a value when there is something to send. The
// caller should then call Next until it returns (nil, nil).
func (s *Subscription) Ready() <-chan struct{} { return s.ready }

// AddCredits allows n more claims. It returns a *backlog.LimitError if the unused credits
// would exceed MaxCredits. It must not be called after Close.
func (s *Subscription) AddCredits(n uint32) error {
	s.group.mu.Lock()
	defer s.group.mu.Unlock()
	if total := int64(s.credits) + int64(n); total > MaxCredits {
		return &backlog.LimitError{Field: "credits", Message: fmt.Sprintf("would total %d unused; the limit is %d", total, MaxCredits)}
	}
	s.credits += int(n)
	s.updateWaitingLocked()
	return nil
}

// Next returns the next claim or a database error from claiming tasks. It does not block.
// Both results are nil if there is nothing to send. An error does not end the
// subscription.
func (s *Subscription) Next() (claim *backlog.Claim, err error) {
	s.group.mu.Lock()
	defer s.group.mu.Unlock()
	switch {
	case s.err != nil:
		err, s.err = s.err, nil
	case len(s.queue) > 0:
		claim, s.queue = &s.queue[0], s.queue[1:]
		s.credits--
	case s.sending:
		s.queue, s.sending = nil, false
		s.sendTimer.Stop()
		s.updateWaitingLocked()
	}
	return claim, err
}

// Release makes a task available again if Next returned its claim but the caller could
// not send it. It must not be called after Close.
func (s *Subscription) Release(claim *backlog.Claim) {
	s.group.dispatcher.release([]backlog.Claim{*claim}, s.account)
}

// Close ends the subscription and releases the claims that Next has not returned. It does
// not block, and may be called more than once.
func (s *Subscription) Close() {
	if !s.closed {
		s.closed = true
		s.group.dispatcher.unsubscribe(s)
	}
}

func (s *Subscription) pushLocked(claim backlog.Claim) {
	s.queue = append(s.queue, claim)
	if s.sending {
		return
	}
	s.sending = true
	s.updateWaitingLocked()
	s.sendTimer = time.AfterFunc(min(sendTimeout, s.lease/2), func() {
		s.group.mu.Lock()
		defer s.group.mu.Unlock()
		s.releaseQueueLocked()
	})
	wait.Signal(s.ready)
}

func (s *Subscription) releaseQueueLocked() {
	s.group.dispatcher.release(s.queue, s.account)
	s.queue = nil
}

// updateWaitingLocked adds the subscription to group.waiting if it is ready for another
// batch of claims, and removes it otherwise.
func (s *Subscription) updateWaitingLocked() {
	switch waiting := s.credits > 0 && !s.sending; {
	case waiting && s.element == nil:
		s.element = s.group.waiting.PushBack(s)
		wait.Signal(s.group.waiterAdded)
	case !waiting && s.element != nil:
		s.group.waiting.Remove(s.element)
		s.element = nil
	}
}
