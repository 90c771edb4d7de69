package sse_test

import (
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/grpc/test/bufconn"

	"github.com/fanfare-io/fanfare/clientlib"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/servicetest/clienttest"
)

// upstream is a fake server that can simulate failovers, lost commits and lag. It has only
// one stream, and ignores the stream name in requests.
type upstream struct {
	fanfarev1.UnimplementedFanfareServiceServer

	mu sync.Mutex // guards the fields below
	// firstEpoch is the epoch in which the stream was opened, or zero if it does not exist.
	firstEpoch uint64
	// previousEpoch is the firstEpoch before the stream was last reopened, or zero.
	previousEpoch uint64
	// epoch is the epoch of the next frame.
	epoch  uint64
	frames []*fanfarev1.Frame
	// trimmedThrough is the highest sequence number that counts as trimmed.
	trimmedThrough             uint64
	stored, closed, everClosed bool
	sealed                     bool
	ephemeralCount             int
	hasEphemeral, listenerDown bool
	calls                      map[*upstreamCall]bool
	// shouldHold, if not nil, selects the Subscribe requests to delay.
	shouldHold func(*fanfarev1.SubscribeRequest) bool
	// shouldRefuse, if not nil, selects the Subscribe requests to fail with a retryable error.
	shouldRefuse func(*fanfarev1.SubscribeRequest) bool
	// held counts the requests that are being delayed.
	held int
	// holdChanged is closed and replaced whenever shouldHold changes.
	holdChanged chan struct{}
	// lastEpoch is the most recently allocated epoch.
	lastEpoch uint64
	// replayFault, if not nil, is applied to the next call that replays several frames. It receives
	// the index of the second frame in c.pending.
	replayFault func(c *upstreamCall, second int)
	// shouldPause, if not nil, selects the Subscribe requests whose responses start paused.
	shouldPause func(*fanfarev1.SubscribeRequest) bool
	// history has an element for the position of each durable frame, including lost ones, and for
	// each close, whose key is "closed " and the last position.
	history map[string]upstreamEvent
	// afterRemoval is the position that follows the most recently removed epoch, if any.
	afterRemoval string
}

// upstreamEvent describes what precedes a durable frame or a close.
type upstreamEvent struct {
	// after lists the positions that the event directly follows.
	after []string
	// ephemeralCount is the number of earlier ephemeral frames.
	ephemeralCount int
}

// upstreamCall is one Subscribe RPC.
type upstreamCall struct {
	pending []*fanfarev1.SubscribeResponse
	wakeup  chan struct{}
	// Once done is true, the RPC sends its pending responses and returns err.
	done bool
	err  error
	// paused suspends the sending of pending responses.
	paused bool
}

func (c *upstreamCall) enqueue(r *fanfarev1.SubscribeResponse) {
	c.pending = append(c.pending, r)
	c.signal()
}

func (c *upstreamCall) finish(err error) {
	c.done, c.err = true, err
	c.signal()
}

func (c *upstreamCall) signal() {
	select {
	case c.wakeup <- struct{}{}:
	default:
	}
}

// startUpstream runs a fake server until the test ends. It returns the server and a client
// that is connected to it in memory.
func startUpstream(t testing.TB) (*upstream, *clientlib.Client) {
	u := &upstream{calls: map[*upstreamCall]bool{}, holdChanged: make(chan struct{}), history: map[string]upstreamEvent{}}
	listener := bufconn.Listen(256 << 10)
	server := grpc.NewServer()
	fanfarev1.RegisterFanfareServiceServer(server, u)
	go func() { _ = server.Serve(listener) }()
	t.Cleanup(server.Stop)
	conn := clienttest.Connect(t, []string{"fake"}, clienttest.InMemory(listener)...)
	return u, clienttest.FromConn(t, conn, clientlib.WithBackoff(time.Millisecond, 5*time.Millisecond))
}

// holdSubscribes(true) blocks all new Subscribe requests until holdSubscribes(false) is
// called.
func (u *upstream) holdSubscribes(hold bool) {
	u.holdSubscribesMatching(func(*fanfarev1.SubscribeRequest) bool { return hold })
}

func (u *upstream) holdSubscribesMatching(shouldHold func(*fanfarev1.SubscribeRequest) bool) {
	u.mu.Lock()
	defer u.mu.Unlock()
	u.shouldHold = shouldHold
	close(u.holdChanged)
	u.holdChanged = make(chan struct{})
}

func (u *upstream) refuseSubscribesMatching(shouldRefuse func(*fanfarev1.SubscribeRequest) bool) {
	u.locked(func() { u.shouldRefuse = shouldRefuse })
}

func (u *upstream) Subscribe(r *fanfarev1.SubscribeRequest, s fanfarev1.FanfareService_SubscribeServer) error {
	u.mu.Lock()
	for u.shouldHold != nil && u.shouldHold(r) {
		holdChanged := u.holdChanged
		u.held++
		u.mu.Unlock()
		select {
		case <-holdChanged:
		case <-s.Context().Done():
		}
		u.mu.Lock()
		u.held--
		if err := s.Context().Err(); err != nil {
			u.mu.Unlock()
			return err
		}
	}
	if u.listenerDown || u.shouldRefuse != nil && u.shouldRefuse(r) {
		u.mu.Unlock()
		return status.Error(codes.Unavailable, "not listening")
	}
	c := &upstreamCall{wakeup: make(chan struct{}, 1), paused: u.shouldPause != nil && u.shouldPause(r)}
	u.calls[c] = true
	u.startCallLocked(c, r)
	u.applyReplayFaultLocked(c)
	u.mu.Unlock()
	defer func() {
		u.mu.Lock()
		defer u.mu.Unlock()
		delete(u.calls, c)
	}()
	for {
		u.mu.Lock()
		pending, done, finalErr := c.pending, c.done, c.err
		if c.paused {
			pending, done = nil, false
		} else {
			c.pending = nil
		}
		u.mu.Unlock()
		for _, response := range pending {
			if err := s.Send(response); err != nil {
				return err
			}
		}
		if done {
			return finalErr
		}
		select {
		case <-c.wakeup:
		case <-s.Context().Done():
			return s.Context().Err()
		}
	}
}

// setDeliveryPaused pauses or resumes delivery on existing RPCs. New RPCs are unaffected.
func (u *upstream) setDeliveryPaused(paused bool) {
	u.mu.Lock()
	defer u.mu.Unlock()
	for c := range u.calls {
		c.paused = paused
		c.signal()
	}
}

func (u *upstream) positionAt(sequence uint64) *fanfarev1.Position {
	switch {
	case u.firstEpoch == 0, !u.stored && !u.everClosed:
		return &fanfarev1.Position{}
	case sequence == 0:
		return &fanfarev1.Position{Epoch: u.firstEpoch}
	default:
		return u.frames[sequence-1].GetPosition()
	}
}

func (u *upstream) head() uint64 { return uint64(len(u.frames)) }

// startCallLocked queues the first responses of a new RPC: the Subscribed notice, a Gap if
// needed, the replayed frames and CaughtUp.
func (u *upstream) startCallLocked(c *upstreamCall, r *fanfarev1.SubscribeRequest) {
	head := u.positionAt(u.head())
	subscribed := &fanfarev1.Subscribed{Head: head, Oldest: u.trimmedThrough + 1, Ephemeral: u.hasEphemeral, Closed: u.closed, Sealed: u.sealed}
	var gap *fanfarev1.Gap
	afterSequence, awaitsReopen := u.trimmedThrough, u.closed
	switch start := r.GetStart().(type) {
	case *fanfarev1.SubscribeRequest_Live:
		afterSequence = u.head()
	case *fanfarev1.SubscribeRequest_Last:
		afterSequence = max(u.trimmedThrough, u.head()-min(u.head(), start.Last))
	case *fanfarev1.SubscribeRequest_After:
		var reason fanfarev1.GapReason
		p := start.After
		switch {
		case p.GetEpoch() == 0 && p.GetSequence() == 0 && !u.everClosed && u.trimmedThrough == 0:
			afterSequence, awaitsReopen = 0, false
		case u.closed && positionText(p) == reopenToken(u.firstEpoch):
		case positionText(p) == reopenToken(u.previousEpoch) && u.trimmedThrough == 0:
			afterSequence, awaitsReopen = 0, false
		case u.firstEpoch != 0 && p.GetSequence() > u.head():
			reason = fanfarev1.GapReason_GAP_REASON_AHEAD
		case u.firstEpoch == 0 || u.positionAt(p.GetSequence()).GetEpoch() != p.GetEpoch():
			reason = fanfarev1.GapReason_GAP_REASON_EPOCH_CHANGED
		case p.GetSequence() < u.trimmedThrough:
			reason = fanfarev1.GapReason_GAP_REASON_TRIMMED
		default:
			afterSequence, awaitsReopen = p.GetSequence(), false
		}
		subscribed.Resumed = reason == 0
		if reason != 0 {
			gap = &fanfarev1.Gap{Reason: reason, Requested: p, Head: head}
		}
	}
	after := u.positionAt(afterSequence)
	token := positionText(after)
	if awaitsReopen {
		after, token, subscribed.Oldest = &fanfarev1.Position{}, reopenToken(u.firstEpoch), u.head()+1
	}
	subscribed.ResumeAfter = after
	response := &fanfarev1.SubscribeResponse{Notice: &fanfarev1.SubscribeResponse_Subscribed{Subscribed: subscribed}, ResumeToken: token}
	c.enqueue(response)
	if gap != nil {
		subscribed.ResumeAfter, response.ResumeToken = gap.GetRequested(), positionText(gap.GetRequested())
		gap.ResumeAfter, gap.Oldest = after, subscribed.GetOldest()
		c.enqueue(&fanfarev1.SubscribeResponse{Notice: &fanfarev1.SubscribeResponse_Gap{Gap: gap}, ResumeToken: token})
	}
	if !awaitsReopen {
		for _, f := range u.frames[afterSequence:] {
			c.enqueue(&fanfarev1.SubscribeResponse{Frames: []*fanfarev1.Frame{f}})
		}
		after = head
	}
	c.enqueue(&fanfarev1.SubscribeResponse{Notice: &fanfarev1.SubscribeResponse_CaughtUp{CaughtUp: &fanfarev1.CaughtUp{Position: after}}})
	if u.sealed || u.closed && !awaitsReopen {
		c.enqueue(closedResponse(head, u.sealed))
		c.finish(nil)
	}
}

func (u *upstream) applyReplayFaultLocked(c *upstreamCall) {
	i := slices.IndexFunc(c.pending, func(r *fanfarev1.SubscribeResponse) bool { return len(r.GetFrames()) > 0 })
	if u.replayFault != nil && i >= 0 && len(c.pending[i+1].GetFrames()) > 0 {
		u.replayFault(c, i+1)
		u.replayFault = nil
	}
}

// trimNextReplay makes a replay lose its second frame to retention.
func (u *upstream) trimNextReplay() {
	u.locked(func() {
		u.replayFault = func(c *upstreamCall, i int) {
			first, second := c.pending[i-1].GetFrames()[0].GetPosition(), c.pending[i].GetFrames()[0].GetPosition()
			u.trimmedThrough = second.GetSequence()
			c.pending[i] = &fanfarev1.SubscribeResponse{Notice: &fanfarev1.SubscribeResponse_Gap{Gap: &fanfarev1.Gap{
				Reason: fanfarev1.GapReason_GAP_REASON_TRIMMED, Requested: first, Oldest: u.trimmedThrough + 1, Head: u.positionAt(u.head()), ResumeAfter: second,
			}}}
		}
	})
}

// interruptNextReplay makes a replay fail after its first frame.
func (u *upstream) interruptNextReplay() {
	u.locked(func() {
		u.replayFault = func(c *upstreamCall, i int) {
			c.pending = c.pending[:i]
			c.finish(status.Error(codes.Unavailable, "injected error"))
		}
	})
}

func (u *upstream) locked(fn func()) {
	u.mu.Lock()
	defer u.mu.Unlock()
	fn()
}

// canResume reports whether a subscription after p would start without a Gap.
func (u *upstream) canResume(p clientlib.Position) bool {
	u.mu.Lock()
	defer u.mu.Unlock()
	if p.IsZero() && u.afterRemoval != "" {
		return false // the removed epoch may follow p
	}
	var c upstreamCall
	u.startCallLocked(&c, &fanfarev1.SubscribeRequest{Start: &fanfarev1.SubscribeRequest_After{After: &fanfarev1.Position{Epoch: p.Epoch, Sequence: p.Sequence}}})
	return c.pending[0].GetSubscribed().GetResumed()
}

// recordLocked adds an event that follows the head to the history.
func (u *upstream) recordLocked(key string) {
	after := []string{positionText(u.positionAt(u.head()))}
	if u.head() == 0 {
		beforeOpen := "0-0"
		if u.previousEpoch != 0 {
			beforeOpen = reopenToken(u.previousEpoch)
		}
		after = []string{fmt.Sprint(u.firstEpoch, "-0"), beforeOpen}
		if u.previousEpoch == 0 && u.afterRemoval != "" {
			after = append(after, u.afterRemoval)
		}
	}
	u.history[key] = upstreamEvent{after, u.ephemeralCount}
}

func (u *upstream) event(key string) upstreamEvent {
	u.mu.Lock()
	defer u.mu.Unlock()
	return u.history[key]
}

// reopenToken returns the position that follows the close of an epoch.
func reopenToken(firstEpoch uint64) string { return fmt.Sprint(1000+firstEpoch, "-0") }

func closedResponse(last *fanfarev1.Position, sealed bool) *fanfarev1.SubscribeResponse {
	return &fanfarev1.SubscribeResponse{Notice: &fanfarev1.SubscribeResponse_Closed{Closed: &fanfarev1.Closed{Last: last, Sealed: sealed}}}
}

func (u *upstream) broadcastLocked(r *fanfarev1.SubscribeResponse) {
	for c := range u.calls {
		if !c.done {
			c.enqueue(r)
		}
	}
}

// reopenLocked starts a new epoch if the stream is closed or does not exist.
func (u *upstream) reopenLocked() {
	if u.firstEpoch == 0 || u.closed {
		u.lastEpoch++
		u.previousEpoch = u.firstEpoch
		u.firstEpoch, u.epoch, u.frames, u.trimmedThrough, u.closed = u.lastEpoch, u.lastEpoch, nil, 0, false
	}
}

// publish publishes n durable frames whose payloads are their positions.
func (u *upstream) publish(n int) { u.publishPadded(n, 0) }

// publishPadded is like publish, but appends the given number of "x" bytes to each
// payload.
func (u *upstream) publishPadded(n, padding int) {
	u.publishWithSuffix(n, strings.Repeat("x", padding))
}

func (u *upstream) publishWithSuffix(n int, suffix string) {
	u.mu.Lock()
	defer u.mu.Unlock()
	for range n {
		u.reopenLocked()
		p := &fanfarev1.Position{Epoch: u.epoch, Sequence: u.head() + 1}
		f := &fanfarev1.Frame{Position: p, Payload: []byte(positionText(p) + suffix)}
		u.recordLocked(positionText(p))
		u.frames, u.stored = append(u.frames, f), true
		u.broadcastLocked(&fanfarev1.SubscribeResponse{Frames: []*fanfarev1.Frame{f}})
	}
}

// publishEphemeral publishes an ephemeral frame with the payload "N after HEAD", where N
// counts the ephemeral frames and HEAD is the newest position in the stream.
func (u *upstream) publishEphemeral() {
	u.mu.Lock()
	defer u.mu.Unlock()
	u.reopenLocked()
	u.ephemeralCount++
	u.hasEphemeral = true
	f := &fanfarev1.Frame{Ephemeral: true, Payload: fmt.Appendf(nil, "%d after %s", u.ephemeralCount, positionText(u.positionAt(u.head())))}
	u.broadcastLocked(&fanfarev1.SubscribeResponse{Frames: []*fanfarev1.Frame{f}})
}

func (u *upstream) numEphemeralFrames() int {
	u.mu.Lock()
	defer u.mu.Unlock()
	return u.ephemeralCount
}

func (u *upstream) closeStream() { u.endStream(false) }

// endStream closes or seals the stream. The caller must not publish to a sealed stream.
func (u *upstream) endStream(seal bool) {
	u.mu.Lock()
	defer u.mu.Unlock()
	if u.firstEpoch == 0 || u.closed {
		return
	}
	u.closed, u.sealed, u.everClosed = !seal, seal, true
	u.recordLocked("closed " + positionText(u.positionAt(u.head())))
	for c := range u.calls {
		if c.done {
			continue // an interrupted call has missed frames
		}
		c.enqueue(closedResponse(u.positionAt(u.head()), seal))
		c.finish(nil)
	}
}

// expire removes a closed stream, as retention does. Waiting subscribers get no notice.
func (u *upstream) expire() {
	u.mu.Lock()
	defer u.mu.Unlock()
	if u.closed {
		u.afterRemoval = reopenToken(u.firstEpoch)
		u.firstEpoch, u.previousEpoch, u.frames, u.trimmedThrough = 0, 0, nil, 0
		u.stored, u.closed, u.everClosed, u.hasEphemeral = false, false, false, false
	}
}

// trim drops all frames but the newest n.
func (u *upstream) trim(n uint64) {
	u.mu.Lock()
	defer u.mu.Unlock()
	u.trimmedThrough = max(u.trimmedThrough, u.head()-min(u.head(), n))
}

// simulateDatabaseRestart changes the epoch of later frames, as a database restart does.
func (u *upstream) simulateDatabaseRestart() {
	u.mu.Lock()
	defer u.mu.Unlock()
	u.lastEpoch++
	u.epoch = u.lastEpoch
}

// loseCommits discards the newest n frames, as a failover can, and sends a Gap.
func (u *upstream) loseCommits(n int) {
	u.mu.Lock()
	defer u.mu.Unlock()
	if u.firstEpoch == 0 || u.closed || u.sealed || len(u.frames) < n || u.head()-uint64(n) < u.trimmedThrough {
		return
	}
	requested := u.positionAt(u.head())
	u.frames = u.frames[:len(u.frames)-n]
	u.lastEpoch++
	u.epoch = u.lastEpoch
	if len(u.frames) == 0 {
		// The start of the stream gets a new position. A lagging relay can still deliver the lost
		// frames after it, and then the Gap, as it can after any other position that has survived.
		for key, e := range u.history {
			if slices.Contains(e.after, fmt.Sprint(u.firstEpoch, "-0")) {
				e.after = append(e.after, fmt.Sprint(u.epoch, "-0"))
				u.history[key] = e
			}
		}
		u.firstEpoch = u.epoch
	}
	after := u.positionAt(u.head())
	u.broadcastLocked(&fanfarev1.SubscribeResponse{Notice: &fanfarev1.SubscribeResponse_Gap{Gap: &fanfarev1.Gap{
		Reason: fanfarev1.GapReason_GAP_REASON_AHEAD, Requested: requested, Oldest: u.trimmedThrough + 1, Head: after, ResumeAfter: after,
	}}})
	u.broadcastLocked(&fanfarev1.SubscribeResponse{Notice: &fanfarev1.SubscribeResponse_CaughtUp{CaughtUp: &fanfarev1.CaughtUp{Position: after}}})
}

// interrupt ends all calls.
func (u *upstream) interrupt() {
	u.mu.Lock()
	defer u.mu.Unlock()
	for c := range u.calls {
		c.finish(status.Error(codes.Unavailable, "injected error"))
	}
}

// setListening simulates the database listener disconnecting or reconnecting.
func (u *upstream) setListening(listening bool) {
	u.mu.Lock()
	defer u.mu.Unlock()
	if u.listenerDown == !listening {
		return
	}
	u.listenerDown = !listening
	if listening && u.hasEphemeral {
		for c := range u.calls {
			if p := u.positionAt(u.head()); !c.done {
				c.enqueue(&fanfarev1.SubscribeResponse{Notice: &fanfarev1.SubscribeResponse_Gap{Gap: &fanfarev1.Gap{
					Reason: fanfarev1.GapReason_GAP_REASON_EPHEMERAL_MAYBE_MISSED, Requested: p, Head: p, ResumeAfter: p,
				}}})
			}
		}
	}
	u.broadcastLocked(&fanfarev1.SubscribeResponse{Notice: &fanfarev1.SubscribeResponse_Status{Status: &fanfarev1.Status{Listening: listening}}})
}

// refuse ends all calls with a permanent error.
func (u *upstream) refuse() {
	u.mu.Lock()
	defer u.mu.Unlock()
	for c := range u.calls {
		c.finish(status.Error(codes.FailedPrecondition, "injected error"))
	}
}
