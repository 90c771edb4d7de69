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
)

// fakeStore is a simple in-memory Reader that also serves as the tests' reference model.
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
}

type fakeStream struct {
	name       backlog.StreamName
	current    *fakeEpoch
	retired    []*fakeEpoch
	everClosed bool
	ephemeral  bool
}

// fakeEpoch is one stream epoch. rows[i] has the sequence floor+1+i.
type fakeEpoch struct {
	streamEpoch uint64
	rows        []backlog.Frame
	head        uint64
	headOrigin  uint64
	floor       uint64
	floorOrigin uint64
	closed      bool
	sealed      bool
}

func newFakeStore() *fakeStore {
	return &fakeStore{
		origin:       newID(),
		backlogLimit: 1000,
		streams:      make(map[backlog.StreamName]*fakeStream),
		committed:    make(map[backlog.StreamName]map[backlog.Position]string),
	}
}

func newID() uint64 { return rand.Uint64()>>1 | 1 }

// openLocked returns the stream and its open epoch, creating them if necessary.
func (f *fakeStore) openLocked(name backlog.StreamName) (*fakeStream, *fakeEpoch) {
	s := f.streams[name]
	if s == nil {
		s = &fakeStream{name: name}
		f.streams[name] = s
		f.committed[name] = make(map[backlog.Position]string)
	}
	if n := s.current; n == nil || n.closed {
		if n != nil {
			s.retired = append(s.retired, n)
		}
		s.current = &fakeEpoch{streamEpoch: newID(), floorOrigin: f.origin, headOrigin: f.origin}
	}
	return s, s.current
}

func (f *fakeStore) publish(name backlog.StreamName, payload string) backlog.Announcement {
	f.mu.Lock()
	defer f.mu.Unlock()
	_, n := f.openLocked(name)
	n.head++
	n.headOrigin = f.origin
	frame := backlog.Frame{
		Position: backlog.Position{Epoch: n.streamEpoch ^ f.origin, Sequence: n.head},
		Payload:  []byte(payload),
		Created:  time.Now(),
	}
	n.rows = append(n.rows, frame)
	f.committed[name][frame.Position] = payload
	return backlog.Announcement{Kind: backlog.AnnounceFrame, Stream: name, StreamEpoch: n.streamEpoch, Origin: f.origin, Frame: frame}
}

// publishEphemeral creates and flags the stream but stores no frame.
func (f *fakeStore) publishEphemeral(name backlog.StreamName, payload string) backlog.Announcement {
	f.mu.Lock()
	defer f.mu.Unlock()
	s, n := f.openLocked(name)
	s.ephemeral = true
	return backlog.Announcement{
		Kind: backlog.AnnounceEphemeral, Stream: name, StreamEpoch: n.streamEpoch, Origin: f.origin,
		Frame: backlog.Frame{Position: n.headPosition(), Ephemeral: true, Payload: []byte(payload), Created: time.Now()},
	}
}

func pointerTo(a backlog.Announcement) backlog.Announcement {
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
	n := s.current
	n.closed, n.sealed, s.everClosed = true, false, true
	return backlog.Announcement{
		Kind: backlog.AnnounceClosed, Stream: name, StreamEpoch: n.streamEpoch, Origin: n.headOrigin,
		Frame: backlog.Frame{Position: n.headPosition()},
	}, true
}

func (f *fakeStore) seal(name backlog.StreamName) backlog.Announcement {
	f.mu.Lock()
	defer f.mu.Unlock()
	_, n := f.openLocked(name)
	n.sealed = true
	return backlog.Announcement{
		Kind: backlog.AnnounceSealed, Stream: name, StreamEpoch: n.streamEpoch, Origin: n.headOrigin,
		Frame: backlog.Frame{Position: n.headPosition()},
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

func (n *fakeEpoch) trim(keepRows int) {
	if drop := len(n.rows) - keepRows; drop > 0 {
		last := n.rows[drop-1].Position
		n.floor, n.floorOrigin = last.Sequence, last.Epoch^n.streamEpoch
		n.rows = slices.Clone(n.rows[drop:])
	}
}

// remove deletes a stream and all its epochs.
func (f *fakeStore) remove(name backlog.StreamName) {
	f.mu.Lock()
	defer f.mu.Unlock()
	delete(f.streams, name)
}

// restart changes the origin without losing commits.
func (f *fakeStore) restart() {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.origin = newID()
}

// loseCommits simulates failover to a lagging standby: it changes the origin and drops
// the stream's seal and newest n frames.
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
	f.origin = newID()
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

func (n *fakeEpoch) headPosition() backlog.Position {
	return backlog.Position{Epoch: n.streamEpoch ^ n.headOrigin, Sequence: n.head}
}

// position returns the position at a sequence, with epoch 0 if it is not known.
func (n *fakeEpoch) position(sequence uint64) backlog.Position {
	switch {
	case sequence == n.head:
		return n.headPosition()
	case sequence == n.floor:
		return backlog.Position{Epoch: n.streamEpoch ^ n.floorOrigin, Sequence: sequence}
	case sequence > n.floor && sequence < n.head:
		return n.rows[sequence-n.floor-1].Position
	default:
		return backlog.Position{Sequence: sequence}
	}
}

func (f *fakeStore) stateLocked(name backlog.StreamName) backlog.StreamState {
	s := f.streams[name]
	if s == nil {
		return backlog.StreamState{Stream: name}
	}
	n := s.current
	base := max(n.floor, saturatingSub(n.head, f.backlogLimit))
	if f.retentionAge > 0 {
		for base < n.head && time.Since(n.rows[base-n.floor].Created) > f.retentionAge {
			base++
		}
	}
	return backlog.StreamState{
		Stream: name, Exists: true, StreamEpoch: n.streamEpoch, Head: n.headPosition(), Base: n.position(base), Floor: n.floor,
		Closed: n.closed, EverClosed: s.everClosed, PreviousStreamEpoch: s.previousEpoch(), Backlog: f.backlogLimit, RetentionAge: f.retentionAge,
		Ephemeral: s.ephemeral, Sealed: n.sealed,
	}
}

func (s *fakeStream) previousEpoch() uint64 {
	if n := len(s.retired); n > 0 {
		return s.retired[n-1].streamEpoch
	}
	return 0
}

func (f *fakeStore) setBeforeRead(do func(op string)) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.beforeRead = do
}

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
	l := backlog.Loaded{State: f.stateLocked(r.Stream)}
	var n *fakeEpoch
	if l.State.Exists {
		n = f.streams[r.Stream].current
	}
	for _, sequence := range r.Verify {
		p := backlog.Position{Sequence: sequence}
		if n != nil {
			p = n.position(sequence)
		}
		l.Verified = append(l.Verified, p)
	}
	if n == nil {
		return l
	}
	if f.retentionAge > 0 {
		l.NotBefore = time.Now().Add(-f.retentionAge)
	}
	from, bytes := len(n.rows), 0
	for from > 0 && len(n.rows)-from < r.MaxFrames {
		row := n.rows[from-1]
		bytes += len(row.Payload)
		if row.Position.Sequence <= r.After || (bytes > r.MaxBytes && from < len(n.rows)) {
			break
		}
		from--
	}
	l.Frames = slices.Clone(n.rows[from:])
	f.loadedFrames += len(l.Frames)
	l.Before = n.position(n.floor + uint64(from))
	return l
}

func (f *fakeStore) ReadPage(ctx context.Context, origin uint64, r backlog.PageRequest) (backlog.Page, error) {
	end, err := f.beginRead("page", origin)
	defer end()
	f.pages++
	if err != nil {
		return backlog.Page{}, err
	}
	page := backlog.Page{State: f.stateLocked(r.Stream)}
	n := f.epochLocked(r.Stream, r.StreamEpoch)
	switch {
	case n == nil:
		return page, backlog.ErrEpochGone
	case r.After.Sequence < n.floor:
		return page, backlog.ErrTrimmed
	case n.position(r.After.Sequence) != r.After:
		return page, backlog.ErrEpochGone
	}
	bytes := 0
	for _, row := range n.rows[r.After.Sequence-n.floor:] {
		bytes += len(row.Payload)
		if len(page.Frames) > 0 && (bytes > r.MaxBytes || len(page.Frames) == r.MaxFrames) {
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
	for _, n := range append(slices.Clone(s.retired), s.current) {
		if n.streamEpoch == streamEpoch {
			return n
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
	holding bool
	queued  []backlog.Announcement
	// filter, if set, returns how many copies of an announcement to deliver. Ephemeral
	// frames are never duplicated, and dropping one calls OnMissed.
	filter func() int
	// silentLoss suppresses that call to OnMissed.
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
		l, changed := b.session, b.changed
		b.mu.Unlock()
		if l.ID != 0 {
			return l, nil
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

func (b *fakeBus) setSessionLocked(l backlog.ListenSession) {
	b.session = l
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
	l := backlog.ListenSession{ID: b.lastID, Origin: origin}
	b.setSessionLocked(l)
	b.sink.OnListen(l)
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
	times := 1
	if b.filter != nil {
		times = b.filter()
	}
	if a.Kind == backlog.AnnounceEphemeral {
		if times == 0 && !b.silentLoss {
			b.outages.Add(1)
			b.sink.OnMissed()
		}
		times = min(times, 1)
	}
	for range times {
		b.queued = append(b.queued, a)
	}
	if !b.holding {
		b.flushLocked()
	}
}

// releaseFirst delivers the first n queued announcements.
func (b *fakeBus) releaseFirst(n int) {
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

// hold queues announcements until release.
func (b *fakeBus) hold() {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.holding = true
}

// release delivers the queued announcements, optionally in random order.
func (b *fakeBus) release(shuffled bool) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.holding = false
	if shuffled {
		rand.Shuffle(len(b.queued), func(i, j int) { b.queued[i], b.queued[j] = b.queued[j], b.queued[i] })
	}
	b.flushLocked()
}

// forge delivers an announcement without changing the store.
func (b *fakeBus) forge(a backlog.Announcement) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.sink.Announce([]backlog.Announcement{a})
}

func (b *fakeBus) setFilter(filter func() int) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.filter = filter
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

// publishEphemeral returns the position that the frame follows.
func (b *fakeBus) publishEphemeral(name backlog.StreamName, payload string) backlog.Position {
	var p backlog.Position
	b.commit(func() []backlog.Announcement {
		a := b.store.publishEphemeral(name, payload)
		p = a.Frame.Position
		return []backlog.Announcement{a}
	})
	return p
}

func (b *fakeBus) publishPointer(name backlog.StreamName, payload string) {
	b.commit(func() []backlog.Announcement {
		return []backlog.Announcement{pointerTo(b.store.publish(name, payload))}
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

func (b *fakeBus) resync() {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.sink.Resync()
}

func (b *fakeBus) reportMissed() {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.sink.OnMissed()
}

// announceThenMiss calls Announce and OnMissed with no read in between. Reads cannot
// start while b.mu is held.
func (b *fakeBus) announceThenMiss(a backlog.Announcement) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.sink.Announce([]backlog.Announcement{a})
	b.sink.OnMissed()
}

// missThenAnnounce is announceThenMiss in the opposite order.
func (b *fakeBus) missThenAnnounce(a backlog.Announcement) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.sink.OnMissed()
	b.sink.Announce([]backlog.Announcement{a})
}

// setDropAll starts or stops dropping all announcements without notifying the sink.
func (b *fakeBus) setDropAll(all bool) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.filter, b.silentLoss = nil, all
	if all {
		b.filter = func() int { return 0 }
	}
}

// listenAndAnnounce starts a listen session and announces a change before the hub can
// refresh.
func (b *fakeBus) listenAndAnnounce(change func() []backlog.Announcement) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.listenLocked()
	b.sink.Announce(change())
}
