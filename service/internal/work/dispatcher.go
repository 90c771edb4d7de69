// Package work claims tasks for the workers that are connected to one replica.
//
// A [Dispatcher] runs one goroutine for each group (task queue) that has subscriptions. The
// goroutine claims tasks for all of the group's subscriptions in one statement, so idle
// workers add no database load. It distributes the tasks round-robin. A worker grants one
// credit for each task that it can accept. Credits that arrive during a claim query are
// used by the next query, so batches grow with the load.
//
// If a query reaches its count or size limit, the goroutine claims again as soon as a
// worker has credits. Otherwise, it waits for the poll interval or a wake-up.
// Wake-ups come from writes through the Dispatcher and from [Dispatcher.Wake]. They only
// reduce latency: polling finds every task without them.
package work

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/logsample"
	"github.com/fanfare-io/fanfare/backlog/wait"
	"github.com/fanfare-io/fanfare/service/internal/limits"
)

// Subscription limits and defaults.
const (
	MinPollInterval     = 50 * time.Millisecond
	DefaultPollInterval = time.Second
	MaxPollInterval     = time.Hour
	// MaxCredits limits a subscription's unused credits.
	MaxCredits = 10_000
)

// closeTimeout is how long Close lets claims and releases finish before canceling them.
const closeTimeout = 2 * time.Second

// Config configures a Dispatcher. Zero values select the defaults.
type Config struct {
	// PollInterval applies to subscriptions that do not set their own. Default: 1s.
	PollInterval time.Duration
	// Logger defaults to slog.Default().
	Logger *slog.Logger
	// Loops, if not nil, tracks the claim queries as "dispatcher".
	Loops *backlog.Loops
}

// Dispatcher wraps a TaskStore and lets workers subscribe to tasks. When a write makes a task
// ready to claim, the Dispatcher wakes the task's group. It is safe for concurrent use.
type Dispatcher struct {
	backlog.TaskStore
	cfg  Config
	logs logsample.Sampler
	loop *backlog.Loop

	// ctx is used for the store calls that claim and release tasks. Closing a subscription does
	// not cancel ctx, because a canceled claim query may still commit. Its tasks would then be
	// leased, but no worker would receive them.
	ctx    context.Context
	cancel context.CancelFunc
	wg     sync.WaitGroup

	subscriptions         atomic.Int64
	claimQueries, claimed atomic.Uint64

	mu sync.RWMutex // guards the fields below; acquired before group.mu
	// groups is keyed by group name and then by channel, because a notification names only
	// the group.
	groups map[string]map[string]*group
	closed bool
}

// New returns a Dispatcher. Close it before stopping the store.
func New(store backlog.TaskStore, cfg Config) *Dispatcher {
	cfg.PollInterval = cmp.Or(cfg.PollInterval, DefaultPollInterval)
	cfg.Logger = cmp.Or(cfg.Logger, slog.Default())
	d := &Dispatcher{TaskStore: store, cfg: cfg, loop: cfg.Loops.Add("dispatcher"), groups: map[string]map[string]*group{}}
	d.ctx, d.cancel = context.WithCancel(context.Background())
	return d
}

// Close rejects new subscriptions. It waits until all subscriptions have been closed and all
// tasks that were claimed but not sent to a worker have been released. It cancels store calls
// that are still running after 2 seconds.
func (d *Dispatcher) Close() {
	d.mu.Lock()
	d.closed = true
	d.mu.Unlock()
	defer d.cancel()
	defer time.AfterFunc(closeTimeout, d.cancel).Stop()
	d.wg.Wait()
}

// Stats is a snapshot of a Dispatcher's activity.
type Stats struct {
	// Subscriptions counts open subscriptions.
	Subscriptions int64 `json:"subscriptions"`
	// ClaimQueries counts finished calls to ClaimTasks, and Claimed counts the tasks that
	// those calls returned.
	ClaimQueries uint64 `json:"claim_queries"`
	Claimed      uint64 `json:"claimed"`
}

// Stats returns the current statistics, which are zero for a nil Dispatcher.
func (d *Dispatcher) Stats() Stats {
	if d == nil {
		return Stats{}
	}
	return Stats{Subscriptions: d.subscriptions.Load(), ClaimQueries: d.claimQueries.Load(), Claimed: d.claimed.Load()}
}

// Subscribe opens a subscription, which starts with no credits. The caller must validate the
// arguments and eventually close the subscription. A zero pollInterval selects
// Config.PollInterval; a group polls at the shortest interval of its subscriptions.
//
// Claim queries and releases can outlive the subscription that caused them. They then count
// as calls of account, which may be nil.
func (d *Dispatcher) Subscribe(name backlog.GroupName, lease, pollInterval time.Duration, account *limits.Account) (*Subscription, error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.closed {
		return nil, fmt.Errorf("%w: dispatcher is closed", backlog.ErrUnavailable)
	}
	if d.groups[name.Group] == nil {
		d.groups[name.Group] = map[string]*group{}
	}
	g := d.groups[name.Group][name.Channel]
	if g == nil {
		g = newGroup(d, name)
		d.groups[name.Group][name.Channel] = g
		d.wg.Go(g.run)
	}
	d.subscriptions.Add(1)
	return g.add(lease, cmp.Or(pollInterval, d.cfg.PollInterval), account), nil
}

func (d *Dispatcher) unsubscribe(s *Subscription) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.subscriptions.Add(-1)
	if empty := s.group.remove(s); !empty {
		return
	}
	name := s.group.name
	delete(d.groups[name.Group], name.Channel)
	if len(d.groups[name.Group]) == 0 {
		delete(d.groups, name.Group)
	}
}

// Wake wakes the groups with the given name on every channel, or all groups if name is empty. Call
// it for each notification from another process, and with "" whenever listening begins. It does
// not block.
func (d *Dispatcher) Wake(name string) {
	d.mu.RLock()
	defer d.mu.RUnlock()
	for _, g := range d.groups[name] {
		wait.Signal(g.wake)
	}
	if name != "" {
		return
	}
	for _, channels := range d.groups {
		for _, g := range channels {
			wait.Signal(g.wake)
		}
	}
}

func (d *Dispatcher) wakeAfter(name backlog.GroupName, delay time.Duration) {
	d.mu.RLock()
	defer d.mu.RUnlock()
	if g := d.groups[name.Group][name.Channel]; g != nil {
		g.wakeAfter(delay)
	}
}

// Enqueue implements backlog.TaskStore.
func (d *Dispatcher) Enqueue(ctx context.Context, task backlog.NewTask) (backlog.Enqueued, error) {
	result, err := d.TaskStore.Enqueue(ctx, task)
	if err == nil && !result.Duplicate {
		d.wakeAfter(task.Group, task.Delay)
	}
	return result, err
}

// RequeueTask implements backlog.TaskStore.
func (d *Dispatcher) RequeueTask(ctx context.Context, id int64) (backlog.Task, error) {
	task, err := d.TaskStore.RequeueTask(ctx, id)
	if err == nil {
		d.wakeAfter(task.Group, 0)
	}
	return task, err
}

// UpdateClaim implements backlog.TaskStore.
func (d *Dispatcher) UpdateClaim(ctx context.Context, update backlog.ClaimUpdate, done func(backlog.ClaimResult, error)) {
	d.TaskStore.UpdateClaim(ctx, update, func(result backlog.ClaimResult, err error) {
		switch {
		case err != nil || result.State != backlog.TaskWaiting:
		case update.Action == backlog.ActionFail:
			// The store computed the retry time with its own clock. If that clock differs from
			// the local clock, this wake-up is mistimed, but polling still finds the task.
			d.wakeAfter(update.Group, time.Until(result.Due))
		default:
			d.wakeAfter(update.Group, update.Duration)
		}
		done(result, err)
	})
}

// release gives up the claims on tasks that were never sent to a worker. It works
// in the background. Call it only while the group's goroutine is running; otherwise Close
// may return without waiting for the release.
func (d *Dispatcher) release(claims []backlog.Claim, account *limits.Account) {
	if len(claims) == 0 {
		return
	}
	account.Retain(limits.QuotaCalls)
	// Use a new goroutine, because callers hold locks that the UpdateClaim callback may need.
	d.wg.Go(func() {
		defer account.Release(limits.QuotaCalls)
		for _, c := range claims {
			releaseQuota, err := account.BeginUpdate(d.ctx)
			if err != nil {
				return // Close has timed out. The remaining leases will expire.
			}
			d.wg.Add(1)
			update := backlog.ClaimUpdate{ID: c.ID, Group: c.Group, LeaseToken: c.LeaseToken, Action: backlog.ActionRelease}
			finish := sync.OnceFunc(d.wg.Done)
			// Stop waiting when d.ctx is canceled. The store might not run the callback until
			// it shuts down, which happens only after Close returns.
			stop := context.AfterFunc(d.ctx, finish)
			d.UpdateClaim(d.ctx, update, func(_ backlog.ClaimResult, err error) {
				if err != nil {
					d.logs.Log(d.ctx, d.cfg.Logger, slog.LevelWarn, "failed to release an unsent task", "task", update.ID, "error", err)
				}
				releaseQuota()
				stop()
				finish()
			})
		}
	})
}
