package grpcsend

import (
	"context"
	"sync"

	"golang.org/x/sync/semaphore"
	"google.golang.org/grpc/status"
)

// slots limits the number of concurrent operations per identity on one connection. A client
// that stalls while it holds slots therefore delays neither the other connections of its
// identity nor the other identities that share the connection through a proxy.
//
// An identity's semaphore is created on demand and deleted when no goroutine holds or
// awaits it.
type slots struct {
	size int64 // maximum concurrent operations per identity

	mu         sync.Mutex
	identities map[string]*refCountedSemaphore
}

type refCountedSemaphore struct {
	*semaphore.Weighted
	refs int // goroutines holding or awaiting a slot
}

// acquire waits for one of identity's slots. It returns a gRPC error if ctx ends first.
func (s *slots) acquire(ctx context.Context, identity string) (release func(), err error) {
	sem := s.addRefs(identity, 1)
	if err := sem.Acquire(ctx, 1); err != nil {
		s.addRefs(identity, -1)
		return nil, status.FromContextError(err).Err()
	}
	return func() {
		sem.Release(1)
		s.addRefs(identity, -1)
	}, nil
}

// addRefs adds n to the reference count of identity's semaphore and returns the semaphore.
func (s *slots) addRefs(identity string, n int) *refCountedSemaphore {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.identities == nil {
		s.identities = make(map[string]*refCountedSemaphore)
	}
	sem := s.identities[identity]
	if sem == nil {
		sem = &refCountedSemaphore{Weighted: semaphore.NewWeighted(s.size)}
		s.identities[identity] = sem
	}
	sem.refs += n
	if sem.refs == 0 {
		delete(s.identities, identity)
	}
	return sem
}
