package hub

import (
	"cmp"
	"container/list"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/wait"
)

// page is a range of frames that are read from the store because they are too old to be
// in the tail, the stream's in-memory window of recent frames. Subscriptions that replay
// the same range share the page.
type page struct {
	stream *stream
	tail   *tail
	// after is the position before the first frame.
	after backlog.Position
	// forEndedEpoch is true if the page fetches the last frames of a previous stream epoch,
	// that is, frames from before the stream was closed and reopened. Subscriptions do not
	// read such a page directly. Its frames are appended to that epoch's tail.
	forEndedEpoch bool

	// The following are guarded by stream.mu.

	// readers counts the subscriptions that are using or waiting for the page.
	readers int
	waiters waitList
	// next is the following page, if it is being prefetched.
	next *page
	// prefetchRefs counts the pages whose next field points to this page.
	prefetchRefs int
	started      bool         // the read has started
	done         bool         // the read has completed or was abandoned
	validity     pageValidity // recorded when the read starts
	// err is nil, backlog.ErrTrimmed (possibly a *backlog.Hole), backlog.ErrEpochGone or errPageNotContiguous.
	err error
	// expiry is set while the page is in tail.recentPages.
	expiry *time.Timer

	// content is nil before the page has been read and after it was evicted.
	content atomic.Pointer[[]*entry]

	// Guarded by pageCache.mu.
	element *list.Element
	bytes   int
	unused  bool // element is in pageCache.unused
}

const (
	// pageLinger is how long after its read a page can be reused. An SSE replay is a series of
	// short subscriptions, and each continues inside a page that was read for an earlier one.
	// Reuse does not extend the time, so it also bounds how old a reused page can be.
	pageLinger = 5 * time.Second
	// maxRecentPages limits tail.recentPages, which is searched linearly.
	maxRecentPages = 64
)

// errPageNotContiguous means that the store has the page's position, but not the frames that lead
// from there to the window. The subscriptions that wanted the page must then reposition.
var errPageNotContiguous = errors.New("page is not contiguous with the requested position")

// acquirePageLocked returns a page with the frame after a position, and queues a read if
// necessary. Release it with releasePageLocked.
func (h *Hub) acquirePageLocked(s *stream, t *tail, after backlog.Position) *page {
	if p := s.findRecentPageLocked(t, after); p != nil {
		p.readers++
		return p
	}
	p := t.pages[after.Sequence]
	switch {
	case p == nil,
		p.done && p.content.Load() == nil,
		p.readers == 0 && p.started && p.validity != s.pageValidityLocked(p):
		// The page is missing, was evicted, or was prefetched and has become stale.
		p = s.addPageLocked(t, after)
		h.pageQueue.push(p)
	case p.readers == 0 && !p.started:
		h.pageQueue.push(p) // promote the prefetch to a regular read
	}
	p.readers++
	return p
}

func (s *stream) addPageLocked(t *tail, after backlog.Position) *page {
	if t.pages == nil {
		t.pages = make(map[uint64]*page)
	}
	p := &page{stream: s, tail: t, after: after}
	t.pages[after.Sequence] = p
	return p
}

// releasePageLocked removes a reader. After the last reader is removed, the page and its
// prefetched successor are freed, unless they are recent or something else refers to them.
func (h *Hub) releasePageLocked(p *page) {
	p.readers--
	if p.readers > 0 {
		return
	}
	if next := p.next; next != nil {
		p.next = nil
		next.prefetchRefs--
		h.freePageIfUnusedLocked(next)
	}
	h.freePageIfUnusedLocked(p)
}

func (h *Hub) freePageIfUnusedLocked(p *page) {
	switch {
	case p.inUse():
	case p.started && !p.done:
		// The next subscription can still join the read. finishPage frees the page.
	case p.expiry != nil:
		p.unlinkLocked()
		h.pages.markUnused(p)
	default:
		p.unlinkLocked()
		h.pages.remove(p)
	}
}

// findRecentPageLocked returns a recent page of t that has the frame after a position and is
// still valid, or nil.
func (s *stream) findRecentPageLocked(t *tail, after backlog.Position) *page {
	if !s.canReusePagesLocked(t) || after.Sequence < s.state.Floor {
		return nil
	}
	for _, p := range slices.Backward(t.recentPages) {
		if p.hasFrameAfter(after) && p.validity == s.pageValidityLocked(p) {
			return p
		}
	}
	return nil
}

// canReusePagesLocked reports whether the hub would learn that t's pages have become stale.
// That takes a listen session, and a tail that stream.state describes.
func (s *stream) canReusePagesLocked(t *tail) bool {
	return !s.removed && !s.hub.disconnected.Load() && t == cmp.Or(s.closedTail, s.current)
}

// hasFrameAfter reports whether the page is cached and has the frame after a position. Like
// the store, it also compares the position's epoch.
func (p *page) hasFrameAfter(after backlog.Position) bool {
	entries := p.content.Load()
	if entries == nil || after.Sequence < p.after.Sequence {
		return false
	}
	i := after.Sequence - p.after.Sequence
	if i == 0 {
		return after == p.after
	}
	return i < uint64(len(*entries)) && (*entries)[i-1].position == after
}

// addRecentPageLocked makes a page that was just read available for reuse.
func (h *Hub) addRecentPageLocked(p *page) {
	t := p.tail
	if len(t.recentPages) == maxRecentPages {
		h.expirePageLocked(t.recentPages[0])
	}
	t.recentPages = append(t.recentPages, p)
	p.expiry = time.AfterFunc(pageLinger, func() {
		p.stream.mu.Lock()
		defer p.stream.mu.Unlock()
		h.expirePageLocked(p)
	})
}

// expirePageLocked removes a page from the recent pages, and frees it unless it is in use.
func (h *Hub) expirePageLocked(p *page) {
	t := p.tail
	i := slices.Index(t.recentPages, p)
	if i < 0 {
		return // the timer fired while the page was being expired
	}
	t.recentPages = slices.Delete(t.recentPages, i, i+1)
	if len(t.recentPages) == 0 {
		t.recentPages = nil
	}
	p.expiry.Stop()
	p.expiry = nil
	h.freePageIfUnusedLocked(p)
}

func (h *Hub) expireRecentPagesLocked(t *tail) {
	for len(t.recentPages) > 0 {
		h.expirePageLocked(t.recentPages[0])
	}
}

func (p *page) inUse() bool { return p.readers > 0 || p.prefetchRefs > 0 }

// unlinkLocked removes the page from its tail's index.
func (p *page) unlinkLocked() {
	if p.tail.pages[p.after.Sequence] == p {
		delete(p.tail.pages, p.after.Sequence)
	}
}

// runPageReader reads queued pages. Config.PageReaders instances run concurrently.
func (h *Hub) runPageReader(ctx context.Context) error {
	retry := newBackoff()
	for {
		p := h.pageQueue.take(ctx)
		if p == nil {
			return nil
		}
		h.pageLoop.Begin()
		err := h.readPage(ctx, p)
		h.pageLoop.End(err)
		if err != nil {
			h.warn(ctx, "page read failed", "channel", p.stream.name.Channel, "scope", p.stream.name.Scope, "error", err)
			h.retryPage(p)
			if !wait.Sleep(ctx, retry.NextBackOff()) {
				return nil
			}
			continue
		}
		retry.Reset()
	}
}

// readPage reads p. It returns only retryable errors. A permanent error is stored in
// p.err for the subscriptions that are waiting for the page.
func (h *Hub) readPage(ctx context.Context, p *page) error {
	request, needed := h.beginPage(p)
	if !needed {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, h.cfg.ReadTimeout)
	defer cancel()
	h.counters.pages.Add(1)
	result, err := h.reader.ReadPage(ctx, h.origin.Load(), request)
	switch {
	case errors.Is(err, backlog.ErrTrimmed), errors.Is(err, backlog.ErrEpochGone):
	case err != nil:
		return fmt.Errorf("page after %s: %w", p.after, err)
	case p.forEndedEpoch && !result.State.Closed:
		err = backlog.ErrEpochGone // a restore has undone the close
	default:
		err = checkPage(p, result.Frames)
	}
	h.finishPage(p, result.Frames, err)
	return nil
}

// retryPage requeues a failed page, unless it was only a prefetch.
func (h *Hub) retryPage(p *page) {
	p.stream.mu.Lock()
	defer p.stream.mu.Unlock()
	if p.forEndedEpoch || p.readers > 0 {
		p.started = false
		h.pageQueue.push(p)
		return
	}
	p.done = true
	p.unlinkLocked()
}

// beginPage returns the request for p, or false if p is no longer needed or is already
// being read.
func (h *Hub) beginPage(p *page) (backlog.PageRequest, bool) {
	s := p.stream
	s.mu.Lock()
	defer s.mu.Unlock()
	if p.forEndedEpoch {
		return h.newPageRequest(p, h.cfg.PageFrames), true
	}
	if p.started {
		return backlog.PageRequest{}, false
	}
	if !p.inUse() {
		p.unlinkLocked()
		return backlog.PageRequest{}, false
	}
	p.started = true
	p.validity = s.pageValidityLocked(p)
	// Read only up to the start of the tail, because later frames are already in memory.
	frames := min(uint64(h.cfg.PageFrames), max(1, saturatingSub(p.tail.base.Sequence, p.after.Sequence)))
	return h.newPageRequest(p, int(frames)), true
}

func (h *Hub) newPageRequest(p *page, frames int) backlog.PageRequest {
	return backlog.PageRequest{
		Stream:                  p.stream.name,
		StreamEpoch:             p.tail.streamEpoch,
		After:                   p.after,
		SubscriptionEstablished: true,
		MaxFrames:               frames,
		MaxBytes:                h.cfg.PageBytes,
		MayEndEarly:             true,
	}
}

// checkPage verifies that frames directly follow the page's position. An empty result is
// an error unless p.forEndedEpoch is set. A regular page is read only when the tail starts after
// the page's position, so at least one frame must exist.
func checkPage(p *page, frames []backlog.Frame) error {
	if len(frames) == 0 && !p.forEndedEpoch {
		return errPageNotContiguous
	}
	for i, f := range frames {
		if f.Position.Sequence != p.after.Sequence+1+uint64(i) {
			return errPageNotContiguous
		}
	}
	return nil
}

// finishPage stores the result of a page read and wakes its readers.
func (h *Hub) finishPage(p *page, frames []backlog.Frame, err error) {
	var hooks wakeHooks
	defer hooks.call()
	defer p.stream.containPanic()
	entries := h.newEntries(frames)
	p.stream.mu.Lock()
	defer p.stream.mu.Unlock()
	h.finishPageLocked(p, entries, err, &hooks)
}

func (h *Hub) finishPageLocked(p *page, entries []*entry, err error, hooks *wakeHooks) {
	s := p.stream
	if hole, ok := errors.AsType[*backlog.Hole](err); ok {
		s.recordHoleLocked(p.tail, *hole)
	} else if err == nil {
		p.tail.forgetAwaited(func(a backlog.Announcement) bool {
			sequence := a.Frame.Position.Sequence
			return sequence > p.after.Sequence && sequence-p.after.Sequence <= uint64(len(entries))
		})
	}
	if p.forEndedEpoch {
		s.applyDrainPageLocked(p.tail, entries, err, hooks)
		return
	}
	if err == nil && p.tail.contradicts(entries[len(entries)-1].position) {
		// The page was read after a failover, and the window holds frames that were lost.
		err = errPageNotContiguous
	}
	p.done, p.err = true, err
	reusable := s.canReusePagesLocked(p.tail)
	if err != nil || !p.inUse() && !reusable {
		p.unlinkLocked()
	} else {
		p.content.Store(&entries)
		h.pages.add(p, entries, p.readers == 0)
		if reusable {
			h.addRecentPageLocked(p)
		}
		h.freePageIfUnusedLocked(p)
	}
	p.waiters.wake(hooks)
}

// pageQueue schedules page reads round-robin by stream, so that a stream with many slow
// subscriptions does not delay the others.
type pageQueue struct {
	mu     sync.Mutex
	order  []*stream
	queued map[*stream][]*page
	// prefetches are served only when nothing else is queued.
	prefetches []*page
	ready      chan struct{}
}

func newPageQueue() *pageQueue {
	return &pageQueue{queued: make(map[*stream][]*page), ready: make(chan struct{}, 1)}
}

func (q *pageQueue) push(p *page) {
	q.mu.Lock()
	if len(q.queued[p.stream]) == 0 {
		q.order = append(q.order, p.stream)
	}
	q.queued[p.stream] = append(q.queued[p.stream], p)
	q.mu.Unlock()
	wait.Signal(q.ready)
}

// take blocks until a page is queued. It returns nil when ctx ends.
func (q *pageQueue) take(ctx context.Context) *page {
	for {
		if ctx.Err() != nil {
			return nil
		}
		if p := q.poll(); p != nil {
			return p
		}
		select {
		case <-ctx.Done():
			return nil
		case <-q.ready:
		}
	}
}

func (q *pageQueue) poll() *page {
	q.mu.Lock()
	defer q.mu.Unlock()
	if len(q.order) == 0 {
		return q.pollPrefetchLocked()
	}
	s := q.order[0]
	q.order = q.order[1:]
	pages := q.queued[s]
	p := pages[0]
	if len(pages) == 1 {
		delete(q.queued, s)
	} else {
		q.queued[s] = pages[1:]
		q.order = append(q.order, s)
	}
	if len(q.order)+len(q.prefetches) > 0 {
		// Wake another runPageReader goroutine.
		wait.Signal(q.ready)
	}
	return p
}

// pageCache limits the total size of pages by LRU eviction. Unused pages are evicted first.
// Even pages in use can be evicted, so that a stalled subscription cannot hold on to memory.
// Such a subscription rereads its page when it continues.
type pageCache struct {
	mu    sync.Mutex
	limit int
	bytes int
	// order holds the pages in use, and unused holds those that are kept only for reuse. Both
	// have the least recently used page at the front.
	order, unused *list.List
	// unusedBytes is the part of bytes that is in unused.
	unusedBytes int
}

func newPageCache(limit int) *pageCache {
	return &pageCache{limit: limit, order: list.New(), unused: list.New()}
}

// add caches a page. Prefetched pages are evicted before pages that are being read.
func (c *pageCache) add(p *page, entries []*entry, prefetched bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, e := range entries {
		p.bytes += e.bytes() + entryOverhead
	}
	c.bytes += p.bytes
	if prefetched {
		p.element = c.order.PushFront(p)
	} else {
		p.element = c.order.PushBack(p)
	}
	c.evictLocked()
}

// evictLocked enforces the limit. The last page in use is kept even if it exceeds the limit.
func (c *pageCache) evictLocked() {
	for c.bytes > c.limit && c.unused.Len() > 0 {
		c.removeLocked(c.unused.Front().Value.(*page))
	}
	for c.bytes > c.limit && c.order.Len() > 1 {
		c.removeLocked(c.order.Front().Value.(*page))
	}
}

// get marks p as recently used and returns its entries, or nil if it was evicted.
func (c *pageCache) get(p *page) []*entry {
	c.mu.Lock()
	defer c.mu.Unlock()
	if p.element == nil {
		return nil
	}
	if p.unused {
		c.unlistLocked(p)
		p.element = c.order.PushBack(p)
	} else {
		c.order.MoveToBack(p.element)
	}
	return *p.content.Load()
}

// markUnused makes p one of the first pages to be evicted, until the next get.
func (c *pageCache) markUnused(p *page) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if p.element == nil {
		return
	}
	c.unlistLocked(p)
	p.element, p.unused = c.unused.PushBack(p), true
	c.unusedBytes += p.bytes
	c.evictLocked()
}

// unlistLocked removes a cached page from the list that holds it.
func (c *pageCache) unlistLocked(p *page) {
	if p.unused {
		c.unused.Remove(p.element)
		c.unusedBytes -= p.bytes
	} else {
		c.order.Remove(p.element)
	}
	p.element, p.unused = nil, false
}

func (c *pageCache) remove(p *page) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.removeLocked(p)
}

func (c *pageCache) removeLocked(p *page) {
	if p.element == nil {
		return
	}
	c.unlistLocked(p)
	c.bytes -= p.bytes
	p.content.Store(nil)
}

func (c *pageCache) totalBytes() int {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.bytes
}

// pageValidity is a snapshot of the hub and stream state, taken when a page read starts. A
// prefetched or recent page is used only if the snapshot still matches the current state.
type pageValidity struct {
	// sessionID and disconnected describe the hub's LISTEN connection. The page is stale
	// once that connection ends, because the database may have failed over to a server that
	// lacks the page's rows.
	sessionID    uint64
	disconnected bool
	// tailIsCurrent is false once the stream has been closed or replaced, after which the
	// page's rows may be deleted.
	tailIsCurrent bool
	// trimmed is true if rows of the page may have been deleted.
	trimmed bool
}

func (s *stream) pageValidityLocked(p *page) pageValidity {
	tailIsCurrent := p.tail == s.current
	return pageValidity{
		sessionID:     s.hub.sessionID.Load(),
		disconnected:  s.hub.disconnected.Load(),
		tailIsCurrent: tailIsCurrent,
		trimmed:       tailIsCurrent && p.after.Sequence < s.state.Floor,
	}
}

// prefetchLocked queues a read of the page after p, so that the query overlaps with
// sending p. lastPos is the position of p's final frame. Prefetching stays at
// most one page ahead, and is skipped if the cache is full or a subscription is waiting
// for another page.
func (h *Hub) prefetchLocked(p *page, lastPos backlog.Position) {
	t := p.tail
	if p.next != nil || lastPos.Sequence >= t.base.Sequence {
		return
	}
	next := t.pages[lastPos.Sequence]
	if next == nil {
		if p.stream.findRecentPageLocked(t, lastPos) != nil || !h.pages.hasCapacity(h.cfg.PageBytes) {
			return
		}
		next = p.stream.addPageLocked(t, lastPos)
		if !h.pageQueue.pushPrefetch(next) {
			next.unlinkLocked()
			return
		}
	}
	p.next = next
	next.prefetchRefs++
}

// maxQueuedPrefetches caps the prefetch queue. If the queue fills up, the store is too slow
// for further prefetching to help.
const maxQueuedPrefetches = 16

// pushPrefetch queues p at low priority. It returns false if regular reads are queued or
// the prefetch queue is full.
func (q *pageQueue) pushPrefetch(p *page) bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	if len(q.order) > 0 || len(q.prefetches) >= maxQueuedPrefetches {
		return false
	}
	q.prefetches = append(q.prefetches, p)
	wait.Signal(q.ready)
	return true
}

func (q *pageQueue) pollPrefetchLocked() *page {
	if len(q.prefetches) == 0 {
		return nil
	}
	p := q.prefetches[0]
	q.prefetches = q.prefetches[1:]
	if len(q.prefetches) > 0 {
		wait.Signal(q.ready)
	}
	return p
}

// hasCapacity reports whether bytes fit without evicting a page that is in use.
func (c *pageCache) hasCapacity(bytes int) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.bytes-c.unusedBytes+bytes <= c.limit
}
