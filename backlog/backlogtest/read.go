package backlogtest

import (
	"context"
	"fmt"
	"sync"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

var loadTests = []test{
	{"ManyStreams", testLoadMany},
	{"KeepsNewestWithinSizeLimits", testLoadSizeLimits},
	{"OversizedFrame", testLoadOversizedFrame},
	{"LooksUpPositions", testLoadLooksUpPositions},
	{"ReadsConsistentSnapshot", testLoadSnapshot},
	{"OriginMismatch", testOriginMismatch},
	{"Ping", testPing},
}

func testLoadMany(h *harness) {
	const streams = 15
	var requests []backlog.LoadRequest
	for i := range streams {
		stream := streamName("many", fmt.Sprint(i))
		if i%5 != 0 {
			h.publishMany(stream, i)
		}
		requests = append(requests, allFramesRequest(stream), backlog.LoadRequest{Stream: stream, MaxFrames: 1, MaxBytes: 100, LookupSequences: []uint64{uint64(i), 0}})
	}
	result, err := h.Load(h.context(), 0, requests)
	require.NoError(h, err)
	equal(h, "streams", len(result.Streams), 2*streams)
	equal(h, "origin", result.Origin, h.origin())
	for i := range streams {
		all, newest := result.Streams[2*i], result.Streams[2*i+1]
		equal(h, "name", all.State.Stream, requests[2*i].Stream)
		equal(h, "same state", all.State, newest.State)
		if i%5 == 0 {
			equal(h, "exists", all.State.Exists, false)
			equal(h, "frames", len(all.Frames)+len(newest.Frames), 0)
			equal(h, "before", all.Before, backlog.Position{})
			equalAll(h, "lookup results", newest.LookupResults, []backlog.Position{{Sequence: uint64(i)}, {}})
			continue
		}
		equal(h, "frames", len(all.Frames), i)
		expectContiguous(h, all.Frames, 1)
		equalAll(h, "newest", framePositions(newest.Frames), []backlog.Position{all.State.Head})
		equalAll(h, "lookup results", newest.LookupResults, []backlog.Position{all.State.Head, all.Before})
	}
}

// When the frames exceed a size limit, Load returns the newest frames that fit. The
// result's Before field is the position just before the first returned frame.
func testLoadSizeLimits(h *harness) {
	stream := streamName("size-limits")
	positions := make([]backlog.Position, 11) // indexed by sequence number
	for i := 1; i <= 10; i++ {
		positions[i] = h.publish(backlog.Publication{Stream: stream, Payload: binaryPayload(100 * i)})
	}
	positions[0] = h.startPosition(stream)
	for _, tt := range []struct {
		after               uint64
		maxFrames, maxBytes int
		first               int // sequence of the first returned frame, or 11 if none is returned
	}{
		{0, 100, 1 << 20, 1},
		{0, 10, 1 << 20, 1},
		{0, 9, 1 << 20, 2},
		{0, 1, 1 << 20, 10},
		{0, 0, 1 << 20, 11},
		{0, -1, -1, 11},
		{4, 100, 1 << 20, 5},
		{4, 2, 1 << 20, 9},
		{9, 100, 1 << 20, 10},
		{10, 100, 1 << 20, 11},
		{11, 100, 1 << 20, 11},
		{1<<64 - 1, 100, 1 << 20, 11},
		// All ten payloads total 5,500 bytes, and the newest two total 1,900.
		{0, 100, 5500, 1},
		{0, 100, 5499, 2},
		{0, 100, 1900, 9},
		{0, 100, 1899, 10},
		{0, 100, 1, 10},
		{0, 100, 0, 10},
		{0, 100, -1, 10},
		{8, 100, 1900, 9},
	} {
		label := fmt.Sprintf("after %d, %d frames, %d bytes", tt.after, tt.maxFrames, tt.maxBytes)
		loaded := h.load(backlog.LoadRequest{Stream: stream, After: tt.after, MaxFrames: tt.maxFrames, MaxBytes: tt.maxBytes})
		equalAll(h, label+": frames", framePositions(loaded.Frames), positions[tt.first:])
		equal(h, label+": before", loaded.Before, positions[tt.first-1])
		equal(h, label+": head", loaded.State.Head, positions[10])
	}
}

func testLoadOversizedFrame(h *harness) {
	stream := streamName("large")
	h.publish(durable(stream, "small"))
	h.roundTrip(backlog.Publication{Stream: stream, Payload: binaryPayload(backlog.DefaultMaxFrameBytes)})
	equal(h, "frames", len(h.load(backlog.LoadRequest{Stream: stream, MaxFrames: 5, MaxBytes: 1000}).Frames), 1)
}

// Load returns the full position of each sequence number in LoadRequest.LookupSequences. The epoch
// is zero if the stream has not reached that sequence number.
func testLoadLooksUpPositions(h *harness) {
	stream := streamName("verify")
	positions := h.publishMany(stream, 3)
	loaded := h.load(backlog.LoadRequest{Stream: stream, LookupSequences: []uint64{3, 0, 1, 4, 2, 2, 1<<64 - 1}})
	equalAll(h, "lookup results", loaded.LookupResults, []backlog.Position{
		positions[2], h.startPosition(stream), positions[0], {Sequence: 4}, positions[1], positions[1], {Sequence: 1<<64 - 1},
	})
	equal(h, "frames", len(loaded.Frames), 0)
	equal(h, "before", loaded.Before, positions[2])
}

// During concurrent publishes, the returned frames must end at the returned head.
func testLoadSnapshot(h *harness) {
	stream := streamName("snapshot")
	ctx, stop := context.WithCancel(h.context())
	var publisher sync.WaitGroup
	publisher.Go(func() {
		for ctx.Err() == nil {
			if _, err := backlog.Publish(ctx, h.Store, durable(stream, "x")); err != nil && ctx.Err() == nil {
				h.Errorf("publish: %v", err)
				return
			}
		}
	})
	defer publisher.Wait()
	defer stop()
	for head := uint64(0); head < testenv.Scale[uint64](30, 100); {
		loaded := h.load(backlog.LoadRequest{Stream: stream, MaxFrames: 5, MaxBytes: 100})
		if loaded.State.Head.Sequence < head {
			h.Fatalf("head went from %d back to %d", head, loaded.State.Head.Sequence)
		}
		head = loaded.State.Head.Sequence
		equal(h, "frames", len(loaded.Frames), int(min(head, 5)))
		if head == 0 {
			continue
		}
		expectContiguous(h, loaded.Frames, head-uint64(len(loaded.Frames))+1)
		equal(h, "last frame", loaded.Frames[len(loaded.Frames)-1].Position, loaded.State.Head)
	}
}

// An origin identifies a database history and changes after a restart or failover. Reads
// that specify a different origin must fail.
func testOriginMismatch(h *harness) {
	stream := streamName("other")
	position := h.publish(durable(stream, "x"))
	origin := h.origin()
	if origin == 0 || origin > backlog.MaxPositionValue {
		h.Fatalf("origin = %d, want 1 to 2^63-1", origin)
	}
	wrongOrigin := origin ^ 1
	_, err := h.Load(h.context(), wrongOrigin, []backlog.LoadRequest{allFramesRequest(stream)})
	require.ErrorIs(h, err, backlog.ErrOriginMismatch, "load")
	_, err = h.ReadPage(h.context(), wrongOrigin, pageRequestAfter(stream, backlog.Position{}))
	require.ErrorIs(h, err, backlog.ErrOriginMismatch, "page")
	// The store still works afterwards.
	if _, err = h.Load(h.context(), origin, []backlog.LoadRequest{allFramesRequest(stream)}); err != nil {
		h.Error(err)
	}
	page, err := h.ReadPage(h.context(), origin, pageRequestAfter(stream, backlog.Position{}))
	require.NoError(h, err)
	equalAll(h, "frames", framePositions(page.Frames), []backlog.Position{position})
}

func testPing(h *harness) {
	if err := h.Ping(h.context()); err != nil {
		h.Error(err)
	}
}

var pageTests = []test{
	{"FromStartToHead", testPages},
	{"PositionsAreExclusive", testPageExcludesStartPosition},
	{"SizeLimits", testPageSizeLimits},
	{"WrongPositions", testWrongPositions},
	{"StreamThatNeverExisted", testPageOfMissingStream},
	{"NewStream", testPageOfNewStream},
	{"MissingRows", testMissingRows},
	{"RowsBeyondHead", testRowsBeyondHead},
}

// Rows beyond the head are not part of the stream, so they do not count against a read's limits.
func testRowsBeyondHead(h *harness) {
	stream := streamName("restored")
	p := h.publishMany(stream, 10)
	h.hooks.RewindHead(h.T, h.Store, 3)

	request := allFramesRequest(stream)
	loaded := h.load(request)
	equalAll(h, "frames", framePositions(loaded.Frames), p[:3])
	equalAll(h, "page", framePositions(h.page(pageRequestAfter(stream, backlog.Position{})).Frames), p[:3])

	request.MaxBytes = 1
	loaded = h.load(request)
	equal(h, "before", loaded.Before, p[1])
	equalAll(h, "frames within the byte limit", framePositions(loaded.Frames), p[2:3])
}

func testMissingRows(h *harness) {
	stream := streamName("holes")
	p := h.publishMany(stream, 3)
	h.Store = h.hooks.ChangeOrigin(h.T, h.Store)
	p = append(p, h.publishMany(stream, 5)...)
	h.hooks.DeleteRows(h.T, h.Store, 3, 5)
	hole := backlog.Hole{First: 3, Last: p[4]}
	inHole := backlog.Position{Epoch: p[5].Epoch, Sequence: 3}

	request := allFramesRequest(stream)
	request.LookupSequences = []uint64{2, 3, 6}
	loaded := h.load(request)
	equal(h, "before", loaded.Before, p[4])
	equalAll(h, "frames", framePositions(loaded.Frames), p[5:])
	equalAll(h, "holes", loaded.Holes, []backlog.Hole{hole})
	equalAll(h, "lookups", loaded.LookupResults, []backlog.Position{p[1], inHole, p[5]})
	equalAll(h, "aliases", loaded.LookupAliases, []backlog.Position{p[2]})

	expectHole := func(after backlog.Position, want backlog.Hole) {
		h.Helper()
		_, err := h.ReadPage(h.context(), 0, backlog.PageRequest{Stream: stream, After: after, MaxFrames: 1, MaxBytes: 1})
		equal(h, "hole", *requireErrorAs[*backlog.Hole](h, "page", err), want)
	}
	equalAll(h, "page before the hole", framePositions(h.page(pageRequestAfter(stream, backlog.Position{})).Frames), p[:2])
	expectHole(p[1], hole)
	expectHole(inHole, backlog.Hole{First: 4, Last: p[4]})
	equalAll(h, "page after the hole", framePositions(h.page(pageRequestAfter(stream, hole.Last)).Frames), p[5:])

	h.setBounds(backlog.Bounds{Backlog: 3})
	equal(h, "base", h.state(stream).Base, p[4])

	h.hooks.DeleteRows(h.T, h.Store, 8, 8)
	loaded = h.load(request)
	equal(h, "before a missing head", loaded.Before, p[7])
	equal(h, "frames", len(loaded.Frames), 0)
	expectHole(p[6], backlog.Hole{First: 8, Last: p[7]})
}

func testPages(h *harness) {
	stream := streamName("pages")
	positions := h.publishMany(stream, 25)
	var got []backlog.Position
	after := backlog.Position{}
	for {
		page := h.page(backlog.PageRequest{Stream: stream, After: after, MaxFrames: 7, MaxBytes: 1 << 20})
		equal(h, "head", page.State.Head, positions[24])
		if len(page.Frames) == 0 {
			break
		}
		got = append(got, framePositions(page.Frames)...)
		after = got[len(got)-1]
	}
	equalAll(h, "positions", got, positions)
}

func testPageExcludesStartPosition(h *harness) {
	stream := streamName("exclusive")
	positions := h.publishMany(stream, 5)
	for i, want := range map[int]int{1: 4, 4: 1, 5: 0} {
		page := h.page(pageRequestAfter(stream, positions[i-1]))
		equal(h, fmt.Sprintf("frames after %d", i), len(page.Frames), want)
		expectContiguous(h, page.Frames, uint64(i)+1)
	}
	for _, start := range []backlog.Position{{}, h.startPosition(stream)} {
		equalAll(h, "frames from the start", framePositions(h.page(pageRequestAfter(stream, start)).Frames), positions)
	}
}

func testPageSizeLimits(h *harness) {
	stream := streamName("size-limits")
	for i := 1; i <= 10; i++ {
		h.publish(backlog.Publication{Stream: stream, Payload: binaryPayload(100 * i)})
	}
	for _, tt := range []struct{ maxFrames, maxBytes, want int }{
		{100, 1 << 20, 10}, {10, 1 << 20, 10}, {3, 1 << 20, 3}, {1, 1 << 20, 1}, {100, 5500, 10}, {100, 5499, 9},
		{100, 600, 3}, {100, 599, 2}, {100, 100, 1}, {100, 99, 1}, {100, 0, 1},
	} {
		page := h.page(backlog.PageRequest{Stream: stream, MaxFrames: tt.maxFrames, MaxBytes: tt.maxBytes})
		equal(h, fmt.Sprintf("%d frames, %d bytes", tt.maxFrames, tt.maxBytes), len(page.Frames), tt.want)
		expectContiguous(h, page.Frames, 1)
	}
}

func testWrongPositions(h *harness) {
	stream, other := streamName("wrong"), streamName("wrong", "other")
	positions := h.publishMany(stream, 3)
	otherPositions := h.publishMany(other, 3)
	for label, after := range map[string]backlog.Position{
		"past the head":              {Epoch: positions[2].Epoch, Sequence: 4},
		"far past the head":          {Epoch: positions[2].Epoch, Sequence: 1 << 63},
		"wrong epoch":                {Epoch: positions[1].Epoch ^ 1, Sequence: 2},
		"wrong epoch at the head":    {Epoch: positions[2].Epoch ^ 1, Sequence: 3},
		"wrong epoch at the start":   {Epoch: positions[2].Epoch ^ 1, Sequence: 0},
		"no epoch":                   {Sequence: 2},
		"position in another stream": otherPositions[1],
		"start of another stream":    h.startPosition(other),
	} {
		_, err := h.ReadPage(h.context(), 0, pageRequestAfter(stream, after))
		require.ErrorIs(h, err, backlog.ErrEpochGone, label)
		_, err = h.ReadPage(h.context(), 0, forEstablishedSubscription(pageRequestAfter(stream, after), h.state(stream).StreamEpoch))
		require.ErrorIs(h, err, backlog.ErrEpochGone, label+", on an established subscription")
	}
}

func testPageOfMissingStream(h *harness) {
	stream := streamName("missing")
	page := h.page(pageRequestAfter(stream, backlog.Position{}))
	equal(h, "state", page.State, backlog.StreamState{Stream: stream})
	equal(h, "frames", len(page.Frames), 0)
	_, err := h.ReadPage(h.context(), 0, pageRequestAfter(stream, backlog.Position{Epoch: 5, Sequence: 3}))
	require.ErrorIs(h, err, backlog.ErrEpochGone, "nonzero position in a missing stream")
	_, err = h.ReadPage(h.context(), 0, forEstablishedSubscription(pageRequestAfter(stream, backlog.Position{}), 7))
	require.ErrorIs(h, err, backlog.ErrEpochGone, "established subscription to a missing stream")
}

// A subscriber to a stream that does not exist yet waits at the zero position. That
// position remains valid once the stream has been created.
func testPageOfNewStream(h *harness) {
	stream := streamName("new")
	h.publishMany(stream, 3)
	page := h.page(forEstablishedSubscription(pageRequestAfter(stream, backlog.Position{}), h.state(stream).StreamEpoch))
	equal(h, "frames", len(page.Frames), 3)
}

var changedTests = []test{
	{"DetectsEachOperation", testChangedDetectsEachOperation},
	{"ComparedFields", testChangedFields},
	{"ManyStreams", testChangedMany},
	{"OriginMismatch", testChangedOriginMismatch},
}

// changed calls Changed and verifies its result against Load.
func (h *harness) changed(known ...backlog.StreamState) []int {
	h.Helper()
	got, err := h.Changed(h.context(), 0, known)
	require.NoError(h, err)
	var want []int
	for i := range known {
		if state := h.state(known[i].Stream); state.ChangedFrom(&known[i]) {
			want = append(want, i)
		}
	}
	equalAll(h, "changed", got, want)
	return got
}

// Each operation marks its own stream as changed, and no other stream.
func testChangedDetectsEachOperation(h *harness) {
	stream, other := streamName("changing", "s"), streamName("others", "s")
	h.publishMany(other, 3)
	steps := []struct {
		label string
		do    func()
	}{
		{"the first frames", func() { h.publishMany(stream, 10) }},
		{"another frame", func() { h.publish(durable(stream, "x")) }},
		{"an ephemeral frame", func() { h.publishEphemeral(ephemeral(stream, "e")) }},
		{"a backlog policy", func() { h.setPolicy(backlogPolicy("changing", false, 5)) }},
		{"an age policy", func() {
			age := time.Hour
			h.setPolicy(backlog.Policy{Channel: "changing", Backlog: new(uint64(5)), RetentionAge: &age})
		}},
		{"the close", func() { h.close(stream) }},
		{"the reopening", func() { h.publishMany(stream, 2) }},
		{"another close", func() { h.close(stream) }},
	}
	for _, step := range steps {
		before := []backlog.StreamState{h.state(other), h.state(stream)}
		equalAll(h, "before "+step.label, h.changed(before...), nil)
		step.do()
		equalAll(h, "after "+step.label, h.changed(before...), []int{1})
	}
	equalAll(h, "fresh states", h.changed(h.state(stream), h.state(other)), nil)
}

func testChangedFields(h *harness) {
	stream, missing := streamName("known", "s"), streamName("known", "missing")
	h.setBounds(backlog.Bounds{Backlog: 4})
	h.publishMany(stream, 10)
	h.hooks.Sweep(h.T, h.Store)
	require.EqualValues(h, 6, h.state(stream).Floor)
	for i, tt := range []struct {
		change func(*backlog.StreamState)
		want   bool
	}{
		{func(s *backlog.StreamState) { *s = backlog.StreamState{Stream: stream} }, true},
		{func(s *backlog.StreamState) { s.StreamEpoch ^= 1 }, true},
		{func(s *backlog.StreamState) { s.Head.Epoch ^= 1 }, true},
		{func(s *backlog.StreamState) { s.Head.Sequence-- }, true},
		{func(s *backlog.StreamState) { s.Head.Sequence++ }, true},
		{func(s *backlog.StreamState) { s.Closed = true }, true},
		{func(s *backlog.StreamState) { s.EverClosed = true }, true},
		{func(s *backlog.StreamState) { s.Ephemeral = true }, true},
		{func(s *backlog.StreamState) { s.Backlog++ }, true},
		{func(s *backlog.StreamState) { s.RetentionAge = time.Microsecond }, true},
		{func(s *backlog.StreamState) { s.Base.Sequence = 0 }, false},
		{func(s *backlog.StreamState) { s.Base.Epoch, s.Floor, s.PreviousStreamEpoch = 0, 0, 0 }, false},
		{func(s *backlog.StreamState) { s.Created, s.Updated = time.Time{}, time.Time{} }, false},
	} {
		known := h.state(stream)
		tt.change(&known)
		equal(h, fmt.Sprint("case ", i), len(h.changed(known)) == 1, tt.want)
	}
	known := h.state(stream)
	known.Stream = missing
	equalAll(h, "nonexistent stream", h.changed(known, backlog.StreamState{Stream: missing}), []int{0})

	h.setBounds(backlog.Bounds{Backlog: 9})
	known = h.state(stream)
	known.Base.Sequence = 5 // implies that frame 6 is replayable, but the sweep deleted it
	equalAll(h, "replayable frame deleted", h.changed(known), []int{0})
}

func testChangedMany(h *harness) {
	var known []backlog.StreamState
	var want []int
	for i := range testenv.Scale(30, 300) {
		stream := streamName(fmt.Sprint("channel", i%7), fmt.Sprint(i))
		if i%5 != 0 {
			h.publish(durable(stream, "x"))
		}
		known = append(known, h.state(stream))
		if i%3 == 0 {
			h.publish(durable(stream, "y"))
			want = append(want, i)
		}
	}
	equalAll(h, "many streams", h.changed(known...), want)
	equalAll(h, "no streams", h.changed(), nil)
	_, err := h.Changed(h.context(), 0, make([]backlog.StreamState, backlog.MaxLoadRequests+1))
	equal(h, "field named in the error", requireErrorAs[*backlog.LimitError](h, "too many streams", err).Field, "known")
}

func testChangedOriginMismatch(h *harness) {
	stream := streamName("other")
	h.publish(durable(stream, "x"))
	known := []backlog.StreamState{h.state(stream)}
	_, err := h.Changed(h.context(), h.origin()^1, known)
	require.ErrorIs(h, err, backlog.ErrOriginMismatch, "wrong origin")
	changed, err := h.Changed(h.context(), h.origin(), known)
	require.NoError(h, err, "correct origin")
	equalAll(h, "changed", changed, nil)
}
