package hub

import (
	"context"
	"fmt"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
)

const (
	sampleEpoch = 7 << 32
	firstOrigin = 1
	laterOrigin = 2
)

func samplePosition(origin, sequence uint64) backlog.Position {
	return backlog.Position{Epoch: sampleEpoch ^ origin, Sequence: sequence}
}

// sampleLoad returns the result of loading a stream of 20 frames from the store:
//   - Frames 1 to 3 are deleted, so Floor is 3.
//   - Frames 4 and 5 are stored but too old to replay, so Base is 5.
//   - The origin changes after frame 10, as it does when the database restarts.
//
// If change is not nil, it modifies this state. The result's LookupResults field holds a
// position for each sequence number in lookups.
func sampleLoad(change func(*backlog.StreamState), lookups ...uint64) backlog.Loaded {
	l := backlog.Loaded{State: backlog.StreamState{
		Exists: true, StreamEpoch: sampleEpoch, Head: samplePosition(laterOrigin, 20), Base: samplePosition(firstOrigin, 5), Floor: 3, Backlog: 15,
	}}
	if change != nil {
		change(&l.State)
	}
	l.Before = l.State.Head
	for _, sequence := range lookups {
		p := backlog.Position{Sequence: sequence}
		switch {
		case sequence >= 3 && sequence <= 10:
			p = samplePosition(firstOrigin, sequence)
		case sequence > 10 && sequence <= 20:
			p = samplePosition(laterOrigin, sequence)
		}
		l.LookupResults = append(l.LookupResults, p)
	}
	return l
}

func TestResolveStart(t *testing.T) {
	closed := func(s *backlog.StreamState) { s.Closed, s.EverClosed = true, true }
	reopened := func(s *backlog.StreamState) { s.EverClosed = true }
	missing := func(s *backlog.StreamState) { *s = backlog.StreamState{} }
	untrimmed := func(s *backlog.StreamState) { s.Base, s.Floor = samplePosition(firstOrigin, 0), 0 }
	emptyBacklog := func(s *backlog.StreamState) { s.Base = s.Head }
	otherEpoch := func(sequence uint64) backlog.Position { return backlog.Position{Epoch: 99, Sequence: sequence} }
	zero, reopen := backlog.Position{}, backlog.ReopenPosition(sampleEpoch)

	tests := []struct {
		name             string
		state            func(*backlog.StreamState)
		start            Start
		wantAfter        backlog.Position
		wantGap          GapReason
		wantResumed      bool
		wantWaitsForOpen bool
		wantLookup       uint64
	}{
		{name: "oldest", start: Oldest(), wantAfter: samplePosition(firstOrigin, 5)},
		{name: "zero Start value behaves like Oldest", start: Start{}, wantAfter: samplePosition(firstOrigin, 5)},
		{name: "oldest, nothing to replay", state: emptyBacklog, start: Oldest(), wantAfter: samplePosition(laterOrigin, 20)},
		{name: "oldest, missing stream", state: missing, start: Oldest(), wantWaitsForOpen: true},
		{name: "oldest, closed", state: closed, start: Oldest(), wantWaitsForOpen: true},
		{name: "live", start: Live(), wantAfter: samplePosition(laterOrigin, 20)},
		{name: "live, missing stream", state: missing, start: Live(), wantWaitsForOpen: true},
		{name: "Last(0) behaves like Live", start: Last(0), wantAfter: samplePosition(laterOrigin, 20)},
		{name: "last, starting frame was not loaded", start: Last(4), wantLookup: 16},
		{name: "last, more than the backlog", start: Last(100), wantAfter: samplePosition(firstOrigin, 5)},
		{name: "last, exactly the backlog", start: Last(15), wantAfter: samplePosition(firstOrigin, 5)},
		{name: "last, closed", state: closed, start: Last(3), wantWaitsForOpen: true},
		{name: "after sequence, epoch was looked up", start: afterSequence(16, 4), wantAfter: samplePosition(laterOrigin, 16)},
		{name: "after sequence, trimmed", start: afterSequence(2, 4), wantAfter: samplePosition(firstOrigin, 5)},
		{name: "at the head", start: After(samplePosition(laterOrigin, 20)), wantAfter: samplePosition(laterOrigin, 20), wantResumed: true},
		{name: "within the backlog, older origin", start: After(samplePosition(firstOrigin, 10)), wantAfter: samplePosition(firstOrigin, 10), wantResumed: true},
		{name: "within the backlog, wrong origin", start: After(samplePosition(laterOrigin, 10)), wantGap: GapEpochChanged},
		{name: "at the start of the backlog", start: After(samplePosition(firstOrigin, 5)), wantAfter: samplePosition(firstOrigin, 5), wantResumed: true},
		{name: "before the backlog, frame still stored", start: After(samplePosition(firstOrigin, 4)), wantGap: GapTrimmed},
		{name: "before the backlog, wrong epoch", start: After(samplePosition(laterOrigin, 4)), wantGap: GapEpochChanged},
		{name: "before the backlog, frame deleted", start: After(samplePosition(firstOrigin, 1)), wantGap: GapTrimmed},
		{name: "sequence 0 of the current epoch, trimmed", start: After(samplePosition(firstOrigin, 0)), wantGap: GapTrimmed},
		{name: "sequence 0 of the current epoch", state: untrimmed, start: After(samplePosition(firstOrigin, 0)), wantAfter: samplePosition(firstOrigin, 0), wantResumed: true},
		{name: "sequence 0 of another epoch", state: untrimmed, start: After(otherEpoch(0)), wantGap: GapEpochChanged},
		{name: "beyond the head", start: After(samplePosition(laterOrigin, 21)), wantGap: GapAhead},
		{name: "beyond the head, unknown epoch", start: After(otherEpoch(21)), wantGap: GapAhead},
		{name: "largest position", start: After(backlog.Position{Epoch: backlog.MaxPositionValue, Sequence: backlog.MaxPositionValue}), wantGap: GapAhead},
		{name: "zero position, trimmed", start: After(zero), wantGap: GapTrimmed},
		{name: "zero position, untrimmed", state: untrimmed, start: After(zero), wantAfter: samplePosition(firstOrigin, 0), wantResumed: true},
		{name: "zero position, missing stream", state: missing, start: After(zero), wantWaitsForOpen: true, wantResumed: true},
		{name: "zero position, reopened", state: reopened, start: After(zero), wantGap: GapEpochChanged},
		{name: "zero position, closed", state: closed, start: After(zero), wantGap: GapEpochChanged, wantWaitsForOpen: true},
		{name: "missing stream", state: missing, start: After(otherEpoch(4)), wantGap: GapAhead, wantWaitsForOpen: true},
		{name: "missing stream, sequence 0", state: missing, start: After(otherEpoch(0)), wantGap: GapEpochChanged, wantWaitsForOpen: true},
		{name: "closed, within the backlog", state: closed, start: After(samplePosition(laterOrigin, 18)), wantAfter: samplePosition(laterOrigin, 18), wantResumed: true},
		{name: "closed, head", state: closed, start: After(samplePosition(laterOrigin, 20)), wantAfter: samplePosition(laterOrigin, 20), wantResumed: true},
		{name: "closed, before the backlog", state: closed, start: After(samplePosition(firstOrigin, 4)), wantGap: GapTrimmed},
		{name: "closed, other stream epoch", state: closed, start: After(otherEpoch(8)), wantGap: GapEpochChanged},
		{name: "reopen position, closed", state: closed, start: After(reopen), wantAfter: reopen, wantResumed: true, wantWaitsForOpen: true},
		{name: "reopen position, close was lost", state: untrimmed, start: After(reopen), wantGap: GapEpochChanged},
		{name: "reopen position, missing stream", state: missing, start: After(reopen), wantGap: GapEpochChanged, wantWaitsForOpen: true},
		{name: "reopen position, trimmed", state: func(s *backlog.StreamState) { s.PreviousStreamEpoch = sampleEpoch }, start: After(reopen), wantGap: GapTrimmed},
		{name: "reopened, other stream epoch", state: reopened, start: After(otherEpoch(8)), wantGap: GapEpochChanged},
		{name: "reopened, other stream epoch beyond the head", state: reopened, start: After(otherEpoch(30)), wantGap: GapEpochChanged},
		{name: "reopened, other stream epoch, frame deleted", state: reopened, start: After(otherEpoch(1)), wantGap: GapEpochChanged},
		{name: "reopened, same stream epoch beyond the head", state: reopened, start: After(samplePosition(laterOrigin, 30)), wantGap: GapAhead},
		{name: "reopened, same stream epoch, frame deleted", state: reopened, start: After(samplePosition(firstOrigin, 1)), wantGap: GapTrimmed},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			var lookups []uint64
			if sequence, ok := tt.start.lookupSequence(); ok {
				lookups = append(lookups, sequence)
			}
			l := sampleLoad(tt.state, lookups...)
			if !l.State.Exists {
				l.LookupResults = nil
			}
			result := ResolveStart(tt.start, l)
			after := tt.wantAfter
			if tt.wantGap != 0 && !tt.wantWaitsForOpen {
				after = l.State.Base
			}
			require.Equal(t, after, result.After)
			require.Equal(t, tt.wantResumed, result.Resumed)
			require.Equal(t, tt.wantWaitsForOpen, result.WaitsForOpen)
			require.Equal(t, tt.wantLookup, result.SequenceToLookUp)
			checkGap(t, result, tt.wantGap, tt.start, l.State)
		})
	}
}

func checkGap(t *testing.T, result StartResult, reason GapReason, start Start, state backlog.StreamState) {
	t.Helper()
	if reason == 0 {
		require.Nil(t, result.Gap)
		return
	}
	require.NotNil(t, result.Gap)
	want := Gap{Reason: reason, Requested: start.position, Oldest: state.Base.Sequence + 1, Head: state.Head, ResumeAfter: result.After}
	if result.WaitsForOpen {
		want.Oldest = state.Head.Sequence + 1
	}
	require.Equal(t, want, *result.Gap)
}

func TestResolveStart_LastUsesLoadedFrames(t *testing.T) {
	l := sampleLoad(nil)
	l.Before = samplePosition(laterOrigin, 16)
	for sequence := uint64(17); sequence <= 20; sequence++ {
		l.Frames = append(l.Frames, backlog.Frame{Position: samplePosition(laterOrigin, sequence)})
	}
	for n, want := range map[uint64]uint64{1: 19, 3: 17, 4: 16} {
		result := ResolveStart(Last(n), l)
		require.Equal(t, samplePosition(laterOrigin, want), result.After)
		require.Zero(t, result.SequenceToLookUp)
	}
}

func TestStart_AllKinds(t *testing.T) {
	for _, inMemory := range []bool{false, true} {
		for _, tt := range []struct {
			name             string
			start            func(head backlog.Position) Start
			wantFirstPayload int
		}{
			{"oldest", func(backlog.Position) Start { return Oldest() }, 20},
			{"live", func(backlog.Position) Start { return Live() }, 100},
			{"last 7", func(backlog.Position) Start { return Last(7) }, 93},
			{"last, more than the backlog", func(backlog.Position) Start { return Last(90) }, 20},
			{"last 0", func(backlog.Position) Start { return Last(0) }, 100},
			{"position", func(h backlog.Position) Start { return After(backlog.Position{Epoch: h.Epoch, Sequence: 50}) }, 50},
			{"start of the backlog", func(h backlog.Position) Start { return After(backlog.Position{Epoch: h.Epoch, Sequence: 20}) }, 20},
			{"head", func(h backlog.Position) Start { return After(h) }, 100},
		} {
			t.Run(fmt.Sprintf("%s/inMemory=%t", tt.name, inMemory), func(t *testing.T) {
				withHub(t, Config{}, func(t *testing.T, fx *fixture) {
					fx.store.backlogLimit = 80
					fx.publishDurables(ordersStream, 0, 100)
					if inMemory {
						fx.subscribe(ordersStream, Last(80)).expectCaughtUp()
					}
					loads, frames := fx.store.loadCount(), fx.store.loadedFrames
					s := fx.subscribe(ordersStream, tt.start(fx.store.head(ordersStream)))
					if inMemory {
						require.Equal(t, loads+1, fx.store.loadCount())
						require.Equal(t, frames, fx.store.loadedFrames, "frames must come from memory, not from the store")
					}
					got := s.subscribed
					require.Equal(t, fx.store.head(ordersStream), got.Head)
					require.Equal(t, uint64(21), got.Oldest)
					require.Equal(t, uint64(tt.wantFirstPayload), got.ResumeAfter.Sequence)
					s.expectCaughtUp()
					expectPayloads(t, s.durable, durablePayloads(tt.wantFirstPayload, 100-tt.wantFirstPayload))
					fx.publishDurables(ordersStream, 100, 3)
					expectPayloads(t, s.readDurables(103-tt.wantFirstPayload), durablePayloads(tt.wantFirstPayload, 103-tt.wantFirstPayload))
					s.expectIdle()
				})
			})
		}
	}
}

func TestStart_InvalidPositionYieldsGap(t *testing.T) {
	for _, inMemory := range []bool{false, true} {
		withHub(t, Config{}, func(t *testing.T, fx *fixture) {
			fx.publishDurables(ordersStream, 0, 30)
			fx.store.trim(ordersStream, 20)
			if inMemory {
				fx.subscribe(ordersStream, Oldest()).expectCaughtUp()
			}
			head := fx.store.head(ordersStream)
			for _, tt := range []struct {
				p      backlog.Position
				reason GapReason
			}{
				{backlog.Position{Epoch: head.Epoch, Sequence: 999}, GapAhead},
				{backlog.Position{Epoch: head.Epoch ^ 1, Sequence: 15}, GapEpochChanged},
				{backlog.Position{Epoch: head.Epoch, Sequence: 9}, GapTrimmed},
				{backlog.Position{}, GapTrimmed},
			} {
				s := fx.subscribe(ordersStream, After(tt.p))
				got := s.subscribed
				require.False(t, got.Resumed)
				require.Equal(t, tt.p, got.ResumeAfter)
				require.Equal(t, tt.p, s.sub.Position())
				g := s.expectGap(tt.reason)
				want := Gap{Reason: tt.reason, Requested: tt.p, Oldest: 11, Head: head, ResumeAfter: backlog.Position{Epoch: head.Epoch, Sequence: 10}}
				require.Equal(t, want, g)
				s.expectCaughtUp()
				expectPayloads(t, s.durable, durablePayloads(10, 20))
			}
		})
	}
}

func TestStart_WaitsForMissingStream(t *testing.T) {
	withHub(t, Config{}, func(t *testing.T, fx *fixture) {
		var subscribers []*subscriber
		for _, start := range []Start{Oldest(), Live(), Last(3), After(backlog.Position{})} {
			s := fx.subscribe(ordersStream, start)
			got := s.subscribed
			require.Zero(t, got.Head)
			require.Equal(t, uint64(1), got.Oldest)
			require.Zero(t, got.ResumeAfter)
			s.expectCaughtUp()
			s.expectIdle()
			subscribers = append(subscribers, s)
		}
		fx.publishDurables(ordersStream, 0, 5)
		for _, s := range subscribers {
			expectPayloads(t, s.readDurables(5), durablePayloads(0, 5))
		}
	})
}

// If a Live subscription's start position were chosen at its first read, a frame published
// right after Subscribed would be skipped.
func TestStart_LivePositionIsChosenWhenSubscribing(t *testing.T) {
	for i := range 300 {
		withHub(t, Config{}, func(t *testing.T, fx *fixture) {
			if i%2 == 0 {
				fx.publishDurables(ordersStream, 0, 3)
			}
			s := fx.subscribe(ordersStream, Live())
			fx.bus.publish(ordersStream, "after Subscribed")
			expectPayloads(t, s.readDurables(1), []string{"after Subscribed"})
			s.expectCaughtUpAndIdle()
		})
	}
}

func TestStart_LastExceedsCachedFrames(t *testing.T) {
	withHub(t, Config{TailFrames: 10, PageFrames: 7}, func(t *testing.T, fx *fixture) {
		fx.publishDurables(ordersStream, 0, 100)
		s := fx.subscribe(ordersStream, Last(50))
		s.expectCaughtUp()
		expectPayloads(t, s.durable, durablePayloads(50, 50))
		newSub := fx.subscribe(ordersStream, Last(60))
		newSub.expectCaughtUp()
		expectPayloads(t, newSub.durable, durablePayloads(40, 60))
	})
}

func TestStart_IgnoresStateCachedBeforeReconnect(t *testing.T) {
	withHub(t, Config{}, func(t *testing.T, fx *fixture) {
		fx.publishDurables(ordersStream, 0, 5)
		fx.subscribe(ordersStream, Oldest()).expectCaughtUp()
		fx.bus.disconnect()
		fx.publishDurables(ordersStream, 5, 3)
		fx.store.setBeforeRead(func(string) { time.Sleep(time.Second) })
		fx.bus.listen()
		s := fx.subscribe(ordersStream, Live())
		require.Equal(t, uint64(8), s.subscribed.Head.Sequence)
	})
}

func TestRetention_AgeLimitAppliesOnlyToNewSubscriptions(t *testing.T) {
	withHub(t, Config{ResyncInterval: time.Hour}, func(t *testing.T, fx *fixture) {
		fx.store.retentionAge = time.Minute
		fx.publishDurables(ordersStream, 0, 10)
		existingSub := fx.subscribe(ordersStream, Oldest())
		time.Sleep(45 * time.Second)
		fx.publishDurables(ordersStream, 10, 5)
		time.Sleep(30 * time.Second)
		s := fx.subscribe(ordersStream, Oldest())
		s.expectCaughtUp()
		expectPayloads(t, s.durable, durablePayloads(10, 5))
		resumedSub := fx.subscribe(ordersStream, After(existingSub.position))
		resumedSub.expectGap(GapTrimmed)
		expectPayloads(t, existingSub.readDurables(15), durablePayloads(0, 15))
		time.Sleep(time.Minute)
		fx.subscribe(ordersStream, Oldest()).expectCaughtUp()
	})
}

func TestRetention_BacklogLimitChanges(t *testing.T) {
	for name, cfg := range map[string]Config{
		"all in memory":           {},
		"partly in memory":        {TailFrames: 6},
		"only the head in memory": {TailFrames: 1},
	} {
		t.Run(name, func(t *testing.T) {
			withHub(t, cfg, func(t *testing.T, fx *fixture) {
				fx.publishDurables(ordersStream, 0, 20)
				existingSub := fx.subscribe(ordersStream, Oldest())
				existingSub.expectCaughtUp()
				published := 20
				for _, n := range []int{5, 20, 0, 12, 1000, 3, 4} {
					fx.setRetention(uint64(n), 0)
					fx.expectReplay(ordersStream, published-min(n, published), published)
					// The limit also applies as the stream grows.
					fx.publishDurables(ordersStream, published, 2)
					published += 2
					fx.expectReplay(ordersStream, published-min(n, published), published)
				}
				expectPayloads(t, existingSub.readDurables(published), durablePayloads(0, published))
				existingSub.expectIdle()
			})
		})
	}
}

func TestRetention_AgeLimitChanges(t *testing.T) {
	for name, cfg := range map[string]Config{"all in memory": {}, "partly in memory": {TailFrames: 6}} {
		t.Run(name, func(t *testing.T) {
			withHub(t, cfg, func(t *testing.T, fx *fixture) {
				for i := range 4 { // five frames each at ages of 3, 2, 1 and 0 hours
					if i > 0 {
						time.Sleep(time.Hour)
					}
					fx.publishDurables(ordersStream, 5*i, 5)
				}
				fx.subscribe(ordersStream, Oldest()).expectCaughtUp()
				for _, c := range []struct {
					age  time.Duration
					base int
				}{{90 * time.Minute, 10}, {0, 0}, {30 * time.Minute, 15}, {150 * time.Minute, 5}, {4 * time.Hour, 0}, {time.Minute, 15}} {
					fx.setRetention(1000, c.age)
					fx.expectReplay(ordersStream, c.base, 20)
				}
			})
		})
	}
}

func TestRetention_ChangesOnClosedStream(t *testing.T) {
	withHub(t, Config{Linger: time.Hour}, func(t *testing.T, fx *fixture) {
		fx.publishDurables(ordersStream, 0, 20)
		s := fx.subscribe(ordersStream, Oldest())
		s.readDurables(20)
		last := fx.bus.close(ordersStream)
		s.readUntil("Closed", func() bool { return len(s.notices) == 2 })
		waitingSub := fx.subscribe(ordersStream, Live())
		for _, n := range []int{5, 20, 0, 12, 3} {
			fx.setRetention(uint64(n), 0)
			for sequence := range last.Sequence {
				from := int(sequence) + 1
				p := backlog.Position{Epoch: last.Epoch, Sequence: uint64(from)}
				newSub := fx.subscribe(ordersStream, After(p))
				base := 20 - n
				if from < base {
					newSub.expectGap(GapTrimmed)
					continue
				}
				require.True(t, newSub.subscribed.Resumed)
				require.Equal(t, uint64(base)+1, newSub.subscribed.Oldest)
				newSub.readDurables(20 - from)
				expectPayloads(t, newSub.durable, durablePayloads(from, 20-from))
				newSub.readUntil("Closed", func() bool { return len(newSub.notices) == 2 })
			}
		}
		waitingSub.expectCaughtUp()
		waitingSub.expectIdle()
	})
}

// One store read starts before a policy change, and another starts after it. If the older
// read finishes last, it must not restore the old limits.
func TestRetention_ReadsFinishOutOfOrder(t *testing.T) {
	withHub(t, Config{ResyncInterval: time.Hour}, func(t *testing.T, fx *fixture) {
		fx.publishDurables(ordersStream, 0, 20)
		fx.subscribe(ordersStream, Oldest()).expectCaughtUp()
		fx.store.trim(ordersStream, 15)
		var policyChanged atomic.Bool
		fx.store.afterRead = func(string) {
			if !policyChanged.Swap(true) { // change the policy once, before the hub applies the first read
				fx.setRetention(3, 0)
			}
		}
		fx.subscribe(ordersStream, After(backlog.Position{Epoch: 1, Sequence: 2})).nextNotice()
		synctest.Wait()
		fx.expectReplay(ordersStream, 17, 20)
	})
}

func TestRetention_ChangesDuringFirstLoad(t *testing.T) {
	withHub(t, Config{ResyncInterval: time.Hour}, func(t *testing.T, fx *fixture) {
		fx.publishDurables(ordersStream, 0, 20)
		var policyChanged atomic.Bool
		fx.store.afterRead = func(string) {
			if !policyChanged.Swap(true) {
				fx.setRetention(3, 0)
			}
		}
		fx.subscribe(ordersStream, Oldest()).expectCaughtUp()
		synctest.Wait()
		fx.expectReplay(ordersStream, 17, 20)
	})
}

// setRetention changes the retention policy of all streams and waits until the hub has
// reread the streams from the store.
func (fx *fixture) setRetention(backlogFrames uint64, age time.Duration) {
	fx.t.Helper()
	fx.store.setRetention(backlogFrames, age)
	fx.bus.requestRefresh()
	time.Sleep(minResyncDelay) // the hub limits how often it rereads streams
	synctest.Wait()
}

// expectReplay subscribes with every kind of Start and checks the replayed frames. It
// expects the backlog to hold the sequence numbers base+1 through head.
func (fx *fixture) expectReplay(name backlog.StreamName, base, head int) {
	fx.t.Helper()
	newest := fx.store.head(name)
	for _, start := range []struct {
		name  string
		start Start
		after int
	}{
		{"oldest", Oldest(), base},
		{"live", Live(), head},
		{"last 4", Last(4), max(base, head-4)},
		{"last 1000", Last(1000), base},
	} {
		s := fx.subscribe(name, start.start)
		got := s.subscribed
		require.Equal(fx.t, uint64(base)+1, got.Oldest)
		require.Equal(fx.t, uint64(start.after), got.ResumeAfter.Sequence)
		require.Equal(fx.t, newest, got.Head)
		s.expectCaughtUp()
		expectPayloads(fx.t, s.durable, durablePayloads(start.after, head-start.after))
		s.sub.Close()
	}
	for sequence := 1; sequence <= head; sequence++ {
		fx.expectResume(name, backlog.Position{Epoch: newest.Epoch, Sequence: uint64(sequence)}, base, head)
	}
}

func (fx *fixture) expectResume(name backlog.StreamName, p backlog.Position, base, head int) {
	fx.t.Helper()
	s := fx.subscribe(name, After(p))
	defer s.sub.Close()
	from := int(p.Sequence)
	require.Equal(fx.t, from >= base, s.subscribed.Resumed, "resume after %d, base %d", from, base)
	if from < base {
		require.Equal(fx.t, uint64(base)+1, s.expectGap(GapTrimmed).Oldest)
		from = base
	}
	s.expectCaughtUp()
	expectPayloads(fx.t, s.durable, durablePayloads(from, head-from))
}

// When announcements (notifications of changes to a stream) are delayed, the hub's
// in-memory frames (the tail) lag behind the store. A new subscription must still receive
// the same events as on a hub with nothing cached.
func TestStart_UnaffectedByLaggingTail(t *testing.T) {
	publish := func(fx *fixture) { fx.publishDurables(ordersStream, 0, 3) }
	closeStream := func(fx *fixture) { fx.bus.close(ordersStream) }
	type steps []func(*fixture)
	for name, tt := range map[string]struct{ announced, delayed steps }{
		"created":             {nil, steps{publish}},
		"created and closed":  {nil, steps{publish, closeStream}},
		"appended":            {steps{publish}, steps{publish}},
		"closed":              {steps{publish}, steps{publish, closeStream}},
		"reopened":            {steps{publish, closeStream}, steps{publish}},
		"closed and reopened": {steps{publish}, steps{closeStream, publish}},
		"reopened and closed": {steps{publish, closeStream}, steps{publish, closeStream}},
		"trimmed":             {steps{publish}, steps{publish, func(fx *fixture) { fx.store.trim(ordersStream, 1) }}},
		"removed":             {steps{publish}, steps{func(fx *fixture) { fx.store.remove(ordersStream) }}},
		"first ephemeral":     {steps{publish}, steps{func(fx *fixture) { fx.publishEphemerals(ordersStream, 0, 1) }, publish}},
	} {
		for i, mode := range []string{"oldest", "live", "last", "after zero", "after old head", "after new head"} {
			for _, poll := range []bool{false, true} {
				t.Run(fmt.Sprintf("%s/%s/poll=%t", name, mode, poll), func(t *testing.T) {
					withHub(t, Config{PollOnly: poll}, func(t *testing.T, fx *fixture) {
						fx.bus.setDropAll(poll)
						for _, step := range tt.announced {
							step(fx)
						}
						oldHead := fx.subscribe(ordersStream, Oldest()).subscribed.Head
						fx.bus.pause()
						for _, step := range tt.delayed {
							step(fx)
						}
						start := []Start{Oldest(), Live(), Last(2), After(backlog.Position{}), After(oldHead), After(fx.store.head(ordersStream))}[i]
						got := fx.subscribe(ordersStream, start)
						fx.bus.resume()
						want := newFixtureWithStore(t, fx.store, Config{PollOnly: poll}).subscribe(ordersStream, start)
						for _, s := range []*subscriber{got, want} {
							ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
							defer cancel()
							for err := error(nil); err == nil; {
								_, err = s.next(ctx)
							}
						}
						require.Equal(t, want.subscribed, got.subscribed)
						require.Equal(t, want.notices, got.notices)
						require.Equal(t, want.all, got.all)
					})
				})
			}
		}
	}
}

func TestStart_IgnoresLoadAlreadyInProgress(t *testing.T) {
	withHub(t, Config{}, func(t *testing.T, fx *fixture) {
		fx.bus.pause()
		fx.store.afterRead = func(string) { time.Sleep(time.Second) }
		first := fx.subscribeAsync(ordersStream, Live())
		synctest.Wait()
		head := fx.bus.publish(ordersStream, "after the first load")
		require.Equal(t, head, fx.subscribe(ordersStream, Live()).subscribed.Head)
		<-first
	})
}

// One load runs at a time. The next one begins as soon as it ends, and serves every
// subscription that arrived in the meantime. The clock does not advance in this test, so a
// load that waited for a timer would not begin.
func TestStart_ReconnectStormSharesLoads(t *testing.T) {
	for _, streams := range []int{1, 500} {
		withHub(t, Config{}, func(t *testing.T, fx *fixture) {
			finishLoad := make(chan struct{})
			defer close(finishLoad)
			fx.store.setBeforeRead(func(string) { <-finishLoad })
			requireLoadsBegun := func(want uint64, msg string) {
				t.Helper()
				synctest.Wait()
				require.Equal(t, want, fx.hub.Stats().Loads, "%d streams: %s", streams, msg)
			}
			t.Cleanup(fx.hub.Subscribe(ordersStream, Oldest()).Close)
			requireLoadsBegun(1, "an idle hub must load at once")
			for loads := uint64(1); loads <= 3; loads++ {
				for i := range 1000 {
					t.Cleanup(fx.hub.Subscribe(streamName(i%streams), Oldest()).Close)
				}
				requireLoadsBegun(loads, "loads must not overlap")
				finishLoad <- struct{}{}
				requireLoadsBegun(loads+1, "the next load must begin at once")
			}
			finishLoad <- struct{}{}
			requireLoadsBegun(4, "one load must serve all waiting subscriptions")
		})
	}
}

// The store read for a new subscription may show a close and a reopen before either is
// announced. Existing subscriptions must still receive their remaining frames and the close.
func TestStart_DoesNotDisturbExistingSubscriptions(t *testing.T) {
	for name, tt := range map[string]struct {
		announced int
		lag       time.Duration
	}{
		"stream is open":        {2, 10 * time.Second},
		"stream does not exist": {0, announceGracePeriod / 2},
	} {
		t.Run(name, func(t *testing.T) {
			withHub(t, Config{}, func(t *testing.T, fx *fixture) {
				fx.publishDurables(ordersStream, 0, tt.announced)
				s := fx.subscribe(ordersStream, Oldest())
				s.expectCaughtUp()
				fx.bus.pause()
				fx.publishDurables(ordersStream, tt.announced, 3)
				last := fx.bus.close(ordersStream)
				head := fx.bus.publish(ordersStream, "reopened")
				newSub := fx.subscribeAsync(ordersStream, Live())
				time.Sleep(tt.lag)
				fx.bus.resume()
				require.Equal(t, head, (<-newSub).subscribed.Head)
				require.Equal(t, last, s.expectClosed())
				expectPayloads(t, s.durable, durablePayloads(0, tt.announced+3))
			})
		})
	}
}

// A long Last takes two loads. The sequence from the first means nothing in the next stream epoch.
func TestLast_ReopenedBetweenLoads(t *testing.T) {
	withHub(t, Config{}, func(t *testing.T, fx *fixture) {
		fx.publishDurables(ordersStream, 0, 203)
		fx.store.afterRead = func(string) {
			fx.store.afterRead = nil
			fx.bus.close(ordersStream)
			fx.publishDurables(ordersStream, 0, 5)
		}
		expectPayloads(t, fx.subscribe(ordersStream, Last(200)).readDurables(1), durablePayloads(0, 5))
	})
}
