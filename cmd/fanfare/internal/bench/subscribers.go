package bench

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/fanfare-io/fanfare/cmd/fanfare/internal/bench/load"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
)

// subscriberPool is a set of live subscriptions to one stream. It verifies that frames
// arrive in order. Once all subscriptions have received a frame, the pool notifies the
// limiter, which keeps the publisher from getting too far ahead.
type subscriberPool struct {
	conns   []*poolConn
	limiter *publishLimiter
	// deliveredConnCounts holds one counter per frame, indexed by sequence % ringSize. It
	// counts the connections on which every subscriber has received the frame.
	deliveredConnCounts [ringSize]atomic.Int32

	// remaining counts subscribers that have not caught up. The ready channel is closed
	// when the count reaches zero.
	remaining atomic.Int64
	ready     chan struct{}
	failed    chan error // holds the first error
}

// ringSize is the size of the per-frame counter rings. It must exceed the number of
// frames by which the publisher can get ahead of the slowest subscriber.
const ringSize = 1 << 13

// poolConn holds the subscribers on one connection. While frames are in flight, only the
// connection's read goroutine may access its counters and subscribers.
type poolConn struct {
	pool        *subscriberPool
	conn        *load.Conn
	subscribers []subscriber
	stalled     []stalledSubscriber
	// messages counts the messages that contained frames.
	messages uint64
	// received holds one counter per frame, indexed by sequence % ringSize. It counts
	// this connection's subscribers that have received the frame.
	received [ringSize]int32
	// arrivals is nil unless latency is being recorded.
	arrivals atomic.Pointer[arrivalLog]
}

// arrivalLog records one connection's deliveries. Read it only when no frames are in flight.
type arrivalLog struct {
	startedAt time.Time
	entries   []arrival
}

// arrival is one delivery, timed relative to arrivalLog.startedAt.
type arrival struct {
	sequence uint64
	elapsed  time.Duration
}

// subscriber is the load.StreamHandler of one subscription in a pool.
type subscriber struct {
	conn     *poolConn
	order    load.OrderChecker
	caughtUp bool
}

// poolConfig describes a subscriberPool.
type poolConfig struct {
	channel     string
	connections int
	subscribers int
	// stalled is the number of additional subscriptions that stop reading.
	stalled int
}

// stalledWindowBytes is the HTTP/2 flow-control window of a stalled subscription. The server
// can send this many bytes before it is blocked.
const stalledWindowBytes = 16 << 10

// open subscribes and waits until every subscription has caught up. The caller must
// close the pool, even after an error.
func (cfg poolConfig) open(ctx context.Context, server *Server, limiter *publishLimiter) (*subscriberPool, error) {
	cfg.connections = min(cfg.connections, cfg.subscribers)
	pool := &subscriberPool{
		conns: make([]*poolConn, cfg.connections), limiter: limiter,
		ready: make(chan struct{}), failed: make(chan error, 1),
	}
	if cfg.subscribers+cfg.stalled > cfg.connections*maxCallsPerConnection {
		return pool, errTooFewConnections
	}
	pool.remaining.Store(int64(cfg.subscribers + cfg.stalled))
	dialers, openCtx := errgroup.WithContext(ctx)
	dialers.SetLimit(maxConcurrentDials)
	for i := range pool.conns {
		dialers.Go(func() error { return pool.openConn(openCtx, server, cfg, i) })
	}
	if err := dialers.Wait(); err != nil {
		return pool, err
	}
	return pool, pool.awaitCaughtUp(ctx)
}

// openConn dials connection i and starts its share of the subscriptions.
func (pool *subscriberPool) openConn(ctx context.Context, server *Server, cfg poolConfig, i int) error {
	conn, err := server.dial(ctx, load.Options{StreamWindow: stalledWindowBytes})
	if err != nil {
		return err
	}
	pc := &poolConn{pool: pool, conn: conn, subscribers: make([]subscriber, partitionSize(cfg.subscribers, cfg.connections, i)), stalled: make([]stalledSubscriber, partitionSize(cfg.stalled, cfg.connections, i))}
	pool.conns[i] = pc
	request := liveRequests(cfg.channel, 1)(0)
	for n := range pc.subscribers {
		pc.subscribers[n].conn = pc
		if err := conn.Subscribe(request, &pc.subscribers[n]); err != nil {
			return err
		}
	}
	for n := range pc.stalled {
		pc.stalled[n].conn = pc
		if err := conn.SubscribeStalled(request, &pc.stalled[n]); err != nil {
			return err
		}
	}
	return nil
}

// partitionSize returns the size of part i when n items are distributed round-robin.
func partitionSize(n, parts, i int) int { return (n - i + parts - 1) / parts }

// awaitCaughtUp waits until every subscription has caught up.
func (pool *subscriberPool) awaitCaughtUp(ctx context.Context) error {
	timeout := time.NewTimer(catchUpTimeout)
	defer timeout.Stop()
	select {
	case <-pool.ready:
		return nil
	case err := <-pool.failed:
		return err
	case <-timeout.C:
		return fmt.Errorf("%d subscriptions have not caught up after %s", pool.remaining.Load(), catchUpTimeout)
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}

func (pool *subscriberPool) fail(err error) {
	select {
	case pool.failed <- err:
	default: // keep the first error
	}
}

// close ends all subscriptions and returns the error recorded by fail, if any.
func (pool *subscriberPool) close() error {
	var closers sync.WaitGroup
	for _, pc := range pool.conns {
		if pc != nil {
			closers.Go(func() { pc.conn.Close() })
		}
	}
	closers.Wait()
	return pool.failure()
}

// failure returns the error recorded by fail, if any.
func (pool *subscriberPool) failure() error {
	select {
	case err := <-pool.failed:
		return err
	default:
		return nil
	}
}

// startRecording starts logging arrivals. The logs are preallocated with the given total
// capacity. Call it only when no frames are in flight.
func (pool *subscriberPool) startRecording(startedAt time.Time, capacity int) []*arrivalLog {
	recorded := make([]*arrivalLog, len(pool.conns))
	for i, pc := range pool.conns {
		recorded[i] = &arrivalLog{startedAt: startedAt, entries: make([]arrival, 0, capacity/len(pool.conns))}
		pc.arrivals.Store(recorded[i])
	}
	return recorded
}

func (pool *subscriberPool) stopRecording() {
	for _, pc := range pool.conns {
		pc.arrivals.Store(nil)
	}
}

func (s *subscriber) Subscribed(after uint64, _ time.Time) { s.order.Begin(after) }

func (s *subscriber) Frames(n int, first, last uint64, _ int, at time.Time) {
	s.conn.messages++
	s.order.Frames(n, first, last)
	if err := s.order.Err(); err != nil {
		s.conn.pool.fail(err)
		return
	}
	if r := s.conn.arrivals.Load(); r != nil {
		for sequence := first; sequence <= last; sequence++ {
			r.entries = append(r.entries, arrival{sequence, at.Sub(r.startedAt)})
		}
	}
	s.conn.markReceived(first, last)
}

// markReceived records that one subscriber has received the frames first through last. It
// advances the limiter for each frame that has now reached every subscriber. The limiter
// needs only a count, because every subscriber receives the frames in order.
func (pc *poolConn) markReceived(first, last uint64) {
	pool := pc.pool
	for sequence := first; sequence <= last; sequence++ {
		i := sequence % ringSize
		if pc.received[i]++; int(pc.received[i]) < len(pc.subscribers) {
			continue
		}
		pc.received[i] = 0
		if int(pool.deliveredConnCounts[i].Add(1)) == len(pool.conns) {
			pool.deliveredConnCounts[i].Store(0)
			pool.limiter.recordDelivered(1)
		}
	}
}

func (s *subscriber) Notice(kind load.NoticeKind, _ time.Time) {
	s.order.Notice(kind)
	if err := s.order.Err(); err != nil {
		s.conn.pool.fail(err)
	}
	s.conn.pool.countCaughtUp(kind, &s.caughtUp)
}

// countCaughtUp decrements pool.remaining on a subscription's first CaughtUp notice.
func (pool *subscriberPool) countCaughtUp(kind load.NoticeKind, caughtUp *bool) {
	if kind != load.CaughtUp || *caughtUp {
		return
	}
	*caughtUp = true
	if pool.remaining.Add(-1) == 0 {
		close(pool.ready)
	}
}

func (s *subscriber) End(err error) {
	if !errors.Is(err, load.ErrClosed) {
		s.conn.pool.fail(unexpectedEnd(err))
	}
}

// stalledSubscriber is a subscription that stops reading. Its frames must be in order,
// but the server may disconnect it.
type stalledSubscriber struct {
	conn     *poolConn
	order    load.OrderChecker
	caughtUp bool
	frames   atomic.Uint64
}

func (s *stalledSubscriber) Subscribed(after uint64, _ time.Time) { s.order.Begin(after) }

func (s *stalledSubscriber) Frames(n int, first, last uint64, _ int, _ time.Time) {
	s.order.Frames(n, first, last)
	if err := s.order.Err(); err != nil {
		s.conn.pool.fail(err)
	}
	s.frames.Add(uint64(n))
}

func (s *stalledSubscriber) Notice(kind load.NoticeKind, _ time.Time) {
	s.conn.pool.countCaughtUp(kind, &s.caughtUp)
}

func (s *stalledSubscriber) End(error) {}

// messageCount returns the total number of messages that contained frames. Call it only when
// no frames are in flight.
func (pool *subscriberPool) messageCount() (n uint64) {
	for _, pc := range pool.conns {
		n += pc.messages
	}
	return n
}

// verifyStalled checks that the stalled subscriptions really fell behind.
func (pool *subscriberPool) verifyStalled() error {
	published := pool.limiter.delivered.Load()
	for _, pc := range pool.conns {
		for i := range pc.stalled {
			if pc.stalled[i].frames.Load() >= published {
				return fmt.Errorf("stalled subscription received all %d frames; increase --bytes, --rate or --time", published)
			}
		}
	}
	return nil
}

// replayGroup is a set of subscriptions that start together and replay a backlog.
type replayGroup struct {
	conns   []*load.Conn
	members []replayMember
	// frames is the number of frames that each subscription must receive.
	frames uint64

	// remaining counts members that have not caught up. The done channel is closed when
	// the count reaches zero.
	remaining atomic.Int64
	done      chan struct{}
	// startedAt is when the first connection was established, and finishedAt when the
	// last member caught up.
	startedAt, finishedAt time.Time
	// failed holds the first error.
	failed chan error
}

// replayMember is the load.StreamHandler of one subscription in a replayGroup.
type replayMember struct {
	group              *replayGroup
	order              load.OrderChecker
	caughtUp, complete bool
}

// maxConcurrentDials limits concurrent connection attempts, so that they do not overflow
// the server's accept queue.
const maxConcurrentDials = 64

var errTooFewConnections = errors.New("too many subscriptions per connection (limit 10,000); increase --connections")

const maxCallsPerConnection = 10_000

// subscribeAll opens n subscriptions and waits until each has received the given number
// of frames, followed by CaughtUp. The caller must close the group, even after an error.
func subscribeAll(ctx context.Context, server *Server, connections, n int, frames uint64, request func(i int) *fanfarev1.SubscribeRequest) (*replayGroup, error) {
	g := &replayGroup{
		conns: make([]*load.Conn, min(connections, n)), members: make([]replayMember, n), frames: frames,
		done: make(chan struct{}), failed: make(chan error, 1),
	}
	if n > len(g.conns)*maxCallsPerConnection {
		return g, errTooFewConnections
	}
	g.remaining.Store(int64(n))
	dialers, openCtx := errgroup.WithContext(ctx)
	dialers.SetLimit(maxConcurrentDials)
	for i := range g.conns {
		dialers.Go(func() error { return g.open(openCtx, server, i, request) })
	}
	if err := dialers.Wait(); err != nil {
		return g, err
	}
	return g, g.awaitCaughtUp(ctx)
}

// open dials connection i and starts its share of the subscriptions.
func (g *replayGroup) open(ctx context.Context, server *Server, i int, request func(int) *fanfarev1.SubscribeRequest) error {
	conn, err := server.dial(ctx, load.Options{})
	if err != nil {
		return err
	}
	g.conns[i] = conn
	if i == 0 {
		g.startedAt = time.Now()
	}
	for m := i; m < len(g.members); m += len(g.conns) {
		g.members[m].group = g
		if err := conn.Subscribe(request(m), &g.members[m]); err != nil {
			return err
		}
	}
	return nil
}

// catchUpTimeout limits the wait for subscriptions to catch up.
const catchUpTimeout = 60 * time.Second

func (g *replayGroup) awaitCaughtUp(ctx context.Context) error {
	ticker, previousRemaining := time.NewTicker(catchUpTimeout), g.remaining.Load()
	defer ticker.Stop()
	for {
		select {
		case <-g.done:
			return g.failure()
		case err := <-g.failed:
			return err
		case <-ticker.C:
			remaining := g.remaining.Load()
			if remaining == previousRemaining {
				return fmt.Errorf("%d of %d subscriptions have not caught up; no progress for %s", remaining, len(g.members), catchUpTimeout)
			}
			previousRemaining = remaining
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
}

// failure returns the error recorded by fail, if any.
func (g *replayGroup) failure() error {
	select {
	case err := <-g.failed:
		return err
	default:
		return nil
	}
}

// close ends all subscriptions and returns the error recorded by fail, if any.
func (g *replayGroup) close() error {
	var closers sync.WaitGroup
	for _, conn := range g.conns {
		if conn != nil {
			closers.Go(func() { conn.Close() })
		}
	}
	closers.Wait()
	return g.failure()
}

func (g *replayGroup) fail(err error) {
	select {
	case g.failed <- err:
	default: // keep the first error
	}
}

func (m *replayMember) Subscribed(after uint64, at time.Time) {
	m.order.Begin(after)
	if after != 0 && m.group.frames != 0 {
		m.group.fail(fmt.Errorf("replay started after frame %d instead of at the beginning", after))
	}
}

func (m *replayMember) Frames(n int, first, last uint64, _ int, at time.Time) {
	m.order.Frames(n, first, last)
	m.check(at)
}

func (m *replayMember) Notice(kind load.NoticeKind, at time.Time) {
	m.order.Notice(kind)
	if kind == load.CaughtUp {
		m.caughtUp = true
	}
	m.check(at)
}

// check verifies the member's deliveries and records its completion.
func (m *replayMember) check(at time.Time) {
	g := m.group
	if err := m.order.Err(); err != nil {
		g.fail(err)
		return
	}
	switch {
	case m.order.Last() > g.frames:
		g.fail(fmt.Errorf("received frame %d, but only %d were published", m.order.Last(), g.frames))
	case m.caughtUp && m.order.Last() < g.frames:
		g.fail(fmt.Errorf("received CaughtUp after frame %d of %d", m.order.Last(), g.frames))
	case m.caughtUp && !m.complete:
		m.complete = true
		if g.remaining.Add(-1) == 0 {
			g.finishedAt = at
			close(g.done)
		}
	}
}

func (m *replayMember) End(err error) {
	if errors.Is(err, load.ErrClosed) {
		return
	}
	m.group.fail(unexpectedEnd(err))
}

// unexpectedEnd returns the error for a subscription that the server ended.
func unexpectedEnd(err error) error {
	return fmt.Errorf("subscription ended unexpectedly: %w", cmp.Or(err, io.EOF))
}

func (pool *subscriberPool) size() (n int) {
	for _, pc := range pool.conns {
		if pc != nil {
			n += len(pc.subscribers)
		}
	}
	return n
}
