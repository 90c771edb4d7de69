package auth

import (
	"context"
	"errors"
	"slices"
	"strconv"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// revocationSource is a store that returns one revocation per page, and a set that follows it.
type revocationSource struct {
	set   *Revocations
	logs  testenv.Logs
	loops backlog.Loops

	mu             sync.Mutex
	revocations    []backlog.Revocation
	floor          int // the earlier revocations are old
	delay          time.Duration
	err            error
	reads, lookups int
}

func (s *revocationSource) follow(t *testing.T) *revocationSource {
	s.set = NewRevocations(0)
	go func() {
		_ = s.set.Follow(t.Context(), FollowConfig{Source: s, OnResult: func(error) {}, Logger: s.logs.Logger(), Loops: &s.loops})
	}()
	synctest.Wait()
	return s
}

func (s *revocationSource) change(change func()) {
	s.mu.Lock()
	defer s.mu.Unlock()
	change()
}

func (s *revocationSource) setFault(delay time.Duration, err error) {
	s.change(func() { s.delay, s.err = delay, err })
}

func (s *revocationSource) revoke(subject string) {
	s.change(func() {
		s.revocations = append(s.revocations, backlog.Revocation{Subject: subject, Created: time.Now(), Until: time.Now().Add(time.Hour)})
	})
}

func (s *revocationSource) trim() { s.change(func() { s.floor = len(s.revocations) }) }

func (s *revocationSource) counts() (reads, lookups int) {
	s.change(func() { reads, lookups = s.reads, s.lookups })
	return reads, lookups
}

// query takes its snapshot first, and then waits for the configured delay.
func (s *revocationSource) query(ctx context.Context, snapshot func()) (err error) {
	var delay time.Duration
	s.change(func() {
		snapshot()
		delay, err = s.delay, s.err
	})
	if delay > 0 {
		select {
		case <-time.After(delay):
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	return err
}

func (s *revocationSource) ReadRevocations(ctx context.Context, cursor string) (page backlog.RevocationPage, err error) {
	err = s.query(ctx, func() {
		s.reads++
		after, _ := strconv.Atoi(cursor)
		page.Restarted = cursor == "" || after < s.floor
		after = max(after, s.floor)
		next := min(after+1, len(s.revocations))
		page.Revocations, page.Cursor, page.More = slices.Clone(s.revocations[after:next]), strconv.Itoa(next), next < len(s.revocations)
		if s.floor > 0 {
			page.NewestOld = s.revocations[s.floor-1].Created
		}
	})
	return page, err
}

func (s *revocationSource) OldRevocations(ctx context.Context, subjects []string) ([]time.Time, error) {
	times := make([]time.Time, len(subjects))
	return times, s.query(ctx, func() {
		s.lookups++
		for _, r := range s.revocations[:s.floor] {
			if i := slices.Index(subjects, r.Subject); i >= 0 {
				times[i] = r.Created
			}
		}
	})
}

func TestFollow_PollsAndFailsClosed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := new(revocationSource)
		for range 3 {
			s.revoke("alice")
		}
		s.follow(t)
		stale := func() bool {
			synctest.Wait()
			return s.set.Stale(time.Now())
		}
		time.Sleep(20 * time.Second)
		require.False(t, stale())
		reads, _ := s.counts()
		require.Equal(t, 3+10, reads)
		require.EqualValues(t, 3, s.set.Added(), "each revocation is read once")

		refused := errors.New("refused")
		s.setFault(time.Second, nil)
		time.Sleep(3500 * time.Millisecond) // a read starts after 2 s and takes 1 s
		s.setFault(0, refused)
		time.Sleep(8499 * time.Millisecond)
		require.False(t, stale())
		time.Sleep(time.Millisecond)
		require.True(t, stale(), "the age counts from the start of the read")
		require.Len(t, s.logs.Lines("WARN", "refused"), 1)

		for _, delay := range []time.Duration{time.Hour, 0} {
			s.setFault(delay, refused)
			before, _ := s.counts()
			time.Sleep(70 * time.Second)
			require.True(t, stale())
			reads, _ := s.counts()
			require.LessOrEqual(t, reads-before, 70*4+1)
			require.GreaterOrEqual(t, s.loops.Status()[0].Stalled, backlog.StallThreshold)
			s.setFault(0, nil)
			time.Sleep(readTimeout + readRetryDelay)
			require.False(t, stale())
		}
	})
}

func TestCatchUp_SharesAReadThatBeginsAfterTheCall(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := new(revocationSource).follow(t)
		s.setFault(100*time.Millisecond, nil)
		go s.set.CatchUp()
		synctest.Wait()
		s.revoke("alice") // too late for that read
		before, _ := s.counts()
		var callers sync.WaitGroup
		for range 100 {
			callers.Go(s.set.CatchUp)
		}
		callers.Wait()
		require.ErrorIs(t, s.set.Check("alice", time.Now()), ErrExpired)
		require.False(t, s.set.Behind())
		reads, _ := s.counts()
		require.Equal(t, before+1, reads)
	})
}

func TestCatchUp_PausesInsteadOfWaitingLong(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := new(revocationSource).follow(t)
		s.setFault(2500*time.Millisecond, nil)
		start := time.Now()
		s.set.CatchUp()
		require.Equal(t, catchUpTimeout, time.Since(start))
		s.revoke("alice")
		s.set.CatchUp()
		require.Equal(t, catchUpTimeout, time.Since(start), "later calls do not wait")
		require.NoError(t, s.set.Check("bob", start), "requests continue")
		require.ErrorIs(t, s.set.CheckDelivery("bob", start), ErrRevocationsStale)
		require.NoError(t, s.set.CheckDelivery("", start))

		time.Sleep(time.Second)
		require.True(t, s.set.Paused("alice", time.Now()), "the read that has succeeded began too early")
		time.Sleep(3 * time.Second)
		require.False(t, s.set.Paused("alice", time.Now()))
		require.ErrorIs(t, s.set.Check("alice", start), ErrExpired)
	})
}
