package hub

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// modelRun is one run of a randomized test. It applies random publishes and faults while
// clients verify their deliveries. The first stream is never closed, trimmed or rolled
// back, so its clients must receive every durable frame exactly once. The run ends by
// sealing all streams, and every client must receive that seal.
type modelRun struct {
	*fixture
	random  *rand.Rand
	streams []*modelStream
	ops     []func()
	// payloadCounter numbers the payloads in publish order.
	payloadCounter atomic.Int64
	// shuffled is true if announcements may be reordered, which a real bus never does.
	// It disables the ordering checks for ephemeral frames.
	shuffled bool
	// Totals for the test log.
	slowSubscriberCount, ephemeralGapCount, ephemeralFrameCount atomic.Int64
}

type modelStream struct {
	name                        backlog.StreamName
	closes, trims, commitLosses atomic.Int64
	log                         ephemeralLog
	// sealed is true while the store would reject a publish. It has no lock, so the client
	// goroutines must not read it.
	sealed bool
	// sealPositions is the set of positions at which the stream has been sealed. It is
	// guarded by log.mu.
	sealPositions map[backlog.Position]bool
}

func (s *modelStream) wasSealedAt(p backlog.Position) bool {
	s.log.mu.Lock()
	defer s.log.mu.Unlock()
	return s.sealPositions[p]
}

func TestModel(t *testing.T) {
	t.Parallel()
	rounds := 400
	if testing.Short() {
		rounds = 150
	}
	for name, faults := range map[string]string{
		"bad announcements": "drop duplicate shuffle forge",
		"reconnects":        "disconnect restart",
		"closes":            "close disconnect shuffle",
		"seals":             "seal close drop disconnect failover",
		"trims":             "trim drop",
		"slow disk":         "slow-disk close resync",
		"lost commits":      "failover disconnect",
		"lossless bus":      "seal close trim lag resync read-error duplicate slow-disk",
		"all faults":        "drop duplicate shuffle forge disconnect restart seal close trim failover resync read-error lag slow-disk",
	} {
		for mode, maxDirectWakes := range wakeModes {
			t.Run(name+"/woken "+mode, func(t *testing.T) {
				t.Parallel()
				newModelRun(t, testenv.Seed(t), faults, maxDirectWakes).run(rounds)
			})
		}
	}
}

// TestModel reaches this case only about once in a few thousand runs. The subscriber is still
// replaying when the rest of its epoch is deleted and the stream reopens.
func TestModel_EpochDeletedDuringReplay(t *testing.T) {
	withHub(t, Config{TailFrames: 2}, func(t *testing.T, fx *fixture) {
		stream := &modelStream{name: ordersStream}
		fx.publishEphemerals(ordersStream, 0, 1)
		fx.publishDurables(ordersStream, 0, 5)
		s := fx.subscribe(ordersStream, Oldest())

		fx.bus.pause()
		fx.bus.publishByReference(ordersStream, "deleted")
		fx.store.trim(ordersStream, 0)
		stream.trims.Add(1)
		fx.bus.close(ordersStream)
		stream.closes.Add(1)
		fx.bus.publish(ordersStream, "reopened")
		fx.bus.resume()
		synctest.Wait()

		c := &modelClient{modelRun: &modelRun{fixture: fx}, stream: stream}
		for _, reason := range []GapReason{GapEphemeralMaybeMissed, GapEpochChanged} {
			require.NoError(t, c.checkNotice(s.expectGap(reason)))
		}
		expectPayloads(t, s.readDurables(1), []string{"reopened"})
	})
}

func newModelRun(t *testing.T, seed uint64, faults string, maxDirectWakes int) *modelRun {
	m := &modelRun{
		fixture: newFixture(t, Config{
			TailFrames: 12, TailBytes: 4 << 10, MaxTailBytes: 24 << 10, PageFrames: 7, MaxPageBytes: 16 << 10,
			Linger: 5 * time.Millisecond, ResyncInterval: 20 * time.Millisecond, maxDirectWakes: maxDirectWakes,
		}),
		random:   rand.New(rand.NewPCG(seed, 1)),
		shuffled: strings.Contains(faults, "shuffle"),
	}
	m.store.backlogLimit = 1 << 40
	for i := range 4 {
		m.streams = append(m.streams, &modelStream{
			name:          streamName(i),
			log:           ephemeralLog{countAtClose: map[backlog.Position]int{}},
			sealPositions: map[backlog.Position]bool{},
		})
	}
	// Make a publish eight times as likely as each fault.
	for range 8 {
		m.ops = append(m.ops, m.publishRandomFrames)
	}
	m.addFaults(faults)
	return m
}

func (m *modelRun) addFaults(names string) {
	faults := map[string]func(){
		// The callback returns the number of times to deliver an announcement.
		"drop":      func() { m.bus.setCopiesToDeliver(func() int { return m.random.IntN(2) }) },
		"duplicate": func() { m.bus.setCopiesToDeliver(func() int { return 1 + m.random.IntN(2) }) },
		"shuffle": func() {
			m.bus.pause()
			m.publishRandomFrames()
			m.publishRandomFrames()
			m.bus.resumeShuffled(m.random)
		},
		"lag": func() {
			m.bus.pause()
			m.publishRandomFrames()
			m.closeRandomStream()
			m.randomDelay()
			m.publishRandomFrames()
			m.bus.resume()
		},
		"forge":      m.announceUncommittedChange,
		"disconnect": func() { m.bus.disconnect(); m.publishRandomFrames(); m.bus.listen() },
		"restart":    func() { m.bus.disconnect(); m.store.restart(); m.publishRandomFrames(); m.bus.listen() },
		"close":      m.closeRandomStream,
		"seal":       func() { m.seal(m.randomStream(true)) },
		"trim":       m.trim,
		"slow-disk":  func() { m.store.slowDisk.Store(m.random.IntN(4) > 0) },
		"failover":   m.failover,
		"resync":     m.bus.requestRefresh, // makes the hub reread its streams from the store
		"read-error": func() { m.store.setReadError(backlog.ErrUnavailable); m.randomDelay(); m.store.setReadError(nil) },
	}
	for name := range strings.FieldsSeq(names) {
		m.ops = append(m.ops, faults[name])
	}
	m.ops = append(m.ops, func() { m.bus.setCopiesToDeliver(nil) })
}

// randomStream picks a stream at random. Faults that lose frames set excludeFirst, because
// the first stream must keep every frame.
func (m *modelRun) randomStream(excludeFirst bool) *modelStream {
	first := 0
	if excludeFirst {
		first = 1
	}
	return m.streams[first+m.random.IntN(len(m.streams)-first)]
}

func (m *modelRun) publishRandomFrames() {
	for range 1 + m.random.IntN(20) {
		s, payload := m.randomStream(false), fmt.Sprint(m.payloadCounter.Add(1))
		if s.sealed {
			continue
		}
		switch m.random.IntN(6) {
		case 0:
			m.bus.publishByReference(s.name, payload)
		case 1, 2:
			m.publishEphemeral(s, payload)
		default:
			m.bus.publish(s.name, payload)
		}
	}
}

func (m *modelRun) closeRandomStream() {
	m.closeAndRecord(m.randomStream(true))
	if m.random.IntN(2) == 0 {
		m.publishRandomFrames()
	}
}

func (m *modelRun) trim() {
	s := m.randomStream(true)
	s.trims.Add(1)
	m.store.trim(s.name, m.random.IntN(20))
}

func (m *modelRun) failover() {
	s := m.randomStream(true)
	m.bus.disconnect()
	if n := m.store.maxLosableFrames(s.name); n > 0 {
		for _, other := range m.streams[1:] {
			other.commitLosses.Add(1)
		}
		m.store.loseCommits(s.name, 1+m.random.IntN(n))
		s.sealed = false
	}
	if m.random.IntN(2) == 0 {
		m.publishRandomFrames()
	}
	m.bus.listen()
}

// announceUncommittedChange announces a frame or a stream close that was never committed.
// The hub must not deliver it.
//
// An AnnouncePointer has no payload, so the hub always checks it against the store, and any
// sequence number past the head will do. The hub trusts the other kinds of announcement if
// they have the sequence number that it expects. They therefore get a number that the
// stream never reaches.
func (m *modelRun) announceUncommittedChange() {
	s := m.randomStream(false)
	head := m.store.head(s.name)
	if head.IsZero() {
		return // the stream has no epoch yet, and no store announces a position without one
	}
	origin := m.bus.Current().Origin
	streamEpoch := head.Epoch ^ origin
	kind := backlog.AnnouncementKind(1 + m.random.IntN(3))
	sequence := head.Sequence + 1 + uint64(m.random.IntN(5))
	if kind != backlog.AnnouncePointer {
		sequence += 1 << 20
	}
	m.bus.injectAnnouncement(backlog.Announcement{
		Kind: kind, Stream: s.name, StreamEpoch: streamEpoch, Origin: origin, RowID: "forged",
		Frame: backlog.Frame{Position: backlog.Position{Epoch: streamEpoch ^ origin, Sequence: sequence}, Payload: []byte("forged")},
	})
}

func (m *modelRun) randomDelay() { time.Sleep(time.Duration(m.random.IntN(2000)) * time.Microsecond) }

func (m *modelRun) run(rounds int) {
	ctx, cancel := context.WithTimeout(context.Background(), 2*time.Minute)
	defer cancel()
	group, ctx := errgroup.WithContext(ctx)
	for i := range 16 {
		c := &modelClient{modelRun: m, stream: m.streams[i%len(m.streams)], random: rand.New(rand.NewPCG(m.random.Uint64(), uint64(i)))}
		group.Go(func() error {
			if err := c.readUntilFinalFrame(ctx); err != nil {
				return fmt.Errorf("client %d of %v at %s, %d frames, last notices %v: %w", i, c.stream.name, c.position, c.frames, c.notices, err)
			}
			return nil
		})
	}
	for range rounds {
		m.ops[m.random.IntN(len(m.ops))]()
		m.randomDelay()
	}
	m.bus.setCopiesToDeliver(nil)
	for _, s := range m.streams {
		if s.sealed {
			m.closeAndRecord(s) // allows the final publish to reopen the stream
		}
		m.bus.publish(s.name, "final")
		m.seal(s)
	}
	assert.NoError(m.t, group.Wait())
	m.t.Logf("%d ephemeral frames delivered, %d gaps in ephemeral frames, %d slow subscribers", m.ephemeralFrameCount.Load(), m.ephemeralGapCount.Load(), m.slowSubscriberCount.Load())
}

// modelClient reads a stream up to the final frame, stalling and resubscribing at
// random.
type modelClient struct {
	*modelRun
	stream   *modelStream
	random   *rand.Rand
	position backlog.Position
	frames   int
	notices  []Notice
	// awaitsEpochChange is true after a GapEphemeralMaybeMissed that no outage explains.
	awaitsEpochChange bool
}

func (c *modelClient) readUntilFinalFrame(ctx context.Context) error {
	start := After(backlog.Position{})
	for {
		sub, subscribed, err := subscribe(ctx, c.hub, c.stream.name, start)
		if errors.Is(err, backlog.ErrUnavailable) || errors.Is(err, backlog.ErrOriginMismatch) {
			continue
		}
		if err != nil {
			return err
		}
		sawFinalFrame, err := c.readSubscription(ctx, sub, subscribed)
		if errors.Is(err, ErrSlowSubscriber) {
			c.slowSubscriberCount.Add(1)
			c.position, err = sub.Position(), nil
		}
		sub.Close()
		switch {
		case errors.Is(err, io.EOF) && !sawFinalFrame:
			c.stall() // avoids a busy loop while the stream is sealed
			start = After(c.position)
			if c.random.IntN(2) == 0 {
				start, c.position = Oldest(), backlog.Position{}
			}
		case err != nil || sawFinalFrame:
			return err
		default:
			start = After(c.position)
		}
	}
}

// readSubscription calls sub.Next a random number of times and verifies each delivery. It
// stops early at the final frame.
func (c *modelClient) readSubscription(ctx context.Context, sub *Subscription, subscribed Subscribed) (sawFinalFrame bool, err error) {
	s := &subscriber{fixture: c.fixture, name: c.stream.name, sub: sub, subscribed: subscribed, position: subscribed.ResumeAfter, allowEarlyEphemeralFrames: c.shuffled || c.stream != c.streams[0]}
	tracker, order := c.stream.log.newTracker(), &orderState{lastBeforeGap: -1}
	if subscribed.Resumed && s.position.Sequence != c.position.Sequence {
		return false, fmt.Errorf("resumed after %s, asked for %s", s.position, c.position)
	}
	c.notices, c.awaitsEpochChange = nil, false
	for range c.random.IntN(60) {
		readCtx, cancel := context.WithTimeout(ctx, time.Duration(1+c.random.IntN(30))*time.Millisecond)
		framesBefore := len(s.durable)
		d, err := s.sub.Next(readCtx, 1+c.random.IntN(300))
		cancel()
		if errors.Is(err, context.DeadlineExceeded) && ctx.Err() == nil {
			continue
		}
		if errors.Is(err, ErrSlowSubscriber) && sub.Position().Sequence != s.position.Sequence {
			return false, fmt.Errorf("slow subscription ended at %s, last frame was %s", sub.Position(), s.position)
		}
		if err != nil {
			return false, err
		}
		if err := s.record(d); err != nil {
			return false, err
		}
		if err := c.checkNotice(d.Notice); err != nil {
			return false, err
		}
		if err := c.checkEphemeral(tracker, s, d.Notice); err != nil {
			return false, err
		}
		if err := c.checkOrder(order, d); err != nil {
			return false, err
		}
		c.position = d.Last
		c.frames += len(s.durable) - framesBefore
		if n := len(s.durable); n > 0 && s.durable[n-1] == "final" {
			if err := c.checkComplete(); err != nil {
				return false, err
			}
			return true, c.readToSeal(ctx, tracker, s)
		}
		if c.random.IntN(8) == 0 {
			c.stall()
		}
	}
	return false, nil
}

func (c *modelClient) stall() { time.Sleep(time.Duration(c.random.IntN(5000)) * time.Microsecond) }

// checkNotice verifies that every Gap is explained by an injected fault, and that every
// reported seal was committed. n is nil for a delivery of frames.
func (c *modelClient) checkNotice(n Notice) error {
	g, isGap := n.(Gap)
	if c.awaitsEpochChange && (!isGap || g.Reason != GapEpochChanged) {
		return fmt.Errorf("ephemeral gap without a cause, followed by %+v", n)
	}
	c.awaitsEpochChange = false
	if n == nil {
		return nil
	}
	c.notices = append(c.notices, n)
	if closed, ok := n.(Closed); ok && closed.Sealed && !c.stream.wasSealedAt(closed.Last) {
		return fmt.Errorf("the stream was never sealed at %s", closed.Last)
	}
	if !isGap {
		return nil
	}
	if g.Reason == GapEphemeralMaybeMissed && (c.bus.hadOutage() || c.hub.Stats().Missed > 0) {
		c.ephemeralGapCount.Add(1)
		return nil
	}
	if g.Reason == GapEphemeralMaybeMissed {
		c.awaitsEpochChange = true // a move to another epoch can skip ephemeral frames
		return nil
	}
	closed, trimmed, lost := c.stream.closes.Load() > 0, c.stream.trims.Load() > 0, c.stream.commitLosses.Load() > 0
	if (g.Reason == GapTrimmed && trimmed) || (g.Reason == GapEpochChanged && (closed || lost)) || (g.Reason == GapAhead && (lost || closed)) {
		return nil
	}
	return fmt.Errorf("gap without a cause: %+v (%s)", g, g.Reason)
}

// checkComplete verifies that a client of the first stream received every frame.
func (c *modelClient) checkComplete() error {
	if c.stream != c.streams[0] {
		return nil
	}
	if head := c.store.head(c.stream.name); head != c.position || uint64(c.frames) != head.Sequence {
		return fmt.Errorf("received %d frames, but the head is %s", c.frames, head)
	}
	return nil
}

// ephemeralLog records a stream's ephemeral frames in commit order.
type ephemeralLog struct {
	mu       sync.Mutex
	payloads []string
	// countAtClose records len(payloads) each time the stream is closed or sealed, keyed by
	// the stream's final position.
	countAtClose map[backlog.Position]int
}

func (m *modelRun) publishEphemeral(s *modelStream, payload string) {
	m.bus.commit(func() []backlog.Announcement {
		s.log.mu.Lock()
		defer s.log.mu.Unlock()
		s.log.payloads = append(s.log.payloads, payload)
		return []backlog.Announcement{m.store.publishEphemeral(s.name, payload)}
	})
}

func (m *modelRun) seal(s *modelStream) {
	s.sealed = true
	m.bus.commit(func() []backlog.Announcement {
		s.log.mu.Lock()
		defer s.log.mu.Unlock()
		a := m.store.seal(s.name)
		s.sealPositions[a.Frame.Position] = true
		s.log.countAtClose[a.Frame.Position] = len(s.log.payloads)
		return []backlog.Announcement{a}
	})
}

func (m *modelRun) closeAndRecord(s *modelStream) {
	s.closes.Add(1)
	s.sealed = false
	m.bus.commit(func() []backlog.Announcement {
		s.log.mu.Lock()
		defer s.log.mu.Unlock()
		a, ok := m.store.close(s.name)
		if !ok {
			return nil
		}
		s.log.countAtClose[a.Frame.Position] = len(s.log.payloads)
		return []backlog.Announcement{a}
	})
}

// ephemeralTracker tracks one subscription's progress through an ephemeralLog.
type ephemeralTracker struct {
	log *ephemeralLog
	// next is the index of the next expected frame.
	next int
	// start is the log's length when the subscription started. The subscription may or may
	// not receive earlier frames, which can race with Subscribe.
	start int
	// gapReported is true from a Gap until the next ephemeral frame. Frames may be missing
	// only during that time.
	gapReported bool
	received    map[int]bool
	checked     int // number of the subscriber's ephemeral frames already checked
}

// newTracker returns a tracker for a subscription that has just started.
func (l *ephemeralLog) newTracker() *ephemeralTracker {
	l.mu.Lock()
	defer l.mu.Unlock()
	return &ephemeralTracker{log: l, next: len(l.payloads), start: len(l.payloads), received: make(map[int]bool)}
}

// checkEphemeral verifies that ephemeral frames arrive once, in commit order and before
// Closed, and that none is skipped without a Gap.
func (c *modelClient) checkEphemeral(tracker *ephemeralTracker, s *subscriber, notice Notice) error {
	tracker.log.mu.Lock()
	defer tracker.log.mu.Unlock()
	for _, payload := range s.ephemeral[tracker.checked:] {
		c.ephemeralFrameCount.Add(1)
		if err := tracker.record(payload, c.shuffled); err != nil {
			return err
		}
	}
	tracker.checked = len(s.ephemeral)
	switch n := notice.(type) {
	case Gap:
		tracker.gapReported = true
	case Closed:
		if end := tracker.log.countAtClose[n.Last]; end > tracker.next && !tracker.gapReported && !c.shuffled {
			return fmt.Errorf("closed after %d of %d ephemeral frames", tracker.next, end)
		}
	}
	return nil
}

// readToSeal reads past the final frame and verifies that the subscription ends with a seal.
func (c *modelClient) readToSeal(ctx context.Context, tracker *ephemeralTracker, s *subscriber) error {
	for {
		d, err := s.next(ctx)
		if err != nil {
			return fmt.Errorf("no seal after the final frame: %w", err)
		}
		if err := c.checkEphemeral(tracker, s, d.Notice); err != nil {
			return err
		}
		if d.Notice == (Closed{Last: c.position, Sealed: true}) {
			return nil
		}
	}
}

func (tracker *ephemeralTracker) record(payload string, shuffled bool) error {
	i, found := slices.BinarySearchFunc(tracker.log.payloads, payload, func(a, b string) int { return payloadNumber(a) - payloadNumber(b) })
	switch {
	case !found:
		return fmt.Errorf("ephemeral frame %q was never published", payload)
	case tracker.received[i]:
		return fmt.Errorf("duplicate ephemeral frame %q", payload)
	}
	tracker.received[i] = true
	switch {
	case shuffled:
		return nil
	case i < tracker.next && i >= tracker.start:
		return fmt.Errorf("ephemeral frame %q (index %d) arrived after index %d", payload, i, tracker.next-1)
	case i < tracker.next:
		return nil
	case i > tracker.next && !tracker.gapReported:
		return fmt.Errorf("ephemeral frame %q (index %d) skipped index %d without a Gap", payload, i, tracker.next)
	}
	tracker.next, tracker.gapReported = i+1, false
	return nil
}

func payloadNumber(payload string) int {
	n, err := strconv.Atoi(payload)
	if err != nil {
		panic(err)
	}
	return n
}

// orderState is the state of checkOrder. Payloads are numbered in publish order.
type orderState struct {
	// latest is the number of the newest payload received.
	latest int
	// lastBeforeGap is the value of payloadCounter when the last Gap arrived. Payloads up to
	// this number may arrive out of order. It is -1 before the first Gap, and is reset to -1
	// when a newer payload arrives.
	lastBeforeGap int
}

// checkOrder verifies that durable and ephemeral frames arrive in publish order. It skips
// frames that were published before a Gap. It also skips streams that lost commits, because
// they reuse sequence numbers. The hub orders an ephemeral frame by the sequence number of
// the preceding durable frame, so a reused number can place it after a newer frame.
func (c *modelClient) checkOrder(order *orderState, d Delivery) error {
	if _, ok := d.Notice.(Gap); ok {
		order.lastBeforeGap, order.latest = int(c.payloadCounter.Load()), 0
	}
	for _, frame := range d.Frames {
		words := strings.Fields(string(frame))
		payload := words[len(words)-1]
		if payload == "final" {
			continue
		}
		n := payloadNumber(payload)
		switch {
		case order.lastBeforeGap >= 0 && n <= order.lastBeforeGap:
			continue
		case n < order.latest && !c.shuffled && c.stream.commitLosses.Load() == 0:
			return fmt.Errorf("frame %d arrived after frame %d", n, order.latest)
		}
		order.lastBeforeGap, order.latest = -1, n
	}
	return nil
}
