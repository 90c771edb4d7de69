package commitqueue

import (
	"context"

	"github.com/fanfare-io/fanfare/backlog"
)

// Item is a pointer to a struct that embeds [Entry].
type Item[T any] interface {
	comparable
	entry() *Entry[T]
	// Done reports the item's result. It is called once, without the queue's lock, and must
	// not block. If err is not nil, a transaction may still be using the item.
	Done(err error)
}

type state uint8

const (
	stateNew      state = iota // not queued yet
	stateWaiting               // in a List
	stateInFlight              // taken by a transaction
	stateFinished              // the result is final
)

// Entry holds an item's queue state. Set Count, Bytes, NeedsOwnBatch and Refusable before
// submitting.
type Entry[T any] struct {
	// Count and Bytes are the item's size for the queue and batch limits. A Count of 0 means 1.
	Count int
	Bytes int64
	// NeedsOwnBatch gives the item a batch of its own.
	NeedsOwnBatch bool
	// Refusable lets an overloaded queue refuse the item if its deadline is near; see Queue.TakeLocked.
	Refusable bool
	// Err is the error that Queue.Finish passes to Done. Only the goroutine that took the
	// item from the queue may access Err.
	Err error

	// ctx is the caller's context, and unwatch stops watching it for cancellation. Both are
	// nil if the context cannot be canceled.
	ctx     context.Context
	unwatch func() bool

	// The queue's lock guards the remaining fields.

	// Unresolved means that an earlier attempt may have committed.
	Unresolved bool
	state      state
	result     error
	list       *listHead[T]
	prev, next T
}

func (e *Entry[T]) entry() *Entry[T] { return e } //nolint:unused // Called through the generic Item constraint.

// Waiting reports whether the item is in a List.
func (e *Entry[T]) Waiting() bool { return e.state == stateWaiting }

// Finished reports whether the result is final, for example because the item was canceled
// during its transaction.
func (e *Entry[T]) Finished() bool { return e.state == stateFinished }

// Next returns the following item in the list, or nil.
func (e *Entry[T]) Next() T { return e.next }

// Prev returns the preceding item in the list, or nil.
func (e *Entry[T]) Prev() T { return e.prev }

// Size returns the capacity that the item occupies.
func (e *Entry[T]) Size() Size { return Size{max(e.Count, 1), e.Bytes} }

// ErrOrUnknown returns backlog.ErrOutcomeUnknown if an earlier attempt may have committed.
// Otherwise it returns err, which tells the caller that nothing was stored.
func (e *Entry[T]) ErrOrUnknown(err error) error {
	if e.Unresolved {
		return backlog.ErrOutcomeUnknown
	}
	return err
}

// isRefusable is false for an item that may have been stored, because a refusal says that it was not.
func (e *Entry[T]) isRefusable() bool { return e.Refusable && !e.Unresolved && e.ctx != nil }

// Size is an amount of queue capacity.
type Size struct {
	Count int
	Bytes int64
}

// Add increases s by other.
func (s *Size) Add(other Size) {
	s.Count += other.Count
	s.Bytes += other.Bytes
}

// Sub decreases s by other.
func (s *Size) Sub(other Size) {
	s.Count -= other.Count
	s.Bytes -= other.Bytes
}

// Fits reports whether s plus item stays within limit. If s is empty, an item of any size
// fits.
func (s Size) Fits(item, limit Size) bool {
	return s.Count == 0 || s.Count+item.Count <= limit.Count && s.Bytes+item.Bytes <= limit.Bytes
}

// fitsAll reports whether one batch has room for both s and rest.
func (s Size) fitsAll(rest, limit Size) bool {
	s.Add(rest)
	return s.Count == 1 || s.Count <= limit.Count && s.Bytes <= limit.Bytes
}

// List is an intrusive list of waiting items, so that cancellation takes constant time.
// The queue's lock guards it. The zero value is an empty list.
type List[T Item[T]] listHead[T]

// listHead holds the fields of a List, without the Item constraint on T. Entry cannot point
// to a List directly: List depends on Item, and Item depends on Entry, so the types would
// form a cycle.
type listHead[T any] struct {
	front, back T
	len         int
	size        Size
}

// Len returns the number of items.
func (l *List[T]) Len() int { return l.len }

// Front returns the first item, or nil.
func (l *List[T]) Front() T { return l.front }

// Back returns the last item, or nil.
func (l *List[T]) Back() T { return l.back }

// PushBack moves an unfinished item from its current list, if any, to the back of l.
func (l *List[T]) PushBack(item T) {
	var zero T
	unlink(item)
	l.insert(l.back, item, zero)
}

// PushFront moves unfinished items from their current lists, if any, to the front of l,
// keeping their order.
func (l *List[T]) PushFront(items ...T) {
	var zero T
	for i := len(items) - 1; i >= 0; i-- {
		unlink(items[i])
		l.insert(zero, items[i], l.front)
	}
}

func (l *List[T]) insert(prev, item, next T) {
	e := item.entry()
	e.state, e.list = stateWaiting, (*listHead[T])(l)
	l.link(prev, item)
	l.link(item, next)
	l.len++
	l.size.Add(e.Size())
}

// link makes two items adjacent. A nil item stands for an end of the list.
func (l *List[T]) link(prev, next T) {
	var zero T
	if prev == zero {
		l.front = next
	} else {
		prev.entry().next = next
	}
	if next == zero {
		l.back = prev
	} else {
		next.entry().prev = prev
	}
}

// unlink removes an item from its list, if any.
func unlink[T Item[T]](item T) {
	if e := item.entry(); e.list != nil {
		var zero T
		(*List[T])(e.list).link(e.prev, e.next)
		e.list.len--
		e.list.size.Sub(e.Size())
		e.list, e.prev, e.next = nil, zero, zero
	}
}

// Completions collects finished items, so that their callbacks can run outside the lock.
type Completions[T Item[T]] []T

// Deliver calls each item's Done method, in order.
func (c Completions[T]) Deliver() {
	for _, item := range c {
		e := item.entry()
		if e.unwatch != nil {
			e.unwatch()
		}
		item.Done(e.result)
	}
}
