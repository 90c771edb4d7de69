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
	"github.com/fanfare-io/fanfare/backlog/backlogtest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// model is a naive reference implementation of the store. Times are the fake clock's
// elapsed time.
type model struct {
	streams       map[backlog.StreamName]*modelStream
	retiredEpochs []*modelEpoch // epochs that were replaced when their stream reopened
	keys          map[string]*modelIdempotencyKey
	policies      map[string]backlog.Policy // by channel; "" is the default
}

type modelStream struct {
	*modelEpoch
	everClosed    bool
	ephemeral     bool
	previousEpoch uint64
	lastUsed      time.Duration
}

// modelEpoch is one epoch of a stream. A new epoch begins when the stream is created, and
// each time it is reopened after a close.
type modelEpoch struct {
	name          backlog.StreamName
	streamEpoch   uint64
	start         backlog.Position // position before the first frame
	frames        []modelFrame     // including trimmed frames
	closed        bool
	closedAt      time.Duration
	retiredAt     time.Duration
	deletableUpTo uint64 // highest sequence that the store was ever allowed to delete
	floor         uint64 // highest sequence that the store has deleted
}

type modelFrame struct {
	position  backlog.Position
	payload   string
	createdAt time.Duration
}

type modelIdempotencyKey struct {
	position  backlog.Position
	payload   string
	createdAt time.Duration
}

const (
	modelGracePeriod       = 30 * time.Second
	modelIdempotencyWindow = 24 * time.Hour
)

func (epoch *modelEpoch) head() uint64 { return uint64(len(epoch.frames)) }

func (epoch *modelEpoch) position(sequence uint64) backlog.Position {
	if sequence == 0 {
		return epoch.start
	}
	return epoch.frames[sequence-1].position
}

func (m *model) bounds(channel string) backlog.Bounds {
	var policies []backlog.Policy
	for _, p := range m.policies {
		policies = append(policies, p)
	}
	return backlog.BoundsOf(policies, channel, false)
}

// base is the sequence before the oldest frame that may be replayed.
func (m *model) base(epoch *modelEpoch, now time.Duration) uint64 {
	b := m.bounds(epoch.name.Channel)
	base := epoch.floor
	for _, f := range epoch.frames {
		outsideBacklog := f.position.Sequence+b.Backlog <= epoch.head()
		if outsideBacklog || b.RetentionAge > 0 && now-f.createdAt > b.RetentionAge {
			base = max(base, f.position.Sequence)
		}
	}
	return base
}

// maxDeletable returns the highest sequence that the store may delete at the given time.
func (m *model) maxDeletable(epoch *modelEpoch, now time.Duration) uint64 {
	limit := m.base(epoch, now)
	if epoch.closed && now-epoch.closedAt > modelGracePeriod {
		limit = epoch.head()
	}
	for limit > 0 && now-epoch.frames[limit-1].createdAt <= modelGracePeriod {
		limit--
	}
	return limit
}

// modelRun applies operations to both a store and its model.
type modelRun struct {
	*testing.T
	model
	store        *runningStore
	clock        *fakeClock
	random       *rand.Rand
	publishCount int
}

// The test runs random operations and compares the store with the model after each
// operation.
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
				fake := &fakeClock{}
				r := &modelRun{
					T:     t,
					model: model{streams: map[backlog.StreamName]*modelStream{}, keys: map[string]*modelIdempotencyKey{}, policies: map[string]backlog.Policy{}},
					store: openRunningWithClock(t, tt.cfg, fake.now), clock: fake, random: rand.New(rand.NewPCG(seed, seed)),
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
	// The operation may change the time or a policy, so record which frames the store may
	// delete both before and after the operation.
	r.updateDeletable()
	switch n := r.random.IntN(100); {
	case n < 30:
		r.publish()
	case n < 40:
		r.publishEphemeral()
	case n < 50:
		r.publishBatch()
	case n < 60:
		r.publishWithIdempotencyKey()
	case n < 68:
		r.close()
	case n < 76:
		r.setPolicy()
	case n < 86:
		r.sweep()
	case n < 88:
		r.store = r.store.reopen(r.T)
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
		s.deletableUpTo = max(s.deletableUpTo, r.maxDeletable(s.modelEpoch, r.clock.elapsed))
	}
}

func (r *modelRun) randomStream() backlog.StreamName {
	return backlog.StreamName{Channel: []string{"a", "b"}[r.random.IntN(2)], Scope: fmt.Sprint(r.random.IntN(2))}
}

func (r *modelRun) publication(name backlog.StreamName) backlog.Publication {
	r.publishCount++
	return backlog.Publication{Stream: name, Payload: []byte(fmt.Sprint(r.publishCount))}
}

func (r *modelRun) publish() {
	p := r.publication(r.randomStream())
	s := r.streams[p.Stream]
	expected := backlog.Expectation{}
	if s != nil && !s.closed {
		expected.Sequence = s.head()
		expected.Epoch = new(s.position(s.head()).Epoch)
		if s.head() == 0 && !s.everClosed { // see backlog.StreamState.NeverStored
			*expected.Epoch = 0
		}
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
		r.Fatalf("publish with a wrong expected sequence: got %v, want an ExpectationError", err)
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
		old.retiredAt = now
		r.retiredEpochs = append(r.retiredEpochs, old)
		s.previousEpoch = old.streamEpoch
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
	r.recordEphemeralPublish(p.Stream)
}

// recordEphemeralPublish records an ephemeral publish in the model.
func (r *modelRun) recordEphemeralPublish(name backlog.StreamName) {
	epoch := r.state(name).StreamEpoch
	if old := r.streams[name]; old != nil && old.closed && old.streamEpoch == epoch {
		r.Fatalf("%v was reopened with its old epoch", name)
	}
	s := r.openStream(name, epoch)
	if !s.ephemeral {
		s.ephemeral, s.lastUsed = true, r.clock.elapsed
	}
}

func (r *modelRun) publishBatch() {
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
			r.recordEphemeralPublish(batch[i].Stream)
		} else {
			r.recordPublish(batch[i], o.Position)
		}
	}
}

func (r *modelRun) publishWithIdempotencyKey() {
	p := r.publication(r.randomStream())
	p.IdempotencyKey = fmt.Sprint(r.random.IntN(10))
	id := fmt.Sprint(p.Stream, p.IdempotencyKey)
	existingKey := r.keys[id]
	if existingKey != nil {
		p.Payload = []byte(existingKey.payload)
	}
	o, err := backlog.Publish(r.Context(), r.store, p)
	switch {
	case err != nil:
		r.Fatal(err)
	case existingKey == nil && o.Duplicate:
		r.Fatalf("unused key reported as a duplicate of %v", o.Position)
	case existingKey != nil && o.Duplicate && o.Position != existingKey.position:
		r.Fatalf("the duplicate is at %v, want %v", o.Position, existingKey.position)
	case existingKey != nil && !o.Duplicate && r.clock.elapsed-existingKey.createdAt <= modelIdempotencyWindow:
		r.Fatalf("key expired after only %v", r.clock.elapsed-existingKey.createdAt)
	case !o.Duplicate:
		r.recordPublish(p, o.Position)
		r.keys[id] = &modelIdempotencyKey{o.Position, string(p.Payload), r.clock.elapsed}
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
	r.policies[p.Channel] = p
}

// sweep runs the store's retention cleanup and checks the result against the model. The
// cleanup runs twice, because the second pass removes the streams that the first pass
// emptied.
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
		retention := r.bounds(name.Channel).StreamRetention
		hasPolicy := r.policies[""].StreamRetention != nil || r.policies[name.Channel].StreamRetention != nil
		if s.head() == 0 && s.previousEpoch == 0 && !hasPolicy {
			retention = backlog.NeverStoredRetention
		}
		pastRetention := now-s.lastUsed > retention
		if state.Exists == (empty && pastRetention) {
			r.Fatalf("%v exists: %v; empty: %v, past its retention: %v", name, state.Exists, empty, pastRetention)
		}
		if !state.Exists {
			delete(r.streams, name)
		}
	}
	for id, k := range r.keys {
		if now-k.createdAt > modelIdempotencyWindow {
			delete(r.keys, id)
		}
	}
	r.retiredEpochs = slices.DeleteFunc(r.retiredEpochs, func(epoch *modelEpoch) bool {
		gone := now-epoch.retiredAt > modelGracePeriod
		if _, err := r.page(epoch, backlog.Position{}); gone && !errors.Is(err, backlog.ErrEpochGone) {
			r.Fatalf("epoch retired %v ago: got %v, want ErrEpochGone", now-epoch.retiredAt, err)
		}
		return gone
	})
}

func (r *modelRun) state(name backlog.StreamName) backlog.StreamState {
	return r.store.loadOne(r.T, backlog.LoadRequest{Stream: name}).State
}

func (r *modelRun) page(epoch *modelEpoch, after backlog.Position) (backlog.Page, error) {
	return r.store.ReadPage(r.Context(), 0, backlog.PageRequest{
		Stream: epoch.name, StreamEpoch: epoch.streamEpoch, After: after, SubscriptionEstablished: true, MaxFrames: 1 + r.random.IntN(100), MaxBytes: 1 + r.random.IntN(200),
	})
}

// compare checks all readable state against the model.
func (r *modelRun) compare() {
	r.Helper()
	names, err := backlogtest.ListAll(r.Context(), r.store)
	require.NoError(r, err)
	require.Len(r, names, len(r.streams))
	for _, name := range names {
		s := r.streams[name]
		if s == nil {
			r.Fatalf("stream %v is in the store but not in the model", name)
		}
		r.compareStream(s)
	}
	for _, epoch := range r.retiredEpochs {
		r.comparePage(epoch)
	}
}

func (r *modelRun) compareStream(s *modelStream) {
	r.Helper()
	lookupSequence := uint64(r.random.IntN(len(s.frames) + 1))
	loaded := r.store.loadOne(r.T, backlog.LoadRequest{Stream: s.name, MaxFrames: 1 << 20, MaxBytes: 1 << 30, LookupSequences: []uint64{lookupSequence}})
	state := loaded.State
	if state.Floor < s.floor || state.Floor > s.deletableUpTo {
		r.Fatalf("floor of %v = %d, want %d to %d", s.name, state.Floor, s.floor, s.deletableUpTo)
	}
	s.floor = state.Floor
	want := backlog.StreamState{
		Stream: s.name, Exists: true, StreamEpoch: s.streamEpoch, Head: s.position(s.head()), Floor: s.floor,
		Closed: s.closed, EverClosed: s.everClosed, Ephemeral: s.ephemeral, PreviousStreamEpoch: s.previousEpoch, Backlog: r.bounds(s.name.Channel).Backlog,
		RetentionAge: r.bounds(s.name.Channel).RetentionAge, Created: state.Created, Updated: state.Updated, Base: state.Base,
	}
	base := r.base(s.modelEpoch, r.clock.elapsed)
	if state != want || state.Base.Sequence != base {
		r.Fatalf("the state is %+v, want %+v with base %d", state, want, base)
	}
	if base >= s.floor && state.Base != s.position(base) {
		r.Fatalf("the base is %v, want %v", state.Base, s.position(base))
	}
	r.compareFrames("Load returned", loaded.Frames, s.frames[s.floor:])
	wantLookup := backlog.Position{Sequence: lookupSequence}
	if lookupSequence >= s.floor {
		wantLookup = s.position(lookupSequence)
	}
	if loaded.LookupResults[0] != wantLookup {
		r.Fatalf("lookup returned %v, want %v", loaded.LookupResults[0], wantLookup)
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
func (r *modelRun) comparePage(epoch *modelEpoch) {
	r.Helper()
	var after backlog.Position
	if sequence := r.random.IntN(len(epoch.frames) + 1); sequence > 0 {
		after = epoch.frames[sequence-1].position
	}
	page, err := r.page(epoch, after)
	if after.Sequence < epoch.floor {
		if !errors.Is(err, backlog.ErrTrimmed) {
			r.Fatalf("ReadPage after %v with floor %d: got %v, want ErrTrimmed", after, epoch.floor, err)
		}
		return
	}
	if err != nil {
		r.Fatalf("ReadPage after %v with head %d: %v", after, epoch.head(), err)
	}
	if len(page.Frames) == 0 && after.Sequence < epoch.head() {
		r.Fatalf("ReadPage after %v returned no frames before reaching the head", after)
	}
	r.compareFrames("ReadPage returned", page.Frames, epoch.frames[after.Sequence:][:len(page.Frames)])
}
