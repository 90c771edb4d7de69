package grpcsend

import (
	"context"
	"sync"

	"golang.org/x/sync/semaphore"
	"google.golang.org/grpc/status"
)

// slots limits the number of concurrent operations per owner. An owner is a connection, an
// authenticated identity or the whole server. An owner's semaphore is created on demand and
// deleted when no goroutine holds or awaits it.
type slots struct {
	size int64 // maximum concurrent operations per owner

	mu     sync.Mutex
	owners map[slotOwner]*refCountedSemaphore
}

// slotOwner selects a semaphore. The zero value stands for the whole server.
type slotOwner struct {
	conn     *meteredConn
	identity string
}

type refCountedSemaphore struct {
	*semaphore.Weighted
	refs int // goroutines holding or awaiting a slot
}

// run calls fn while holding one of owner's slots. It returns a gRPC error if ctx ends first.
func (s *slots) run(ctx context.Context, owner slotOwner, fn func() error) error {
	sem := s.addRefs(owner, 1)
	defer s.addRefs(owner, -1)
	if err := sem.Acquire(ctx, 1); err != nil {
		return status.FromContextError(err).Err()
	}
	defer sem.Release(1)
	return fn()
}

// addRefs adds n to the reference count of owner's semaphore and returns the semaphore.
func (s *slots) addRefs(owner slotOwner, n int) *refCountedSemaphore {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.owners == nil {
		s.owners = make(map[slotOwner]*refCountedSemaphore)
	}
	sem := s.owners[owner]
	if sem == nil {
		sem = &refCountedSemaphore{Weighted: semaphore.NewWeighted(s.size)}
		s.owners[owner] = sem
	}
	if sem.refs += n; sem.refs == 0 {
		delete(s.owners, owner)
	}
	return sem
}
