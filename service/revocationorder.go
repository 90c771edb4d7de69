package service

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/fanfare-io/fanfare/backlog"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/auth"
)

// This file keeps revocations ahead of frames. Frames reach a server in reads, for which the store
// does that, and in announcements, which pass a revocationGate. They leave it for relays, which a
// revocationReporter tells first.

// revocationDemand starts the reading of revocations. A server without keys needs them only for signed
// URLs and relays, and otherwise saves the memory and the queries.
type revocationDemand struct {
	once    sync.Once
	active  atomic.Bool
	started chan struct{} // closed once active is true
}

func (s *Server) initRevocations() {
	s.revocationDemand.started = make(chan struct{})
	switch {
	case s.cfg.Revocations != nil:
		s.revocationDemand.once.Do(s.revocationDemand.start)
	case s.cfg.Verifier == nil:
		s.cfg.Revocations = auth.NewRevocations(0)
	}
}

func (d *revocationDemand) start() {
	d.active.Store(true)
	close(d.started)
}

// Revocations returns the server's revocations; see [Config.Revocations].
func (s *Server) Revocations() *auth.Revocations { return s.cfg.Revocations }

// RequireRevocations makes the server follow the revocations from now on. If it has not done so
// before, the call waits up to two seconds for the first read.
func (s *Server) RequireRevocations() {
	s.revocationDemand.once.Do(func() {
		s.revocationDemand.start()
		s.cfg.Revocations.CatchUp()
	})
}

// FollowRevocations keeps the revocations current until ctx is canceled. It then returns nil.
func (s *Server) FollowRevocations(ctx context.Context) error {
	select {
	case <-s.revocationDemand.started:
	case <-ctx.Done():
		return nil
	}
	s.store.SetFollower(s.cfg.Revocations)
	return s.cfg.Revocations.Follow(ctx, auth.FollowConfig{
		Source:   s.store,
		OnResult: func(error) { s.health.updateState(func(*healthState) {}) },
		Logger:   s.logger,
		Loops:    s.cfg.Loops,
	})
}

// AfterRevocations returns a sink that passes announcements to next only after the server has applied
// the revocations that committed with them or earlier. It can hold up the bus for two seconds, after
// which deliveries pause instead.
func (s *Server) AfterRevocations(next backlog.Sink) backlog.Sink { return revocationGate{next, s} }

type revocationGate struct {
	backlog.Sink
	server *Server
}

func (g revocationGate) IsResident(stream backlog.StreamName) bool {
	return stream.Channel == backlog.RevocationChannel || g.Sink.IsResident(stream)
}

func (g revocationGate) Announce(announcements []backlog.Announcement) {
	unverified := false
	for i := range announcements {
		unverified = unverified || announcements[i].MayHideRevocation || announcements[i].Stream.Channel == backlog.RevocationChannel
	}
	if unverified {
		if g.server.revocationDemand.active.Load() {
			g.server.cfg.Revocations.CatchUp()
		}
		announcements = slices.DeleteFunc(announcements, func(a backlog.Announcement) bool { return a.Kind == backlog.AnnounceRevocations })
	}
	g.Sink.Announce(announcements)
}

// firstReportPeriod is how far back a call's first report lists revocations. The relay's other calls
// may not have reported them yet, and it would otherwise have to doubt all of its users.
const firstReportPeriod = 3 * time.Second

// revocationReporter produces a call's RevocationReport fields. A nil reporter has none.
type revocationReporter struct {
	revocations *auth.Revocations
	// mayList is true if the caller may learn the subjects.
	mayList func() bool
	// reported is the result of Revocations.Added that the reports have reached, if started is true.
	reported     uint64
	started      bool
	stopWatching func()
}

// startReports must precede the call's first message.
func (w *callWriter) startReports() {
	w.server.RequireRevocations()
	w.mu.Lock()
	defer w.mu.Unlock()
	w.startReportsLocked()
}

func (w *callWriter) startReportsLocked() {
	if w.reporter != nil || w.ended {
		return
	}
	revocations := w.server.cfg.Revocations
	w.reporter = &revocationReporter{
		revocations:  revocations,
		mayList:      func() bool { return w.caller == nil || w.caller.AllowsAny(auth.Edge) },
		stopWatching: revocations.WatchAll(w.onTimer),
	}
}

// prepareReportLocked sets a heartbeat as the pending message if a report has no other message to
// travel with.
func (w *callWriter) prepareReportLocked() bool {
	if w.ended || !w.reporter.isDue() || !w.source.startedLocked() {
		return false
	}
	w.source.queueHeartbeatLocked()
	return w.source.prepareNextLocked()
}

// isDue leaves the first report to the call's next message, which is at most a subscription's first.
func (r *revocationReporter) isDue() bool {
	return r != nil && r.started && r.reported != r.revocations.Added()
}

// next returns the encoded field for the next message, or nil if there is nothing to report. Pass
// "reported" to onSent if the message is sent.
func (r *revocationReporter) next() (field []byte, reported uint64) {
	if r == nil || r.started && !r.isDue() {
		return nil, 0
	}
	report := &fanfarev1.RevocationReport{Incomplete: true}
	if r.started {
		var added []backlog.Revocation
		var complete bool
		if added, complete, reported = r.revocations.Since(r.reported); complete && r.mayList() {
			report = &fanfarev1.RevocationReport{Listed: revocationProtos(added)}
		}
	} else {
		var listed []backlog.Revocation
		var newest time.Time
		var period time.Duration
		if r.mayList() {
			period = firstReportPeriod
		}
		listed, newest, reported = r.revocations.Latest(period)
		report.Listed, report.Newest = revocationProtos(listed), &timestamppb.Timestamp{}
		if !newest.IsZero() {
			report.Newest = timestamppb.New(newest)
		}
	}
	// The field has the same number in every response. Marshal fails only for a subject that is not UTF-8,
	// which the store does not accept.
	field, _ = proto.Marshal(&fanfarev1.SubscribeResponse{Revocations: report})
	return field, reported
}

func (r *revocationReporter) onSent(reported uint64) { r.reported, r.started = reported, true }
