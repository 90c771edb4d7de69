package transcode

import (
	"cmp"
	"context"
	"net/http"
	"sync"
	"time"

	"golang.org/x/sync/semaphore"
)

// clientKey returns the name under which r's memory is counted: the caller's identity or, if
// there is none, the connection's remote address.
func clientKey(r *http.Request) string { return cmp.Or(callerFrom(r).ID, r.RemoteAddr) }

// memoryLimiter caps the memory for converting large messages of streaming calls to JSON. One
// client may use at most half of the limit, so that it cannot starve other clients.
//
// Unlike a [limits.Budget], it makes calls wait. All subscribers of a stream receive a large frame
// at the same moment, so eviction would disconnect healthy clients.
type memoryLimiter struct {
	limit  int64
	total  *semaphore.Weighted
	mu     sync.Mutex // guards shares
	shares map[string]*clientShare
}

// clientShare is one client's part of the memory limit. It is deleted when its last
// reservation closes.
type clientShare struct {
	*semaphore.Weighted
	reservations int
}

func newMemoryLimiter(bytes int64) *memoryLimiter {
	return &memoryLimiter{limit: bytes, total: semaphore.NewWeighted(bytes), shares: map[string]*clientShare{}}
}

// newReservation returns an empty reservation for r, which the caller must close.
// timeout limits each wait for memory.
func (m *memoryLimiter) newReservation(r *http.Request, timeout time.Duration) *reservation {
	client := clientKey(r)
	m.mu.Lock()
	defer m.mu.Unlock()
	share := m.shares[client]
	if share == nil {
		share = &clientShare{Weighted: semaphore.NewWeighted(m.limit / 2)}
		m.shares[client] = share
	}
	share.reservations++
	return &reservation{limiter: m, client: client, share: share, timeout: timeout}
}

// reservation is the memory that one request holds from a memoryLimiter. It is not safe
// for concurrent use.
type reservation struct {
	limiter *memoryLimiter
	client  string
	share   *clientShare
	timeout time.Duration
	size    int64
}

// grow raises the reservation to at least size bytes, waiting for memory if necessary. It
// returns errJSONMemory on timeout.
func (r *reservation) grow(ctx context.Context, size int64) error {
	delta := size - r.size
	if delta <= 0 {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, r.timeout)
	defer cancel()
	if r.share.Acquire(ctx, delta) != nil {
		return errJSONMemory
	}
	if r.limiter.total.Acquire(ctx, delta) != nil {
		r.share.Release(delta)
		return errJSONMemory
	}
	r.size = size
	return nil
}

// shrink lowers the reservation to at most size bytes.
func (r *reservation) shrink(size int64) {
	if delta := r.size - size; delta > 0 {
		r.share.Release(delta)
		r.limiter.total.Release(delta)
		r.size = size
	}
}

// close releases the reservation. It must be called exactly once.
func (r *reservation) close() {
	r.shrink(0)
	r.limiter.mu.Lock()
	defer r.limiter.mu.Unlock()
	r.share.reservations--
	if r.share.reservations == 0 {
		delete(r.limiter.shares, r.client)
	}
}
