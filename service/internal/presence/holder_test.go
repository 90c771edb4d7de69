package presence

import (
	"context"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/service/internal/limits"
)

var room = backlog.StreamName{Channel: "chat", Scope: "lobby"}

// fixture is a running holder and its store. The store keeps only the newest holder ID.
type fixture struct {
	backlog.PresenceStore
	t      *testing.T
	holder *Holder

	mu               sync.Mutex
	id, sequence     uint64
	members          map[string]string
	batches, changes int
	latency          time.Duration
	// down fails batches before they are applied, and loseResponse fails the next one afterwards.
	down, loseResponse, full bool
	// rejects, if it returns an error for a change, fails the change's batch.
	rejects func(backlog.PresenceChange) error
}

func (f *fixture) ReportPresence(_ context.Context, batch backlog.PresenceBatch) (rejected []int, err error) {
	time.Sleep(f.latency)
	f.mu.Lock()
	defer f.mu.Unlock()
	for _, c := range batch.Changes {
		if f.rejects != nil && f.rejects(c) != nil {
			return nil, f.rejects(c)
		}
	}
	switch {
	case f.down:
		return nil, backlog.ErrUnavailable
	case batch.Holder != f.id && batch.Sequence == 1:
		f.id, f.members = batch.Holder, map[string]string{}
	case batch.Holder != f.id || batch.Sequence != f.sequence+1:
		return nil, backlog.ErrBatchOutOfOrder
	}
	if err := batch.Validate(); err != nil {
		f.t.Error(err)
	}
	f.sequence, f.batches, f.changes = batch.Sequence, f.batches+1, f.changes+len(batch.Changes)
	for i, c := range batch.Changes {
		switch {
		case c.Left:
			delete(f.members, c.Member.Name)
		case f.full:
			rejected = append(rejected, i)
		default:
			f.members[c.Member.Name] = c.Member.Info
		}
	}
	if f.loseResponse {
		f.loseResponse = false
		return nil, backlog.ErrOutcomeUnknown
	}
	return rejected, nil
}

func runTest(t *testing.T, test func(t *testing.T, f *fixture)) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := &fixture{t: t}
		f.holder = New(f, Config{Logger: slog.New(slog.DiscardHandler)})
		var wg sync.WaitGroup
		t.Cleanup(wg.Wait)
		wg.Go(func() { _ = f.holder.Run(t.Context()) })
		synctest.Wait()
		test(t, f)
	})
}

// locked waits until the holder is idle and calls fn, which may use the store's fields.
func (f *fixture) locked(fn func()) {
	synctest.Wait()
	f.mu.Lock()
	defer f.mu.Unlock()
	fn()
}

func (f *fixture) join(name, info string) *Membership {
	c, err := f.holder.Join(room, backlog.Member{Name: name, Info: info}, nil)
	require.NoError(f.t, err)
	synctest.Wait()
	return c
}

func (f *fixture) requireMembersAfter(d time.Duration, names ...string) {
	f.t.Helper()
	time.Sleep(d)
	f.locked(func() { require.Equal(f.t, names, slices.Sorted(maps.Keys(f.members))) })
}

func requireStatus(t *testing.T, c *Membership, wantConfirmed bool, wantErr error) {
	t.Helper()
	synctest.Wait()
	confirmed, err := c.Status()
	require.ErrorIs(t, err, wantErr)
	require.Equal(t, wantConfirmed, confirmed)
}

func TestHolder_RemovesMemberAfterLastConnectionAndGrace(t *testing.T) {
	runTest(t, func(t *testing.T, f *fixture) {
		first, second := f.join("ann", "1"), f.join("ann", "2")
		first.Leave()
		f.requireMembersAfter(time.Minute, "ann")
		f.locked(func() { require.Equal(t, "2", f.members["ann"]) })

		second.Leave()
		f.requireMembersAfter(DefaultGrace-1, "ann")
		reloaded := f.join("ann", "2")
		f.requireMembersAfter(time.Minute, "ann")

		reloaded.Leave()
		f.requireMembersAfter(DefaultGrace)
		require.Zero(t, f.holder.Stats().Members)
	})
}

func TestHolder_RestoresInfoOfRemainingConnection(t *testing.T) {
	runTest(t, func(t *testing.T, f *fixture) {
		requireInfoAfter := func(d time.Duration, want string) {
			t.Helper()
			time.Sleep(d)
			f.locked(func() { require.Equal(t, want, f.members["ann"]) })
		}
		f.join("ann", "away")
		f.join("ann", "reading")
		f.join("ann", "editing").Leave()
		requireInfoAfter(DefaultGrace-1, "editing")
		reloaded := f.join("ann", "editing")
		requireInfoAfter(time.Minute, "editing")
		reloaded.Leave()
		requireInfoAfter(DefaultGrace, "reading")
	})
}

func TestHolder_JoinWaitsForItsOwnBatch(t *testing.T) {
	runTest(t, func(t *testing.T, f *fixture) {
		f.latency = time.Second
		first, second := f.join("ann", "1"), f.join("ann", "2")
		requireStatus(t, first, false, nil)
		time.Sleep(f.latency)
		requireStatus(t, first, true, nil)
		requireStatus(t, second, false, nil)
		time.Sleep(f.latency)
		requireStatus(t, second, true, nil)

		// Join again while the removal is on its way to the store.
		first.Leave()
		second.Leave()
		time.Sleep(DefaultGrace + f.latency/2)
		third := f.join("ann", "3")
		f.requireMembersAfter(2*f.latency, "ann")
		requireStatus(t, third, true, nil)
	})
}

func TestHolder_IdleMembersCostOneEmptyBatchPerInterval(t *testing.T) {
	runTest(t, func(t *testing.T, f *fixture) {
		time.Sleep(time.Minute)
		f.locked(func() { require.Zero(t, f.batches, "without members") })
		for i := range 20_000 {
			_, err := f.holder.Join(room, backlog.Member{Name: fmt.Sprint(i)}, nil)
			require.NoError(t, err)
		}
		f.locked(func() { f.batches, f.changes = 0, 0 })
		time.Sleep(time.Minute)
		f.locked(func() { require.Equal(t, []int{20_000, 6, 0}, []int{len(f.members), f.batches, f.changes}) })
	})
}

func TestHolder_Recovers(t *testing.T) {
	for name, c := range map[string]struct {
		fault      func(*fixture)
		outOfOrder uint64
	}{
		"outage":          {func(f *fixture) { f.down = true }, 0},
		"unknown outcome": {func(f *fixture) { f.loseResponse = true }, 1},
		"lost commit":     {func(f *fixture) { f.sequence--; delete(f.members, "bo") }, 1},
		"expired lease":   {func(f *fixture) { f.id, f.members = 0, nil }, 1},
	} {
		t.Run(name, func(t *testing.T) {
			runTest(t, func(t *testing.T, f *fixture) {
				ann, bo := f.join("ann", ""), f.join("bo", "")
				f.locked(func() { c.fault(f) })
				ann.Leave()
				time.Sleep(2 * time.Minute)
				f.locked(func() { f.down = false })
				f.requireMembersAfter(retryDelay, "bo")
				requireStatus(t, bo, true, nil)
				require.Equal(t, c.outOfOrder, f.holder.Stats().OutOfOrder)
			})
		})
	}
}

func TestHolder_OutageFailsJoinsAndBoundsMemory(t *testing.T) {
	runTest(t, func(t *testing.T, f *fixture) {
		f.locked(func() { f.down = true })
		for i := range 2 * backlog.MaxPresenceChanges {
			c := f.join(fmt.Sprint(i), "")
			time.Sleep(retryDelay)
			requireStatus(t, c, false, backlog.ErrUnavailable)
			c.Leave()
		}
		require.Equal(t, backlog.MaxPresenceChanges, f.holder.Stats().Members)
		f.locked(func() { f.down = false })
		f.requireMembersAfter(DefaultGrace)
		require.Zero(t, f.holder.Stats().Members)
	})
}

func TestHolder_FullStreamEndsMembershipsOfReturningHolder(t *testing.T) {
	runTest(t, func(t *testing.T, f *fixture) {
		ann := f.join("ann", "")
		woken := make(chan struct{})
		ann.SetWake(func() { close(woken) })
		f.locked(func() { f.id, f.full = 0, true })
		<-woken
		requireStatus(t, ann, false, ErrStreamFull)

		f.locked(func() { f.full = false })
		again := f.join("ann", "")
		ann.Leave()
		f.requireMembersAfter(time.Minute, "ann")
		requireStatus(t, again, true, nil)
	})
}

func TestHolder_RejectedChangeFailsAlone(t *testing.T) {
	for _, rejection := range []error{&backlog.LimitError{Field: "changes[0].channel"}, backlog.ErrRejected} {
		t.Run(rejection.Error(), func(t *testing.T) {
			runTest(t, func(t *testing.T, f *fixture) {
				f.latency = time.Millisecond
				f.rejects = func(c backlog.PresenceChange) error {
					if c.Member.Info == "bad" || c.Left && c.Member.Name == "bo" {
						return rejection
					}
					return nil
				}
				ann, bad, bo, cy := f.join("ann", ""), f.join("bad", "bad"), f.join("bo", ""), f.join("cy", "")
				f.requireMembersAfter(time.Minute, "ann", "bo", "cy")
				requireStatus(t, bad, false, ErrJoinRejected)
				requireStatus(t, cy, true, nil)

				// The store must not keep a member whose update or removal it has rejected.
				update := f.join("cy", "bad")
				f.requireMembersAfter(time.Minute, "ann", "bo")
				requireStatus(t, update, false, ErrJoinRejected)
				bo.Leave()
				f.requireMembersAfter(time.Minute, "ann")
				requireStatus(t, ann, true, nil)
			})
		})
	}
}

func TestHolder_DrainRemovesNobody(t *testing.T) {
	runTest(t, func(_ *testing.T, f *fixture) {
		ann := f.join("ann", "")
		f.holder.Drain()
		ann.Leave()
		f.requireMembersAfter(time.Minute, "ann")
	})
}

func TestHolder_Quotas(t *testing.T) {
	runTest(t, func(t *testing.T, f *fixture) {
		quotas, caller := limits.NewQuotas(limits.Quota{Subscriptions: 1, PublishRate: 300}), limits.Caller{ID: "ann"}
		requireLimit := func(err error, limit limits.Limit) {
			var exceeded *limits.Error
			require.ErrorAs(t, err, &exceeded)
			require.Equal(t, limit, exceeded.Limit)
		}
		account, err := quotas.Acquire(caller, limits.QuotaSubscriptions)
		require.NoError(t, err)
		c, err := f.holder.Join(room, backlog.Member{Name: "ann"}, account)
		require.NoError(t, err)
		_, err = f.holder.Join(room, backlog.Member{Name: "ann", Info: "update"}, account)
		requireLimit(err, limits.QuotaPublishRate)

		requireStatus(t, c, true, nil)
		c.Leave()
		account.Release(limits.QuotaSubscriptions)
		_, err = quotas.Acquire(caller, limits.QuotaSubscriptions)
		requireLimit(err, limits.QuotaSubscriptions)
		f.requireMembersAfter(DefaultGrace)
		_, err = quotas.Acquire(caller, limits.QuotaSubscriptions)
		require.NoError(t, err)
	})
}

func TestHolder_OverloadStillConfirmsJoins(t *testing.T) {
	runTest(t, func(t *testing.T, f *fixture) {
		// Each join is followed by a leave, so the capacity is 250 joins a second.
		const capacity, seconds, patience = backlog.MaxPresenceChanges / 2, 60, 3 * time.Second
		f.latency = time.Second
		var confirmed atomic.Int64
		for i := range 2 * capacity * seconds {
			c := f.join(fmt.Sprint(i), "")
			time.AfterFunc(patience, func() {
				if ok, _ := c.Status(); ok {
					confirmed.Add(1)
				}
				c.Leave()
			})
			time.Sleep(time.Second / (2 * capacity))
		}
		f.requireMembersAfter(time.Minute)
		require.Greater(t, int(confirmed.Load()), capacity*seconds*6/10)
	})
}
