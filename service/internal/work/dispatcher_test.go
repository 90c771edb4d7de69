package work

import (
	"context"
	"log/slog"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/service/internal/limits"
)

var emailGroup = backlog.GroupName{Channel: "jobs", Group: "emails"}

// fakeStore keeps only a count of the tasks that are due. It uses the lease duration as the
// lease token, so that tests can check which duration a claim was made with.
type fakeStore struct {
	backlog.TaskStore
	due     atomic.Int64
	failing atomic.Bool
	// latency delays the result of a claim, after the tasks have been selected.
	latency time.Duration
}

func (s *fakeStore) ClaimTasks(ctx context.Context, group backlog.GroupName, limit int, lease time.Duration) (claims []backlog.Claim, more bool, err error) {
	if s.failing.Load() {
		return nil, false, backlog.ErrUnavailable
	}
	for len(claims) < limit && s.due.Load() > 0 {
		s.due.Add(-1)
		claims = append(claims, backlog.Claim{Task: backlog.Task{Group: group}, LeaseToken: lease.String()})
	}
	select {
	case <-time.After(s.latency):
		return claims, len(claims) == limit, nil
	case <-ctx.Done():
		return nil, false, ctx.Err()
	}
}

func (s *fakeStore) addDueTaskAfter(delay time.Duration) {
	if delay == 0 {
		s.due.Add(1)
		return
	}
	time.AfterFunc(delay, func() { s.due.Add(1) })
}

func (s *fakeStore) Enqueue(_ context.Context, task backlog.NewTask) (backlog.Enqueued, error) {
	s.addDueTaskAfter(task.Delay)
	return backlog.Enqueued{}, nil
}

func (s *fakeStore) RequeueTask(context.Context, int64) (backlog.Task, error) {
	s.addDueTaskAfter(0)
	return backlog.Task{Group: emailGroup}, nil
}

func (s *fakeStore) UpdateClaim(_ context.Context, u backlog.ClaimUpdate, done func(backlog.ClaimResult, error)) {
	if u.Action == backlog.ActionFail {
		u.Duration = time.Second
	}
	s.addDueTaskAfter(u.Duration)
	done(backlog.ClaimResult{State: backlog.TaskWaiting, Due: time.Now().Add(u.Duration)}, nil)
}

type fixture struct {
	*Dispatcher
	t     *testing.T
	store *fakeStore
	// account is passed to new subscriptions.
	account *limits.Account
}

func withDispatcher(t *testing.T, test func(t *testing.T, fx *fixture)) {
	synctest.Test(t, func(t *testing.T) {
		store := &fakeStore{}
		d := New(store, Config{Logger: slog.New(slog.DiscardHandler)})
		t.Cleanup(d.Close)
		test(t, &fixture{Dispatcher: d, t: t, store: store})
	})
}

// subscribeTo opens a subscription and grants it credits. Each credit lets the subscription
// receive one task.
func (fx *fixture) subscribeTo(name backlog.GroupName, credits uint32, lease, interval time.Duration) *Subscription {
	s, err := fx.Subscribe(name, lease, interval, fx.account)
	require.NoError(fx.t, err)
	fx.t.Cleanup(s.Close)
	require.NoError(fx.t, s.AddCredits(credits))
	synctest.Wait()
	return s
}

// subscribe opens a subscription whose poll interval is too long to elapse during a test.
func (fx *fixture) subscribe(credits uint32) *Subscription {
	return fx.subscribeTo(emailGroup, credits, time.Minute, time.Hour)
}

func (fx *fixture) enqueue(delay time.Duration) {
	_, err := fx.Enqueue(fx.t.Context(), backlog.NewTask{Group: emailGroup, Delay: delay})
	require.NoError(fx.t, err)
}

// enqueueRemotely simulates another process that enqueues n tasks and sends a notification.
func (fx *fixture) enqueueRemotely(n int64) {
	fx.store.due.Add(n)
	fx.Wake(emailGroup.Group)
}

// requireClaims reads all claims that are ready on s and checks how many there are.
func (fx *fixture) requireClaims(s *Subscription, want int) {
	fx.t.Helper()
	synctest.Wait()
	for got := 0; ; got++ {
		claim, err := s.Next()
		require.NoError(fx.t, err)
		if claim == nil {
			require.Equal(fx.t, want, got)
			return
		}
		require.Equal(fx.t, s.lease.String(), claim.LeaseToken)
	}
}

// takeQueryCount returns the number of claim queries so far, and resets the count.
func (fx *fixture) takeQueryCount() int {
	synctest.Wait()
	return int(fx.claimQueries.Swap(0))
}

func TestClaim_QueriesAgainOnlyAfterFullBatch(t *testing.T) {
	withDispatcher(t, func(t *testing.T, fx *fixture) {
		fx.store.due.Store(1500)
		s := fx.subscribe(1200)
		fx.requireClaims(s, backlog.MaxClaimTasks)
		fx.requireClaims(s, 200)
		require.NoError(t, s.AddCredits(400))
		fx.requireClaims(s, 300)
		require.NoError(t, s.AddCredits(1))
		require.Equal(t, 3, fx.takeQueryCount())
	})
}

func TestPoll_OncePerShortestInterval(t *testing.T) {
	withDispatcher(t, func(t *testing.T, fx *fixture) {
		s := fx.subscribeTo(emailGroup, 1, time.Minute, 0)
		fast := fx.subscribeTo(emailGroup, 1, time.Minute, 100*time.Millisecond)
		fx.takeQueryCount()
		time.Sleep(time.Second)
		require.Equal(t, 10, fx.takeQueryCount())
		fast.Close()
		time.Sleep(10 * time.Second)
		require.Equal(t, 10, fx.takeQueryCount())

		fx.store.due.Add(1)
		time.Sleep(DefaultPollInterval)
		fx.requireClaims(s, 1)
		fx.takeQueryCount()
		time.Sleep(time.Minute)
		require.Zero(t, fx.takeQueryCount(), "a subscription without credits must not poll")
	})
}

func TestWake_LocalWrites(t *testing.T) {
	withDispatcher(t, func(t *testing.T, fx *fixture) {
		s := fx.subscribe(100)
		update := func(action backlog.ClaimAction, d time.Duration) {
			fx.UpdateClaim(t.Context(), backlog.ClaimUpdate{Group: emailGroup, Action: action, Duration: d}, func(backlog.ClaimResult, error) {})
		}
		fx.enqueue(0)
		update(backlog.ActionFail, 0)
		update(backlog.ActionRetryAfter, 2*time.Second)
		fx.enqueue(3 * time.Second)
		fx.requireClaims(s, 1)
		update(backlog.ActionRelease, 0)
		fx.requireClaims(s, 1)
		_, err := fx.RequeueTask(t.Context(), 1)
		require.NoError(t, err)
		fx.requireClaims(s, 1)
		// The failed task, the retried task and the delayed task become due one second
		// apart. The dispatcher rounds its timers up to timerResolution.
		time.Sleep(timerResolution)
		for range 3 {
			time.Sleep(time.Second)
			fx.requireClaims(s, 1)
		}
	})
}

func TestWake_NotificationSelectsGroups(t *testing.T) {
	withDispatcher(t, func(t *testing.T, fx *fixture) {
		for _, name := range []backlog.GroupName{emailGroup, {Channel: "other", Group: "emails"}, {Channel: "jobs", Group: "reports"}} {
			fx.subscribeTo(name, 1, time.Minute, 0)
		}
		fx.takeQueryCount()
		for payload, want := range map[string]int{"unknown": 0, "reports": 1, "emails": 2, "": 3} {
			fx.Wake(payload)
			require.Equal(t, want, fx.takeQueryCount(), "payload %q", payload)
		}
	})
}

func TestWake_NotLostDuringClaim(t *testing.T) {
	withDispatcher(t, func(_ *testing.T, fx *fixture) {
		fx.store.latency = time.Millisecond
		s := fx.subscribe(1)
		fx.enqueue(0)
		time.Sleep(2 * time.Millisecond)
		fx.requireClaims(s, 1)
	})
}

func TestClaim_FailureIsReportedAndDelaysRetry(t *testing.T) {
	withDispatcher(t, func(t *testing.T, fx *fixture) {
		fx.store.failing.Store(true)
		s := fx.subscribe(1)
		<-s.Ready()
		_, err := s.Next()
		require.ErrorIs(t, err, backlog.ErrUnavailable)
		fx.store.failing.Store(false)
		fx.enqueue(0)
		time.Sleep(time.Second - time.Nanosecond)
		fx.requireClaims(s, 0)
		time.Sleep(time.Nanosecond)
		fx.requireClaims(s, 1)
	})
}

func TestDistribute_IdleSubscriptionsShareOneQueryAndTakeTurns(t *testing.T) {
	withDispatcher(t, func(t *testing.T, fx *fixture) {
		subs := make([]*Subscription, 200)
		for i := range subs {
			subs[i] = fx.subscribeTo(emailGroup, 5, time.Duration(1+i%3)*time.Minute, 0)
		}
		fx.takeQueryCount()
		for _, s := range subs {
			fx.enqueue(0)
			fx.requireClaims(s, 1)
			require.Equal(t, 1, fx.takeQueryCount())
		}
	})
}

func TestDistribute_SplitsBatchWithinCredits(t *testing.T) {
	withDispatcher(t, func(_ *testing.T, fx *fixture) {
		a, b, c := fx.subscribe(100), fx.subscribe(2), fx.subscribe(100)
		fx.enqueueRemotely(12)
		fx.requireClaims(a, 5)
		fx.requireClaims(b, 2)
		fx.requireClaims(c, 5)
	})
}

func TestRelease_StalledOrClosedSubscription(t *testing.T) {
	withDispatcher(t, func(_ *testing.T, fx *fixture) {
		stalled, closed, healthy := fx.subscribe(100), fx.subscribe(100), fx.subscribe(100)
		fx.enqueueRemotely(3)
		fx.requireClaims(healthy, 1)
		fx.enqueueRemotely(10)
		fx.requireClaims(healthy, 10)
		closed.Close()
		fx.requireClaims(healthy, 1)
		time.Sleep(sendTimeout)
		fx.requireClaims(healthy, 1)

		healthy.Close()
		fx.requireClaims(stalled, 0)
		fx.enqueueRemotely(200)
		fx.requireClaims(stalled, 100) // the claim that was released did not use up a credit
	})
}

func TestClose_WithClaimInProgress(t *testing.T) {
	// If the claim query finishes within closeTimeout, its three tasks are released. A
	// slower query is canceled, so no tasks are released.
	for latency, wantReleased := range map[time.Duration]int64{time.Second: 3, time.Hour: 0} {
		withDispatcher(t, func(t *testing.T, fx *fixture) {
			fx.store.latency = latency
			fx.store.due.Store(3)
			fx.subscribe(10).Close()
			fx.Close()
			require.Equal(t, wantReleased, fx.store.due.Load())
			require.Empty(t, fx.groups)
			_, err := fx.Subscribe(emailGroup, time.Minute, 0, nil)
			require.ErrorIs(t, err, backlog.ErrUnavailable)
		})
	}
}

func TestSubscription_CountsAsCallUntilItsWorkIsDone(t *testing.T) {
	withDispatcher(t, func(t *testing.T, fx *fixture) {
		quotas, caller := limits.NewQuotas(limits.Quota{Calls: 1}), limits.Caller{ID: "alice"}
		beginCall := func() (err error) {
			synctest.Wait()
			fx.account, err = quotas.Acquire(caller, limits.QuotaCalls)
			return err
		}
		require.NoError(t, beginCall())
		// Use up the identity's share of the store's update queue, so that releases must wait.
		var updates []func()
		for range 8 {
			done, err := fx.account.BeginUpdate(t.Context())
			require.NoError(t, err)
			updates = append(updates, done)
		}
		fx.store.latency = time.Second
		fx.store.due.Store(20)
		fx.subscribe(20).Close()
		fx.account.Release(limits.QuotaCalls)
		require.Error(t, beginCall(), "the claim query is still running")
		time.Sleep(fx.store.latency)
		require.Error(t, beginCall(), "the claimed tasks have not been released")
		require.Zero(t, fx.store.due.Load())
		updates[0]()
		require.NoError(t, beginCall())
		require.EqualValues(t, 20, fx.store.due.Load())
	})
}

func TestDispatcher_HangingClaimTimesOutAndIsReported(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		fx, loops := &fixture{t: t, store: &fakeStore{latency: time.Hour}}, new(backlog.Loops)
		fx.Dispatcher = New(fx.store, Config{Loops: loops})
		t.Cleanup(fx.Close)
		s := fx.subscribe(1)
		time.Sleep(2 * time.Minute)
		_, err := s.Next()
		require.ErrorIs(t, err, backlog.ErrUnavailable)
		require.Equal(t, 2*time.Minute, loops.Status()[0].Stalled)
	})
}
