package backlogtest

import (
	"time"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
)

// sealingTests cover sealed streams, which keep their frames but accept no new ones.
var sealingTests = []test{
	{"KeepsFramesUntilClosed", testSealKeepsFrames},
	{"UnusedAndClosedStreams", testSealUnusedAndClosed},
	{"WithLastFrame", testSealWithLastFrame},
	{"InBatch", testSealInBatch},
	{"Retention", testSealedRetention},
	{"KeepsAllFramesByDefault", testKeepsAllFrames},
}

func withSeal(p backlog.Publication) backlog.Publication {
	p.Seal = true
	return p
}

func (h *harness) seal(stream backlog.StreamName) backlog.SealOutcome {
	h.Helper()
	o, err := h.SealStream(h.context(), stream)
	require.NoError(h, err, "seal %q", stream)
	return o
}

// expectSealed asserts that a stream rejects every kind of frame and that its final
// position equals last.
func expectSealed(h *harness, stream backlog.StreamName, last backlog.Position) {
	h.Helper()
	lateFrame := durable(stream, "late")
	for _, p := range []backlog.Publication{
		lateFrame, withSeal(lateFrame), withExpectedHead(lateFrame, 99), keyed(stream, "late", "x"), {Stream: stream, Ephemeral: true},
	} {
		_, err := h.tryPublish(p)
		require.ErrorIs(h, err, backlog.ErrStreamSealed, "%+v", p)
	}
	state := h.state(stream)
	equal(h, "sealed", state.Sealed, true)
	equal(h, "closed", state.Closed, false)
	equal(h, "second seal", h.seal(stream), backlog.SealOutcome{Last: last, AlreadySealed: true})
}

func testKeepsAllFrames(h *harness) {
	fill := func(stream backlog.StreamName) backlog.StreamName {
		h.publishMany(stream, 750)
		h.publishMany(stream, 750)
		return stream
	}
	expectBase := func(stream backlog.StreamName, want uint64) {
		h.Helper()
		state := h.state(stream)
		equal(h, stream.Scope+": base", state.Base.Sequence, want)
		equal(h, stream.Scope+": floor", state.Floor, want)
		changed, err := h.Changed(h.context(), 0, []backlog.StreamState{state})
		require.NoError(h, err)
		require.Empty(h, changed, stream.Scope)
	}
	h.setPolicy(backlog.Policy{Channel: "limited", Backlog: new(uint64(1000))})
	sealed, open, large := fill(streamName("c", "sealed")), fill(streamName("c", "open")), fill(streamName("c", "large"))
	limited, reopened := fill(streamName("limited", "policy")), streamName("c", "reopened")
	h.publishMany(reopened, 1)
	h.close(reopened)
	h.hooks.Age(h.T, h.Store, reopened, 2*backlog.WholeStreamAge)
	fill(reopened)
	h.seal(sealed)
	h.hooks.Sweep(h.T, h.Store)
	for _, stream := range []backlog.StreamName{sealed, open, large, reopened} {
		expectBase(stream, 0)
	}
	expectBase(limited, 500)

	for range 2 {
		h.publish(backlog.Publication{Stream: large, Payload: make([]byte, backlog.WholeStreamBytes/2)})
	}
	h.hooks.Age(h.T, h.Store, large, time.Minute)
	h.hooks.Age(h.T, h.Store, sealed, 2*backlog.WholeStreamAge)
	h.hooks.Age(h.T, h.Store, open, 2*backlog.WholeStreamAge)
	h.hooks.SweepDue(h.T, h.Store)
	expectBase(sealed, 0)
	expectBase(open, 500)
	expectBase(large, 502)
}

func testSealKeepsFrames(h *harness) {
	stream := streamName("seal")
	wantPositions := h.publishMany(stream, 3)
	h.publish(backlog.Publication{Stream: stream, Ephemeral: true})
	before := h.state(stream)
	equal(h, "outcome", h.seal(stream), backlog.SealOutcome{Last: wantPositions[2]})
	expectSealed(h, stream, wantPositions[2])
	changed, err := h.Changed(h.context(), 0, []backlog.StreamState{before, h.state(stream)})
	require.NoError(h, err)
	equalAll(h, "indexes of the changed states", changed, []int{0})

	h.hooks.Sweep(h.T, h.Store)
	page := h.page(pageRequestAfter(stream, backlog.Position{}))
	equalAll(h, "frames after a retention sweep", framePositions(page.Frames), wantPositions)
	equal(h, "page reports the stream as sealed", page.State.Sealed, true)

	equal(h, "close", h.close(stream), backlog.CloseOutcome{Last: wantPositions[2]})
	equal(h, "sealed after the close", h.state(stream).Sealed, false)
	equal(h, "sequence after the close", h.publish(durable(stream, "x")).Sequence, 1)

	_, err = h.SealStream(h.context(), streamName(""))
	equal(h, "invalid field", requireErrorAs[*backlog.LimitError](h, "empty channel", err).Field, "channel")
	_, err = h.SealStream(h.context(), streamName("fanfare.x"))
	equal(h, "invalid field", requireErrorAs[*backlog.LimitError](h, "seal a reserved stream", err).Field, "channel")
	_, err = h.CloseStream(h.context(), streamName("fanfare.x"), nil)
	equal(h, "invalid field", requireErrorAs[*backlog.LimitError](h, "close a reserved stream", err).Field, "channel")
}

func testSealUnusedAndClosed(h *harness) {
	unusedStream, closedStream := streamName("unused"), streamName("closed")
	oldPositions := h.publishMany(closedStream, 2)
	oldEpoch := h.state(closedStream).StreamEpoch
	h.close(closedStream)
	for _, stream := range []backlog.StreamName{unusedStream, closedStream} {
		o := h.seal(stream)
		equal(h, "outcome", o, backlog.SealOutcome{Last: h.startPosition(stream)})
		expectSealed(h, stream, o.Last)
		equal(h, "close", h.close(stream), backlog.CloseOutcome{Last: o.Last})
	}
	equal(h, "previous stream epoch", h.state(closedStream).PreviousStreamEpoch, oldEpoch)
	equalAll(h, "unread frames from before the first close", framePositions(h.page(forEstablishedSubscription(pageRequestAfter(closedStream, oldPositions[0]), oldEpoch)).Frames), oldPositions[1:])
}

func testSealWithLastFrame(h *harness) {
	stream := streamName("last")
	firstFrame, lastFrame := keyed(stream, "first", "1"), keyed(stream, "last", "2")
	_, err := h.tryPublish(withExpectedHead(withSeal(lastFrame), 7))
	expectHeadMismatch(h, "rejected seal", err, backlog.Position{})

	// Submit the frames without waiting, so that the store usually writes them in one
	// transaction. The frame after the seal must be rejected even then.
	results := make(chan error, 3)
	for _, p := range []backlog.Publication{firstFrame, withSeal(lastFrame), durable(stream, "late")} {
		h.Submit(h.context(), p, func(_ backlog.Outcome, err error) { results <- err })
	}
	for _, want := range []error{nil, nil, backlog.ErrStreamSealed} {
		require.ErrorIs(h, <-results, want)
	}
	storedPositions := framePositions(h.load(allFramesRequest(stream)).Frames)
	require.Len(h, storedPositions, 2)
	expectSealed(h, stream, storedPositions[1])

	for i, p := range []backlog.Publication{firstFrame, withSeal(lastFrame)} {
		o, err := h.tryPublish(p)
		require.NoError(h, err)
		equal(h, "retry", o, backlog.Outcome{Position: storedPositions[i], Duplicate: true})
		p.Seal = !p.Seal
		_, err = h.tryPublish(p)
		equal(h, "conflict", requireErrorAs[*backlog.KeyConflictError](h, "retry with the Seal flag inverted", err).Position, storedPositions[i])
	}

	h.close(stream)
	h.publish(durable(stream, "reopened"))
	_, err = h.tryPublish(withSeal(lastFrame))
	require.NoError(h, err)
	equal(h, "reopened stream is sealed after a retry of the old final frame", h.state(stream).Sealed, false)
}

func testSealInBatch(h *harness) {
	stream, otherStream := streamName("batch"), streamName("other")
	lastFrame, ephemeralFrame := withSeal(keyed(stream, "k", "x")), backlog.Publication{Stream: stream, Ephemeral: true}
	for _, lateFrame := range []backlog.Publication{durable(stream, "late"), ephemeralFrame} {
		_, err := h.PublishBatch(h.context(), []backlog.Publication{lastFrame, lateFrame, durable(otherStream, "x")})
		require.ErrorIs(h, err, backlog.ErrStreamSealed)
		equal(h, "index of the rejected frame", requireErrorAs[*backlog.BatchError](h, "frame after the seal", err).Index, 1)
		equal(h, "a stream exists after the rejected batch", h.state(stream).Exists || h.state(otherStream).Exists, false)
	}
	batch := []backlog.Publication{ephemeralFrame, lastFrame, keyed(otherStream, "k", "x")}
	wantPositions := positions(h.publishBatch(batch))
	expectSealed(h, stream, wantPositions[1])
	equal(h, "other stream sealed", h.state(otherStream).Sealed, false)
	equalAll(h, "retry", positions(h.publishBatch(batch)), wantPositions)
	_, err := h.PublishBatch(h.context(), batch[:1])
	require.ErrorIs(h, err, backlog.ErrStreamSealed, "a batch of only ephemeral frames must be rejected too")
}

func testSealedRetention(h *harness) {
	stream := streamName("retention")
	sweepAfter := func(d time.Duration) {
		h.hooks.Age(h.T, h.Store, stream, d)
		h.hooks.Sweep(h.T, h.Store)
	}
	h.setBounds(backlog.Bounds{Backlog: 2, StreamRetention: time.Hour})
	wantPositions := h.publishMany(stream, 3)
	pageRequest := forEstablishedSubscription(pageRequestAfter(stream, wantPositions[0]), h.state(stream).StreamEpoch)
	h.hooks.Age(h.T, h.Store, stream, 2*time.Hour)
	h.seal(stream)
	sweepAfter(40 * time.Minute)
	equalAll(h, "frames within the retention period", framePositions(h.load(allFramesRequest(stream)).Frames), wantPositions[1:])

	expectSealed(h, stream, wantPositions[2]) // seals again, which must not extend the retention period
	sweepAfter(40 * time.Minute)
	equal(h, "exists after the retention period", h.state(stream).Exists, false)
	equalAll(h, "frames still readable by a subscription that started earlier", framePositions(h.page(pageRequest).Frames), wantPositions[1:])
	h.hooks.Sweep(h.T, h.Store)
	_, err := h.ReadPage(h.context(), 0, pageRequest)
	require.ErrorIs(h, err, backlog.ErrEpochGone, "the second sweep must delete the frames")
	equal(h, "first sequence of a new stream with the same name", h.publish(durable(stream, "x")).Sequence, 1)
}
