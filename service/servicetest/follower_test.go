package servicetest

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

func unlimitedBacklog(c *Config) { c.Backlog = new(int64(1 << 40)) }

// followerFixture is an in-memory replica and a publisher whose calls are recorded.
type followerFixture struct {
	t         *testing.T
	recorder  *Recorder
	replica   *Replica
	publisher Publisher
}

func newFollowerFixture(t *testing.T) *followerFixture {
	fx := &followerFixture{t: t, recorder: NewRecorder(), replica: Start(t, "sqlite::memory:", unlimitedBacklog)}
	client := func() fanfarev1.FanfareServiceClient { return fx.replica.Client }
	fx.publisher = Publisher{Name: "p", Recorder: fx.recorder, Client: client, Timeout: testenv.Timeout}
	return fx
}

func (fx *followerFixture) publish(payload string) Content {
	fx.t.Helper()
	f := &fanfarev1.FrameInput{Channel: testStream.Channel, Scope: testStream.Scope, Payload: []byte(payload)}
	_, err := fx.publisher.Publish(fx.t.Context(), f)
	require.NoError(fx.t, err)
	return ContentOf(f)
}

func (fx *followerFixture) follow(name string, cfg FollowerConfig) *Follower {
	cfg.Client = fx.publisher.Client
	f := fx.recorder.NewFollower(name, testStream, cfg)
	ctx, stop := context.WithCancel(context.Background())
	done := make(chan error, 1)
	go func() { done <- f.Run(ctx) }()
	fx.t.Cleanup(func() {
		stop()
		assert.NoError(fx.t, <-done)
	})
	return f
}

func TestFollower_Stall(t *testing.T) {
	fx := newFollowerFixture(t)
	stalledFollower, activeFollower := fx.follow("stalled", FollowerConfig{}), fx.follow("active", FollowerConfig{})
	ctx, cancel := context.WithTimeout(t.Context(), testenv.Timeout)
	defer cancel()
	require.NoError(t, stalledFollower.AwaitSubscribed(ctx))
	responses := func() int {
		stalledFollower.mu.Lock()
		defer stalledFollower.mu.Unlock()
		return stalledFollower.responses
	}
	// Stall twice. The follower must not read again until both stalls have ended.
	resumeFirst, resumeSecond := stalledFollower.Stall(), stalledFollower.Stall()
	before := responses()
	require.NoError(t, activeFollower.AwaitFrame(ctx, fx.publish("first")))
	var lastFrame Content
	for i := range 10 {
		lastFrame = fx.publish(fmt.Sprint(i))
		require.NoError(t, activeFollower.AwaitFrame(ctx, lastFrame))
	}
	resumeFirst()
	resumeFirst() // a repeated call must not end the second stall
	require.LessOrEqual(t, responses()-before, 1, "a stalled follower must read at most one more response")
	resumeSecond()
	require.NoError(t, stalledFollower.AwaitFinalFrame(ctx, lastFrame))
	Check(t, fx.recorder.History(), Gapless)
}

func TestFollower_ResubscribeAfterClose(t *testing.T) {
	fx := newFollowerFixture(t)
	f := fx.follow("follower", FollowerConfig{ResubscribeAfterClose: 10 * time.Millisecond})
	ctx, cancel := context.WithTimeout(t.Context(), testenv.Timeout)
	defer cancel()
	require.NoError(t, f.AwaitFrame(ctx, fx.publish("first epoch")))
	awaitClosed := f.Expect("the close", func(e Event) bool { return e.Kind == EventClosed })
	_, err := fx.replica.Client.CloseStream(ctx, &fanfarev1.CloseStreamRequest{Channel: testStream.Channel, Scope: testStream.Scope})
	require.NoError(t, err)
	require.NoError(t, awaitClosed(ctx))
	require.NoError(t, f.AwaitFinalFrame(ctx, fx.publish("second epoch")))
	require.NotEmpty(t, Gapless.Validate(fx.recorder.History()), "the epoch change must cause a gap")
	Check(t, fx.recorder.History(), GaplessExcept(func(s backlog.StreamName) bool { return s == testStream }))
}
