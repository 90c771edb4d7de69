package integration

import (
	"errors"
	"io"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/codes"

	"github.com/fanfare-io/fanfare/backlog"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/servicetest"
)

func fromToken(s backlog.StreamName, token string) *fanfarev1.SubscribeRequest {
	return &fanfarev1.SubscribeRequest{Channel: s.Channel, Scope: s.Scope, Start: &fanfarev1.SubscribeRequest_ResumeToken{ResumeToken: token}}
}

// durableEvents lists the events that resuming must neither repeat nor skip.
func durableEvents(responses []*fanfarev1.SubscribeResponse) (events []string) {
	for _, r := range responses {
		events = append(events, payloads(slices.DeleteFunc(slices.Clone(r.GetFrames()), (*fanfarev1.Frame).GetEphemeral))...)
		switch {
		case r.GetGap() != nil && r.GetGap().GetReason() != gapEphemeral:
			events = append(events, "gap")
		case r.GetClosed().GetSealed():
			events = append(events, "sealed")
		case r.GetClosed() != nil:
			events = append(events, "closed")
		}
	}
	return events
}

// Each case records a subscription until its stream is sealed or closed. Resuming from the token
// of any response must then deliver exactly the events that followed that response.
func TestResumeToken_FromEveryResponse(t *testing.T) {
	fromZero := func(s backlog.StreamName) *fanfarev1.SubscribeRequest { return fromToken(s, "0-0") }
	fromEmpty := func(s backlog.StreamName) *fanfarev1.SubscribeRequest { return fromToken(s, "") }
	tests := []struct {
		name   string
		before []string // steps before subscribing; an unknown step publishes a durable frame
		start  func(backlog.StreamName) *fanfarev1.SubscribeRequest
		after  []string
		want   []string
	}{
		{"live", []string{"a"}, live, []string{"ephemeral", "b", "ephemeral", "c", "seal"}, []string{"b", "c", "sealed"}},
		{"missing stream", nil, live, []string{"ephemeral", "a", "seal"}, []string{"a", "sealed"}},
		{"only ephemeral frames", []string{"ephemeral"}, live, []string{"ephemeral", "a", "seal"}, []string{"a", "sealed"}},
		{"only ephemeral frames, then closed", []string{"ephemeral"}, live, []string{"close"}, []string{"closed"}},
		{"empty token", []string{"a"}, fromEmpty, []string{"b", "close"}, []string{"a", "b", "closed"}},
		{"closed stream", []string{"a", "close"}, live, []string{"ephemeral", "b", "seal"}, []string{"b", "sealed"}},
		{"gap on a closed stream", []string{"a", "close"}, fromZero, []string{"ephemeral", "b", "seal"}, []string{"gap", "b", "sealed"}},
		{"gap at the start", []string{"a", "close", "b"}, fromZero, []string{"seal"}, []string{"gap", "b", "sealed"}},
		{"empty sealed stream", []string{"seal"}, live, nil, []string{"sealed"}},
		// This case is last, because DeleteRows affects every stream.
		{"missing row", []string{"a", "b", "c", "delete", "seal"}, fromZero, nil, []string{"a", "gap", "c", "sealed"}},
	}
	onEachStore(t, func(t *testing.T, db servicetest.Database) {
		fx := newFixture(t, db)
		session := servicetest.NewSessionClient(fx.replicaA.Client)
		defer session.Close()
		clients := []fanfarev1.FanfareServiceClient{fx.replicaA.Client, session}

		// read reads until a response matches or the call ends.
		type call interface {
			Recv() (*fanfarev1.SubscribeResponse, error)
		}
		read := func(c call, last func(*fanfarev1.SubscribeResponse) bool) (responses []*fanfarev1.SubscribeResponse) {
			for {
				r, err := c.Recv()
				if errors.Is(err, io.EOF) {
					return responses
				}
				require.NoError(t, err)
				require.NotEmpty(t, r.GetResumeToken(), "%v", r)
				if responses = append(responses, r); last(r) {
					return responses
				}
			}
		}
		caughtUp := func(r *fanfarev1.SubscribeResponse) bool { return r.GetCaughtUp() != nil }
		never := func(*fanfarev1.SubscribeResponse) bool { return false }

		for i, tt := range tests {
			s := nthStream(i)
			run := func(steps []string) {
				for _, step := range steps {
					switch step {
					case "ephemeral":
						fx.publish(ephemeral(s, step))
					case "close":
						require.NoError(t, fx.closeStream(s))
					case "seal":
						fx.sealStream(s)
					case "delete":
						db.DeleteRows(t, s, 2, 2)
					default:
						fx.publish(durable(s, step))
					}
				}
			}
			run(tt.before)
			calls := make([]call, len(clients))
			recorded := make([][]*fanfarev1.SubscribeResponse, len(clients))
			for j, client := range clients {
				var err error
				calls[j], err = client.Subscribe(fx.ctx, tt.start(s))
				require.NoError(t, err)
				recorded[j] = read(calls[j], caughtUp)
			}
			run(tt.after)
			for j, client := range clients {
				responses := append(recorded[j], read(calls[j], never)...)
				last := responses[len(responses)-1]
				require.Equal(t, toPosition(fx.getStream(s).GetHead()).String(), last.GetResumeToken(), tt.name)
				require.Equal(t, tt.want, durableEvents(responses), tt.name)
				for k, r := range responses {
					want, until := durableEvents(responses[k+1:]), never
					if r.GetClosed().GetSealed() {
						want = []string{"sealed"}
					} else if r == last {
						until = caughtUp // the subscription waits for the stream to reopen
					} else if r.GetResumeToken() == "0-0" && slices.Equal(want, []string{"closed"}) {
						want, until = []string{"gap"}, caughtUp // 0-0 names no epoch whose close could be repeated
					}
					resumed, err := client.Subscribe(fx.ctx, fromToken(s, r.GetResumeToken()))
					require.NoError(t, err)
					require.Equal(t, want, durableEvents(read(resumed, until)), "%s: after %v", tt.name, r)
				}
			}
		}
		for _, client := range clients {
			_, err := fx.trySubscribe(fx.ctx, client, fromToken(testStream, "7"))
			requireCode(t, err, codes.InvalidArgument)
			require.ErrorContains(t, err, "resume_token")
		}
	})
}
