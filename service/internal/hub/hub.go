package hub

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sort"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/logsample"
	"github.com/fanfare-io/fanfare/backlog/turns"
	"github.com/fanfare-io/fanfare/backlog/wait"
)

// ErrNotListening ends a new subscription if no listen session becomes active within
// [Config.ListenTimeout]. The returned error also wraps the cause, which is meant for logs.
var ErrNotListening = errors.New("listener is not connected")

// ErrStopped is returned by a subscription that is waiting when [Hub.Run] returns.
var ErrStopped = errors.New("hub stopped")

// Bus is the source of announcements, which tell the hub about committed changes to
// streams. It is the LISTEN connection on PostgreSQL, or an in-process queue on SQLite. A
// listen session is one uninterrupted connection of the bus.
type Bus interface {
	// Ensure blocks until a listen session is active or ctx ends. Every transaction that
	// commits between the return of Ensure and the end of that session is announced to the
	// hub.
	Ensure(ctx context.Context) (backlog.ListenSession, error)

	// Current returns the active listen session without blocking. Its ID is 0 if there
	// is none.
	Current() backlog.ListenSession
}

// Reader is the subset of [backlog.Reader] that the hub uses.
type Reader interface {
	Load(ctx context.Context, origin uint64, requests []backlog.LoadRequest) (backlog.LoadResult, error)
	Changed(ctx context.Context, origin uint64, known []backlog.StreamState) ([]int, error)
	ReadPage(ctx context.Context, origin uint64, request backlog.PageRequest) (backlog.Page, error)
}

// Config holds the hub's limits and timeouts. A zero field selects its default.
type Config struct {
	// TailFrames and TailBytes limit each tail, which is a stream's in-memory window of
	// recent durable and ephemeral frames. A frame counts as its encoded size plus 128 bytes
	// of overhead. The newest frame is kept regardless of size. Defaults: 4096 and 4 MiB.
	TailFrames, TailBytes int
	// MaxTailBytes limits the total size of all tails. When the limit is exceeded, the least
	// recently used tails are emptied. Default: 256 MiB.
	MaxTailBytes int64
	// PageFrames and PageBytes limit each page. A page is a batch of frames that are too old
	// to be in the tail and are read from the store. Defaults: 2048 and 1 MiB.
	PageFrames, PageBytes int
	// MaxPageBytes limits the total size of all cached pages, including those that are kept
	// briefly for reuse. Default: 64 MiB.
	MaxPageBytes int
	// PageReaders is the number of concurrent page reads. Default: 4.
	PageReaders int
	// BatchStreams and BatchBytes limit one call to Reader.Load, which reads many streams at
	// once. BatchStreams defaults to its maximum, [backlog.MaxLoadRequests]. BatchBytes
	// defaults to 64 MiB.
	BatchStreams, BatchBytes int
	// Linger is how long a stream stays resident (held in memory) after its last
	// subscription closes. Only the 10,000 most recently used such streams stay. Default: 10s.
	Linger time.Duration
	// ResyncInterval is how often each resident stream is compared with the store. It
	// bounds the delay caused by a lost announcement. With more than BatchStreams streams, whose
	// order varies, that delay can approach two intervals. Default: 30s.
	ResyncInterval time.Duration
	// ListenTimeout is how long new subscriptions wait for a listen session, counted from the
	// end of the previous one. After that they fail at once, so that their clients can try
	// another replica. Default: 5s.
	ListenTimeout time.Duration
	// ReadTimeout limits each call to the Reader. Default: 15s.
	ReadTimeout time.Duration
	// PollOnly declares that the bus sends no announcements, so frames arrive only every
	// ResyncInterval. Ephemeral frames cannot be delivered; subscriptions to streams
	// that carry them get a single Gap.
	PollOnly bool
	// StatusNotices enables [Status] notices.
	StatusNotices bool
	// Logger receives warnings. Default: discard.
	Logger *slog.Logger
	// Loops, if not nil, tracks the store reads as "loader", "refresher" and "page_reader".
	Loops *backlog.Loops

	// maxDirectWakes is the most subscriptions that a stream wakes without turns. Tests lower it.
	maxDirectWakes int
}

func (c *Config) setDefaults() {
	c.TailFrames = cmp.Or(c.TailFrames, 4096)
	c.TailBytes = cmp.Or(c.TailBytes, 4<<20)
	c.MaxTailBytes = cmp.Or(c.MaxTailBytes, 256<<20)
	c.PageFrames = cmp.Or(c.PageFrames, 2048)
	c.PageBytes = cmp.Or(c.PageBytes, 1<<20)
	c.MaxPageBytes = cmp.Or(c.MaxPageBytes, 64<<20)
	c.PageReaders = cmp.Or(c.PageReaders, 4)
	c.BatchStreams = cmp.Or(c.BatchStreams, backlog.MaxLoadRequests)
	c.BatchBytes = cmp.Or(c.BatchBytes, 64<<20)
	c.Linger = cmp.Or(c.Linger, 10*time.Second)
	c.ResyncInterval = cmp.Or(c.ResyncInterval, 30*time.Second)
	c.ListenTimeout = cmp.Or(c.ListenTimeout, 5*time.Second)
	c.ReadTimeout = cmp.Or(c.ReadTimeout, 15*time.Second)
	c.maxDirectWakes = cmp.Or(c.maxDirectWakes, turns.MaxDirect)
	if c.Logger == nil {
		c.Logger = slog.New(slog.DiscardHandler)
	}
	c.BatchStreams = min(c.BatchStreams, backlog.MaxLoadRequests)
}

// Hub delivers the frames of resident streams to subscriptions. It is safe for
// concurrent use, except that the [backlog.Sink] methods follow that interface's rules.
type Hub struct {
	bus    Bus
	reader Reader
	encode func(backlog.Frame) []byte
	// statusVersion counts changes of the status, and is odd while the bus or the store
	// has a fault. Every Subscription.TryNext call reads it, so it is placed next to
	// fields that rarely change to avoid cache line contention.
	statusVersion atomic.Uint32
	faults        faults
	cfg           Config
	log           *slog.Logger

	// mu guards streams, subscribers, idle, and each stream's references and idleSince.
	mu          sync.RWMutex
	streams     map[backlog.StreamName]*stream
	subscribers int
	idle        []idleStream

	// sessionID identifies the latest listen session, and origin is that session's origin.
	sessionID, origin atomic.Uint64
	// disconnected is true once that session has ended.
	disconnected atomic.Bool
	// waitingSince is when that session ended or, before the first one, when the hub was
	// created. It is nil during a session.
	waitingSince atomic.Pointer[time.Time]
	// outages counts the events in which announcements may have been lost: a new listen
	// session (OnListen) or a loss reported by the bus (OnMissed).
	outages atomic.Uint64
	// announceWakeHooks is a reusable buffer in which Announce collects the callbacks that wake
	// subscriptions. Only the bus's goroutine uses it.
	announceWakeHooks wakeHooks

	// loads queues the streams that must be read from the store so that a subscription can
	// start. refreshes queues the streams whose tails may be out of date.
	loads, refreshes *streamQueue
	// checks passes one batch of streams at a time from runScheduler to runChecker, which
	// compares their cached state with the store.
	checks    chan []*stream
	pageQueue *pageQueue
	pages     *pageCache
	tailBytes atomic.Int64

	// These channels wake the background goroutines. Each has capacity 1, so repeated
	// signals are coalesced.
	listenSignal, resyncSignal, statusSignal, idleSignal, overLimitSignal chan struct{}
	// stopped is closed when Run returns.
	stopped chan struct{}
	rounds  roundGroup

	counters counters

	loaderLoop, refresherLoop, pageLoop *backlog.Loop

	sampler logsample.Sampler
}

// New returns a hub that reads from reader. The caller must register the hub as the sink
// of bus and call [Hub.Run].
//
// encode returns the bytes that subscribers receive for a frame. It is called once each
// time a frame enters a tail or a page. It must be safe for concurrent use and must not
// retain its argument.
func New(bus Bus, reader Reader, encode func(backlog.Frame) []byte, cfg Config) *Hub {
	cfg.setDefaults()
	h := &Hub{
		bus:             bus,
		reader:          reader,
		encode:          encode,
		cfg:             cfg,
		log:             cfg.Logger,
		streams:         make(map[backlog.StreamName]*stream),
		loads:           newStreamQueue(),
		refreshes:       newStreamQueue(),
		checks:          make(chan []*stream, 1),
		pageQueue:       newPageQueue(),
		pages:           newPageCache(cfg.MaxPageBytes),
		listenSignal:    make(chan struct{}, 1),
		resyncSignal:    make(chan struct{}, 1),
		statusSignal:    make(chan struct{}, 1),
		idleSignal:      make(chan struct{}, 1),
		overLimitSignal: make(chan struct{}, 1),
		stopped:         make(chan struct{}),
		rounds:          roundGroup{token: turns.NewToken()},
		loaderLoop:      cfg.Loops.Add("loader"),
		refresherLoop:   cfg.Loops.Add("refresher"),
		pageLoop:        cfg.Loops.Add("page_reader"),
		sampler:         logsample.Sampler{Interval: logInterval},
	}
	h.waitingSince.Store(new(time.Now()))
	return h
}

// logInterval is the minimum time between two warnings with the same message.
const logInterval = 10 * time.Second

// warn logs a rate-limited warning, for failures that may repeat many times a second.
func (h *Hub) warn(ctx context.Context, msg string, args ...any) {
	h.sampler.Log(ctx, h.log, slog.LevelWarn, msg, args...)
}

// Run runs the hub's background goroutines until ctx ends, waits for them, and returns
// nil. Subscriptions make no progress without it. It must be called only once.
func (h *Hub) Run(ctx context.Context) error {
	defer close(h.stopped)
	defer h.rounds.stop()
	group, ctx := errgroup.WithContext(ctx)
	group.Go(func() error { return h.runLoader(ctx) })
	group.Go(func() error { return h.runRefresher(ctx) })
	group.Go(func() error { return h.runChecker(ctx) })
	group.Go(func() error { return h.runScheduler(ctx) })
	group.Go(func() error { return h.runSweeper(ctx) })
	for range h.cfg.PageReaders {
		group.Go(func() error { return h.runPageReader(ctx) })
	}
	return group.Wait()
}

// Subscribe subscribes to a stream, which need not exist yet. It does not block. The
// caller must close the subscription.
//
// The first delivery is [Subscribed]. The stream state in that notice includes every commit
// made before Subscribe was called. The subscription receives every frame committed after
// that notice. If the subscription cannot start, reading it returns [ErrNotListening] or
// the store's error instead.
func (h *Hub) Subscribe(name backlog.StreamName, start Start) *Subscription {
	sub := &Subscription{hub: h, stream: h.acquire(name)}
	p := &pendingStart{start: start, sub: sub, isNew: true, deadline: time.Now().Add(h.cfg.ListenTimeout)}
	if h.bus.Current().ID != 0 {
		sub.stream.queueStart(p)
		return sub
	}
	ctx, cancel := context.WithTimeout(context.Background(), h.remainingListenWait())
	sub.cancel = cancel
	go func() {
		defer cancel()
		h.startWhenListening(ctx, p)
	}()
	return sub
}

// RefusesSubscriptions reports whether new subscriptions fail at once with [ErrNotListening],
// because there has been no listen session for [Config.ListenTimeout].
func (h *Hub) RefusesSubscriptions() bool { return h.remainingListenWait() <= 0 }

// remainingListenWait returns how long a new subscription may wait for a listen session.
func (h *Hub) remainingListenWait() time.Duration {
	if since := h.waitingSince.Load(); since != nil {
		return h.cfg.ListenTimeout - time.Since(*since)
	}
	return h.cfg.ListenTimeout
}

// startWhenListening waits for an active listen session and then queues the start of p's
// subscription. If ctx ends first, the subscription fails.
func (h *Hub) startWhenListening(ctx context.Context, p *pendingStart) {
	_, err := h.bus.Ensure(ctx)
	if err == nil {
		p.sub.stream.queueStart(p)
		return
	}
	p.sub.fail(fmt.Errorf("%w: %w", ErrNotListening, err))
}

// queueStart queues a store read that determines a new subscription's start position. The
// tail cannot be used for this purpose: it may be out of date, because announcements of
// earlier commits may still be in transit.
func (s *stream) queueStart(p *pendingStart) {
	var hooks wakeHooks
	defer hooks.call()
	s.mu.Lock()
	defer s.mu.Unlock()
	if p.sub.closed {
		return // closed while waiting for a listen session
	}
	if s.failure != nil {
		p.sub.err = s.failure
		hooks.add(p.sub)
		return
	}
	s.lastUsed = time.Now()
	s.pending = append(s.pending, p)
	s.queueLoadLocked()
}

// ensureSession waits up to ListenTimeout for an active listen session.
func (h *Hub) ensureSession(ctx context.Context) (backlog.ListenSession, error) {
	timeoutCtx, cancel := context.WithTimeout(ctx, h.cfg.ListenTimeout)
	defer cancel()
	session, err := h.bus.Ensure(timeoutCtx)
	switch {
	case err == nil:
		return session, nil
	case ctx.Err() != nil:
		return session, ctx.Err()
	default:
		return session, fmt.Errorf("%w: %w", ErrNotListening, err)
	}
}

func (h *Hub) newEntry(f backlog.Frame) *entry {
	return &entry{position: f.Position, created: f.Created, frame: [1][]byte{h.encode(f)}}
}

func (h *Hub) newEntries(frames []backlog.Frame) []*entry {
	entries := make([]*entry, len(frames))
	for i, f := range frames {
		entries[i] = h.newEntry(f)
	}
	return entries
}

// acquire adds a reference to a stream, making it resident if necessary.
func (h *Hub) acquire(name backlog.StreamName) *stream {
	h.mu.Lock()
	defer h.mu.Unlock()
	s := h.streams[name]
	if s == nil {
		s = &stream{hub: h, name: name, lastUsed: time.Now()}
		h.streams[name] = s
	}
	s.references++
	h.subscribers++
	return s
}

// release drops a reference. An unreferenced stream stays resident for Config.Linger.
func (h *Hub) release(s *stream) {
	h.mu.Lock()
	defer h.mu.Unlock()
	s.references--
	h.subscribers--
	if s.references == 0 {
		s.idleSince = time.Now()
		h.idle = append(h.idle, idleStream{s, s.idleSince})
		wait.Signal(h.idleSignal)
	}
}

// maxIdleStreams limits the length of Hub.idle. Idle streams count against no quota, so a
// client could otherwise fill the memory by subscribing to one stream after another.
const maxIdleStreams = 10_000

// idleStream records when a stream lost its last reference. The record is ignored if the
// stream is acquired again later.
type idleStream struct {
	stream *stream
	since  time.Time
}

// lookupStream returns the named stream, or nil if it is not resident.
func (h *Hub) lookupStream(name backlog.StreamName) *stream {
	h.mu.RLock()
	defer h.mu.RUnlock()
	return h.streams[name]
}

func (h *Hub) residentStreams() []*stream {
	h.mu.RLock()
	defer h.mu.RUnlock()
	streams := make([]*stream, 0, len(h.streams))
	for _, s := range h.streams {
		streams = append(streams, s)
	}
	return streams
}

// sweepInterval is the time between evictions of unused frames, which would otherwise accumulate up
// to MaxTailBytes. A frame stays for one to two intervals after a subscription last needed it, which
// is long enough for a client to reconnect.
const sweepInterval = 30 * time.Second

// runSweeper removes idle streams and unused frames, and enforces MaxTailBytes.
func (h *Hub) runSweeper(ctx context.Context) error {
	timer := time.NewTimer(h.cfg.Linger)
	defer timer.Stop()
	unused := time.NewTicker(sweepInterval)
	defer unused.Stop()
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-h.overLimitSignal:
			h.evictLRUTails()
			continue
		case <-unused.C:
			for _, s := range h.residentStreams() {
				s.evictUnusedFrames()
			}
			continue
		case <-h.idleSignal:
		case <-timer.C:
		}
		expired, nextDelay := h.removeExpired(time.Now())
		for _, s := range expired {
			s.remove()
		}
		timer.Reset(nextDelay)
	}
}

// removeExpired removes the streams that have been idle for Config.Linger, and the oldest
// ones beyond maxIdleStreams. It returns them and the delay until the next expiry.
func (h *Hub) removeExpired(now time.Time) (expired []*stream, nextDelay time.Duration) {
	h.mu.Lock()
	defer h.mu.Unlock()
	// The list is in expiry order, because Config.Linger is the same for all streams.
	for len(h.idle) > 0 {
		first := h.idle[0]
		if remaining := first.since.Add(h.cfg.Linger).Sub(now); remaining > 0 && len(h.idle) <= maxIdleStreams {
			return expired, remaining
		}
		h.idle = h.idle[1:]
		s := first.stream
		if s.references == 0 && s.idleSince.Equal(first.since) && h.streams[s.name] == s {
			delete(h.streams, s.name)
			expired = append(expired, s)
		}
	}
	h.idle = nil
	// No stream is idle, so any long delay will do. Hub.release wakes runSweeper when a
	// stream becomes idle.
	return expired, time.Hour
}

// addTailBytes adjusts the total size of tails and wakes the sweeper if it exceeds the
// limit.
func (h *Hub) addTailBytes(delta int) {
	if h.tailBytes.Add(int64(delta)) > h.cfg.MaxTailBytes && delta > 0 {
		wait.Signal(h.overLimitSignal)
	}
}

// evictLRUTails empties the least recently used tails until the total size is at most 7/8
// of MaxTailBytes. The headroom prevents every new frame from triggering another eviction.
func (h *Hub) evictLRUTails() {
	targetBytes := h.cfg.MaxTailBytes - h.cfg.MaxTailBytes/8
	streams := h.residentStreams()
	lastUsed := make(map[*stream]time.Time, len(streams))
	for _, s := range streams {
		s.mu.Lock()
		lastUsed[s] = s.lastUsed
		s.mu.Unlock()
	}
	sort.Slice(streams, func(i, j int) bool { return lastUsed[streams[i]].Before(lastUsed[streams[j]]) })
	for _, s := range streams {
		if h.tailBytes.Load() <= targetBytes {
			return
		}
		if s.evictAllFrames() > 0 {
			h.counters.tailEvictions.Add(1)
		}
	}
}

// counters holds the running totals that Stats reports.
type counters struct {
	loads, refreshes, checks, pages               atomic.Uint64
	appendedFrames, loadedFrames, ephemeralFrames atomic.Uint64
	missedEphemerals, droppedAnnouncements        atomic.Uint64
	resyncs, tailEvictions, slowSubscribers       atomic.Uint64

	delivered atomic.Uint64
	gaps      [GapEphemeralMaybeMissed + 1]atomic.Uint64
}

// Stats holds the hub's gauges and its counters since [New].
type Stats struct {
	// Streams is the number of resident streams, including idle ones.
	Streams int
	// Subscribers is the number of open subscriptions.
	Subscribers int
	// TailBytes and PageBytes are the current total sizes of tails and cached pages.
	TailBytes, PageBytes int64
	// Loads, Checks and Pages count calls to the Reader's Load, Changed and ReadPage.
	Loads, Checks, Pages uint64
	// Refreshes counts the loads that only updated existing tails.
	Refreshes uint64
	// Appended and Read count the durable frames added to existing tails. Appended counts
	// frames that came from announcements, and Read counts frames read from the store.
	Appended, Read uint64
	// Ephemeral counts ephemeral frames added to tails.
	Ephemeral uint64
	// Slow counts subscriptions ended with ErrSlowSubscriber.
	Slow uint64
	// Missed counts ephemeral frames that the hub buffered while it read their stream from
	// the store, and then had to evict before delivery. Subscribers get a Gap instead.
	Missed uint64
	// Dropped counts announced frames that were not in the store.
	Dropped uint64
	// Resyncs counts the requests to reread all resident streams from the store, which are
	// the calls to Resync and OnMissed.
	Resyncs uint64
	// TailEvictions counts streams whose tails were emptied to enforce MaxTailBytes.
	TailEvictions uint64
	// Delivered counts the frames that subscriptions have read. A frame that is read by n
	// subscriptions counts n times.
	Delivered uint64
	// Gaps counts the gaps that subscriptions have read. It is indexed by GapReason.
	Gaps [GapEphemeralMaybeMissed + 1]uint64
}

// Stats returns current statistics. The fields are not read as one atomic snapshot.
func (h *Hub) Stats() Stats {
	h.mu.RLock()
	streams, subscribers := len(h.streams), h.subscribers
	h.mu.RUnlock()
	stats := Stats{
		Streams:       streams,
		Subscribers:   subscribers,
		TailBytes:     h.tailBytes.Load(),
		PageBytes:     int64(h.pages.totalBytes()),
		Loads:         h.counters.loads.Load(),
		Refreshes:     h.counters.refreshes.Load(),
		Checks:        h.counters.checks.Load(),
		Pages:         h.counters.pages.Load(),
		Appended:      h.counters.appendedFrames.Load(),
		Read:          h.counters.loadedFrames.Load(),
		Ephemeral:     h.counters.ephemeralFrames.Load(),
		Slow:          h.counters.slowSubscribers.Load(),
		Missed:        h.counters.missedEphemerals.Load(),
		Dropped:       h.counters.droppedAnnouncements.Load(),
		Resyncs:       h.counters.resyncs.Load(),
		TailEvictions: h.counters.tailEvictions.Load(),
		Delivered:     h.counters.delivered.Load(),
	}
	for reason := range stats.Gaps {
		stats.Gaps[reason] = h.counters.gaps[reason].Load()
	}
	return stats
}

// Subscribers returns the number of open subscriptions to a stream in this hub.
func (h *Hub) Subscribers(name backlog.StreamName) int {
	h.mu.RLock()
	defer h.mu.RUnlock()
	if s := h.streams[name]; s != nil {
		return s.references
	}
	return 0
}
