package servicetest

import (
	"context"
	"fmt"
	"math/rand/v2"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	"github.com/fanfare-io/fanfare/backlog"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

const (
	trafficStreams    = 4
	trafficPublishers = 4  // unary publishers, plus as many pipelining ones
	trafficBurst      = 64 // frames per PublishStream call
)

// Traffic generates client load on a few streams while a test injects faults.
//
// Half of its publishers retry unary calls with idempotency keys. The others pipeline
// durable and ephemeral frames without retries. Each stream has two subscribers (see
// [Follower]): one stays connected and one keeps reconnecting.
type Traffic struct {
	t        testing.TB
	recorder *Recorder
	client   func() fanfarev1.FanfareServiceClient

	acknowledged atomic.Int64

	// followers[i] holds the followers of stream i.
	followers                     [trafficStreams][]*Follower
	publishing, following         errgroup.Group
	stopPublishing, stopFollowing context.CancelFunc
}

// StartTraffic starts traffic that runs until Finish or the end of the test. The client
// function picks the client for each RPC and must be safe for concurrent use. The
// server's backlog must retain every frame.
func StartTraffic(t testing.TB, client func() fanfarev1.FanfareServiceClient) *Traffic {
	t.Helper()
	tr := &Traffic{t: t, recorder: NewRecorder(), client: client}
	var publishCtx, followCtx context.Context
	publishCtx, tr.stopPublishing = context.WithCancel(context.Background())
	followCtx, tr.stopFollowing = context.WithCancel(context.Background())
	t.Cleanup(func() {
		tr.stopPublishing()
		tr.stopFollowing()
		_ = tr.publishing.Wait() // Finish reports errors
		_ = tr.following.Wait()
	})
	for i := range trafficStreams {
		tr.follow(followCtx, i, "steady", 0)
		tr.follow(followCtx, i, "reconnecting", 200*time.Millisecond)
	}
	for i := range trafficPublishers {
		unary := tr.newPublisher(fmt.Sprint("unary ", i))
		tr.publishing.Go(func() error { return unary.publishEach(publishCtx) })
		pipeline := tr.newPublisher(fmt.Sprint("pipeline ", i))
		tr.publishing.Go(func() error { return pipeline.publishBursts(publishCtx) })
	}
	return tr
}

func trafficStream(i int) backlog.StreamName {
	return backlog.StreamName{Channel: "traffic", Scope: fmt.Sprint(i)}
}

// follow starts a follower of stream i from the oldest frame.
func (tr *Traffic) follow(ctx context.Context, i int, name string, reconnectEvery time.Duration) {
	f := tr.recorder.NewFollower(fmt.Sprint(name, " ", i), trafficStream(i), FollowerConfig{Client: tr.client, ReconnectEvery: reconnectEvery})
	tr.followers[i] = append(tr.followers[i], f)
	tr.following.Go(func() error { return f.Run(ctx) })
}

// Acknowledged returns the number of frames acknowledged so far.
func (tr *Traffic) Acknowledged() int64 { return tr.acknowledged.Load() }

// AwaitAcknowledged waits until n more frames have been acknowledged.
func (tr *Traffic) AwaitAcknowledged(n int64) {
	tr.t.Helper()
	want := tr.Acknowledged() + n
	testenv.Eventually(tr.t, "more acknowledged frames", func() bool { return tr.Acknowledged() >= want })
}

// Finish stops the traffic, replays each stream to a new follower, and checks all
// guarantees including Gapless. The test must have stopped injecting faults.
func (tr *Traffic) Finish() {
	tr.t.Helper()
	tr.stopPublishing()
	require.NoError(tr.t, tr.publishing.Wait())
	ctx, cancel := context.WithTimeout(context.Background(), testenv.Timeout)
	defer cancel()
	for i := range trafficStreams {
		tr.follow(ctx, i, "late", 0)
		tr.deliverFinalFrame(ctx, i)
	}
	tr.stopFollowing()
	cancel()
	assert.NoError(tr.t, tr.following.Wait())
	assert.Positive(tr.t, tr.Acknowledged())
	Check(tr.t, tr.recorder.Run(), Gapless)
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
	sent int
}

func (tr *Traffic) newPublisher(name string) *trafficPublisher {
	return &trafficPublisher{Publisher: Publisher{
		Name: name, Recorder: tr.recorder, Client: tr.client, Timeout: testenv.Timeout, OnConfirmed: tr.acknowledge,
	}}
}

func (tr *Traffic) acknowledge() { tr.acknowledged.Add(1) }

// nextFrame returns a frame of random size. Some are too large to fit in a NOTIFY payload.
func (p *trafficPublisher) nextFrame() *fanfarev1.FrameInput {
	p.sent++
	pad := rand.N(300)
	if rand.N(50) == 0 {
		pad = rand.N(20_000)
	}
	s := trafficStream(rand.N(trafficStreams))
	return &fanfarev1.FrameInput{
		Channel: s.Channel,
		Scope:   s.Scope,
		Payload: fmt.Appendf(nil, "%s/%d %s", p.Name, p.sent, strings.Repeat("x", pad)),
	}
}

// publishEach publishes frames one at a time, with retries, until ctx is done.
func (p *trafficPublisher) publishEach(ctx context.Context) error {
	for ctx.Err() == nil {
		f := p.nextFrame()
		f.IdempotencyKey = fmt.Sprint(p.Name, "/", p.sent)
		if _, err := p.PublishWithRetry(ctx, f); err != nil && ctx.Err() == nil {
			return fmt.Errorf("%s: %w", p.Name, err)
		}
	}
	return nil
}

// publishBursts publishes through PublishStream, without retries, until ctx is done.
func (p *trafficPublisher) publishBursts(ctx context.Context) error {
	for ctx.Err() == nil {
		frames := make([]*fanfarev1.FrameInput, trafficBurst)
		for i := range frames {
			frames[i] = p.nextFrame()
			frames[i].Ephemeral = rand.N(8) == 0
		}
		err := p.PublishBurst(ctx, frames)
		if !IsTransient(err) && ctx.Err() == nil {
			return fmt.Errorf("%s: %w", p.Name, err)
		}
		if err != nil {
			sleep(ctx, rand.N(10*time.Millisecond))
		}
	}
	return nil
}
