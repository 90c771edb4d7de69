package hub

import (
	"container/list"
	"errors"
	"fmt"
	"math/rand/v2"
	"runtime/debug"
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

// TestPressure interleaves single steps under tiny memory limits: one commit, one announcement, half
// of a store read, or one read by a subscriber. The lifecycle tests' oracle checks every delivery.
// The hub's own structures are checked after every step, because a corrupt window or count may need
// many more steps to reach a subscriber.
func TestPressure(t *testing.T) {
	t.Parallel()
	testenv.RunSeeds(t, 5000, 50_000, func(t *testing.T, random *rand.Rand) {
		withHub(t, tinyConfig(random), func(t *testing.T, fx *fixture) {
			(&pressureRun{fixture: fx, random: random}).run(pick(random, 40, 100, 300))
		})
	})
}

// tinyConfig returns a configuration in which a few frames reach some of the limits.
func tinyConfig(random *rand.Rand) Config {
	return Config{
		TailFrames:     pick(random, 2, 4, 8, 32),
		TailBytes:      pick(random, 1000, 3000, 1<<20),
		MaxTailBytes:   pick[int64](random, 2000, 1<<20),
		PageFrames:     pick(random, 1, 3, 8),
		PageBytes:      pick(random, 300, 3000),
		MaxPageBytes:   pick(random, 500, 5000, 1<<20),
		PageReaders:    pick(random, 1, 3),
		BatchStreams:   pick(random, 1, 100),
		BatchBytes:     pick(random, 1000, 1<<20, 1<<20),
		maxDirectWakes: pick(random, -1, 2, 100),
		StatusNotices:  pick(random, false, true),
		PollOnly:       random.IntN(10) == 0,
		Linger:         pick(random, time.Millisecond, 10*time.Second),
		ResyncInterval: pick(random, 2*time.Second, 30*time.Second),
		ListenTimeout:  pick(random, 5*time.Second, time.Hour),
		ReadTimeout:    pick(random, 5*time.Second, time.Hour),
	}
}

// pick returns one of the values. Repeat a value to make it more likely.
func pick[T any](random *rand.Rand, values ...T) T { return values[random.IntN(len(values))] }

type pressureRun struct {
	*fixture
	random  *rand.Rand
	streams []*history
	clients []*pressureClient
	steps   []string

	mu sync.Mutex
	// gates holds the store reads that wait to run or to return, unless free is set.
	gates []chan struct{}
	free  bool
}

type pressureClient struct {
	*oracle
	sub *Subscription
	// ready is true if the server would read the subscription now, and noCredit if it waits for credit.
	ready           atomic.Bool
	noCredit, ended bool
	// notListening is from the latest Status.
	notListening  bool
	toldOfPolling bool
	// resume is the token as the client would save it.
	resume backlog.Position
}

func (r *pressureRun) run(length int) {
	r.store.beforeRead, r.store.afterRead, r.free = r.awaitGate, r.awaitGate, true
	r.store.backlogLimit = backlog.MaxPositionValue
	r.store.slowDisk.Store(pick(r.random, false, false, false, true))
	defer r.openGates() // a blocked read would keep the hub from stopping
	defer func() {
		if p := recover(); p != nil {
			r.check(fmt.Errorf("panic: %v\n%s", p, debug.Stack()))
		}
	}()
	// A calm run has one healthy stream. Faults and closes keep resetting the windows and pages, and
	// would hide the bugs that need many steps on the same ones.
	calm := pick(r.random, false, true)
	r.createStreams(calm)
	r.free = false
	r.bus.pause()
	steps := r.chooseSteps(calm)
	for range length {
		pick(r.random, steps...)()
		r.settle()
	}
	r.finish()
}

// createStreams gives each stream a short history, written as a lifecycle script, and usually a
// live subscriber.
func (r *pressureRun) createStreams(calm bool) {
	streams, setups := 1, []string{"EPP", "EPPPPP", "EPPPPPPPP"}
	if !calm {
		streams, setups = pick(r.random, 1, 1, 2, 4), append(setups, "", "E", "PP", "PPPPP", "PPC")
	}
	for i := range streams {
		s := newHistory(r.store)
		s.name, s.hadSlowRead, s.hadOutage = streamName(i), true, r.hub.cfg.PollOnly
		r.streams = append(r.streams, s)
		for _, change := range pick(r.random, setups...) {
			r.commit(s, change)
		}
		if calm || r.random.IntN(4) > 0 {
			r.join(s, Live())
		}
	}
	r.readAll()
}

// chooseSteps returns the steps of this run. Each occurs as often as its weight.
func (r *pressureRun) chooseSteps(calm bool) (steps []func()) {
	// add gives a step one of the weights, so each run has its own mix of steps, and lacks some of them.
	add := func(name string, step func(s *history), weights ...int) {
		for range pick(r.random, weights...) {
			steps = append(steps, func() {
				r.steps = append(r.steps, name)
				step(pick(r.random, r.streams...))
			})
		}
	}
	add("publish", func(s *history) { r.commit(s, 'P') }, 4, 12)
	add("burst", func(s *history) {
		for range 2 + r.random.IntN(8) {
			r.commit(s, 'P')
		}
	}, 0, 4)
	add("ephemeral", func(s *history) { r.commit(s, 'E') }, 0, 0, 2, 12)
	add("announce", func(*history) { r.bus.deliverQueued(min(len(r.bus.queued), pick(r.random, 1, 2, 100))) }, 2, 4, 16)
	add("store", func(*history) { r.openGate() }, 8, 30)
	add("read", func(*history) { r.withClient(func(c *pressureClient) { r.read(c, false) }) }, 8, 30)
	add("read all", func(*history) { r.readAll() }, 0, 8)
	add("no credit", func(*history) { r.withClient(func(c *pressureClient) { r.read(c, true) }) }, 0, 4)
	add("join", func(s *history) { r.join(s, Live()) }, 2)
	add("replay", r.replay, 0, 4, 8)
	add("leave", func(*history) { r.withClient(r.leave) }, 0, 1, 4)
	add("refresh", func(*history) { r.hub.refreshAll() }, 0, 4, 8)
	add("evict", func(s *history) { // as for the memory of other streams
		if s := r.hub.lookupStream(s.name); s != nil {
			s.evictAllFrames()
		}
	}, 0, 4)
	add("sweep", r.sweep, 0, 2, 12)
	calmSteps := len(steps)
	add("close", func(s *history) { r.commit(s, 'C') }, 0, 0, 1, 3)
	add("seal", func(s *history) { r.commit(s, 'S') }, 0, 0, 0, 1)
	add("expire", func(s *history) { r.commit(s, 'X') }, 0, 0, 0, 1)
	add("trim all", func(s *history) { r.commit(s, 'T') }, 0, 0, 0, 1)
	add("trim", r.trim, 0, 0, 0, 1)
	add("delete", r.deleteRow, 0, 0, 2)
	add("miss", func(*history) {
		r.markOutage()
		r.bus.queued = r.bus.queued[min(len(r.bus.queued), 2):]
		r.bus.reportMissed()
	}, 0, 0, 0, 1)
	add("sleep", func(*history) { r.sleep(pick(r.random, 600*time.Millisecond, 6*time.Second)) }, 0, 1, 2)
	add("read error", func(*history) {
		r.store.setReadError(backlog.ErrUnavailable)
		r.openGate()
		synctest.Wait()
		r.store.setReadError(nil)
		r.sleep(100 * time.Millisecond)
	}, 0, 0, 1)
	add("disconnect", func(*history) { r.disconnect() }, 0, 0, 1)
	add("failover", func(s *history) {
		r.disconnect()
		r.store.restart()
		for range r.random.IntN(4) {
			r.commit(s, 'F')
		}
		if r.random.IntN(3) > 0 {
			r.listen()
		}
	}, 0, 1)
	add("listen", func(*history) { r.listen() }, 4)
	if calm {
		return steps[:calmSteps]
	}
	return steps
}

// finish lets every subscriber catch up without another publish, and then requires an empty hub.
func (r *pressureRun) finish() {
	r.steps = append(r.steps, "finish")
	r.listen()
	r.bus.resume()
	r.openGates()
	for _, c := range slices.Clone(r.clients) { // every saved token must be usable
		if len(c.received) > 0 {
			r.subscribe(c.history, After(c.resume))
		}
	}
	for range 7 { // only the periodic check finds an expiry, and it can take two intervals
		r.readAll()
		time.Sleep(10 * time.Second)
	}
	r.readAll()
	for _, c := range slices.Clone(r.clients) {
		if !c.ended {
			c.excusePolling()
			r.checkClient(c, c.checkCurrent())
		}
		r.leave(c)
	}
	time.Sleep(time.Minute)
	r.settle()
	stats := r.hub.Stats()
	require.Zero(r.t, [4]int64{int64(stats.Streams), int64(stats.Subscribers), stats.TailBytes, stats.PageBytes})
	require.Empty(r.t, r.hub.pageQueue.queued)
}

func (r *pressureRun) awaitGate(string) {
	gate := make(chan struct{})
	r.mu.Lock()
	if r.free {
		close(gate)
	} else {
		r.gates = append(r.gates, gate)
	}
	r.mu.Unlock()
	<-gate
}

func (r *pressureRun) openGate() {
	r.mu.Lock()
	defer r.mu.Unlock()
	if len(r.gates) > 0 {
		i := r.random.IntN(len(r.gates))
		close(r.gates[i])
		r.gates = slices.Delete(r.gates, i, i+1)
	}
}

func (r *pressureRun) openGates() {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, gate := range r.gates {
		close(gate)
	}
	r.gates, r.free = nil, true
}

// commit applies one of a script's changes, if it has an effect.
func (r *pressureRun) commit(s *history, change rune) {
	if !s.allows(change) {
		return
	}
	s.padding = strings.Repeat("x", pick(r.random, 0, 0, 0, 200, 900)) + " "
	r.bus.commit(func() []backlog.Announcement {
		announcements := s.apply(change)
		switch {
		case r.hub.cfg.PollOnly:
			return nil
		case change == 'P' && len(s.padding) > 500:
			announcements[0] = toPointerAnnouncement(announcements[0])
		}
		return announcements
	})
	for _, c := range r.clients {
		c.allowCurrentStart()
	}
}

// sweep evicts unused frames. The oracle would not notice the loss of a needed one, because pages supply it.
func (r *pressureRun) sweep(h *history) {
	s := r.hub.lookupStream(h.name)
	if s == nil || s.current == nil {
		return
	}
	t, base := s.current, s.current.base.Sequence
	s.evictUnusedFrames()
	for _, c := range r.clients {
		needed := base
		switch sub := c.sub; {
		case sub.stream != s || sub.tail == nil:
			continue
		case sub.pendingGap != nil && sub.pendingGap.tail == t:
			needed = max(base, sub.pendingGap.after.Sequence)
		case sub.tail == t:
			needed = max(base, sub.cursor.Sequence)
		}
		if t.base.Sequence > needed {
			r.checkClient(c, fmt.Errorf("frame %d was evicted as unused", needed+1))
		}
	}
}

func (r *pressureRun) trim(s *history) {
	r.store.trim(s.name, r.random.IntN(10))
	state := s.state()
	for i, e := range s.events {
		if e.kind == 'P' && e.streamEpoch == state.StreamEpoch && e.token.Sequence <= state.Floor {
			s.events[i].trimmed, s.backups = true, nil
		}
	}
}

// deleteRow spares the first row of each origin. Without that row, the store cannot tell which
// positions in the hole were valid.
func (r *pressureRun) deleteRow(s *history) {
	i := len(s.events) - 1 - r.random.IntN(min(len(s.events), 12))
	if e := &s.events[i]; e.kind == 'P' && !e.lost && !e.trimmed && e.streamEpoch == s.state().StreamEpoch &&
		s.events[s.newestBefore(i, "OP")].token.Epoch == e.token.Epoch {
		r.store.deleteRows(s.name, e.token.Sequence, e.token.Sequence)
		e.deleted, s.backups = true, nil
	}
}

// markOutage records that announcements may have been lost or overdue.
func (r *pressureRun) markOutage() {
	for _, s := range r.streams {
		s.hadOutage = true
	}
}

func (r *pressureRun) sleep(d time.Duration) {
	if len(r.bus.queued) > 0 {
		r.markOutage()
	}
	time.Sleep(d)
}

func (r *pressureRun) disconnect() {
	if r.markOutage(); r.bus.Current().ID != 0 {
		r.bus.disconnect()
	}
}

func (r *pressureRun) listen() {
	if r.bus.Current().ID == 0 {
		r.bus.listen()
	}
}

func (r *pressureRun) replay(s *history) {
	start := pick(r.random, Oldest(), Last(1+r.random.Uint64N(4)), Last(1+r.random.Uint64N(12)), Last(1+r.random.Uint64N(40)))
	switch e := pick(r.random, s.events...); r.random.IntN(4) {
	case 0:
		if e.hasToken() {
			start = After(e.token)
		}
	case 1:
		r.withClient(func(other *pressureClient) {
			if len(other.received) > 0 {
				s, start = other.history, After(other.resume)
			}
		})
	}
	r.join(s, start)
}

func (r *pressureRun) join(s *history, start Start) {
	for _, c := range slices.Clone(r.clients) {
		if c.ended {
			r.leave(c)
		}
	}
	if len(r.clients) == 6 {
		r.withClient(r.leave)
	}
	r.subscribe(s, start)
}

func (r *pressureRun) subscribe(s *history, start Start) {
	c := &pressureClient{oracle: &oracle{history: s, start: start}, sub: r.hub.Subscribe(s.name, start)}
	c.start.position = c.unalias(start.position)
	c.sub.SetWake(func() { c.ready.Store(true) })
	c.ready.Store(true)
	r.t.Cleanup(c.sub.Close)
	r.clients = append(r.clients, c)
}

func (r *pressureRun) leave(c *pressureClient) {
	c.sub.Close()
	r.clients = slices.DeleteFunc(r.clients, func(other *pressureClient) bool { return other == c })
}

func (r *pressureRun) withClient(step func(*pressureClient)) {
	if len(r.clients) > 0 {
		step(pick(r.random, r.clients...))
	}
}

func (c *pressureClient) canRead() bool { return !c.ended && (c.ready.Load() || c.noCredit) }

func (r *pressureRun) readAll() {
	for r.settle(); slices.ContainsFunc(r.clients, (*pressureClient).canRead); r.settle() {
		for _, c := range r.clients {
			r.read(c, false)
		}
	}
	for _, c := range r.clients {
		if r.hub.cfg.StatusNotices && len(c.received) > 0 && !c.ended && c.notListening != (r.bus.Current().ID == 0) {
			r.checkClient(c, errors.New("a Status is overdue"))
		}
	}
}

// read reads once. Like the server, it reads again only after a wake-up or new credit.
func (r *pressureRun) read(c *pressureClient, noCredit bool) {
	if !c.canRead() {
		return
	}
	maxBytes := pick(r.random, 1, 1, 500, 1<<20)
	if c.noCredit = noCredit; noCredit {
		maxBytes = 0
	}
	c.ready.Store(false)
	d, ok, err := c.sub.tryRead(maxBytes)
	switch {
	case errors.Is(err, ErrSlowSubscriber) && c.contains(0, "E"), err != nil && len(c.received) == 0 && isStartError(err):
		c.ended = true
	case err != nil:
		r.checkClient(c, err)
	case ok:
		if !d.AtEnd {
			c.ready.Store(true)
		}
		r.checkClient(c, r.accept(c, d))
	}
}

func isStartError(err error) bool {
	return errors.Is(err, backlog.ErrUnavailable) || errors.Is(err, backlog.ErrOriginMismatch) || errors.Is(err, ErrNotListening)
}

// accept passes a delivery to the oracle, one frame at a time.
func (r *pressureRun) accept(c *pressureClient, d Delivery) error {
	// The hub reports an outage if it must evict a held ephemeral frame.
	c.hadOutage = c.hadOutage || r.hub.counters.missedEphemerals.Load() > 0
	c.excusePolling()
	c.resume = d.Resume
	d.Last, d.Resume = c.unalias(d.Last), c.unalias(d.Resume)
	switch n := d.Notice.(type) {
	case Status:
		c.notListening = !n.Listening
		return nil
	case Closed:
		c.ended = true
	case CaughtUp:
		d.Notice = CaughtUp{c.unalias(n.Position)}
	case Gap:
		if r.hub.cfg.PollOnly && n.Reason == GapEphemeralMaybeMissed {
			c.toldOfPolling = true
			return nil
		}
		n.Requested, n.ResumeAfter, n.Head = c.unalias(n.Requested), c.unalias(n.ResumeAfter), c.unalias(n.Head)
		d.Notice = n
	case nil:
		for i := range len(d.Frames) - 1 {
			part := c.received[len(c.received)-1]
			part.Frames, part.Notice = d.Frames[i:i+1], nil
			if p, err := backlog.ParsePosition(strings.Fields(string(d.Frames[i]))[0]); err == nil { // it is durable
				part.Last, part.Resume = p, p
			}
			if err := c.accept(part); err != nil {
				return err
			}
		}
		d.Frames = d.Frames[len(d.Frames)-1:]
	}
	return c.accept(d)
}

// unalias returns the position of a deleted row, to which the store gives the epoch of a neighbor.
func (c *pressureClient) unalias(p backlog.Position) backlog.Position {
	if len(c.eventsWithToken(p, "XOPC")) > 0 {
		return p
	}
	neighbor := slices.IndexFunc(c.events, func(e event) bool { return e.token.Epoch == p.Epoch })
	for _, e := range c.events {
		if e.deleted && e.token.Sequence == p.Sequence && neighbor >= 0 && e.streamEpoch == c.events[neighbor].streamEpoch {
			return e.token
		}
	}
	return p
}

// excusePolling lets one Gap stand for all ephemeral frames if the hub only polls.
func (c *pressureClient) excusePolling() {
	if c.toldOfPolling {
		c.excusedUpTo, c.reportedUpTo, c.awaitsGap = len(c.events)-1, len(c.events)-1, false
	}
}

func (r *pressureRun) checkClient(c *pressureClient, err error) {
	if err != nil {
		r.check(fmt.Errorf("%w\nstart %+v, acknowledged at event %d%s", err, c.start, c.acknowledgedAt, c.report()))
	}
}

func (r *pressureRun) check(err error) {
	if err != nil {
		r.t.Fatalf("%v\n%+v\nafter %d steps, ending with %s", err, r.hub.cfg, len(r.steps), strings.Join(r.steps[max(0, len(r.steps)-25):], ", "))
	}
}

// settle waits until the hub is idle, and then recomputes its counts.
func (r *pressureRun) settle() {
	synctest.Wait()
	var tails []*tail
	tailReaders, pageReaders, bytes := map[*tail]int{}, map[*page]int{}, 0
	for _, s := range r.hub.residentStreams() {
		s.mu.Lock()
		defer s.mu.Unlock()
		tails = append(append(tails, s.current), s.formerTails...)
		bytes += s.held.ephemeral.bytes
		if s.hasParkedReadLocked() {
			bytes += s.read.parked.bytes
		}
	}
	for _, c := range r.clients {
		c.allowCurrentStart()
		if c.sub.tail != nil && !slices.Contains(tails, c.sub.tail) {
			r.check(errors.New("a subscription reads a tail that its stream has forgotten"))
		}
		tailReaders[c.sub.tail]++
		pageReaders[c.sub.page]++
	}
	for i, t := range tails {
		if t != nil && slices.Index(tails, t) == i {
			r.check(checkTail(t, tailReaders[t], pageReaders))
			bytes += t.bytes
		}
	}
	if total := int(r.hub.tailBytes.Load()); total != bytes {
		r.check(fmt.Errorf("the hub counts %d bytes in tails, which have %d", total, bytes))
	}
	if bytes > int(r.hub.cfg.MaxTailBytes) {
		r.check(fmt.Errorf("the tails have %d bytes, which is over the limit", bytes))
	}
	r.checkPageCache(pageReaders)
}

func (r *pressureRun) checkPageCache(pageReaders map[*page]int) {
	bytes := 0
	for _, pages := range []*list.List{r.hub.pages.order, r.hub.pages.unused} {
		for e := pages.Front(); e != nil; e = e.Next() {
			p := e.Value.(*page)
			if bytes += p.bytes; p.readers != pageReaders[p] || !p.inUse() && p.expiry == nil {
				r.check(errors.New("a cached page has lost a reader, or will never be freed"))
			}
		}
	}
	if total := r.hub.pages.totalBytes(); total != bytes {
		r.check(fmt.Errorf("the hub counts %d bytes in pages, which have %d", total, bytes))
	}
}

func checkTail(t *tail, readers int, pageReaders map[*page]int) error {
	sequence, bytes := t.base.Sequence, 0
	for _, e := range t.entries {
		if sequence++; e.position.Sequence != sequence {
			return fmt.Errorf("the window has frame %d in the place of frame %d", e.position.Sequence, sequence)
		}
		bytes += e.bytes() + entryOverhead
	}
	for _, item := range t.ephemerals.list {
		if item.entry != nil {
			bytes += item.entry.bytes() + entryOverhead
		}
	}
	if sequence != t.head.Sequence || bytes != t.bytes || bytes != t.accountedBytes || readers != t.readers {
		return fmt.Errorf("a tail with %d bytes and %d readers ends at %d: %+v", bytes, readers, sequence, t)
	}
	for _, p := range t.pages {
		if p.readers != pageReaders[p] || p.done && !p.inUse() {
			return fmt.Errorf("the page after %s has %d readers: %+v", p.after, pageReaders[p], p)
		}
	}
	return nil
}
