package metrics

import (
	"context"
	"log/slog"
	"sync/atomic"
	"time"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/service/logsample"
)

const (
	// minSummaryInterval keeps frequent scrapes from loading the database.
	minSummaryInterval = 5 * time.Second
	summaryTimeout     = 10 * time.Second
)

// TaskSummary exports the task metrics that need a query. A scrape reports the previous
// result and requests a new one, so it never waits for the store, and a server that is
// not scraped runs no queries.
type TaskSummary struct {
	store   backlog.TaskStore
	logger  *slog.Logger
	logs    logsample.Sampler
	scraped chan struct{}
	latest  atomic.Pointer[backlog.TaskSummary] // nil unless the latest query succeeded
}

// AddTaskSummary exports the store's task summary. The caller must call Run on the result.
func (r *Registry) AddTaskSummary(store backlog.TaskStore, logger *slog.Logger) *TaskSummary {
	t := &TaskSummary{store: store, logger: logger, scraped: make(chan struct{}, 1)}
	r.add(t.collect)
	return t
}

func (t *TaskSummary) collect(s scrape) {
	if summary := t.latest.Load(); summary != nil {
		s.gauge("fanfare_task_oldest_due_age_seconds", "Longest time that a task has been due without being claimed, as of the previous scrape.", summary.OldestDueAge.Seconds())
		s.gauge("fanfare_task_last_dead_timestamp_seconds", "Unix time at which the newest dead task finished, or 0, as of the previous scrape.", float64(max(0, summary.LastDead.Unix())))
	}
	select {
	case t.scraped <- struct{}{}:
	default:
	}
}

// Run queries the store after scrapes until ctx is canceled, and then returns nil.
func (t *TaskSummary) Run(ctx context.Context) error {
	for {
		select {
		case <-t.scraped:
		case <-ctx.Done():
			return nil
		}
		t.latest.Store(t.query(ctx))
		select {
		case <-time.After(minSummaryInterval):
		case <-ctx.Done():
			return nil
		}
	}
}

func (t *TaskSummary) query(ctx context.Context) *backlog.TaskSummary {
	queryCtx, cancel := context.WithTimeout(ctx, summaryTimeout)
	defer cancel()
	summary, err := t.store.TaskSummary(queryCtx)
	if err == nil {
		return &summary
	}
	if ctx.Err() == nil {
		t.logs.Log(ctx, t.logger, slog.LevelWarn, "failed to read task metrics", "error", err)
	}
	return nil
}
