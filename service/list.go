package service

import (
	"cmp"
	"context"
	"encoding/base64"
	"errors"
	"fmt"
	"slices"
	"strings"

	"google.golang.org/grpc/codes"

	"github.com/fanfare-io/fanfare/backlog"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/auth"
)

const defaultListPageSize = 100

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
		if _, err := parseStreamName(req.GetChannel(), ""); err != nil && req.GetChannel() != backlog.FeedChannel {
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
		// Only a page that includes a reserved stream needs filtering.
		states, err := s.store.ListStreams(ctx, channel, after, size)
		if !slices.ContainsFunc(states, func(state backlog.StreamState) bool { return backlog.IsReserved(state.Stream.Channel) }) {
			return states, false, err
		}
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
			visible = append(visible, state)
			if len(visible) == size {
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
	message: fmt.Sprintf("scan limit reached: the token permits none of the next %d streams; filter by channel", maxListScanPages*backlog.MaxListedStreams),
}
