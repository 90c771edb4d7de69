package limits

import (
	"container/list"
	"context"
	"sync"
	"sync/atomic"
	"time"
)

// Budgets holds the memory budgets of a process, which its gRPC and HTTP ports share.
type Budgets struct {
	// Anonymous is for clients that have not presented a valid credential.
	Anonymous Budget
	// Requests is for requests that are arriving or waiting to be processed.
	Requests Budget
	// Responses is for responses that the client has not read.
	Responses Budget
}

// NewBudgets returns empty budgets.
func NewBudgets(rejections *Recorder) *Budgets {
	rejections.Declare(AnonymousMemory, RequestMemory, ResponseMemory)
	return &Budgets{
		Anonymous: Budget{Limit: AnonymousMemory, Size: 16 << 20, rejections: rejections},
		Requests:  Budget{Limit: RequestMemory, Size: 256 << 20, rejections: rejections},
		Responses: Budget{Limit: ResponseMemory, Size: 256 << 20, rejections: rejections},
	}
}

// Budget limits the memory that the process holds for clients. Each call or connection records
// its usage as a [Charge]. When the total exceeds Size, the owner of a charge is evicted: the
// call is aborted or the connection is closed. Rejecting or delaying new charges instead would
// let stalled clients fill the budget and lock out healthy clients.
//
// It is safe for concurrent use.
type Budget struct {
	Limit Limit // identifies the budget when an eviction is reported
	Size  int64 // in bytes

	rejections *Recorder
	used       atomic.Int64

	mu     sync.Mutex
	shares map[string]*share // by client
}

// share holds the charges of one client.
type share struct {
	bytes   int64
	charges list.List // of *Charge, oldest first
}

// Used returns the total of all charges, in bytes.
func (b *Budget) Used() int64 { return b.used.Load() }

// Enforce evicts owners until the total fits in the budget. The caller must hold no locks.
func (b *Budget) Enforce() {
	for b.Used() > b.Size {
		if owner := b.chooseVictim(); owner != nil {
			owner.Evict(b)
		}
	}
}

// chooseVictim returns the owner of the costliest client's oldest charge, or nil if no eviction is
// needed any more.
func (b *Budget) chooseVictim() Owner {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.Used() <= b.Size {
		return nil
	}
	charges := &b.costliestLocked().charges
	for e := charges.Front(); e != nil; e = e.Next() {
		if c := e.Value.(*Charge); !c.evictLast {
			return c.owner
		}
	}
	return charges.Front().Value.(*Charge).owner
}

// costliestLocked returns the share that exceeds half of the budget, if there is one, so that one
// client cannot evict others. Otherwise it returns the share with the highest product of size and
// age: to fill the budget, attackers must either use a lot of memory or hold it for a long time.
// The age is padded by 0.1 s so that a new share has a nonzero cost.
func (b *Budget) costliestLocked() (costliest *share) {
	now := time.Now()
	highest := 0.0
	for _, s := range b.shares {
		if s.bytes > b.Size/2 {
			return s
		}
		age := now.Sub(s.charges.Front().Value.(*Charge).since)
		if cost := float64(s.bytes) * (age.Seconds() + 0.1); cost > highest {
			costliest, highest = s, cost
		}
	}
	return costliest
}

// Owner is the call or connection that a [Charge] belongs to.
type Owner interface {
	// Evict must free the owner's memory and clear its charge to b, without waiting for a client.
	// The charge may have been cleared already.
	Evict(b *Budget)
}

// Charge is one owner's use of a [Budget]. The owner's lock guards it. The zero value is empty.
type Charge struct {
	budget    *Budget // nil if nothing is charged
	client    string
	owner     Owner
	bytes     int64
	since     time.Time
	evictLast bool // guarded by budget.mu; see Holder.EvictLast
	element   *list.Element
}

// In reports whether the charge counts toward b.
func (c *Charge) In(b *Budget) bool { return c.budget == b }

// Set changes the size of the charge, or clears the charge if bytes is not positive. client is
// the owner's identity or, if it has none, its remote address. The charge keeps its age unless
// it moves to another budget or client. Call [Budget.Enforce] afterward.
func (c *Charge) Set(b *Budget, client string, bytes int, owner Owner) {
	if bytes <= 0 || c.budget != b || c.client != client {
		c.Clear()
	}
	if bytes <= 0 {
		return
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	s := b.shares[client]
	if s == nil {
		if b.shares == nil {
			b.shares = make(map[string]*share)
		}
		s = new(share)
		b.shares[client] = s
	}
	if c.budget == nil {
		*c = Charge{budget: b, client: client, owner: owner, since: time.Now(), element: s.charges.PushBack(c)}
	}
	delta := int64(bytes) - c.bytes
	c.bytes += delta
	s.bytes += delta
	b.used.Add(delta)
}

// Clear removes the charge from its budget.
func (c *Charge) Clear() {
	b := c.budget
	if b == nil {
		return
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	s := b.shares[c.client]
	s.charges.Remove(c.element)
	s.bytes -= c.bytes
	if s.bytes == 0 {
		delete(b.shares, c.client)
	}
	b.used.Add(-c.bytes)
	*c = Charge{}
}

// Holder is an [Owner] for memory that counts toward only one budget. It is safe for concurrent
// use.
type Holder struct {
	budget *Budget
	client string
	abort  func()

	mu     sync.Mutex
	bytes  int
	charge Charge
	closed bool
}

// NewHolder returns an empty Holder, which the caller must close. On eviction, the Holder calls
// abort, which must free the memory without waiting for a client or calling the Holder's methods.
func (b *Budget) NewHolder(client string, abort func()) *Holder {
	return &Holder{budget: b, client: client, abort: abort}
}

// Add adds bytes, which may be negative, and enforces the budget. That may evict h itself.
func (h *Holder) Add(bytes int) {
	h.mu.Lock()
	h.bytes += bytes
	if !h.closed {
		h.charge.Set(h.budget, h.client, h.bytes, h)
	}
	h.mu.Unlock()
	h.budget.Enforce()
}

// EvictLast makes the budget evict the client's other charges first.
func (h *Holder) EvictLast() {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.budget.mu.Lock()
	defer h.budget.mu.Unlock()
	h.charge.evictLast = true
}

// Evict implements [Owner].
func (h *Holder) Evict(b *Budget) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.charge.In(b) {
		h.closed = true
		h.charge.Clear()
		b.rejections.Record(context.Background(), b.Limit, "value", b.Size, "client", h.client)
		h.abort()
	}
}

// Close stops counting the memory. Once it returns, abort is not running and will not be called.
func (h *Holder) Close() {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.closed = true
	h.charge.Clear()
}
