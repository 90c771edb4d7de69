package clientlib

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"

	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
)

func pos(epoch, sequence uint64) *fanfarev1.Position {
	return &fanfarev1.Position{Epoch: epoch, Sequence: sequence}
}

// framesMsg returns a response with one frame per position. A nil position produces an
// ephemeral frame.
func framesMsg(positions ...*fanfarev1.Position) *fanfarev1.SubscribeResponse {
	r := &fanfarev1.SubscribeResponse{}
	for _, p := range positions {
		r.Frames = append(r.Frames, &fanfarev1.Frame{Position: p, Ephemeral: p == nil})
	}
	return r
}

func subscribedMsg(after, head *fanfarev1.Position, resumed bool) *fanfarev1.SubscribeResponse {
	return &fanfarev1.SubscribeResponse{Notice: &fanfarev1.SubscribeResponse_Subscribed{
		Subscribed: &fanfarev1.Subscribed{ResumeAfter: after, Head: head, Resumed: resumed},
	}}
}

func gapMsg(reason GapReason, requested, head, after *fanfarev1.Position) *fanfarev1.SubscribeResponse {
	return &fanfarev1.SubscribeResponse{Notice: &fanfarev1.SubscribeResponse_Gap{
		Gap: &fanfarev1.Gap{Reason: fanfarev1.GapReason(reason), Requested: requested, Head: head, ResumeAfter: after},
	}}
}

func caughtUpMsg(p *fanfarev1.Position) *fanfarev1.SubscribeResponse {
	return &fanfarev1.SubscribeResponse{Notice: &fanfarev1.SubscribeResponse_CaughtUp{CaughtUp: &fanfarev1.CaughtUp{Position: p}}}
}

func closedMsg(p *fanfarev1.Position) *fanfarev1.SubscribeResponse {
	return &fanfarev1.SubscribeResponse{Notice: &fanfarev1.SubscribeResponse_Closed{Closed: &fanfarev1.Closed{Last: p}}}
}

func heartbeatMsg(p *fanfarev1.Position) *fanfarev1.SubscribeResponse {
	return &fanfarev1.SubscribeResponse{Notice: &fanfarev1.SubscribeResponse_Heartbeat{Heartbeat: &fanfarev1.Heartbeat{Position: p}}}
}

// summarizeItems formats each item as a short string for comparison. A frame appears as
// its position, which is "0-0" for an ephemeral frame, and a discarded duplicate appears
// as "dropped".
func summarizeItems(items []bufferedEvent) (events []string) {
	for _, item := range items {
		switch e := item.event.(type) {
		case nil:
			events = append(events, "dropped")
		case *Frame:
			events = append(events, e.Position.String())
		case *Gap:
			events = append(events, "gap "+e.Reason.String())
		default:
			events = append(events, fmt.Sprintf("%T", e)[len("*clientlib."):])
		}
	}
	return events
}

// runCall simulates one RPC that receives responses, stopping at the first error.
func runCall(state *resumeState, responses ...*fanfarev1.SubscribeResponse) (events []string, err error) {
	state.beginCall()
	for _, r := range responses {
		var items []bufferedEvent
		items, err = state.handle(r)
		events = append(events, summarizeItems(items)...)
		if err != nil {
			return events, err
		}
	}
	return events, nil
}

func TestResumeState_VerifiesOrder(t *testing.T) {
	type responses = []*fanfarev1.SubscribeResponse
	subscribed := subscribedMsg(pos(7, 2), pos(7, 9), true)
	for name, test := range map[string]struct {
		start          Start
		responses      responses
		want           []string
		wantOrderError bool
	}{
		"frames in order": {
			start: After(Position{7, 2}), responses: responses{subscribed, framesMsg(pos(7, 3), pos(7, 4)), framesMsg(pos(7, 5))},
			want: []string{"Subscribed", "7-3", "7-4", "7-5"},
		},
		"epoch changes after a database restart": {
			start: After(Position{7, 2}), responses: responses{subscribed, framesMsg(pos(7, 3), pos(8, 4))},
			want: []string{"Subscribed", "7-3", "8-4"},
		},
		"interleaved ephemeral frames": {
			start: After(Position{7, 2}), responses: responses{subscribed, framesMsg(nil, pos(7, 3), nil, pos(7, 4))},
			want: []string{"Subscribed", "0-0", "7-3", "0-0", "7-4"},
		},
		"skipped frame": {
			start: After(Position{7, 2}), responses: responses{subscribed, framesMsg(pos(7, 3), pos(7, 5))},
			want: []string{"Subscribed", "7-3"}, wantOrderError: true,
		},
		"skipped first frame": {
			start: After(Position{7, 2}), responses: responses{subscribed, framesMsg(pos(7, 4))},
			want: []string{"Subscribed"}, wantOrderError: true,
		},
		"duplicates": {
			start: After(Position{7, 2}), responses: responses{subscribed, framesMsg(pos(7, 3), pos(7, 3), pos(7, 2), pos(7, 4))},
			want: []string{"Subscribed", "7-3", "dropped", "dropped", "7-4"},
		},
		"repeated sequence in another epoch": {
			start: After(Position{7, 2}), responses: responses{subscribed, framesMsg(pos(7, 3), pos(8, 3))},
			want: []string{"Subscribed", "7-3"}, wantOrderError: true,
		},
		"frame before Subscribed": {
			responses: responses{framesMsg(pos(7, 1))}, wantOrderError: true,
		},
		"Subscribed twice": {
			start: After(Position{7, 2}), responses: responses{subscribed, subscribed}, want: []string{"Subscribed"}, wantOrderError: true,
		},
		"resumed from the wrong position": {
			start: After(Position{7, 2}), responses: responses{subscribedMsg(pos(7, 3), pos(7, 9), true)}, wantOrderError: true,
		},
		"stream created while disconnected": {
			start: After(Position{}), responses: responses{subscribedMsg(pos(7, 0), pos(7, 1), true), framesMsg(pos(7, 1))},
			want: []string{"Subscribed", "7-1"},
		},
		"gap": {
			start: After(Position{7, 2}),
			responses: responses{
				subscribedMsg(pos(7, 2), pos(7, 9), false), gapMsg(GapTrimmed, pos(7, 2), pos(7, 9), pos(7, 7)),
				framesMsg(pos(7, 8)),
			},
			want: []string{"Subscribed", "gap TRIMMED", "7-8"},
		},
		"gap into a new epoch": {
			start: After(Position{7, 2}), responses: responses{subscribed, gapMsg(GapEpochChanged, pos(7, 2), pos(9, 1), pos(9, 0)), framesMsg(pos(9, 1))},
			want: []string{"Subscribed", "gap EPOCH_CHANGED", "9-1"},
		},
		"missing Gap after a failed resume": {
			start: After(Position{7, 2}), responses: responses{subscribedMsg(pos(7, 2), pos(7, 9), false), framesMsg(pos(7, 3))},
			want: []string{"Subscribed"}, wantOrderError: true,
		},
		"gap for ephemeral frames": {
			start: After(Position{7, 2}), responses: responses{subscribed, gapMsg(GapEphemeralMaybeMissed, pos(7, 2), pos(7, 9), pos(7, 2)), framesMsg(pos(7, 3))},
			want: []string{"Subscribed", "gap EPHEMERAL_MAYBE_MISSED", "7-3"},
		},
		"CaughtUp ahead of received frames": {
			start: After(Position{7, 2}), responses: responses{subscribed, caughtUpMsg(pos(7, 3))},
			want: []string{"Subscribed"}, wantOrderError: true,
		},
		"Closed ahead of received frames": {
			start: After(Position{7, 2}), responses: responses{subscribed, closedMsg(pos(7, 3))},
			want: []string{"Subscribed"}, wantOrderError: true,
		},
		"Heartbeat ahead of received frames": {
			start: After(Position{7, 2}), responses: responses{subscribed, heartbeatMsg(pos(7, 3))},
			want: []string{"Subscribed"}, wantOrderError: true,
		},
		"unknown notice is ignored": {
			start: After(Position{7, 2}), responses: responses{subscribed, {}, framesMsg(pos(7, 3))},
			want: []string{"Subscribed", "7-3"},
		},
		"first frame of a reopened stream": {
			responses: responses{subscribedMsg(pos(0, 0), pos(7, 9), false), framesMsg(pos(8, 1))},
			want:      []string{"Subscribed", "8-1"},
		},
	} {
		t.Run(name, func(t *testing.T) {
			state := newResumeState(Stream{}, test.start)
			got, err := runCall(&state, test.responses...)
			require.Equal(t, test.want, got)
			if test.wantOrderError {
				require.ErrorIs(t, err, ErrNotContiguous)
			} else {
				require.NoError(t, err)
			}
		})
	}
}

func TestResumeState_NextRequest(t *testing.T) {
	state := newResumeState(Stream{"c", "s"}, Live())
	first := state.beginCall()
	require.Equal(t, Stream{"c", "s"}, Stream{first.GetChannel(), first.GetScope()})
	require.True(t, first.GetLive())
	require.True(t, state.beginCall().GetLive(), "requests must keep the original start option until Subscribed arrives")
	expectResume := func(want Position, responses ...*fanfarev1.SubscribeResponse) {
		t.Helper()
		_, _ = runCall(&state, responses...)
		require.Equal(t, want, positionFromProto(state.beginCall().GetAfter()))
	}
	expectResume(Position{7, 4}, subscribedMsg(pos(7, 4), pos(7, 4), false))
	expectResume(Position{7, 6}, subscribedMsg(pos(7, 4), pos(7, 6), true), framesMsg(pos(7, 5), pos(7, 6)))
	expectResume(Position{7, 7}, subscribedMsg(pos(7, 6), pos(7, 9), true), framesMsg(pos(7, 7), pos(7, 9)))
	expectResume(Position{7, 20}, subscribedMsg(pos(7, 7), pos(7, 30), false), gapMsg(GapTrimmed, pos(7, 7), pos(7, 30), pos(7, 20)))
	// This RPC ends before the Gap arrives. The position must not change, so that the server
	// sends the Gap again on the next RPC.
	expectResume(Position{7, 20}, subscribedMsg(pos(7, 20), pos(9, 3), false))
}

func TestResumeState_FollowsResumeToken(t *testing.T) {
	state := newResumeState(Stream{}, Oldest())
	state.beginCall()
	zero, head := pos(0, 0), pos(7, 9)
	for _, step := range []struct {
		name        string
		response    *fanfarev1.SubscribeResponse
		token, want string
	}{
		{"closed stream", subscribedMsg(zero, head, false), "3-0", "3-0"},
		{"missed epoch", gapMsg(GapEpochChanged, zero, head, zero), "4-0", "4-0"},
		{"token past an unseen frame", caughtUpMsg(zero), "8-1", "4-0"},
		{"stream removed", heartbeatMsg(zero), "0-0", "0-0"},
		{"closed without a durable frame", closedMsg(pos(9, 0)), "5-0", "9-0"},
	} {
		step.response.ResumeToken = step.token
		_, err := state.handle(step.response)
		require.NoError(t, err, step.name)
		require.Equal(t, step.want, state.position.String(), step.name)
	}
}

// Ephemeral frames may be lost during a reconnect. The server cannot report this, because
// it sees the reconnect as a new subscription, so the client must generate the Gap
// itself.
func TestResumeState_ReportsEphemeralGapOnReconnect(t *testing.T) {
	state := newResumeState(Stream{}, Live())
	subscribed := subscribedMsg(pos(7, 2), pos(7, 2), true)
	got, err := runCall(&state, subscribed, framesMsg(nil))
	require.NoError(t, err)
	require.Equal(t, []string{"Subscribed", "0-0"}, got)
	for range 2 {
		got, err := runCall(&state, subscribed)
		require.NoError(t, err)
		require.Equal(t, []string{"Subscribed", "gap EPHEMERAL_MAYBE_MISSED"}, got)
	}
}

func TestResumeState_CountsConsecutiveViolations(t *testing.T) {
	state := newResumeState(Stream{}, Oldest())
	receive := func(after, sequence uint64) {
		_, _ = runCall(&state, subscribedMsg(pos(7, after), pos(7, 9), true), framesMsg(pos(7, sequence)))
	}
	for range maxViolations - 1 {
		receive(0, 2)
	}
	require.False(t, state.tooManyOrderingViolations())
	receive(0, 1) // a contiguous frame resets the count
	for range maxViolations - 1 {
		receive(1, 3)
	}
	require.False(t, state.tooManyOrderingViolations())
	receive(1, 3)
	require.True(t, state.tooManyOrderingViolations())
}
