package clientlib

import (
	"context"
	"math"
	"time"

	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
)

// SealStream marks a stream as complete and returns its final position. Current and future
// subscribers receive the retained frames and then [Closed], and publishes fail with
// [ErrStreamSealed]. A closed or nonexistent stream becomes an empty sealed stream.
//
// Sealing requires the seal permission. It is idempotent, so transient errors are retried
// until ctx is done.
func (c *Client) SealStream(ctx context.Context, stream Stream) (Position, error) {
	if e := stream.validateStrings(); e != nil {
		return Position{}, e
	}
	response, err := callUnary(ctx, c, idempotentCall, c.stub.SealStream, &fanfarev1.SealStreamRequest{Channel: stream.Channel, Scope: stream.Scope})
	return positionFromProto(response.GetLast()), err
}

// CloseOptions are the options of [Client.CloseStream].
type CloseOptions struct {
	// ExpectedEpoch, if not zero, makes the call fail with the reason EXPECTATION_FAILED
	// unless the stream's head has this epoch.
	ExpectedEpoch uint64
}

// CloseStream ends a stream's subscriptions, discards its backlog and returns its last
// position, or the zero Position if the stream does not exist. The next publish reopens the
// stream with a new epoch. Closing requires the admin permission.
//
// Without ExpectedEpoch, a retry could close a stream that was reopened in the meantime. So
// if a failed attempt may have taken effect, CloseStream returns [ErrOutcomeUnknown] instead
// of retrying. Other transient errors are retried until ctx is done.
func (c *Client) CloseStream(ctx context.Context, stream Stream, options CloseOptions) (Position, error) {
	if e := stream.validateStrings(); e != nil {
		return Position{}, e
	}
	request := &fanfarev1.CloseStreamRequest{Channel: stream.Channel, Scope: stream.Scope}
	kind := nonIdempotentCall
	if options.ExpectedEpoch != 0 {
		request.ExpectedEpoch = &options.ExpectedEpoch
		kind = idempotentCall
	}
	response, err := callUnary(ctx, c, kind, c.stub.CloseStream, request)
	return positionFromProto(response.GetLast()), err
}

// StreamState describes a stream.
type StreamState struct {
	// Head is the stream's newest position. For a closed stream, it comes after the close and
	// has sequence 0. A subscription that starts there waits for the stream to reopen.
	Head Position
	// Oldest is the oldest sequence available for replay, or Head.Sequence+1 if the
	// backlog is empty.
	Oldest uint64
	// Closed and Sealed report whether the stream has ended. At most one is true.
	Closed, Sealed bool
	// Created and Updated are when the stream was created and last changed, according to
	// the database's clock.
	Created, Updated time.Time
}

// GetStream returns a stream's state. The error matches [ErrStreamNotFound] if the stream
// does not exist. Transient errors are retried until ctx is done.
func (c *Client) GetStream(ctx context.Context, stream Stream) (StreamState, error) {
	if e := stream.validateStrings(); e != nil {
		return StreamState{}, e
	}
	response, err := callUnary(ctx, c, readOnlyCall, c.stub.GetStream, &fanfarev1.GetStreamRequest{Channel: stream.Channel, Scope: stream.Scope})
	if err != nil {
		return StreamState{}, err
	}
	s := response.GetStream()
	return StreamState{
		Head: positionFromProto(s.GetHead()), Oldest: s.GetOldest(), Closed: s.GetClosed(), Sealed: s.GetSealed(),
		Created: s.GetCreated().AsTime(), Updated: s.GetUpdated().AsTime(),
	}, nil
}

// ReadOptions are the options of [Client.ReadFrames].
type ReadOptions struct {
	// After is the position to read after. If it is nil, the page starts with the oldest
	// retained frame.
	After *Position
	// Limit is the maximum number of frames, up to 1,000. Zero means 1,000.
	Limit int
}

// Page is a part of a stream's backlog.
type Page struct {
	// Frames holds contiguous durable frames. It is empty if there are no more. An empty page
	// can still have a Gap.
	Frames []*Frame
	// Gap is not nil if the read could not continue from [ReadOptions.After].
	Gap *Gap
	// Trimmed is true if the read skipped frames that are no longer retained.
	Trimmed bool
	// Next is the position to continue from. Use it as [ReadOptions.After] to read the
	// next page, or subscribe after it.
	Next Position
	// Head is the stream's newest position, or zero if the stream does not exist.
	Head Position
	// Closed and Sealed report whether the stream has ended. At most one is true.
	Closed, Sealed bool
}

// ReadFrames returns one page of a stream's backlog without subscribing. A page holds up to
// 1 MiB, or a single larger frame. Transient errors are retried until ctx is done.
func (c *Client) ReadFrames(ctx context.Context, stream Stream, options ReadOptions) (Page, error) {
	if e := stream.validateStrings(); e != nil {
		return Page{}, e
	}
	request := &fanfarev1.ReadFramesRequest{Channel: stream.Channel, Scope: stream.Scope, Limit: toUint32(options.Limit)}
	if options.After != nil {
		request.After = options.After.proto()
	}
	r, err := callUnary(ctx, c, readOnlyCall, c.stub.ReadFrames, request)
	if err != nil {
		return Page{}, err
	}
	page := Page{Next: positionFromProto(r.GetNext()), Head: positionFromProto(r.GetHead()), Closed: r.GetClosed(), Sealed: r.GetSealed()}
	for _, f := range r.GetFrames() {
		page.Frames = append(page.Frames, frameFromProto(f))
	}
	if r.GetGap() != nil {
		page.Gap = gapFromProto(r.GetGap())
	}
	// Sequence numbers start at 1, so the first page of an untrimmed stream ends at sequence
	// len(page.Frames). If it ends later, earlier frames were trimmed.
	startsAtOldest := options.After == nil || page.Gap != nil
	page.Trimmed = startsAtOldest && page.Next.Sequence > uint64(len(page.Frames))
	return page, nil
}

func (s Stream) validateStrings() *Error {
	return validateStrings("", stringField{"channel", s.Channel}, stringField{"scope", s.Scope})
}

// toUint32 maps a value that is out of range to one that the server refuses.
func toUint32(n int) uint32 { return uint32(min(uint64(n), math.MaxUint32)) }
