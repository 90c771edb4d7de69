// Package leaseexpiry decides when a store may take a task from a worker whose lease has ended.
//
// Workers cannot report results while the database is unavailable. If leases expired as soon as
// it returned, finished tasks would run again or become dead. A store therefore pauses lease
// expiry for a grace period after an outage. Each store decides alone, and so must probe the
// database even if it has no workers.
package leaseexpiry

import (
	"context"
	"log/slog"
	"sync"
	"time"

	"github.com/fanfare-io/fanfare/backlog"
)

const (
	probeInterval = 2 * time.Second
	// maxProbeGap is the longest time between two successful probes that is not an outage.
	maxProbeGap = 10 * time.Second
	// gracePeriod leaves time for other replicas to reconnect, and for workers to retry.
	gracePeriod = 15 * time.Second
)

const errPaused = backlog.PublicError("task leases do not expire until 15 s after the latest database outage")

// Guard tracks a store's contact with its database. All times are by the clock that the leases
// use, so a clock step or a suspended machine counts as an outage. It is safe for concurrent use.
type Guard struct {
	mu          sync.Mutex
	lastContact time.Time
	graceEnd    time.Time
}

// Deadline returns the time before which a transaction may expire leases. It is the zero time
// during the grace period, and before the first call of Observe.
//
// The transaction itself must compare the deadline with the clock, because a statement that was
// sent before an outage can run after it.
func (g *Guard) Deadline() time.Time {
	g.mu.Lock()
	defer g.mu.Unlock()
	if !g.lastContact.After(g.graceEnd) {
		return time.Time{}
	}
	return g.lastContact.Add(maxProbeGap)
}

// Observe records that the database was available at the given time, and reports whether that
// ended an outage. The first call never does, so that restarts do not delay retries.
func (g *Guard) Observe(now time.Time) (recovered bool) {
	g.mu.Lock()
	defer g.mu.Unlock()
	recovered = !g.lastContact.IsZero() && now.Sub(g.lastContact).Abs() > maxProbeGap
	if recovered {
		g.graceEnd = now.Add(gracePeriod)
	}
	g.lastContact = now
	return recovered
}

// ObserveRecovery records that an outage ended at the given time. A store that is the only way to
// its database calls it at startup, because workers could not report while the store was down.
func (g *Guard) ObserveRecovery(now time.Time) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.lastContact, g.graceEnd = now, now.Add(gracePeriod)
}

// Run calls probe every 2 s until ctx ends. probe returns the database's time, and must fail or
// wait whenever storing a task's result would.
//
// The loop "lease_expiry" makes no progress during a grace period, so it is reported as stalled
// if repeated outages keep leases from expiring.
func (g *Guard) Run(ctx context.Context, probe func(context.Context) (time.Time, error), logger *slog.Logger, loops *backlog.Loops) {
	loop := loops.Add("lease_expiry")
	for {
		select {
		case <-ctx.Done():
			return
		case <-time.After(probeInterval):
		}
		loop.Begin()
		loop.End(g.step(ctx, probe, logger))
	}
}

func (g *Guard) step(ctx context.Context, probe func(context.Context) (time.Time, error), logger *slog.Logger) error {
	ctx, cancel := context.WithTimeout(ctx, maxProbeGap)
	defer cancel()
	now, err := probe(ctx)
	if err != nil {
		return err
	}
	if g.Observe(now) {
		logger.Info("pausing task lease expiry after a database outage, so that workers can report their results", "duration", gracePeriod)
	}
	if g.Deadline().IsZero() {
		return errPaused
	}
	return nil
}
