package hub

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/wait"
)

var _ backlog.Sink = (*Hub)(nil)

// minResyncDelay is the minimum time between resyncs. A resync rereads all in-memory
// streams from the store. It is rate-limited because any database role can trigger it with
// NOTIFY.
const minResyncDelay = time.Second

// OnListen implements [backlog.Sink]. It schedules a refresh (a reread from the store) of
// every resident stream, that is, every stream that the hub holds in memory.
func (h *Hub) OnListen(session backlog.ListenSession) {
	// Announcements may have been lost while the bus was not listening. h.outages counts such
	// events. Increment it first, so that every store read in this session sees the new
	// count.
	h.outages.Add(1)
	// Set the session ID before scheduling refreshes, so that no concurrent stream load
	// keeps stale data. A load that finishes after this point sees the new ID and retries.
	// If a load finished earlier, the refresh updates its stream.
	h.sessionID.Store(session.ID)
	h.origin.Store(session.Origin)
	h.disconnected.Store(false)
	h.waitingSince.Store(nil)
	h.setFault(&h.faults.bus, false)
	wait.Signal(h.listenSignal)
}

// OnDisconnect implements [backlog.Sink]. Subscriptions stay open and catch up from the
// store in the next listen session.
func (h *Hub) OnDisconnect(error) {
	h.waitingSince.CompareAndSwap(nil, new(time.Now()))
	h.setFault(&h.faults.bus, true)
	h.disconnected.Store(true)
}

// IsResident implements [backlog.Sink]. The bus may skip announcements for streams that
// are not resident. This is safe because a stream becomes resident before it is first
// loaded from the store, so the load sees every commit whose announcement was skipped.
func (h *Hub) IsResident(stream backlog.StreamName) bool { return h.lookupStream(stream) != nil }

// Announce implements [backlog.Sink].
func (h *Hub) Announce(announcements []backlog.Announcement) {
	atArrival := arrivalState{origin: h.origin.Load(), outages: h.outages.Load()}
	for i := range announcements {
		a := &announcements[i]
		if s := h.lookupStream(a.Stream); s != nil {
			s.handleAnnouncement(a, atArrival, &h.announceWakeHooks)
		}
	}
	// Wake subscriptions only after the whole batch, so that they receive all of the
	// batch's frames in one delivery.
	h.announceWakeHooks.call()
}

// Resync implements [backlog.Sink]. It schedules a refresh of every resident stream, at
// most once per second.
func (h *Hub) Resync() {
	h.counters.resyncs.Add(1)
	wait.Signal(h.resyncSignal)
}

// OnMissed implements [backlog.Sink].
func (h *Hub) OnMissed() {
	// Increment the outage count first, so that the refreshes see the new count.
	h.outages.Add(1)
	h.Resync()
}

// runScheduler handles work that spans streams: refreshes after a reconnect or resync,
// wake-ups for Status notices, and periodic comparisons with the store.
func (h *Hub) runScheduler(ctx context.Context) error {
	schedule := checkSchedule{interval: h.cfg.ResyncInterval, chunkSize: h.cfg.BatchStreams}
	timer := time.NewTimer(schedule.interval)
	defer timer.Stop()
	resyncRequests := h.resyncSignal
	var resyncCooldown <-chan time.Time
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-h.listenSignal:
			h.refreshAll()
		case <-resyncRequests:
			h.refreshAll()
			resyncRequests = nil
			resyncCooldown = time.After(minResyncDelay)
		case <-resyncCooldown:
			resyncRequests, resyncCooldown = h.resyncSignal, nil
		case <-h.statusSignal:
			h.wakeAll()
		case <-timer.C:
			streams, nextDelay := schedule.next(h.residentStreams)
			h.queueCheck(streams)
			timer.Reset(nextDelay)
		}
	}
}

func (h *Hub) refreshAll() { h.queueRefreshes(h.residentStreams()) }

// queueRefreshes adds all the streams to the refresh queue at once, so that they can be
// read with as few queries as possible.
func (h *Hub) queueRefreshes(streams []*stream) {
	var toQueue []*stream
	for _, s := range streams {
		if s.markForcedRefresh() {
			toQueue = append(toQueue, s)
		}
	}
	h.refreshes.push(toQueue...)
}

// faults holds the causes for which every subscription's [Status] is not listening.
type faults struct {
	mu         sync.Mutex // also serializes writes of Hub.statusVersion
	bus, store bool
}

// SetStoreFailing records whether the store has a lasting outage. It affects only [Status].
func (h *Hub) SetStoreFailing(failing bool) { h.setFault(&h.faults.store, failing) }

// setFault sets a field of h.faults. statusVersion increases with each change of the
// status: it is odd while there is any fault.
func (h *Hub) setFault(fault *bool, active bool) {
	h.faults.mu.Lock()
	defer h.faults.mu.Unlock()
	*fault = active
	listening := !h.faults.bus && !h.faults.store
	if n := h.statusVersion.Load(); h.cfg.StatusNotices && (n%2 == 0) != listening {
		h.statusVersion.Store(n + 1)
		wait.Signal(h.statusSignal)
	}
}

// initialStatusVersion returns the most recent statusVersion at which the bus was
// connected, by rounding down to an even number. A new subscription starts from this
// version, so that it receives a Status notice if the bus has disconnected since the stream
// was loaded.
func (h *Hub) initialStatusVersion() uint32 { return h.statusVersion.Load() &^ 1 }

// wakeAll wakes every waiting subscription to deliver a status change.
func (h *Hub) wakeAll() {
	var hooks wakeHooks
	for _, s := range h.residentStreams() {
		s.wakeAll(&hooks)
		hooks.call()
	}
}

func (s *stream) wakeAll(hooks *wakeHooks) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, t := range append(slices.Clone(s.formerTails), s.current) {
		if t == nil {
			continue
		}
		t.headWaiters.wake(hooks)
		t.wakePausedLocked(hooks)
		for _, p := range t.pages {
			p.waiters.wake(hooks)
		}
	}
	for _, p := range s.pending {
		p.wakeIfRepositioning(hooks)
	}
	if s.read != nil {
		for _, p := range s.read.starts {
			p.wakeIfRepositioning(hooks)
		}
	}
}

// wakeIfRepositioning wakes the subscription only if it has already started and is waiting
// for a new position after a failed read. A new subscription is not woken, because it must
// receive its Subscribed notice before any Status notice.
func (p *pendingStart) wakeIfRepositioning(hooks *wakeHooks) {
	if !p.isNew {
		hooks.add(p.sub)
	}
}
