package metrics

import (
	"context"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/pgbacklog"
	"github.com/fanfare-io/fanfare/listener"
	"github.com/fanfare-io/fanfare/service/internal/replica"
)

// InstrumentStore exports the store's statistics, and wraps its backend to measure
// publishes and tasks. Call it once, before [replica.Start].
func (m *Server) InstrumentStore(store *replica.Store) {
	m.AddLoops(store.Loops())
	if backend, ok := store.Backend.(*pgbacklog.Store); ok {
		m.add(func(s sampleWriter) {
			s.writePoolStats(backend)
			s.counter("fanfare_stream_lock_timeouts_total", "Write attempts that timed out on a stream locked by another transaction.", backend.StreamLockTimeouts())
			s.sample(prometheus.CounterValue, "fanfare_feed_wait_seconds_total", "Time for which write transactions waited for feeds to catch up.", backend.FeedWaitTime().Seconds())
		})
	}
	if bus, ok := store.Bus.(*listener.Bus); ok {
		m.add(func(s sampleWriter) { s.writeListenerStats(store.Listener.State(), bus.Stats()) })
	}
	factory := promauto.With(m.registry)
	taskEvents := factory.NewCounterVec(prometheus.CounterOpts{Name: "fanfare_task_events_total", Help: "Task changes made through this server."}, []string{"event"})
	store.Backend = &measuredBackend{
		Backend: store.Backend,
		publishDuration: factory.NewHistogram(prometheus.HistogramOpts{
			Name: "fanfare_publish_duration_seconds", Help: "Time from queuing a frame or an atomic batch until it commits or fails.", Buckets: latencyBuckets,
		}),
		enqueued: taskEvents.WithLabelValues("enqueued"), claimed: taskEvents.WithLabelValues("claimed"), released: taskEvents.WithLabelValues("released"),
		completed: taskEvents.WithLabelValues("completed"), failed: taskEvents.WithLabelValues("failed"),
	}
}

// AddTableCheck exports the result of the check of streamed tables.
func (m *Server) AddTableCheck(check *pgbacklog.TableCheck) {
	m.add(func(s sampleWriter) {
		s.gauge("fanfare_streamed_table_problems", "Problems that keep changes to streamed tables from reaching subscribers, as of the last successful check.", float64(check.Problems()))
	})
}

func (s sampleWriter) writePoolStats(store *pgbacklog.Store) {
	for name, pool := range store.PoolStats() {
		s.gauge("fanfare_pool_connections_used", "Database connections in use.", float64(pool.AcquiredConns()), "pool", name)
		s.gauge("fanfare_pool_connections_open", "Open database connections.", float64(pool.TotalConns()), "pool", name)
		s.gauge("fanfare_pool_connections_max", "Limit on database connections.", float64(pool.MaxConns()), "pool", name)
		s.sample(prometheus.CounterValue, "fanfare_pool_wait_seconds_total", "Time spent waiting for a database connection.", pool.WaitTime.Seconds(), "pool", name)
	}
}

func (s sampleWriter) writeListenerStats(state listener.State, bus listener.BusStats) {
	s.counter("fanfare_listener_reconnects_total", "LISTEN connections after the first.", state.Reconnects)
	s.gauge("fanfare_notification_queue_usage_ratio", "Used fraction of PostgreSQL's notification queue.", state.QueueUsage)
	s.counter("fanfare_notifications_total", "Verified notifications.", bus.Envelopes)
	s.counter("fanfare_notifications_rejected_total", "Malformed, forged or replayed notifications.", bus.Unreadable+bus.UnknownVersion+bus.UnknownKey+bus.Forged+bus.Replayed)
	s.counter("fanfare_notification_overflows_total", "Overflows of this server's notification buffer.", bus.Overflows)
}

// measuredBackend wraps a store to record publish and task metrics. Measuring here rather
// than in the RPC handlers covers both unary and streaming RPCs.
type measuredBackend struct {
	replica.Backend
	publishDuration prometheus.Histogram
	// Counters of task events.
	enqueued, claimed, released, completed, failed prometheus.Counter
}

func (b *measuredBackend) Submit(ctx context.Context, p backlog.Publication, done func(backlog.Outcome, error)) {
	start := time.Now()
	b.Backend.Submit(ctx, p, func(outcome backlog.Outcome, err error) {
		b.publishDuration.Observe(time.Since(start).Seconds())
		done(outcome, err)
	})
}

func (b *measuredBackend) PublishBatch(ctx context.Context, batch []backlog.Publication) ([]backlog.Outcome, error) {
	defer prometheus.NewTimer(b.publishDuration).ObserveDuration()
	return b.Backend.PublishBatch(ctx, batch)
}

func (b *measuredBackend) Enqueue(ctx context.Context, task backlog.NewTask) (backlog.Enqueued, error) {
	result, err := b.Backend.Enqueue(ctx, task)
	if err == nil && !result.Duplicate {
		b.enqueued.Inc()
	}
	return result, err
}

func (b *measuredBackend) ClaimTasks(ctx context.Context, group backlog.GroupName, limit int, lease time.Duration) ([]backlog.Claim, bool, error) {
	claims, more, err := b.Backend.ClaimTasks(ctx, group, limit, lease)
	b.claimed.Add(float64(len(claims)))
	return claims, more, err
}

func (b *measuredBackend) ClaimTask(ctx context.Context, id int64, lease time.Duration) (backlog.Claim, error) {
	claim, err := b.Backend.ClaimTask(ctx, id, lease)
	if err == nil {
		b.claimed.Inc()
	}
	return claim, err
}

func (b *measuredBackend) UpdateClaim(ctx context.Context, update backlog.ClaimUpdate, done func(backlog.ClaimResult, error)) {
	b.Backend.UpdateClaim(ctx, update, func(result backlog.ClaimResult, err error) {
		if err == nil {
			switch update.Action {
			case backlog.ActionComplete:
				b.completed.Inc()
			case backlog.ActionRelease:
				b.released.Inc()
			case backlog.ActionFail, backlog.ActionRetryAfter, backlog.ActionFailPermanently:
				b.failed.Inc()
			}
		}
		done(result, err)
	})
}
