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

// hangingStore answers only its first query.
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

func TestTaskSummary_ScrapesNeitherWaitForNorOverloadStore(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		registry, store := NewRegistry("server", ""), new(hangingStore)
		summary := registry.AddTaskSummary(store, slog.New(slog.DiscardHandler))
		go func() { assert.NoError(t, summary.Run(t.Context())) }()
		get := func() string {
			defer synctest.Wait()
			return assert.HTTPBody(registry.ServeHTTP, http.MethodGet, "/metrics", nil)
		}
		time.Sleep(time.Hour)
		assert.Zero(t, store.queries.Load())

		assert.NotContains(t, get(), "fanfare_task_")
		assert.Contains(t, get(), "fanfare_task_last_dead_timestamp_seconds 0\n")
		assert.EqualValues(t, 1, store.queries.Load())

		time.Sleep(minQueryInterval + time.Second)
		assert.EqualValues(t, 2, store.queries.Load())
		assert.Contains(t, get(), "fanfare_task_oldest_due_age_seconds 60\n", "while the query hangs")
		time.Sleep(queryTimeout)
		assert.NotContains(t, get(), "fanfare_task_", "after the query has failed")
	})
}
