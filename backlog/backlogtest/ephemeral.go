package backlogtest

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
)

var ephemeralTests = []test{
	{"NothingIsStored", testEphemeralNotStored},
	{"CreatesStream", testEphemeralCreates},
	{"UpdatesStreamOnce", testEphemeralChangesOnce},
	{"ReopensAClosedStream", testEphemeralReopens},
	{"ClosingWithoutDurableFrames", testCloseEphemeralOnly},
	{"StoreRestart", testEphemeralAfterRestart},
	{"RemovedAfterStreamRetention", testEphemeralRetention},
	{"KeptWhileInUse", testEphemeralUse},
	{"ExhaustedSequence", testEphemeralOnExhausted},
	{"Expectations", testEphemeralExpectations},
	{"Limits", testEphemeralLimits},
	{"MixedBatches", testEphemeralBatch},
	{"BatchExpectations", testEphemeralBatchExpectations},
	{"BatchOfDuplicates", testEphemeralBatchDuplicates},
	{"PartlyDuplicateBatches", testEphemeralPartlyDuplicate},
	{"RejectedBatchHasNoEffect", testEphemeralBatchRejected},
	{"ManyPublishers", testEphemeralPublishers},
}

func ephemeral(stream backlog.StreamName, payload string) backlog.Publication {
	p := text(stream, payload)
	p.Ephemeral = true
	return p
}

func (h *harness) publishEphemeral(p backlog.Publication) {
	h.Helper()
	o, err := h.tryPublish(p)
	require.NoError(h, err, "publish an ephemeral frame to %q", p.Stream)
	equal(h, "outcome of an ephemeral frame", o, backlog.Outcome{})
}

func (h *harness) states(streams ...backlog.StreamName) []backlog.StreamState {
	h.Helper()
	states := make([]backlog.StreamState, len(streams))
	for i, s := range streams {
		states[i] = h.state(s)
	}
	return states
}

// expectEmpty asserts that the stream's current epoch has carried only ephemeral frames,
// and returns its state.
func (h *harness) expectEmpty(stream backlog.StreamName) backlog.StreamState {
	h.Helper()
	l := h.load(backlog.LoadRequest{Stream: stream, MaxFrames: 10, MaxBytes: 100, Verify: []uint64{0, 1}})
	s := l.State
	equal(h, "exists, ephemeral, closed", [3]bool{s.Exists, s.Ephemeral, s.Closed}, [3]bool{true, true, false})
	start := backlog.Position{Epoch: s.StreamEpoch ^ h.origin()}
	equal(h, "head", s.Head, start)
	equal(h, "base", s.Base, start)
	equal(h, "before", l.Before, start)
	equal(h, "floor", s.Floor, 0)
	equal(h, "frames", len(l.Frames), 0)
	equalAll(h, "verified", l.Verified, []backlog.Position{start, {Sequence: 1}})
	equal(h, "frames of a page", len(h.page(pageAfter(stream, start)).Frames), 0)
	return s
}

func testEphemeralNotStored(h *harness) {
	stream := name("stored")
	h.publish(text(stream, "1"))
	equal(h, "ephemeral before", h.state(stream).Ephemeral, false)
	full := ephemeral(stream, "not stored")
	full.ContentType, full.EventType, full.Headers = "text/plain", "typing", map[string]string{"a": "b"}
	h.publishEphemeral(full)
	large := ephemeral(stream, "")
	large.Payload = binaryPayload(backlog.DefaultMaxFrameBytes)
	h.publishEphemeral(large)
	two := h.publish(text(stream, "2"))
	equal(h, "sequence", two.Sequence, 2)
	h.publishEphemeral(ephemeral(stream, ""))
	l := h.load(allFrames(stream))
	equal(h, "head", l.State.Head, two)
	equal(h, "ephemeral", l.State.Ephemeral, true)
	equalAll(h, "payloads", payloads(l.Frames), []string{"1", "2"})
	for _, f := range append(l.Frames, h.page(pageAfter(stream, l.Before)).Frames...) {
		equal(h, "a stored frame is ephemeral", f.Ephemeral, false)
	}
}

func testEphemeralCreates(h *harness) {
	stream := name("created")
	h.publishEphemeral(ephemeral(stream, "x"))
	s := h.expectEmpty(stream)
	equal(h, "ever closed", s.EverClosed, false)
	equal(h, "previous stream epoch", s.PreviousStreamEpoch, 0)
	if s.Created.IsZero() || s.Updated.Before(s.Created) {
		h.Errorf("created at %v, updated at %v", s.Created, s.Updated)
	}
	streams, err := h.ListStreams(h.context(), "", backlog.StreamName{}, 10)
	require.NoError(h, err)
	equalAll(h, "listed", streams, []backlog.StreamState{s})

	equal(h, "first position", h.publish(text(stream, "1")), backlog.Position{Epoch: s.Head.Epoch, Sequence: 1})
	equalAll(h, "page from the start", payloads(h.page(pageAfter(stream, s.Head)).Frames), []string{"1"})
	equal(h, "ephemeral", h.state(stream).Ephemeral, true)
}

// Only the first ephemeral frame in each UseInterval writes to the stream's row.
func testEphemeralChangesOnce(h *harness) {
	fresh, used := name("once", "fresh"), name("once", "used")
	h.publishMany(used, 3)
	before := h.state(used)
	h.publishEphemeral(ephemeral(fresh, "x"))
	h.publishEphemeral(ephemeral(used, "x"))
	after := h.states(fresh, used)
	if after[1].Updated.Before(before.Updated) {
		h.Errorf("updated went from %v to %v", before.Updated, after[1].Updated)
	}
	before.Ephemeral, before.Updated = true, after[1].Updated
	equal(h, "state after the first", after[1], before)
	for range 5 {
		h.publishEphemeral(ephemeral(fresh, "x"))
		h.publishBatch([]backlog.Publication{ephemeral(used, "x"), ephemeral(used, "y"), ephemeral(fresh, "z")})
	}
	equalAll(h, "states", h.states(fresh, used), after)
}

func testEphemeralReopens(h *harness) {
	stream := name("reopened")
	old := h.publishMany(stream, 3)
	oldEpoch := h.state(stream).StreamEpoch
	h.close(stream)
	h.publishEphemeral(ephemeral(stream, "x"))
	s := h.expectEmpty(stream)
	equal(h, "ever closed", s.EverClosed, true)
	equal(h, "previous stream epoch", s.PreviousStreamEpoch, oldEpoch)
	if s.StreamEpoch == oldEpoch {
		h.Error("the reopened stream reused its epoch")
	}
	page := h.page(running(pageAfter(stream, old[0]), oldEpoch))
	equalAll(h, "rest of the old stream epoch", framePositions(page.Frames), old[1:])
	_, err := h.ReadPage(h.context(), 0, pageAfter(stream, old[0]))
	require.ErrorIs(h, err, backlog.ErrEpochGone, "an old position")
	equal(h, "first position", h.publish(text(stream, "1")), backlog.Position{Epoch: s.Head.Epoch, Sequence: 1})
	equalAll(h, "payloads", payloads(h.load(allFrames(stream)).Frames), []string{"1"})

	// The Ephemeral flag survives a reopen by a durable frame.
	h.close(stream)
	h.publish(text(stream, "1"))
	equal(h, "ephemeral", h.state(stream).Ephemeral, true)
	h.hooks.Sweep(h.T, h.Store)
	equalAll(h, "payloads after the grace period", payloads(h.load(allFrames(stream)).Frames), []string{"1"})
}

func testCloseEphemeralOnly(h *harness) {
	stream := name("closed")
	h.publishEphemeral(ephemeral(stream, "x"))
	s := h.expectEmpty(stream)
	wrong := s.Head.Epoch ^ 1
	_, err := h.CloseStream(h.context(), stream, &wrong)
	expectHeadMismatch(h, "wrong epoch", err, s.Head)
	if _, err := h.CloseStream(h.context(), stream, &s.Head.Epoch); err != nil {
		h.Fatal(err)
	}
	equal(h, "second close", h.close(stream), backlog.CloseOutcome{Last: s.Head, AlreadyClosed: true})
	closed := h.state(stream)
	equal(h, "closed", closed.Closed && closed.EverClosed && closed.Ephemeral, true)
	equal(h, "head", closed.Head, s.Head)
	h.publishEphemeral(ephemeral(stream, "x"))
	again := h.expectEmpty(stream)
	equal(h, "previous stream epoch", again.PreviousStreamEpoch, s.StreamEpoch)
	page := h.page(running(pageAfter(stream, s.Head), s.StreamEpoch))
	equal(h, "head of the old stream epoch", page.State.Head, s.Head)
	equal(h, "frames of the old stream epoch", len(page.Frames), 0)
	h.hooks.Sweep(h.T, h.Store)
	_, err = h.ReadPage(h.context(), 0, running(pageAfter(stream, s.Head), s.StreamEpoch))
	require.ErrorIs(h, err, backlog.ErrEpochGone, "the old stream epoch after the grace period")
	equal(h, "state after the grace period", h.expectEmpty(stream), again)
}

func testEphemeralAfterRestart(h *harness) {
	fresh, used, closed := name("restart", "fresh"), name("restart", "used"), name("restart", "closed")
	h.publishEphemeral(ephemeral(fresh, "x"))
	h.publish(text(used, "1"))
	h.publishEphemeral(ephemeral(used, "x"))
	h.publishEphemeral(ephemeral(closed, "x"))
	h.close(closed)
	before := h.states(fresh, used, closed)
	h.Store = h.hooks.Reopen(h.T, h.Store)
	equalAll(h, "states", h.states(fresh, used, closed), before)
	h.publishEphemeral(ephemeral(fresh, "y"))
	h.publishEphemeral(ephemeral(used, "y"))
	equalAll(h, "states after more ephemeral frames", h.states(fresh, used, closed), before)
	head := before[0].Head
	_, err := h.tryPublish(expecting(text(fresh, "x"), 0, head.Epoch^1))
	expectHeadMismatch(h, "another epoch", err, head)
	equal(h, "sequence", h.publish(expecting(text(fresh, "1"), 0, head.Epoch)).Sequence, 1)
}

func testEphemeralRetention(h *harness) {
	stream, full := name("retention", "empty"), name("retention", "full")
	h.setBounds(backlog.Bounds{Backlog: 10, StreamRetention: time.Hour})
	h.publish(text(full, "x"))
	h.publishEphemeral(ephemeral(full, "x"))
	h.publishEphemeral(ephemeral(stream, "x"))
	h.hooks.Sweep(h.T, h.Store)
	old := h.expectEmpty(stream)
	for _, s := range []backlog.StreamName{stream, full} {
		h.hooks.Age(h.T, h.Store, s, 2*time.Hour)
	}
	h.hooks.Sweep(h.T, h.Store)
	equal(h, "empty stream exists after the retention", h.state(stream).Exists, false)
	equal(h, "stream with frames exists", h.state(full).Exists, true)
	h.publishEphemeral(ephemeral(stream, "x"))
	if h.expectEmpty(stream).StreamEpoch == old.StreamEpoch {
		h.Error("the recreated stream reused its epoch")
	}
}

// Ephemeral frames need no sequence number.
func testEphemeralOnExhausted(h *harness) {
	stream := name("exhausted")
	h.publish(text(stream, "x"))
	h.hooks.SetHead(h.T, h.Store, stream, backlog.MaxPositionValue)
	h.publishEphemeral(ephemeral(stream, "x"))
	_, err := h.tryPublish(text(stream, "x"))
	require.ErrorIs(h, err, backlog.ErrSequenceExhausted, "a durable frame")
	h.publishBatch([]backlog.Publication{ephemeral(stream, "x"), text(name("another"), "x")})
	equal(h, "head", h.state(stream).Head.Sequence, backlog.MaxPositionValue)
}

func testEphemeralExpectations(h *harness) {
	fresh, used := name("expected", "fresh"), name("expected", "used")
	one := h.publish(text(used, "1"))
	h.publishEphemeral(ephemeral(used, "x"))
	h.publishEphemeral(ephemeral(fresh, "x"))
	start := h.state(fresh).Head
	for label, p := range map[string]backlog.Publication{
		"sequence counting the ephemeral frame":     expecting(text(fresh, "x"), 1),
		"the epoch of a stream that does not exist": expecting(text(fresh, "x"), 0, 0),
		"another epoch": expecting(text(fresh, "x"), 0, start.Epoch^1),
	} {
		_, err := h.tryPublish(p)
		expectHeadMismatch(h, label, err, start)
	}
	_, err := h.tryPublish(expecting(text(used, "x"), 2))
	expectHeadMismatch(h, "the next sequence", err, one)
	h.publish(expecting(text(used, "2"), one.Sequence, one.Epoch))
	h.publish(expecting(text(fresh, "1"), 0, start.Epoch))

	only := name("expected", "only")
	h.publishEphemeral(ephemeral(only, "x"))
	h.close(only)
	_, err = h.tryPublish(expecting(text(only, "x"), 0, 1))
	expectHeadMismatch(h, "head of a closed stream", err, backlog.Position{})
	h.publish(expecting(text(only, "1"), 0, 0))
}

func testEphemeralLimits(h *harness) {
	extra := []invalidCase{
		{"idempotency_key", "with an ephemeral frame", func(p *backlog.Publication) { p.IdempotencyKey = "key" }},
		{"expected_sequence", "with an ephemeral frame", func(p *backlog.Publication) { *p = expecting(*p, 0) }},
		{"expected_sequence", "and epoch with an ephemeral frame", func(p *backlog.Publication) { *p = expecting(*p, 1, 2) }},
	}
	for _, r := range append(invalidCases(), extra...) {
		if r.field == "expected_epoch" { // expected_sequence is rejected first
			continue
		}
		label := r.field + " " + r.reason
		p := ephemeral(name("rejected"), "x")
		r.change(&p)
		_, err := h.tryPublish(p)
		equal(h, label+": field", asError[*backlog.LimitError](h, label, err).Field, r.field)
		_, err = h.PublishBatch(h.context(), []backlog.Publication{ephemeral(name("good"), "x"), p})
		equal(h, label+" in a batch: field", asError[*backlog.LimitError](h, label+" in a batch", err).Field, r.field)
		equal(h, label+": index", asError[*backlog.BatchError](h, label, err).Index, 1)
	}
	batch := make([]backlog.Publication, backlog.MaxBatchFrames+1)
	for i := range batch {
		batch[i] = ephemeral(name("many"), "")
	}
	_, err := h.PublishBatch(h.context(), batch)
	asError[*backlog.LimitError](h, "too many frames", err)
	streams, err := h.ListStreams(h.context(), "", backlog.StreamName{}, 1000)
	if err != nil || len(streams) != 0 {
		h.Errorf("streams after rejected publishes: %v, %v", streams, err)
	}
	h.publishBatch(batch[1:])
	h.expectEmpty(name("many"))
}

// Ephemeral frames, durable frames and mixed batches race to create the same streams.
func testEphemeralPublishers(h *harness) {
	const publishers, rounds, streams = 9, 6, 3
	errs := concurrently(h, publishers, func(ctx context.Context, i int) error {
		for n := range rounds {
			stream := name("race", fmt.Sprint(n%streams))
			var err error
			switch i % 3 {
			case 0:
				_, err = backlog.Publish(ctx, h.Store, ephemeral(stream, "x"))
			case 1:
				_, err = backlog.Publish(ctx, h.Store, text(stream, "x"))
			default:
				_, err = h.PublishBatch(ctx, []backlog.Publication{ephemeral(stream, "x"), text(stream, "x"), ephemeral(stream, "x")})
			}
			if err != nil {
				return err
			}
		}
		return nil
	})
	require.NoError(h, errors.Join(errs...))
	total := 0
	for n := range streams {
		l := h.load(allFrames(name("race", fmt.Sprint(n))))
		expectContiguous(h, l.Frames, 1)
		equal(h, "ephemeral", l.State.Ephemeral, true)
		equal(h, "epoch", l.State.Head.Epoch, l.State.StreamEpoch^h.origin())
		total += len(l.Frames)
	}
	equal(h, "durable frames", total, publishers/3*2*rounds)
}

func testEphemeralBatch(h *harness) {
	a, b, only, closed := name("mixed", "a"), name("mixed", "b"), name("mixed", "only"), name("mixed", "closed")
	h.publishMany(a, 2)
	h.publishMany(closed, 2)
	h.close(closed)
	outcomes := h.publishBatch([]backlog.Publication{
		ephemeral(a, "x"), text(a, "3"), ephemeral(a, "x"), text(b, "1"), ephemeral(only, "x"), ephemeral(b, "x"), text(a, "4"),
		ephemeral(closed, "x"), keyed(closed, "key", "1"), ephemeral(closed, "y"),
	})
	var got []uint64
	for _, o := range outcomes {
		got = append(got, o.Position.Sequence)
		if o.Position.Sequence == 0 || o.Duplicate {
			equal(h, "outcome of an ephemeral frame", o, backlog.Outcome{})
		}
	}
	equalAll(h, "sequences", got, []uint64{0, 3, 0, 1, 0, 0, 4, 0, 1, 0})
	for _, want := range []struct {
		stream   backlog.StreamName
		payloads []string
	}{{a, []string{"1", "2", "3", "4"}}, {b, []string{"1"}}, {closed, []string{"1"}}} {
		l := h.load(allFrames(want.stream))
		equalAll(h, "payloads", payloads(l.Frames), want.payloads)
		equal(h, "ephemeral", l.State.Ephemeral, true)
	}
	h.expectEmpty(only)

	for _, o := range h.publishBatch([]backlog.Publication{ephemeral(name("new"), "1"), ephemeral(name("new"), "2"), ephemeral(b, "3")}) {
		equal(h, "outcome in a batch of ephemeral frames", o, backlog.Outcome{})
	}
	h.expectEmpty(name("new"))
}

// An ephemeral frame earlier in the batch creates the stream but does not advance the
// head that expectations see.
func testEphemeralBatchExpectations(h *harness) {
	stream := name("expectations")
	p := positions(h.publishBatch([]backlog.Publication{
		ephemeral(stream, "x"), expecting(text(stream, "1"), 0), ephemeral(stream, "x"), ephemeral(stream, "x"), expecting(text(stream, "2"), 1),
	}))
	equal(h, "last position", p[4], backlog.Position{Epoch: p[1].Epoch, Sequence: 2})
	_, err := h.PublishBatch(h.context(), []backlog.Publication{ephemeral(stream, "x"), expecting(text(stream, "3"), 3)})
	equal(h, "index", asError[*backlog.BatchError](h, "rejected", err).Index, 1)
	expectHeadMismatch(h, "rejected", err, p[4])

	fresh := name("expectations", "fresh")
	_, err = h.PublishBatch(h.context(), []backlog.Publication{ephemeral(fresh, "x"), expecting(text(fresh, "1"), 0, 0)})
	rejected := asError[*backlog.ExpectationError](h, "the epoch of a stream that does not exist", err)
	if rejected.Head.Sequence != 0 || rejected.Head.Epoch == 0 {
		h.Errorf("the head in the error is %s", rejected.Head)
	}
	equal(h, "exists", h.state(fresh).Exists, false)
	h.publish(expecting(text(fresh, "1"), 0, 0))
}

// A duplicate batch must not republish its ephemeral frames, although they have no keys.
func testEphemeralBatchDuplicates(h *harness) {
	a, b, plain, closed, fresh := name("again", "a"), name("again", "b"), name("again", "plain"), name("again", "closed"), name("again", "fresh")
	batch := []backlog.Publication{ephemeral(b, "x"), keyed(a, "1", "x"), ephemeral(a, "y"), keyed(a, "2", "y"), ephemeral(b, "z")}
	first := h.publishBatch(batch)
	h.publish(text(plain, "x"))
	h.publish(text(closed, "x"))
	h.close(closed)
	before := h.states(a, b, plain, closed, fresh)
	for i, o := range h.publishBatch(batch) {
		want := first[i]
		want.Duplicate = !batch[i].Ephemeral
		equal(h, fmt.Sprintf("outcome %d", i), o, want)
	}
	// These ephemeral frames would create, flag or reopen their streams if published.
	outcomes := h.publishBatch([]backlog.Publication{
		ephemeral(fresh, "x"), ephemeral(plain, "x"), ephemeral(closed, "x"), batch[1], ephemeral(fresh, "x"), batch[3], ephemeral(closed, "x"),
	})
	for i, o := range outcomes {
		equal(h, fmt.Sprintf("outcome %d", i), o.Duplicate, i == 3 || i == 5)
	}
	equalAll(h, "states", h.states(a, b, plain, closed, fresh), before)
	h.publishEphemeral(ephemeral(fresh, "x"))
	h.expectEmpty(fresh)
}

func testEphemeralPartlyDuplicate(h *harness) {
	a, plain, fresh := name("partly", "a"), name("partly", "plain"), name("partly", "fresh")
	known := keyed(a, "known", "x")
	h.publish(known)
	h.publish(text(plain, "x"))
	before := h.states(a, plain, fresh)
	for label, batch := range map[string][]backlog.Publication{
		"a new key": {known, ephemeral(fresh, "x"), keyed(a, "new", "x")},
		"no key":    {ephemeral(plain, "x"), text(fresh, "x"), known, ephemeral(a, "x")},
	} {
		_, err := h.PublishBatch(h.context(), batch)
		require.ErrorIs(h, err, backlog.ErrPartlyDuplicate, label+" among duplicates")
	}
	equalAll(h, "states", h.states(a, plain, fresh), before)
	h.publish(keyed(a, "new", "not known"))
}

func testEphemeralBatchRejected(h *harness) {
	plain, closed, fresh := name("rejected", "plain"), name("rejected", "closed"), name("rejected", "fresh")
	h.publish(keyed(plain, "key", "x"))
	h.publishMany(closed, 2)
	h.close(closed)
	before := h.states(plain, closed, fresh)
	for label, bad := range map[string]backlog.Publication{
		"expectation": expecting(text(plain, "x"), 7),
		"conflict":    keyed(plain, "key", "y"),
	} {
		_, err := h.PublishBatch(h.context(), []backlog.Publication{
			ephemeral(fresh, "x"), ephemeral(closed, "x"), ephemeral(plain, "x"), text(closed, "x"), bad, ephemeral(fresh, "x"),
		})
		equal(h, label+": index", asError[*backlog.BatchError](h, label, err).Index, 4)
	}
	equalAll(h, "states", h.states(plain, closed, fresh), before)
	h.publishEphemeral(ephemeral(closed, "x"))
	h.expectEmpty(closed)
}

// Ephemeral frames must count as activity. Otherwise the janitor removes a stream that
// carries only those, the next frame starts a new epoch, and subscribers see a false
// gap.
func testEphemeralUse(h *harness) {
	const retention = time.Hour
	h.setBounds(backlog.Bounds{StreamRetention: retention}) // no backlog: durable frames are gone after the grace period
	alone, batch, mixed, empty, closed := name("use", "alone"), name("use", "batch"), name("use", "mixed"), name("use", "empty"), name("use", "closed")
	streams := []backlog.StreamName{alone, batch, mixed, empty}
	use := func() {
		h.Helper()
		h.publishEphemeral(ephemeral(alone, "x"))
		h.publishEphemeral(ephemeral(empty, "x"))
		h.publishBatch([]backlog.Publication{ephemeral(batch, "x"), ephemeral(batch, "y"), text(mixed, "1"), ephemeral(mixed, "x"), keyed(mixed, "key", "1")})
	}
	age := func(d time.Duration) {
		h.Helper()
		for _, s := range append(streams, closed) {
			h.hooks.Age(h.T, h.Store, s, d)
		}
		h.hooks.Sweep(h.T, h.Store)
	}
	h.publishMany(empty, 3)
	h.publishEphemeral(ephemeral(closed, "x"))
	use()
	h.close(closed)
	h.hooks.Sweep(h.T, h.Store)
	before := h.states(streams...)
	for range 3 {
		age(50 * time.Minute)
		h.publishEphemeral(ephemeral(alone, "x"))
		h.publishEphemeral(ephemeral(empty, "x"))
		h.publishBatch([]backlog.Publication{ephemeral(batch, "x"), ephemeral(mixed, "x")})
		h.publishBatch([]backlog.Publication{ephemeral(batch, "x")})
	}
	after := h.states(streams...)
	for i, s := range after {
		equal(h, "stream epoch of "+streams[i].Scope, s.StreamEpoch, before[i].StreamEpoch)
		equal(h, "head of "+streams[i].Scope, s.Head, before[i].Head)
	}
	equal(h, "closed stream exists", h.state(closed).Exists, false)

	// Activity within UseInterval is not recorded, but must still keep the stream for
	// its full retention.
	age(40 * time.Second)
	recorded := h.states(streams...)
	h.publishEphemeral(ephemeral(alone, "x"))
	h.publishEphemeral(ephemeral(empty, "x"))
	h.publishBatch([]backlog.Publication{ephemeral(batch, "x"), ephemeral(mixed, "x")})
	equalAll(h, "states within the interval", h.states(streams...), recorded)
	age(retention - 20*time.Second)
	for i, s := range h.states(streams...) {
		equal(h, streams[i].Scope+" exists", s.Exists, true)
	}
	age(backlog.UseInterval)
	for i, s := range h.states(streams...) {
		equal(h, streams[i].Scope+" exists after the retention", s.Exists, false)
	}
}
