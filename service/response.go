package service

import (
	"fmt"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/fanfare-io/fanfare/backlog"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/auth"
	"github.com/fanfare-io/fanfare/service/internal/hub"
)

func positionProto(p backlog.Position) *fanfarev1.Position {
	return &fanfarev1.Position{Epoch: p.Epoch, Sequence: p.Sequence}
}

// timestampProto returns nil for the zero time.
func timestampProto(t time.Time) *timestamppb.Timestamp {
	if t.IsZero() {
		return nil
	}
	return timestamppb.New(t)
}

func frameProto(f backlog.Frame) *fanfarev1.Frame {
	frame := &fanfarev1.Frame{
		Payload:     f.Payload,
		ContentType: f.ContentType,
		EventType:   f.EventType,
		Headers:     f.Headers,
		Created:     timestampProto(f.Created),
		Ephemeral:   f.Ephemeral,
	}
	if !f.Ephemeral {
		frame.Position = positionProto(f.Position)
	}
	return frame
}

func (s *Server) streamProto(state backlog.StreamState) *fanfarev1.Stream {
	head, oldest := state.VisibleHead(), state.Base.Sequence+1
	if state.Closed {
		// A closed stream has no backlog, and its next frame has sequence 1.
		head, oldest = backlog.ReopenPosition(state.StreamEpoch), 1
	}
	return &fanfarev1.Stream{
		Channel:     state.Stream.Channel,
		Scope:       state.Stream.Scope,
		Head:        positionProto(head),
		Oldest:      oldest,
		Closed:      state.Closed,
		Sealed:      state.Sealed,
		Subscribers: s.subscribers(state.Stream),
		Created:     timestampProto(state.Created),
		Updated:     timestampProto(state.Updated),
		Behind:      s.hub.MaxLag(&state),
	}
}

// noticeProto converts a hub notice to a SubscribeResponse. The Session RPC also uses the
// result. SessionResponse has the same field numbers, so appending subscription IDs to an
// encoded SubscribeResponse yields a valid SessionResponse.
func noticeProto(n hub.Notice) *fanfarev1.SubscribeResponse {
	switch n := n.(type) {
	case hub.Subscribed:
		return subscribedProto(n)
	case hub.Gap:
		return &fanfarev1.SubscribeResponse{Notice: &fanfarev1.SubscribeResponse_Gap{Gap: gapProto(n)}}
	case hub.CaughtUp:
		return &fanfarev1.SubscribeResponse{Notice: &fanfarev1.SubscribeResponse_CaughtUp{
			CaughtUp: &fanfarev1.CaughtUp{Position: positionProto(n.Position)},
		}}
	case hub.Status:
		return &fanfarev1.SubscribeResponse{Notice: &fanfarev1.SubscribeResponse_Status{
			Status: &fanfarev1.Status{Listening: n.Listening},
		}}
	case hub.Closed:
		return &fanfarev1.SubscribeResponse{Notice: &fanfarev1.SubscribeResponse_Closed{
			Closed: &fanfarev1.Closed{Last: positionProto(n.Last), Sealed: n.Sealed},
		}}
	default:
		panic(fmt.Sprintf("unexpected notice type %T", n))
	}
}

func subscribedProto(n hub.Subscribed) *fanfarev1.SubscribeResponse {
	return &fanfarev1.SubscribeResponse{Notice: &fanfarev1.SubscribeResponse_Subscribed{Subscribed: &fanfarev1.Subscribed{
		Head:        positionProto(n.Head),
		Oldest:      n.Oldest,
		ResumeAfter: positionProto(n.ResumeAfter),
		Resumed:     n.Resumed,
		Ephemeral:   n.Ephemeral,
		Closed:      n.Closed,
		Sealed:      n.Sealed,
	}}}
}

func heartbeatProto(p backlog.Position) *fanfarev1.SubscribeResponse {
	return &fanfarev1.SubscribeResponse{Notice: &fanfarev1.SubscribeResponse_Heartbeat{
		Heartbeat: &fanfarev1.Heartbeat{Position: positionProto(p)},
	}}
}

func reconnectProto(last backlog.Position, retryIn time.Duration) *fanfarev1.SubscribeResponse {
	return &fanfarev1.SubscribeResponse{Notice: &fanfarev1.SubscribeResponse_Reconnect{Reconnect: &fanfarev1.Reconnect{
		ResumeAfter: positionProto(last),
		RetryIn:     durationpb.New(retryIn),
	}}}
}

func gapProto(g hub.Gap) *fanfarev1.Gap {
	return &fanfarev1.Gap{
		Reason:      gapReason(g.Reason),
		Requested:   positionProto(g.Requested),
		Oldest:      g.Oldest,
		Head:        positionProto(g.Head),
		ResumeAfter: positionProto(g.ResumeAfter),
	}
}

// gapReason converts r to its protobuf value. An unknown reason becomes UNSPECIFIED,
// which clients treat as data loss.
func gapReason(r hub.GapReason) fanfarev1.GapReason {
	switch r {
	case hub.GapTrimmed:
		return fanfarev1.GapReason_GAP_REASON_TRIMMED
	case hub.GapEpochChanged:
		return fanfarev1.GapReason_GAP_REASON_EPOCH_CHANGED
	case hub.GapAhead:
		return fanfarev1.GapReason_GAP_REASON_AHEAD
	case hub.GapEphemeralMaybeMissed:
		return fanfarev1.GapReason_GAP_REASON_EPHEMERAL_MAYBE_MISSED
	default:
		return fanfarev1.GapReason_GAP_REASON_UNSPECIFIED
	}
}

func sessionReconnectProto(retryIn time.Duration) *fanfarev1.SessionResponse {
	return &fanfarev1.SessionResponse{Notice: &fanfarev1.SessionResponse_Reconnect{
		Reconnect: &fanfarev1.Reconnect{RetryIn: durationpb.New(retryIn)},
	}}
}

func sessionHeartbeatProto() *fanfarev1.SessionResponse {
	return &fanfarev1.SessionResponse{Notice: &fanfarev1.SessionResponse_Heartbeat{Heartbeat: &fanfarev1.Heartbeat{}}}
}

func authenticatedProto(caller *auth.Identity) *fanfarev1.SessionResponse {
	authenticated := &fanfarev1.Authenticated{}
	if caller != nil {
		authenticated.Expires = timestampProto(caller.Expires)
	}
	return &fanfarev1.SessionResponse{Notice: &fanfarev1.SessionResponse_Authenticated{Authenticated: authenticated}}
}
