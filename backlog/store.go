package backlog

import (
	"context"
	"fmt"
	"slices"
	"time"
)

// Store persists streams and frames. It is safe for concurrent use.
//
// Methods validate their arguments first and return a *LimitError if they are invalid. A
// database failure is ErrUnavailable, or ErrOutcomeUnknown for a write that may have
// committed. If the context ends before the request is sent to the database, the
// context's error is returned.
type Store interface {
	Reader
	PresenceStore
	RevocationStore

	// Submit queues a publication without blocking. done is called exactly once, after
	// the commit or failure and possibly before Submit returns; it must not block.
	// Publications to the same stream are numbered in submission order.
	//
	// If ctx ends before the publication is sent to the database, it is withdrawn and
	// done gets the context's error. If ctx ends later, done gets ErrOutcomeUnknown.
	// Once a publication is withdrawn, later publications with the same context are never
	// stored. That guarantee does not hold if ctx has a deadline: the store stops retrying a
	// publication slightly before the deadline, when a later publication can still succeed.
	//
	// An overloaded store refuses a publication with ErrPublishQueueFull if its deadline is too
	// near for the commit.
	//
	// Any other error means nothing was stored: *LimitError, *KeyConflictError,
	// *ExpectationError, ErrStreamSealed, ErrSequenceExhausted, ErrPublishQueueFull,
	// ErrNotificationQueueFull, ErrDiskFull, *StreamLockedError or ErrUnavailable.
	Submit(ctx context.Context, p Publication, done func(Outcome, error))

	// PublishBatch atomically publishes up to MaxBatchFrames frames and MaxBatchBytes.
	// Frames are numbered in batch order, and each frame's Expectation is checked after the
	// batch's earlier frames have been applied. A batch of only duplicates succeeds; a mix
	// of duplicate and new frames returns ErrPartlyDuplicate. A *BatchError identifies a
	// rejected frame.
	//
	// If another transaction has locked one of the streams, PublishBatch waits until
	// ctx's deadline (30 seconds if it has none) and then returns ErrUnavailable. It
	// returns ErrPublishQueueFull if too many calls are waiting.
	PublishBatch(ctx context.Context, batch []Publication) ([]Outcome, error)

	// CloseStream closes a stream and announces the close. It does nothing if the stream
	// is closed or does not exist. If epoch is not nil and differs from the head's
	// epoch, it returns an *ExpectationError. It waits for locks like PublishBatch.
	CloseStream(ctx context.Context, stream StreamName, epoch *uint64) (CloseOutcome, error)

	// SealStream seals a stream and announces the seal. The stream keeps its frames and
	// rejects publishes until it is closed or its stream retention ends. A closed or
	// nonexistent stream becomes an empty sealed stream in a new epoch. SealStream does
	// nothing if the stream is already sealed. It waits for locks like PublishBatch.
	SealStream(ctx context.Context, stream StreamName) (SealOutcome, error)

	// SetPolicy atomically updates the policy for p's channel or prefix: it clears the
	// bounds named in reset (see [PolicyFields]) and then stores the bounds that p sets.
	// Other bounds are unchanged. A policy that is left without bounds is removed.
	//
	// The new bounds apply to replay immediately; frames outside the bounds are deleted
	// after a grace period, so that running subscriptions can finish reading. SetPolicy may
	// return ErrTooManyPolicies.
	//
	// Clearing FeedBacklog closes the feed, after the copies of all frames committed so far.
	SetPolicy(ctx context.Context, p Policy, reset ...string) error

	// Run commits submitted publications and enforces retention until ctx ends. It then
	// finishes in-flight transactions and fails queued publications with ErrUnavailable.
	// Call it once; Submit makes no progress without it.
	Run(ctx context.Context) error

	// Close releases the store's connections. Call it after Run has returned.
	Close()
}

// Reader is the read-only part of a Store.
type Reader interface {
	// Load returns the state and newest frames of up to MaxLoadRequests streams, in
	// request order. Each stream is read in one snapshot.
	//
	// Pass the expected origin, or 0 to skip the check. If the database has a different
	// origin or is in recovery, Load resets its connections and returns ErrOriginMismatch.
	Load(ctx context.Context, origin uint64, requests []LoadRequest) (LoadResult, error)

	// Changed compares up to MaxLoadRequests cached states with the store, in one
	// snapshot, and returns the ascending indexes of those that are stale according to
	// [StreamState.ChangedFrom]. It is much cheaper than Load for unchanged streams.
	// origin is checked as in Load.
	Changed(ctx context.Context, origin uint64, cached []StreamState) ([]int, error)

	// ReadPage reads frames that follow a position, oldest first. Errors:
	// ErrEpochGone, ErrTrimmed (which may be a *Hole), ErrOriginMismatch.
	ReadPage(ctx context.Context, origin uint64, request PageRequest) (Page, error)

	Lister
	HeadReader

	// Policies returns all policies in the order of [ComparePolicies].
	Policies(ctx context.Context) ([]Policy, error)

	// Ping returns an error if the database is unreachable or read-only.
	Ping(ctx context.Context) error
}

// MaxLoadRequests limits the streams in one call of Load or Changed.
const MaxLoadRequests = 1000

// StreamState is a snapshot of a stream's metadata. If the stream does not exist, only
// Stream is set.
type StreamState struct {
	Stream StreamName
	Exists bool
	// StreamEpoch changes when the stream is reopened; see the package comment.
	StreamEpoch uint64
	// Head is the newest position.
	Head Position
	// Base is the position before the oldest frame that a new subscription may
	// replay. If no frame may be replayed, Base equals Head.
	Base Position
	// Floor is the sequence at or below which frames may have been deleted.
	Floor uint64
	// Closed is true from a close until the next publish, which starts a new epoch.
	Closed bool
	// Sealed is true if the stream is complete and rejects publishes. It is never true
	// together with Closed.
	Sealed bool
	// EverClosed is true if the stream has been closed at least once. The zero position
	// (0-0), which means the start of the first epoch, then refers to an epoch that has
	// ended.
	EverClosed bool
	// PreviousStreamEpoch is the stream epoch before the last reopen, or 0.
	PreviousStreamEpoch uint64
	// Ephemeral is true if the stream has ever carried an ephemeral frame.
	Ephemeral bool
	// Backlog is how many of the newest frames a new subscription may replay.
	Backlog uint64
	// RetentionAge is the maximum age of replayed frames. Zero means no limit.
	RetentionAge time.Duration
	// Created is when the stream was first created.
	Created time.Time
	// Updated is when the stream last changed or carried an ephemeral frame. For
	// ephemeral frames it may lag by up to LastUsedUpdateInterval.
	Updated time.Time
}

// NeverStored reports whether the stream exists only because of ephemeral frames. Retention soon
// removes such a stream, and its epoch with it. Clients therefore get the position 0-0, as for
// a stream that does not exist, which stays valid after the removal.
func (s *StreamState) NeverStored() bool {
	return s.Exists && s.Head.Sequence == 0 && !s.EverClosed && !s.Sealed
}

// VisibleHead returns the head as clients see it: 0-0 if NeverStored, and otherwise Head.
func (s *StreamState) VisibleHead() Position {
	if s.NeverStored() {
		return Position{}
	}
	return s.Head
}

// ChangedFrom reports whether a cached state is stale compared with s: the stream epoch,
// head, flags or bounds differ, or frames that the cached state considers replayable may
// have been deleted. Other fields are ignored.
func (s *StreamState) ChangedFrom(cached *StreamState) bool {
	if s.Exists != cached.Exists || !s.Exists {
		return s.Exists != cached.Exists
	}
	replayBase := cached.Base.Sequence
	if s.Head.Sequence > s.Backlog {
		replayBase = max(replayBase, s.Head.Sequence-s.Backlog)
	}
	return s.StreamEpoch != cached.StreamEpoch || s.Head != cached.Head || s.Floor > replayBase ||
		s.Closed != cached.Closed || s.Sealed != cached.Sealed || s.EverClosed != cached.EverClosed || s.Ephemeral != cached.Ephemeral ||
		s.Backlog != cached.Backlog || s.RetentionAge != cached.RetentionAge
}

// LoadRequest asks for a stream's state and newest frames.
type LoadRequest struct {
	Stream StreamName
	// After excludes frames up to this sequence. It may be below the stream's Base.
	After uint64
	// MaxFrames and MaxBytes (of payload) limit the result to the newest frames. The
	// newest frame is returned even if it exceeds MaxBytes, unless it is optional or MaxFrames is 0.
	MaxFrames, MaxBytes int
	// OptionalThrough lets the store omit frames up to this sequence, oldest first, if reading them
	// is slow. It keeps one request's disk reads from delaying the others. Zero means that no frame
	// is optional. The SQLite store omits none.
	OptionalThrough uint64
	// LookupSequences lists the sequences whose positions to return in Loaded.LookupResults.
	LookupSequences []uint64
	// NextEpochAfter, if not nil, requests Loaded.NextEpoch. It is a closed stream epoch, or 0
	// to ask for the stream's first epoch.
	NextEpochAfter *uint64
}

// Loaded is the result of a LoadRequest.
type Loaded struct {
	State StreamState
	// FeedDisabled is true if the stream is the feed of a channel that has no FeedBacklog.
	FeedDisabled bool
	// NotBefore is the RetentionAge cutoff at the time of the read, by the store's
	// clock: frames created earlier may not be replayed. To get the cutoff at a later time,
	// add the time elapsed on the monotonic clock. NotBefore is zero if there is no age
	// limit.
	NotBefore time.Time
	// Before is the position before Frames[0], or State.Head if Frames is empty.
	Before Position
	// Frames are contiguous, ascending, and end at State.Head.
	Frames []Frame
	// EndedEarly is true if Frames is short because reading was slow, rather than because of a limit.
	EndedEarly bool
	// LookupResults has a position for each sequence in LookupSequences. An epoch of 0 means
	// unknown. The epoch is known from State.Floor to State.Head; see [Hole] for missing rows.
	LookupResults []Position
	// LookupAliases has the other valid position of each looked-up sequence in a Hole: the one
	// with the epoch of the frame before the hole, if that epoch differs.
	LookupAliases []Position
	// Holes lists the missing rows that the load found. They all precede Frames.
	Holes []Hole
	// NextEpoch is the retired epoch that directly follows LoadRequest.NextEpochAfter. It is zero
	// if that epoch is the current one, has been deleted after its grace period, or was never
	// recorded. Epochs from before the stream last expired are never returned.
	NextEpoch RetiredEpoch
}

// RetiredEpoch is an earlier epoch of a reopened stream, which ReadPage can still read.
type RetiredEpoch struct {
	StreamEpoch uint64
	// Floor is the position before the epoch's oldest stored frame.
	Floor Position
}

// Hole is a run of frames whose rows are missing from the table, although retention has not
// trimmed them. Only a manual DELETE or a partial restore causes one. As an error, it wraps
// [ErrTrimmed].
//
// A position in a hole has the epoch of the next stored frame, or of the head. The missing
// frame may have had the epoch of the previous frame instead, so that is valid too.
type Hole struct {
	First uint64   // the first missing sequence
	Last  Position // the last missing position
}

func (h *Hole) Error() string {
	return fmt.Sprintf("frames %d to %d are missing from the table", h.First, h.Last.Sequence)
}

// Unwrap returns ErrTrimmed.
func (h *Hole) Unwrap() error { return ErrTrimmed }

// Contains reports whether the frame with the given sequence is in the hole.
func (h *Hole) Contains(sequence uint64) bool {
	return h.First <= sequence && sequence <= h.Last.Sequence
}

// LoadResult is the result of Load.
type LoadResult struct {
	// Origin identifies the database server that was read.
	Origin  uint64
	Streams []Loaded
}

// MaxShortPageFrames is the largest PageRequest.MaxFrames of a short page. Each old frame can cost
// a disk read, so the PostgreSQL store keeps a connection that longer pages cannot take. A page that
// may end early counts as short.
const MaxShortPageFrames = 128

// PageRequest asks for the frames that follow After.
type PageRequest struct {
	Stream StreamName
	// StreamEpoch selects the epoch to read; 0 means the current one. A closed or
	// replaced epoch stays readable for the grace period.
	StreamEpoch uint64
	// After may be 0-0 for the start of StreamEpoch.
	After Position
	// SubscriptionEstablished is true if the subscription has already started, and so may
	// read any frame that is still stored. Otherwise frames up to the stream's Base count as
	// trimmed.
	SubscriptionEstablished bool
	// MaxFrames and MaxBytes (of payloads) bound the page; at least one frame is
	// returned if there is one.
	MaxFrames, MaxBytes int
	// MayEndEarly lets the store return a shorter page if reading is slow, so that other readers
	// get a turn. The page still has a frame if there is one. The SQLite store never ends a page early.
	MayEndEarly bool
}

// Page is the result of a PageRequest.
type Page struct {
	State StreamState
	// Frames are contiguous and begin at After.Sequence+1. Frames is empty if After is the
	// head.
	Frames []Frame
}

// CloseOutcome is the result of CloseStream.
type CloseOutcome struct {
	// Last is the stream's final position, or the zero position if the stream does not exist.
	Last Position
	// AlreadyClosed is true if the stream was already closed or does not exist.
	AlreadyClosed bool
}

// SealOutcome is the result of SealStream.
type SealOutcome struct {
	// Last is the stream's final position. Its sequence is 0 if the stream is empty.
	Last Position
	// AlreadySealed is true if the call had no effect.
	AlreadySealed bool
}

// Publish calls Submit and waits for its result.
func Publish(ctx context.Context, s Store, p Publication) (Outcome, error) {
	type result struct {
		outcome Outcome
		err     error
	}
	// Buffered, so that done never blocks.
	c := make(chan result, 1)
	s.Submit(ctx, p, func(o Outcome, err error) { c <- result{o, err} })
	r := <-c
	return r.outcome, r.err
}

// KeepContiguous is a helper for Store implementations. It reduces l.Frames, which must
// be ascending and follow l.Before, to the contiguous run that ends at the head, and sets
// l.Holes. Subscribers read the frames before a hole in pages, which report the hole.
func (l *Loaded) KeepContiguous() {
	l.Frames = slices.DeleteFunc(l.Frames, func(f Frame) bool { return f.Position.Sequence > l.State.Head.Sequence })
	previous := l.Before.Sequence
	for _, f := range l.Frames {
		if last := f.Position.Sequence - 1; last > previous {
			l.Before = Position{Epoch: f.Position.Epoch, Sequence: last}
			l.Holes = append(l.Holes, Hole{First: previous + 1, Last: l.Before})
		}
		previous = f.Position.Sequence
	}
	if l.State.Head.Sequence > previous {
		l.Before = l.State.Head
		l.Holes = append(l.Holes, Hole{First: previous + 1, Last: l.Before})
	}
	l.Frames = l.Frames[len(l.Frames)-int(l.State.Head.Sequence-l.Before.Sequence):]
}

// Resolve is a helper for Store implementations. It verifies that page continues from
// r.After and truncates it at the first missing frame. storedAfter is the stored position
// at r.After.Sequence, with epoch 0 if there is none. beforeNext is the position before the
// next stored frame, or the head if there is no such frame. The error is ErrEpochGone,
// ErrTrimmed or a *Hole.
func (r *PageRequest) Resolve(page *Page, storedAfter, beforeNext Position) error {
	after := r.After.Sequence
	if err := r.checkState(&page.State, storedAfter); err != nil {
		return fmt.Errorf("%w: after %s", err, r.After)
	}
	if beforeNext.Sequence > after {
		return &Hole{First: after + 1, Last: beforeNext}
	}
	for i := range page.Frames {
		if page.Frames[i].Position.Sequence != after+1+uint64(i) {
			page.Frames = page.Frames[:i]
			break
		}
	}
	return nil
}

func (r *PageRequest) checkState(state *StreamState, storedAfter Position) error {
	switch {
	case !state.Exists && r.StreamEpoch == 0 && r.After.IsZero():
		return nil
	case !state.Exists, r.After.Sequence > state.Head.Sequence:
		return ErrEpochGone
	case r.After.Sequence < state.Floor:
		return ErrTrimmed
	case r.After.IsZero():
		// 0-0 is the start of r.StreamEpoch if set, otherwise of the stream's first
		// epoch.
		if r.StreamEpoch == 0 && state.EverClosed {
			return ErrEpochGone
		}
	case storedAfter.Epoch != r.After.Epoch:
		return ErrEpochGone
	}
	if !r.SubscriptionEstablished && r.After.Sequence < state.Base.Sequence {
		return ErrTrimmed
	}
	return nil
}
