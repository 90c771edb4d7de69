package metrics

import (
	"slices"
	"strings"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"

	"github.com/fanfare-io/fanfare/backlog/livemap"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service"
	"github.com/fanfare-io/fanfare/service/auth"
	"github.com/fanfare-io/fanfare/service/internal/hub"
	"github.com/fanfare-io/fanfare/service/internal/replica"
)

// latencyBuckets are in seconds.
var latencyBuckets = []float64{.0005, .001, .0025, .005, .01, .025, .05, .1, .25, .5, 1, 2.5, 10, 30}

// Server holds the metrics of a replica. It can be scraped before the store is open.
type Server struct {
	*Registry
	batchFrames prometheus.Histogram
}

// NewServer returns the metrics of a replica. It also modifies cfg, adding interceptors
// and an error callback that update the metrics. readStats returns the service's
// statistics and must not block.
func NewServer(cfg *service.Config, readStats func() service.Stats) *Server {
	r := NewRegistry("server", cfg.Version)
	factory := promauto.With(r.registry)
	rpcs := newRPCMetrics(factory)
	cfg.UnaryInterceptors = append(slices.Clip(cfg.UnaryInterceptors), rpcs.interceptUnary)
	cfg.StreamInterceptors = append(slices.Clip(cfg.StreamInterceptors), rpcs.interceptStream)
	cfg.OnError = newErrorCounter(factory)
	r.AddReadiness(func() bool { return readStats().Ready })
	quotas := cfg.Quotas
	r.add(func(s sampleWriter) {
		s.reportService(readStats())
		s.counter("fanfare_throttled_publishes_total", "Publishes and enqueues that waited for their identity's rate quota.", quotas.Throttled())
	})
	return &Server{Registry: r, batchFrames: factory.NewHistogram(prometheus.HistogramOpts{
		Name: "fanfare_commit_batch_frames", Help: "Frames per group commit.", Buckets: prometheus.ExponentialBuckets(1, 2, 10),
	})}
}

// ObserveGroupCommit records how many frames were committed in one transaction. Set it as
// the OnGroupCommit hook in the store's configuration.
func (m *Server) ObserveGroupCommit(frames int) { m.batchFrames.Observe(float64(frames)) }

// AddReplica exports the statistics of the hub, the watches, the task dispatcher and the presence holder.
func (m *Server) AddReplica(r *replica.Replica) {
	m.AddRevocations(r.Server.Revocations())
	m.AddPresence(r.Server.Presence())
	m.add(func(s sampleWriter) {
		s.reportHub(r.Hub.Stats())
		s.reportWatches("fanfare", r.Server.Watches().Stats())
		tasks := r.Tasks.Stats()
		s.gauge("fanfare_task_workers", "Open work subscriptions.", float64(tasks.Subscriptions))
		s.counter("fanfare_task_claim_queries_total", "Claim queries for work subscriptions.", tasks.ClaimQueries)
	})
}

// AddRevocations exports the statistics of revocations, which may be nil.
func (r *Registry) AddRevocations(revocations *auth.Revocations) {
	r.add(func(s sampleWriter) {
		subjects, rejected := revocations.Stats()
		s.gauge("fanfare_revoked_subjects", "Subjects with a revocation in memory.", float64(subjects))
		s.counter("fanfare_revoked_token_rejections_total", "Calls and event streams rejected or ended because their token was revoked.", rejected)
	})
}

// newErrorCounter returns a function that counts errors by reason. Every reason's counter
// is created up front with the value 0, because Prometheus's rate() would otherwise miss
// the first increment.
func newErrorCounter(factory promauto.Factory) func(fanfarev1.ErrorReason) {
	counters := factory.NewCounterVec(prometheus.CounterOpts{
		Name: "fanfare_errors_total", Help: "Errors of RPCs, and of single frames, subscriptions and tasks within streaming RPCs.",
	}, []string{"reason"})
	counter := func(reason fanfarev1.ErrorReason) prometheus.Counter {
		return counters.WithLabelValues(service.ReasonName(reason))
	}
	for number := range fanfarev1.ErrorReason_name {
		if number != 0 { // 0 is ERROR_REASON_UNSPECIFIED
			counter(fanfarev1.ErrorReason(number))
		}
	}
	return func(reason fanfarev1.ErrorReason) { counter(reason).Inc() }
}

func (s sampleWriter) reportService(stats service.Stats) {
	s.boolGauge("fanfare_store_up", "1 if the store responds and is writable.", stats.StoreAvailable)
	s.boolGauge("fanfare_listener_up", "1 if LISTEN, polling or the in-process bus is active.", stats.Listening)
	s.counter("fanfare_published_frames_total", "Frames published through this server, without duplicates.", stats.Published)
	s.gauge("fanfare_subscription_slots_used", "Streaming RPCs and session subscriptions.", float64(stats.UsedSlots))
	s.gauge("fanfare_subscription_slots_max", "Limit on streaming RPCs and session subscriptions.", float64(stats.MaxSlots))
}

func (s sampleWriter) reportWatches(namespace string, stats livemap.Stats) {
	s.gauge(namespace+"_watches", "Open watches.", float64(stats.Watchers))
	s.gauge(namespace+"_watch_prefixes", "Watched prefixes, each of which has one copy in memory.", float64(stats.Prefixes))
	s.gauge(namespace+"_watch_bytes", "Memory used by the copies of watched prefixes.", float64(stats.Bytes))
}

func (s sampleWriter) reportHub(stats hub.Stats) {
	s.gauge("fanfare_subscribers", "Open subscriptions.", float64(stats.Subscribers))
	s.gauge("fanfare_streams", "Streams in memory.", float64(stats.Streams))
	s.counter("fanfare_delivered_frames_total", "Frames delivered, counted once for each subscription.", stats.Delivered)
	s.counter("fanfare_cache_evictions_total", "Streams whose recent frames were evicted to stay within the memory limit.", stats.TailEvictions)
	for cache, bytes := range map[string]int64{"tail": stats.TailBytes, "page": stats.PageBytes} {
		s.gauge("fanfare_cache_bytes", "Memory used by recent frames (tail) and replays (page).", float64(bytes), "cache", cache)
	}
	for kind, n := range map[string]uint64{"load": stats.Loads, "check": stats.Checks, "page": stats.Pages} {
		s.counter("fanfare_store_reads_total", "Store queries for subscriptions.", n, "kind", kind)
	}
	for reason := hub.GapTrimmed; int(reason) < len(stats.Gaps); reason++ {
		name := strings.ToUpper(strings.ReplaceAll(reason.String(), " ", "_"))
		s.counter("fanfare_gaps_total", "Gaps delivered to subscriptions.", stats.Gaps[reason], "reason", name)
	}
}
