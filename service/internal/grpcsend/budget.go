package grpcsend

import (
	"container/list"
	"sync"
	"sync/atomic"

	"github.com/fanfare-io/fanfare/service/internal/limits"
)

// budget limits the memory that grpc-go holds for clients. Each call or connection
// records its usage as a charge. When the total exceeds size, the owner of the oldest
// charge is evicted: the call is aborted or the connection is closed.
//
// Healthy clients release memory quickly, so the oldest charge most likely belongs to a
// stalled client. Rejecting new charges instead would let stalled clients fill the budget
// and lock out healthy clients.
type budget struct {
	limit limits.Limit // identifies the budget when an eviction is reported
	size  int64        // in bytes
	used  atomic.Int64

	mu      sync.Mutex
	charges list.List // the chargeOwner of each charge, oldest first
}

// chargeOwner is the call or connection that a charge belongs to.
type chargeOwner interface {
	// evict must remove the owner's charge from the front of b.charges, without blocking.
	evict(b *budget)
}

// charge is one owner's share of a budget. The owner's lock guards it.
type charge struct {
	budget  *budget // nil if nothing is charged
	bytes   int
	element *list.Element
}

// set changes the size of the charge, or clears the charge if bytes is not positive. The
// charge keeps its place in the eviction order unless it moves to another budget.
func (c *charge) set(b *budget, bytes int, owner chargeOwner) {
	if bytes <= 0 || c.budget != b {
		c.clear()
	}
	if bytes <= 0 {
		return
	}
	if c.budget == nil {
		b.mu.Lock()
		c.budget, c.element = b, b.charges.PushBack(owner)
		b.mu.Unlock()
	}
	b.used.Add(int64(bytes - c.bytes))
	c.bytes = bytes
}

func (c *charge) clear() {
	if b := c.budget; b != nil {
		b.mu.Lock()
		b.used.Add(-int64(c.bytes))
		b.charges.Remove(c.element)
		b.mu.Unlock()
		*c = charge{}
	}
}

// enforce evicts the owners of the oldest charges until the total fits in the budget. The
// caller must hold no locks.
func (b *budget) enforce() {
	for b.used.Load() > b.size {
		b.mu.Lock()
		oldest := b.charges.Front()
		b.mu.Unlock()
		if oldest != nil {
			oldest.Value.(chargeOwner).evict(b)
		}
	}
}
