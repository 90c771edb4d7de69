package backlogtest

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

var retentionLimitTests = []test{
	{"BacklogLimitAppliesImmediately", testBacklog},
	{"NoBacklog", testNoBacklog},
	{"RetentionAge", testRetentionAge},
	{"TrimmedAfterGracePeriod", testTrim},
	{"TrimmingWhilePaging", testTrimWhilePaging},
	{"ChangesAdvanceTheCleanup", testCleanupSchedule},
	{"RetentionLag", testRetentionLag},
}

// The base (the position before the oldest replayable frame) advances with every publish
// once the backlog is full, even if the older rows have not been deleted yet. Only an
// established subscription (one that has already started) may still read those rows.
func testBacklog(h *harness) {
	stream := streamName("backlog")
	h.setBounds(backlog.Bounds{Backlog: 5})
	var positions []backlog.Position
	for range 12 {
		positions = append(positions, h.publish(durable(stream, "x")))
		state := h.state(stream)
		equal(h, "base", state.Base.Sequence, uint64(max(0, len(positions)-5)))
		if len(positions) > 5 {
			equal(h, "base", state.Base, positions[len(positions)-6])
		}
		equal(h, "backlog", state.Backlog, 5)
		equal(h, "retention age", state.RetentionAge, 0)
	}
	page := h.page(pageRequestAfter(stream, positions[6]))
	equalAll(h, "page after the base", framePositions(page.Frames), positions[7:])
	_, err := h.ReadPage(h.context(), 0, pageRequestAfter(stream, positions[5]))
	require.ErrorIs(h, err, backlog.ErrTrimmed, "page after a position below the base")
	page = h.page(forEstablishedSubscription(pageRequestAfter(stream, positions[5]), 0))
	equalAll(h, "page of an established subscription", framePositions(page.Frames), positions[6:])
	// An epoch mismatch takes precedence over ErrTrimmed.
	_, err = h.ReadPage(h.context(), 0, pageRequestAfter(stream, backlog.Position{Epoch: positions[5].Epoch ^ 1, Sequence: 6}))
	require.ErrorIs(h, err, backlog.ErrEpochGone, "page after a position of another epoch")
}

// A backlog limit of 0 disables replay. Frames are still stored for a grace period, so that
// established subscriptions can catch up. The Sweep hook ends the grace period.
func testNoBacklog(h *harness) {
	stream := streamName("none")
	h.setBounds(backlog.Bounds{Backlog: 0})
	positions := h.publishMany(stream, 3)
	state := h.state(stream)
	equal(h, "base", state.Base, positions[2])
	equal(h, "head", state.Head, positions[2])
	equalAll(h, "frames within the grace period", framePositions(h.page(forEstablishedSubscription(pageRequestAfter(stream, positions[0]), state.StreamEpoch)).Frames), positions[1:])
	h.hooks.Sweep(h.T, h.Store)
	loaded := h.load(backlog.LoadRequest{Stream: stream, MaxFrames: 10, MaxBytes: 100, LookupSequences: []uint64{3}})
	equal(h, "frames after the grace period", len(loaded.Frames), 0)
	equalAll(h, "lookup of the head", loaded.LookupResults, positions[2:])
	equal(h, "next sequence", h.publish(durable(stream, "x")).Sequence, 4)
}

func testRetentionAge(h *harness) {
	stream := streamName("age")
	h.setBounds(backlog.Bounds{Backlog: 100, RetentionAge: time.Hour})
	oldPositions := h.publishMany(stream, 4)
	h.hooks.Age(h.T, h.Store, stream, 2*time.Hour)
	equal(h, "base when all frames are too old", h.state(stream).Base, oldPositions[3])
	newPositions := h.publishMany(stream, 2)
	state := h.state(stream)
	equal(h, "base", state.Base, oldPositions[3])
	equal(h, "retention age", state.RetentionAge, time.Hour)
	loaded := h.load(allFramesRequest(stream))
	equalAll(h, "frames that are not too old", framePositions(createdSince(loaded.Frames, loaded.NotBefore)), newPositions)
	if wantNotBefore := loaded.Frames[5].Created.Add(-time.Hour); loaded.NotBefore.Before(wantNotBefore) || loaded.NotBefore.After(wantNotBefore.Add(testenv.Timeout)) {
		h.Errorf("NotBefore is %s, want %s or slightly later", loaded.NotBefore, wantNotBefore)
	}
	h.setBounds(backlog.Bounds{Backlog: 100})
	equal(h, "NotBefore without an age limit", h.load(allFramesRequest(stream)).NotBefore, time.Time{})
	h.setBounds(backlog.Bounds{Backlog: 100, RetentionAge: time.Hour})
	equalAll(h, "page", framePositions(h.page(pageRequestAfter(stream, state.Base)).Frames), newPositions)
	_, err := h.ReadPage(h.context(), 0, pageRequestAfter(stream, oldPositions[2]))
	require.ErrorIs(h, err, backlog.ErrTrimmed, "page after a position that is too old")
	h.hooks.Sweep(h.T, h.Store)
	equal(h, "floor after the sweep", h.state(stream).Floor, 4)
	equalAll(h, "frames after the sweep", framePositions(h.load(allFramesRequest(stream)).Frames), newPositions)
}

// createdSince returns the frames created at or after t.
func createdSince(frames []backlog.Frame, t time.Time) []backlog.Frame {
	return slices.DeleteFunc(slices.Clone(frames), func(f backlog.Frame) bool { return f.Created.Before(t) })
}

// Frames beyond the backlog limit are deleted after the grace period. The stream's floor is
// the sequence number up to which frames may have been deleted.
func testTrim(h *harness) {
	stream := streamName("trim")
	h.setBounds(backlog.Bounds{Backlog: 10})
	positions := h.publishMany(stream, 200)
	epoch := h.state(stream).StreamEpoch
	equalAll(h, "frames within the grace period", framePositions(h.page(forEstablishedSubscription(pageRequestAfter(stream, positions[0]), epoch)).Frames), positions[1:])
	h.hooks.Sweep(h.T, h.Store)
	loaded := h.load(backlog.LoadRequest{Stream: stream, MaxFrames: 1000, MaxBytes: 1 << 20, LookupSequences: []uint64{100, 189, 190, 191, 200, 201}})
	equal(h, "floor", loaded.State.Floor, 190)
	equal(h, "base", loaded.State.Base, positions[189])
	equal(h, "position before the loaded frames", loaded.Before, positions[189])
	equalAll(h, "frames", framePositions(loaded.Frames), positions[190:])
	equalAll(h, "lookup results", loaded.LookupResults, []backlog.Position{{Sequence: 100}, {Sequence: 189}, positions[189], positions[190], positions[199], {Sequence: 201}})
	for _, established := range []bool{false, true} {
		request := pageRequestAfter(stream, positions[188])
		request.SubscriptionEstablished = established
		_, err := h.ReadPage(h.context(), 0, request)
		require.ErrorIs(h, err, backlog.ErrTrimmed, "page below the floor")
		request = pageRequestAfter(stream, positions[189])
		request.SubscriptionEstablished = established
		equal(h, "page from the floor", len(h.page(request).Frames), 10)
	}
}

// A reader that races with trimming gets contiguous frames or ErrTrimmed.
func testTrimWhilePaging(h *harness) {
	stream := streamName("paging")
	h.setBounds(backlog.Bounds{Backlog: 20})
	h.publishMany(stream, 100)
	ctx, stop := context.WithCancel(h.context())
	var publisher sync.WaitGroup
	publisher.Go(func() {
		for n := 101; n <= testenv.Scale(300, 1500) && ctx.Err() == nil; n++ {
			if _, err := backlog.Publish(ctx, h.Store, durable(stream, fmt.Sprint(n))); err != nil && ctx.Err() == nil {
				h.Errorf("publish: %v", err)
				return
			}
		}
	})
	defer publisher.Wait()
	defer stop()
	after := h.state(stream).Base
	for round := range testenv.Scale(12, 40) {
		if round%4 == 0 {
			h.hooks.Sweep(h.T, h.Store)
		}
		page, err := h.ReadPage(ctx, 0, backlog.PageRequest{Stream: stream, After: after, SubscriptionEstablished: true, MaxFrames: 7, MaxBytes: 1 << 20})
		if err != nil {
			require.ErrorIs(h, err, backlog.ErrTrimmed, "page")
			state := h.state(stream)
			if state.Floor <= after.Sequence {
				h.Fatalf("got ErrTrimmed after %s, but the floor is %d", after, state.Floor)
			}
			after = state.Base
			continue
		}
		expectContiguous(h, page.Frames, after.Sequence+1)
		for _, f := range page.Frames {
			if string(f.Payload) != fmt.Sprint(f.Position.Sequence) {
				h.Fatalf("frame %s holds %q", f.Position, f.Payload)
			}
			after = f.Position
		}
	}
}

// A store may skip a stream until its next cleanup is due. Every change that makes something
// expire earlier must then advance that cleanup. Each case starts from an idle stream whose
// cleanup has been scheduled. The grace period stays unchanged, because a change to it makes
// the store check every stream.
func testCleanupSchedule(h *harness) {
	const removed = -1
	publish := func(s backlog.StreamName) { h.publish(durable(s, "x")) }
	limit := func(frames uint64) backlog.Policy { return backlog.Policy{Backlog: &frames} }
	maxAge, shortLived := backlog.Policy{RetentionAge: new(time.Minute)}, backlog.Policy{StreamRetention: new(time.Minute)}
	setPolicy := func(p backlog.Policy) func(backlog.StreamName) {
		return func(s backlog.StreamName) {
			p.Channel = s.Channel
			h.setPolicy(p)
		}
	}
	closeStream := func(s backlog.StreamName) { h.close(s) }
	settle := func(s backlog.StreamName) {
		h.hooks.Age(h.T, h.Store, s, time.Hour)
		h.hooks.SweepDue(h.T, h.Store)
	}
	type steps = []func(backlog.StreamName)
	for _, tt := range []struct {
		name       string
		policy     backlog.Policy
		steps      steps
		wantFrames int
	}{
		{"publish beyond the backlog", limit(3), steps{publish}, 3},
		{"batch beyond the backlog", limit(4), steps{func(s backlog.StreamName) { h.publishMany(s, 5) }}, 4},
		{"publish after a trim", limit(2), steps{publish}, 2},
		{"publish to an emptied stream", maxAge, steps{publish}, 0},
		{"close", limit(10), steps{closeStream}, 0},
		{"reopen", limit(1), steps{closeStream, settle, publish, publish}, 1},
		{"seal", shortLived, steps{func(s backlog.StreamName) {
			_, err := h.SealStream(h.context(), s)
			require.NoError(h, err)
		}}, removed},
		{"smaller backlog", limit(10), steps{setPolicy(limit(1))}, 1},
		{"publish beyond a smaller backlog", limit(10), steps{setPolicy(limit(3)), settle, publish}, 3},
		{"new age limit", limit(10), steps{setPolicy(maxAge)}, 0},
		{"shorter stream retention", limit(0), steps{setPolicy(shortLived)}, removed},
		{"prefix policy", limit(10), steps{func(backlog.StreamName) {
			h.setPolicy(backlog.Policy{Channel: "prefix", Prefix: true, RetentionAge: new(time.Minute)})
		}}, 0},
	} {
		stream := streamName(tt.name, "s")
		setPolicy(tt.policy)(stream)
		h.publishMany(stream, 3)
		settle(stream)
		settle(stream)
		for _, step := range tt.steps {
			step(stream)
		}
		settle(stream)
		loaded := h.load(allFramesRequest(stream))
		equal(h, tt.name+": exists", loaded.State.Exists, tt.wantFrames != removed)
		equal(h, tt.name+": frames", len(loaded.Frames), max(0, tt.wantFrames))
	}
}

func testRetentionLag(h *harness) {
	lag := func() time.Duration {
		lag, err := h.Store.(interface {
			RetentionLag(context.Context) (time.Duration, error)
		}).RetentionLag(h.context())
		require.NoError(h, err)
		return lag
	}
	stream := streamName("lag")
	h.setBounds(backlog.Bounds{Backlog: 10, RetentionAge: time.Hour})
	h.publish(durable(stream, "x"))
	h.hooks.SweepDue(h.T, h.Store)
	equal(h, "lag before the frame expires", lag(), 0)
	h.hooks.Age(h.T, h.Store, stream, 3*time.Hour)
	equal(h, "lag after the frame has expired", lag().Round(time.Hour), 2*time.Hour)
	h.hooks.SweepDue(h.T, h.Store)
	equal(h, "lag after the sweep", lag(), 0)
}

var closingTests = []test{
	{"ClosedStreamKeepsItsHead", testClose},
	{"MissingStream", testCloseMissing},
	{"ExpectedEpoch", testCloseEpoch},
	{"ReopeningStartsNewEpoch", testReopening},
	{"OldEpochKeptForGracePeriod", testOldEpoch},
	{"NextEpoch", testNextEpoch},
	{"NextEpochAfterExpiry", testNextEpochAfterExpiry},
	{"FramesKeptForGracePeriod", testClosedFrames},
	{"RemovedAfterStreamRetention", testStreamRetention},
}

func testClose(h *harness) {
	stream := streamName("close")
	positions := h.publishMany(stream, 3)
	outcome := h.close(stream)
	equal(h, "outcome", outcome, backlog.CloseOutcome{Last: positions[2]})
	state := h.state(stream)
	equal(h, "closed", state.Closed && state.EverClosed && state.Exists, true)
	equal(h, "head", state.Head, positions[2])
	equal(h, "second outcome", h.close(stream), backlog.CloseOutcome{Last: positions[2], AlreadyClosed: true})
	h.hooks.Sweep(h.T, h.Store)
	loaded := h.load(backlog.LoadRequest{Stream: stream, MaxFrames: 10, MaxBytes: 100, LookupSequences: []uint64{3, 2}})
	equal(h, "head after the grace period", loaded.State.Head, positions[2])
	equal(h, "base after the grace period", loaded.State.Base, positions[2])
	equal(h, "frames after the grace period", len(loaded.Frames), 0)
	equal(h, "position before the loaded frames", loaded.Before, positions[2])
	equalAll(h, "lookup results", loaded.LookupResults, []backlog.Position{positions[2], {Sequence: 2}})
	equal(h, "page at the head", len(h.page(pageRequestAfter(stream, positions[2])).Frames), 0)
}

func testCloseMissing(h *harness) {
	stream := streamName("missing")
	equal(h, "outcome", h.close(stream), backlog.CloseOutcome{AlreadyClosed: true})
	equal(h, "exists", h.state(stream).Exists, false)
	equal(h, "sequence afterwards", h.publish(durable(stream, "x")).Sequence, 1)
	equal(h, "ever closed", h.state(stream).EverClosed, false)
}

// A delayed retry of CloseStream must not close a stream that has since been reopened with
// a new epoch.
func testCloseEpoch(h *harness) {
	stream := streamName("epoch")
	first := h.publish(durable(stream, "x"))
	wrongEpoch := first.Epoch ^ 1
	_, err := h.CloseStream(h.context(), stream, &wrongEpoch)
	expectHeadMismatch(h, "wrong epoch", err, first)
	equal(h, "closed", h.state(stream).Closed, false)
	if _, err := h.CloseStream(h.context(), stream, &first.Epoch); err != nil {
		h.Fatal(err)
	}
	second := h.publish(durable(stream, "y"))
	_, err = h.CloseStream(h.context(), stream, &first.Epoch)
	expectHeadMismatch(h, "previous epoch", err, second)
	equal(h, "closed", h.state(stream).Closed, false)
}

func testReopening(h *harness) {
	stream := streamName("reopening")
	oldPositions := h.publishMany(stream, 5)
	oldEpoch := h.state(stream).StreamEpoch
	h.close(stream)
	position := h.publish(durable(stream, "new"))
	equal(h, "sequence", position.Sequence, 1)
	loaded := h.load(backlog.LoadRequest{Stream: stream, MaxFrames: 10, MaxBytes: 100, LookupSequences: []uint64{1, 5}})
	if loaded.State.StreamEpoch == oldEpoch || position.Epoch == oldPositions[0].Epoch {
		h.Error("the reopened stream reused its epoch")
	}
	equal(h, "closed", loaded.State.Closed, false)
	equal(h, "ever closed", loaded.State.EverClosed, true)
	equal(h, "previous stream epoch", loaded.State.PreviousStreamEpoch, oldEpoch)
	equalAll(h, "payloads", payloads(loaded.Frames), []string{"new"})
	equalAll(h, "lookup results", loaded.LookupResults, []backlog.Position{position, {Sequence: 5}})
	for _, after := range []backlog.Position{oldPositions[0], oldPositions[4], {}, {Sequence: 1}} {
		_, err := h.ReadPage(h.context(), 0, pageRequestAfter(stream, after))
		require.ErrorIs(h, err, backlog.ErrEpochGone, "page after "+after.String())
	}
	equalAll(h, "page of the new stream epoch", payloads(h.page(pageRequestAfter(stream, loaded.State.Base)).Frames), []string{"new"})
}

// An established subscription can finish reading the old epoch's frames after the stream
// has been closed and reopened.
func testOldEpoch(h *harness) {
	stream := streamName("old")
	oldPositions := h.publishMany(stream, 5)
	oldEpoch := h.state(stream).StreamEpoch
	h.close(stream)
	h.publish(durable(stream, "new"))
	page := h.page(forEstablishedSubscription(pageRequestAfter(stream, oldPositions[1]), oldEpoch))
	equalAll(h, "rest of the old stream epoch", framePositions(page.Frames), oldPositions[2:])
	equal(h, "head of the old epoch", page.State.Head, oldPositions[4])
	equal(h, "stream epoch", page.State.StreamEpoch, oldEpoch)
	equal(h, "closed", page.State.Closed, true)
	equal(h, "frames after the old epoch's head", len(h.page(forEstablishedSubscription(pageRequestAfter(stream, oldPositions[4]), oldEpoch)).Frames), 0)
	equal(h, "frames from the old epoch's start", len(h.page(forEstablishedSubscription(pageRequestAfter(stream, backlog.Position{}), oldEpoch)).Frames), 5)
	_, err := h.ReadPage(h.context(), 0, forEstablishedSubscription(pageRequestAfter(stream, oldPositions[1]), oldEpoch^1))
	require.ErrorIs(h, err, backlog.ErrEpochGone, "unknown stream epoch")
	_, err = h.ReadPage(h.context(), 0, forEstablishedSubscription(pageRequestAfter(streamName("another"), oldPositions[1]), oldEpoch))
	require.ErrorIs(h, err, backlog.ErrEpochGone, "the stream epoch of another stream")

	h.hooks.Sweep(h.T, h.Store)
	_, err = h.ReadPage(h.context(), 0, forEstablishedSubscription(pageRequestAfter(stream, oldPositions[1]), oldEpoch))
	require.ErrorIs(h, err, backlog.ErrEpochGone, "old stream epoch after the grace period")
	equalAll(h, "new stream epoch after the grace period", payloads(h.load(allFramesRequest(stream)).Frames), []string{"new"})
}

func (h *harness) nextEpoch(stream backlog.StreamName, after uint64) backlog.RetiredEpoch {
	return h.load(backlog.LoadRequest{Stream: stream, NextEpochAfter: &after}).NextEpoch
}

// closeEpoch closes a stream, and describes the epoch that ended.
func (h *harness) closeEpoch(stream backlog.StreamName) backlog.RetiredEpoch {
	state := h.state(stream)
	h.close(stream)
	return backlog.RetiredEpoch{StreamEpoch: state.StreamEpoch, Floor: state.Base}
}

func testNextEpoch(h *harness) {
	stream, none := streamName("next"), backlog.RetiredEpoch{}
	equal(h, "missing stream", h.nextEpoch(stream, 0), none)
	h.setBounds(backlog.Bounds{Backlog: 1, StreamRetention: time.Hour})
	trimmed := h.publishMany(stream, 3)[1]
	h.hooks.Sweep(h.T, h.Store)
	first := h.closeEpoch(stream)
	equal(h, "floor", first.Floor, trimmed)
	// Each way to reopen a stream records the predecessor.
	h.publishEphemeral(ephemeral(stream, "x"))
	second := h.closeEpoch(stream)
	_, err := h.SealStream(h.context(), stream)
	require.NoError(h, err)
	third := h.closeEpoch(stream)
	h.publish(durable(stream, "x"))

	equal(h, "first epoch", h.nextEpoch(stream, 0), first)
	equal(h, "second epoch", h.nextEpoch(stream, first.StreamEpoch), second)
	equal(h, "third epoch", h.nextEpoch(stream, second.StreamEpoch), third)
	equal(h, "current epoch", h.nextEpoch(stream, third.StreamEpoch), none)
	equal(h, "unknown epoch", h.nextEpoch(stream, first.StreamEpoch^1), none)
	equal(h, "not requested", h.load(allFramesRequest(stream)).NextEpoch, none)
	h.hooks.Sweep(h.T, h.Store)
	equal(h, "after the grace period", h.nextEpoch(stream, 0), none)
}

// A stream can expire while its retired epochs are still in their grace period.
func testNextEpochAfterExpiry(h *harness) {
	stream := streamName("next")
	h.setBounds(backlog.Bounds{Backlog: 1, StreamRetention: time.Second})
	h.publish(durable(stream, "x"))
	expired := h.closeEpoch(stream)
	_, err := h.SealStream(h.context(), stream)
	require.NoError(h, err)
	h.hooks.Age(h.T, h.Store, stream, 2*time.Second)
	h.hooks.SweepDue(h.T, h.Store)
	equal(h, "exists", h.state(stream).Exists, false)
	equal(h, "frames of the expired stream", len(h.page(forEstablishedSubscription(pageRequestAfter(stream, expired.Floor), expired.StreamEpoch)).Frames), 1)

	h.setBounds(backlog.Bounds{Backlog: 1, StreamRetention: time.Hour})
	h.publish(durable(stream, "y"))
	first := h.closeEpoch(stream)
	h.publish(durable(stream, "z"))
	equal(h, "first epoch", h.nextEpoch(stream, 0), first)
}

func testClosedFrames(h *harness) {
	stream := streamName("closed")
	positions := h.publishMany(stream, 5)
	epoch := h.state(stream).StreamEpoch
	h.close(stream)
	page := h.page(forEstablishedSubscription(pageRequestAfter(stream, positions[1]), epoch))
	equalAll(h, "frames within the grace period", framePositions(page.Frames), positions[2:])
	equal(h, "closed", page.State.Closed, true)
	h.hooks.Sweep(h.T, h.Store)
	_, err := h.ReadPage(h.context(), 0, forEstablishedSubscription(pageRequestAfter(stream, positions[1]), epoch))
	require.ErrorIs(h, err, backlog.ErrTrimmed, "after the grace period")
}

func testStreamRetention(h *harness) {
	closedStream, idleStream, streamWithFrames := streamName("retention", "closed"), streamName("retention", "idle"), streamName("retention", "full")
	h.setBounds(backlog.Bounds{Backlog: 0, StreamRetention: time.Hour})
	oldPosition := h.publish(durable(closedStream, "x"))
	oldEpoch := h.state(closedStream).StreamEpoch
	h.publish(durable(idleStream, "x"))
	h.close(closedStream)
	h.hooks.Sweep(h.T, h.Store)
	equal(h, "streams exist during the retention period", h.state(closedStream).Exists && h.state(idleStream).Exists, true)

	h.setBounds(backlog.Bounds{Backlog: 10, StreamRetention: time.Hour})
	h.publish(durable(streamWithFrames, "x"))
	for _, s := range []backlog.StreamName{closedStream, idleStream, streamWithFrames} {
		h.hooks.Age(h.T, h.Store, s, 2*time.Hour)
	}
	h.hooks.Sweep(h.T, h.Store)
	equal(h, "closed stream exists after the retention period", h.state(closedStream).Exists, false)
	equal(h, "idle empty stream exists after the retention period", h.state(idleStream).Exists, false)
	equal(h, "idle stream with frames exists", h.state(streamWithFrames).Exists, true)
	expectGone := func(when string) {
		h.Helper()
		for _, request := range []backlog.PageRequest{pageRequestAfter(closedStream, oldPosition), forEstablishedSubscription(pageRequestAfter(closedStream, oldPosition), oldEpoch)} {
			_, err := h.ReadPage(h.context(), 0, request)
			require.ErrorIs(h, err, backlog.ErrEpochGone, when+": a position of the removed stream")
		}
	}
	expectGone("removed")
	// The recreated stream reuses sequence numbers, but not positions.
	position := h.publish(durable(closedStream, "y"))
	equal(h, "sequence", position.Sequence, oldPosition.Sequence)
	if position.Epoch == oldPosition.Epoch {
		h.Error("the recreated stream reused its epoch")
	}
	expectGone("created again")
	h.publish(durable(closedStream, "z"))
	expectGone("with more frames")
}
