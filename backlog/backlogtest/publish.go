package backlogtest

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"sync"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

var sequenceTests = []test{
	{"StartAtOne", testStartAtOne},
	{"StreamsAreIndependent", testIndependentStreams},
	{"SubmitKeepsOrder", testSubmitOrder},
	{"ConcurrentStreamCreation", testConcurrentStreamCreation},
	{"IdenticalFrames", testIdenticalFrames},
	{"LargeSequences", testLargeSequences},
	{"MaxSequence", testMaxSequence},
	{"MaxSequenceInBatches", testMaxSequenceInBatches},
	{"ContinueAfterRestart", testSequencesContinueAfterRestart},
}

func testStartAtOne(h *harness) {
	stream := streamName("sequence", "one")
	equal(h, "state of a stream that never existed", h.state(stream), backlog.StreamState{Stream: stream})
	start := time.Now()
	for want := uint64(1); want <= 3; want++ {
		p := h.publish(durable(stream, "x"))
		equal(h, "sequence", p.Sequence, want)
		if p.Epoch == 0 || p.Epoch > backlog.MaxPositionValue {
			h.Errorf("epoch %d of %s is not between 1 and 2^63-1", p.Epoch, p)
		}
	}
	loaded := h.load(allFramesRequest(stream))
	expectContiguous(h, loaded.Frames, 1)
	equal(h, "frames", len(loaded.Frames), 3)
	equal(h, "head", loaded.State.Head, loaded.Frames[2].Position)
	equal(h, "head's epoch", loaded.State.Head.Epoch, loaded.State.StreamEpoch^h.origin())
	equal(h, "exists", loaded.State.Exists, true)
	equal(h, "closed", loaded.State.Closed || loaded.State.EverClosed, false)
	for _, f := range loaded.Frames {
		equal(h, "epoch", f.Position.Epoch, loaded.State.Head.Epoch)
		// The store's clock may be on another machine, so the tolerance is large.
		if d := f.Created.Sub(start).Abs(); d > time.Hour {
			h.Errorf("the creation time of frame %s is off by %v", f.Position, d)
		}
		if f.Created.Location() != time.UTC {
			h.Errorf("frame's time is in %v, want UTC", f.Created.Location())
		}
	}
}

func testIndependentStreams(h *harness) {
	a, b := streamName("sequence", "a"), streamName("sequence", "b")
	p := positions(h.publishBatch([]backlog.Publication{durable(a, "1"), durable(b, "1"), durable(a, "2")}))
	equal(h, "sequences", [3]uint64{p[0].Sequence, p[1].Sequence, p[2].Sequence}, [3]uint64{1, 1, 2})
	if h.state(a).StreamEpoch == h.state(b).StreamEpoch {
		h.Error("two streams have the same epoch")
	}
}

func testSubmitOrder(h *harness) {
	const streams = 7
	frames := testenv.Scale(600, 3000)
	ctx := h.context()
	var mu sync.Mutex // guards calls, got and submitErr
	calls := make([]int, frames)
	got := make([]backlog.Outcome, frames)
	var submitErr error
	var pending sync.WaitGroup
	pending.Add(frames)
	for i := range frames {
		p := durable(streamName("order", fmt.Sprint(i%streams)), fmt.Sprint(i))
		if i%5 == 0 { // stores use a separate code path for frames with idempotency keys
			p.IdempotencyKey = fmt.Sprint("key ", i)
		}
		h.Submit(ctx, p, func(o backlog.Outcome, err error) {
			mu.Lock()
			defer mu.Unlock()
			got[i] = o
			if err != nil {
				submitErr = err
			}
			if calls[i]++; calls[i] == 1 {
				pending.Done()
			}
		})
	}
	pending.Wait()
	mu.Lock()
	defer mu.Unlock()
	if submitErr != nil {
		h.Fatal(submitErr)
	}
	for i := range frames {
		equal(h, "callback count", calls[i], 1)
		if want := uint64(i/streams) + 1; got[i].Position.Sequence != want {
			h.Fatalf("publication %d has sequence %d, want %d", i, got[i].Position.Sequence, want)
		}
	}
	for n := range streams {
		loaded := h.load(allFramesRequest(streamName("order", fmt.Sprint(n))))
		expectContiguous(h, loaded.Frames, loaded.Frames[0].Position.Sequence)
		for i, f := range loaded.Frames {
			if want := fmt.Sprint((int(loaded.Frames[0].Position.Sequence)-1+i)*streams + n); string(f.Payload) != want {
				h.Fatalf("stream %d frame %s holds %s, want %s", n, f.Position, f.Payload, want)
			}
		}
	}
}

// concurrently runs fn in n goroutines and returns their errors.
func concurrently(h *harness, n int, fn func(ctx context.Context, i int) error) []error {
	ctx := h.context()
	errs := make([]error, n)
	var wg sync.WaitGroup
	for i := range n {
		wg.Go(func() { errs[i] = fn(ctx, i) })
	}
	wg.Wait()
	return errs
}

// Publishers race to create each stream.
func testConcurrentStreamCreation(h *harness) {
	const publishers, streams = 16, 8
	errs := concurrently(h, publishers, func(ctx context.Context, i int) error {
		for n := range streams {
			if _, err := backlog.Publish(ctx, h.Store, durable(streamName("new", fmt.Sprint(n)), fmt.Sprint(i))); err != nil {
				return err
			}
		}
		return nil
	})
	require.NoError(h, errors.Join(errs...))
	for n := range streams {
		loaded := h.load(allFramesRequest(streamName("new", fmt.Sprint(n))))
		expectContiguous(h, loaded.Frames, 1)
		equal(h, "head", loaded.State.Head.Sequence, publishers)
		equal(h, "frames", len(loaded.Frames), publishers)
	}
}

// Identical frames must not be deduplicated.
func testIdenticalFrames(h *harness) {
	stream := streamName("equal")
	p := positions(h.publishBatch([]backlog.Publication{durable(stream, "same"), durable(stream, "same")}))
	equal(h, "second sequence", p[1].Sequence, 2)
	equalAll(h, "payloads", payloads(h.load(allFramesRequest(stream)).Frames), []string{"same", "same"})
}

// Sequences above 2^53 would lose precision in floating point.
func testLargeSequences(h *harness) {
	stream := streamName("large")
	h.publish(durable(stream, "x"))
	const head = 1<<53 - 2
	h.hooks.SetHead(h.T, h.Store, stream, head)
	for i := range uint64(10) {
		equal(h, "sequence", h.publish(durable(stream, "x")).Sequence, head+1+i)
	}
	page := h.page(pageRequestAfter(stream, h.state(stream).Base))
	expectContiguous(h, page.Frames, head+1)
	equal(h, "frames", len(page.Frames), 10)
	page = h.page(pageRequestAfter(stream, page.Frames[4].Position))
	expectContiguous(h, page.Frames, head+6)
}

func testMaxSequence(h *harness) {
	stream := streamName("last")
	h.publish(durable(stream, "x"))
	h.hooks.SetHead(h.T, h.Store, stream, backlog.MaxPositionValue-1)
	last := h.publish(durable(stream, "last"))
	equal(h, "sequence", last.Sequence, backlog.MaxPositionValue)
	for range 2 {
		_, err := h.tryPublish(durable(stream, "overflow"))
		require.ErrorIs(h, err, backlog.ErrSequenceExhausted, "publish after the maximum sequence")
	}
	_, err := h.tryPublish(withExpectedHead(durable(stream, "overflow"), last.Sequence))
	require.ErrorIs(h, err, backlog.ErrSequenceExhausted, "publish after the maximum sequence with an expected head")
	page := h.page(pageRequestAfter(stream, h.state(stream).Base))
	equalAll(h, "payloads", payloads(page.Frames), []string{"last"})
	equal(h, "frames after the maximum sequence", len(h.page(pageRequestAfter(stream, last)).Frames), 0)
	equal(h, "other streams' sequence", h.publish(durable(streamName("last", "other"), "x")).Sequence, 1)
	h.close(stream)
	equal(h, "sequence after closing", h.publish(durable(stream, "again")).Sequence, 1)
}

func testMaxSequenceInBatches(h *harness) {
	stream := streamName("last")
	h.publish(durable(stream, "x"))
	h.hooks.SetHead(h.T, h.Store, stream, backlog.MaxPositionValue-1)
	_, err := h.PublishBatch(h.context(), []backlog.Publication{durable(stream, "fits"), durable(stream, "overflows")})
	require.ErrorIs(h, err, backlog.ErrSequenceExhausted, "batch that exceeds the maximum sequence")
	equal(h, "index", requireErrorAs[*backlog.BatchError](h, "batch", err).Index, 1)
	equal(h, "head", h.state(stream).Head.Sequence, backlog.MaxPositionValue-1)
}

func testSequencesContinueAfterRestart(h *harness) {
	stream := streamName("reopen")
	before := h.publishMany(stream, 3)
	h.Store = h.hooks.Reopen(h.T, h.Store)
	loaded := h.load(allFramesRequest(stream))
	equalAll(h, "positions after reopening", framePositions(loaded.Frames), before)
	equal(h, "next sequence", h.publish(durable(stream, "4")).Sequence, 4)
	page := h.page(pageRequestAfter(stream, before[1]))
	equalAll(h, "frames after an old position", payloads(page.Frames), []string{"3", "4"})
}

var batchTests = []test{
	{"Order", testBatchOrder},
	{"AllOrNothing", testBatchAtomic},
	{"ExpectedHeadCountsEarlierFrames", testBatchExpectations},
	{"Duplicates", testBatchDuplicates},
	{"Reopening", testBatchReopens},
	{"OverlappingBatches", testOverlappingBatches},
}

func testBatchOrder(h *harness) {
	a, b := streamName("order", "a"), streamName("order", "b")
	p := positions(h.publishBatch([]backlog.Publication{durable(b, "b1"), durable(a, "a1"), durable(b, "b2"), durable(a, "a2"), durable(b, "b3")}))
	var got []uint64
	for _, position := range p {
		got = append(got, position.Sequence)
	}
	equalAll(h, "sequences", got, []uint64{1, 1, 2, 2, 3})
	equalAll(h, "payloads of a", payloads(h.load(allFramesRequest(a)).Frames), []string{"a1", "a2"})
	equalAll(h, "payloads of b", payloads(h.load(allFramesRequest(b)).Frames), []string{"b1", "b2", "b3"})
}

func testBatchAtomic(h *harness) {
	a, b, newStream := streamName("atomic", "a"), streamName("atomic", "b"), streamName("atomic", "new")
	first := h.publish(keyed(a, "key", "x"))
	for label, bad := range map[string]backlog.Publication{
		"expectation": withExpectedHead(durable(b, "x"), 7),
		"conflict":    keyed(a, "key", "y"),
	} {
		_, err := h.PublishBatch(h.context(), []backlog.Publication{durable(a, "x"), durable(newStream, "x"), bad, durable(b, "x")})
		equal(h, label+": index", requireErrorAs[*backlog.BatchError](h, label, err).Index, 2)
	}
	equal(h, "head of a", h.state(a).Head, first)
	equal(h, "b or the new stream exists", h.state(b).Exists || h.state(newStream).Exists, false)
	// The rejected batch must not record its idempotency keys.
	_, err := h.PublishBatch(h.context(), []backlog.Publication{keyed(b, "batch-key", "x"), withExpectedHead(durable(b, "x"), 7)})
	expectHeadMismatch(h, "rejected", err, backlog.Position{Epoch: requireErrorAs[*backlog.ExpectationError](h, "rejected", err).Head.Epoch, Sequence: 1})
	h.publish(keyed(b, "batch-key", "different content"))
}

func testBatchExpectations(h *harness) {
	stream := streamName("expectations")
	outcomes := h.publishBatch([]backlog.Publication{
		withExpectedHead(durable(stream, "1"), 0), withExpectedHead(durable(stream, "2"), 1), durable(stream, "3"), withExpectedHead(durable(stream, "4"), 3),
	})
	equal(h, "last sequence", outcomes[3].Position.Sequence, 4)
	_, err := h.PublishBatch(h.context(), []backlog.Publication{durable(stream, "5"), withExpectedHead(durable(stream, "6"), 4)})
	equal(h, "index", requireErrorAs[*backlog.BatchError](h, "expectation that ignores an earlier frame in the batch", err).Index, 1)
	equal(h, "head", h.state(stream).Head.Sequence, 4)
	epoch := h.state(stream).Head.Epoch
	h.publishBatch([]backlog.Publication{withExpectedHead(durable(stream, "5"), 4, epoch), durable(stream, "6")})
}

func testBatchDuplicates(h *harness) {
	a, b := streamName("duplicates", "a"), streamName("duplicates", "b")
	batch := []backlog.Publication{keyed(a, "1", "x"), keyed(b, "1", "y"), keyed(a, "2", "z")}
	first := h.publishBatch(batch)
	retried := h.publishBatch(batch)
	for i := range retried {
		equal(h, "outcome", retried[i], backlog.Outcome{Position: first[i].Position, Duplicate: true})
	}
	for label, extra := range map[string]backlog.Publication{"a new key": keyed(b, "new", "x"), "no key": durable(b, "x")} {
		_, err := h.PublishBatch(h.context(), append([]backlog.Publication{extra}, batch...))
		require.ErrorIs(h, err, backlog.ErrPartlyDuplicate, label+" among duplicates")
	}
	equal(h, "heads", [2]uint64{h.state(a).Head.Sequence, h.state(b).Head.Sequence}, [2]uint64{2, 1})
	h.publish(keyed(b, "new", "key is still unused"))
}

func testBatchReopens(h *harness) {
	a, b := streamName("reopening", "a"), streamName("reopening", "b")
	h.publishMany(a, 3)
	h.publishMany(b, 3)
	h.close(a)
	p := positions(h.publishBatch([]backlog.Publication{durable(b, "4"), durable(a, "1"), durable(a, "2")}))
	equal(h, "sequences", [3]uint64{p[0].Sequence, p[1].Sequence, p[2].Sequence}, [3]uint64{4, 1, 2})
	equalAll(h, "payloads", payloads(h.load(allFramesRequest(a)).Frames), []string{"1", "2"})
}

// Batches that lock the same streams in opposite orders must not deadlock with each
// other or with single publishes.
func testOverlappingBatches(h *harness) {
	const publishers, rounds, streams = 6, 4, 8
	errs := concurrently(h, publishers, func(ctx context.Context, i int) error {
		for range rounds {
			batch := make([]backlog.Publication, streams)
			for n := range batch {
				scope := n
				if i%2 == 1 {
					scope = streams - 1 - n
				}
				batch[n] = durable(streamName("overlap", fmt.Sprint(scope)), "x")
			}
			if _, err := h.PublishBatch(ctx, batch); err != nil {
				return err
			}
			if _, err := backlog.Publish(ctx, h.Store, batch[i%streams]); err != nil {
				return err
			}
		}
		return nil
	})
	require.NoError(h, errors.Join(errs...))
	total := uint64(0)
	for n := range streams {
		loaded := h.load(allFramesRequest(streamName("overlap", fmt.Sprint(n))))
		expectContiguous(h, loaded.Frames, 1)
		total += loaded.State.Head.Sequence
	}
	equal(h, "frames", total, publishers*rounds*(streams+1))
}

var idempotencyTests = []test{
	{"KnownKeyIsADuplicate", testDuplicate},
	{"DifferentContentConflicts", testConflict},
	{"TraceHeadersAndSenderDoNotConflict", testDuplicateWithOtherTraceAndSender},
	{"KeysAreScopedToStream", testKeysPerStream},
	{"ClosedStreamStaysClosed", testDuplicateOnClosedStream},
	{"TrimmedFrame", testDuplicateOfTrimmedFrame},
	{"KeyIsCheckedBeforeExpectedHead", testDuplicateBeforeExpectation},
	{"Race", testKeyRace},
	{"KeysExpire", testKeysExpire},
	{"GeneratedKeysExpireSooner", testGeneratedKeysExpireSooner},
}

// expectDuplicate republishes p and returns the original frame's position.
func (h *harness) expectDuplicate(p backlog.Publication) backlog.Position {
	h.Helper()
	o, err := h.tryPublish(p)
	require.NoError(h, err, "publish again under key %q", p.IdempotencyKey)
	equal(h, "duplicate", o.Duplicate, true)
	return o.Position
}

func (h *harness) expectConflict(p backlog.Publication, first backlog.Position) {
	h.Helper()
	_, err := h.tryPublish(p)
	equal(h, "position in the conflict", requireErrorAs[*backlog.KeyConflictError](h, "different content", err).Position, first)
}

func testDuplicate(h *harness) {
	stream := streamName("duplicate")
	h.publish(durable(stream, "x"))
	p := keyed(stream, `key "'; 😀`, "once")
	p.Headers = map[string]string{"a": "1", "b": "2"}
	first := h.publish(p)
	h.publish(durable(stream, "y"))
	equal(h, "first position", h.expectDuplicate(p), first)
	equal(h, "first position in a batch", h.publishBatch([]backlog.Publication{p})[0], backlog.Outcome{Position: first, Duplicate: true})
	equal(h, "head", h.state(stream).Head.Sequence, 3)
}

func testDuplicateWithOtherTraceAndSender(h *harness) {
	p := keyed(streamName("traced"), "key", "once")
	p.Headers, p.Sender = map[string]string{"traceparent": "first"}, "first"
	first := h.publish(p)
	p.Sender = "second"
	for _, p.Headers = range []map[string]string{nil, {"traceparent": "second", "tracestate": "a=b", "baggage": "c=d"}} {
		equal(h, "first position", h.expectDuplicate(p), first)
		equal(h, "first position in a batch", h.publishBatch([]backlog.Publication{p})[0], backlog.Outcome{Position: first, Duplicate: true})
	}
	p.Headers["other"] = "content"
	h.expectConflict(p, first)
}

func testConflict(h *harness) {
	stream := streamName("conflict")
	p := keyed(stream, "key", "content")
	p.ContentType, p.EventType, p.Headers = "text/plain", "created", map[string]string{"a": "1"}
	first := h.publish(p)
	for label, change := range map[string]func(*backlog.Publication){
		"payload":                            func(p *backlog.Publication) { p.Payload = []byte("other") },
		"empty payload":                      func(p *backlog.Publication) { p.Payload = nil },
		"content type":                       func(p *backlog.Publication) { p.ContentType = "" },
		"event type":                         func(p *backlog.Publication) { p.EventType = "deleted" },
		"event type moved into content type": func(p *backlog.Publication) { p.ContentType, p.EventType = "text/plaincreated", "" },
		"headers":                            func(p *backlog.Publication) { p.Headers = map[string]string{"a": "2"} },
		"no headers":                         func(p *backlog.Publication) { p.Headers = nil },
	} {
		other := p
		change(&other)
		h.Log(label)
		h.expectConflict(other, first)
	}
	equal(h, "head", h.state(stream).Head.Sequence, 1)
	equal(h, "first position", h.expectDuplicate(p), first)
}

func testKeysPerStream(h *harness) {
	a, b := streamName("keys", "a"), streamName("keys", "b")
	h.publish(keyed(a, "key", "x"))
	equal(h, "sequence on another stream", h.publish(keyed(b, "key", "x")).Sequence, 1)
	equal(h, "sequence under another key", h.publish(keyed(a, "KEY", "x")).Sequence, 2)

	// Stores hash the channel, the scope and the key together, and must keep their boundaries.
	for _, separator := range []string{"", "/", ":"} {
		for _, p := range []backlog.Publication{
			keyed(streamName("a"+separator+"b", "c"), "d", "1"),
			keyed(streamName("a", "b"+separator+"c"), "d", "2"),
			keyed(streamName("a", "b"), "c"+separator+"d", "3"),
		} {
			h.publish(p) // a collision would be a key conflict
		}
	}
}

// A retry returns the original position without reopening a closed stream. The key also
// survives a reopen.
func testDuplicateOnClosedStream(h *harness) {
	stream := streamName("closed")
	first := h.publish(keyed(stream, "key", "x"))
	h.close(stream)
	equal(h, "position", h.expectDuplicate(keyed(stream, "key", "x")), first)
	h.expectConflict(keyed(stream, "key", "y"), first)
	equal(h, "still closed", h.state(stream).Closed, true)
	h.publish(durable(stream, "reopened"))
	equal(h, "position after reopening", h.expectDuplicate(keyed(stream, "key", "x")), first)
	equal(h, "head", h.state(stream).Head.Sequence, 1)
}

func testDuplicateOfTrimmedFrame(h *harness) {
	stream := streamName("trimmed")
	h.setBounds(backlog.Bounds{Backlog: 1})
	first := h.publish(keyed(stream, "key", "x"))
	h.publishMany(stream, 5)
	h.hooks.Sweep(h.T, h.Store)
	if floor := h.state(stream).Floor; floor < first.Sequence {
		h.Fatalf("the first frame was not deleted: the highest deleted sequence is %d", floor)
	}
	equal(h, "position", h.expectDuplicate(keyed(stream, "key", "x")), first)
	h.expectConflict(keyed(stream, "key", "y"), first)
}

func testDuplicateBeforeExpectation(h *harness) {
	stream := streamName("expectation")
	p := withExpectedHead(keyed(stream, "key", "x"), 0)
	first := h.publish(p)
	equal(h, "position", h.expectDuplicate(p), first)
}

// Concurrent publishes with the same idempotency key store one frame and all return its
// position.
func testKeyRace(h *harness) {
	const publishers, keys = 8, 10
	stream := streamName("race")
	outcomes := make([][keys]backlog.Outcome, publishers)
	errs := concurrently(h, publishers, func(ctx context.Context, i int) (err error) {
		for k := range keys {
			p := keyed(stream, fmt.Sprint(k), fmt.Sprint("content ", k))
			if outcomes[i][k], err = backlog.Publish(ctx, h.Store, p); err != nil {
				return err
			}
		}
		return nil
	})
	require.NoError(h, errors.Join(errs...))
	for k := range keys {
		stored := 0
		for i := range publishers {
			equal(h, "position", outcomes[i][k].Position, outcomes[0][k].Position)
			if !outcomes[i][k].Duplicate {
				stored++
			}
		}
		equal(h, "stored", stored, 1)
	}
	equal(h, "head", h.state(stream).Head.Sequence, keys)
}

func testKeysExpire(h *harness) {
	stream := streamName("window")
	first := h.publish(keyed(stream, "key", "x"))
	h.hooks.Age(h.T, h.Store, stream, IdempotencyWindow/2)
	h.hooks.Sweep(h.T, h.Store)
	equal(h, "position within the window", h.expectDuplicate(keyed(stream, "key", "x")), first)
	h.hooks.Age(h.T, h.Store, stream, IdempotencyWindow)
	h.hooks.Sweep(h.T, h.Store)
	equal(h, "sequence after the window", h.publish(keyed(stream, "key", "x")).Sequence, 2)
}

func testGeneratedKeysExpireSooner(h *harness) {
	stream := streamName("generated")
	single, batched, withCallerKey := keyed(stream, "single", "x"), keyed(stream, "batched", "x"), keyed(stream, "chosen by the caller", "x")
	single.GeneratedKey, batched.GeneratedKey = true, true
	h.publish(single)
	_, err := h.PublishBatch(h.Context(), []backlog.Publication{batched, withCallerKey})
	require.NoError(h, err)

	h.hooks.Age(h.T, h.Store, stream, backlog.GeneratedKeyWindow-2*time.Minute)
	h.hooks.Sweep(h.T, h.Store)
	h.expectDuplicate(single)
	h.expectDuplicate(keyed(stream, "batched", "x")) // a retry does not have to set GeneratedKey

	h.hooks.Age(h.T, h.Store, stream, 3*time.Minute)
	h.hooks.Sweep(h.T, h.Store)
	h.expectDuplicate(withCallerKey)
	equal(h, "sequence after the window", h.publish(single).Sequence, 4)
	equal(h, "sequence after the window", h.publish(batched).Sequence, 5)
}

// expectationTests cover conditional publishes, which succeed only if the stream's head is
// at the position that the publisher expects.
var expectationTests = []test{
	{"Sequence", testExpectedSequence},
	{"Epoch", testExpectedEpoch},
	{"ClosedStreamHasNoHead", testExpectationOnClosedStream},
	{"RejectionCreatesNoStream", testRejectionCreatesNoStream},
	{"Race", testExpectationRace},
}

func testExpectedSequence(h *harness) {
	stream := streamName("expected")
	first := h.publish(withExpectedHead(durable(stream, "1"), 0))
	for _, wrong := range []uint64{0, 2, 1 << 40, backlog.MaxPositionValue} {
		_, err := h.tryPublish(withExpectedHead(durable(stream, "x"), wrong))
		expectHeadMismatch(h, "wrong sequence", err, first)
	}
	second := h.publish(withExpectedHead(durable(stream, "2"), 1))
	equal(h, "head", h.state(stream).Head, second)
	equal(h, "sequence", second.Sequence, 2)
}

func testExpectedEpoch(h *harness) {
	stream := streamName("epoch")
	first := h.publish(durable(stream, "1"))
	for _, wrong := range []uint64{0, first.Epoch + 1, backlog.MaxPositionValue} {
		_, err := h.tryPublish(withExpectedHead(durable(stream, "x"), 1, wrong))
		expectHeadMismatch(h, "wrong epoch", err, first)
	}
	h.publish(withExpectedHead(durable(stream, "2"), first.Sequence, first.Epoch))
}

func testExpectationOnClosedStream(h *harness) {
	stream := streamName("closed")
	old := h.publish(durable(stream, "1"))
	h.close(stream)
	_, err := h.tryPublish(withExpectedHead(durable(stream, "x"), old.Sequence, old.Epoch))
	expectHeadMismatch(h, "head of a closed stream", err, backlog.Position{})
	equal(h, "still closed", h.state(stream).Closed, true)
	p := h.publish(withExpectedHead(durable(stream, "2"), 0))
	equal(h, "sequence", p.Sequence, 1)
}

func testRejectionCreatesNoStream(h *harness) {
	stream := streamName("missing")
	_, err := h.tryPublish(withExpectedHead(durable(stream, "x"), 1))
	expectHeadMismatch(h, "stream that does not exist", err, backlog.Position{})
	equal(h, "exists", h.state(stream).Exists, false)
	_, err = h.PublishBatch(h.context(), []backlog.Publication{durable(streamName("other"), "x"), withExpectedHead(durable(stream, "x"), 1)})
	expectHeadMismatch(h, "stream that does not exist, in a batch", err, backlog.Position{})
	equal(h, "exists", h.state(stream).Exists || h.state(streamName("other")).Exists, false)
	h.publish(withExpectedHead(durable(stream, "x"), 0))
}

// Exactly one of the publishers that expect the same head succeeds.
func testExpectationRace(h *harness) {
	const rounds, publishers = 10, 8
	stream := streamName("race")
	for round := range uint64(rounds) {
		winners := 0
		for _, err := range concurrently(h, publishers, func(ctx context.Context, _ int) error {
			_, err := backlog.Publish(ctx, h.Store, withExpectedHead(durable(stream, "x"), round))
			return err
		}) {
			var rejected *backlog.ExpectationError
			switch {
			case err == nil:
				winners++
			case !errors.As(err, &rejected):
				h.Fatal(err)
			default:
				equal(h, "head in the error", rejected.Head.Sequence, round+1)
			}
		}
		equal(h, "winners", winners, 1)
	}
}

var deadlineTests = []test{
	{"AlreadyCanceled", testCanceled},
	{"AlreadyExpired", testExpired},
	{"CancellationIsIsolated", testCancellationIsolated},
	{"CancellationKeepsPrefix", testCancellationKeepsPrefix},
}

func testCanceled(h *harness) {
	ctx, cancel := context.WithCancel(context.Background())
	cancel()
	h.expectAllMethodsFail(ctx, context.Canceled)
}

func testExpired(h *harness) {
	ctx, cancel := context.WithDeadline(context.Background(), time.Now().Add(-time.Second))
	defer cancel()
	h.expectAllMethodsFail(ctx, context.DeadlineExceeded)
}

// expectAllMethodsFail asserts that store methods return want when ctx has already
// ended.
func (h *harness) expectAllMethodsFail(ctx context.Context, want error) {
	h.Helper()
	stream := streamName("canceled")
	_, err := backlog.Publish(ctx, h.Store, durable(stream, "x"))
	require.ErrorIs(h, err, want, "publish")
	_, err = h.PublishBatch(ctx, []backlog.Publication{durable(stream, "x")})
	require.ErrorIs(h, err, want, "batch")
	_, err = h.CloseStream(ctx, stream, nil)
	require.ErrorIs(h, err, want, "close")
	_, err = h.Load(ctx, 0, []backlog.LoadRequest{allFramesRequest(stream)})
	require.ErrorIs(h, err, want, "load")
	_, err = h.ReadPage(ctx, 0, pageRequestAfter(stream, backlog.Position{}))
	require.ErrorIs(h, err, want, "page")
	_, err = ListAll(ctx, h)
	require.ErrorIs(h, err, want, "list")
	require.ErrorIs(h, h.Ping(ctx), want, "ping")
	require.ErrorIs(h, h.SetPolicy(ctx, backlogPolicy("canceled", false, 1)), want, "set a policy")
	_, err = h.Policies(ctx)
	require.ErrorIs(h, err, want, "policies")
	equal(h, "policies", len(h.policies()), 0)
	equal(h, "exists", h.state(stream).Exists, false)
}

// Canceled publishes are stored at most once and do not affect other publishes in the
// same transaction.
func testCancellationIsolated(h *harness) {
	stream := streamName("shared")
	errs := concurrently(h, 200, func(ctx context.Context, i int) error {
		if i%2 == 0 {
			_, err := backlog.Publish(ctx, h.Store, durable(stream, "kept"))
			return err
		}
		ctx, cancel := context.WithTimeout(ctx, time.Duration(i)*20*time.Microsecond)
		defer cancel()
		_, err := backlog.Publish(ctx, h.Store, durable(stream, "canceled"))
		return err
	})
	stored, unknown := uint64(0), uint64(0)
	for i, err := range errs {
		switch {
		case err == nil:
			stored++
		case i%2 == 0:
			h.Errorf("uncanceled publish failed: %v", err)
		case errors.Is(err, backlog.ErrOutcomeUnknown):
			unknown++
		default: // canceled while still queued, so not stored
			require.ErrorIs(h, err, context.DeadlineExceeded, "canceled publish")
		}
	}
	loaded := h.load(allFramesRequest(stream))
	expectContiguous(h, loaded.Frames, 1)
	if head := loaded.State.Head.Sequence; head < stored || head > stored+unknown {
		h.Errorf("%d frames are stored, %d were acknowledged and %d have an unknown outcome", head, stored, unknown)
	}
}

// When frames share a context that is canceled, the stored frames must be a prefix of the
// submitted frames. Cancellation removes each frame from the store's queue in a separate
// goroutine, in no fixed order. A frame can therefore still be queued after an earlier frame
// has been removed, and the store must not commit that later frame.
func testCancellationKeepsPrefix(h *harness) {
	const frames = 100
	rounds := testenv.Scale(10, 40)
	for round := range rounds {
		stream := streamName(fmt.Sprintf("round %d", round))
		ctx, cancel := context.WithCancel(context.Background())
		var pending sync.WaitGroup
		for i := range frames {
			pending.Add(1)
			h.Submit(ctx, durable(stream, strconv.Itoa(i)), func(backlog.Outcome, error) { pending.Done() })
			if i == frames*round/rounds {
				go cancel()
			}
		}
		pending.Wait()
		for i, payload := range payloads(h.load(allFramesRequest(stream)).Frames) {
			if payload != strconv.Itoa(i) {
				h.Fatalf("frame %s has sequence %d: an earlier frame was skipped", payload, i+1)
			}
		}
		cancel()
	}
}
