package grpcsend

import (
	"container/list"
	"sync"
	"sync/atomic"

	"github.com/fanfare-io/fanfare/service/limits"
)

// budget limits the memory that grpc-go holds for clients. Each call or connection records
// its usage as a charge. When the total exceeds size, the owner of the oldest charge is
// evicted. Rejecting the newest instead would let stalled clients lock out healthy ones,
// whose charges are short-lived.
type budget struct {
	limit limits.Limit
	size  int64
	used  atomic.Int64

	mu      sync.Mutex
	charges list.List // of evictor, oldest first
}

// evictor is the owner of a charge: a call or a connection.
type evictor interface {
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
func (c *charge) set(b *budget, bytes int, owner evictor) {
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

// enforce evicts charges until the rest fit. The caller must hold no locks.
func (b *budget) enforce() {
	for b.used.Load() > b.size {
		b.mu.Lock()
		oldest := b.charges.Front()
		b.mu.Unlock()
		if oldest != nil {
			oldest.Value.(evictor).evict(b)
		}
	}
}
