package service

import (
	"cmp"
	"context"
	"encoding/base64"
	"fmt"
	"iter"
	"slices"
	"strings"

	"github.com/fanfare-io/fanfare/backlog"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/auth"
)

const (
	defaultListPageSize = 100
	maxSearchBytes      = 1024
)

// ListStreams implements FanfareService.
func (s *Server) ListStreams(ctx context.Context, req *fanfarev1.ListStreamsRequest) (*fanfarev1.ListStreamsResponse, error) {
	after, size, err := parseListRequest(req)
	search, searchErr := parseSearch(req.GetSearch())
	if err = cmp.Or(err, searchErr, checkStreamOrder(req)); err != nil {
		return nil, toRPCError(err)
	}
	// One stream beyond the page shows whether there is another page.
	streams := s.visibleStreams(ctx, req.GetChannel(), search, after, size+1)
	var response *fanfarev1.ListStreamsResponse
	if req.GetOrder() == fanfarev1.StreamOrder_STREAM_ORDER_UNSPECIFIED {
		response, err = s.firstStreams(ctx, streams, req.GetChannel(), size)
	} else {
		response, err = s.topStreams(ctx, streams, req.GetOrder(), size)
	}
	if err != nil {
		return nil, toReadError(err)
	}
	return response, nil
}

type streamSeq = iter.Seq2[backlog.ListedStream, error]

// visibleStreams is like [backlog.ScanStreams], for the streams that the caller may subscribe to.
// A non-empty channel restricts the list.
func (s *Server) visibleStreams(ctx context.Context, channel string, search streamSearch, after backlog.StreamName, expected int) streamSeq {
	caller := s.caller(ctx)
	filter := caller.SubscribableStreams()
	if channel != "" {
		filter.Channels = []backlog.NameRange{backlog.ExactName(channel)}
	}
	return func(yield func(backlog.ListedStream, error) bool) {
		for listed, err := range backlog.ScanStreams(ctx, s.store, filter, after, expected) {
			// Allows has the last word, so that a mistake in the filter cannot reveal a name.
			name := listed.Stream
			if (err != nil || search.matches(name) && caller.Allows(auth.Subscribe, name.Channel, name.Scope)) && !yield(listed, err) {
				return
			}
		}
	}
}

// firstStreams returns a page in name order.
func (s *Server) firstStreams(ctx context.Context, streams streamSeq, channel string, size int) (_ *fanfarev1.ListStreamsResponse, err error) {
	response := &fanfarev1.ListStreamsResponse{}
	var names []backlog.StreamName
	for listed, err := range streams {
		if err != nil {
			return nil, err
		}
		if len(names) == size {
			response.NextPageToken = encodePageToken(channel, names[size-1])
			break
		}
		names = append(names, listed.Stream)
	}
	response.Streams, err = s.loadStreams(ctx, names)
	return response, err
}

// topStreams returns the streams that come first in an order other than by name.
func (s *Server) topStreams(ctx context.Context, streams streamSeq, order fanfarev1.StreamOrder, size int) (*fanfarev1.ListStreamsResponse, error) {
	type candidate struct {
		name backlog.StreamName
		rank int64
	}
	var candidates []candidate
	keep := size
	prune := func() {
		slices.SortStableFunc(candidates, func(a, b candidate) int { return cmp.Compare(b.rank, a.rank) })
		candidates = candidates[:min(keep, len(candidates))]
	}
	for listed, err := range streams {
		if err != nil {
			return nil, err
		}
		rank := listed.Updated.UnixMicro()
		if order != fanfarev1.StreamOrder_STREAM_ORDER_UPDATED {
			rank = int64(s.subscribers(listed.Stream))
		}
		if order == fanfarev1.StreamOrder_STREAM_ORDER_BEHIND && rank > 0 {
			keep++ // any stream with a subscriber may be behind, and only its state tells how far
		}
		if candidates = append(candidates, candidate{listed.Stream, rank}); len(candidates) >= 2*keep {
			prune()
		}
	}
	prune()
	names := make([]backlog.StreamName, len(candidates))
	for i, c := range candidates {
		names[i] = c.name
	}
	top, err := s.loadStreams(ctx, names)
	if order == fanfarev1.StreamOrder_STREAM_ORDER_BEHIND {
		slices.SortStableFunc(top, func(a, b *fanfarev1.Stream) int { return cmp.Compare(b.GetBehind(), a.GetBehind()) })
	}
	return &fanfarev1.ListStreamsResponse{Streams: top[:min(size, len(top))]}, err
}

// loadStreams reads the states of listed streams, and omits those that have since expired.
func (s *Server) loadStreams(ctx context.Context, names []backlog.StreamName) ([]*fanfarev1.Stream, error) {
	var streams []*fanfarev1.Stream
	for chunk := range slices.Chunk(names, backlog.MaxLoadRequests) {
		requests := make([]backlog.LoadRequest, len(chunk))
		for i, name := range chunk {
			requests[i].Stream = name
		}
		result, err := s.store.Load(ctx, 0, requests)
		if err != nil {
			return nil, err
		}
		for _, loaded := range result.Streams {
			if loaded.State.Exists {
				streams = append(streams, s.streamProto(loaded.State))
			}
		}
	}
	return streams, nil
}

// streamSearch holds the words of a search, in lower case.
type streamSearch []string

func parseSearch(text string) (streamSearch, error) {
	if len(text) > maxSearchBytes {
		return nil, &backlog.LimitError{Field: "search", Message: fmt.Sprintf("has %d bytes; the limit is %d", len(text), maxSearchBytes)}
	}
	return strings.Fields(strings.ToLower(text)), checkUTF8(textField{"search", text})
}

func (words streamSearch) matches(name backlog.StreamName) bool {
	if len(words) == 0 {
		return true
	}
	text := strings.ToLower(name.Channel + "/" + name.Scope)
	return !slices.ContainsFunc(words, func(word string) bool { return !strings.Contains(text, word) })
}

func checkStreamOrder(req *fanfarev1.ListStreamsRequest) error {
	if _, known := fanfarev1.StreamOrder_name[int32(req.GetOrder())]; !known {
		return &backlog.LimitError{Field: "order", Message: fmt.Sprintf("has unknown value %d", req.GetOrder())}
	}
	if req.GetOrder() != fanfarev1.StreamOrder_STREAM_ORDER_UNSPECIFIED && req.GetPageToken() != "" {
		return &backlog.LimitError{Field: "page_token", Message: "must be empty if order is set, because such a list has only one page"}
	}
	return nil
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
