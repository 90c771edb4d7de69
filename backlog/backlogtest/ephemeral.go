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
	{"KeptWhileInUse", testEphemeralKeepsStreamAlive},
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
	p := durable(stream, payload)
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
	stream := streamName("stored")
	h.publish(durable(stream, "1"))
	equal(h, "Ephemeral flag before the first ephemeral frame", h.state(stream).Ephemeral, false)
	full := ephemeral(stream, "not stored")
	full.ContentType, full.EventType, full.Headers = "text/plain", "typing", map[string]string{"a": "b"}
	h.publishEphemeral(full)
	large := ephemeral(stream, "")
	large.Payload = binaryPayload(backlog.DefaultMaxFrameBytes)
	h.publishEphemeral(large)
	two := h.publish(durable(stream, "2"))
	equal(h, "sequence", two.Sequence, 2)
	h.publishEphemeral(ephemeral(stream, ""))
	l := h.load(allFrames(stream))
	equal(h, "head", l.State.Head, two)
	equal(h, "ephemeral", l.State.Ephemeral, true)
	equalAll(h, "payloads", payloads(l.Frames), []string{"1", "2"})
	for _, f := range append(l.Frames, h.page(pageAfter(stream, l.Before)).Frames...) {
		equal(h, "Ephemeral flag of a stored frame", f.Ephemeral, false)
	}
}

func testEphemeralCreates(h *harness) {
	stream := streamName("created")
	h.publishEphemeral(ephemeral(stream, "x"))
	s := h.expectEmpty(stream)
	equal(h, "ever closed", s.EverClosed, false)
	equal(h, "previous stream epoch", s.PreviousStreamEpoch, 0)
	if s.Created.IsZero() || s.Updated.Before(s.Created) {
		h.Errorf("got Created %v and Updated %v, want nonzero Created <= Updated", s.Created, s.Updated)
	}
	streams, err := h.ListStreams(h.context(), "", backlog.StreamName{}, 10)
	require.NoError(h, err)
	equalAll(h, "listed", streams, []backlog.StreamState{s})

	equal(h, "first position", h.publish(durable(stream, "1")), backlog.Position{Epoch: s.Head.Epoch, Sequence: 1})
	equalAll(h, "page from the start", payloads(h.page(pageAfter(stream, s.Head)).Frames), []string{"1"})
	equal(h, "ephemeral", h.state(stream).Ephemeral, true)
}

// Only the first ephemeral frame in each LastUsedUpdateInterval writes to the stream's row.
func testEphemeralChangesOnce(h *harness) {
	fresh, used := streamName("once", "fresh"), streamName("once", "used")
	h.publishMany(used, 3)
	before := h.state(used)
	h.publishEphemeral(ephemeral(fresh, "x"))
	h.publishEphemeral(ephemeral(used, "x"))
	after := h.states(fresh, used)
	if after[1].Updated.Before(before.Updated) {
		h.Errorf("Updated moved backward from %v to %v", before.Updated, after[1].Updated)
	}
	before.Ephemeral, before.Updated = true, after[1].Updated
	equal(h, "state after the first ephemeral frame", after[1], before)
	for range 5 {
		h.publishEphemeral(ephemeral(fresh, "x"))
		h.publishBatch([]backlog.Publication{ephemeral(used, "x"), ephemeral(used, "y"), ephemeral(fresh, "z")})
	}
	equalAll(h, "states", h.states(fresh, used), after)
}

func testEphemeralReopens(h *harness) {
	stream := streamName("reopened")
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
	page := h.page(asEstablished(pageAfter(stream, old[0]), oldEpoch))
	equalAll(h, "rest of the old stream epoch", framePositions(page.Frames), old[1:])
	_, err := h.ReadPage(h.context(), 0, pageAfter(stream, old[0]))
	require.ErrorIs(h, err, backlog.ErrEpochGone, "an old position")
	equal(h, "first position", h.publish(durable(stream, "1")), backlog.Position{Epoch: s.Head.Epoch, Sequence: 1})
	equalAll(h, "payloads", payloads(h.load(allFrames(stream)).Frames), []string{"1"})

	// The Ephemeral flag survives a reopen by a durable frame.
	h.close(stream)
	h.publish(durable(stream, "1"))
	equal(h, "ephemeral", h.state(stream).Ephemeral, true)
	h.hooks.Sweep(h.T, h.Store)
	equalAll(h, "payloads after the grace period", payloads(h.load(allFrames(stream)).Frames), []string{"1"})
}

func testCloseEphemeralOnly(h *harness) {
	stream := streamName("closed")
	h.publishEphemeral(ephemeral(stream, "x"))
	s := h.expectEmpty(stream)
	wrong := s.Head.Epoch ^ 1
	_, err := h.CloseStream(h.context(), stream, &wrong)
	expectHeadMismatch(h, "wrong epoch", err, s.Head)
	_, err = h.CloseStream(h.context(), stream, &s.Head.Epoch)
	require.NoError(h, err)
	equal(h, "second close", h.close(stream), backlog.CloseOutcome{Last: s.Head, AlreadyClosed: true})
	closed := h.state(stream)
	equal(h, "closed", closed.Closed && closed.EverClosed && closed.Ephemeral, true)
	equal(h, "head", closed.Head, s.Head)
	h.publishEphemeral(ephemeral(stream, "x"))
	reopened := h.expectEmpty(stream)
	equal(h, "previous stream epoch", reopened.PreviousStreamEpoch, s.StreamEpoch)
	page := h.page(asEstablished(pageAfter(stream, s.Head), s.StreamEpoch))
	equal(h, "head of the old stream epoch", page.State.Head, s.Head)
	equal(h, "frames of the old stream epoch", len(page.Frames), 0)
	h.hooks.Sweep(h.T, h.Store)
	_, err = h.ReadPage(h.context(), 0, asEstablished(pageAfter(stream, s.Head), s.StreamEpoch))
	require.ErrorIs(h, err, backlog.ErrEpochGone, "the old stream epoch after the grace period")
	equal(h, "state after the grace period", h.expectEmpty(stream), reopened)
}

func testEphemeralAfterRestart(h *harness) {
	fresh, used, closed := streamName("restart", "fresh"), streamName("restart", "used"), streamName("restart", "closed")
	h.publishEphemeral(ephemeral(fresh, "x"))
	h.publish(durable(used, "1"))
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
	_, err := h.tryPublish(withExpectedHead(durable(fresh, "x"), 0, head.Epoch^1))
	expectHeadMismatch(h, "wrong epoch", err, head)
	equal(h, "sequence", h.publish(withExpectedHead(durable(fresh, "1"), 0, head.Epoch)).Sequence, 1)
}

func testEphemeralRetention(h *harness) {
	stream, full := streamName("retention", "empty"), streamName("retention", "full")
	h.setBounds(backlog.Bounds{Backlog: 10, StreamRetention: time.Hour})
	h.publish(durable(full, "x"))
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
	stream := streamName("exhausted")
	h.publish(durable(stream, "x"))
	h.hooks.SetHead(h.T, h.Store, stream, backlog.MaxPositionValue)
	h.publishEphemeral(ephemeral(stream, "x"))
	_, err := h.tryPublish(durable(stream, "x"))
	require.ErrorIs(h, err, backlog.ErrSequenceExhausted, "a durable frame")
	h.publishBatch([]backlog.Publication{ephemeral(stream, "x"), durable(streamName("another"), "x")})
	equal(h, "head", h.state(stream).Head.Sequence, backlog.MaxPositionValue)
}

func testEphemeralExpectations(h *harness) {
	fresh, used := streamName("expected", "fresh"), streamName("expected", "used")
	one := h.publish(durable(used, "1"))
	h.publishEphemeral(ephemeral(used, "x"))
	h.publishEphemeral(ephemeral(fresh, "x"))
	start := h.state(fresh).Head
	for label, p := range map[string]backlog.Publication{
		"sequence counting the ephemeral frame":     withExpectedHead(durable(fresh, "x"), 1),
		"the epoch of a stream that does not exist": withExpectedHead(durable(fresh, "x"), 0, 0),
		"wrong epoch": withExpectedHead(durable(fresh, "x"), 0, start.Epoch^1),
	} {
		_, err := h.tryPublish(p)
		expectHeadMismatch(h, label, err, start)
	}
	_, err := h.tryPublish(withExpectedHead(durable(used, "x"), 2))
	expectHeadMismatch(h, "the next sequence", err, one)
	h.publish(withExpectedHead(durable(used, "2"), one.Sequence, one.Epoch))
	h.publish(withExpectedHead(durable(fresh, "1"), 0, start.Epoch))

	ephemeralOnly := streamName("expected", "ephemeral-only")
	h.publishEphemeral(ephemeral(ephemeralOnly, "x"))
	h.close(ephemeralOnly)
	_, err = h.tryPublish(withExpectedHead(durable(ephemeralOnly, "x"), 0, 1))
	expectHeadMismatch(h, "head of a closed stream", err, backlog.Position{})
	h.publish(withExpectedHead(durable(ephemeralOnly, "1"), 0, 0))
}

func testEphemeralLimits(h *harness) {
	extra := []invalidCase{
		{"idempotency_key", "with an ephemeral frame", func(p *backlog.Publication) { p.IdempotencyKey = "key" }},
		{"expected_sequence", "with an ephemeral frame", func(p *backlog.Publication) { *p = withExpectedHead(*p, 0) }},
		{"expected_sequence", "and epoch with an ephemeral frame", func(p *backlog.Publication) { *p = withExpectedHead(*p, 1, 2) }},
	}
	for _, r := range append(invalidCases(), extra...) {
		if r.field == "expected_epoch" { // expected_sequence is rejected first
			continue
		}
		label := r.field + " " + r.reason
		p := ephemeral(streamName("rejected"), "x")
		r.change(&p)
		_, err := h.tryPublish(p)
		equal(h, label+": field", asError[*backlog.LimitError](h, label, err).Field, r.field)
		_, err = h.PublishBatch(h.context(), []backlog.Publication{ephemeral(streamName("good"), "x"), p})
		equal(h, label+" in a batch: field", asError[*backlog.LimitError](h, label+" in a batch", err).Field, r.field)
		equal(h, label+": index", asError[*backlog.BatchError](h, label, err).Index, 1)
	}
	batch := make([]backlog.Publication, backlog.MaxBatchFrames+1)
	for i := range batch {
		batch[i] = ephemeral(streamName("many"), "")
	}
	_, err := h.PublishBatch(h.context(), batch)
	require.ErrorAs(h, err, new(*backlog.LimitError), "too many frames")
	streams, err := h.ListStreams(h.context(), "", backlog.StreamName{}, 1000)
	require.NoError(h, err)
	require.Empty(h, streams, "rejected publishes must not create streams")
	h.publishBatch(batch[1:])
	h.expectEmpty(streamName("many"))
}

// Ephemeral frames, durable frames and mixed batches race to create the same streams.
func testEphemeralPublishers(h *harness) {
	const publishers, rounds, streams = 9, 6, 3
	errs := concurrently(h, publishers, func(ctx context.Context, i int) error {
		for n := range rounds {
			stream := streamName("race", fmt.Sprint(n%streams))
			var err error
			switch i % 3 {
			case 0:
				_, err = backlog.Publish(ctx, h.Store, ephemeral(stream, "x"))
			case 1:
				_, err = backlog.Publish(ctx, h.Store, durable(stream, "x"))
			default:
				_, err = h.PublishBatch(ctx, []backlog.Publication{ephemeral(stream, "x"), durable(stream, "x"), ephemeral(stream, "x")})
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
		l := h.load(allFrames(streamName("race", fmt.Sprint(n))))
		expectContiguous(h, l.Frames, 1)
		equal(h, "ephemeral", l.State.Ephemeral, true)
		equal(h, "epoch", l.State.Head.Epoch, l.State.StreamEpoch^h.origin())
		total += len(l.Frames)
	}
	equal(h, "durable frames", total, publishers/3*2*rounds)
}

func testEphemeralBatch(h *harness) {
	a, b, ephemeralOnly, closed := streamName("mixed", "a"), streamName("mixed", "b"), streamName("mixed", "ephemeral-only"), streamName("mixed", "closed")
	h.publishMany(a, 2)
	h.publishMany(closed, 2)
	h.close(closed)
	outcomes := h.publishBatch([]backlog.Publication{
		ephemeral(a, "x"), durable(a, "3"), ephemeral(a, "x"), durable(b, "1"), ephemeral(ephemeralOnly, "x"), ephemeral(b, "x"), durable(a, "4"),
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
	h.expectEmpty(ephemeralOnly)

	for _, o := range h.publishBatch([]backlog.Publication{ephemeral(streamName("new"), "1"), ephemeral(streamName("new"), "2"), ephemeral(b, "3")}) {
		equal(h, "outcome in a batch of ephemeral frames", o, backlog.Outcome{})
	}
	h.expectEmpty(streamName("new"))
}

// An ephemeral frame earlier in the batch creates the stream but does not advance the
// head that expectations see.
func testEphemeralBatchExpectations(h *harness) {
	stream := streamName("expectations")
	p := positions(h.publishBatch([]backlog.Publication{
		ephemeral(stream, "x"), withExpectedHead(durable(stream, "1"), 0), ephemeral(stream, "x"), ephemeral(stream, "x"), withExpectedHead(durable(stream, "2"), 1),
	}))
	equal(h, "last position", p[4], backlog.Position{Epoch: p[1].Epoch, Sequence: 2})
	_, err := h.PublishBatch(h.context(), []backlog.Publication{ephemeral(stream, "x"), withExpectedHead(durable(stream, "3"), 3)})
	equal(h, "index", asError[*backlog.BatchError](h, "rejected", err).Index, 1)
	expectHeadMismatch(h, "rejected", err, p[4])

	fresh := streamName("expectations", "fresh")
	_, err = h.PublishBatch(h.context(), []backlog.Publication{ephemeral(fresh, "x"), withExpectedHead(durable(fresh, "1"), 0, 0)})
	rejected := asError[*backlog.ExpectationError](h, "the epoch of a stream that does not exist", err)
	if rejected.Head.Sequence != 0 || rejected.Head.Epoch == 0 {
		h.Errorf("ExpectationError.Head = %s, want a nonzero epoch and sequence 0", rejected.Head)
	}
	equal(h, "exists", h.state(fresh).Exists, false)
	h.publish(withExpectedHead(durable(fresh, "1"), 0, 0))
}

// A duplicate batch must not republish its ephemeral frames, although they have no
// idempotency keys.
func testEphemeralBatchDuplicates(h *harness) {
	a, b, durableOnly, closed, fresh := streamName("retry", "a"), streamName("retry", "b"), streamName("retry", "plain"), streamName("retry", "closed"), streamName("retry", "fresh")
	batch := []backlog.Publication{ephemeral(b, "x"), keyed(a, "1", "x"), ephemeral(a, "y"), keyed(a, "2", "y"), ephemeral(b, "z")}
	first := h.publishBatch(batch)
	h.publish(durable(durableOnly, "x"))
	h.publish(durable(closed, "x"))
	h.close(closed)
	before := h.states(a, b, durableOnly, closed, fresh)
	for i, o := range h.publishBatch(batch) {
		want := first[i]
		want.Duplicate = !batch[i].Ephemeral
		equal(h, fmt.Sprintf("outcome %d", i), o, want)
	}
	// These ephemeral frames would, if published, create a stream, set its Ephemeral flag
	// or reopen it.
	outcomes := h.publishBatch([]backlog.Publication{
		ephemeral(fresh, "x"), ephemeral(durableOnly, "x"), ephemeral(closed, "x"), batch[1], ephemeral(fresh, "x"), batch[3], ephemeral(closed, "x"),
	})
	for i, o := range outcomes {
		equal(h, fmt.Sprintf("outcome %d", i), o.Duplicate, i == 3 || i == 5)
	}
	equalAll(h, "states", h.states(a, b, durableOnly, closed, fresh), before)
	h.publishEphemeral(ephemeral(fresh, "x"))
	h.expectEmpty(fresh)
}

func testEphemeralPartlyDuplicate(h *harness) {
	a, durableOnly, fresh := streamName("partly", "a"), streamName("partly", "plain"), streamName("partly", "fresh")
	known := keyed(a, "known", "x")
	h.publish(known)
	h.publish(durable(durableOnly, "x"))
	before := h.states(a, durableOnly, fresh)
	for label, batch := range map[string][]backlog.Publication{
		"a new key": {known, ephemeral(fresh, "x"), keyed(a, "new", "x")},
		"no key":    {ephemeral(durableOnly, "x"), durable(fresh, "x"), known, ephemeral(a, "x")},
	} {
		_, err := h.PublishBatch(h.context(), batch)
		require.ErrorIs(h, err, backlog.ErrPartlyDuplicate, label+" among duplicates")
	}
	equalAll(h, "states", h.states(a, durableOnly, fresh), before)
	h.publish(keyed(a, "new", "key is still unused"))
}

func testEphemeralBatchRejected(h *harness) {
	durableOnly, closed, fresh := streamName("rejected", "plain"), streamName("rejected", "closed"), streamName("rejected", "fresh")
	h.publish(keyed(durableOnly, "key", "x"))
	h.publishMany(closed, 2)
	h.close(closed)
	before := h.states(durableOnly, closed, fresh)
	for label, bad := range map[string]backlog.Publication{
		"expectation": withExpectedHead(durable(durableOnly, "x"), 7),
		"conflict":    keyed(durableOnly, "key", "y"),
	} {
		_, err := h.PublishBatch(h.context(), []backlog.Publication{
			ephemeral(fresh, "x"), ephemeral(closed, "x"), ephemeral(durableOnly, "x"), durable(closed, "x"), bad, ephemeral(fresh, "x"),
		})
		equal(h, label+": index", asError[*backlog.BatchError](h, label, err).Index, 4)
	}
	equalAll(h, "states", h.states(durableOnly, closed, fresh), before)
	h.publishEphemeral(ephemeral(closed, "x"))
	h.expectEmpty(closed)
}

// Ephemeral frames must count as activity. Otherwise the janitor removes a stream that
// carries only those, the next frame starts a new epoch, and subscribers see a false
// gap.
func testEphemeralKeepsStreamAlive(h *harness) {
	const retention = time.Hour
	h.setBounds(backlog.Bounds{StreamRetention: retention}) // no backlog: durable frames are gone after the grace period
	single, batch, mixed, empty, closed := streamName("use", "single"), streamName("use", "batch"), streamName("use", "mixed"), streamName("use", "empty"), streamName("use", "closed")
	streams := []backlog.StreamName{single, batch, mixed, empty}
	use := func() {
		h.Helper()
		h.publishEphemeral(ephemeral(single, "x"))
		h.publishEphemeral(ephemeral(empty, "x"))
		h.publishBatch([]backlog.Publication{ephemeral(batch, "x"), ephemeral(batch, "y"), durable(mixed, "1"), ephemeral(mixed, "x"), keyed(mixed, "key", "1")})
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
		h.publishEphemeral(ephemeral(single, "x"))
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

	// Activity within LastUsedUpdateInterval is not recorded, but must still keep the stream for
	// its full retention.
	age(40 * time.Second)
	recorded := h.states(streams...)
	h.publishEphemeral(ephemeral(single, "x"))
	h.publishEphemeral(ephemeral(empty, "x"))
	h.publishBatch([]backlog.Publication{ephemeral(batch, "x"), ephemeral(mixed, "x")})
	equalAll(h, "states within the interval", h.states(streams...), recorded)
	age(retention - 20*time.Second)
	for i, s := range h.states(streams...) {
		equal(h, streams[i].Scope+" exists", s.Exists, true)
	}
	age(backlog.LastUsedUpdateInterval)
	for i, s := range h.states(streams...) {
		equal(h, streams[i].Scope+" exists after the retention", s.Exists, false)
	}
}
