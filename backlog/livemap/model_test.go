package livemap

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// TestPressure mixes single steps of publishers, the bus, reads, the clock and slow watchers. It checks
// each delivery against the store's history, and finally that every watcher equals the store.
func TestPressure(t *testing.T) {
	testenv.RunSeeds(t, 3000, 100_000, func(t *testing.T, random *rand.Rand) {
		synctest.Test(t, func(t *testing.T) {
			cfg := StoreConfig{pageStreams: 1 + random.IntN(4)}
			switch random.IntN(8) {
			case 0:
				cfg.maxStreams = 3
			case 1:
				cfg.maxFrameBytes = 60
			case 2:
				cfg.MaxBytes = 5 * storeFeedBytes
			}
			m := newModel(t, cfg)
			m.gated = true
			scopes := []string{"a/1", "a/2", "a", "b", "a/3", "ab"}[:1+random.IntN(6)]
			scope := func() string { return pick(random, scopes) }
			var steps []func()
			for _, step := range []struct {
				weight int
				run    func()
			}{
				{8, func() { m.publish(scope(), backlog.AnnounceFrame) }},
				{2, func() { m.publish(scope(), backlog.AnnouncePointer) }},
				{3, func() { m.close(scope()) }},
				{1, func() { m.expire(scope()) }},
				{1, func() {
					m.setPolicy(pick(random, []time.Duration{0, 0, 10 * time.Second}), random.IntN(4) == 0)
				}},
				{12, func() { m.deliver(random.IntN(3)) }},
				{1, func() { m.loseAnnouncement(random.IntN(2) == 0) }},
				{1, func() { m.reconnect(random.IntN(3), random.IntN(2)*random.IntN(6)) }},
				{20, func() { m.advanceRead(random.Int(), random.IntN(50) == 0) }},
				{2, func() { m.sleep(pick(random, []time.Duration{time.Millisecond, time.Second, 6 * time.Second})) }},
				{4, func() { m.watch(pick(random, []string{"", "", "a", "a/"}), pick(random, []string{"", "ann", "bo"})) }},
				{2, func() { m.withClient(random, (*client).leave) }},
				{1, func() { m.withClient(random, (*client).resync) }},
				{12, func() { m.withClient(random, func(c *client) { c.read(1 + random.IntN(3)) }) }},
			} {
				steps = append(steps, slices.Repeat([]func(){step.run}, step.weight*random.IntN(3))...)
			}
			for i := 0; i < 200 && len(steps) > 0; i++ {
				pick(random, steps)()
				m.afterStep()
			}
			m.requireConvergence()
		})
	})
}

func pick[T any](random *rand.Rand, values []T) T { return values[random.IntN(len(values))] }

// stream is a row of the model's store. Its frame's payload is an index into model.frames.
type stream struct {
	epoch  uint64
	frame  backlog.Frame
	closed bool
}

type frameRecord struct {
	scope string
	step  int // at which it was committed
	lost  bool
}

// model is a store, its bus and the clients of a StoreFeed. It runs in a synctest bubble.
type model struct {
	t    *testing.T
	feed *StoreFeed

	mu        sync.Mutex // guards the store and its reads
	streams   map[string]stream
	origin    uint64
	age       time.Duration
	noBacklog bool
	// If gated is true, each read waits in reads, before and after its snapshot.
	gated     bool
	reads     []chan error
	readCount int

	// undo has the streams before each commit. queue has the undelivered events of the bus.
	undo   []map[string]stream
	queue  []func()
	frames []frameRecord
	// history has the frames that a new subscription would replay last, after each step.
	history []map[string]int
	// unannounced is true if only a periodic check may find a change.
	unannounced bool
	session     uint64
	clients     []*client
}

func newModel(t *testing.T, cfg StoreConfig) *model {
	m := &model{t: t, streams: map[string]stream{}, origin: 1, session: 1, history: []map[string]int{{}}}
	m.feed = NewStoreFeed(m, func(head *backlog.Head) []byte { return fmt.Appendf(nil, "%s=%s", head.Scope, head.Frame.Payload) }, cfg)
	m.feed.OnListen(backlog.ListenSession{ID: 1, Origin: 1})
	t.Cleanup(func() {
		for len(m.clients) > 0 {
			m.clients[0].leave()
		}
		m.feed.Wait()
		require.Zero(t, m.feed.Stats())
		require.Empty(t, m.feed.accounts)
		require.Zero(t, m.feed.lengths)
	})
	return m
}

func (m *model) commit(scope string, kind backlog.AnnouncementKind, change func(*stream)) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.gated {
		m.undo = append(m.undo, maps.Clone(m.streams))
	}
	s := m.streams[scope]
	change(&s)
	m.streams[scope] = s
	a := backlog.Announcement{Kind: kind, Stream: backlog.StreamName{Channel: "c", Scope: scope}, StreamEpoch: s.epoch, Frame: s.frame}
	if kind != backlog.AnnounceFrame {
		a.Frame = backlog.Frame{Position: s.frame.Position}
	}
	m.queue = append(m.queue, func() {
		if m.feed.IsResident(a.Stream) {
			m.feed.Announce([]backlog.Announcement{a})
		}
	})
}

func (m *model) publish(scope string, kind backlog.AnnouncementKind) {
	m.commit(scope, kind, func(s *stream) {
		if s.epoch == 0 || s.closed {
			*s = stream{epoch: rand.Uint64() | 1<<62}
		}
		position := backlog.Position{Epoch: s.epoch ^ m.origin, Sequence: s.frame.Position.Sequence + 1}
		s.frame = backlog.Frame{Position: position, Created: time.Now(), Payload: fmt.Append(nil, len(m.frames), strings.Repeat(" ", len(m.frames)%20))}
		m.frames = append(m.frames, frameRecord{scope: scope, step: len(m.history)})
	})
}

func (m *model) close(scope string) {
	if s := m.streams[scope]; s.epoch != 0 && !s.closed {
		m.commit(scope, backlog.AnnounceClosed, func(s *stream) { s.closed = true })
	}
}

func (m *model) expire(scope string) {
	m.mu.Lock()
	defer m.mu.Unlock()
	delete(m.streams, scope)
	m.unannounced = true
}

func (m *model) setPolicy(age time.Duration, noBacklog bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.age, m.noBacklog = age, noBacklog
	m.unannounced = m.unannounced || age > 0
	m.queue = append(m.queue, m.feed.Resync)
}

func (m *model) deliver(n int) {
	for ; n > 0 && len(m.queue) > 0; n-- {
		event := m.queue[0]
		m.queue = m.queue[1:]
		event()
	}
}

// loseAnnouncement commits a frame whose announcement is lost, which the bus may notice.
func (m *model) loseAnnouncement(noticed bool) {
	m.publish("a/1", backlog.AnnounceFrame)
	if m.queue = m.queue[:len(m.queue)-1]; noticed {
		m.queue = append(m.queue, m.feed.OnMissed)
	} else {
		m.unannounced = true
	}
}

// reconnect ends the listen session after delivering some events. If lost is positive, it also fails
// over to a database without that many commits.
func (m *model) reconnect(delivered, lost int) {
	m.deliver(delivered)
	m.mu.Lock()
	defer m.mu.Unlock()
	if lost = min(lost, len(m.undo)); lost > 0 {
		m.origin++
		m.streams, m.undo = m.undo[len(m.undo)-lost], m.undo[:len(m.undo)-lost]
		for i := range m.frames {
			m.frames[i].lost = m.frames[i].lost || m.streams[m.frames[i].scope].epoch == 0 || i > frameIndex(m.streams[m.frames[i].scope].frame.Payload)
		}
	}
	m.session++
	session := backlog.ListenSession{ID: m.session, Origin: m.origin}
	m.queue = []func(){func() { m.feed.OnDisconnect(nil) }, func() { m.feed.OnListen(session) }}
}

func frameIndex[T string | []byte](payload T) (index int) {
	if _, err := fmt.Sscan(string(payload), &index); err != nil {
		return -1
	}
	return index
}

func (m *model) sleep(d time.Duration) {
	for ; d > 0; d -= time.Second { // so that the history shows when a frame has become too old
		time.Sleep(min(d, time.Second))
		m.afterStep()
	}
}

func (m *model) headLocked(scope string) backlog.Head {
	s := m.streams[scope]
	if s.closed || m.noBacklog || m.age > 0 && time.Since(s.frame.Created) > m.age {
		s.frame = backlog.Frame{}
	}
	return backlog.Head{Scope: scope, StreamEpoch: s.epoch, Frame: s.frame}
}

func (m *model) ReadHeads(ctx context.Context, origin uint64, request backlog.HeadsRequest) (page backlog.HeadsPage, err error) {
	if err := m.awaitGate(ctx); err != nil {
		return page, err
	}
	m.mu.Lock()
	m.readCount++
	if m.age > 0 {
		page.NotBefore = time.Now().Add(-m.age)
	}
	for _, scope := range slices.Sorted(maps.Keys(m.streams)) {
		if !page.IsFull(&request) && slices.ContainsFunc(request.Scopes, func(r backlog.NameRange) bool { return r.First <= scope && scope <= r.Last }) {
			head := m.headLocked(scope)
			if s := m.streams[scope]; request.MaxBytes == 0 && !s.closed && !m.noBacklog {
				head.Frame = backlog.Frame{Position: s.frame.Position}
			}
			page.Heads = append(page.Heads, head)
		}
	}
	if origin != m.origin {
		err = backlog.ErrOriginMismatch
	}
	m.mu.Unlock()
	return page, errors.Join(err, m.awaitGate(ctx))
}

func (m *model) awaitGate(ctx context.Context) error {
	m.mu.Lock()
	gate := make(chan error, 1)
	if m.gated {
		m.reads = append(m.reads, gate)
	} else {
		gate <- nil
	}
	m.mu.Unlock()
	select {
	case err := <-gate:
		return err
	case <-ctx.Done():
		return ctx.Err()
	}
}

func (m *model) advanceRead(choice int, fail bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if len(m.reads) > 0 {
		i := choice % len(m.reads)
		m.reads[i] <- map[bool]error{true: backlog.ErrUnavailable}[fail]
		m.reads = slices.Delete(m.reads, i, i+1)
	}
}

func (m *model) afterStep() {
	synctest.Wait()
	visible := map[string]int{}
	m.mu.Lock()
	for scope := range m.streams {
		if head := m.headLocked(scope); head.Frame.Payload != nil {
			visible[scope] = frameIndex(head.Frame.Payload)
		}
	}
	m.mu.Unlock()
	m.history = append(m.history, visible)
	m.checkInvariants()
}

// checkInvariants recomputes the counts of the Set and its copies.
func (m *model) checkInvariants() {
	s := m.feed.Set
	s.mu.Lock()
	defer s.mu.Unlock()
	var total int64
	paid, watchers := map[*account]int64{}, 0
	for _, c := range s.copies {
		c.mu.Lock()
		var streams, frameBytes, bytes, listed int
		for slot, n := range c.slots {
			if n == nil {
				continue
			}
			holders := 0
			for _, w := range c.watchers {
				if w.held.has(slot) {
					holders++
				}
			}
			m.check(n.holders == holders && (holders > 0 || !n.removed) && c.nodes[n.Scope] == n, "node %+v has %d holders", n, holders)
			if bytes += nodeBytes + len(n.Scope) + cap(n.Encoded); !n.removed {
				streams, frameBytes = streams+1, frameBytes+len(n.Encoded)
			}
		}
		for n := c.newest; n != nil; n = n.older {
			listed++
			m.check(n.older == nil || n.older.version < n.version && n.older.newer == n, "list is out of order")
		}
		m.check(streams == c.streams && frameBytes == c.frameBytes && bytes == c.bytes, "sizes of %s", c.prefix)
		m.check(listed == len(c.nodes) && listed+len(c.free) == len(c.slots), "nodes of %s", c.prefix)
		m.check(c.identities[c.payer.identity] > 0 && c.charged >= c.chargeLocked(), "charge of %s", c.prefix)
		total, watchers = total+c.charged, watchers+len(c.watchers)
		paid[c.payer] += c.charged
		c.mu.Unlock()
	}
	for a, bytes := range paid {
		m.check(a.bytes == bytes && (a.identity == "" || bytes <= s.cfg.MaxBytes/2), "account of %q", a.identity)
	}
	m.check(total == s.bytes && total <= s.cfg.MaxBytes && len(paid) == len(s.accounts) && int64(watchers) == s.watchers.Load(), "totals")
}

func (m *model) check(ok bool, format string, args ...any) {
	if !ok {
		m.t.Helper()
		m.t.Errorf(format, args...)
	}
}

// settle lets the bus, the reads and the clients finish their work, for the given time.
func (m *model) settle(d time.Duration) {
	m.mu.Lock()
	m.gated = false
	m.mu.Unlock()
	for len(m.reads) > 0 {
		m.advanceRead(0, false)
	}
	m.deliver(len(m.queue))
	m.afterStep()
	m.sleep(d)
	for range 2 { // a client's last reads can end the pause of a round
		for _, c := range slices.Clone(m.clients) {
			for c.woken.Load() && c.watcher != nil {
				c.read(2)
			}
		}
		m.sleep(maxPause)
	}
}

func (m *model) requireConvergence() {
	if m.unannounced {
		m.settle(40 * time.Second) // the age limit, and then the 30 s that a removal may take
	} else {
		m.settle(4 * retryDelay)
	}
	for _, c := range m.clients {
		want := maps.Clone(m.history[len(m.history)-1])
		maps.DeleteFunc(want, func(scope string, _ int) bool { return !strings.HasPrefix(scope, c.prefix) })
		require.Equal(m.t, want, c.frames, "prefix %q", c.prefix)
		require.True(m.t, c.live && c.since < 0, "prefix %q is not current", c.prefix)
		require.LessOrEqual(m.t, len(want), m.feed.cfg.maxStreams)
	}
}

// client reads only after it has been woken, and checks what it gets.
type client struct {
	m       *model
	watcher *Watcher
	prefix  string
	woken   atomic.Bool
	// frames is the client's map, and newest also has the frames that were removed from it.
	frames, newest map[string]int
	// since is the step that the next Synced must reflect, or -1.
	arrived, since int
	live           bool
	err            error
}

func (m *model) watch(prefix, identity string) *client {
	c := &client{m: m, prefix: prefix, frames: map[string]int{}, newest: map[string]int{}, arrived: len(m.history) - 1, since: len(m.history) - 1}
	c.watcher = m.feed.Watch(backlog.Prefix{Channel: "c", ScopePrefix: prefix}, identity, func() { c.woken.Store(true) })
	c.woken.Store(true)
	m.clients = append(m.clients, c)
	return c
}

func (m *model) withClient(random *rand.Rand, do func(*client)) {
	if len(m.clients) > 0 {
		do(pick(random, m.clients))
	}
}

func (c *client) leave() {
	c.watcher.Close()
	c.watcher = nil
	c.m.clients = slices.DeleteFunc(c.m.clients, func(other *client) bool { return other == c })
}

func (c *client) resync() {
	if c.since < 0 {
		c.since = len(c.m.history) - 1
		c.watcher.Resync()
	}
}

func (c *client) read(limit int) {
	if !c.woken.Swap(false) {
		return
	}
	var changes []string
	notice, err := c.watcher.Next(false, func(change []byte) bool {
		if len(changes) == limit {
			return false
		}
		changes = append(changes, string(change))
		return true
	})
	if c.err = err; err != nil {
		_, lacksMemory := errors.AsType[*MemoryError](err)
		failedToStart := errors.Is(err, backlog.ErrUnavailable) || errors.Is(err, backlog.ErrOriginMismatch)
		limited := c.m.feed.cfg.maxStreams < MaxStreams || c.m.feed.cfg.maxFrameBytes < MaxFrameBytes || len(c.m.streams) > MaxStreams
		require.True(c.m.t, lacksMemory || errors.Is(err, ErrTooLarge) && limited || failedToStart && c.since == c.arrived, "%v", err)
		c.leave()
		return
	}
	for _, change := range changes {
		scope, payload, _ := strings.Cut(change, "=")
		c.apply(scope, frameIndex(payload))
	}
	switch notice {
	case Synced:
		require.GreaterOrEqual(c.m.t, c.since, 0, "unexpected Synced")
		for scope := range c.m.streams {
			if frame, held := c.frames[scope]; held {
				require.True(c.m.t, c.m.wasCurrent(scope, frame, c.since), "set has the old frame %d of %q", frame, scope)
			} else if strings.HasPrefix(scope, c.prefix) {
				require.True(c.m.t, c.m.wasCurrent(scope, -1, c.since), "set lacks %q", scope)
			}
		}
		c.live, c.since = c.live || c.since == c.arrived, -1
	case Interrupted, Resumed:
		require.Equal(c.m.t, notice == Interrupted, c.live)
		c.live = notice == Resumed
	}
	if len(changes) > 0 || notice != NoNotice {
		c.woken.Store(true)
	}
}

func (c *client) apply(scope string, frame int) {
	m := c.m
	held, isHeld := c.frames[scope]
	require.True(m.t, strings.HasPrefix(scope, c.prefix))
	if frame < 0 {
		require.True(m.t, isHeld, "removal of the unknown %q", scope)
		require.True(m.t, m.wasCurrent(scope, -1, m.frames[held].step), "%q was removed, although it has always had a frame", scope)
		delete(c.frames, scope)
		return
	}
	require.True(m.t, m.wasCurrent(scope, frame, c.arrived), "frame %d of %q was gone before the client arrived", frame, scope)
	if newest, ok := c.newest[scope]; ok && !m.frames[newest].lost {
		require.GreaterOrEqual(m.t, frame, newest, "%q went backwards", scope)
	}
	c.frames[scope], c.newest[scope] = frame, frame
}

// wasCurrent reports whether a frame, or none if it is -1, was a stream's newest at or after a step.
func (m *model) wasCurrent(scope string, frame, step int) bool {
	return frame >= 0 && m.frames[frame].step > step || slices.ContainsFunc(m.history[step:], func(visible map[string]int) bool {
		current, ok := visible[scope]
		return ok && current == frame || !ok && frame < 0
	})
}
