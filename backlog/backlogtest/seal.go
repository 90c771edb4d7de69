package backlogtest

import (
	"time"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
)

// sealingTests cover sealed streams, which keep their frames but accept no new ones.
var sealingTests = []test{
	{"KeepsFramesUntilClosed", testSeal},
	{"UnusedAndClosedStreams", testSealEmpty},
	{"WithLastFrame", testSealWithFrame},
	{"InBatch", testSealInBatch},
	{"Retention", testSealedRetention},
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

// expectSealed asserts that a stream rejects every kind of frame and ends at last.
func expectSealed(h *harness, stream backlog.StreamName, last backlog.Position) {
	h.Helper()
	late := durable(stream, "late")
	for _, p := range []backlog.Publication{
		late, withSeal(late), withExpectedHead(late, 99), keyed(stream, "late", "x"), {Stream: stream, Ephemeral: true},
	} {
		_, err := h.tryPublish(p)
		require.ErrorIs(h, err, backlog.ErrStreamSealed, "%+v", p)
	}
	state := h.state(stream)
	equal(h, "sealed", state.Sealed, true)
	equal(h, "closed", state.Closed, false)
	equal(h, "second seal", h.seal(stream), backlog.SealOutcome{Last: last, AlreadySealed: true})
}

func testSeal(h *harness) {
	stream := streamName("seal")
	p := h.publishMany(stream, 3)
	h.publish(backlog.Publication{Stream: stream, Ephemeral: true})
	before := h.state(stream)
	equal(h, "outcome", h.seal(stream), backlog.SealOutcome{Last: p[2]})
	expectSealed(h, stream, p[2])
	changed, err := h.Changed(h.context(), 0, []backlog.StreamState{before, h.state(stream)})
	require.NoError(h, err)
	equalAll(h, "changed", changed, []int{0})

	h.hooks.Sweep(h.T, h.Store)
	page := h.page(pageAfter(stream, backlog.Position{}))
	equalAll(h, "frames after the grace period", framePositions(page.Frames), p)
	equal(h, "page is sealed", page.State.Sealed, true)

	equal(h, "close", h.close(stream), backlog.CloseOutcome{Last: p[2]})
	equal(h, "sealed after the close", h.state(stream).Sealed, false)
	equal(h, "sequence after the close", h.publish(durable(stream, "x")).Sequence, 1)

	_, err = h.SealStream(h.context(), streamName(""))
	equal(h, "invalid field", asError[*backlog.LimitError](h, "empty channel", err).Field, "channel")
}

func testSealEmpty(h *harness) {
	unused, closed := streamName("unused"), streamName("closed")
	old := h.publishMany(closed, 2)
	oldEpoch := h.state(closed).StreamEpoch
	h.close(closed)
	for _, stream := range []backlog.StreamName{unused, closed} {
		o := h.seal(stream)
		equal(h, "outcome", o, backlog.SealOutcome{Last: h.startPosition(stream)})
		expectSealed(h, stream, o.Last)
		equal(h, "close", h.close(stream), backlog.CloseOutcome{Last: o.Last})
	}
	equal(h, "previous stream epoch", h.state(closed).PreviousStreamEpoch, oldEpoch)
	equalAll(h, "rest of the closed epoch", framePositions(h.page(asEstablished(pageAfter(closed, old[0]), oldEpoch)).Frames), old[1:])
}

func testSealWithFrame(h *harness) {
	stream := streamName("last")
	first, last := keyed(stream, "first", "1"), keyed(stream, "last", "2")
	_, err := h.tryPublish(withExpectedHead(withSeal(last), 7))
	expectHeadMismatch(h, "rejected seal", err, backlog.Position{})

	// These frames usually share a transaction.
	results := make(chan error, 3)
	for _, p := range []backlog.Publication{first, withSeal(last), durable(stream, "late")} {
		h.Submit(h.context(), p, func(_ backlog.Outcome, err error) { results <- err })
	}
	for _, want := range []error{nil, nil, backlog.ErrStreamSealed} {
		require.ErrorIs(h, <-results, want)
	}
	stored := framePositions(h.load(allFrames(stream)).Frames)
	require.Len(h, stored, 2)
	expectSealed(h, stream, stored[1])

	for i, p := range []backlog.Publication{first, withSeal(last)} {
		o, err := h.tryPublish(p)
		require.NoError(h, err)
		equal(h, "retry", o, backlog.Outcome{Position: stored[i], Duplicate: true})
		p.Seal = !p.Seal
		_, err = h.tryPublish(p)
		equal(h, "conflict", asError[*backlog.KeyConflictError](h, "retry with a different seal", err).Position, stored[i])
	}

	h.close(stream)
	h.publish(durable(stream, "reopened"))
	_, err = h.tryPublish(withSeal(last))
	require.NoError(h, err)
	equal(h, "new epoch sealed by a retry", h.state(stream).Sealed, false)
}

func testSealInBatch(h *harness) {
	stream, other := streamName("batch"), streamName("other")
	last, ephemeralFrame := withSeal(keyed(stream, "k", "x")), backlog.Publication{Stream: stream, Ephemeral: true}
	for _, late := range []backlog.Publication{durable(stream, "late"), ephemeralFrame} {
		_, err := h.PublishBatch(h.context(), []backlog.Publication{last, late, durable(other, "x")})
		require.ErrorIs(h, err, backlog.ErrStreamSealed)
		equal(h, "index", asError[*backlog.BatchError](h, "frame after the seal", err).Index, 1)
		equal(h, "exists", h.state(stream).Exists || h.state(other).Exists, false)
	}
	batch := []backlog.Publication{ephemeralFrame, last, keyed(other, "k", "x")}
	p := positions(h.publishBatch(batch))
	expectSealed(h, stream, p[1])
	equal(h, "other stream sealed", h.state(other).Sealed, false)
	equalAll(h, "retry", positions(h.publishBatch(batch)), p)
	_, err := h.PublishBatch(h.context(), batch[:1])
	require.ErrorIs(h, err, backlog.ErrStreamSealed, "only ephemeral frames")
}

func testSealedRetention(h *harness) {
	stream := streamName("retention")
	sweepAfter := func(d time.Duration) {
		h.hooks.Age(h.T, h.Store, stream, d)
		h.hooks.Sweep(h.T, h.Store)
	}
	h.setBounds(backlog.Bounds{Backlog: 2, StreamRetention: time.Hour})
	p := h.publishMany(stream, 3)
	remainingPage := asEstablished(pageAfter(stream, p[0]), h.state(stream).StreamEpoch)
	h.hooks.Age(h.T, h.Store, stream, 2*time.Hour)
	h.seal(stream)
	sweepAfter(40 * time.Minute)
	equalAll(h, "frames within the retention", framePositions(h.load(allFrames(stream)).Frames), p[1:])

	expectSealed(h, stream, p[2]) // must not extend the retention
	sweepAfter(40 * time.Minute)
	equal(h, "exists after the retention", h.state(stream).Exists, false)
	equalAll(h, "frames of an established subscription", framePositions(h.page(remainingPage).Frames), p[1:])
	h.hooks.Sweep(h.T, h.Store)
	_, err := h.ReadPage(h.context(), 0, remainingPage)
	require.ErrorIs(h, err, backlog.ErrEpochGone, "after the grace period")
	equal(h, "sequence of the reused name", h.publish(durable(stream, "x")).Sequence, 1)
}
