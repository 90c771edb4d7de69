package hub

import (
	"context"
	"errors"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/wait"
)

// fakeStore is a simple in-memory Reader that also records every durable frame, so that
// tests can verify deliveries. Its origin identifies the database history, and changes on a
// simulated restart or failover.
type fakeStore struct {
	mu           sync.Mutex
	origin       uint64
	backlogLimit uint64
	retentionAge time.Duration
	streams      map[backlog.StreamName]*fakeStream
	// committed holds the payload of every durable frame ever published.
	committed map[backlog.StreamName]map[backlog.Position]string

	loads, pages, loadedFrames int
	largestLoad                int
	readErr                    error
	// beforeRead and afterRead are hooks that run without the lock. op is "load",
	// "check" or "page".
	beforeRead, afterRead func(op string)
	// loadTimes holds how long Load takes for some streams.
	loadTimes map[backlog.StreamName]time.Duration
	// slowDisk makes reads return at most a few of the frames that they may omit.
	slowDisk atomic.Bool
}

type fakeStream struct {
	name       backlog.StreamName
	current    *fakeEpoch
	pastEpochs []*fakeEpoch
	everClosed bool
	ephemeral  bool
}

// fakeEpoch holds a stream's frames from its creation or reopening until it is closed.
// floor is the sequence of the last trimmed frame, so rows[i] has the sequence floor+1+i.
type fakeEpoch struct {
	streamEpoch   uint64
	previousEpoch uint64
	rows          []backlog.Frame
	head          uint64
	headOrigin    uint64
	floor         uint64
	floorOrigin   uint64
	closed        bool
	sealed        bool
	// deleted holds the sequences of the rows that reads do not find.
	deleted map[uint64]bool
}

// deleteRows deletes rows of the current epoch by hand.
func (f *fakeStore) deleteRows(name backlog.StreamName, first, last uint64) {
	f.mu.Lock()
	defer f.mu.Unlock()
	epoch := f.streams[name].current
	if epoch.deleted == nil {
		epoch.deleted = map[uint64]bool{}
	}
	for sequence := first; sequence <= last; sequence++ {
		epoch.deleted[sequence] = true
	}
}

// nearestEpoch returns the epoch of the first known position from sequence in direction step.
func (epoch *fakeEpoch) nearestEpoch(sequence uint64, step int) uint64 {
	for epoch.deleted[sequence] && sequence > epoch.floor && sequence < epoch.head {
		sequence += uint64(step)
	}
	return epoch.position(sequence).Epoch
}

func newFakeStore() *fakeStore {
	return &fakeStore{
		origin:       randomID(),
		backlogLimit: 1000,
		streams:      make(map[backlog.StreamName]*fakeStream),
		committed:    make(map[backlog.StreamName]map[backlog.Position]string),
	}
}

// randomID returns a random, nonzero 62-bit number. As in the real stores, a stream epoch also
// has bit 62 set, and an origin does not.
func randomID() uint64 { return rand.Uint64()>>2 | 1 }

// openLocked returns the stream and its open epoch, creating them if necessary.
func (f *fakeStore) openLocked(name backlog.StreamName) (*fakeStream, *fakeEpoch) {
	s := f.streams[name]
	if s == nil {
		s = &fakeStream{name: name}
		f.streams[name] = s
		f.committed[name] = make(map[backlog.Position]string)
	}
	if epoch := s.current; epoch == nil || epoch.closed {
		s.current = &fakeEpoch{streamEpoch: randomID() | 1<<62, floorOrigin: f.origin, headOrigin: f.origin}
		if epoch != nil {
			s.pastEpochs = append(s.pastEpochs, epoch)
			s.current.previousEpoch = epoch.streamEpoch
		}
	}
	return s, s.current
}

func (f *fakeStore) publish(name backlog.StreamName, payload string) backlog.Announcement {
	f.mu.Lock()
	defer f.mu.Unlock()
	_, epoch := f.openLocked(name)
	epoch.head++
	epoch.headOrigin = f.origin
	frame := backlog.Frame{
		Position: backlog.Position{Epoch: epoch.streamEpoch ^ f.origin, Sequence: epoch.head},
		Payload:  []byte(payload),
		Created:  time.Now(),
	}
	epoch.rows = append(epoch.rows, frame)
	f.committed[name][frame.Position] = payload
	return backlog.Announcement{Kind: backlog.AnnounceFrame, Stream: name, StreamEpoch: epoch.streamEpoch, Origin: f.origin, Frame: frame}
}

// publishEphemeral creates the stream if necessary and marks it as having ephemeral frames.
// It stores no frame.
func (f *fakeStore) publishEphemeral(name backlog.StreamName, payload string) backlog.Announcement {
	f.mu.Lock()
	defer f.mu.Unlock()
	s, epoch := f.openLocked(name)
	s.ephemeral = true
	return backlog.Announcement{
		Kind: backlog.AnnounceEphemeral, Stream: name, StreamEpoch: epoch.streamEpoch, Origin: f.origin,
		Frame: backlog.Frame{Position: epoch.headPosition(), Ephemeral: true, Payload: []byte(payload), Created: time.Now()},
	}
}

// toPointerAnnouncement converts a frame announcement to one that only refers to the stored row.
func toPointerAnnouncement(a backlog.Announcement) backlog.Announcement {
	a.Kind = backlog.AnnouncePointer
	a.RowID = "row-" + a.Frame.Position.String()
	a.Frame = backlog.Frame{Position: a.Frame.Position}
	return a
}

// close closes a stream; ok is false if there was nothing to close.
func (f *fakeStore) close(name backlog.StreamName) (a backlog.Announcement, ok bool) {
	f.mu.Lock()
	defer f.mu.Unlock()
	s := f.streams[name]
	if s == nil || s.current == nil || s.current.closed {
		return a, false
	}
	epoch := s.current
	epoch.closed, epoch.sealed, s.everClosed = true, false, true
	return backlog.Announcement{
		Kind: backlog.AnnounceClosed, Stream: name, StreamEpoch: epoch.streamEpoch, Origin: epoch.headOrigin,
		Frame: backlog.Frame{Position: epoch.headPosition()},
	}, true
}

func (f *fakeStore) seal(name backlog.StreamName) backlog.Announcement {
	f.mu.Lock()
	defer f.mu.Unlock()
	_, epoch := f.openLocked(name)
	epoch.sealed = true
	return backlog.Announcement{
		Kind: backlog.AnnounceSealed, Stream: name, StreamEpoch: epoch.streamEpoch, Origin: epoch.headOrigin,
		Frame: backlog.Frame{Position: epoch.headPosition()},
	}
}

// trim deletes the current epoch's oldest rows until at most keepRows remain.
func (f *fakeStore) trim(name backlog.StreamName, keepRows int) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if s := f.streams[name]; s != nil && s.current != nil {
		s.current.trim(keepRows)
	}
}

func (epoch *fakeEpoch) trim(keepRows int) {
	if drop := len(epoch.rows) - keepRows; drop > 0 {
		last := epoch.rows[drop-1].Position
		epoch.floor, epoch.floorOrigin = last.Sequence, last.Epoch^epoch.streamEpoch
		epoch.rows = slices.Clone(epoch.rows[drop:])
	}
}

// remove deletes a stream and all its epochs.
func (f *fakeStore) remove(name backlog.StreamName) {
	f.mu.Lock()
	defer f.mu.Unlock()
	delete(f.streams, name)
}

// removePastEpochs deletes a stream's earlier epochs, as the end of their grace period does.
func (f *fakeStore) removePastEpochs(name backlog.StreamName) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.streams[name].pastEpochs = nil
}

// backUp returns a copy of a stream for restore, or nil if the stream does not exist.
func (f *fakeStore) backUp(name backlog.StreamName) *fakeStream {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.streams[name] == nil {
		return nil
	}
	s := *f.streams[name]
	s.current, s.pastEpochs = new(*s.current), slices.Clone(s.pastEpochs)
	s.current.rows = slices.Clone(s.current.rows)
	return &s
}

// restore replaces a stream with a result of backUp, and changes the origin.
func (f *fakeStore) restore(name backlog.StreamName, s *fakeStream) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.streams[name], f.origin = s, randomID()
}

// restart simulates a database restart: the origin changes, but no commits are lost.
func (f *fakeStore) restart() {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.origin = randomID()
}

// loseCommits simulates failover to a lagging standby: it changes the origin and drops
// the stream's newest n frames. It also unseals the stream.
func (f *fakeStore) loseCommits(name backlog.StreamName, n int) {
	f.mu.Lock()
	defer f.mu.Unlock()
	current := f.streams[name].current
	current.rows = slices.Clone(current.rows[:len(current.rows)-n])
	current.head -= uint64(n)
	current.sealed = false
	current.headOrigin = current.floorOrigin
	if k := len(current.rows); k > 0 {
		current.headOrigin = current.rows[k-1].Position.Epoch ^ current.streamEpoch
	}
	f.origin = randomID()
}

func (f *fakeStore) head(name backlog.StreamName) backlog.Position {
	f.mu.Lock()
	defer f.mu.Unlock()
	s := f.streams[name]
	if s == nil {
		return backlog.Position{}
	}
	return s.current.headPosition()
}

func (f *fakeStore) wasPublished(name backlog.StreamName, p backlog.Position, payload string) bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	got, ok := f.committed[name][p]
	return ok && got == payload
}

func (epoch *fakeEpoch) headPosition() backlog.Position {
	return backlog.Position{Epoch: epoch.streamEpoch ^ epoch.headOrigin, Sequence: epoch.head}
}

// position returns the position at a sequence, with epoch 0 if it is not known.
func (epoch *fakeEpoch) position(sequence uint64) backlog.Position {
	switch {
	case sequence == epoch.head:
		return epoch.headPosition()
	case sequence == epoch.floor:
		return backlog.Position{Epoch: epoch.streamEpoch ^ epoch.floorOrigin, Sequence: sequence}
	case sequence > epoch.floor && sequence < epoch.head:
		if epoch.deleted[sequence] {
			return backlog.Position{Epoch: epoch.nearestEpoch(sequence, 1), Sequence: sequence}
		}
		return epoch.rows[sequence-epoch.floor-1].Position
	default:
		return backlog.Position{Sequence: sequence}
	}
}

func (f *fakeStore) stateLocked(name backlog.StreamName) backlog.StreamState {
	s := f.streams[name]
	if s == nil {
		return backlog.StreamState{Stream: name}
	}
	epoch := s.current
	base := max(epoch.floor, saturatingSub(epoch.head, f.backlogLimit))
	if f.retentionAge > 0 {
		for base < epoch.head && time.Since(epoch.rows[base-epoch.floor].Created) > f.retentionAge {
			base++
		}
	}
	return backlog.StreamState{
		Stream: name, Exists: true, StreamEpoch: epoch.streamEpoch, Head: epoch.headPosition(), Base: epoch.position(base), Floor: epoch.floor,
		Closed: epoch.closed, EverClosed: s.everClosed, PreviousStreamEpoch: epoch.previousEpoch, Backlog: f.backlogLimit, RetentionAge: f.retentionAge,
		Ephemeral: s.ephemeral, Sealed: epoch.sealed,
	}
}

func (f *fakeStore) setBeforeRead(hook func(op string)) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.beforeRead = hook
}

// beginRead runs the beforeRead hook and locks the store. The caller must call end to unlock
// the store, even if err is not nil.
func (f *fakeStore) beginRead(op string, origin uint64) (end func(), err error) {
	f.mu.Lock()
	before := f.beforeRead
	f.mu.Unlock()
	if before != nil {
		before(op)
	}
	f.mu.Lock()
	end = func() {
		f.mu.Unlock()
		if f.afterRead != nil {
			f.afterRead(op)
		}
	}
	if f.readErr != nil {
		return end, f.readErr
	}
	if origin != 0 && origin != f.origin {
		return end, backlog.ErrOriginMismatch
	}
	return end, nil
}

func (f *fakeStore) Load(ctx context.Context, origin uint64, requests []backlog.LoadRequest) (backlog.LoadResult, error) {
	for _, r := range requests {
		if d := f.loadTimes[r.Stream]; d > 0 && !wait.Sleep(ctx, d) {
			return backlog.LoadResult{}, ctx.Err()
		}
	}
	end, err := f.beginRead("load", origin)
	defer end()
	f.loads++
	f.largestLoad = max(f.largestLoad, len(requests))
	if err != nil {
		return backlog.LoadResult{}, err
	}
	result := backlog.LoadResult{Origin: f.origin}
	for _, r := range requests {
		result.Streams = append(result.Streams, f.loadLocked(r))
	}
	return result, ctx.Err()
}

func (f *fakeStore) Changed(ctx context.Context, origin uint64, known []backlog.StreamState) ([]int, error) {
	end, err := f.beginRead("check", origin)
	defer end()
	f.largestLoad = max(f.largestLoad, len(known))
	if err != nil {
		return nil, err
	}
	var changed []int
	for i := range known {
		if state := f.stateLocked(known[i].Stream); state.ChangedFrom(&known[i]) {
			changed = append(changed, i)
		}
	}
	return changed, ctx.Err()
}

func (f *fakeStore) loadLocked(r backlog.LoadRequest) backlog.Loaded {
	loaded := backlog.Loaded{State: f.stateLocked(r.Stream)}
	var epoch *fakeEpoch
	if loaded.State.Exists {
		epoch = f.streams[r.Stream].current
	}
	for _, sequence := range r.LookupSequences {
		p := backlog.Position{Sequence: sequence}
		if epoch != nil {
			p = epoch.position(sequence)
			if previous := epoch.nearestEpoch(sequence, -1); previous != p.Epoch {
				loaded.LookupAliases = append(loaded.LookupAliases, backlog.Position{Epoch: previous, Sequence: sequence})
			}
		}
		loaded.LookupResults = append(loaded.LookupResults, p)
	}
	if epoch == nil {
		return loaded
	}
	for _, past := range f.streams[r.Stream].pastEpochs {
		if r.NextEpochAfter != nil && *r.NextEpochAfter == past.previousEpoch {
			loaded.NextEpoch = backlog.RetiredEpoch{StreamEpoch: past.streamEpoch, Floor: past.position(past.floor)}
		}
	}
	if f.retentionAge > 0 {
		loaded.NotBefore = time.Now().Add(-f.retentionAge)
	}
	from, bytes := len(epoch.rows), 0
	for from > 0 && len(epoch.rows)-from < r.MaxFrames {
		row := epoch.rows[from-1]
		bytes += len(row.Payload)
		if row.Position.Sequence <= r.After || (bytes > r.MaxBytes && from < len(epoch.rows)) {
			break
		}
		if f.slowDisk.Load() && row.Position.Sequence <= r.OptionalThrough && len(epoch.rows)-from >= f.loads%3 {
			loaded.EndedEarly = true
			break
		}
		from--
	}
	loaded.Frames = slices.DeleteFunc(slices.Clone(epoch.rows[from:]), func(f backlog.Frame) bool { return epoch.deleted[f.Position.Sequence] })
	f.loadedFrames += len(loaded.Frames)
	loaded.Before = epoch.position(epoch.floor + uint64(from))
	loaded.KeepContiguous()
	return loaded
}

func (f *fakeStore) ReadPage(ctx context.Context, origin uint64, r backlog.PageRequest) (backlog.Page, error) {
	end, err := f.beginRead("page", origin)
	defer end()
	f.pages++
	if err != nil {
		return backlog.Page{}, err
	}
	page := backlog.Page{State: f.stateLocked(r.Stream)}
	epoch := f.epochLocked(r.Stream, r.StreamEpoch)
	switch {
	case epoch == nil:
		return page, backlog.ErrEpochGone
	case r.After.Sequence < epoch.floor:
		return page, backlog.ErrTrimmed
	case !r.After.IsZero() && epoch.position(r.After.Sequence) != r.After:
		return page, backlog.ErrEpochGone
	}
	page.State.Closed = epoch.closed
	last := r.After.Sequence
	for epoch.deleted[last+1] {
		last++
	}
	if last > r.After.Sequence {
		return page, &backlog.Hole{First: r.After.Sequence + 1, Last: epoch.position(last)}
	}
	bytes := 0
	for _, row := range epoch.rows[r.After.Sequence-epoch.floor:] {
		bytes += len(row.Payload)
		if epoch.deleted[row.Position.Sequence] || len(page.Frames) > 0 && (bytes > r.MaxBytes || len(page.Frames) == r.MaxFrames) {
			break
		}
		if f.slowDisk.Load() && r.MayEndEarly && len(page.Frames) > f.pages%3 {
			break
		}
		page.Frames = append(page.Frames, row)
	}
	return page, ctx.Err()
}

func (f *fakeStore) epochLocked(name backlog.StreamName, streamEpoch uint64) *fakeEpoch {
	s := f.streams[name]
	if s == nil {
		return nil
	}
	for _, epoch := range append(slices.Clone(s.pastEpochs), s.current) {
		if epoch.streamEpoch == streamEpoch {
			return epoch
		}
	}
	return nil
}

func (f *fakeStore) setReadError(err error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.readErr = err
}

func (f *fakeStore) loadCount() int {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.loads
}

func (f *fakeStore) pageCount() int {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.pages
}

func (f *fakeStore) largestBatch() int {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.largestLoad
}

func (f *fakeStore) setRetention(backlogFrames uint64, age time.Duration) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.backlogLimit, f.retentionAge = backlogFrames, age
}

// maxLosableFrames returns how many frames a simulated failover may drop.
func (f *fakeStore) maxLosableFrames(name backlog.StreamName) int {
	f.mu.Lock()
	defer f.mu.Unlock()
	if s := f.streams[name]; s != nil && !s.current.closed {
		return min(5, len(s.current.rows))
	}
	return 0
}

// fakeBus is a Bus that can delay, duplicate, reorder and drop announcements.
type fakeBus struct {
	store *fakeStore
	sink  backlog.Sink

	mu      sync.Mutex
	session backlog.ListenSession
	lastID  uint64
	changed chan struct{}
	paused  bool
	// pausedAt is when the last pause began.
	pausedAt time.Time
	queued   []backlog.Announcement
	// copiesToDeliver, if set, returns how many copies of an announcement to deliver.
	// Ephemeral frames are never duplicated, and dropping one calls OnMissed.
	copiesToDeliver func() int
	// silentLoss makes the bus drop ephemeral frames without calling OnMissed.
	silentLoss bool
	// outages counts the events that may have lost ephemeral frames.
	outages atomic.Int64
}

func newFakeBus(store *fakeStore) *fakeBus {
	return &fakeBus{store: store, changed: make(chan struct{})}
}

func (b *fakeBus) Ensure(ctx context.Context) (backlog.ListenSession, error) {
	for {
		b.mu.Lock()
		session, changed := b.session, b.changed
		b.mu.Unlock()
		if session.ID != 0 {
			return session, nil
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return backlog.ListenSession{}, ctx.Err()
		}
	}
}

func (b *fakeBus) Current() backlog.ListenSession {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.session
}

func (b *fakeBus) setSessionLocked(session backlog.ListenSession) {
	b.session = session
	close(b.changed)
	b.changed = make(chan struct{})
}

// listen starts a new listen session.
func (b *fakeBus) listen() {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.listenLocked()
}

func (b *fakeBus) listenLocked() {
	b.store.mu.Lock()
	origin := b.store.origin
	b.store.mu.Unlock()
	b.lastID++
	session := backlog.ListenSession{ID: b.lastID, Origin: origin}
	b.setSessionLocked(session)
	b.sink.OnListen(session)
}

// disconnect ends the listen session and drops the queued announcements.
func (b *fakeBus) disconnect() {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.outages.Add(1)
	b.setSessionLocked(backlog.ListenSession{})
	b.queued = nil
	b.sink.OnDisconnect(errors.New("connection lost"))
}

// commit changes the store and announces the change atomically.
func (b *fakeBus) commit(change func() []backlog.Announcement) {
	b.mu.Lock()
	defer b.mu.Unlock()
	for _, a := range change() {
		b.announceLocked(a)
	}
}

func (b *fakeBus) announceLocked(a backlog.Announcement) {
	if b.session.ID == 0 {
		return
	}
	copies := 1
	if b.copiesToDeliver != nil {
		copies = b.copiesToDeliver()
	}
	if a.Kind == backlog.AnnounceEphemeral {
		if copies == 0 && !b.silentLoss {
			b.outages.Add(1)
			b.sink.OnMissed()
		}
		copies = min(copies, 1)
	}
	for range copies {
		b.queued = append(b.queued, a)
	}
	if !b.paused {
		b.flushLocked()
	}
}

// deliverQueued delivers the first n queued announcements.
func (b *fakeBus) deliverQueued(n int) {
	b.mu.Lock()
	defer b.mu.Unlock()
	first := b.queued[:n:n]
	b.queued = b.queued[n:]
	b.sink.Announce(first)
}

func (b *fakeBus) flushLocked() {
	if len(b.queued) > 0 {
		b.sink.Announce(b.queued)
		b.queued = nil
	}
}

// pause makes the bus queue announcements until resume or resumeShuffled is called.
func (b *fakeBus) pause() {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.paused = true
	b.pausedAt = time.Now()
}

// resume ends a pause and delivers the queued announcements in order.
func (b *fakeBus) resume() { b.endPause(nil) }

// resumeShuffled is like resume, but delivers the announcements in random order.
func (b *fakeBus) resumeShuffled(random *rand.Rand) { b.endPause(random) }

func (b *fakeBus) endPause(random *rand.Rand) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.paused = false
	if random != nil {
		random.Shuffle(len(b.queued), func(i, j int) { b.queued[i], b.queued[j] = b.queued[j], b.queued[i] })
	}
	b.flushLocked()
	if time.Since(b.pausedAt) >= announceGracePeriod {
		b.outages.Add(1)
	}
}

// hadOutage reports whether the hub may have missed ephemeral frames. That includes a pause
// that outlasts the hub's grace period, as any pause may on a busy machine.
func (b *fakeBus) hadOutage() bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.outages.Load() > 0 || b.paused && time.Since(b.pausedAt) >= announceGracePeriod
}

// injectAnnouncement delivers an announcement without changing the store.
func (b *fakeBus) injectAnnouncement(a backlog.Announcement) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.sink.Announce([]backlog.Announcement{a})
}

func (b *fakeBus) setCopiesToDeliver(copiesToDeliver func() int) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.copiesToDeliver = copiesToDeliver
}

func (b *fakeBus) publish(name backlog.StreamName, payload string) backlog.Position {
	var p backlog.Position
	b.commit(func() []backlog.Announcement {
		a := b.store.publish(name, payload)
		p = a.Frame.Position
		return []backlog.Announcement{a}
	})
	return p
}

// publishEphemeral announces an ephemeral frame and returns the stream's head.
func (b *fakeBus) publishEphemeral(name backlog.StreamName, payload string) backlog.Position {
	var p backlog.Position
	b.commit(func() []backlog.Announcement {
		a := b.store.publishEphemeral(name, payload)
		p = a.Frame.Position
		return []backlog.Announcement{a}
	})
	return p
}

// publishByReference stores a frame and announces it without its payload.
func (b *fakeBus) publishByReference(name backlog.StreamName, payload string) {
	b.commit(func() []backlog.Announcement {
		return []backlog.Announcement{toPointerAnnouncement(b.store.publish(name, payload))}
	})
}

func (b *fakeBus) close(name backlog.StreamName) backlog.Position {
	var p backlog.Position
	b.commit(func() []backlog.Announcement {
		a, ok := b.store.close(name)
		if !ok {
			return nil
		}
		p = a.Frame.Position
		return []backlog.Announcement{a}
	})
	return p
}

func (b *fakeBus) seal(name backlog.StreamName) backlog.Position {
	b.commit(func() []backlog.Announcement { return []backlog.Announcement{b.store.seal(name)} })
	return b.store.head(name)
}

// requestRefresh asks the hub to reread all its streams from the store.
func (b *fakeBus) requestRefresh() {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.sink.Resync()
}

// reportMissed tells the hub that announcements may have been lost.
func (b *fakeBus) reportMissed() {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.sink.OnMissed()
}

// announceThenReportMissed calls Announce and OnMissed while holding b.mu, which prevents
// the hub from starting a store read between the two calls.
func (b *fakeBus) announceThenReportMissed(a backlog.Announcement) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.sink.Announce([]backlog.Announcement{a})
	b.sink.OnMissed()
}

// reportMissedThenAnnounce is like announceThenReportMissed, but calls OnMissed first.
func (b *fakeBus) reportMissedThenAnnounce(a backlog.Announcement) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.sink.OnMissed()
	b.sink.Announce([]backlog.Announcement{a})
}

// setDropAll starts or stops dropping all announcements without notifying the sink.
func (b *fakeBus) setDropAll(drop bool) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.copiesToDeliver, b.silentLoss = nil, drop
	if drop {
		b.copiesToDeliver = func() int { return 0 }
	}
}

// listenAndAnnounce starts a listen session and announces a change before the hub can
// reread its streams from the store.
func (b *fakeBus) listenAndAnnounce(change func() []backlog.Announcement) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.listenLocked()
	b.sink.Announce(change())
}
