package auth

import (
	"errors"
	"strconv"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
)

// withOldRevocation returns a source that has an old revocation of alice, and a time before it.
func withOldRevocation(t *testing.T) (s *revocationSource, issued time.Time) {
	s, issued = new(revocationSource), time.Now()
	time.Sleep(time.Minute)
	s.revoke("alice")
	time.Sleep(2 * time.Hour)
	s.trim()
	return s.follow(t), issued
}

func TestOldRevocations_AreLookedUpOnlyForOldTokens(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, issued := withOldRevocation(t)
		subjects, _ := s.set.Stats()
		require.Zero(t, subjects)
		require.NoError(t, s.set.Admit(t.Context(), "alice", time.Now().Add(-time.Hour)))
		require.NoError(t, s.set.Admit(t.Context(), "alice", time.Time{}))
		_, lookups := s.counts()
		require.Zero(t, lookups)

		for range 100 {
			require.ErrorIs(t, s.set.Admit(t.Context(), "alice", issued), ErrExpired)
			require.NoError(t, s.set.Admit(t.Context(), "bob", issued))
			time.Sleep(10 * time.Minute)
		}
		_, lookups = s.counts()
		require.Equal(t, 2, lookups, "a subject in use stays cached")
		time.Sleep(3 * pruneInterval)
		s.set.old.mu.Lock()
		defer s.set.old.mu.Unlock()
		require.Zero(t, len(s.set.old.newer)+len(s.set.old.older))
	})
}

func TestOldRevocations_BoundTheLoadAndTheCache(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, issued := withOldRevocation(t)
		start := time.Now()
		var clients sync.WaitGroup
		for client := range backlog.MaxRevocationLookups {
			clients.Go(func() {
				for i := range 3 * lookupCacheSize / backlog.MaxRevocationLookups {
					assert.NoError(t, s.set.Admit(t.Context(), strconv.Itoa(i*1000+client), issued))
				}
			})
		}
		clients.Wait()
		_, lookups := s.counts()
		require.LessOrEqual(t, lookups, int(time.Since(start)/lookupInterval)+1)
		s.set.old.mu.Lock()
		defer s.set.old.mu.Unlock()
		require.LessOrEqual(t, len(s.set.old.newer)+len(s.set.old.older), 2*lookupCacheSize)
	})
}

func TestOldRevocations_FailClosed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, issued := withOldRevocation(t)
		s.setFault(0, errors.New("refused"))
		require.ErrorIs(t, s.set.Admit(t.Context(), "alice", issued), ErrRevocationsStale)
		s.setFault(0, nil)
		require.ErrorIs(t, s.set.Admit(t.Context(), "alice", issued), ErrExpired, "the failure is not cached")
	})
}

func TestOldRevocations_ReplaceACachedResult(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, issued := withOldRevocation(t)
		require.NoError(t, s.set.Admit(t.Context(), "bob", issued))
		s.revoke("bob")
		time.Sleep(time.Minute)
		s.revoke("carol")
		time.Sleep(time.Minute)
		s.trim()
		for range 4 * 60 {
			require.ErrorIs(t, s.set.Admit(t.Context(), "bob", issued), ErrExpired)
			time.Sleep(time.Minute)
		}
		subjects, _ := s.set.Stats()
		require.Equal(t, 1, subjects, "bob has left the memory")
	})
}

func TestOldRevocations_CoverAnOutageThatOutlastsRetention(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, issued := withOldRevocation(t)
		require.NoError(t, s.set.Admit(t.Context(), "bob", issued))
		defer s.set.Watch("carol", func() {})()
		s.setFault(0, errors.New("refused"))
		s.revoke("bob")
		s.revoke("carol")
		s.trim()
		time.Sleep(time.Minute)
		s.setFault(0, nil)
		time.Sleep(time.Second)
		require.ErrorIs(t, s.set.Admit(t.Context(), "bob", issued), ErrExpired, "a cached subject")
		require.ErrorIs(t, s.set.Check("carol", issued), ErrExpired, "an open call")
	})
}
