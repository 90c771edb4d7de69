package hub

import (
	"context"
	"fmt"
	"io"
	"log/slog"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// fixture is a running hub with a fake store and bus.
type fixture struct {
	t     testing.TB
	store *fakeStore
	bus   *fakeBus
	hub   *Hub
}

// maxDeliveryBytes is the size limit that tests normally pass to Next and TryNext.
const maxDeliveryBytes = 64 << 10

// ephemeralPrefix marks an ephemeral frame in the output of encodeForTest.
const ephemeralPrefix = "ephemeral "

func encodeForTest(f backlog.Frame) []byte {
	if f.Ephemeral {
		return fmt.Appendf(nil, "%s%s %s", ephemeralPrefix, f.Position, f.Payload)
	}
	return fmt.Appendf(nil, "%s %s", f.Position, f.Payload)
}

// newFixture starts a connected hub and stops it at cleanup.
func newFixture(t testing.TB, cfg Config) *fixture {
	t.Helper()
	return newFixtureWithStore(t, newFakeStore(), cfg)
}

func newFixtureWithStore(t testing.TB, store *fakeStore, cfg Config) *fixture {
	t.Helper()
	fx := &fixture{t: t, store: store}
	if cfg.Logger == nil { // only the log shows a contained panic
		var logs testenv.Logs
		cfg.Logger = slog.New(slog.NewTextHandler(&logs, &slog.HandlerOptions{Level: slog.LevelError}))
		t.Cleanup(func() { assert.Empty(t, logs.Lines("panic")) })
	}
	fx.bus = newFakeBus(fx.store)
	fx.hub = New(fx.bus, fx.store, encodeForTest, cfg)
	fx.bus.sink = fx.hub
	fx.bus.listen()
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan error, 1)
	go func() { done <- fx.hub.Run(ctx) }()
	t.Cleanup(func() {
		cancel()
		assert.NoError(t, <-done)
	})
	// Starting to listen makes the hub reread all its streams. Wait for that to finish, so
	// that it does not affect query counts. Under synctest, the sleep returns only when the
	// hub is idle. In real time, the sleep guarantees nothing, so also wait until the hub has
	// at least received listenSignal.
	time.Sleep(time.Millisecond)
	testenv.Eventually(t, "the scheduler handles OnListen", func() bool { return len(fx.hub.listenSignal) == 0 })
	return fx
}

// withHub runs test with a fixture under testing/synctest. Time is virtual, so
// assertions on elapsed time are exact.
func withHub(t *testing.T, cfg Config, test func(t *testing.T, fx *fixture)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) { test(t, newFixture(t, cfg)) })
}

func (fx *fixture) subscribe(name backlog.StreamName, start Start) *subscriber {
	fx.t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), testenv.Timeout)
	defer cancel()
	sub, subscribed, err := subscribe(ctx, fx.hub, name, start)
	require.NoError(fx.t, err)
	fx.t.Cleanup(sub.Close)
	return &subscriber{fixture: fx, name: name, sub: sub, subscribed: subscribed, position: subscribed.ResumeAfter}
}

// subscribeAsync subscribes in the background. The returned channel receives the
// subscriber. If subscribing fails, the test is marked as failed and the channel is closed.
func (fx *fixture) subscribeAsync(name backlog.StreamName, start Start) <-chan *subscriber {
	result := make(chan *subscriber, 1)
	go func() {
		defer close(result)
		ctx, cancel := context.WithTimeout(context.Background(), testenv.Timeout)
		defer cancel()
		sub, subscribed, err := subscribe(ctx, fx.hub, name, start)
		if assert.NoError(fx.t, err) {
			fx.t.Cleanup(sub.Close)
			result <- &subscriber{fixture: fx, name: name, sub: sub, subscribed: subscribed, position: subscribed.ResumeAfter}
		}
	}()
	return result
}

// subscribe opens a subscription and waits for Subscribed.
func subscribe(ctx context.Context, h *Hub, name backlog.StreamName, start Start) (*Subscription, Subscribed, error) {
	sub := h.Subscribe(name, start)
	d, err := sub.Next(ctx, 1)
	if err != nil {
		sub.Close()
		return nil, Subscribed{}, err
	}
	subscribed, ok := d.Notice.(Subscribed)
	if !ok {
		sub.Close()
		return nil, Subscribed{}, fmt.Errorf("first delivery = %+v, want Subscribed", d)
	}
	return sub, subscribed, nil
}

// subscriber reads a subscription and verifies each delivery against the fake store.
type subscriber struct {
	*fixture
	name       backlog.StreamName
	sub        *Subscription
	subscribed Subscribed
	position   backlog.Position
	// These fields hold the payloads received so far, in delivery order. "all" combines the
	// durable and the ephemeral payloads.
	durable, ephemeral, all []string
	notices                 []Notice
	// allowEarlyEphemeralFrames accepts an ephemeral frame even if the durable frame
	// published before it was not delivered.
	allowEarlyEphemeralFrames bool
}

// next reads and records one delivery.
func (s *subscriber) next(ctx context.Context) (Delivery, error) {
	d, err := s.sub.Next(ctx, maxDeliveryBytes)
	if err != nil {
		return d, err
	}
	return d, s.record(d)
}

// record verifies that d continues from the current position and saves its contents.
func (s *subscriber) record(d Delivery) error {
	if (d.Notice == nil) == (len(d.Frames) == 0) {
		return fmt.Errorf("delivery must have either frames or a notice: %+v", d)
	}
	for _, frame := range d.Frames {
		text, ephemeral := strings.CutPrefix(string(frame), ephemeralPrefix)
		text, payload, _ := strings.Cut(text, " ")
		p, err := backlog.ParsePosition(text)
		if err != nil {
			return err
		}
		s.all = append(s.all, payload)
		if ephemeral {
			if p.Sequence > s.position.Sequence && !s.allowEarlyEphemeralFrames {
				return fmt.Errorf("ephemeral frame %q was published after position %s but delivered at position %s", payload, p, s.position)
			}
			s.ephemeral = append(s.ephemeral, payload)
			continue
		}
		if p.Sequence != s.position.Sequence+1 {
			return fmt.Errorf("frame %s is not contiguous with %s", p, s.position)
		}
		if !s.store.wasPublished(s.name, p, payload) {
			return fmt.Errorf("frame %s was never published with this payload", p)
		}
		s.position = p
		s.durable = append(s.durable, payload)
	}
	switch n := d.Notice.(type) {
	case nil:
	case Gap:
		if n.Requested != s.position {
			return fmt.Errorf("gap starts at %s, position is %s", n.Requested, s.position)
		}
		s.position = n.ResumeAfter
	case CaughtUp:
		if n.Position != s.position {
			return fmt.Errorf("caught up at %s, position is %s", n.Position, s.position)
		}
	case Closed:
		if n.Last.Sequence != s.position.Sequence {
			return fmt.Errorf("closed after %s, position is %s", n.Last, s.position)
		}
	}
	if d.Notice != nil {
		s.notices = append(s.notices, d.Notice)
	}
	if d.Last.Sequence != s.position.Sequence || s.sub.Position() != d.Last {
		return fmt.Errorf("position mismatch: Delivery.Last = %s, Subscription.Position() = %s, want %s", d.Last, s.sub.Position(), s.position)
	}
	return nil
}

func (s *subscriber) readUntil(description string, done func() bool) {
	s.t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), testenv.Timeout)
	defer cancel()
	for !done() {
		if _, err := s.next(ctx); err != nil {
			s.t.Fatalf("waiting for %s at %s after %d frames, notices %v: %v", description, s.position, len(s.durable), s.notices, err)
		}
	}
}

// readDurables reads until at least n durable frames have arrived in total.
func (s *subscriber) readDurables(n int) []string {
	s.t.Helper()
	s.readUntil(fmt.Sprintf("%d frames", n), func() bool { return len(s.durable) >= n })
	return s.durable
}

// nextNotice reads up to and including the next notice.
func (s *subscriber) nextNotice() Notice {
	s.t.Helper()
	n := len(s.notices)
	s.readUntil("a notice", func() bool { return len(s.notices) > n })
	return s.notices[n]
}

// expectCaughtUp requires the next notice to be CaughtUp.
func (s *subscriber) expectCaughtUp() {
	s.t.Helper()
	require.IsType(s.t, CaughtUp{}, s.nextNotice())
}

// expectGap requires the next notice to be a Gap with the given reason.
func (s *subscriber) expectGap(reason GapReason) Gap {
	s.t.Helper()
	n := s.nextNotice()
	require.IsType(s.t, Gap{}, n)
	g := n.(Gap)
	require.Equal(s.t, reason, g.Reason)
	return g
}

// expectClosed requires Closed followed by io.EOF, and returns the final position.
func (s *subscriber) expectClosed() backlog.Position {
	s.t.Helper()
	n := s.nextNotice()
	require.IsType(s.t, Closed{}, n)
	_, _, err := s.sub.TryNext(maxDeliveryBytes)
	require.ErrorIs(s.t, err, io.EOF)
	return n.(Closed).Last
}

// expectIdle requires that no delivery is available.
func (s *subscriber) expectIdle() {
	s.t.Helper()
	d, ok, err := s.sub.TryNext(maxDeliveryBytes)
	require.NoError(s.t, err)
	require.False(s.t, ok, "unexpected delivery %+v", d)
}

func expectNoNotice(t *testing.T, sub *Subscription) {
	t.Helper()
	d, ok, err := sub.TryNotice()
	require.NoError(t, err)
	require.False(t, ok, "unexpected delivery %+v", d)
}

// publishDurables publishes n durable frames whose payloads are consecutive numbers. The from
// parameter is the first number.
func (fx *fixture) publishDurables(name backlog.StreamName, from, n int) {
	for i := range n {
		fx.bus.publish(name, fmt.Sprint(from+i))
	}
}

// durablePayloads returns the payloads that publishDurables uses.
func durablePayloads(from, n int) []string {
	list := make([]string, n)
	for i := range list {
		list[i] = fmt.Sprint(from + i)
	}
	return list
}

// ordersStream is the stream that most tests use.
var ordersStream = backlog.StreamName{Channel: "orders", Scope: "1"}

func streamName(i int) backlog.StreamName {
	return backlog.StreamName{Channel: "orders", Scope: fmt.Sprint(i)}
}

func expectPayloads(t testing.TB, got, want []string) {
	t.Helper()
	if !slices.Equal(got, want) {
		t.Fatalf("got %d frames %.200v, want %d %.200v", len(got), got, len(want), want)
	}
}

func (fx *fixture) publishEphemerals(name backlog.StreamName, from, n int) {
	for i := range n {
		fx.bus.publishEphemeral(name, fmt.Sprint("e", from+i))
	}
}

// ephemeralPayloads returns the payloads that publishEphemerals uses.
func ephemeralPayloads(from, n int) []string {
	list := make([]string, n)
	for i := range list {
		list[i] = fmt.Sprint("e", from+i)
	}
	return list
}

// publishMixed publishes n frames and returns their payloads. It mixes three kinds: durable
// frames announced with their payload, durable frames announced by reference (which the hub
// must read from the store), and ephemeral frames.
func (fx *fixture) publishMixed(name backlog.StreamName, from, n int) []string {
	var all []string
	for i := from; i < from+n; i++ {
		payload := fmt.Sprint(i)
		switch i % 5 {
		case 0, 3:
			fx.bus.publish(name, payload)
		case 1:
			fx.bus.publishByReference(name, payload)
		default:
			payload = "e" + payload
			fx.bus.publishEphemeral(name, payload)
		}
		all = append(all, payload)
	}
	return all
}

// durableOnly removes the ephemeral payloads from a result of publishMixed.
func durableOnly(payloads []string) []string {
	return slices.DeleteFunc(slices.Clone(payloads), func(p string) bool { return strings.HasPrefix(p, "e") })
}

// withoutAnnouncements runs change and drops its announcements.
func (fx *fixture) withoutAnnouncements(change func()) {
	fx.bus.setCopiesToDeliver(func() int { return 0 }) // deliver zero copies of each announcement
	change()
	fx.bus.setCopiesToDeliver(nil)
}

// readOneByOne reads n frames one at a time and lets the hub go idle after each.
func (s *subscriber) readOneByOne(n int) {
	s.t.Helper()
	for range n {
		before := len(s.durable)
		for tries := 0; len(s.durable) == before; tries++ {
			d, ok, err := s.sub.TryNext(1)
			if err == nil && ok {
				err = s.record(d)
			}
			if err != nil || tries == 10 {
				s.t.Fatalf("received %d frames, but the next frame did not arrive: %v", len(s.durable), err)
			}
			synctest.Wait()
		}
	}
}

// readEphemerals reads until at least n ephemeral frames have arrived in total.
func (s *subscriber) readEphemerals(n int) []string {
	s.t.Helper()
	s.readUntil(fmt.Sprintf("%d ephemeral frames", n), func() bool { return len(s.ephemeral) >= n })
	return s.ephemeral
}

// readNthGap reads up to the nth Gap.
func (s *subscriber) readNthGap(n int) (g Gap) {
	s.t.Helper()
	s.readUntil(fmt.Sprintf("gap %d", n), func() bool { return s.gapCount() == n })
	return s.notices[len(s.notices)-1].(Gap)
}

func (s *subscriber) gapCount() (n int) {
	for _, notice := range s.notices {
		if _, ok := notice.(Gap); ok {
			n++
		}
	}
	return n
}

func (s *subscriber) expectStatus(listening bool) {
	s.t.Helper()
	require.Equal(s.t, Status{Listening: listening}, s.nextNotice())
}

func (s *subscriber) expectCaughtUpThenClosed(last backlog.Position) {
	s.t.Helper()
	s.readUntil("Closed", func() bool {
		if len(s.notices) == 0 {
			return false
		}
		_, ok := s.notices[len(s.notices)-1].(Closed)
		return ok
	})
	require.Len(s.t, s.notices, 2)
	require.IsType(s.t, CaughtUp{}, s.notices[0])
	require.Equal(s.t, last, s.notices[1].(Closed).Last)
}

// expectCaughtUpAndIdle reads CaughtUp if no notice has arrived yet, then requires that
// nothing follows.
func (s *subscriber) expectCaughtUpAndIdle() {
	s.t.Helper()
	if len(s.notices) == 0 {
		s.expectCaughtUp()
	}
	s.expectIdle()
}

// skipCaughtUpAndExpectIdle discards a pending CaughtUp notice, if any, and then requires
// that no other delivery is available.
func (s *subscriber) skipCaughtUpAndExpectIdle() {
	s.t.Helper()
	d, ok, err := s.sub.TryNext(maxDeliveryBytes)
	require.NoError(s.t, err)
	if ok {
		require.IsType(s.t, CaughtUp{}, d.Notice)
	}
	s.expectIdle()
}
