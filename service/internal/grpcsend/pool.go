package grpcsend

import (
	"runtime"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
)

// These limits keep SendMsg from blocking. grpc-go blocks a send once a stream's
// unwritten messages add up to WriteQuota bytes. MaxInFlight-1 messages of the largest
// size (MaxMessageBytes plus MaxSuffixBytes) add up to less than that, so one more
// message can always be sent.
const (
	// WriteQuota mirrors grpc-go's private per-stream write quota.
	WriteQuota = 64 << 10
	// MaxMessageBytes is the largest message, excluding its Suffix, that may be in flight
	// together with others. A larger message is sent alone.
	MaxMessageBytes = 16 << 10
	// MaxSuffixBytes is the largest Message.Suffix that a Stream may leave out of a message's size.
	MaxSuffixBytes = 64
	// MaxInFlight is the maximum number of unwritten messages per Stream.
	MaxInFlight = 4
)

// maxBatchStreams is the number of streams that a worker flushes before it moves on to the next
// connection.
const maxBatchStreams = 256

// Flusher produces the messages of a [Stream]. The pool calls its methods from one
// goroutine at a time, possibly after [Stream.Close]. They must not block.
type Flusher interface {
	// Flush sends pending messages for as long as [Stream.CanSend] allows. now is the time
	// at which the worker started its current batch, so it may be slightly stale.
	Flush(now time.Time)
	// CheckIdle reports whether the stream needs a Flush to send a heartbeat. It also returns
	// the deadline for the next check, which must be at most Pool.IdleInterval after now.
	CheckIdle(now time.Time) (due bool, next time.Time)
}

// Stream schedules the sends of one streaming call on a [Pool]. Wake is safe for
// concurrent use; the caller must serialize the other methods.
type Stream struct {
	pool    *Pool
	flusher Flusher
	tracker *Tracker
	// woken is true while a Flush is scheduled.
	woken atomic.Bool
	// blocked is true while a message is waiting for earlier ones to be written.
	blocked atomic.Bool
	// largeInFlight is true while a message above MaxMessageBytes may be in flight.
	largeInFlight bool
	// index is the stream's position in writeQueue.streams, guarded by writeQueue.mu.
	index int
}

// Open registers the stream with conn. It must be called before any other method.
func (s *Stream) Open(pool *Pool, conn *Conn, flusher Flusher) {
	s.pool = pool
	s.flusher = flusher
	s.tracker = NewTracker(conn)
	s.tracker.onWritesDone.Store(new(s.onWritesDone))

	q := &conn.queue
	q.mu.Lock()
	defer q.mu.Unlock()
	s.index = len(q.streams)
	q.streams = append(q.streams, s)
	switch {
	case len(q.streams) > 1: // the timer is already running and will fire within IdleInterval
	case q.idleTimer == nil:
		q.idleTimer = time.AfterFunc(pool.IdleInterval, func() { pool.requestIdleCheck(q) })
	default:
		q.idleTimer.Reset(pool.IdleInterval)
	}
}

// Close unregisters the stream. It must be called exactly once.
func (s *Stream) Close() {
	s.blocked.Store(false)
	q := &s.tracker.conn.queue
	q.mu.Lock()
	defer q.mu.Unlock()
	last := len(q.streams) - 1
	q.streams[s.index] = q.streams[last]
	q.streams[s.index].index = s.index
	q.streams[last] = nil
	q.streams = q.streams[:last]
	if last == 0 {
		q.streams = nil
		q.idleTimer.Stop()
	}
}

// Tracker returns the tracker that counts the stream's messages.
func (s *Stream) Tracker() *Tracker { return s.tracker }

// Wake schedules a Flush. It never blocks, and repeated calls are coalesced.
func (s *Stream) Wake() {
	if s.woken.Swap(true) {
		return
	}
	if q := &s.tracker.conn.queue; q.add(s) {
		s.pool.push(q)
	}
}

// CanSend reports whether a message of size bytes can be sent without blocking. It also
// returns the number of messages in flight. If ok is false, the pool calls Flush again once
// all messages in flight have been written.
func (s *Stream) CanSend(size int) (ok bool, inFlight int64) {
	inFlight = s.tracker.InFlight()
	if inFlight == 0 {
		s.largeInFlight = false
		return true, 0
	}
	if inFlight < MaxInFlight && !s.largeInFlight && size <= MaxMessageBytes {
		return true, inFlight
	}
	s.blocked.Store(true)
	// The last write may have finished before s.blocked was set, in which case it did
	// not wake the stream.
	if s.tracker.InFlight() == 0 {
		s.blocked.Store(false)
		return true, 0
	}
	return false, inFlight
}

// Send sets m.Tracker and sends m on stream. Call it only after CanSend(size) returns true.
func (s *Stream) Send(stream grpc.ServerStream, m *Message, size int) error {
	s.largeInFlight = s.largeInFlight || size > MaxMessageBytes
	m.Tracker = s.tracker
	return stream.SendMsg(m)
}

func (s *Stream) onWritesDone() {
	if s.blocked.Load() && s.blocked.Swap(false) {
		s.Wake()
	}
}

// Pool flushes streams on at most GOMAXPROCS workers, which exit when there is no work.
// Streams share workers because waking a goroutine for each stream would cost more than the
// send itself. Workers flush a connection's streams in batches, which also lets grpc-go
// combine their writes.
//
// Set the exported fields before first use. A Pool is safe for concurrent use.
type Pool struct {
	// IdleInterval is the maximum time between a stream's CheckIdle calls. Required.
	IdleInterval time.Duration
	// Spawn starts a worker, and lets tests control scheduling. If Spawn is nil, each worker
	// runs in a new goroutine.
	Spawn func(worker func())

	mu sync.Mutex // guards the fields below
	// ready holds the queues of connections with work, in round-robin order.
	ready   []*writeQueue
	workers int
	// idle is signaled when workers drops to zero. Wait creates it.
	idle *sync.Cond
}

// Wait blocks until no worker is running. A later call to Stream.Wake may still start a
// new worker.
func (p *Pool) Wait() {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.idle == nil {
		p.idle = sync.NewCond(&p.mu)
	}
	for p.workers > 0 {
		p.idle.Wait()
	}
}

func (p *Pool) requestIdleCheck(q *writeQueue) {
	q.mu.Lock()
	q.idleCheckDue = true
	wasScheduled := q.scheduled
	q.scheduled = true
	q.mu.Unlock()
	if !wasScheduled {
		p.push(q)
	}
}

func (p *Pool) push(q *writeQueue) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.ready = append(p.ready, q)
	if p.workers >= runtime.GOMAXPROCS(0) {
		return
	}
	p.workers++
	if p.Spawn != nil {
		p.Spawn(p.work)
	} else {
		go p.work()
	}
}

func (p *Pool) work() {
	for q := p.nextQueue(nil); q != nil; {
		now := time.Now()
		batch, ok := q.nextBatch(now)
		if !ok {
			q = p.nextQueue(nil)
			continue
		}
		for i, s := range batch {
			batch[i] = nil
			s.woken.Store(false) // clear before Flush, so that a concurrent Wake schedules another Flush
			s.flusher.Flush(now)
		}
		q = p.nextQueue(q)
	}
}

// nextQueue removes and returns the first queue in p.ready. If unfinishedQueue is not nil, it
// is appended to p.ready beforehand. If no queue is ready, nextQueue returns nil and the
// worker must exit.
func (p *Pool) nextQueue(unfinishedQueue *writeQueue) *writeQueue {
	p.mu.Lock()
	defer p.mu.Unlock()
	if unfinishedQueue != nil {
		p.ready = append(p.ready, unfinishedQueue)
	}
	if len(p.ready) == 0 {
		p.ready = nil
		p.workers--
		if p.workers == 0 && p.idle != nil {
			p.idle.Broadcast()
		}
		return nil
	}
	q := p.ready[0]
	p.ready[0] = nil
	p.ready = p.ready[1:]
	return q
}

// writeQueue tracks which streams of one connection need a Flush. Streams are flushed in
// rounds: a stream that is woken during a round waits for the next round.
type writeQueue struct {
	// round[next:] holds the streams still to be flushed in the current round. Only the
	// worker that holds the queue accesses these two fields.
	round []*Stream
	next  int

	mu sync.Mutex // guards the fields below
	// woken holds the streams for the next round.
	woken []*Stream
	// scheduled is true while the queue is in Pool.ready or held by a worker.
	scheduled bool
	// streams holds the connection's open streams.
	streams []*Stream
	// idleTimer sets idleCheckDue while there are open streams. The streams share one timer
	// so that their heartbeats are written together. A heartbeat written on its own would
	// cost as much as sending a frame.
	idleTimer    *time.Timer
	idleCheckDue bool
}

// add queues s for the next round, and reports whether the caller must push q to the pool.
func (q *writeQueue) add(s *Stream) bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.woken = append(q.woken, s)
	wasScheduled := q.scheduled
	q.scheduled = true
	return !wasScheduled
}

// nextBatch returns the next streams to flush. The caller must requeue q if and only if
// ok is true. If only an idle check is pending, ok is true and the batch is empty.
func (q *writeQueue) nextBatch(now time.Time) (batch []*Stream, ok bool) {
	if q.next == len(q.round) {
		q.checkIdle(now)
		if !q.startRound() {
			return nil, false
		}
	}
	batch = q.round[q.next:min(q.next+maxBatchStreams, len(q.round))]
	q.next += len(batch)
	return batch, true
}

// startRound moves the woken streams into a new round. If there is no work, it marks q as
// unscheduled and returns false.
func (q *writeQueue) startRound() bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	if len(q.woken) == 0 && !q.idleCheckDue {
		q.scheduled = false
		return false
	}
	q.round, q.woken, q.next = q.woken, q.round[:0], 0
	return true
}

// checkIdle wakes idle streams and resets the timer, if a check is due. It calls CheckIdle
// without q.mu, because flushers call Wake and Close while holding their own locks.
func (q *writeQueue) checkIdle(now time.Time) {
	streams := q.streamsToCheck()
	if len(streams) == 0 {
		return
	}
	var earliest time.Time
	idle := streams[:0]
	for _, s := range streams {
		due, next := s.flusher.CheckIdle(now)
		if due && !s.woken.Swap(true) {
			idle = append(idle, s)
		}
		if earliest.IsZero() || next.Before(earliest) {
			earliest = next
		}
	}
	q.mu.Lock()
	defer q.mu.Unlock()
	q.woken = append(q.woken, idle...)
	if len(q.streams) > 0 {
		q.idleTimer.Reset(earliest.Sub(now))
	}
}

func (q *writeQueue) streamsToCheck() []*Stream {
	q.mu.Lock()
	defer q.mu.Unlock()
	if !q.idleCheckDue {
		return nil
	}
	q.idleCheckDue = false
	return slices.Clone(q.streams)
}
