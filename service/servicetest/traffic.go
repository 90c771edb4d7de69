package servicetest

import (
	"context"
	"fmt"
	"math/rand/v2"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/wait"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

const (
	trafficStreams    = 4
	publishersPerKind = 4  // the kinds are unary and pipelined
	framesPerBurst    = 64 // frames per PublishPipeline call
)

// Traffic generates client load on a few streams while a test injects faults.
//
// Half of its publishers retry unary calls with idempotency keys. The other half send
// durable and ephemeral frames through PublishPipeline, without retries. Each stream has
// two subscribers (see [Follower]): one stays connected and one keeps reconnecting.
type Traffic struct {
	t        testing.TB
	recorder *Recorder
	random   testenv.Random
	client   func() fanfarev1.FanfareServiceClient

	acknowledged atomic.Int64

	// followers[i] holds the followers of stream i.
	followers                     [trafficStreams][]*Follower
	publishers                    []*trafficPublisher
	publishCtx                    context.Context
	publisherGroup                sync.WaitGroup
	followerGroup                 errgroup.Group
	stopPublishing, stopFollowing context.CancelFunc
}

// StartTraffic starts traffic that runs until Finish or the end of the test. The client
// function picks the client for each RPC and must be safe for concurrent use. The
// server's backlog must retain every frame.
func StartTraffic(t testing.TB, client func() fanfarev1.FanfareServiceClient) *Traffic {
	t.Helper()
	tr := &Traffic{t: t, recorder: NewRecorder(), random: testenv.NewRandom(t), client: client}
	var followCtx context.Context
	tr.publishCtx, tr.stopPublishing = context.WithCancel(context.Background())
	followCtx, tr.stopFollowing = context.WithCancel(context.Background())
	t.Cleanup(func() {
		tr.stopPublishing()
		tr.stopFollowing()
		tr.publisherGroup.Wait()
		_ = tr.followerGroup.Wait() // Finish reports errors
	})
	for i := range trafficStreams {
		tr.follow(followCtx, i, "steady", 0)
		tr.follow(followCtx, i, "reconnecting", 200*time.Millisecond)
	}
	for i := range publishersPerKind {
		tr.startPublisher(fmt.Sprint("unary ", i), (*trafficPublisher).publishWithKey)
		tr.startPublisher(fmt.Sprint("pipeline ", i), (*trafficPublisher).publishPipelined)
	}
	return tr
}

// AddUnkeyedPublishers adds one publisher that calls Publish and one that calls
// PublishBatch. Neither uses idempotency keys or retries.
func (tr *Traffic) AddUnkeyedPublishers() {
	tr.startPublisher("unkeyed", func(p *trafficPublisher, ctx context.Context) error {
		_, err := p.Publish(ctx, p.nextFrame())
		return ignoreTransient(ctx, err)
	})
	tr.startPublisher("batch", func(p *trafficPublisher, ctx context.Context) error {
		return ignoreTransient(ctx, p.PublishBatch(ctx, []*fanfarev1.FrameInput{p.nextFrame(), p.nextFrame(), p.nextFrame()}))
	})
}

// AddSQLPublisher adds a publisher that commits and rolls back transactions on conn. Any
// SQL error fails the test. Open conn before StartTraffic, so that it is closed after the
// traffic has stopped.
func (tr *Traffic) AddSQLPublisher(conn *pgx.Conn) {
	tr.startPublisher(fmt.Sprint("SQL ", len(tr.publishers)), func(p *trafficPublisher, ctx context.Context) error {
		// Each transaction locks a stream. Pause between transactions, so that the other
		// publishers often find the stream unlocked and use the server's normal commit path.
		wait.Sleep(ctx, tr.random.Duration(5*time.Millisecond))
		return p.PublishInTransaction(context.WithoutCancel(ctx), conn, []*fanfarev1.FrameInput{p.nextFrame()}, 0, tr.random.IntN(8) != 0)
	})
}

// startPublisher calls publish repeatedly until it fails or the traffic stops.
func (tr *Traffic) startPublisher(name string, publish func(*trafficPublisher, context.Context) error) {
	p := tr.newPublisher(name)
	tr.publishers = append(tr.publishers, p)
	tr.publisherGroup.Go(func() {
		for tr.publishCtx.Err() == nil {
			if err := publish(p, tr.publishCtx); err != nil && tr.publishCtx.Err() == nil {
				tr.t.Errorf("publisher %s: %v", name, err)
				return
			}
		}
	})
}

func trafficStream(i int) backlog.StreamName {
	return backlog.StreamName{Channel: "traffic", Scope: fmt.Sprint(i)}
}

// follow starts a follower of stream i from the oldest frame.
func (tr *Traffic) follow(ctx context.Context, i int, name string, reconnectEvery time.Duration) {
	f := tr.recorder.NewFollower(fmt.Sprint(name, " ", i), trafficStream(i), FollowerConfig{Client: tr.client, ReconnectEvery: reconnectEvery})
	tr.followers[i] = append(tr.followers[i], f)
	tr.followerGroup.Go(func() error { return f.Run(ctx) })
}

// Acknowledged returns the number of frames acknowledged so far.
func (tr *Traffic) Acknowledged() int64 { return tr.acknowledged.Load() }

// AwaitAcknowledged waits until n more frames have been acknowledged.
func (tr *Traffic) AwaitAcknowledged(n int64) {
	tr.t.Helper()
	want := tr.Acknowledged() + n
	testenv.Eventually(tr.t, "more acknowledged frames", func() bool { return tr.Acknowledged() >= want })
}

// AwaitEachPublisher waits until n more frames of every publisher have been acknowledged.
func (tr *Traffic) AwaitEachPublisher(n int64) {
	tr.t.Helper()
	want := map[*trafficPublisher]int64{}
	for _, p := range tr.publishers {
		want[p] = p.acknowledged.Load() + n
	}
	for p, count := range want {
		testenv.Eventually(tr.t, "more frames from publisher "+p.Name, func() bool { return p.acknowledged.Load() >= count })
	}
}

// Finish stops the traffic, replays each stream to a new follower, and checks all
// delivery guarantees, including that no subscriber missed a durable frame ([Gapless]).
// The test must have stopped injecting faults.
func (tr *Traffic) Finish() {
	tr.t.Helper()
	tr.stopPublishing()
	tr.publisherGroup.Wait()
	// A full-size run replays about 100,000 frames.
	ctx, cancel := context.WithTimeout(context.Background(), testenv.Scale(testenv.Timeout, 10*testenv.Timeout))
	defer cancel()
	for i := range trafficStreams {
		tr.follow(ctx, i, "late", 0)
		tr.deliverFinalFrame(ctx, i)
	}
	tr.stopFollowing()
	cancel()
	assert.NoError(tr.t, tr.followerGroup.Wait())
	assert.Positive(tr.t, tr.Acknowledged())
	Check(tr.t, tr.recorder.History(), Gapless)
}

// deliverFinalFrame publishes the final frame of stream i and waits until the stream's
// followers have received it.
func (tr *Traffic) deliverFinalFrame(ctx context.Context, i int) {
	tr.t.Helper()
	s := trafficStream(i)
	response, err := tr.newPublisher("last").PublishWithRetry(ctx, &fanfarev1.FrameInput{
		Channel: s.Channel, Scope: s.Scope, Payload: []byte("final frame " + s.Scope), IdempotencyKey: "last",
	})
	require.NoError(tr.t, err)
	for _, f := range tr.followers[i] {
		require.NoError(tr.t, f.AwaitFinalPosition(ctx, positionOf(response.GetPosition())))
	}
}

type trafficPublisher struct {
	Publisher
	random       testenv.Random
	sent         int
	acknowledged atomic.Int64
}

func (tr *Traffic) newPublisher(name string) *trafficPublisher {
	p := &trafficPublisher{random: tr.random, Publisher: Publisher{Name: name, Recorder: tr.recorder, Client: tr.client, Timeout: testenv.Timeout}}
	p.OnConfirmed = func() {
		p.acknowledged.Add(1)
		tr.acknowledged.Add(1)
	}
	return p
}

// nextFrame returns a frame of random size. Some frames are too large for a NOTIFY payload.
func (p *trafficPublisher) nextFrame() *fanfarev1.FrameInput {
	p.sent++
	pad := p.random.IntN(300)
	if p.random.IntN(50) == 0 {
		pad = p.random.IntN(20_000)
	}
	s := trafficStream(p.random.IntN(trafficStreams))
	return &fanfarev1.FrameInput{
		Channel: s.Channel,
		Scope:   s.Scope,
		Payload: fmt.Appendf(nil, "%s/%d %s", p.Name, p.sent, strings.Repeat("x", pad)),
	}
}

// publishWithKey publishes one frame with an idempotency key, retrying on transient errors.
func (p *trafficPublisher) publishWithKey(ctx context.Context) error {
	f := p.nextFrame()
	f.IdempotencyKey = fmt.Sprint(p.Name, "/", p.sent)
	_, err := p.PublishWithRetry(ctx, f)
	return err
}

// publishPipelined publishes frames through one PublishPipeline call, without retries.
func (p *trafficPublisher) publishPipelined(ctx context.Context) error {
	frames := make([]*fanfarev1.FrameInput, framesPerBurst)
	for i := range frames {
		frames[i] = p.nextFrame()
		frames[i].Ephemeral = p.random.IntN(8) == 0
	}
	return ignoreTransient(ctx, p.PublishBurst(ctx, frames))
}

// ignoreTransient pauses and returns nil if err is transient. Otherwise it returns err.
func ignoreTransient(ctx context.Context, err error) error {
	if err == nil || !IsNilOrTransient(err) {
		return err
	}
	wait.Sleep(ctx, rand.N(10*time.Millisecond))
	return nil
}
