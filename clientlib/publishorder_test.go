package clientlib

import (
	"errors"
	"fmt"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sync/semaphore"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"

	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
)

// choices enumerates all paths of a decision tree, depth first.
type choices struct {
	// path holds the choice at each level. Choices count down to zero.
	path  []int
	depth int
}

func (c *choices) choose(n int) int {
	if c.depth == len(c.path) {
		c.path = append(c.path, n-1)
	}
	c.depth++
	return c.path[c.depth-1]
}

func (c *choices) next() bool {
	for i, choice := range slices.Backward(c.path) {
		if choice > 0 {
			c.path, c.depth = append(c.path[:i], choice-1), 0
			return true
		}
	}
	return false
}

// orderModel plays the server and the network for a Publisher that has no goroutines.
type orderModel struct {
	*choices
	publisher *Publisher
	// anyOrder lets responses arrive in any order.
	anyOrder bool
	// published holds request IDs in the stream's order.
	published []uint64
}

// respond publishes f, rejects it, or publishes it and reports an unknown outcome.
func (m *orderModel) respond(f *Pending, faulty bool) *fanfarev1.PublishPipelineResponse {
	code := codes.OK
	if faulty {
		code = []codes.Code{codes.OK, codes.Unavailable, codes.Unknown}[m.choose(3)]
	}
	result := &fanfarev1.PublishResponse{Duplicate: !f.input.Ephemeral && slices.Contains(m.published, f.id)}
	if code != codes.Unavailable && !result.Duplicate {
		m.published = append(m.published, f.id)
	}
	if code != codes.OK {
		return &fanfarev1.PublishPipelineResponse{RequestId: f.id, Outcome: &fanfarev1.PublishPipelineResponse_Error{
			Error: &fanfarev1.Error{Code: int32(code), Reason: fanfarev1.ErrorReason_ERROR_REASON_STORE_UNAVAILABLE},
		}}
	}
	if !f.input.Ephemeral {
		result.Position = &fanfarev1.Position{Epoch: f.id, Sequence: uint64(slices.Index(m.published, f.id) + 1)}
	}
	return &fanfarev1.PublishPipelineResponse{RequestId: f.id, Outcome: &fanfarev1.PublishPipelineResponse_Published{Published: result}}
}

// round answers the frames that are ready. If faulty, the RPC may break before any response.
func (m *orderModel) round(faulty bool) {
	p := m.publisher
	var responses []*fanfarev1.PublishPipelineResponse
	for frames, _ := p.nextMessage(); len(frames) > 0; frames, _ = p.nextMessage() {
		for _, f := range frames {
			responses = append(responses, m.respond(f, faulty))
		}
	}
	for len(responses) > 0 {
		if faulty && m.choose(2) == 1 {
			p.handleCallError(&Error{Code: codes.Unavailable})
			return
		}
		i := 0
		if m.anyOrder {
			i = m.choose(len(responses))
		}
		p.handleAcks(responses[i : i+1])
		responses = slices.Delete(responses, i, i+1)
	}
	if p.countUnresolved() > 0 {
		time.Sleep(time.Minute) // the backoff after a rejection
	}
}

// check verifies the results of frames, the last of which seals the stream.
func (m *orderModel) check(frames []*Pending) error {
	complete, previous := true, -1
	for _, f := range frames {
		index := slices.Index(m.published, f.id)
		switch {
		case f.err == nil && index <= previous:
			return fmt.Errorf("frame %d succeeded out of order", f.id)
		case f.input.Seal && complete != (index >= 0):
			return fmt.Errorf("complete is %t, but the seal's error is %w", complete, f.err)
		case f.err == nil:
			previous = index
		case index >= 0 && !errors.Is(f.err, ErrOutcomeUnknown):
			return fmt.Errorf("frame %d was published, but its error is %w", f.id, f.err)
		case errors.Is(f.err, ErrOutOfOrder) && !m.anyOrder && slices.IsSorted(m.published):
			return fmt.Errorf("false alarm for frame %d", f.id)
		case !f.input.Ephemeral:
			complete = false
		}
	}
	return nil
}

func TestPublisher_KeepsOrderOrFailsInEveryShortHistory(t *testing.T) {
	conn, err := grpc.NewClient("unused", grpc.WithTransportCredentials(insecure.NewCredentials()))
	require.NoError(t, err)
	defer conn.Close()
	client := New(conn)
	defer client.Close()
	for _, test := range []struct {
		frames       string // durable, ephemeral or sealing
		faultyRounds int
		anyOrder     bool
	}{
		{"dds", 3, false}, {"ddds", 2, false}, {"deds", 2, false}, {"edds", 2, false},
		{"dds", 2, true}, {"ddds", 1, true}, {"deds", 1, true},
	} {
		t.Run(fmt.Sprint(test), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				histories := 0
				for c := new(choices); histories == 0 || c.next(); histories++ {
					p := &Publisher{client: client, frameWindow: semaphore.NewWeighted(9), byteWindow: semaphore.NewWeighted(9), pipeline: newPipeline(client)}
					p.beginCall(func() {}, func() {})
					var frames []*Pending
					for _, kind := range test.frames {
						f, err := p.Publish(t.Context(), FrameInput{Ephemeral: kind == 'e', Seal: kind == 's'})
						require.NoError(t, err)
						frames = append(frames, f)
					}
					m := &orderModel{choices: c, publisher: p, anyOrder: test.anyOrder}
					for round := range test.faultyRounds + 2 {
						m.round(round < test.faultyRounds)
					}
					require.True(t, p.countUnresolved() == 0)
					require.Empty(t, p.streams)
					require.NoError(t, m.check(frames), "choices %v, published %v", c.path, m.published)
				}
				t.Logf("%d histories", histories)
			})
		})
	}
}
