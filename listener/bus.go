package listener

import (
	"context"
	"errors"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/logsample"
	"github.com/fanfare-io/fanfare/backlog/wait"
)

const (
	// resyncInterval rate-limits Sink.Resync and Sink.OnMissed. Each call causes a resync,
	// in which the sink rereads the state of its streams from the database. The limit is
	// needed because whoever knows the channel's name can trigger a call with NOTIFY.
	resyncInterval = time.Second
	// reloadInterval rate-limits reloads of the signing keys, which NOTIFY can also trigger.
	reloadInterval = time.Second
	// reloadTimeout limits one key reload, during which announcements are delayed.
	reloadTimeout = 2 * time.Second
	// announceBatchSize is the number of pending announcements that triggers a flush.
	announceBatchSize = 1024
	// unreliableQueueUsage is well below 0.5, the usage of PostgreSQL's notification queue from which
	// the SQL function revoke announces nothing, because the listener's figure can be seconds old.
	unreliableQueueUsage = 0.25
)

// BusStats holds the cumulative counters of a Bus.
type BusStats struct {
	// Envelopes counts verified NOTIFY payloads. Each holds one or more entries, such as
	// announcements.
	Envelopes uint64
	// Announcements counts the announcements in verified envelopes.
	Announcements uint64
	// NonResident counts announcements that were skipped because their stream is not
	// resident (held in memory by the sink).
	NonResident uint64
	// Rejected notifications, by reason.
	Unreadable, UnknownVersion, UnknownKey, Forged, Replayed uint64
	// SkippedEntries counts entries of an unknown kind in verified envelopes.
	SkippedEntries uint64
	// BrokenEntries counts entries that were split across several envelopes and arrived
	// incomplete or malformed.
	BrokenEntries uint64
	// Overflows counts how often the notification buffer filled up and was discarded.
	Overflows uint64
	// Resyncs counts calls to Sink.Resync.
	Resyncs uint64
	// Missed counts calls to Sink.OnMissed.
	Missed uint64
	// Reloads counts attempts to load the signing keys.
	Reloads uint64
}

// Bus verifies and decodes the notifications of one notify channel and passes them to a
// [backlog.Sink]. It runs on its own goroutine, so a slow sink or a key reload never
// blocks the Listener. Its methods are safe for concurrent use.
type Bus struct {
	listener      *Listener
	notifyChannel string
	loadKeys      func(context.Context) ([]Key, error)
	logger        *slog.Logger
	sampler       logsample.Sampler
	inbox         *inbox
	counters      busCounters

	// Only Run's goroutine uses these fields, with one exception: while that goroutine is
	// idle, the fastPath method uses authenticator and assembler with inbox.mu held.
	authenticator    *Authenticator
	assembler        *assembler
	lastReload       time.Time
	resyncSchedule   callSchedule // for Sink.Resync
	onMissedSchedule callSchedule // for Sink.OnMissed
	// lostNotification is true from a possible loss until the next announcement.
	lostNotification bool

	// mu guards the fields below.
	mu sync.Mutex
	// reportedSession is the session last reported to the sink.
	reportedSession backlog.ListenSession
	// sessionChanged is closed and replaced when reportedSession changes.
	sessionChanged chan struct{}
}

type busCounters struct {
	envelopes, announcements, nonResident, unreadable, unknownVersion, unknownKey, forged, replayed,
	skippedEntries, brokenEntries, overflows, resyncs, missed, reloads atomic.Uint64
}

// NewBus attaches a bus to a notify channel of l, which must not be running yet. loadKeys returns
// all keys that publishers may sign with; it is called when an envelope cannot be verified, at
// most once a second. logger may be nil.
func NewBus(l *Listener, notifyChannel string, loadKeys func(context.Context) ([]Key, error), logger *slog.Logger) (*Bus, error) {
	if logger == nil {
		logger = slog.New(slog.DiscardHandler)
	}
	b := &Bus{
		listener:       l,
		notifyChannel:  notifyChannel,
		loadKeys:       loadKeys,
		logger:         logger,
		inbox:          newInbox(),
		authenticator:  NewAuthenticator(),
		assembler:      newAssembler(),
		sessionChanged: make(chan struct{}),
	}
	return b, l.Attach(notifyChannel, b.inbox)
}

// Run passes announcements to sink until ctx ends, and then returns nil. It may
// be called once.
func (b *Bus) Run(ctx context.Context, sink backlog.Sink) error {
	b.inbox.fastPath = func(i *item) bool { return b.fastPath(sink, i) }
	defer b.setSession(backlog.ListenSession{})
	timer := time.NewTimer(0)
	defer timer.Stop()
	for {
		b.inbox.setIdle()
		select {
		case <-ctx.Done():
			return nil
		case <-b.inbox.ready:
		case <-timer.C:
		}
		items := b.inbox.drain()
		b.dispatch(ctx, sink, items)
		if len(items) == 0 {
			// A large entry is split across notifications, and expires if its next part is
			// late. Check for expiry only when the inbox is empty, because the part may
			// have arrived on time and been queued while the sink was busy.
			b.expireSplitEntry()
		}
		if delay := b.runDueCallbacks(sink); delay > 0 {
			timer.Reset(delay)
		}
	}
}

// Ensure waits until LISTEN is active on the bus's notify channel and the sink has been
// notified, and returns that session. It fails with ErrNotListening when ctx ends or
// Config.EnsureTimeout expires. Run must be running.
func (b *Bus) Ensure(ctx context.Context) (backlog.ListenSession, error) {
	return b.listener.awaitSession(ctx, b.watchSession)
}

// Current returns the active session. Its ID is 0 if there is none or the sink has not
// been notified yet.
func (b *Bus) Current() backlog.ListenSession {
	current, _ := b.watchSession()
	return current
}

// Stats returns the bus's counters.
func (b *Bus) Stats() BusStats {
	c := &b.counters
	return BusStats{
		Envelopes: c.envelopes.Load(), Announcements: c.announcements.Load(), NonResident: c.nonResident.Load(),
		Unreadable: c.unreadable.Load(), UnknownVersion: c.unknownVersion.Load(), UnknownKey: c.unknownKey.Load(),
		Forged: c.forged.Load(), Replayed: c.replayed.Load(),
		SkippedEntries: c.skippedEntries.Load(), BrokenEntries: c.brokenEntries.Load(),
		Overflows: c.overflows.Load(), Resyncs: c.resyncs.Load(), Missed: c.missed.Load(), Reloads: c.reloads.Load(),
	}
}

// watchSession is like Current, and also returns a channel that is closed when the session
// changes.
func (b *Bus) watchSession() (backlog.ListenSession, <-chan struct{}) {
	b.mu.Lock()
	reportedSession, sessionChanged := b.reportedSession, b.sessionChanged
	b.mu.Unlock()
	if reportedSession != b.listener.Current() {
		return backlog.ListenSession{}, sessionChanged
	}
	return reportedSession, sessionChanged
}

func (b *Bus) setSession(l backlog.ListenSession) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.reportedSession = l
	close(b.sessionChanged)
	b.sessionChanged = make(chan struct{})
}

// dispatch passes items to the sink in order, batching consecutive announcements.
func (b *Bus) dispatch(ctx context.Context, sink backlog.Sink, items []item) {
	var pending []backlog.Announcement
	queueIsUnreliable := b.listener.State().QueueUsage >= unreliableQueueUsage
	flush := func() {
		if len(pending) > 0 {
			sink.Announce(pending)
			pending = nil // the sink now owns the slice
		}
	}
	for _, i := range items {
		if i.kind != itemNotification {
			flush()
			b.dispatchEvent(ctx, sink, i)
			continue
		}
		announcements := b.verify(ctx, sink, i)
		if b.onMissedSchedule.isDue() {
			flush()
			b.reportMissed(sink)
		}
		if len(announcements) > 0 && (b.lostNotification || queueIsUnreliable) {
			announcements[0].MayHideRevocation, b.lostNotification = true, false
		}
		pending = append(pending, announcements...)
		if len(pending) >= announceBatchSize {
			flush()
		}
	}
	flush()
}

func (b *Bus) dispatchEvent(ctx context.Context, sink backlog.Sink, i item) {
	switch i.kind {
	case itemListen:
		b.authenticator.OnConnect(i.connected)
		b.lostNotification = true
		b.onMissedSchedule.pending = false // OnListen itself tells the sink that frames may have been missed
		sink.OnListen(i.connected.Session)
		b.setSession(i.connected.Session)
		if i.connected.Moved { // a key may have been replaced, and must no longer be trusted
			b.authenticator.SetKeys(nil)
			b.lastReload = time.Time{}
		}
		if !b.authenticator.HasKeys() {
			b.reloadKeys(ctx) // so that the first frame does not wait for the keys
		}
	case itemDisconnect:
		b.setSession(backlog.ListenSession{})
		// No OnMissed is needed: the next OnListen tells the sink that frames may have
		// been missed.
		b.counters.brokenEntries.Add(uint64(b.assembler.discardPartial()))
		sink.OnDisconnect(i.err)
	case itemOverflow:
		b.counters.overflows.Add(1)
		b.log("notification buffer overflow; resyncing streams from the database")
		b.recordBrokenEntries(b.assembler.discardPartial())
		b.scheduleOnMissed()
		if b.onMissedSchedule.isDue() {
			b.reportMissed(sink) // must precede later announcements
		}
	}
}

// fastPath verifies a notification on the listener's goroutine and reports whether it
// needs no further work. It must not block, so key reloads and deliveries are left to
// Run's goroutine.
func (b *Bus) fastPath(sink backlog.Sink, i *item) (done bool) {
	envelope, err := b.authenticator.Open(i.notification, sink.IsResident)
	if err == nil && b.assembler.nextPart == 0 && envelope.isEmpty() {
		b.countEnvelope(&envelope)
		return true
	}
	i.result = &verifyResult{envelope, err}
	return false
}

// isEmpty reports whether the envelope has nothing for the sink.
func (e *Envelope) isEmpty() bool {
	return len(e.Announcements) == 0 && len(e.Parts) == 0 && !e.Resync && e.UnknownEntries == 0
}

func (b *Bus) countEnvelope(e *Envelope) {
	b.counters.envelopes.Add(1)
	b.counters.announcements.Add(uint64(len(e.Announcements) + e.NonResident))
	b.counters.nonResident.Add(uint64(e.NonResident))
}

// verify returns a notification's announcements for resident streams, or nil if the
// notification is rejected.
func (b *Bus) verify(ctx context.Context, sink backlog.Sink, i item) []backlog.Announcement {
	n := i.notification
	if i.result == nil {
		i.result = &verifyResult{}
		i.result.envelope, i.result.err = b.authenticator.Open(n, sink.IsResident)
	}
	envelope, err := i.result.envelope, i.result.err
	// Reload the keys if the key is unknown, and also if the signature is wrong: a schema
	// that was dropped and recreated has new secrets under the old key IDs.
	if errors.Is(err, ErrUnknownKey) || errors.Is(err, ErrForged) && !errors.Is(err, errPIDMismatch) {
		reloaded := b.reloadKeys(ctx)
		if reloaded {
			envelope, err = b.authenticator.Open(n, sink.IsResident)
		}
		// The envelope may be signed with a key that is not loaded yet, or that was deleted while
		// the sender's transaction was open.
		if !reloaded || n.Retired && err != nil {
			b.scheduleOnMissed()
		}
	}
	if err != nil {
		b.reject(n, err)
		return nil
	}
	b.recordBrokenEntries(b.assembler.reassemble(&envelope, time.Now()))
	b.countEnvelope(&envelope)
	b.counters.skippedEntries.Add(uint64(envelope.UnknownEntries))
	if envelope.Resync {
		b.resyncSchedule.pending = true
	}
	if envelope.UnknownEntries > 0 {
		b.scheduleOnMissed() // a skipped entry of an unknown kind may have been an ephemeral frame
	}
	if len(envelope.Announcements) > 0 {
		envelope.Announcements[0].MayHideRevocation = envelope.MayHideRevocation
	}
	return envelope.Announcements
}

// expireSplitEntry discards a split entry whose next part is overdue.
func (b *Bus) expireSplitEntry() {
	if remaining, waiting := b.assembler.timeUntilExpiry(time.Now()); waiting && remaining <= 0 {
		b.recordBrokenEntries(b.assembler.discardPartial())
	}
}

func (b *Bus) recordBrokenEntries(entries int) {
	if entries == 0 {
		return
	}
	b.counters.brokenEntries.Add(uint64(entries))
	b.scheduleOnMissed()
	b.log("dropped an incomplete or malformed split announcement")
}

func (b *Bus) scheduleOnMissed() { b.onMissedSchedule.pending, b.lostNotification = true, true }

// reloadKeys loads the keys, at most once per reloadInterval, and reports whether it did.
// Notifications queue in the inbox meanwhile.
func (b *Bus) reloadKeys(ctx context.Context) bool {
	if !b.lastReload.IsZero() && time.Since(b.lastReload) < reloadInterval {
		return false
	}
	ctx, cancel := context.WithTimeout(ctx, reloadTimeout)
	defer cancel()
	keys, err := b.loadKeys(ctx)
	b.lastReload = time.Now()
	b.counters.reloads.Add(1)
	if err != nil {
		b.log("failed to load announcement signing keys", "error", err)
		return false
	}
	b.authenticator.SetKeys(keys)
	return true
}

// reject counts an invalid notification and schedules a resync.
func (b *Bus) reject(n Notification, err error) {
	c := &b.counters
	switch {
	case errors.Is(err, ErrUnknownVersion):
		c.unknownVersion.Add(1)
	case errors.Is(err, ErrUnknownKey):
		c.unknownKey.Add(1)
	case errors.Is(err, ErrForged):
		c.forged.Add(1)
	case errors.Is(err, ErrReplayed):
		c.replayed.Add(1)
	default:
		c.unreadable.Add(1)
	}
	b.resyncSchedule.pending, b.lostNotification = true, true
	// With these errors the notification may be genuine, so an ephemeral frame may have
	// been lost.
	if errors.Is(err, ErrUnknownVersion) || errors.Is(err, errUnreadableEntry) || errors.Is(err, errTooOld) {
		b.scheduleOnMissed()
	}
	b.log("rejected notification", "error", err, "pid", n.PID, "bytes", len(n.Payload))
}

func (b *Bus) log(message string, attributes ...any) {
	b.sampler.Log(context.Background(), b.logger, slog.LevelWarn, message, append(attributes, "notify_channel", b.notifyChannel)...)
}

// runDueCallbacks makes the OnMissed and Resync calls that are due. It returns the time
// until the next deadline, or 0 if there is none.
func (b *Bus) runDueCallbacks(sink backlog.Sink) time.Duration {
	if b.onMissedSchedule.isDue() {
		b.reportMissed(sink)
	}
	if b.resyncSchedule.isDue() {
		b.resyncSchedule.markRun()
		b.counters.resyncs.Add(1)
		sink.Resync()
	}
	var delay time.Duration
	wakeWithin := func(d time.Duration) {
		d = max(d, time.Millisecond)
		if delay == 0 || d < delay {
			delay = d
		}
	}
	for _, c := range []*callSchedule{&b.onMissedSchedule, &b.resyncSchedule} {
		if c.pending {
			wakeWithin(c.timeUntilDue())
		}
	}
	if remaining, waiting := b.assembler.timeUntilExpiry(time.Now()); waiting {
		wakeWithin(remaining)
	}
	return delay
}

// reportMissed calls Sink.OnMissed. It also cancels any pending Sink.Resync call, because
// OnMissed does everything that Resync does.
func (b *Bus) reportMissed(sink backlog.Sink) {
	b.onMissedSchedule.markRun()
	b.resyncSchedule.markRun()
	b.counters.missed.Add(1)
	sink.OnMissed()
}

// Bounds of an inbox.
const (
	maxInboxNotifications = 16384
	maxInboxBytes         = 16 << 20
)

// inbox is the Consumer that buffers events for a Bus. It never blocks: when full, it
// replaces all buffered notifications with an overflow marker.
//
// When the inbox is empty and the Bus is idle, notifications are verified directly on
// the listener's goroutine. Most are for non-resident streams, and discarding them there
// is cheaper than waking the Bus.
type inbox struct {
	// ready signals that items may be non-empty.
	ready chan struct{}
	// fastPath is Bus.fastPath, or nil before the Bus runs. It is called with mu held.
	fastPath func(*item) (done bool)

	// mu guards the fields below.
	mu            sync.Mutex
	items         []item
	notifications int
	bytes         int
	// idle is true while the Bus is waiting for items.
	idle bool
}

// item is a buffered event. kind determines which fields are set.
type item struct {
	kind         itemKind
	notification Notification
	result       *verifyResult // nil until verified
	connected    Connected
	err          error
}

type verifyResult struct {
	envelope Envelope
	err      error
}

type itemKind uint8

const (
	itemNotification itemKind = iota
	itemListen
	itemDisconnect
	itemOverflow
)

func newInbox() *inbox { return &inbox{ready: make(chan struct{}, 1)} }

// OnListen implements Consumer.
func (in *inbox) OnListen(c Connected) { in.add(item{kind: itemListen, connected: c}) }

// OnDisconnect implements Consumer.
func (in *inbox) OnDisconnect(err error) { in.add(item{kind: itemDisconnect, err: err}) }

// OnNotify implements Consumer.
func (in *inbox) OnNotify(n Notification) { in.add(item{kind: itemNotification, notification: n}) }

// setIdle enables the fast path until the next drain.
func (in *inbox) setIdle() {
	in.mu.Lock()
	defer in.mu.Unlock()
	in.idle = true
}

func (in *inbox) add(i item) {
	in.mu.Lock()
	defer in.mu.Unlock()
	if i.kind == itemNotification {
		if in.idle && len(in.items) == 0 && in.fastPath != nil && in.fastPath(&i) {
			return
		}
		if in.notifications >= maxInboxNotifications || in.bytes+len(i.notification.Payload) > maxInboxBytes {
			in.overflowLocked()
		}
		in.notifications++
		in.bytes += len(i.notification.Payload)
	}
	in.items = append(in.items, i)
	wait.Signal(in.ready)
}

// overflowLocked drops the notifications and keeps connection events in order.
func (in *inbox) overflowLocked() {
	connectionEvents := make([]item, 0, 64)
	for _, i := range in.items {
		if i.kind == itemListen || i.kind == itemDisconnect {
			connectionEvents = append(connectionEvents, i)
		}
	}
	in.items = append(connectionEvents, item{kind: itemOverflow})
	in.notifications, in.bytes = 0, 0
}

// drain removes all items and disables the fast path until setIdle.
func (in *inbox) drain() []item {
	in.mu.Lock()
	defer in.mu.Unlock()
	items := in.items
	in.items, in.notifications, in.bytes, in.idle = nil, 0, 0, false
	return items
}

// callSchedule records whether a call to the sink is pending, and allows at most one call
// per resyncInterval. The zero value is ready to use.
type callSchedule struct {
	pending bool
	lastRun time.Time
}

// timeUntilDue returns the time until the next call is allowed.
func (c *callSchedule) timeUntilDue() time.Duration {
	if c.lastRun.IsZero() {
		return 0
	}
	return resyncInterval - time.Since(c.lastRun)
}

func (c *callSchedule) isDue() bool { return c.pending && c.timeUntilDue() <= 0 }

func (c *callSchedule) markRun() { c.pending, c.lastRun = false, time.Now() }
