package service

import (
	"cmp"
	"context"
	"encoding/base64"
	"errors"
	"fmt"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	"github.com/fanfare-io/fanfare/backlog"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/auth"
	"github.com/fanfare-io/fanfare/service/internal/hub"
)

const (
	maxPageFrames       = 1000
	maxPageBytes        = 1 << 20 // encoded size; a page with a single frame may be larger
	defaultListPageSize = 100
	maxReadFramesTries  = 3
)

// ReadFrames implements FanfareService.
func (s *Server) ReadFrames(ctx context.Context, req *fanfarev1.ReadFramesRequest) (*fanfarev1.ReadFramesResponse, error) {
	stream, err := parseStreamName(req.GetChannel(), req.GetScope())
	if err != nil {
		return nil, toRPCError(err)
	}
	if err := s.authorize(ctx, auth.Subscribe, stream); err != nil {
		return nil, err
	}
	if req.GetLimit() > maxPageFrames {
		return nil, toRPCError(&backlog.LimitError{Field: "limit", Message: fmt.Sprintf("must be 0 to %d", maxPageFrames)})
	}
	r := readFramesParams{load: backlog.LoadRequest{Stream: stream}, limit: cmp.Or(int(req.GetLimit()), maxPageFrames)}
	if req.GetAfter() != nil {
		after, err := parsePosition("after", req.GetAfter())
		if err != nil {
			return nil, toRPCError(err)
		}
		r.start = hub.After(after)
		r.load.LookupSequences = []uint64{after.Sequence}
	}
	response, err := s.readFrames(ctx, r)
	if err != nil {
		return nil, toReadError(err)
	}
	return response, nil
}

// readFramesParams is a validated ReadFramesRequest.
type readFramesParams struct {
	load  backlog.LoadRequest
	start hub.Start
	limit int
}

// readFrames resolves the starting position and reads one page. It retries if the stream
// is trimmed or reopened between those two steps.
func (s *Server) readFrames(ctx context.Context, r readFramesParams) (*fanfarev1.ReadFramesResponse, error) {
	var err error
	for range maxReadFramesTries {
		var response *fanfarev1.ReadFramesResponse
		response, err = s.readFramesOnce(ctx, r)
		if err == nil || !errors.Is(err, backlog.ErrTrimmed) && !errors.Is(err, backlog.ErrEpochGone) {
			return response, err
		}
	}
	return nil, fmt.Errorf("%w: stream changed during %d consecutive reads: %w", backlog.ErrUnavailable, maxReadFramesTries, err)
}

// originRefreshTimeout limits how long loadStream waits for the listener to reconnect.
const originRefreshTimeout = 5 * time.Second

// loadStream reads one stream from the database that the listener (the replica's LISTEN
// connection) uses. This prevents reads from the old primary after a switchover. Each
// database is identified by its origin, a number that changes after a restart, failover or
// restore. If the read finds a different origin than the listener's, the listener
// reconnects. Harmless operations such as VACUUM FULL also change the origin, so the read
// is retried once after the reconnect.
func (s *Server) loadStream(ctx context.Context, request backlog.LoadRequest) (backlog.LoadResult, error) {
	session, requests := s.bus.Current(), []backlog.LoadRequest{request}
	result, err := s.store.Load(ctx, session.Origin, requests)
	if !errors.Is(err, backlog.ErrOriginMismatch) {
		return result, err
	}
	waitCtx, cancel := context.WithTimeout(ctx, originRefreshTimeout)
	defer cancel()
	for waitCtx.Err() == nil {
		if next := s.bus.Current(); next.ID > session.ID {
			return s.store.Load(ctx, next.Origin, requests)
		}
		sleep(waitCtx, busPollInterval)
	}
	return result, err
}

func (s *Server) readFramesOnce(ctx context.Context, r readFramesParams) (*fanfarev1.ReadFramesResponse, error) {
	result, err := s.loadStream(ctx, r.load)
	if err != nil {
		return nil, err
	}
	loaded := result.Streams[0]
	resolved := hub.ResolveStart(r.start, loaded)
	response := newPageResponse(loaded.State, resolved)
	if resolved.WaitsForOpen || resolved.After == loaded.State.Head {
		return response, nil
	}
	page, err := s.store.ReadPage(ctx, result.Origin, backlog.PageRequest{
		Stream:      r.load.Stream,
		StreamEpoch: loaded.State.StreamEpoch,
		After:       resolved.After,
		MaxFrames:   r.limit,
		MaxBytes:    maxPageBytes,
	})
	if err != nil {
		return nil, err
	}
	response.Frames = pageFrameProtos(page.Frames)
	if n := len(response.Frames); n > 0 {
		response.Next = response.Frames[n-1].GetPosition()
	}
	return response, nil
}

// newPageResponse fills in every field except Frames.
func newPageResponse(state backlog.StreamState, resolved hub.StartResult) *fanfarev1.ReadFramesResponse {
	response := &fanfarev1.ReadFramesResponse{
		Next:   positionProto(resolved.After),
		Head:   positionProto(state.Head),
		Closed: state.Closed,
		Sealed: state.Sealed,
	}
	if resolved.Gap != nil {
		response.Gap = gapProto(*resolved.Gap)
	}
	if resolved.WaitsForOpen && state.Closed {
		// A client that continues from this position gets the frames of the reopened stream.
		response.Head = positionProto(backlog.ReopenPosition(state.StreamEpoch))
		response.Next = response.GetHead()
	}
	return response
}

// pageFrameProtos converts frames to protobuf messages. It returns as many as fit in
// maxPageBytes, but at least one. The store has already applied that limit, but only to
// payloads. Headers can make the encoded frames several times larger.
func pageFrameProtos(frames []backlog.Frame) []*fanfarev1.Frame {
	out := make([]*fanfarev1.Frame, 0, len(frames))
	size := 0
	for _, f := range frames {
		frame := frameProto(f)
		size += proto.Size(frame)
		if size > maxPageBytes && len(out) > 0 {
			break
		}
		out = append(out, frame)
	}
	return out
}

// GetStream implements FanfareService.
func (s *Server) GetStream(ctx context.Context, req *fanfarev1.GetStreamRequest) (*fanfarev1.GetStreamResponse, error) {
	stream, err := parseStreamName(req.GetChannel(), req.GetScope())
	if err != nil {
		return nil, toRPCError(err)
	}
	if err := s.authorize(ctx, auth.Subscribe, stream); err != nil {
		return nil, err
	}
	result, err := s.loadStream(ctx, backlog.LoadRequest{Stream: stream})
	if err != nil {
		return nil, toReadError(err)
	}
	state := result.Streams[0].State
	if !state.Exists {
		return nil, &rpcError{
			code:    codes.NotFound,
			reason:  fanfarev1.ErrorReason_ERROR_REASON_STREAM_NOT_FOUND,
			message: fmt.Sprintf("stream not found: channel %q, scope %q", stream.Channel, stream.Scope),
		}
	}
	return &fanfarev1.GetStreamResponse{Stream: s.streamProto(state)}, nil
}

// ListStreams implements FanfareService.
func (s *Server) ListStreams(ctx context.Context, req *fanfarev1.ListStreamsRequest) (*fanfarev1.ListStreamsResponse, error) {
	after, size, err := parseListRequest(req)
	if err != nil {
		return nil, toRPCError(err)
	}
	states, hasMore, err := s.listVisibleStreams(ctx, req.GetChannel(), after, size)
	if err != nil {
		return nil, toReadError(err)
	}
	response := &fanfarev1.ListStreamsResponse{Streams: make([]*fanfarev1.Stream, len(states))}
	for i, state := range states {
		response.Streams[i] = s.streamProto(state)
	}
	if len(states) == size {
		if hasMore, err = s.hasMoreStreams(ctx, req.GetChannel(), states[size-1].Stream); err != nil {
			return nil, toReadError(err)
		}
	}
	if hasMore {
		response.NextPageToken = encodePageToken(req.GetChannel(), states[len(states)-1].Stream)
	}
	return response, nil
}

// hasMoreStreams reports whether the list may contain more streams that the caller can see.
func (s *Server) hasMoreStreams(ctx context.Context, channel string, last backlog.StreamName) (bool, error) {
	states, _, err := s.listVisibleStreams(ctx, channel, last, 1)
	if errors.Is(err, errScanLimit) {
		return true, nil // the request for the next page reports the error
	}
	return len(states) > 0, err
}

func parseListRequest(req *fanfarev1.ListStreamsRequest) (after backlog.StreamName, size int, err error) {
	if req.GetChannel() != "" {
		if _, err := parseStreamName(req.GetChannel(), ""); err != nil {
			return after, 0, err
		}
	}
	if req.GetPageSize() > backlog.MaxListedStreams {
		return after, 0, &backlog.LimitError{Field: "page_size", Message: fmt.Sprintf("must be 0 to %d", backlog.MaxListedStreams)}
	}
	size = cmp.Or(int(req.GetPageSize()), defaultListPageSize)
	if req.GetPageToken() == "" {
		return after, size, nil
	}
	after, err = parsePageToken(req.GetChannel(), req.GetPageToken())
	return after, size, err
}

// pageTokenVersion prefixes page tokens so that the format can change.
const pageTokenVersion = "1"

// encodePageToken encodes the channel filter and the last stream of a page. NUL is a safe
// separator because names cannot contain control characters.
func encodePageToken(channel string, last backlog.StreamName) string {
	parts := []string{pageTokenVersion, channel, last.Channel, last.Scope}
	return base64.RawURLEncoding.EncodeToString([]byte(strings.Join(parts, "\x00")))
}

func parsePageToken(channel, token string) (backlog.StreamName, error) {
	errInvalidToken := &backlog.LimitError{Field: "page_token", Message: "is invalid or was issued for a different channel"}
	raw, err := base64.RawURLEncoding.DecodeString(token)
	if err != nil {
		return backlog.StreamName{}, errInvalidToken
	}
	parts := strings.Split(string(raw), "\x00")
	if len(parts) != 4 || parts[0] != pageTokenVersion || parts[1] != channel {
		return backlog.StreamName{}, errInvalidToken
	}
	last := backlog.StreamName{Channel: parts[2], Scope: parts[3]}
	if last.Validate() != nil {
		return backlog.StreamName{}, errInvalidToken
	}
	return last, nil
}

const (
	// maxListScanPages limits how many pages one request may read from the store while it
	// searches for streams that the caller is allowed to see.
	maxListScanPages = 100
	// maxConcurrentListScans limits concurrent scans, since each reads up to 100,000 streams.
	maxConcurrentListScans = 4
)

// listVisibleStreams returns up to size streams that sort after the given name and that
// the caller may subscribe to. A non-empty channel restricts the list.
//
// Fewer than size streams normally means that the list has ended. If the scan stopped at
// maxListScanPages instead, hasMore is true. If it stopped there without finding any visible
// stream, the error is errScanLimit.
func (s *Server) listVisibleStreams(ctx context.Context, channel string, after backlog.StreamName, size int) (visible []backlog.StreamState, hasMore bool, err error) {
	caller := s.caller(ctx)
	if caller.AllowsAll(auth.Subscribe) {
		visible, err = s.store.ListStreams(ctx, channel, after, size)
		return visible, false, err
	}
	if err := s.listSem.Acquire(ctx, 1); err != nil {
		return nil, false, err
	}
	defer s.listSem.Release(1)
	for range maxListScanPages {
		// Read full pages, since most streams may be filtered out.
		states, err := s.store.ListStreams(ctx, channel, after, backlog.MaxListedStreams)
		if err != nil {
			return nil, false, err
		}
		for _, state := range states {
			if !caller.Allows(auth.Subscribe, state.Stream.Channel, state.Stream.Scope) {
				continue
			}
			if visible = append(visible, state); len(visible) == size {
				return visible, false, nil
			}
		}
		if len(states) < backlog.MaxListedStreams {
			return visible, false, nil
		}
		after = states[len(states)-1].Stream
	}
	if len(visible) == 0 {
		// Fail instead of returning an empty page. That page's token would contain the name of
		// the last stream scanned, which the caller is not allowed to see.
		return nil, false, errScanLimit
	}
	return visible, true, nil
}

var errScanLimit error = &rpcError{
	code:    codes.ResourceExhausted,
	reason:  fanfarev1.ErrorReason_ERROR_REASON_LIMIT_REACHED,
	limit:   limitListScan,
	message: fmt.Sprintf("scan limit reached: the token permits none of the next %d streams; filter by channel", maxListScanPages*backlog.MaxListedStreams),
}
