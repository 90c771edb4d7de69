package sqlitebacklog

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// model is a naive reference implementation of the store. Times are the fake clock's
// monotonic time.
type model struct {
	streams map[backlog.StreamName]*modelStream
	retired []*modelEpoch
	keys    map[string]*modelKey
	policy  map[string]backlog.Policy // by channel; "" is the default
}

type modelStream struct {
	*modelEpoch
	everClosed bool
	ephemeral  bool
	previous   uint64 // previous stream epoch
	lastUsed   time.Duration
}

// modelEpoch is one epoch of a stream.
type modelEpoch struct {
	name        backlog.StreamName
	streamEpoch uint64
	start       backlog.Position // position before the first frame
	frames      []modelFrame     // including trimmed frames
	closed      bool
	closedAt    time.Duration
	retired     time.Duration
	deletable   uint64 // highest sequence that the store was ever allowed to delete
	floor       uint64 // highest sequence that the store has deleted
}

type modelFrame struct {
	position backlog.Position
	payload  string
	at       time.Duration
}

type modelKey struct {
	position backlog.Position
	payload  string
	at       time.Duration
}

const (
	modelGracePeriod       = 30 * time.Second
	modelIdempotencyWindow = 24 * time.Hour
)

func (n *modelEpoch) head() uint64 { return uint64(len(n.frames)) }

func (n *modelEpoch) position(sequence uint64) backlog.Position {
	if sequence == 0 {
		return n.start
	}
	return n.frames[sequence-1].position
}

func (m *model) bounds(channel string) backlog.Bounds {
	var all []backlog.Policy
	for _, p := range m.policy {
		all = append(all, p)
	}
	return backlog.BoundsOf(all, channel, false)
}

// base is the sequence before the oldest frame that may be replayed.
func (m *model) base(n *modelEpoch, now time.Duration) uint64 {
	b := m.bounds(n.name.Channel)
	base := n.floor
	for _, f := range n.frames {
		tooMany := f.position.Sequence+b.Backlog <= n.head()
		if tooMany || b.RetentionAge > 0 && now-f.at > b.RetentionAge {
			base = max(base, f.position.Sequence)
		}
	}
	return base
}

// maxDeletable is the sequence up to which the store may delete now.
func (m *model) maxDeletable(n *modelEpoch, now time.Duration) uint64 {
	limit := m.base(n, now)
	if n.closed && now-n.closedAt > modelGracePeriod {
		limit = n.head()
	}
	for limit > 0 && now-n.frames[limit-1].at <= modelGracePeriod {
		limit--
	}
	return limit
}

// modelRun applies operations to both a store and its model.
type modelRun struct {
	*testing.T
	model
	store  *runningStore
	clock  *fakeClock
	random *rand.Rand
	count  int
}

// Runs random operations and compares the store with the model after each.
func TestStore_MatchesModel(t *testing.T) {
	t.Parallel()
	testenv.Integration(t)
	for _, tt := range []struct {
		cfg   Config
		seeds []uint64
		steps int
	}{
		{Config{Path: MemoryPath}, testenv.Scale([]uint64{1}, []uint64{1, 2, 3, 4}), testenv.Scale(100, 150)}, {fileConfig(t), []uint64{5}, testenv.Scale(60, 100)},
	} {
		for _, seed := range tt.seeds {
			t.Run(fmt.Sprintf("seed %d", seed), func(t *testing.T) {
				fake := newFakeClock()
				r := &modelRun{
					T:     t,
					model: model{streams: map[backlog.StreamName]*modelStream{}, keys: map[string]*modelKey{}, policy: map[string]backlog.Policy{}},
					store: openRunningWithClock(t, tt.cfg, &fake.clock), clock: fake, random: rand.New(rand.NewPCG(seed, seed)),
				}
				for range tt.steps {
					r.step()
				}
			})
		}
	}
}

func (r *modelRun) step() {
	r.Helper()
	// Frames can become deletable both before and after the operation.
	r.updateDeletable()
	switch n := r.random.IntN(100); {
	case n < 30:
		r.publish()
	case n < 40:
		r.publishEphemeral()
	case n < 50:
		r.publishMany()
	case n < 60:
		r.publishKeyed()
	case n < 68:
		r.close()
	case n < 76:
		r.setPolicy()
	case n < 86:
		r.sweep()
	case n < 88:
		r.store = r.store.reopen(r.T)
	case n < 90:
		r.clock.step(time.Duration(r.random.IntN(10)) * time.Hour)
		r.clock.now()
	case n < 98:
		r.clock.advance(time.Duration(r.random.IntN(40)) * time.Second)
	default:
		r.clock.advance(time.Duration(r.random.IntN(30)) * time.Hour)
	}
	r.updateDeletable()
	r.compare()
}

func (r *modelRun) updateDeletable() {
	for _, s := range r.streams {
		s.deletable = max(s.deletable, r.maxDeletable(s.modelEpoch, r.clock.elapsed))
	}
}

func (r *modelRun) randomStream() backlog.StreamName {
	return backlog.StreamName{Channel: []string{"a", "b"}[r.random.IntN(2)], Scope: fmt.Sprint(r.random.IntN(2))}
}

func (r *modelRun) publication(name backlog.StreamName) backlog.Publication {
	r.count++
	return backlog.Publication{Stream: name, Payload: []byte(fmt.Sprint(r.count))}
}

func (r *modelRun) publish() {
	p := r.publication(r.randomStream())
	s := r.streams[p.Stream]
	expected := backlog.Expectation{}
	if s != nil && !s.closed {
		expected.Sequence = s.head()
		expected.Epoch = new(s.position(s.head()).Epoch)
	}
	if r.random.IntN(2) == 0 {
		p.Expected = &expected
	}
	o, err := backlog.Publish(r.Context(), r.store, p)
	if err != nil || o.Duplicate {
		r.Fatalf("publish: %v, %v", o, err)
	}
	r.recordPublish(p, o.Position)
	expected.Sequence++
	require.Equal(r, expected.Sequence, o.Position.Sequence)
	p.Expected = &backlog.Expectation{Sequence: expected.Sequence + 1}
	if _, err := backlog.Publish(r.Context(), r.store, p); !errors.As(err, new(*backlog.ExpectationError)) {
		r.Fatalf("publish with a wrong expectation: %v", err)
	}
}

// recordPublish adds a frame to the model.
func (r *modelRun) recordPublish(p backlog.Publication, position backlog.Position) {
	s := r.openStream(p.Stream, position.Epoch^r.store.origin)
	s.lastUsed = r.clock.elapsed
	s.frames = append(s.frames, modelFrame{position, string(p.Payload), r.clock.elapsed})
}

// openStream returns the model's stream after a publish, creating or reopening it with
// the given epoch if necessary.
func (r *modelRun) openStream(name backlog.StreamName, epoch uint64) *modelStream {
	now := r.clock.elapsed
	next := &modelEpoch{name: name, streamEpoch: epoch, start: backlog.Position{Epoch: epoch ^ r.store.origin}}
	s := r.streams[name]
	switch {
	case s == nil:
		s = &modelStream{modelEpoch: next, lastUsed: now}
		r.streams[name] = s
	case s.closed:
		old := s.modelEpoch
		old.retired = now
		r.retired = append(r.retired, old)
		s.previous = old.streamEpoch
		s.modelEpoch, s.lastUsed = next, now
	}
	if s.streamEpoch != epoch {
		r.Fatalf("stream epoch changed from %d to %d", s.streamEpoch, epoch)
	}
	return s
}

func (r *modelRun) publishEphemeral() {
	p := r.publication(r.randomStream())
	p.Ephemeral = true
	if o, err := backlog.Publish(r.Context(), r.store, p); err != nil || o != (backlog.Outcome{}) {
		r.Fatalf("publish an ephemeral frame: %v, %v", o, err)
	}
	r.markEphemeral(p.Stream)
}

// markEphemeral records an ephemeral publish in the model.
func (r *modelRun) markEphemeral(name backlog.StreamName) {
	epoch := r.state(name).StreamEpoch
	if old := r.streams[name]; old != nil && old.closed && old.streamEpoch == epoch {
		r.Fatalf("%v was reopened with its old epoch", name)
	}
	s := r.openStream(name, epoch)
	if !s.ephemeral {
		s.ephemeral, s.lastUsed = true, r.clock.elapsed
	}
}

func (r *modelRun) publishMany() {
	var batch []backlog.Publication
	for range 1 + r.random.IntN(30) {
		p := r.publication(r.randomStream())
		p.Ephemeral = r.random.IntN(4) == 0
		batch = append(batch, p)
	}
	outcomes, err := r.store.PublishBatch(r.Context(), batch)
	if err != nil {
		r.Fatal(err)
	}
	for i, o := range outcomes {
		if batch[i].Ephemeral {
			r.markEphemeral(batch[i].Stream)
		} else {
			r.recordPublish(batch[i], o.Position)
		}
	}
}

func (r *modelRun) publishKeyed() {
	p := r.publication(r.randomStream())
	p.IdempotencyKey = fmt.Sprint(r.random.IntN(10))
	id := fmt.Sprint(p.Stream, p.IdempotencyKey)
	known := r.keys[id]
	if known != nil {
		p.Payload = []byte(known.payload)
	}
	o, err := backlog.Publish(r.Context(), r.store, p)
	switch {
	case err != nil:
		r.Fatal(err)
	case known == nil && o.Duplicate:
		r.Fatalf("unused key reported as a duplicate of %v", o.Position)
	case known != nil && o.Duplicate && o.Position != known.position:
		r.Fatalf("the duplicate is at %v, want %v", o.Position, known.position)
	case known != nil && !o.Duplicate && r.clock.elapsed-known.at <= modelIdempotencyWindow:
		r.Fatalf("key expired after only %v", r.clock.elapsed-known.at)
	case !o.Duplicate:
		r.recordPublish(p, o.Position)
		r.keys[id] = &modelKey{o.Position, string(p.Payload), r.clock.elapsed}
	}
}

func (r *modelRun) close() {
	name := r.randomStream()
	s := r.streams[name]
	o, err := r.store.CloseStream(r.Context(), name, nil)
	if err != nil {
		r.Fatal(err)
	}
	want := backlog.CloseOutcome{AlreadyClosed: s == nil || s.closed}
	if s != nil {
		want.Last = s.position(s.head())
	}
	require.Equal(r, want, o)
	if !want.AlreadyClosed {
		s.closed, s.everClosed, s.closedAt, s.lastUsed = true, true, r.clock.elapsed, r.clock.elapsed
	}
}

func (r *modelRun) setPolicy() {
	p := backlog.Policy{Channel: []string{"", "a", "b"}[r.random.IntN(3)]}
	p.Prefix = p.Channel == ""
	if r.random.IntN(3) > 0 {
		p.Backlog = new(r.random.Uint64N(50))
	}
	if r.random.IntN(3) == 0 {
		p.RetentionAge = new(time.Duration(r.random.IntN(3)) * 20 * time.Minute)
	}
	if r.random.IntN(3) == 0 {
		p.StreamRetention = new(time.Duration(1+r.random.IntN(3)) * time.Hour)
	}
	r.store.setPolicy(r.T, p)
	r.policy[p.Channel] = p
}

// sweep sweeps twice: the second time removes streams that the first has emptied.
func (r *modelRun) sweep() {
	now := r.clock.elapsed
	r.store.sweep(r.T)
	r.store.sweep(r.T)
	for name, s := range r.streams {
		state := r.state(name)
		if want := max(s.floor, r.maxDeletable(s.modelEpoch, now)); state.Exists && state.Floor != want {
			r.Fatalf("the floor of %v is %d after a sweep, want %d", name, state.Floor, want)
		}
		empty := r.maxDeletable(s.modelEpoch, now) == s.head() || s.floor == s.head()
		old := now-s.lastUsed > r.bounds(name.Channel).StreamRetention
		if state.Exists == (empty && old) {
			r.Fatalf("%v exists: %v; empty: %v, past its retention: %v", name, state.Exists, empty, old)
		}
		if !state.Exists {
			delete(r.streams, name)
		}
	}
	for id, k := range r.keys {
		if now-k.at > modelIdempotencyWindow {
			delete(r.keys, id)
		}
	}
	r.retired = slices.DeleteFunc(r.retired, func(n *modelEpoch) bool {
		gone := now-n.retired > modelGracePeriod
		if _, err := r.page(n, backlog.Position{}); gone && !errors.Is(err, backlog.ErrEpochGone) {
			r.Fatalf("epoch retired %v ago: got %v, want ErrEpochGone", now-n.retired, err)
		}
		return gone
	})
}

func (r *modelRun) state(name backlog.StreamName) backlog.StreamState {
	return r.store.loadOne(r.T, backlog.LoadRequest{Stream: name}).State
}

func (r *modelRun) page(n *modelEpoch, after backlog.Position) (backlog.Page, error) {
	return r.store.ReadPage(r.Context(), 0, backlog.PageRequest{
		Stream: n.name, StreamEpoch: n.streamEpoch, After: after, SubscriptionEstablished: true, MaxFrames: 1 + r.random.IntN(100), MaxBytes: 1 + r.random.IntN(200),
	})
}

// compare checks all readable state against the model.
func (r *modelRun) compare() {
	r.Helper()
	states, err := r.store.ListStreams(r.Context(), "", backlog.StreamName{}, 100)
	require.NoError(r, err)
	require.Len(r, states, len(r.streams))
	for _, state := range states {
		s := r.streams[state.Stream]
		if s == nil {
			r.Fatalf("stream %v is in the store but not in the model", state.Stream)
		}
		r.compareStream(s, state)
	}
	for _, n := range r.retired {
		r.comparePage(n)
	}
}

func (r *modelRun) compareStream(s *modelStream, listed backlog.StreamState) {
	r.Helper()
	verify := uint64(r.random.IntN(len(s.frames) + 1))
	l := r.store.loadOne(r.T, backlog.LoadRequest{Stream: s.name, MaxFrames: 1 << 20, MaxBytes: 1 << 30, Verify: []uint64{verify}})
	state := l.State
	require.Equal(r, listed, state, "Load and ListStreams must agree")
	if state.Floor < s.floor || state.Floor > s.deletable {
		r.Fatalf("floor of %v = %d, want %d to %d", s.name, state.Floor, s.floor, s.deletable)
	}
	s.floor = state.Floor
	want := backlog.StreamState{
		Stream: s.name, Exists: true, StreamEpoch: s.streamEpoch, Head: s.position(s.head()), Floor: s.floor,
		Closed: s.closed, EverClosed: s.everClosed, Ephemeral: s.ephemeral, PreviousStreamEpoch: s.previous, Backlog: r.bounds(s.name.Channel).Backlog,
		RetentionAge: r.bounds(s.name.Channel).RetentionAge, Created: state.Created, Updated: state.Updated, Base: state.Base,
	}
	base := r.base(s.modelEpoch, r.clock.elapsed)
	if state != want || state.Base.Sequence != base {
		r.Fatalf("the state is %+v, want %+v with base %d", state, want, base)
	}
	if base >= s.floor && state.Base != s.position(base) {
		r.Fatalf("the base is %v, want %v", state.Base, s.position(base))
	}
	r.compareFrames("Load returned", l.Frames, s.frames[s.floor:])
	known := backlog.Position{Sequence: verify}
	if verify >= s.floor {
		known = s.position(verify)
	}
	if l.Verified[0] != known {
		r.Fatalf("verified %v, want %v", l.Verified[0], known)
	}
	r.comparePage(s.modelEpoch)
}

func (r *modelRun) compareFrames(label string, got []backlog.Frame, want []modelFrame) {
	r.Helper()
	if len(got) != len(want) {
		r.Fatalf("%s %d frames, want %d", label, len(got), len(want))
	}
	for i, f := range got {
		if f.Position != want[i].position || string(f.Payload) != want[i].payload || i > 0 && f.Created.Before(got[i-1].Created) {
			r.Fatalf("%s frame %v with payload %q created at %v, want %v", label, f.Position, f.Payload, f.Created, want[i])
		}
	}
}

// comparePage checks a page read from a random position in the epoch.
func (r *modelRun) comparePage(n *modelEpoch) {
	r.Helper()
	var after backlog.Position
	if at := r.random.IntN(len(n.frames) + 1); at > 0 {
		after = n.frames[at-1].position
	}
	page, err := r.page(n, after)
	if after.Sequence < n.floor {
		if !errors.Is(err, backlog.ErrTrimmed) {
			r.Fatalf("ReadPage after %v with floor %d: got %v, want ErrTrimmed", after, n.floor, err)
		}
		return
	}
	if err != nil {
		r.Fatalf("ReadPage after %v with head %d: %v", after, n.head(), err)
	}
	if len(page.Frames) == 0 && after.Sequence < n.head() {
		r.Fatalf("ReadPage after %v returned no frames before reaching the head", after)
	}
	r.compareFrames("ReadPage returned", page.Frames, n.frames[after.Sequence:][:len(page.Frames)])
}
