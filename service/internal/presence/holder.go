// Package presence tracks the members whose connections one process holds, and reports them to
// a [backlog.PresenceStore]. Replicas, edges and the failover server each run one [Holder].
//
// The holder counts each member's connections in memory, so the store sees a removal only when
// the last connection has been gone for a grace period. Changes go to the store in numbered
// batches, one at a time, and every batch renews the holder's one lease.
//
// There is one recovery rule. If the store does not expect a batch's number, the holder takes a
// new ID and reports all members again, and the old ID expires. That covers lost commits,
// unknown outcomes and long pauses.
//
// If the store rejects a batch's content, the holder halves the batch until the rejected change
// is alone, and then drops that member.
package presence

import (
	"cmp"
	"container/list"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/logsample"
	"github.com/fanfare-io/fanfare/backlog/wait"
	"github.com/fanfare-io/fanfare/service/internal/limits"
)

// DefaultGrace is the default of [Config.Grace].
const DefaultGrace = 10 * time.Second

const (
	// reportTimeout leaves time for several attempts within one lease.
	reportTimeout = 10 * time.Second
	retryDelay    = time.Second
)

// ErrStreamFull rejects a join. It also ends a membership if the holder's lease ran out and
// other members filled the stream in the meantime.
var ErrStreamFull = fmt.Errorf("stream is full: the limit is %d members", backlog.MaxMembers)

// ErrJoinRejected ends a membership whose change the store has rejected for good.
var ErrJoinRejected error = &backlog.LimitError{Field: "join", Message: "was rejected by the store; see the server log"}

// Config configures a [Holder]. Zero values select the defaults.
type Config struct {
	// Grace is how long a member stays after its last connection has ended. Default: 10s.
	Grace time.Duration
	// RenewInterval is the time between batches while nothing changes. It must be well below
	// the store's lease. Default: 10s.
	RenewInterval time.Duration
	// Logger defaults to slog.Default().
	Logger *slog.Logger
	// Loops, if not nil, tracks the holder as "presence".
	Loops *backlog.Loops
}

// Stats holds a holder's metrics.
type Stats struct {
	// Members includes those in their grace period. A name counts once for each stream.
	Members int
	// Applied, Failed and OutOfOrder count batches by their result.
	Applied, Failed, OutOfOrder uint64
	// Rejected counts the members that found their stream full.
	Rejected uint64
}

// Holder holds the members of one process. It is safe for concurrent use.
type Holder struct {
	store   backlog.PresenceStore
	cfg     Config
	wakeup  chan struct{}
	sampler logsample.Sampler
	loop    *backlog.Loop

	// Only Run uses these two. sequence is the number of the last batch that was applied.
	id, sequence uint64

	mu      sync.Mutex // guards the fields below, and all members
	members map[memberKey]*member
	// queue holds each *member whose state the store may not have, oldest first.
	queue    list.List
	draining bool
	stats    Stats
}

type memberKey struct {
	stream backlog.StreamName
	name   string
}

type member struct {
	memberKey
	info        string
	connections map[*Membership]struct{}
	// version increases with each join, and with each change after a grace period.
	version uint64
	queued  *list.Element // nil if the member is not in Holder.queue
	// sent is true if the store may have the member. left is true after the grace period.
	sent, left bool
	// stored is true if a batch with the member was applied under the current ID.
	stored bool
	// graceAccount is charged one subscription while the member has no connection.
	graceAccount *limits.Account
	graceTimer   *time.Timer
	// infoTimer runs after the connection that set info has ended.
	infoTimer *time.Timer
}

// New returns a holder. Joins are confirmed only while Run is running.
func New(store backlog.PresenceStore, cfg Config) *Holder {
	cfg.Grace = cmp.Or(cfg.Grace, DefaultGrace)
	cfg.RenewInterval = cmp.Or(cfg.RenewInterval, 10*time.Second)
	cfg.Logger = cmp.Or(cfg.Logger, slog.Default())
	h := &Holder{store: store, cfg: cfg, loop: cfg.Loops.Add("presence"), wakeup: make(chan struct{}, 1), members: map[memberKey]*member{}}
	h.takeNewID()
	return h
}

// Store returns the store that the holder reports to.
func (h *Holder) Store() backlog.PresenceStore { return h.store }

// Stats returns the current metrics.
func (h *Holder) Stats() Stats {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.stats.Members = len(h.members)
	return h.stats
}

// Drain keeps the members whose connections end from now on. They stay until the lease ends
// after Run has returned, which gives their clients time to join through another holder.
func (h *Holder) Drain() {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.draining = true
}

func (h *Holder) enqueueLocked(m *member) {
	if m.queued == nil {
		m.queued = h.queue.PushBack(m)
	}
	wait.Signal(h.wakeup)
}

func (h *Holder) dequeueLocked(m *member) {
	if m.queued != nil {
		h.queue.Remove(m.queued)
		m.queued = nil
	}
}

func (h *Holder) removeLocked(m *member) {
	m.endGrace()
	h.dequeueLocked(m)
	delete(h.members, m.memberKey)
}

// Run reports changes and renews the lease until ctx is canceled, and then returns nil. It
// removes no members when it stops. A holder without members does not use the store.
func (h *Holder) Run(ctx context.Context) error {
	for {
		wakeup, delay := h.wakeup, h.cfg.RenewInterval
		if err := h.flush(ctx); err != nil && ctx.Err() == nil {
			h.sampler.Log(ctx, h.cfg.Logger, slog.LevelWarn, "cannot report presence; will retry", "error", err)
			wakeup, delay = nil, min(delay, retryDelay)
		}
		select {
		case <-ctx.Done():
			return nil
		case <-wakeup:
		case <-time.After(delay):
			if h.Stats().Members == 0 {
				h.takeNewID() // the old ID is no longer renewed
			}
		}
	}
}

func (h *Holder) takeNewID() {
	h.id = 1 + rand.Uint64N(math.MaxInt64)
	h.sequence = 0
}

// sentChange identifies the state of a member that a batch carries.
type sentChange struct {
	member  *member
	version uint64
}

// flush sends batches until the queue is empty, but at least one if there are members.
func (h *Holder) flush(ctx context.Context) error {
	recovered := false // prevents a busy loop if the store rejects the new ID too
	limit, overloaded := backlog.MaxPresenceChanges, false
	for more := h.Stats().Members > 0; more; {
		batch, sent := h.nextBatch(limit, overloaded)
		reportCtx, cancel := context.WithTimeout(ctx, reportTimeout)
		h.loop.Begin()
		rejected, err := h.store.ReportPresence(reportCtx, batch)
		h.loop.End(err)
		cancel()
		overloaded = err == nil && len(sent) == backlog.MaxPresenceChanges
		_, invalid := errors.AsType[*backlog.LimitError](err)
		permanent := invalid || errors.Is(err, backlog.ErrRejected)
		switch {
		case err == nil:
			h.sequence++
			limit = min(2*limit, backlog.MaxPresenceChanges)
			more = h.onApplied(sent, rejected)
		case permanent && len(sent) > 1:
			limit = len(sent) / 2
		case permanent && len(sent) == 1:
			m := sent[0].member
			h.sampler.Log(ctx, h.cfg.Logger, slog.LevelWarn, "store rejected a presence change; dropping the member", "channel", m.stream.Channel, "scope", m.stream.Scope, "error", err)
			h.onRejected(m)
		case errors.Is(err, backlog.ErrBatchOutOfOrder) && !recovered:
			recovered = true
			h.cfg.Logger.Info("presence batch is out of order; reporting all members again")
			h.onOutOfOrder()
		default:
			// The next batch has the same number. If this one was applied after all, the store
			// rejects the next one as out of order.
			h.onFailed(err)
			return err
		}
	}
	return nil
}

// nextBatch returns up to limit changes. Their members stay in the queue until the batch has been
// applied.
//
// It takes the oldest changes, unless the store is overloaded. Half are then the newest, because
// each join would otherwise be stored just as its client gives up.
func (h *Holder) nextBatch(limit int, overloaded bool) (batch backlog.PresenceBatch, sent []sentChange) {
	h.mu.Lock()
	defer h.mu.Unlock()
	select {
	case <-h.wakeup: // flush continues until it has sent the changes behind this wake-up
	default:
	}
	batch = backlog.PresenceBatch{Holder: h.id, Sequence: h.sequence + 1}
	oldest, newest := h.queue.Front(), h.queue.Back()
	for i := range min(limit, h.queue.Len()) {
		var e *list.Element
		if overloaded && h.queue.Len() > limit && i >= limit/2 {
			e, newest = newest, newest.Prev()
		} else {
			e, oldest = oldest, oldest.Next()
		}
		m := e.Value.(*member)
		m.sent = true
		sent = append(sent, sentChange{m, m.version})
		batch.Changes = append(batch.Changes, backlog.PresenceChange{Stream: m.stream, Member: backlog.Member{Name: m.name, Info: m.info}, Left: m.left})
	}
	return batch, sent
}

// onApplied confirms or rejects the joins in a batch, and reports whether more changes wait.
func (h *Holder) onApplied(sent []sentChange, rejected []int) bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.stats.Applied++
	for i, change := range sent {
		m := change.member
		m.stored = true
		_, full := slices.BinarySearch(rejected, i)
		for c := range m.connections {
			if full {
				c.setStatusLocked(ErrStreamFull)
			} else if c.version <= change.version && c.pending() {
				c.setStatusLocked(nil)
			}
		}
		switch {
		case full:
			h.stats.Rejected++
			h.removeLocked(m)
		case m.version != change.version:
			h.queue.MoveToBack(m.queued)
		case m.left:
			h.removeLocked(m)
		default:
			h.dequeueLocked(m)
		}
	}
	return h.queue.Len() > 0
}

func (h *Holder) onOutOfOrder() {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.stats.OutOfOrder++
	h.startOverLocked()
}

// startOverLocked takes a new ID and queues all members again.
func (h *Holder) startOverLocked() {
	h.takeNewID()
	for _, m := range h.members {
		m.stored = false
		h.enqueueLocked(m)
	}
}

// onRejected drops a member whose change the store has rejected, and ends its memberships.
func (h *Holder) onRejected(m *member) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.stats.Failed++
	for c := range m.connections {
		c.setStatusLocked(ErrJoinRejected)
	}
	h.removeLocked(m)
	if m.stored { // the store would keep the member for as long as this ID is renewed
		h.startOverLocked()
	}
}

// onFailed fails the joins that wait for confirmation. Confirmed members are not affected.
func (h *Holder) onFailed(cause error) {
	// The cause is not wrapped, because a join is safe to repeat whatever became of the batch.
	err := fmt.Errorf("%w: %s", backlog.ErrUnavailable, cause.Error())
	h.mu.Lock()
	defer h.mu.Unlock()
	h.stats.Failed++
	for e := h.queue.Front(); e != nil; e = e.Next() {
		for c := range e.Value.(*member).connections {
			if c.pending() {
				c.setStatusLocked(err)
			}
		}
	}
}
