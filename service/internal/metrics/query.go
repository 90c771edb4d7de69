package metrics

import (
	"context"
	"log/slog"
	"sync/atomic"
	"time"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/logsample"
	"github.com/fanfare-io/fanfare/backlog/pgbacklog"
	"github.com/fanfare-io/fanfare/backlog/wait"
	"github.com/fanfare-io/fanfare/service/internal/replica"
)

const (
	// minQueryInterval keeps frequent scrapes from overloading the database.
	minQueryInterval = 5 * time.Second
	queryTimeout     = 10 * time.Second
)

// Query exports metrics that need a database query. Each scrape reports the result of the
// previous query and triggers the next query in the background. A scrape therefore never
// waits for the store, and a server that is not scraped runs no queries.
type Query struct {
	read       func(context.Context) (collector, error)
	logger     *slog.Logger
	logSampler logsample.Sampler
	loop       *backlog.Loop
	scraped    chan struct{}
	latest     atomic.Pointer[collector] // nil unless the latest query succeeded
}

// AddTaskSummary exports the store's task summary. The caller must call Run on the result.
func (r *Registry) AddTaskSummary(store backlog.TaskStore, logger *slog.Logger) *Query {
	return r.addQuery(logger, func(ctx context.Context) (collector, error) {
		summary, err := store.TaskSummary(ctx)
		return func(s sampleWriter) {
			s.gauge("fanfare_task_oldest_due_age_seconds", "Longest time that a task has been due without being claimed, as of the previous scrape.", summary.OldestDueAge.Seconds())
			s.gauge("fanfare_task_last_dead_timestamp_seconds", "Unix time at which the newest dead task finished, or 0, as of the previous scrape.", float64(max(0, summary.LastDead.Unix())))
		}, err
	})
}

// AddRetention exports the store's retention lag. The caller must call Run on the result.
func (r *Registry) AddRetention(store replica.Backend, logger *slog.Logger) *Query {
	return r.addQuery(logger, func(ctx context.Context) (collector, error) {
		lag, err := store.RetentionLag(ctx)
		return func(s sampleWriter) {
			s.gauge("fanfare_retention_lag_seconds", "Time for which the oldest pending cleanup of a stream has been due, as of the previous scrape.", lag.Seconds())
		}, err
	})
}

// AddOutbox exports the state of the store's outbox, the table in which frames from
// fanfare.send wait to be published. The caller must call Run on the result.
func (r *Registry) AddOutbox(store *pgbacklog.Store, logger *slog.Logger) *Query {
	return r.addQuery(logger, func(ctx context.Context) (collector, error) {
		stats, err := store.OutboxStats(ctx)
		return func(s sampleWriter) {
			s.gauge("fanfare_outbox_pending_frames", "Committed sends that are not yet published, as of the previous scrape.", float64(stats.Pending))
			s.gauge("fanfare_outbox_lag_seconds", "Age of the oldest pending send, as of the previous scrape.", stats.Lag.Seconds())
			s.gauge("fanfare_outbox_dead_letters", "Stored sends that could not be published, as of the previous scrape.", float64(stats.DeadLetters))
			s.gauge("fanfare_feed_pending_frames", "Copies in the outbox that are not yet in their feeds, as of the previous scrape.", float64(stats.FeedPending))
			s.gauge("fanfare_feed_lag_seconds", "Age of the oldest copy that is not yet in its feed, as of the previous scrape.", stats.FeedLag.Seconds())
		}, err
	})
}

func (r *Registry) addQuery(logger *slog.Logger, read func(context.Context) (collector, error)) *Query {
	q := &Query{read: read, logger: logger, loop: r.loops.Add("metrics"), scraped: make(chan struct{}, 1)}
	r.add(q.collect)
	return q
}

func (q *Query) collect(s sampleWriter) {
	if latest := q.latest.Load(); latest != nil {
		latest.Collect(s)
	}
	q.schedule()
}

func (q *Query) schedule() {
	wait.Signal(q.scraped)
}

// Run queries the store after scrapes until ctx is canceled, and then returns nil.
func (q *Query) Run(ctx context.Context) error {
	for {
		select {
		case <-q.scraped:
		case <-ctx.Done():
			return nil
		}
		q.latest.Store(q.query(ctx))
		select {
		case <-time.After(minQueryInterval):
		case <-ctx.Done():
			return nil
		}
	}
}

func (q *Query) query(ctx context.Context) *collector {
	queryCtx, cancel := context.WithTimeout(ctx, queryTimeout)
	defer cancel()
	q.loop.Begin()
	result, err := q.read(queryCtx)
	q.loop.End(err)
	if err == nil {
		return &result
	}
	q.schedule() // otherwise the loop would count as idle between infrequent scrapes
	if ctx.Err() == nil {
		q.logSampler.Log(ctx, q.logger, slog.LevelWarn, "failed to read metrics from the store", "error", err)
	}
	return nil
}
