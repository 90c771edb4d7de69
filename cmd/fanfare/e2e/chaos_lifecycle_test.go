//go:build e2e

package e2e

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	"github.com/fanfare-io/fanfare/backlog"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/servicetest"
)

// lifecycleChannel holds the streams that keep closing, reopening and expiring.
const lifecycleChannel = "lifecycle"

// startLifecycles must run before the first fault.
func (c *chaosRun) startLifecycles() {
	// Without an age limit, an open stream never expires.
	require.NoError(c.t, c.db.Retry(c.ctx, "set a retention age", func(ctx context.Context, conn *pgx.Conn) error {
		_, err := conn.Exec(ctx, "select fanfare.set_policy($1, retention_age => interval '7 days')", lifecycleChannel)
		return err
	}))
	p := c.newPublisher("resume", 0)
	defer p.disconnect()
	require.NoError(c.t, p.withLifecycle((*lifecycle).resumeAcrossCloses))
	for i := range 3 {
		c.startPublisher("lifecycle", i, func(p *chaosPublisher, _ context.Context) error {
			err := p.withLifecycle((*lifecycle).runRandomSteps)
			assert.NoError(c.t, err) // startPublisher ignores errors after the end of traffic
			return err
		})
	}
}

// lifecycle drives one stream, which does not exist at first. It is the stream's only writer, so
// the validators can order the frames of all epochs. Most steps use SQL, and therefore continue
// while the replicas are cut off.
type lifecycle struct {
	*chaosPublisher
	ctx           context.Context
	stream        backlog.StreamName
	followers     []*servicetest.Follower
	followerGroup errgroup.Group
	// away is write-locked to keep the followers from starting new calls.
	away sync.RWMutex
	// steps has the closes and expiries, which the recorder does not see.
	steps []timelineEntry
}

type timelineEntry struct {
	at   time.Duration
	text string
}

// withLifecycle runs script on a new stream, and then waits until its followers are complete.
func (p *chaosPublisher) withLifecycle(script func(*lifecycle) error) error {
	ctx, cancel := context.WithTimeout(p.chaosRun.ctx, chaosTimeout)
	l := &lifecycle{chaosPublisher: p, ctx: ctx, stream: backlog.StreamName{Channel: lifecycleChannel, Scope: fmt.Sprint(p.Name, "-", p.sent)}}
	err := script(l)
	if err == nil {
		err = l.deliverMarker()
	}
	cancel()
	p.chaosRun.mu.Lock()
	p.chaosRun.lifecycleSteps[l.stream] = l.steps
	p.chaosRun.mu.Unlock()
	return errors.Join(err, l.followerGroup.Wait())
}

func runSteps(steps ...func() error) error {
	for _, step := range steps {
		if err := step(); err != nil {
			return err
		}
	}
	return nil
}

// resumeAcrossCloses causes each outcome of resuming with the token of a Closed notice. Random
// steps produce them only by chance.
func (l *lifecycle) resumeAcrossCloses() error {
	f := l.follow("steady", servicetest.FollowerConfig{UseResumeToken: true})
	for _, test := range []struct {
		name      string
		whileAway []func() error
		resumed   bool
	}{
		{"one reopening", []func() error{l.publishDurable}, true},
		{"a missed close", []func() error{l.publishDurable, l.closeStream, l.publishDurable}, false},
		{"an expiry", []func() error{l.expire}, false},
	} {
		if err := l.deliverMarker(); err != nil {
			return err
		}
		awaitClosed := f.Expect("Closed", func(e servicetest.Event) bool { return e.Kind == servicetest.EventClosed })
		awaitResume := f.Expect(fmt.Sprintf("resumed=%t after %s", test.resumed, test.name), func(e servicetest.Event) bool {
			return isResumeAfterClose(e) && e.Resumed == test.resumed
		})
		l.away.Lock()
		err := errors.Join(l.closeStream(), awaitClosed(l.ctx), runSteps(test.whileAway...))
		l.away.Unlock()
		if err := errors.Join(err, awaitResume(l.ctx)); err != nil {
			return err
		}
	}
	return nil
}

// isResumeAfterClose reports whether e answers a request for the position that follows a close.
func isResumeAfterClose(e servicetest.Event) bool {
	return e.Kind == servicetest.EventSubscribed && e.Requested.PrecedesOpen() && !e.Requested.IsZero()
}

// runRandomSteps closes and reopens the stream at random, before and after an expiry.
func (l *lifecycle) runRandomSteps() error {
	l.follow("steady", servicetest.FollowerConfig{UseResumeToken: true})
	l.follow("intermittent", servicetest.FollowerConfig{UseResumeToken: true, ReconnectEvery: 700 * time.Millisecond, ReconnectDelay: 200 * time.Millisecond})
	l.follow("positional", servicetest.FollowerConfig{ReconnectDelay: 100 * time.Millisecond})
	// The marker gives every follower a position in the epoch that expires. A follower that still
	// waited for that epoch to open would get no Gap, which is a documented exception to Explicit.
	return runSteps(l.awaitSubscribed, l.writeRandomly, l.followLive, l.writeRandomly, l.deliverMarker,
		l.maybe(l.publishDurable), l.maybe(l.closeStream), l.expire, l.writeRandomly)
}

func (l *lifecycle) writeRandomly() error {
	choices := []func() error{l.publishDurable, l.publishDurable, l.publishEphemeral, l.closeStream, l.closeStream, l.pause}
	steps := make([]func() error, l.rng.IntN(16))
	for i := range steps {
		steps[i] = choices[l.rng.IntN(len(choices))]
	}
	return runSteps(steps...)
}

func (l *lifecycle) maybe(step func() error) func() error {
	if l.rng.IntN(2) == 0 {
		return l.pause
	}
	return step
}

func (l *lifecycle) pause() error {
	sleepContext(l.chaosRun.trafficCtx, l.randomDelay(500*time.Millisecond))
	return nil
}

func (l *lifecycle) follow(name string, cfg servicetest.FollowerConfig) *servicetest.Follower {
	cfg.ResubscribeAfterClose = time.Millisecond
	cfg.Client = func() fanfarev1.FanfareServiceClient {
		l.away.RLock()
		defer l.away.RUnlock()
		return l.Client()
	}
	f := l.Recorder.NewFollower(name, l.stream, cfg)
	l.followers = append(l.followers, f)
	l.followerGroup.Go(func() error { return f.Run(l.ctx) })
	return f
}

func (l *lifecycle) followLive() error {
	l.follow("live", servicetest.FollowerConfig{UseResumeToken: true, Start: &fanfarev1.SubscribeRequest{Start: &fanfarev1.SubscribeRequest_Live{Live: true}}})
	return nil
}

func (l *lifecycle) awaitSubscribed() (err error) {
	for _, f := range l.followers {
		err = errors.Join(err, f.AwaitSubscribed(l.ctx))
	}
	return err
}

// deliverMarker publishes a frame by RPC and waits until every follower has it.
func (l *lifecycle) deliverMarker() error {
	if err := l.awaitSubscribed(); err != nil {
		return err
	}
	marker := l.frame(l.stream, false)
	marker.IdempotencyKey = fmt.Sprint(l.sent)
	_, err := l.PublishWithRetry(l.ctx, marker)
	for _, f := range l.followers {
		if err == nil {
			err = f.AwaitFinalFrame(l.ctx, servicetest.ContentOf(marker))
		}
	}
	return err
}

func (l *lifecycle) publishDurable() error   { return l.publishBySQL(false) }
func (l *lifecycle) publishEphemeral() error { return l.publishBySQL(true) }

func (l *lifecycle) publishBySQL(ephemeral bool) error {
	return l.retrySQL("a publish", func() error {
		return l.PublishInTransaction(l.ctx, l.conn, []*fanfarev1.FrameInput{l.frame(l.stream, ephemeral)}, 0, true)
	})
}

// closeStream uses SQL, because an RPC that has timed out could still close a later epoch.
func (l *lifecycle) closeStream() error {
	l.recordStep("close")
	return l.retrySQL("a close", func() error {
		_, err := l.conn.Exec(l.ctx, "select fanfare.close_stream($1, $2)", l.stream.Channel, l.stream.Scope)
		return err
	})
}

// ageStreamSQL makes a stream older than its retention limits, and the first that is due for
// cleanup. A short retention would not do: frames are kept for a grace period that all streams share.
const ageStreamSQL = `
with aged as (
  update fanfare.streams
     set updated = updated - interval '1 year', closed_at = closed_at - interval '1 year', cleanup_at = now() - interval '1 year'
   where channel = $1 and scope = $2 returning stream_id),
forgotten as (
  delete from fanfare.late_commits where channel = $1 and scope = $2)
update fanfare.channel_frames set created = created - interval '1 year' where stream_id in (select stream_id from aged)`

// expire ages the stream and runs the janitor's cleanup. It fails unless that removes the stream.
func (l *lifecycle) expire() error {
	l.recordStep("expire")
	err := l.retrySQL("an expiry", func() error {
		var batch pgx.Batch
		batch.Queue("begin")
		batch.Queue("lock fanfare.janitor_lock in share update exclusive mode")
		batch.Queue(ageStreamSQL, l.stream.Channel, l.stream.Scope)
		batch.Queue("select fanfare._clean_streams(1, '-infinity')")
		batch.Queue("commit")
		batch.Queue("select where not exists (select from fanfare.streams where channel = $1 and scope = $2)", l.stream.Channel, l.stream.Scope).
			QueryRow(func(row pgx.Row) error { return row.Scan() })
		return l.conn.SendBatch(l.ctx, &batch).Close()
	})
	if err == nil {
		l.chaosRun.expiries.Add(1)
	}
	return err
}

// retrySQL calls fn, which uses l.conn, until it succeeds. It reconnects after each failure.
func (l *lifecycle) retrySQL(description string, fn func() error) error {
	var err error
	for ; l.ctx.Err() == nil; sleepContext(l.ctx, 50*time.Millisecond) {
		if !l.connect(l.ctx) {
			continue
		}
		if err = fn(); err == nil {
			return nil
		}
		l.disconnect()
	}
	return fmt.Errorf("wait for %s of %s: %w", description, l.stream, errors.Join(l.ctx.Err(), err))
}

// lifecycleTally counts the events of lifecycleChannel. A run must produce each of them.
func (c *chaosRun) lifecycleTally(run servicetest.Run) (rows tally) {
	count := func(name string, match func(servicetest.Event) bool) {
		rows.add(name, 0)
		for _, s := range run.Subscribers {
			for _, e := range s.Events {
				if s.Stream.Channel == lifecycleChannel && match(e) {
					rows.add(name, 1)
				}
			}
		}
	}
	rows.add("streams expired", int(c.expiries.Load()))
	count("Closed notices", func(e servicetest.Event) bool { return e.Kind == servicetest.EventClosed })
	count("resumes after a close, without a Gap", func(e servicetest.Event) bool { return isResumeAfterClose(e) && e.Resumed })
	count("resumes after a close, with a Gap", func(e servicetest.Event) bool { return isResumeAfterClose(e) && !e.Resumed })
	return rows
}

func (l *lifecycle) recordStep(text string) {
	l.steps = append(l.steps, timelineEntry{l.Recorder.Elapsed(), text})
}

// printFailedLifecycles logs the history of each lifecycle that a violation names, because the
// seed does not reproduce its steps or their timing.
func (c *chaosRun) printFailedLifecycles(run servicetest.Run, results []servicetest.CheckResult) {
	var violations []string
	for _, result := range results {
		violations = append(violations, result.Violations...)
	}
	for stream, steps := range c.lifecycleSteps {
		if slices.ContainsFunc(violations, func(v string) bool { return strings.Contains(v, fmt.Sprint(stream)) }) {
			c.t.Logf("history of %s:%s", stream, formatTimeline(run, stream, steps))
		}
	}
}

// formatTimeline merges entries with the publishes and deliveries of a stream.
func formatTimeline(run servicetest.Run, stream backlog.StreamName, entries []timelineEntry) string {
	frames := map[servicetest.Content]servicetest.Tick{}
	for _, p := range run.Publishes {
		if p.Stream == stream {
			frames[p.Content] = p.Started
			entries = append(entries, timelineEntry{p.StartedAt, fmt.Sprintf("publish at tick %d: ephemeral %t, confirmed %t",
				p.Started, p.Ephemeral, p.Result == servicetest.Confirmed)})
		}
	}
	for _, s := range run.Subscribers {
		if s.Stream != stream {
			continue
		}
		for _, e := range s.Events {
			entries = append(entries, timelineEntry{e.At, fmt.Sprintf("  %s at %s: %s", s.Name, e.Position, describeEvent(e, frames))})
		}
	}
	slices.SortStableFunc(entries, func(a, b timelineEntry) int { return cmp.Compare(a.at, b.at) })
	var text strings.Builder
	for _, e := range entries {
		fmt.Fprintf(&text, "\n%8.3f s: %s", e.at.Seconds(), e.text)
	}
	return text.String()
}

func describeEvent(e servicetest.Event, frames map[servicetest.Content]servicetest.Tick) string {
	switch e.Kind {
	case servicetest.EventSubscribed:
		return "Subscribed"
	case servicetest.EventGap:
		return e.Reason.String()
	case servicetest.EventCaughtUp:
		return "CaughtUp"
	case servicetest.EventClosed:
		return "Closed"
	case servicetest.EventEnd:
		return "ended, " + e.EndReason
	default:
		return fmt.Sprint("frame of tick ", frames[e.Content])
	}
}
