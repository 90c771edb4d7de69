package hub

import (
	"errors"
	"slices"
	"sort"
	"time"

	"github.com/fanfare-io/fanfare/backlog"
)

// In this file, a load is a call to Reader.Load, which reads a stream's state from the
// store. A tail is a stream's in-memory window of recent frames. A position consists of an
// epoch and a sequence number. The epoch distinguishes frames that reuse a sequence number,
// for example after a stream is closed and reopened.

// Start selects where a subscription begins. The zero value is [Oldest].
type Start struct {
	kind startKind
	// position is set for startAfter and, without an epoch, for startAfterSequence.
	position backlog.Position
	// count is set for startLast and startAfterSequence.
	count uint64
}

type startKind uint8

const (
	startOldest startKind = iota
	startLive
	startAfter
	startLast
	// startAfterSequence is used when resolving startLast takes two loads. The first load
	// finds the starting sequence number, and the second looks up that frame's epoch.
	startAfterSequence
)

// Oldest starts with the oldest frame in the backlog. If a sealed stream has lost earlier frames, a
// Gap comes first.
func Oldest() Start { return Start{kind: startOldest} }

// Live starts with the next frame to be committed.
func Live() Start { return Start{kind: startLive} }

// After starts with the frame after p, or with a Gap if that is not possible.
func After(p backlog.Position) Start { return Start{kind: startAfter, position: p} }

// Last starts with the newest n frames, or the entire backlog if it is shorter. Last(0)
// is [Live].
func Last(n uint64) Start {
	if n == 0 {
		return Live()
	}
	return Start{kind: startLast, count: n}
}

// afterSequence continues Last(n). It starts after a sequence in the current stream epoch, or with
// the oldest frame if the frame at that sequence was trimmed.
func afterSequence(sequence, n uint64) Start {
	return Start{kind: startAfterSequence, position: backlog.Position{Sequence: sequence}, count: n}
}

// lookupSequence returns the sequence whose position a load must look up, if any.
func (s Start) lookupSequence() (uint64, bool) {
	return s.position.Sequence, s.kind == startAfter || s.kind == startAfterSequence
}

// StartResult is the result of [ResolveStart].
type StartResult struct {
	// After is the position after which delivery begins.
	After backlog.Position
	// Gap is set if delivery cannot begin at the requested position.
	Gap *Gap
	// Resumed is true if the subscriber used [After] and delivery continues from that
	// position without a gap.
	Resumed bool
	// WaitsForOpen is true if delivery begins only when the stream is created or reopened.
	// This applies to a stream that does not exist. It also applies to a closed stream,
	// unless the subscriber asked to start after a position from before the close. If
	// WaitsForOpen is true, After is zero or the requested [backlog.ReopenPosition].
	WaitsForOpen bool
	// SequenceToLookUp is nonzero if delivery should begin after this sequence, but the
	// load did not return that frame's epoch. The caller must add the sequence to
	// LoadRequest.LookupSequences and load again. This happens only for [Last].
	SequenceToLookUp uint64
}

// ResolveStart decides where delivery begins. The load must have started after the
// subscriber's request. If start is a position, its sequence must have been included in
// LoadRequest.LookupSequences.
//
// A position is valid if the stored frame with that sequence has the same epoch. If no such
// frame is stored, there is no way to tell whether the position belongs to the current
// stream epoch, so the Gap's reason is a best guess. It is GapAhead for a position beyond
// the head, and GapTrimmed for a position before the backlog. However, if the stream was
// ever closed and the position's epoch differs from the epochs at both the start and the
// end of the backlog, the reason is GapEpochChanged.
func ResolveStart(start Start, loaded backlog.Loaded) StartResult {
	result := resolveStart(start, loaded)
	if loaded.State.NeverStored() {
		result.After = backlog.Position{}
		if result.Gap != nil {
			result.Gap.ResumeAfter = backlog.Position{}
		}
	}
	return result
}

func resolveStart(start Start, loaded backlog.Loaded) StartResult {
	if start.kind == startAfter {
		return resolvePosition(start.position, loaded)
	}
	state := loaded.State
	if !state.Exists || state.Closed {
		return StartResult{WaitsForOpen: true}
	}
	switch start.kind {
	case startLive:
		return StartResult{After: state.Head}
	case startLast:
		return resolveLast(start.count, loaded)
	case startAfterSequence:
		if state.Head.Sequence < start.position.Sequence+start.count { // it was reopened, or lost commits
			return resolveLast(start.count, loaded)
		}
		if p := loadedPositionAt(loaded, start.position.Sequence); p.Epoch != 0 && p.Sequence > state.Base.Sequence {
			return StartResult{After: p}
		}
		return StartResult{After: state.Base}
	default:
		if state.Sealed { // a finite stream is incomplete without its start
			result := resolveEpochStart(backlog.Position{}, state)
			result.Resumed = false
			return result
		}
		return StartResult{After: state.Base}
	}
}

func resolveLast(n uint64, loaded backlog.Loaded) StartResult {
	state := loaded.State
	sequence := saturatingSub(state.Head.Sequence, n)
	if sequence <= state.Base.Sequence {
		return StartResult{After: state.Base}
	}
	if p := loadedPositionAt(loaded, sequence); p.Epoch != 0 {
		return StartResult{After: p}
	}
	return StartResult{SequenceToLookUp: sequence}
}

func resolvePosition(p backlog.Position, loaded backlog.Loaded) StartResult {
	state := loaded.State
	switch {
	case p.IsZero():
		return resolveZeroPosition(state)
	case state.Closed && p == backlog.ReopenPosition(state.StreamEpoch):
		return StartResult{After: p, WaitsForOpen: true, Resumed: true}
	case state.PreviousStreamEpoch != 0 && p == backlog.ReopenPosition(state.PreviousStreamEpoch):
		return resolveEpochStart(p, state)
	}
	if reason, ok := gapReasonFor(p, loaded); ok {
		return gapResult(reason, p, state, !state.Exists)
	}
	// The stored position differs from p if p is an alias.
	return StartResult{After: loadedPositionAt(loaded, p.Sequence), Resumed: true}
}

// resolveZeroPosition handles a request to start after the zero position, that is, at the
// very beginning of the stream. If the stream was ever closed, its first frames are gone,
// so the result has a Gap.
func resolveZeroPosition(state backlog.StreamState) StartResult {
	switch {
	case !state.Exists:
		return StartResult{WaitsForOpen: true, Resumed: true}
	case state.EverClosed || state.Closed:
		return gapResult(GapEpochChanged, backlog.Position{}, state, state.Closed)
	default:
		return resolveEpochStart(backlog.Position{}, state)
	}
}

// resolveEpochStart handles a position p that precedes the current stream epoch's first frame.
func resolveEpochStart(p backlog.Position, state backlog.StreamState) StartResult {
	if state.Base.Sequence > 0 {
		return gapResult(GapTrimmed, p, state, false)
	}
	return StartResult{After: state.Base, Resumed: true}
}

// gapReasonFor reports whether resuming after p requires a Gap, and why.
func gapReasonFor(p backlog.Position, loaded backlog.Loaded) (GapReason, bool) {
	state := loaded.State
	// If the stream was ever closed, an unknown epoch probably dates from before a close.
	unknownEpoch := state.EverClosed && p.Epoch != state.Head.Epoch && p.Epoch != state.Base.Epoch
	beforeBacklog := p.Sequence < state.Base.Sequence
	storedPosition := loadedPositionAt(loaded, p.Sequence)
	switch {
	case p.Sequence > state.Head.Sequence && unknownEpoch:
		return GapEpochChanged, true
	case p.Sequence > state.Head.Sequence:
		return GapAhead, true
	case storedPosition.Epoch == 0 && beforeBacklog && !unknownEpoch:
		return GapTrimmed, true
	case !isStored(p, loaded):
		return GapEpochChanged, true
	case beforeBacklog:
		return GapTrimmed, true
	default:
		return 0, false
	}
}

// isStored reports whether a load that looked up p's sequence found p in the stream's history.
func isStored(p backlog.Position, loaded backlog.Loaded) bool {
	return p.Epoch != 0 && loadedPositionAt(loaded, p.Sequence) == p || slices.Contains(loaded.LookupAliases, p)
}

// gapResult returns a StartResult with a Gap. Delivery continues at the start of the
// backlog or, if waitsForOpen is true, with the next stream epoch.
func gapResult(reason GapReason, requested backlog.Position, state backlog.StreamState, waitsForOpen bool) StartResult {
	result := StartResult{WaitsForOpen: waitsForOpen}
	if !waitsForOpen {
		result.After = state.Base
	}
	result.Gap = &Gap{
		Reason:      reason,
		Requested:   requested,
		Oldest:      oldestReplayable(state, waitsForOpen),
		Head:        state.VisibleHead(),
		ResumeAfter: result.After,
	}
	return result
}

// oldestReplayable returns the oldest sequence that a subscription may replay. A
// subscription that waits for the next stream epoch replays nothing.
func oldestReplayable(state backlog.StreamState, waitsForOpen bool) uint64 {
	if waitsForOpen {
		return state.Head.Sequence + 1
	}
	return state.Base.Sequence + 1
}

// loadedPositionAt returns the position that a load found for a sequence. Its epoch is 0 if the
// load does not include the sequence.
func loadedPositionAt(loaded backlog.Loaded, sequence uint64) backlog.Position {
	for _, p := range [...]backlog.Position{loaded.State.Head, loaded.State.Base, loaded.Before} {
		if p.Sequence == sequence && p.Epoch != 0 {
			return p
		}
	}
	first := loaded.Before.Sequence + 1
	if n := uint64(len(loaded.Frames)); sequence >= first && sequence-first < n {
		return loaded.Frames[sequence-first].Position
	}
	results := loaded.LookupResults
	// LookupResults has the order of LoadRequest.LookupSequences. The hub sorts that list, so try a
	// binary search first. Fall back to a linear search for other callers of
	// ResolveStart.
	if i := sort.Search(len(results), func(i int) bool { return results[i].Sequence >= sequence }); i < len(results) && results[i].Sequence == sequence {
		return results[i]
	}
	for _, p := range results {
		if p.Sequence == sequence {
			return p
		}
	}
	return backlog.Position{Sequence: sequence}
}

// saturatingSub returns a-b, or 0 if b > a.
func saturatingSub(a, b uint64) uint64 {
	if b >= a {
		return 0
	}
	return a - b
}

// pendingStart is a subscription that is waiting for a load to resolve its start.
type pendingStart struct {
	start Start
	sub   *Subscription
	// isNew is false for an established subscription that needs a new position because its
	// next frames can no longer be read from the store.
	isNew bool
	// cursorIsStored is true if the store still had the established subscription's position.
	cursorIsStored bool
	// deadline is when a new subscription stops retrying loads that fail with
	// ErrOriginMismatch.
	deadline time.Time
}

// placement describes where a subscription's cursor starts, and which notices the
// subscription receives first.
type placement struct {
	tail       *tail
	after      backlog.Position
	gap        *Gap
	subscribed Subscribed
}

// placementForLocked chooses the tail and the initial notices for res. The load that
// produced res must already have been applied to the stream.
func (s *stream) placementForLocked(res StartResult, state backlog.StreamState) placement {
	target := placement{tail: s.current, after: res.After, gap: res.Gap}
	if state.Closed && !res.WaitsForOpen && s.closedTail != nil {
		target.tail = s.closedTail
	}
	target.subscribed = Subscribed{
		Head:        state.VisibleHead(),
		Oldest:      oldestReplayable(state, res.WaitsForOpen),
		ResumeAfter: res.After,
		Resumed:     res.Resumed,
		Closed:      state.Closed,
		Sealed:      state.Sealed,
	}
	if res.Gap != nil {
		target.subscribed.ResumeAfter = res.Gap.Requested
	}
	return target
}

// resolveStartsLocked sets the cursors of the subscriptions that were waiting for a load.
func (s *stream) resolveStartsLocked(starts []*pendingStart, loaded backlog.Loaded, hooks *wakeHooks) {
	feedErr := loaded.CheckFeedEnabled()
	for _, p := range starts {
		if feedErr != nil && p.isNew && !p.sub.closed {
			p.sub.err = feedErr
			hooks.add(p.sub)
			continue
		}
		res := ResolveStart(p.start, loaded)
		if res.SequenceToLookUp != 0 {
			// The load omits the frames that are already in the tail, so search the tail.
			after, ok := s.current.positionAt(res.SequenceToLookUp)
			if !ok {
				p.start = afterSequence(res.SequenceToLookUp, p.start.count)
				s.pending = append(s.pending, p)
				continue
			}
			res = StartResult{After: after}
		}
		p.placeLocked(s.placementForLocked(res, loaded.State), hooks)
	}
}

// prunePendingLocked records that a pending subscription was closed and periodically
// removes the closed ones. Otherwise a client that subscribes and cancels in a loop
// could grow the list without bound while the store is slow.
func (s *stream) prunePendingLocked() {
	const minClosedToPrune = 64
	s.closedPendingCount++
	if s.closedPendingCount < max(minClosedToPrune, len(s.pending)/2) {
		return
	}
	s.closedPendingCount = 0
	s.pending = slices.DeleteFunc(s.pending, func(p *pendingStart) bool { return p.sub.closed })
}

// placeLocked positions the subscription and wakes it.
func (p *pendingStart) placeLocked(target placement, hooks *wakeHooks) {
	if p.sub.closed {
		return
	}
	if p.isNew {
		p.sub.startLocked(target)
	} else {
		p.sub.finishRepositionLocked(target, p.cursorIsStored)
	}
	hooks.add(p.sub)
}

// failLoad handles the subscriptions whose load failed, and reports whether
// it queued another load. Established subscriptions always retry. New subscriptions end
// with err, unless err is ErrOriginMismatch. That error means that the database restarted
// or failed over. It stops occurring once the store has reconnected, so new subscriptions
// retry until their deadline.
func (s *stream) failLoad(load *streamLoad, err error, hooks *wakeHooks) (willRetry bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	now := time.Now()
	for _, p := range load.starts {
		switch {
		case p.sub.closed:
		case !p.isNew, errors.Is(err, backlog.ErrOriginMismatch) && now.Before(p.deadline):
			s.pending = append(s.pending, p)
		default:
			p.sub.err = err
			hooks.add(p.sub)
		}
	}
	s.refreshForced = true // the load may have replaced a refresh
	s.endReadLocked()
	return len(s.pending) > 0
}
