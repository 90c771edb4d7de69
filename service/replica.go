package service

import (
	"cmp"
	"context"
	"slices"

	"github.com/fanfare-io/fanfare/backlog"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
)

const maxListedAwaitedStreams = 100

// GetReplica implements FanfareService. It does not read the store.
func (s *Server) GetReplica(_ context.Context, req *fanfarev1.GetReplicaRequest) (*fanfarev1.GetReplicaResponse, error) {
	search, err := parseSearch(req.GetSearch())
	if err != nil {
		return nil, toRPCError(err)
	}
	var streams []*fanfarev1.AwaitedStream
	for _, name := range s.hub.AwaitedStreams() {
		if n := s.subscribers(name); n > 0 && search.matches(name) {
			streams = append(streams, &fanfarev1.AwaitedStream{Channel: name.Channel, Scope: name.Scope, Subscribers: n})
		}
	}
	slices.SortFunc(streams, func(a, b *fanfarev1.AwaitedStream) int {
		return cmp.Or(cmp.Compare(b.Subscribers, a.Subscribers), cmp.Compare(a.Channel, b.Channel), cmp.Compare(a.Scope, b.Scope))
	})
	return &fanfarev1.GetReplicaResponse{
		Database:           s.cfg.Database,
		AwaitedStreamCount: uint32(len(streams)),
		AwaitedStreams:     streams[:min(len(streams), maxListedAwaitedStreams)],
	}, nil
}

// subscribers counts a stream's subscriptions on this replica, including each SSE client.
func (s *Server) subscribers(stream backlog.StreamName) uint32 {
	return uint32(s.hub.Subscribers(stream) + s.sharedSubscriptions(stream))
}
