package sse

import (
	"context"
	"log/slog"
	"maps"
	"math/rand/v2"
	"sync"
	"time"

	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
)

const (
	// reconnectSpacing limits the reconnects that revocations cause to 500 a second.
	reconnectSpacing = 2 * time.Millisecond
	// revokedJitter keeps the tabs of one user from asking for tokens at the same moment.
	revokedJitter = 250 * time.Millisecond
	// sweepPause is the time between two sweeps. A sweep ends the responses that have no subject.
	sweepPause = 5 * time.Second
	// sweepBurst is the number of responses that a sweep ends at its start.
	sweepBurst = 500
	// middlewareTime is how long before the handler a middleware may have checked the user's session.
	middlewareTime = time.Second
	// maxClockSkew is how far the store's clock may be behind the handler's.
	maxClockSkew = 2 * time.Second
	// revocationMemory is how long a revocation is kept for the requests that are still in Authorize.
	revocationMemory = time.Minute
)

// reconnectPacer spreads out the reconnects after a mass revocation, without delaying a single user.
type reconnectPacer struct {
	mu   sync.Mutex
	next time.Time
}

// delay returns the reconnect delay of one more client. It is at most limit plus revokedJitter.
func (p *reconnectPacer) delay(limit time.Duration) time.Duration {
	p.mu.Lock()
	defer p.mu.Unlock()
	now := time.Now()
	delay := max(0, p.next.Sub(now))
	if delay < limit {
		p.next = now.Add(delay + reconnectSpacing)
	} else {
		delay = rand.N(limit)
	}
	return delay + rand.N(revokedJitter)
}

func (h *Handler) pacedDelay() time.Duration { return h.pacer.delay(3 * h.config.Retry) }

// reauthorizer ends the responses that a revocation may concern, so that Config.Authorize decides
// about them again. It cannot just call Authorize, because the application's middleware must run too.
type reauthorizer struct {
	handler *Handler

	mu sync.Mutex // guards the fields below
	// conns holds the responses that are not yet ending, by Grant.Subject.
	conns map[string]map[*conn]struct{}
	// sweeping holds the responses that wait for their turn in a sweep.
	sweeping map[*conn]*time.Timer
	recent   map[string]reportedRevocation
	prunedAt time.Time
	// newest is the store's time of the newest revocation that has been handled.
	newest time.Time
	// A grant from before anyAt may have been revoked if it has no subject. One from before unlistedAt
	// may have been revoked whatever its subject.
	anyAt, unlistedAt time.Time
	// sweepStart and sweepLength describe the latest sweep, which may be in the future.
	sweepStart  time.Time
	sweepLength int
}

type reportedRevocation struct{ created, reportedAt time.Time }

func newReauthorizer(h *Handler) *reauthorizer {
	return &reauthorizer{
		handler: h, conns: map[string]map[*conn]struct{}{}, sweeping: map[*conn]*time.Timer{}, recent: map[string]reportedRevocation{},
	}
}

// add registers c, or ends it if a revocation has arrived during its authorization.
func (r *reauthorizer) add(c *conn) {
	r.mu.Lock()
	defer r.mu.Unlock()
	subject := c.grant.Subject
	if r.conns[subject] == nil {
		r.conns[subject] = map[*conn]struct{}{}
	}
	r.conns[subject][c] = struct{}{}
	r.checkLocked(c)
}

func (r *reauthorizer) remove(c *conn) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.forgetLocked(c)
	if timer := r.sweeping[c]; timer != nil {
		timer.Stop()
		delete(r.sweeping, c)
	}
}

func (r *reauthorizer) forgetLocked(c *conn) {
	subject := c.grant.Subject
	if delete(r.conns[subject], c); len(r.conns[subject]) == 0 {
		delete(r.conns, subject)
	}
}

// apply runs before the frames that follow the report. Each upstream RPC reports each revocation, so
// apply holds the lock throughout: a repeat must not return before the responses have ended.
func (r *reauthorizer) apply(report *fanfarev1.RevocationReport) {
	r.mu.Lock()
	defer r.mu.Unlock()
	now := time.Now()
	r.pruneLocked(now)
	switch newest := report.GetNewest().AsTime(); {
	case !report.GetIncomplete():
	case report.GetNewest() == nil:
		r.handler.sampler.Log(context.Background(), r.handler.config.Logger, slog.LevelWarn,
			"SSE clients must all reconnect, because the revoked subjects are unknown; unless this was a mass revocation, give the client's token the edge permission")
		r.checkAllLocked(now)
	case newest.After(r.newest): // it committed while the handler had no RPC
		r.newest = newest
		r.checkAllLocked(now.Add(min(0, newest.Add(maxClockSkew).Sub(now))))
	}
	for _, listed := range report.GetListed() {
		if subject, created := listed.GetSubject(), listed.GetCreated().AsTime(); created.After(r.recent[subject].created) {
			r.recent[subject], r.anyAt = reportedRevocation{created, now}, now
			r.newest = later(r.newest, created)
			r.checkSubjectLocked(subject)
			r.checkSubjectLocked("")
		}
	}
}

func later(a, b time.Time) time.Time {
	if b.After(a) {
		return b
	}
	return a
}

func (r *reauthorizer) pruneLocked(now time.Time) {
	if now.Sub(r.prunedAt) < revocationMemory {
		return
	}
	r.prunedAt = now
	maps.DeleteFunc(r.recent, func(_ string, old reportedRevocation) bool { return now.Sub(old.reportedAt) > revocationMemory })
}

// checkAllLocked handles a revocation of unknown subjects that committed before the time "at".
func (r *reauthorizer) checkAllLocked(at time.Time) {
	r.anyAt, r.unlistedAt = later(r.anyAt, at), later(r.unlistedAt, at)
	for subject := range r.conns {
		r.checkSubjectLocked(subject)
	}
}

func (r *reauthorizer) checkSubjectLocked(subject string) {
	for c := range r.conns[subject] {
		r.checkLocked(c)
	}
}

// checkLocked ends c if it was authorized before a revocation that may apply to it.
func (r *reauthorizer) checkLocked(c *conn) {
	subject := c.grant.Subject
	switch validFrom := r.recent[subject].reportedAt.Add(middlewareTime); {
	case subject == "" && c.arrived.Before(r.anyAt):
		r.sweepLocked(c)
	case c.arrived.Before(validFrom):
		c.revoke(max(0, time.Until(validFrom)))
	case c.arrived.Before(r.unlistedAt):
		c.endGrant(grantEnd{retryIn: r.handler.pacedDelay(), doubtful: true})
	default:
		return
	}
	r.forgetLocked(c)
}

// sweepLocked schedules the end of c. Almost all such responses belong to other users, so they keep
// getting frames until their turn.
func (r *reauthorizer) sweepLocked(c *conn) {
	if r.anyAt.After(r.sweepStart) {
		r.sweepStart, r.sweepLength = later(r.anyAt, r.sweepEndLocked().Add(sweepPause)), 0
	}
	r.sweepLength++
	end := func() { c.endGrant(grantEnd{doubtful: true}) }
	if delay := time.Until(r.sweepEndLocked()); delay > 0 {
		r.sweeping[c] = time.AfterFunc(delay, end)
	} else {
		end()
	}
}

func (r *reauthorizer) sweepEndLocked() time.Time {
	return r.sweepStart.Add(time.Duration(max(0, r.sweepLength-sweepBurst)) * reconnectSpacing)
}
