package clientlib

import (
	"context"
	"errors"
	"math"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
)

const (
	// minGroupCallers is the number of concurrent Publish calls with one token from which they form
	// groups. With fewer, a group would cost as much as the RPCs that it saves.
	minGroupCallers = 8
	// maxGroupedBytes is the size of the largest frame that joins a group.
	maxGroupedBytes = 8 << 10

	// A group takes members until it reaches one of these limits. The first two are within the
	// server's window, so that the frames of a locked stream cannot block the RPC. The last is
	// shorter than the 50 ms for which a draining server still takes the frames of an open RPC.
	maxGroupFrames = maxCombinedFrames
	maxGroupBytes  = 1 << 20
	maxGroupAge    = 25 * time.Millisecond
)

// errNotGrouped tells a Publish call to make an RPC of its own. Its frame has not been stored.
var errNotGrouped = errors.New("the frame was not published in a group")

// publishGroups lets the first attempts of concurrent Publish calls share an RPC, which costs the
// client and the server more CPU than a small frame does.
//
// A Publisher cannot serve for this: its frames share a window, keep their order and have no
// deadlines. A group is a short PublishPipeline call in which no frame waits for the result of
// another. It never retries, because each caller does that itself.
type publishGroups struct {
	mu sync.Mutex // guards byToken and its values; lock it before publishGroup.mu
	// byToken has an entry for each authorization header that is in use.
	byToken map[string]*tokenCalls
}

type tokenCalls struct {
	count int
	// group is the newest group, or nil.
	group *publishGroup
}

type publishGroup struct {
	openedAt time.Time
	// cancel ends the RPC.
	cancel context.CancelFunc
	// wake signals the sending goroutine.
	wake chan struct{}

	mu sync.Mutex // guards the fields below, and those of the members
	// unsent holds members in the order of arrival, and sent by request ID. Finished ones may be nil.
	unsent, sent  []*groupMember
	frames, bytes int
	// waiting counts the members that are not finished.
	waiting int
	// closed is true once the group takes no more members, and abandoned once one has given up.
	closed, abandoned bool
	// route is nil until the RPC has started.
	route *route
}

type groupMember struct {
	// frame is nil once it is sent.
	frame    *fanfarev1.FrameInput
	deadline time.Time
	// done is closed once the member is finished: it has a result, or has given up.
	done     chan struct{}
	finished bool
	response *fanfarev1.PublishResponse
	err      error
}

// withoutGroups is for a connection that may have interceptors or credentials, which need each
// call's own context.
func withoutGroups(c *config) { c.minGroupCallers = 0 }

// tryGrouped makes one attempt to publish a frame, in a group if that is possible and worthwhile,
// and otherwise by calling alone. ctx must have a deadline.
func (c *Client) tryGrouped(ctx context.Context, frame *fanfarev1.FrameInput, alone func() (*fanfarev1.PublishResponse, error)) (*fanfarev1.PublishResponse, error) {
	size := proto.Size(frame)
	authorization, shareable := shareableMetadata(ctx)
	if size > maxGroupedBytes || !shareable {
		return alone()
	}
	calls, count := c.groups.begin(authorization)
	defer c.groups.end(authorization, calls)
	if count < c.minGroupCallers || ctx.Err() != nil || !c.isConnected() {
		return alone()
	}
	// The caller may give up and reuse its payload while the group is sending it.
	m := &groupMember{frame: proto.CloneOf(frame), done: make(chan struct{})}
	m.deadline, _ = ctx.Deadline()
	g := c.joinGroup(authorization, calls, m, size)
	select {
	case <-m.done:
	case <-ctx.Done():
		g.giveUp(m, ctx.Err())
	}
	if errors.Is(m.err, errNotGrouped) {
		return alone()
	}
	return m.response, m.err
}

// shareableMetadata returns a call's authorization header, if any. ok is false if the call has
// other metadata, such as a trace context, which the server must see with this frame alone.
func shareableMetadata(ctx context.Context) (authorization string, ok bool) {
	md, _ := metadata.FromOutgoingContext(ctx)
	if values := md["authorization"]; len(md) == 1 && len(values) == 1 {
		return values[0], values[0] != ""
	}
	return "", len(md) == 0
}

// begin counts a call until end, and returns the number of calls with its token.
func (s *publishGroups) begin(authorization string) (calls *tokenCalls, count int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if calls = s.byToken[authorization]; calls == nil {
		if s.byToken == nil {
			s.byToken = map[string]*tokenCalls{}
		}
		calls = &tokenCalls{}
		s.byToken[authorization] = calls
	}
	calls.count++
	return calls, calls.count
}

func (s *publishGroups) end(authorization string, calls *tokenCalls) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if calls.count--; calls.count == 0 {
		delete(s.byToken, authorization)
	}
}

// joinGroup adds a member to the token's newest group, or else to a new one.
func (c *Client) joinGroup(authorization string, calls *tokenCalls, m *groupMember, size int) *publishGroup {
	c.groups.mu.Lock()
	defer c.groups.mu.Unlock()
	if calls.group != nil && calls.group.add(m, size) {
		return calls.group
	}
	// The RPC's context has no member's values. Its deadline comes after those of all members.
	ctx, cancel := context.WithTimeout(context.Background(), c.attemptTimeout+maxGroupAge)
	if authorization != "" {
		ctx = metadata.AppendToOutgoingContext(ctx, "authorization", authorization)
	}
	g := &publishGroup{openedAt: time.Now(), cancel: cancel, wake: make(chan struct{}, 1)}
	g.addLocked(m, size)
	calls.group = g
	if !c.spawn(ctx, func(ctx context.Context) { g.run(ctx, c) }) {
		g.failRest(nil)
	}
	return g
}

// add adds a member. If the group takes no more, add closes it instead and returns false.
func (g *publishGroup) add(m *groupMember, size int) bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	defer signal(g.wake)
	full := g.frames == maxGroupFrames || g.bytes+size > maxGroupBytes
	g.closed = g.closed || full || time.Since(g.openedAt) >= maxGroupAge || g.route != nil && g.route.isStale()
	if !g.closed {
		g.addLocked(m, size)
	}
	return !g.closed
}

func (g *publishGroup) addLocked(m *groupMember, size int) {
	g.unsent = append(g.unsent, m)
	g.frames, g.bytes, g.waiting = g.frames+1, g.bytes+size, g.waiting+1
}

// run makes the group's RPC, and finishes all members.
func (g *publishGroup) run(ctx context.Context, c *Client) {
	var sender sync.WaitGroup
	defer sender.Wait()
	server := &peer.Peer{}
	err := c.tryMovable(ctx, func(ctx context.Context, options ...grpc.CallOption) error {
		call, err := c.stub.PublishPipeline(ctx, options...)
		if err != nil {
			return err
		}
		sender.Go(func() { g.send(ctx, call) })
		for {
			response, err := call.Recv()
			if err != nil {
				return err
			}
			g.handleAcks(acksOf(response))
		}
	}, publishCallOptions(server))
	g.failRest(c.publishError(err, server))
}

// send sends each frame as soon as it can, until the group is closed. Recv reports any failure.
func (g *publishGroup) send(ctx context.Context, call fanfarev1.FanfareService_PublishPipelineClient) {
	for {
		request, closed := g.takeMessage(routeFromContext(ctx))
		if request != nil && call.Send(request) != nil {
			return
		}
		if closed {
			_ = call.CloseSend()
			return
		}
		select {
		case <-g.wake:
		case <-ctx.Done():
			return
		}
	}
}

// takeMessage returns the message for the unsent members, or nil, and whether it is the last.
func (g *publishGroup) takeMessage(route *route) (_ *fanfarev1.PublishPipelineRequest, closed bool) {
	g.mu.Lock()
	defer g.mu.Unlock()
	members := slices.DeleteFunc(g.unsent, func(m *groupMember) bool { return m.finished })
	g.route, g.unsent = route, nil
	if len(members) == 0 {
		return nil, g.closed
	}
	now, frames, timeouts := time.Now(), make([]*fanfarev1.FrameInput, len(members)), make([]uint32, len(members))
	for i, m := range members {
		frames[i], m.frame = m.frame, nil
		timeouts[i] = uint32(min(max(m.deadline.Sub(now).Milliseconds(), 0)+1, math.MaxUint32))
	}
	request := newPipelineRequest(uint64(len(g.sent)), frames)
	request.TimeoutsMs = timeouts
	g.sent = append(g.sent, members...)
	return request, g.closed
}

func (g *publishGroup) handleAcks(acks []*fanfarev1.PublishPipelineResponse) {
	g.mu.Lock()
	defer g.mu.Unlock()
	for _, ack := range acks {
		id := ack.GetRequestId()
		if id >= uint64(len(g.sent)) || g.sent[id] == nil {
			continue
		}
		switch e := ack.GetError(); {
		case e == nil:
			g.finishLocked(g.sent[id], ack.GetPublished(), nil)
		case e.GetReason() == fanfarev1.ErrorReason_ERROR_REASON_LIMIT_REACHED:
			g.finishLocked(g.sent[id], nil, errNotGrouped) // only an RPC of its own can wait for the quota
		default:
			g.failLocked(g.sent[id], errorFromProto(e))
		}
		g.sent[id] = nil // a locked stream can keep the group for long
	}
}

// giveUp finishes a member whose context has ended with err, unless it already has a result.
func (g *publishGroup) giveUp(m *groupMember, err error) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.abandoned = g.abandoned || !m.finished
	g.failLocked(m, toError(status.FromContextError(err).Err()))
}

// failRest finishes the remaining members after the RPC has ended with e, or could not start. If a
// frame was not stored, its caller makes an RPC of its own, because e may be due to another frame.
func (g *publishGroup) failRest(e *Error) {
	g.mu.Lock()
	defer g.mu.Unlock()
	defer g.cancel()
	for _, m := range slices.Concat(g.sent, g.unsent) {
		switch {
		case m == nil || m.finished:
		case m.frame == nil && e.mayHaveStored():
			own := *e
			own.sentInGroup = true
			g.finishLocked(m, nil, &own)
		default:
			g.finishLocked(m, nil, errNotGrouped)
		}
	}
}

// failLocked finishes a member with its own error. As after an RPC of its own, new calls may then
// avoid the replica.
func (g *publishGroup) failLocked(m *groupMember, e *Error) {
	if e.sentInGroup = m.frame == nil; e.sentInGroup && !m.finished {
		g.route.recordError(e)
	}
	g.finishLocked(m, nil, e)
}

func (g *publishGroup) finishLocked(m *groupMember, response *fanfarev1.PublishResponse, err error) {
	if m.finished {
		return
	}
	m.finished, m.response, m.err = true, response, err
	close(m.done)
	if g.waiting--; g.waiting > 0 {
		return
	}
	g.closed = true
	signal(g.wake)
	if g.abandoned {
		g.cancel() // withdraws the frames that nobody waits for
	}
}
