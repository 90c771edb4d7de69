package servicetest

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/wait"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
)

// Follower is a subscriber that records its events and resumes from its last position
// whenever a call ends. It is safe for concurrent use.
type Follower struct {
	recorder *Recorder
	cfg      FollowerConfig
	name     string
	stream   backlog.StreamName
	started  Tick
	// finishing suspends ReconnectEvery. On a busy machine, calls that short may never catch up.
	finishing atomic.Bool

	mu       sync.Mutex // guards the fields below
	events   []Event
	complete bool
	changed  chan struct{} // closed and replaced at every event
	// position is where the follower resumes; nil before the first Subscribed event.
	position *backlog.Position
	// resumeToken is the last non-empty token received.
	resumeToken string
	// responses counts the responses received.
	responses int
	// stalls counts the active Stall calls.
	stalls int
}

// FollowerConfig configures a Follower. Only Client is required.
type FollowerConfig struct {
	// Start selects where the first call begins; only the request's Start field is used.
	// The default is the oldest frame.
	Start *fanfarev1.SubscribeRequest
	// Client returns the client for the next call.
	Client func() fanfarev1.FanfareServiceClient
	// ReconnectEvery, if positive, is the mean time after which the follower cancels its
	// call and resumes, until [Follower.AwaitFinalPosition] is called.
	ReconnectEvery time.Duration
	// ReadDelay is a delay after each response, to simulate a slow reader.
	ReadDelay time.Duration
	// ReconnectDelay is an extra delay between calls.
	ReconnectDelay time.Duration
	// ResubscribeAfterClose is how long the follower waits after the stream is closed
	// before it subscribes again from its last position. If zero, the follower stops.
	ResubscribeAfterClose time.Duration
	// UseResumeToken makes the follower resume with resume_token instead of a position. It can
	// then continue after a close without a Gap.
	UseResumeToken bool
}

// NewFollower returns a Follower and registers it with the recorder. Call [Follower.Run]
// to start the follower.
func (r *Recorder) NewFollower(name string, stream backlog.StreamName, cfg FollowerConfig) *Follower {
	f := &Follower{recorder: r, cfg: cfg, name: name, stream: stream, started: r.nextTick(), changed: make(chan struct{})}
	r.mu.Lock()
	defer r.mu.Unlock()
	r.followers = append(r.followers, f)
	return f
}

// Run follows the stream and returns the first non-retryable error. It returns nil when
// ctx is done or, unless ResubscribeAfterClose is set, when the stream is closed.
func (f *Follower) Run(ctx context.Context) error {
	for ctx.Err() == nil {
		err := f.subscribeOnce(ctx)
		switch status.Code(err) {
		case codes.OK:
			if f.cfg.ResubscribeAfterClose == 0 {
				return nil
			}
			wait.Sleep(ctx, f.cfg.ResubscribeAfterClose)
		case codes.Unavailable, codes.ResourceExhausted, codes.Canceled, codes.DeadlineExceeded:
		default:
			if ctx.Err() == nil {
				return fmt.Errorf("follower %s: %w", f.name, err)
			}
		}
		wait.Sleep(ctx, f.cfg.ReconnectDelay+5*time.Millisecond+rand.N(20*time.Millisecond))
	}
	return nil
}

// subscribeOnce runs one Subscribe call from the last position.
func (f *Follower) subscribeOnce(ctx context.Context) error {
	if f.cfg.ReconnectEvery > 0 && !f.finishing.Load() {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, rand.N(2*f.cfg.ReconnectEvery))
		defer cancel()
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	request := f.nextRequest()
	stream, err := f.cfg.Client().Subscribe(ctx, request)
	if err != nil {
		return err
	}
	for {
		response, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			f.record(Event{Kind: EventEnd, HasKnownCause: true, EndReason: codes.OK.String()}, nil)
			return nil
		}
		if err != nil {
			f.record(Event{Kind: EventEnd, HasKnownCause: hasKnownCause(ctx, err), EndReason: endReason(ctx, err), Error: err.Error()}, nil)
			return err
		}
		f.trackResponse(response)
		f.recordResponse(request, response)
		if f.cfg.ReadDelay > 0 {
			wait.Sleep(ctx, f.cfg.ReadDelay)
		}
		_ = f.await(ctx, "end of stall", func() bool { return f.stalls == 0 }) // if ctx ends, the next Recv fails
	}
}

func endReason(ctx context.Context, err error) string {
	if ctx.Err() != nil {
		return "client canceled"
	}
	return cmp.Or(reasonOf(err), status.Code(err).String())
}

// hasKnownCause reports whether a call ended with a cancellation, a broken connection or
// a status that carries a Fanfare error reason.
func hasKnownCause(ctx context.Context, err error) bool {
	if ctx.Err() != nil {
		return true
	}
	switch status.Code(err) {
	// The server may return DeadlineExceeded slightly before ctx itself expires.
	case codes.Unavailable, codes.Canceled, codes.DeadlineExceeded:
		return true
	}
	return reasonOf(err) != ""
}

func (f *Follower) nextRequest() *fanfarev1.SubscribeRequest {
	request := &fanfarev1.SubscribeRequest{Channel: f.stream.Channel, Scope: f.stream.Scope}
	f.mu.Lock()
	defer f.mu.Unlock()
	switch p := f.position; {
	case f.cfg.UseResumeToken && f.resumeToken != "":
		request.Start = &fanfarev1.SubscribeRequest_ResumeToken{ResumeToken: f.resumeToken}
	case !f.cfg.UseResumeToken && p != nil:
		request.Start = &fanfarev1.SubscribeRequest_After{After: &fanfarev1.Position{Epoch: p.Epoch, Sequence: p.Sequence}}
	default:
		request.Start = f.cfg.Start.GetStart()
	}
	return request
}

func (f *Follower) recordResponse(request *fanfarev1.SubscribeRequest, response *fanfarev1.SubscribeResponse) {
	for _, frame := range response.GetFrames() {
		if frame.GetEphemeral() {
			f.record(Event{Kind: EventEphemeral, Content: ContentOfReceived(frame)}, frame.GetPosition())
			continue
		}
		f.record(Event{Kind: EventFrame, Content: ContentOfReceived(frame)}, frame.GetPosition())
	}
	switch n := response.GetNotice().(type) {
	case *fanfarev1.SubscribeResponse_Subscribed:
		e := startEvent(request)
		e.Kind, e.Resumed, e.Sealed = EventSubscribed, n.Subscribed.GetResumed(), n.Subscribed.GetSealed()
		f.record(e, n.Subscribed.GetResumeAfter())
	case *fanfarev1.SubscribeResponse_Gap:
		f.record(Event{Kind: EventGap, Reason: n.Gap.GetReason()}, n.Gap.GetResumeAfter())
	case *fanfarev1.SubscribeResponse_CaughtUp:
		f.record(Event{Kind: EventCaughtUp}, n.CaughtUp.GetPosition())
	case *fanfarev1.SubscribeResponse_Closed:
		f.record(Event{Kind: EventClosed, Sealed: n.Closed.GetSealed()}, n.Closed.GetLast())
	}
}

func startEvent(request *fanfarev1.SubscribeRequest) Event {
	switch start := request.GetStart().(type) {
	case *fanfarev1.SubscribeRequest_After:
		return Event{Start: StartAfter, Requested: positionOf(start.After)}
	case *fanfarev1.SubscribeRequest_ResumeToken:
		requested, _ := backlog.ParsePosition(start.ResumeToken) // the server has accepted it
		return Event{Start: StartAfter, Requested: requested}
	case *fanfarev1.SubscribeRequest_Live:
		return Event{Start: StartLive}
	case *fanfarev1.SubscribeRequest_Last:
		return Event{Start: StartLast}
	default:
		return Event{Start: StartOldest}
	}
}

func positionOf(p *fanfarev1.Position) backlog.Position {
	return backlog.Position{Epoch: p.GetEpoch(), Sequence: p.GetSequence()}
}

// record appends an event and, if position is not nil, advances the follower to it.
func (f *Follower) record(e Event, position *fanfarev1.Position) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if position != nil {
		e.Position = positionOf(position)
		f.position = &e.Position
	}
	e.Tick, e.At = f.recorder.nextTick(), f.recorder.Elapsed()
	f.events = append(f.events, e)
	f.notifyLocked()
}

func (f *Follower) notifyLocked() {
	close(f.changed)
	f.changed = make(chan struct{})
}

func (f *Follower) trackResponse(response *fanfarev1.SubscribeResponse) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.responses++
	f.resumeToken = cmp.Or(response.GetResumeToken(), f.resumeToken)
}

// Stall makes the follower stop reading after its next response, until resume is called.
func (f *Follower) Stall() (resume func()) {
	f.addStall(1)
	return sync.OnceFunc(func() { f.addStall(-1) })
}

func (f *Follower) addStall(n int) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.stalls += n
	f.notifyLocked()
}

// Name returns the follower's name in the recorded history.
func (f *Follower) Name() string { return f.name }

// Stream returns the followed stream.
func (f *Follower) Stream() backlog.StreamName { return f.stream }

// Position returns the resume position, or false before the first Subscribed event.
func (f *Follower) Position() (backlog.Position, bool) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.position == nil {
		return backlog.Position{}, false
	}
	return *f.position, true
}

// AwaitSubscribed waits for the first Subscribed event.
func (f *Follower) AwaitSubscribed(ctx context.Context) error {
	return f.await(ctx, "Subscribed", func() bool { return f.position != nil })
}

// AwaitFinalPosition waits for the stream's final frame and sets [Subscriber.Complete].
// That flag makes [Check] report any frame that this follower missed.
func (f *Follower) AwaitFinalPosition(ctx context.Context, last backlog.Position) error {
	f.finishing.Store(true)
	err := f.Await(ctx, last.String(), func(e Event) bool { return e.Position.Epoch == last.Epoch && e.Position.Sequence >= last.Sequence })
	f.markCompleteIf(err == nil)
	return err
}

func (f *Follower) markCompleteIf(done bool) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.complete = f.complete || done
}

// AwaitFinalFrame is like AwaitFinalPosition but matches by content.
func (f *Follower) AwaitFinalFrame(ctx context.Context, c Content) error {
	err := f.AwaitFrame(ctx, c)
	f.markCompleteIf(err == nil)
	return err
}

// AwaitClosed waits for a Closed event and sets [Subscriber.Complete].
func (f *Follower) AwaitClosed(ctx context.Context) error {
	err := f.Await(ctx, "Closed", func(e Event) bool { return e.Kind == EventClosed })
	f.markCompleteIf(err == nil)
	return err
}

// AwaitFrame waits for a durable frame.
func (f *Follower) AwaitFrame(ctx context.Context, c Content) error {
	return f.Await(ctx, "a durable frame", func(e Event) bool { return e.Kind == EventFrame && e.Content == c })
}

// awaitFrom waits for a matching event at or after the given index.
func (f *Follower) awaitFrom(ctx context.Context, index int, description string, match func(Event) bool) error {
	return f.await(ctx, description, func() bool {
		found := slices.ContainsFunc(f.events[index:], match)
		index = len(f.events)
		return found
	})
}

// Await waits until the follower has recorded a matching event, past events included.
func (f *Follower) Await(ctx context.Context, description string, match func(Event) bool) error {
	return f.awaitFrom(ctx, 0, description, match)
}

// Expect returns a function that waits for a matching event recorded after this call.
func (f *Follower) Expect(description string, match func(Event) bool) (await func(ctx context.Context) error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	from := len(f.events)
	return func(ctx context.Context) error { return f.awaitFrom(ctx, from, description, match) }
}

// await waits for a condition that is evaluated with mu held.
func (f *Follower) await(ctx context.Context, description string, condition func() bool) error {
	for {
		f.mu.Lock()
		done, changed, events, position := condition(), f.changed, len(f.events), f.position
		f.mu.Unlock()
		if done {
			return nil
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return fmt.Errorf("follower %s on %s: wait for %s (%d events, position %v): %w", f.name, f.stream, description, events, position, ctx.Err())
		}
	}
}

func (f *Follower) history() Subscriber {
	f.mu.Lock()
	defer f.mu.Unlock()
	return Subscriber{Name: f.name, Stream: f.stream, Events: f.events, Started: f.started, Complete: f.complete, Slow: f.cfg.ReadDelay > 0}
}
