package work

import (
	"container/list"
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/wait"
	"github.com/fanfare-io/fanfare/service/internal/limits"
)

const (
	// claimRetryDelay is the wait after a failed claim query. Notifications of new tasks do
	// not shorten the wait.
	claimRetryDelay = time.Second
	// claimTimeout includes the wait behind other groups' queries. It is long because a
	// canceled query may still lease tasks, which no worker then receives.
	claimTimeout = 45 * time.Second
	// A task that is due within maxTimerDelay gets a timer. Tasks that are due later are
	// found by polling. Due times are rounded up to a multiple of timerResolution, and
	// equal times share a timer, so a group has at most about 2,400 timers.
	maxTimerDelay   = time.Minute
	timerResolution = 25 * time.Millisecond
)

// group claims the tasks of one task group from the store and distributes them to the
// workers that have subscribed on this replica.
type group struct {
	dispatcher  *Dispatcher
	name        backlog.GroupName
	wake        chan struct{} // signals that tasks may be due
	waiterAdded chan struct{} // signals that a subscription was added to the waiting list
	done        chan struct{} // closed when the last subscription closes

	mu sync.Mutex // guards the fields below and the state of the subscriptions
	// waiting lists the subscriptions that can accept tasks, in the order they began waiting.
	waiting list.List
	// pollIntervals counts the subscriptions by poll interval.
	pollIntervals map[time.Duration]int
	timers        map[time.Time]*time.Timer
	// lastAccount belongs to the subscription that closed last. It is set before done is closed.
	lastAccount *limits.Account
}

func newGroup(d *Dispatcher, name backlog.GroupName) *group {
	return &group{
		dispatcher:    d,
		name:          name,
		wake:          make(chan struct{}, 1),
		waiterAdded:   make(chan struct{}, 1),
		done:          make(chan struct{}),
		pollIntervals: map[time.Duration]int{},
		timers:        map[time.Time]*time.Timer{},
	}
}

func (g *group) add(lease, pollInterval time.Duration, account *limits.Account) *Subscription {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.pollIntervals[pollInterval]++
	wait.Signal(g.wake)
	return &Subscription{group: g, account: account, lease: lease, pollInterval: pollInterval, ready: make(chan struct{}, 1)}
}

// remove releases a subscription's unsent claims, and stops the group if it is now empty.
func (g *group) remove(s *Subscription) (empty bool) {
	g.mu.Lock()
	defer g.mu.Unlock()
	s.releaseQueueLocked()
	s.credits = 0
	s.updateWaitingLocked()
	g.pollIntervals[s.pollInterval]--
	if g.pollIntervals[s.pollInterval] == 0 {
		delete(g.pollIntervals, s.pollInterval)
	}
	if len(g.pollIntervals) > 0 {
		return false
	}
	for _, timer := range g.timers {
		timer.Stop()
	}
	// A claim query may still be waiting for the store. Count it as a call until run returns,
	// or a client that keeps reconnecting could queue any number of queries.
	g.lastAccount = s.account
	g.lastAccount.Retain(limits.QuotaCalls)
	close(g.done)
	return true
}

func (g *group) run() {
	for running := true; running; {
		limit, lease, account := g.nextClaimParams()
		if limit == 0 {
			running = g.wait(g.waiterAdded, nil)
			continue
		}
		more, err := g.claim(limit, lease, account)
		switch {
		case err != nil:
			g.reportError(err)
			running = g.wait(nil, time.After(claimRetryDelay))
		case !more:
			running = g.wait(g.wake, time.After(g.pollInterval()))
		}
	}
	g.lastAccount.Release(limits.QuotaCalls)
}

// wait blocks until either channel is ready. It returns false if the group has stopped.
func (g *group) wait(event <-chan struct{}, timeout <-chan time.Time) bool {
	select {
	case <-event:
	case <-timeout:
	case <-g.done:
		return false
	}
	return true
}

// nextClaimParams returns the parameters of the next claim query. A query has a single lease
// duration, so lease is taken from the subscription that has waited longest, and so is
// account. limit is the number of tasks that the waiting subscriptions with that duration can
// accept.
func (g *group) nextClaimParams() (limit int, lease time.Duration, account *limits.Account) {
	g.mu.Lock()
	defer g.mu.Unlock()
	for e := g.waiting.Front(); e != nil && limit < backlog.MaxClaimTasks; e = e.Next() {
		switch s := e.Value.(*Subscription); {
		case limit == 0:
			limit, lease, account = s.credits, s.lease, s.account
		case s.lease == lease:
			limit += s.credits
		}
	}
	return min(limit, backlog.MaxClaimTasks), lease, account
}

func (g *group) claim(limit int, lease time.Duration, account *limits.Account) (more bool, err error) {
	// Discard any pending wake-up, because this query will see every task that is already due.
	// A wake-up that arrives during the query stays pending and triggers another query.
	select {
	case <-g.wake:
	default:
	}
	d := g.dispatcher
	ctx, cancel := context.WithTimeout(d.ctx, claimTimeout)
	defer cancel()
	d.loop.Begin()
	claims, more, err := d.ClaimTasks(ctx, g.name, limit, lease)
	d.loop.End(err)
	if err != nil && ctx.Err() == context.DeadlineExceeded {
		// Do not wrap DeadlineExceeded: workers would mistake it for their own deadline.
		err = fmt.Errorf("%w: claim timed out after %s", backlog.ErrUnavailable, claimTimeout)
	}
	d.claimQueries.Add(1)
	d.claimed.Add(uint64(len(claims)))
	d.release(g.distribute(claims, lease), account)
	return more, err
}

// distribute assigns claims round-robin. It returns any that are left over because
// subscriptions closed during the query.
func (g *group) distribute(claims []backlog.Claim, lease time.Duration) []backlog.Claim {
	g.mu.Lock()
	defer g.mu.Unlock()
	var recipients []*Subscription
	for e := g.waiting.Front(); e != nil && len(recipients) < len(claims); e = e.Next() {
		if s := e.Value.(*Subscription); s.lease == lease {
			recipients = append(recipients, s)
		}
	}
	for len(claims) > 0 && len(recipients) > 0 {
		n := min(len(claims), len(recipients))
		for i, s := range recipients[:n] {
			s.pushLocked(claims[i])
		}
		claims = claims[n:]
		recipients = slices.DeleteFunc(recipients, func(s *Subscription) bool { return len(s.queue) == s.credits })
	}
	return claims
}

func (g *group) reportError(err error) {
	g.mu.Lock()
	defer g.mu.Unlock()
	for e := g.waiting.Front(); e != nil; e = e.Next() {
		s := e.Value.(*Subscription)
		s.err = err
		wait.Signal(s.ready)
	}
}

func (g *group) pollInterval() time.Duration {
	g.mu.Lock()
	defer g.mu.Unlock()
	shortest := MaxPollInterval
	for interval := range g.pollIntervals {
		shortest = min(shortest, interval)
	}
	return shortest
}

func (g *group) wakeAfter(delay time.Duration) {
	if delay <= 0 {
		wait.Signal(g.wake)
		return
	}
	at := time.Now().Add(delay + timerResolution).Truncate(timerResolution)
	g.mu.Lock()
	defer g.mu.Unlock()
	if delay > maxTimerDelay || g.timers[at] != nil {
		return
	}
	g.timers[at] = time.AfterFunc(time.Until(at), func() {
		g.mu.Lock()
		defer g.mu.Unlock()
		delete(g.timers, at)
		wait.Signal(g.wake)
	})
}
