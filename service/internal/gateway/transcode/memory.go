package transcode

import (
	"bytes"
	"context"
	"errors"
	"io"
	"net/http"
	"net/netip"
	"sync"
	"time"

	"golang.org/x/sync/semaphore"
)

// maxUnreservedBodyBytes is the size up to which a request body needs no reservation, so that
// small requests never wait for large ones. Such a body takes about as much memory as the
// connection, headers and goroutines of its request.
const maxUnreservedBodyBytes = 32 << 10

// memoryLimiter caps the buffer memory of all requests. One client may use at most half of
// the limit, so that it cannot starve other clients.
//
// An authenticated client is identified by the ID under which its quota usage is counted,
// normally derived from the JWT subject. An anonymous client is identified by its IPv4
// address or IPv6 /64 network, so all anonymous requests through one proxy count as one
// client. All anonymous peers without an IP address also count as one client.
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
	// unarySlots limits the client's concurrent unary calls, so that one authenticated
	// client cannot use all of maxUnaryCalls.
	unarySlots   *semaphore.Weighted
	reservations int
}

func newMemoryLimiter(bytes int64) *memoryLimiter {
	return &memoryLimiter{limit: bytes, total: semaphore.NewWeighted(bytes), shares: map[string]*clientShare{}}
}

// newReservation returns an empty reservation for r, which the caller must close.
// timeout limits each wait for memory.
func (m *memoryLimiter) newReservation(r *http.Request, timeout time.Duration) *reservation {
	client, unaryCalls := callerFrom(r).ID, int64(maxUnaryCalls/2)
	if client == "" {
		client, unaryCalls = clientPrefix(r.RemoteAddr).String(), maxUnaryCalls
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	share := m.shares[client]
	if share == nil {
		share = &clientShare{Weighted: semaphore.NewWeighted(m.limit / 2), unarySlots: semaphore.NewWeighted(unaryCalls)}
		m.shares[client] = share
	}
	share.reservations++
	return &reservation{limiter: m, client: client, share: share, timeout: timeout}
}

// clientPrefix returns the IPv4 address or IPv6 /64 network of a host:port address. It
// returns the zero Prefix if the host is not an IP address.
func clientPrefix(address string) netip.Prefix {
	addrPort, err := netip.ParseAddrPort(address)
	if err != nil {
		return netip.Prefix{}
	}
	addr := addrPort.Addr().Unmap()
	bits := addr.BitLen()
	if addr.Is6() {
		bits = 64
	}
	return netip.PrefixFrom(addr.WithZone(""), bits).Masked()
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

// readAll is like io.ReadAll, but grows the reservation as data arrives. Once a body needs a
// reservation, readAll reserves enough for expectedBytes, which may be negative if the size is
// unknown. Otherwise concurrent requests could each get part of the memory that they need,
// and then wait for each other.
func (r *reservation) readAll(ctx context.Context, in io.Reader, expectedBytes int64) ([]byte, error) {
	var body bytes.Buffer
	for {
		body.Grow(bytes.MinRead)
		spare := body.AvailableBuffer()
		n, err := in.Read(spare[:cap(spare)])
		body.Write(spare[:n])
		if body.Len() > maxUnreservedBodyBytes {
			// Reserve three times the size: when the buffer grows, the old array and a new
			// array of twice the size are both in memory.
			if err := r.grow(ctx, 3*max(int64(body.Len()), expectedBytes)); err != nil {
				return nil, err
			}
		}
		switch {
		case errors.Is(err, io.EOF):
			return body.Bytes(), nil
		case err != nil:
			return nil, err
		}
	}
}

// grow raises the reservation to at least size bytes, waiting for memory if necessary. It
// returns errMemoryLimit on timeout.
func (r *reservation) grow(ctx context.Context, size int64) error {
	delta := size - r.size
	if delta <= 0 {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, r.timeout)
	defer cancel()
	if r.share.Acquire(ctx, delta) != nil {
		return errMemoryLimit
	}
	if r.limiter.total.Acquire(ctx, delta) != nil {
		r.share.Release(delta)
		return errMemoryLimit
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
	if r.share.reservations--; r.share.reservations == 0 {
		delete(r.limiter.shares, r.client)
	}
}
