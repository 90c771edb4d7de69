// Package holderexpiry decides when a store may remove presence holders whose lease has ended.
//
// No holder can renew its lease while the database is unavailable. Removing holders as soon as
// the database returned would make every member leave and rejoin. A store therefore removes
// holders only after it has been in unbroken contact with the database for a full lease.
package holderexpiry

import (
	"context"
	"errors"
	"log/slog"
	"time"

	"github.com/fanfare-io/fanfare/backlog"
)

// Probe is the result of a check of the database.
type Probe struct {
	// Origin changes when the database may have lost renewals, as in a failover or restore.
	Origin uint64
	// Time is by the clock that the leases use.
	Time time.Time
	// Overdue is true if some holder's lease ended before Time.
	Overdue bool
}

// Config configures Run. All fields but Loops are required.
type Config struct {
	Lease time.Duration
	// Probe must wait for the same locks and queues as a renewal does.
	Probe func(context.Context) (Probe, error)
	// Expire removes up to backlog.MaxPresenceChanges members of a holder whose lease ended
	// before the probe's time, and the holder along with its last member. It must do nothing
	// if the origin has changed. It must not use the current time, because an outage can
	// delay the call. After backlog.ErrRejected, the next call should try another holder.
	Expire func(context.Context, Probe) error
	Logger *slog.Logger
	Loops  *backlog.Loops
}

// Run removes expired holders until ctx ends. With the default lease it probes every 5 s, and
// a pause of more than 15 s breaks the contact.
func Run(ctx context.Context, cfg Config) {
	interval := cfg.Lease / 9
	w := watcher{Config: cfg, maxPause: cfg.Lease / 3}
	timer := time.NewTimer(interval)
	defer timer.Stop()
	loop := cfg.Loops.Add("presence_expiry")
	failing := false
	for {
		select {
		case <-ctx.Done():
			return
		case <-timer.C:
		}
		loop.Begin()
		more, err := w.step(ctx)
		loop.End(err)
		if err != nil && !errors.Is(err, backlog.ErrRejected) { // a rejection does not break the contact
			w.last = Probe{}
			// Log only the first failure of an outage.
			if !failing && ctx.Err() == nil {
				cfg.Logger.Warn("failed to check presence leases; no holder expires until the database has been available for a full lease", "error", err)
			}
		}
		failing = err != nil
		if more && !failing {
			timer.Reset(0)
		} else {
			timer.Reset(interval)
		}
	}
}

type watcher struct {
	Config
	maxPause time.Duration
	last     Probe     // zero after a failure
	since    time.Time // start of the unbroken contact
}

// step probes the database, and reports whether it went on to call Expire.
func (w *watcher) step(ctx context.Context) (bool, error) {
	ctx, cancel := context.WithTimeout(ctx, max(w.maxPause, time.Second))
	defer cancel()
	probe, err := w.Probe(ctx)
	if err != nil {
		return false, err
	}
	// The pause is by the leases' clock, so that a clock step or a suspended machine counts too.
	if probe.Origin != w.last.Origin || probe.Time.Sub(w.last.Time).Abs() > w.maxPause {
		w.since = probe.Time
	}
	w.last = probe
	if !probe.Overdue || probe.Time.Sub(w.since) < w.Lease {
		return false, nil
	}
	return true, w.Expire(ctx, probe)
}
