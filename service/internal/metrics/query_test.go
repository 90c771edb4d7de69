package metrics

import (
	"context"
	"log/slog"
	"net/http"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"

	"github.com/fanfare-io/fanfare/backlog"
)

// hangingStore returns a result for its first query. Later queries block until their
// context is done.
type hangingStore struct {
	backlog.TaskStore
	queries atomic.Int64
}

func (s *hangingStore) TaskSummary(ctx context.Context) (backlog.TaskSummary, error) {
	if s.queries.Add(1) > 1 {
		<-ctx.Done()
	}
	return backlog.TaskSummary{OldestDueAge: time.Minute}, ctx.Err()
}

// Each scrape reports the result of the previous query and triggers the next query.
// Scrapes must not wait for the store, and queries must be at least minQueryInterval
// apart.
func TestTaskSummary_QueriesStoreInBackground(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		registry, store := NewRegistry("server", ""), new(hangingStore)
		registry.AddLoops(new(backlog.Loops))
		summary := registry.AddTaskSummary(store, slog.New(slog.DiscardHandler))
		go func() { assert.NoError(t, summary.Run(t.Context())) }()
		scrape := func() string {
			defer synctest.Wait()
			return assert.HTTPBody(registry.ServeHTTP, http.MethodGet, "/metrics", nil)
		}
		time.Sleep(time.Hour)
		assert.Zero(t, store.queries.Load(), "no query may run before the first scrape")

		assert.NotContains(t, scrape(), "fanfare_task_")
		assert.Contains(t, scrape(), "fanfare_task_last_dead_timestamp_seconds 0\n")
		assert.EqualValues(t, 1, store.queries.Load())

		time.Sleep(minQueryInterval + time.Second)
		assert.EqualValues(t, 2, store.queries.Load())
		assert.Contains(t, scrape(), "fanfare_task_oldest_due_age_seconds 60\n", "the previous result must be reported while a query hangs")
		time.Sleep(queryTimeout)
		assert.NotContains(t, scrape(), "fanfare_task_", "the metrics must disappear after a query fails")

		time.Sleep(time.Hour)
		assert.Regexp(t, `fanfare_loop_stalled_seconds{loop="metrics"} 36\d\d\n`, scrape(), "a failure must be reported even if scrapes are rare")
	})
}
