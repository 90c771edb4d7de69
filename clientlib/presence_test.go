package clientlib_test

import (
	"context"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/codes"

	"github.com/fanfare-io/fanfare/clientlib"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/servicetest/clienttest"
)

// The conformance suite covers presence against real servers. These tests cover the cases
// that it cannot produce.

// presenceCall is a GetPresence RPC. Set response before calling end.
type presenceCall struct {
	fakeCall
	response *fanfarev1.GetPresenceResponse
}

func (s *fakeServer) GetPresence(ctx context.Context, _ *fanfarev1.GetPresenceRequest) (*fanfarev1.GetPresenceResponse, error) {
	call := &presenceCall{fakeCall: fakeCall{t: s.t, ctx: ctx, result: make(chan error, 1)}}
	s.calls <- call
	if err := call.wait(); err != nil {
		return nil, err
	}
	return call.response, nil
}

func (c *presenceCall) respond(sequence uint64, name string) {
	c.response = &fanfarev1.GetPresenceResponse{Members: []*fanfarev1.Member{{Name: name}}, Position: fakePosition(sequence)}
	c.end(nil)
}

func TestWatchPresence_Reloads(t *testing.T) {
	for name, notice := range map[string]*fanfarev1.SubscribeResponse{
		"gap":    {Notice: &fanfarev1.SubscribeResponse_Gap{Gap: &fanfarev1.Gap{Reason: fanfarev1.GapReason_GAP_REASON_TRIMMED, ResumeAfter: fakePosition(5)}}},
		"closed": {Notice: &fanfarev1.SubscribeResponse_Closed{Closed: &fanfarev1.Closed{Last: fakePosition(1)}}},
	} {
		runSynctest(t, name, func(t *testing.T) {
			server, updates := new(fakeServer), make(chan string, 10)
			client := server.client(t)
			go func() {
				for u, err := range client.WatchPresence(t.Context(), clienttest.Stream("s"), clientlib.WithJoin(clientlib.Member{Info: "busy"})) {
					updates <- fmt.Sprint(u.Joined, u.Left, " ", err)
				}
				close(updates)
			}()
			accept[*presenceCall](server).respond(1, "ann")
			require.Equal(t, "[{ann }] [] <nil>", <-updates)
			first := server.acceptSubscribe()
			require.NoError(t, first.stream.Send(notice))

			// The caller stays a member during a slow reload.
			reload := accept[*presenceCall](server)
			time.Sleep(20 * time.Second)
			require.NoError(t, first.ctx.Err())
			reload.end(plainError(codes.Aborted)) // an error that unary calls do not retry
			accept[*presenceCall](server).respond(9, "bo")
			require.Equal(t, "[{bo }] [ann] <nil>", <-updates)
			second := server.acceptSubscribe()
			require.EqualValues(t, 9, second.request.GetAfter().GetSequence())
			require.Equal(t, "busy", second.request.GetJoin().GetInfo())
			synctest.Wait()
			require.Error(t, first.ctx.Err())

			require.NoError(t, client.Close())
			require.Contains(t, <-updates, clientlib.ErrClosed.Error())
			require.Empty(t, <-updates)
		})
	}
}

func TestWatchPresence_BreakEndsSubscription(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		server, stop := new(fakeServer), make(chan struct{})
		client := server.client(t)
		go func() {
			for _, err := range client.WatchPresence(t.Context(), clienttest.Stream("s")) {
				assert.NoError(t, err)
				<-stop
				break
			}
		}()
		accept[*presenceCall](server).respond(1, "ann")
		call := server.acceptSubscribe()
		close(stop)
		synctest.Wait()
		require.Error(t, call.ctx.Err())
	})
}

func TestWithJoin_RejectsInvalidUTF8(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, err := subscribe(t, new(fakeServer).client(t), "s", clientlib.Live(), clientlib.WithJoin(clientlib.Member{Info: "\xff"})).next()
		require.Equal(t, "join.info", requireClientError(t, err, codes.InvalidArgument).Field)
	})
}
