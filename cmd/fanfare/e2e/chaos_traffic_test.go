//go:build e2e

package e2e

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/clientlib"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/clienttest"
)

// Number of streams in each channel of the chaos test.
const (
	chatStreams      = 4 // durable frames; even-numbered streams also get ephemeral ones
	presenceStreams  = 2 // ephemeral frames
	closingStreams   = 2 // closed and reopened by fault injection
	shrinkingStreams = 2 // backlog reduced by fault injection
	lockedStreams    = 2 // locked by fault injection; has dedicated publishers, so that the other publishers never block
	bulkStreams      = 1 // large frames that overflow the server's in-memory buffer and force paged reads
)

func chaosStream(channel string, i int) backlog.StreamName {
	return backlog.StreamName{Channel: channel, Scope: fmt.Sprint(i)}
}

func chaosStreams() (streams []backlog.StreamName) {
	add := func(channel string, n int) {
		for i := range n {
			streams = append(streams, chaosStream(channel, i))
		}
	}
	add("chat", chatStreams)
	add("presence", presenceStreams)
	add("closing", closingStreams)
	add("shrinking", shrinkingStreams)
	add("locked", lockedStreams)
	add("bulk", bulkStreams)
	return streams
}

// mayHaveGaps reports whether fault injection is expected to discard durable frames of s.
func mayHaveGaps(s backlog.StreamName) bool {
	return s.Channel == "closing" || s.Channel == "shrinking" || s.Channel == lifecycleChannel
}

// unaryPayloadPrefix starts the payload of every frame from a unary publisher. The
// dropCommitResponse fault looks for it in database traffic to find a publish.
const unaryPayloadPrefix = "unary "

// chaosFollower is a test subscriber that reconnects automatically and records the events
// it receives.
type chaosFollower struct {
	*servicetest.Follower
	kind   string
	steady bool // reads promptly and never disconnects by itself
}

// startTraffic starts subscribers and publishers of all kinds.
func (c *chaosRun) startTraffic() {
	for i, s := range chaosStreams() {
		c.startFollower("steady", s, servicetest.FollowerConfig{})
		c.startFollower("reconnecting", s, servicetest.FollowerConfig{ReconnectEvery: 700 * time.Millisecond})
		switch {
		case s.Channel == "chat" && i%2 == 0:
			c.startFollower("live", s, servicetest.FollowerConfig{Start: &fanfarev1.SubscribeRequest{Start: &fanfarev1.SubscribeRequest_Live{Live: true}}})
		case s.Channel == "chat":
			c.startFollower("slow", s, servicetest.FollowerConfig{ReadDelay: 50 * time.Millisecond})
		case s.Channel == "presence":
			c.startFollower("last", s, servicetest.FollowerConfig{Start: &fanfarev1.SubscribeRequest{Start: &fanfarev1.SubscribeRequest_Last{Last: 3}}})
		case s.Channel == "closing":
			c.startFollower("token", s, servicetest.FollowerConfig{UseResumeToken: true, ReconnectEvery: 2 * time.Second})
		case s.Channel == "shrinking":
			c.startFollower("intermittent", s, servicetest.FollowerConfig{ReconnectEvery: time.Second, ReconnectDelay: time.Second})
		}
	}
	for i := range 2 {
		c.startPublisher("unary", i, (*chaosPublisher).publishUnary)
		c.startPublisher("idempotent", i, (*chaosPublisher).publishIdempotent)
		c.startPublisher("sql", i, (*chaosPublisher).publishSQL)
		c.startPublisher("send", i, (*chaosPublisher).sendSQL)
		c.startPublisher("locked", i, (*chaosPublisher).publishToLockedStream)
	}
	c.startPublisher("burst", 0, (*chaosPublisher).publishStreaming)
	c.startPublisher("batch", 0, (*chaosPublisher).publishBatch)
	c.startPublisher("new-stream", 0, (*chaosPublisher).publishNewStream)
	c.startPublisher("finite", 0, (*chaosPublisher).publishFiniteStream)
	c.startPublisher("bulk", 0, (*chaosPublisher).publishBulk)
	c.startPublisher("reader", 0, (*chaosPublisher).readBulk)
}

func (c *chaosRun) startFollower(kind string, s backlog.StreamName, cfg servicetest.FollowerConfig) *chaosFollower {
	connIndex := len(c.followers) % connsPerReplica
	if cfg.Client == nil {
		cfg.Client = func() fanfarev1.FanfareServiceClient { return c.randomReplica().stubs[connIndex] }
	}
	if s.Channel == "closing" {
		cfg.ResubscribeAfterClose = 200 * time.Millisecond
	}
	f := &chaosFollower{
		Follower: c.recorder.NewFollower(fmt.Sprint(kind, " ", len(c.followers)), s, cfg),
		kind:     kind,
		steady:   kind == "steady" || kind == "live",
	}
	c.followers = append(c.followers, f)
	c.followerGroup.Go(func() error { return f.Run(c.followCtx) })
	return f
}

func (c *chaosRun) randomReplica() *chaosReplica { return c.replicas[c.random.IntN(len(c.replicas))] }

// followerToStall picks one of the steady followers, using the fault's random number.
func (c *chaosRun) followerToStall(fault chaosFault) *chaosFollower {
	var candidates []*chaosFollower
	for _, f := range c.followers {
		if f.steady {
			candidates = append(candidates, f)
		}
	}
	return candidates[fault.random%uint64(len(candidates))]
}

// followerOf returns the follower of s with the given kind.
func (c *chaosRun) followerOf(s backlog.StreamName, kind string) *chaosFollower {
	i := slices.IndexFunc(c.followers, func(f *chaosFollower) bool { return f.Stream() == s && f.kind == kind })
	return c.followers[i]
}

type chaosPublisher struct {
	servicetest.Publisher
	chaosRun *chaosRun
	rng      *rand.Rand
	sent     int
	conn     *pgx.Conn
}

func (c *chaosRun) newPublisher(name string, i int) *chaosPublisher {
	return &chaosPublisher{
		chaosRun: c,
		rng:      rand.New(rand.NewPCG(c.seed, c.random.Uint64())),
		Publisher: servicetest.Publisher{
			Name: fmt.Sprint(name, " ", i), Recorder: c.recorder, Timeout: 20 * time.Second,
			Client: func() fanfarev1.FanfareServiceClient { return c.randomReplica().stubs[i%connsPerReplica] },
		},
	}
}

// startPublisher starts a publisher that calls step repeatedly until traffic stops. It
// calls step at least once.
func (c *chaosRun) startPublisher(name string, i int, step func(p *chaosPublisher, ctx context.Context) error) {
	p := c.newPublisher(name, i)
	c.traffic.Go(func() error {
		defer p.disconnect()
		for first := true; first || c.trafficCtx.Err() == nil; first = false {
			if err := step(p, c.trafficCtx); err != nil && c.trafficCtx.Err() == nil {
				return fmt.Errorf("%s: %w", p.Name, err)
			}
			sleepContext(c.trafficCtx, p.randomDelay(c.maxPause))
		}
		return nil
	})
}

func (p *chaosPublisher) randomDelay(limit time.Duration) time.Duration {
	return time.Duration(p.rng.Int64N(int64(limit)))
}

// frame returns a unique frame for s. A few of the frames are too large to fit in a NOTIFY
// payload.
func (p *chaosPublisher) frame(s backlog.StreamName, ephemeral bool) *fanfarev1.FrameInput {
	p.sent++
	pad := p.rng.IntN(300)
	if p.rng.IntN(20) == 0 {
		pad = p.rng.IntN(20_000)
	}
	return &fanfarev1.FrameInput{
		Channel: s.Channel, Scope: s.Scope, Ephemeral: ephemeral,
		Payload: fmt.Appendf(nil, "%s/%d %s", p.Name, p.sent, strings.Repeat("x", pad)),
	}
}

// randomFrame returns a frame for any channel except "locked" and "bulk".
func (p *chaosPublisher) randomFrame() *fanfarev1.FrameInput {
	switch n := p.rng.IntN(10); {
	case n < 6:
		i := p.rng.IntN(chatStreams)
		return p.frame(chaosStream("chat", i), i%2 == 0 && p.rng.IntN(3) == 0)
	case n == 6:
		return p.frame(chaosStream("presence", p.rng.IntN(presenceStreams)), true)
	case n == 7:
		return p.frame(chaosStream("closing", p.rng.IntN(closingStreams)), p.rng.IntN(4) == 0)
	default:
		return p.frame(chaosStream("shrinking", p.rng.IntN(shrinkingStreams)), false)
	}
}

func (p *chaosPublisher) randomFrames(limit int) []*fanfarev1.FrameInput {
	frames := make([]*fanfarev1.FrameInput, 1+p.rng.IntN(limit))
	for i := range frames {
		frames[i] = p.randomFrame()
	}
	return frames
}

// ignoreTransient backs off and returns nil if an injected fault could have caused err.
// It returns other errors unchanged.
func (p *chaosPublisher) ignoreTransient(ctx context.Context, err error) error {
	if !servicetest.IsNilOrTransient(err) {
		return err
	}
	if err != nil {
		sleepContext(ctx, p.randomDelay(200*time.Millisecond))
	}
	return nil
}

func (p *chaosPublisher) publishUnary(ctx context.Context) error {
	_, err := p.Publish(ctx, p.randomFrame())
	return p.ignoreTransient(ctx, err)
}

func (p *chaosPublisher) publishIdempotent(ctx context.Context) error {
	f := p.randomFrame()
	if !f.Ephemeral {
		f.IdempotencyKey = fmt.Sprint(p.Name, "/", p.sent)
		_, err := p.PublishWithRetry(ctx, f)
		return err
	}
	_, err := p.Publish(ctx, f)
	return p.ignoreTransient(ctx, err)
}

func (p *chaosPublisher) publishStreaming(ctx context.Context) error {
	return p.ignoreTransient(ctx, p.PublishBurst(ctx, p.randomFrames(16)))
}

// startSharedPublisher starts several callers that share one Publisher of the Go client, which
// combines their frames and retries them on either replica.
func (c *chaosRun) startSharedPublisher() {
	shared := clienttest.FromConn(c.t, clienttest.Connect(c.t, c.clientAddresses())).NewPublisher(c.trafficCtx)
	for i := range 3 {
		c.startPublisher("shared", i, func(p *chaosPublisher, ctx context.Context) error { return p.publishShared(ctx, shared) })
	}
}

func (c *chaosRun) clientAddresses() (addresses []string) {
	for _, r := range c.replicas {
		addresses = append(addresses, r.clientProxy.Addr())
	}
	return addresses
}

// startGroupedPublishers starts bursts of concurrent Publish calls, which the Go client sends in
// shared RPCs. Some calls of each burst go to streams that may be locked, and some give up early.
func (c *chaosRun) startGroupedPublishers() {
	const burst = 48
	client, err := clientlib.Dial(strings.Join(c.clientAddresses(), ","), clientlib.WithBackoff(5*time.Millisecond, 100*time.Millisecond))
	require.NoError(c.t, err)
	c.t.Cleanup(func() { _ = client.Close() })
	var callers []*chaosPublisher
	for i := range burst {
		callers = append(callers, c.newPublisher("grouped", i))
	}
	c.startPublisher("grouped bursts", 0, func(_ *chaosPublisher, ctx context.Context) error {
		var calls errgroup.Group
		for _, p := range callers {
			calls.Go(func() error { return p.publishGrouped(ctx, client) })
		}
		sleepContext(ctx, time.Second)
		return calls.Wait()
	})
}

func (p *chaosPublisher) publishGrouped(ctx context.Context, client *clientlib.Client) error {
	ctx, cancel := context.WithTimeout(ctx, p.Timeout)
	defer cancel()
	s := chaosStream("chat", p.rng.IntN(chatStreams))
	switch p.rng.IntN(8) {
	case 0:
		s = chaosStream("locked", p.rng.IntN(lockedStreams))
	case 1: // not recorded, because it may fail at any time
		ctx, cancel := context.WithTimeout(ctx, p.randomDelay(10*time.Millisecond))
		defer cancel()
		_, _ = client.Publish(ctx, clientlib.FrameInput{Stream: clientlib.Stream{Channel: "hurried"}})
		return nil
	}
	f := p.frame(s, false)
	attempt := p.Recorder.BeginPublish(p.Name, f)
	published, err := client.Publish(ctx, clientlib.FrameInput{Stream: clientlib.Stream(s), Payload: f.GetPayload()})
	switch {
	case err == nil:
		attempt.Confirmed(backlog.Position(published.Position), false)
	case errors.Is(err, clientlib.ErrOutcomeUnknown):
	case ctx.Err() != nil:
		attempt.Rejected() // the validators check that the frame never appears
	default:
		return err
	}
	return nil
}

// publishShared queues a few durable frames and waits for their results. A frame that fails stays
// recorded with an unknown outcome.
func (p *chaosPublisher) publishShared(ctx context.Context, shared *clientlib.Publisher) error {
	attempts := map[*clientlib.Pending]*servicetest.Attempt{}
	for range 1 + p.rng.IntN(4) {
		s := chaosStream("chat", p.rng.IntN(chatStreams))
		f := p.frame(s, false)
		attempt := p.Recorder.BeginPublish(p.Name, f)
		pending, err := shared.Publish(ctx, clientlib.FrameInput{Stream: clientlib.Stream(s), Payload: f.GetPayload()})
		if err != nil {
			return err
		}
		attempts[pending] = attempt
	}
	for pending, attempt := range attempts {
		published, err := pending.Wait(ctx)
		switch {
		case err == nil:
			attempt.Confirmed(backlog.Position(published.Position), false)
		case !errors.Is(err, clientlib.ErrOutcomeUnknown) && !servicetest.IsNilOrTransient(err):
			return err
		}
	}
	return nil
}

func (p *chaosPublisher) publishBatch(ctx context.Context) error {
	return p.ignoreTransient(ctx, p.PublishBatch(ctx, p.randomFrames(6)))
}

func (p *chaosPublisher) publishToLockedStream(ctx context.Context) error {
	_, err := p.Publish(ctx, p.frame(chaosStream("locked", p.rng.IntN(lockedStreams)), false))
	return p.ignoreTransient(ctx, err)
}

// publishSQL publishes in an application transaction. It locks streams in sorted order,
// as applications should, and rolls back one time in five.
func (p *chaosPublisher) publishSQL(ctx context.Context) error {
	if !p.connect(ctx) {
		return nil
	}
	frames := p.randomFrames(4)
	slices.SortStableFunc(frames, func(a, b *fanfarev1.FrameInput) int {
		return strings.Compare(a.GetChannel()+a.GetScope(), b.GetChannel()+b.GetScope())
	})
	// Broken connections and deadlocks with batches are expected. PublishInTransaction
	// records the outcome for later validation.
	_ = p.PublishInTransaction(ctx, p.conn, frames, p.randomDelay(20*time.Millisecond), p.rng.IntN(5) > 0)
	return nil
}

// sendSQL calls fanfare.send on streams in any order, including locked ones. One
// transaction in five rolls back. One in ten stays open long enough for frames from later
// transactions to be published first.
func (p *chaosPublisher) sendSQL(ctx context.Context) error {
	if !p.connect(ctx) {
		return nil
	}
	frames := append(p.randomFrames(3), p.frame(chaosStream("locked", p.rng.IntN(lockedStreams)), false))
	frames = slices.DeleteFunc(frames, (*fanfarev1.FrameInput).GetEphemeral)
	// A second frame for the first stream exercises the order within a transaction.
	frames = append(frames, p.frame(backlog.StreamName{Channel: frames[0].GetChannel(), Scope: frames[0].GetScope()}, false))
	holdTime := p.randomDelay(100 * time.Millisecond)
	if p.rng.IntN(10) == 0 {
		holdTime += 700 * time.Millisecond
	}
	p.UseSend = true
	err := p.PublishInTransaction(ctx, p.conn, frames, holdTime, p.rng.IntN(5) > 0)
	// Injected faults may terminate the database session, which PostgreSQL reports with
	// severity FATAL. An ordinary SQL error from fanfare.send is a bug.
	var pgErr *pgconn.PgError
	if errors.As(err, &pgErr) && pgErr.Severity == "ERROR" {
		return err
	}
	return nil
}

// connect opens p.conn if necessary. It returns false while PostgreSQL is down.
func (p *chaosPublisher) connect(ctx context.Context) bool {
	var err error
	if p.conn == nil || p.conn.IsClosed() {
		p.conn, err = pgx.Connect(ctx, p.chaosRun.db.URL)
	}
	return err == nil
}

func (p *chaosPublisher) disconnect() {
	if p.conn != nil {
		ctx, cancel := context.WithTimeout(context.Background(), time.Second)
		defer cancel()
		_ = p.conn.Close(ctx)
	}
}

func (p *chaosPublisher) publishBulk(ctx context.Context) error {
	f := p.frame(chaosStream("bulk", 0), p.rng.IntN(4) == 0)
	if f.Ephemeral {
		_, err := p.Publish(ctx, f)
		return p.ignoreTransient(ctx, err)
	}
	f.Payload = append(f.Payload, make([]byte, 40_000+p.rng.IntN(160_000))...)
	f.IdempotencyKey = fmt.Sprint(p.sent)
	_, err := p.PublishWithRetry(ctx, f)
	sleepContext(ctx, p.randomDelay(300*time.Millisecond))
	return err
}

// readBulk subscribes to the bulk stream and reads until it has caught up. It replays more
// frames than the server keeps in memory.
func (p *chaosPublisher) readBulk(ctx context.Context) error {
	p.sent++
	start := &fanfarev1.SubscribeRequest{Start: &fanfarev1.SubscribeRequest_Last{Last: 50 + p.rng.Uint64N(50)}}
	err := p.withFollower(ctx, chaosStream("bulk", 0), start, func(f *servicetest.Follower) error {
		return f.Await(ctx, "the end of the replay", func(e servicetest.Event) bool { return e.Kind == servicetest.EventCaughtUp })
	})
	sleepContext(ctx, 2*time.Second+p.randomDelay(2*time.Second))
	return err
}

// withFollower runs fn while a temporary follower is subscribed to s.
func (p *chaosPublisher) withFollower(ctx context.Context, s backlog.StreamName, start *fanfarev1.SubscribeRequest, fn func(f *servicetest.Follower) error) error {
	f := p.Recorder.NewFollower(fmt.Sprint("follower of ", p.Name, ", ", p.sent), s, servicetest.FollowerConfig{Client: p.Client, Start: start})
	followCtx, cancel := context.WithCancel(ctx)
	done := make(chan error, 1)
	go func() { done <- f.Run(followCtx) }()
	err := fn(f)
	cancel()
	return errors.Join(err, <-done)
}

// publishNewStream checks that a subscriber to a stream that does not exist yet receives
// its first frames. The function keeps running after trafficCtx ends, because a follower
// that is canceled right after a publish would seem to have missed the frame.
func (p *chaosPublisher) publishNewStream(trafficCtx context.Context) error {
	p.chaosRun.noDataLoss.RLock()
	defer p.chaosRun.noDataLoss.RUnlock()
	ctx, cancel := context.WithTimeout(p.chaosRun.ctx, chaosTimeout)
	defer cancel()
	s := chaosStream("new", p.sent)
	err := p.withFollower(ctx, s, nil, func(f *servicetest.Follower) error {
		err := f.AwaitSubscribed(ctx)
		for range 3 {
			if err != nil {
				break
			}
			frame := p.frame(s, false)
			frame.IdempotencyKey = fmt.Sprint(p.sent)
			if _, err = p.PublishWithRetry(ctx, frame); err == nil {
				err = f.AwaitFinalFrame(ctx, servicetest.ContentOf(frame))
			}
		}
		return err
	})
	assert.NoError(p.chaosRun.t, err, s) // startPublisher ignores errors after the end of traffic
	sleepContext(trafficCtx, p.randomDelay(time.Second))
	return err
}

// publishFiniteStream writes and seals a new stream, with one follower reading it live
// and a second follower reading it afterward. The function keeps running after trafficCtx
// ends, so that a follower that misses the seal fails with a timeout instead of being
// canceled.
func (p *chaosPublisher) publishFiniteStream(trafficCtx context.Context) error {
	p.chaosRun.noDataLoss.RLock()
	defer p.chaosRun.noDataLoss.RUnlock()
	ctx, cancel := context.WithTimeout(p.chaosRun.ctx, chaosTimeout)
	defer cancel()
	s := chaosStream("finite", p.sent)
	err := p.withFollower(ctx, s, nil, func(f *servicetest.Follower) error {
		if err := errors.Join(f.AwaitSubscribed(ctx), p.publishAndSeal(ctx, s)); err != nil {
			return err
		}
		return f.AwaitClosed(ctx)
	})
	if err == nil {
		err = p.withFollower(ctx, s, nil, func(f *servicetest.Follower) error { return f.AwaitClosed(ctx) })
	}
	assert.NoError(p.chaosRun.t, err, s) // startPublisher ignores errors after the end of traffic
	sleepContext(trafficCtx, p.randomDelay(300*time.Millisecond))
	return err
}

func (p *chaosPublisher) publishAndSeal(ctx context.Context, s backlog.StreamName) error {
	for range p.rng.IntN(5) {
		if _, err := p.Publish(ctx, p.frame(s, p.rng.IntN(4) == 0)); !servicetest.IsNilOrTransient(err) {
			return err
		}
	}
	var last *fanfarev1.FrameInput
	if p.rng.IntN(2) == 0 {
		last = p.frame(s, false)
		last.IdempotencyKey = "last"
	}
	err := p.Seal(ctx, s, last)
	_, _ = p.Publish(ctx, p.frame(s, p.rng.IntN(2) == 0)) // must be rejected; the recorded outcome is validated after the run
	return err
}

func (c *chaosRun) publishFirstFrame(s backlog.StreamName) error {
	_, err := c.publishMarker(c.ctx, s, "first")
	return err
}

// publishMarker publishes a unique frame, retrying until it is confirmed.
func (c *chaosRun) publishMarker(ctx context.Context, s backlog.StreamName, marker string) (servicetest.Content, error) {
	f := &fanfarev1.FrameInput{Channel: s.Channel, Scope: s.Scope, Payload: fmt.Appendf(nil, "%s of %s", marker, s), IdempotencyKey: marker}
	_, err := c.newPublisher("marker", 0).PublishWithRetry(ctx, f)
	return servicetest.ContentOf(f), err
}
