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
	{"UpdatesStreamOnce", testEphemeralUpdatesStreamOnce},
	{"ReopensClosedStream", testEphemeralReopens},
	{"ClosingWithoutDurableFrames", testCloseEphemeralOnly},
	{"StoreRestart", testEphemeralAfterRestart},
	{"RemovedAfterStreamRetention", testEphemeralRetention},
	{"NeverStoredRetention", testNeverStoredRetention},
	{"KeptWhileInUse", testEphemeralKeepsStreamAlive},
	{"ExhaustedSequence", testEphemeralExhaustedSequence},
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

// expectOnlyEphemeral asserts that the stream's current epoch has carried only ephemeral
// frames, and returns its state.
func (h *harness) expectOnlyEphemeral(stream backlog.StreamName) backlog.StreamState {
	h.Helper()
	l := h.load(backlog.LoadRequest{Stream: stream, MaxFrames: 10, MaxBytes: 100, LookupSequences: []uint64{0, 1}})
	s := l.State
	equal(h, "exists, ephemeral, closed", [3]bool{s.Exists, s.Ephemeral, s.Closed}, [3]bool{true, true, false})
	start := backlog.Position{Epoch: s.StreamEpoch ^ h.origin()}
	equal(h, "head", s.Head, start)
	equal(h, "base", s.Base, start)
	equal(h, "position before the loaded frames", l.Before, start)
	equal(h, "floor", s.Floor, 0)
	equal(h, "frames", len(l.Frames), 0)
	equalAll(h, "lookup results", l.LookupResults, []backlog.Position{start, {Sequence: 1}})
	equal(h, "frames of a page", len(h.page(pageRequestAfter(stream, start)).Frames), 0)
	return s
}

func testEphemeralNotStored(h *harness) {
	stream := streamName("stored")
	h.publish(durable(stream, "1"))
	equal(h, "Ephemeral flag before the first ephemeral frame", h.state(stream).Ephemeral, false)
	withMetadata := ephemeral(stream, "not stored")
	withMetadata.ContentType, withMetadata.EventType, withMetadata.Headers = "text/plain", "typing", map[string]string{"a": "b"}
	h.publishEphemeral(withMetadata)
	largeFrame := ephemeral(stream, "")
	largeFrame.Payload = binaryPayload(backlog.DefaultMaxFrameBytes)
	h.publishEphemeral(largeFrame)
	secondPosition := h.publish(durable(stream, "2"))
	equal(h, "sequence", secondPosition.Sequence, 2)
	h.publishEphemeral(ephemeral(stream, ""))
	l := h.load(allFramesRequest(stream))
	equal(h, "head", l.State.Head, secondPosition)
	equal(h, "Ephemeral flag", l.State.Ephemeral, true)
	equalAll(h, "payloads", payloads(l.Frames), []string{"1", "2"})
	for _, f := range append(l.Frames, h.page(pageRequestAfter(stream, l.Before)).Frames...) {
		equal(h, "Ephemeral flag of a stored frame", f.Ephemeral, false)
	}
}

func testEphemeralCreates(h *harness) {
	stream := streamName("created")
	h.publishEphemeral(ephemeral(stream, "x"))
	s := h.expectOnlyEphemeral(stream)
	equal(h, "ever closed", s.EverClosed, false)
	equal(h, "previous stream epoch", s.PreviousStreamEpoch, 0)
	if s.Created.IsZero() || s.Updated.Before(s.Created) {
		h.Errorf("got Created %v and Updated %v, want nonzero Created <= Updated", s.Created, s.Updated)
	}
	equalAll(h, "listed streams", h.listAll(), []backlog.StreamName{stream})

	equal(h, "first position", h.publish(durable(stream, "1")), backlog.Position{Epoch: s.Head.Epoch, Sequence: 1})
	equalAll(h, "page from the start", payloads(h.page(pageRequestAfter(stream, s.Head)).Frames), []string{"1"})
	equal(h, "Ephemeral flag", h.state(stream).Ephemeral, true)
}

// Only the first ephemeral frame in each LastUsedUpdateInterval writes to the stream's row.
func testEphemeralUpdatesStreamOnce(h *harness) {
	newStream, existingStream := streamName("once", "fresh"), streamName("once", "used")
	h.publishMany(existingStream, 3)
	before := h.state(existingStream)
	h.publishEphemeral(ephemeral(newStream, "x"))
	h.publishEphemeral(ephemeral(existingStream, "x"))
	after := h.states(newStream, existingStream)
	if after[1].Updated.Before(before.Updated) {
		h.Errorf("Updated moved backward from %v to %v", before.Updated, after[1].Updated)
	}
	before.Ephemeral, before.Updated = true, after[1].Updated
	equal(h, "state after the first ephemeral frame", after[1], before)
	for range 5 {
		h.publishEphemeral(ephemeral(newStream, "x"))
		h.publishBatch([]backlog.Publication{ephemeral(existingStream, "x"), ephemeral(existingStream, "y"), ephemeral(newStream, "z")})
	}
	equalAll(h, "states", h.states(newStream, existingStream), after)
}

func testEphemeralReopens(h *harness) {
	stream := streamName("reopened")
	oldPositions := h.publishMany(stream, 3)
	oldEpoch := h.state(stream).StreamEpoch
	h.close(stream)
	h.publishEphemeral(ephemeral(stream, "x"))
	s := h.expectOnlyEphemeral(stream)
	equal(h, "ever closed", s.EverClosed, true)
	equal(h, "previous stream epoch", s.PreviousStreamEpoch, oldEpoch)
	if s.StreamEpoch == oldEpoch {
		h.Error("the reopened stream reused its epoch")
	}
	page := h.page(forEstablishedSubscription(pageRequestAfter(stream, oldPositions[0]), oldEpoch))
	equalAll(h, "rest of the old stream epoch", framePositions(page.Frames), oldPositions[1:])
	_, err := h.ReadPage(h.context(), 0, pageRequestAfter(stream, oldPositions[0]))
	require.ErrorIs(h, err, backlog.ErrEpochGone, "an old position")
	equal(h, "first position", h.publish(durable(stream, "1")), backlog.Position{Epoch: s.Head.Epoch, Sequence: 1})
	equalAll(h, "payloads", payloads(h.load(allFramesRequest(stream)).Frames), []string{"1"})

	// The Ephemeral flag stays set when a durable frame reopens the stream.
	h.close(stream)
	h.publish(durable(stream, "1"))
	equal(h, "Ephemeral flag", h.state(stream).Ephemeral, true)
	h.hooks.Sweep(h.T, h.Store)
	equalAll(h, "payloads after the grace period", payloads(h.load(allFramesRequest(stream)).Frames), []string{"1"})
}

func testCloseEphemeralOnly(h *harness) {
	stream := streamName("closed")
	h.publishEphemeral(ephemeral(stream, "x"))
	s := h.expectOnlyEphemeral(stream)
	wrongEpoch := s.Head.Epoch ^ 1
	_, err := h.CloseStream(h.context(), stream, &wrongEpoch)
	expectHeadMismatch(h, "wrong epoch", err, backlog.Position{})
	for _, epoch := range []uint64{0, 0, s.Head.Epoch} { // a close and two retries
		_, err = h.CloseStream(h.context(), stream, &epoch)
		require.NoError(h, err)
	}
	equal(h, "second close", h.close(stream), backlog.CloseOutcome{Last: s.Head, AlreadyClosed: true})
	closedState := h.state(stream)
	equal(h, "closed", closedState.Closed && closedState.EverClosed && closedState.Ephemeral, true)
	equal(h, "head", closedState.Head, s.Head)
	h.publishEphemeral(ephemeral(stream, "x"))
	reopened := h.expectOnlyEphemeral(stream)
	equal(h, "previous stream epoch", reopened.PreviousStreamEpoch, s.StreamEpoch)
	page := h.page(forEstablishedSubscription(pageRequestAfter(stream, s.Head), s.StreamEpoch))
	equal(h, "head of the old stream epoch", page.State.Head, s.Head)
	equal(h, "frames of the old stream epoch", len(page.Frames), 0)
	h.hooks.Sweep(h.T, h.Store)
	_, err = h.ReadPage(h.context(), 0, forEstablishedSubscription(pageRequestAfter(stream, s.Head), s.StreamEpoch))
	require.ErrorIs(h, err, backlog.ErrEpochGone, "the old stream epoch after the grace period")
	equal(h, "state after the grace period", h.expectOnlyEphemeral(stream), reopened)
}

func testEphemeralAfterRestart(h *harness) {
	newStream, existingStream, closedStream := streamName("restart", "fresh"), streamName("restart", "used"), streamName("restart", "closed")
	h.publishEphemeral(ephemeral(newStream, "x"))
	h.publish(durable(existingStream, "1"))
	h.publishEphemeral(ephemeral(existingStream, "x"))
	h.publishEphemeral(ephemeral(closedStream, "x"))
	h.close(closedStream)
	before := h.states(newStream, existingStream, closedStream)
	h.Store = h.hooks.Reopen(h.T, h.Store)
	equalAll(h, "states", h.states(newStream, existingStream, closedStream), before)
	h.publishEphemeral(ephemeral(newStream, "y"))
	h.publishEphemeral(ephemeral(existingStream, "y"))
	equalAll(h, "states after more ephemeral frames", h.states(newStream, existingStream, closedStream), before)
	head := before[0].Head
	_, err := h.tryPublish(withExpectedHead(durable(newStream, "x"), 0, head.Epoch^1))
	expectHeadMismatch(h, "wrong epoch", err, backlog.Position{})
	equal(h, "sequence", h.publish(withExpectedHead(durable(newStream, "1"), 0, 0)).Sequence, 1)
}

func testNeverStoredRetention(h *harness) {
	h.setPolicy(backlog.Policy{Channel: "kept/", Prefix: true, StreamRetention: new(backlog.DefaultBounds.StreamRetention)})
	removed, recent, withPolicy := streamName("removed"), streamName("recent"), streamName("kept/typing")
	sealed, reopened := streamName("sealed"), streamName("reopened")
	h.publish(durable(reopened, "x"))
	h.close(reopened)
	streams := []backlog.StreamName{removed, recent, withPolicy, sealed, reopened}
	for _, s := range streams {
		h.publishEphemeral(ephemeral(s, "x"))
	}
	_, err := h.SealStream(h.context(), sealed)
	require.NoError(h, err)
	h.hooks.Sweep(h.T, h.Store)
	for _, s := range streams {
		age := backlog.NeverStoredRetention + 2*backlog.LastUsedUpdateInterval
		if s == recent {
			age = backlog.NeverStoredRetention / 2
		}
		h.hooks.Age(h.T, h.Store, s, age)
	}
	h.hooks.Sweep(h.T, h.Store)
	for _, s := range streams {
		equal(h, s.Channel+" exists", h.state(s).Exists, s != removed)
	}
}

func testEphemeralRetention(h *harness) {
	stream, durableStream := streamName("retention", "empty"), streamName("retention", "full")
	h.setBounds(backlog.Bounds{Backlog: 10, StreamRetention: time.Hour})
	h.publish(durable(durableStream, "x"))
	h.publishEphemeral(ephemeral(durableStream, "x"))
	h.publishEphemeral(ephemeral(stream, "x"))
	h.hooks.Sweep(h.T, h.Store)
	oldState := h.expectOnlyEphemeral(stream)
	for _, s := range []backlog.StreamName{stream, durableStream} {
		h.hooks.Age(h.T, h.Store, s, 2*time.Hour)
	}
	h.hooks.Sweep(h.T, h.Store)
	equal(h, "empty stream exists after the retention", h.state(stream).Exists, false)
	equal(h, "stream with frames exists", h.state(durableStream).Exists, true)
	h.publishEphemeral(ephemeral(stream, "x"))
	if h.expectOnlyEphemeral(stream).StreamEpoch == oldState.StreamEpoch {
		h.Error("the recreated stream reused its epoch")
	}
}

// Ephemeral frames need no sequence number, so a stream that has run out of sequence
// numbers still accepts them.
func testEphemeralExhaustedSequence(h *harness) {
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
	newStream, existingStream := streamName("expected", "fresh"), streamName("expected", "used")
	firstPosition := h.publish(durable(existingStream, "1"))
	h.publishEphemeral(ephemeral(existingStream, "x"))
	h.publishEphemeral(ephemeral(newStream, "x"))
	start := h.state(newStream).Head
	for label, p := range map[string]backlog.Publication{
		"sequence counting the ephemeral frame": withExpectedHead(durable(newStream, "x"), 1),
		"an epoch that clients never see":       withExpectedHead(durable(newStream, "x"), 0, start.Epoch),
	} {
		_, err := h.tryPublish(p)
		expectHeadMismatch(h, label, err, backlog.Position{})
	}
	_, err := h.tryPublish(withExpectedHead(durable(existingStream, "x"), 2))
	expectHeadMismatch(h, "the next sequence", err, firstPosition)
	h.publish(withExpectedHead(durable(existingStream, "2"), firstPosition.Sequence, firstPosition.Epoch))
	h.publish(withExpectedHead(durable(newStream, "1"), 0, 0))

	ephemeralOnly := streamName("expected", "ephemeral-only")
	h.publishEphemeral(ephemeral(ephemeralOnly, "x"))
	h.close(ephemeralOnly)
	_, err = h.tryPublish(withExpectedHead(durable(ephemeralOnly, "x"), 0, 1))
	expectHeadMismatch(h, "head of a closed stream", err, backlog.Position{})
	h.publish(withExpectedHead(durable(ephemeralOnly, "1"), 0, 0))
}

func testEphemeralLimits(h *harness) {
	ephemeralCases := []invalidCase{
		{"idempotency_key", "with an ephemeral frame", func(p *backlog.Publication) { p.IdempotencyKey = "key" }},
		{"expected_sequence", "with an ephemeral frame", func(p *backlog.Publication) { *p = withExpectedHead(*p, 0) }},
		{"expected_sequence", "and epoch with an ephemeral frame", func(p *backlog.Publication) { *p = withExpectedHead(*p, 1, 2) }},
	}
	for _, r := range append(invalidCases(), ephemeralCases...) {
		if r.field == "expected_epoch" { // expected_sequence is rejected first
			continue
		}
		label := r.field + " " + r.reason
		p := ephemeral(streamName("rejected"), "x")
		r.change(&p)
		_, err := h.tryPublish(p)
		equal(h, label+": field", requireErrorAs[*backlog.LimitError](h, label, err).Field, r.field)
		_, err = h.PublishBatch(h.context(), []backlog.Publication{ephemeral(streamName("good"), "x"), p})
		equal(h, label+" in a batch: field", requireErrorAs[*backlog.LimitError](h, label+" in a batch", err).Field, r.field)
		equal(h, label+": index", requireErrorAs[*backlog.BatchError](h, label, err).Index, 1)
	}
	batch := make([]backlog.Publication, backlog.MaxBatchFrames+1)
	for i := range batch {
		batch[i] = ephemeral(streamName("many"), "")
	}
	_, err := h.PublishBatch(h.context(), batch)
	require.ErrorAs(h, err, new(*backlog.LimitError), "too many frames")
	require.Empty(h, h.listAll(), "rejected publishes must not create streams")
	h.publishBatch(batch[1:])
	h.expectOnlyEphemeral(streamName("many"))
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
		l := h.load(allFramesRequest(streamName("race", fmt.Sprint(n))))
		expectContiguous(h, l.Frames, 1)
		equal(h, "Ephemeral flag", l.State.Ephemeral, true)
		equal(h, "epoch", l.State.Head.Epoch, l.State.StreamEpoch^h.origin())
		total += len(l.Frames)
	}
	equal(h, "durable frames", total, publishers/3*2*rounds)
}

func testEphemeralBatch(h *harness) {
	a, b, ephemeralOnly, closedStream := streamName("mixed", "a"), streamName("mixed", "b"), streamName("mixed", "ephemeral-only"), streamName("mixed", "closed")
	h.publishMany(a, 2)
	h.publishMany(closedStream, 2)
	h.close(closedStream)
	outcomes := h.publishBatch([]backlog.Publication{
		ephemeral(a, "x"), durable(a, "3"), ephemeral(a, "x"), durable(b, "1"), ephemeral(ephemeralOnly, "x"), ephemeral(b, "x"), durable(a, "4"),
		ephemeral(closedStream, "x"), keyed(closedStream, "key", "1"), ephemeral(closedStream, "y"),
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
	}{{a, []string{"1", "2", "3", "4"}}, {b, []string{"1"}}, {closedStream, []string{"1"}}} {
		l := h.load(allFramesRequest(want.stream))
		equalAll(h, "payloads", payloads(l.Frames), want.payloads)
		equal(h, "Ephemeral flag", l.State.Ephemeral, true)
	}
	h.expectOnlyEphemeral(ephemeralOnly)

	for _, o := range h.publishBatch([]backlog.Publication{ephemeral(streamName("new"), "1"), ephemeral(streamName("new"), "2"), ephemeral(b, "3")}) {
		equal(h, "outcome in a batch of ephemeral frames", o, backlog.Outcome{})
	}
	h.expectOnlyEphemeral(streamName("new"))
}

// An ephemeral frame earlier in the batch creates the stream but does not advance its head,
// so the frame does not count toward a later frame's expected sequence.
func testEphemeralBatchExpectations(h *harness) {
	stream := streamName("expectations")
	p := positions(h.publishBatch([]backlog.Publication{
		ephemeral(stream, "x"), withExpectedHead(durable(stream, "1"), 0), ephemeral(stream, "x"), ephemeral(stream, "x"), withExpectedHead(durable(stream, "2"), 1),
	}))
	equal(h, "last position", p[4], backlog.Position{Epoch: p[1].Epoch, Sequence: 2})
	_, err := h.PublishBatch(h.context(), []backlog.Publication{ephemeral(stream, "x"), withExpectedHead(durable(stream, "3"), 3)})
	equal(h, "index", requireErrorAs[*backlog.BatchError](h, "rejected", err).Index, 1)
	expectHeadMismatch(h, "rejected", err, p[4])

	newStream := streamName("expectations", "fresh")
	_, err = h.PublishBatch(h.context(), []backlog.Publication{ephemeral(newStream, "x"), withExpectedHead(durable(newStream, "1"), 0, 1)})
	expectHeadMismatch(h, "wrong epoch", err, backlog.Position{})
	equal(h, "exists", h.state(newStream).Exists, false)
	h.publishBatch([]backlog.Publication{ephemeral(newStream, "x"), withExpectedHead(durable(newStream, "1"), 0, 0)})
}

// A duplicate batch must not republish its ephemeral frames, although they have no
// idempotency keys.
func testEphemeralBatchDuplicates(h *harness) {
	a, b := streamName("retry", "a"), streamName("retry", "b")
	durableOnly, closedStream, newStream := streamName("retry", "plain"), streamName("retry", "closed"), streamName("retry", "fresh")
	batch := []backlog.Publication{ephemeral(b, "x"), keyed(a, "1", "x"), ephemeral(a, "y"), keyed(a, "2", "y"), ephemeral(b, "z")}
	first := h.publishBatch(batch)
	h.publish(durable(durableOnly, "x"))
	h.publish(durable(closedStream, "x"))
	h.close(closedStream)
	before := h.states(a, b, durableOnly, closedStream, newStream)
	for i, o := range h.publishBatch(batch) {
		want := first[i]
		want.Duplicate = !batch[i].Ephemeral
		equal(h, fmt.Sprintf("outcome %d", i), o, want)
	}
	// These ephemeral frames would, if published, create a stream, set its Ephemeral flag
	// or reopen it.
	outcomes := h.publishBatch([]backlog.Publication{
		ephemeral(newStream, "x"), ephemeral(durableOnly, "x"), ephemeral(closedStream, "x"), batch[1], ephemeral(newStream, "x"), batch[3], ephemeral(closedStream, "x"),
	})
	for i, o := range outcomes {
		equal(h, fmt.Sprintf("outcome %d", i), o.Duplicate, i == 3 || i == 5)
	}
	equalAll(h, "states", h.states(a, b, durableOnly, closedStream, newStream), before)
	h.publishEphemeral(ephemeral(newStream, "x"))
	h.expectOnlyEphemeral(newStream)
}

func testEphemeralPartlyDuplicate(h *harness) {
	a, durableOnly, newStream := streamName("partly", "a"), streamName("partly", "plain"), streamName("partly", "fresh")
	duplicate := keyed(a, "known", "x")
	h.publish(duplicate)
	h.publish(durable(durableOnly, "x"))
	before := h.states(a, durableOnly, newStream)
	for label, batch := range map[string][]backlog.Publication{
		"a new key": {duplicate, ephemeral(newStream, "x"), keyed(a, "new", "x")},
		"no key":    {ephemeral(durableOnly, "x"), durable(newStream, "x"), duplicate, ephemeral(a, "x")},
	} {
		_, err := h.PublishBatch(h.context(), batch)
		require.ErrorIs(h, err, backlog.ErrPartlyDuplicate, label+" among duplicates")
	}
	equalAll(h, "states", h.states(a, durableOnly, newStream), before)
	h.publish(keyed(a, "new", "key is still unused"))
}

func testEphemeralBatchRejected(h *harness) {
	durableOnly, closedStream, newStream := streamName("rejected", "plain"), streamName("rejected", "closed"), streamName("rejected", "fresh")
	h.publish(keyed(durableOnly, "key", "x"))
	h.publishMany(closedStream, 2)
	h.close(closedStream)
	before := h.states(durableOnly, closedStream, newStream)
	for label, rejectedFrame := range map[string]backlog.Publication{
		"expectation": withExpectedHead(durable(durableOnly, "x"), 7),
		"conflict":    keyed(durableOnly, "key", "y"),
	} {
		_, err := h.PublishBatch(h.context(), []backlog.Publication{
			ephemeral(newStream, "x"), ephemeral(closedStream, "x"), ephemeral(durableOnly, "x"), durable(closedStream, "x"), rejectedFrame, ephemeral(newStream, "x"),
		})
		equal(h, label+": index", requireErrorAs[*backlog.BatchError](h, label, err).Index, 4)
	}
	equalAll(h, "states", h.states(durableOnly, closedStream, newStream), before)
	h.publishEphemeral(ephemeral(closedStream, "x"))
	h.expectOnlyEphemeral(closedStream)
}

// Ephemeral frames must count as activity. Otherwise background cleanup would remove a
// stream that carries only ephemeral frames. The next frame would then start a new epoch,
// and subscribers would see a false gap.
func testEphemeralKeepsStreamAlive(h *harness) {
	const retention = time.Hour
	h.setBounds(backlog.Bounds{StreamRetention: retention}) // no backlog: durable frames are gone after the grace period
	singleFrameStream, batchStream, mixedStream := streamName("use", "single"), streamName("use", "batch"), streamName("use", "mixed")
	trimmedStream, closedStream := streamName("use", "trimmed"), streamName("use", "closed")
	streams := []backlog.StreamName{singleFrameStream, batchStream, mixedStream, trimmedStream}
	publishInitialFrames := func() {
		h.Helper()
		h.publishEphemeral(ephemeral(singleFrameStream, "x"))
		h.publishEphemeral(ephemeral(trimmedStream, "x"))
		h.publishBatch([]backlog.Publication{ephemeral(batchStream, "x"), ephemeral(batchStream, "y"), durable(mixedStream, "1"), ephemeral(mixedStream, "x"), keyed(mixedStream, "key", "1")})
	}
	ageAndSweep := func(d time.Duration) {
		h.Helper()
		for _, s := range append(streams, closedStream) {
			h.hooks.Age(h.T, h.Store, s, d)
		}
		h.hooks.Sweep(h.T, h.Store)
	}
	h.publishMany(trimmedStream, 3)
	h.publishEphemeral(ephemeral(closedStream, "x"))
	publishInitialFrames()
	h.close(closedStream)
	h.hooks.Sweep(h.T, h.Store)
	before := h.states(streams...)
	for range 3 {
		ageAndSweep(50 * time.Minute)
		h.publishEphemeral(ephemeral(singleFrameStream, "x"))
		h.publishEphemeral(ephemeral(trimmedStream, "x"))
		h.publishBatch([]backlog.Publication{ephemeral(batchStream, "x"), ephemeral(mixedStream, "x")})
		h.publishBatch([]backlog.Publication{ephemeral(batchStream, "x")})
	}
	after := h.states(streams...)
	for i, s := range after {
		equal(h, "stream epoch of "+streams[i].Scope, s.StreamEpoch, before[i].StreamEpoch)
		equal(h, "head of "+streams[i].Scope, s.Head, before[i].Head)
	}
	equal(h, "closed stream exists", h.state(closedStream).Exists, false)

	// A publish does not update the stream's row if the previous update was less than
	// LastUsedUpdateInterval ago. The stream must nevertheless be kept for the full
	// retention period after that publish.
	ageAndSweep(40 * time.Second)
	statesBeforePublish := h.states(streams...)
	h.publishEphemeral(ephemeral(singleFrameStream, "x"))
	h.publishEphemeral(ephemeral(trimmedStream, "x"))
	h.publishBatch([]backlog.Publication{ephemeral(batchStream, "x"), ephemeral(mixedStream, "x")})
	equalAll(h, "states within the interval", h.states(streams...), statesBeforePublish)
	ageAndSweep(retention - 20*time.Second)
	for i, s := range h.states(streams...) {
		equal(h, streams[i].Scope+" exists", s.Exists, true)
	}
	ageAndSweep(backlog.LastUsedUpdateInterval)
	for i, s := range h.states(streams...) {
		equal(h, streams[i].Scope+" exists after the retention", s.Exists, false)
	}
}
