// Package metrics exports the statistics of "fanfare serve" and "fanfare edge" to Prometheus.
//
// Components keep their own counters, which a scrape reads from memory. Delivering a frame
// therefore runs no Prometheus code, and a scrape never waits for the database. Label values
// come from fixed sets and never contain the name of a stream, group or client.
package metrics

import (
	"bytes"
	"compress/gzip"
	"net/http"
	"slices"
	"strings"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/collectors"
	"github.com/prometheus/common/expfmt"
	"golang.org/x/sync/singleflight"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/clientlib/sse"
	"github.com/fanfare-io/fanfare/service/internal/limits"
	"github.com/fanfare-io/fanfare/service/internal/presence"
)

// Registry holds the metrics of one process and serves them over HTTP. It is safe for
// concurrent use. Call each Add method at most once.
type Registry struct {
	registry *prometheus.Registry
	scrapes  singleflight.Group
	loops    *backlog.Loops // set by AddLoops
}

// NewRegistry returns a Registry with Go runtime and process metrics. role is "server" or
// "edge".
func NewRegistry(role, version string) *Registry {
	registry := prometheus.NewRegistry()
	registry.MustRegister(collectors.NewGoCollector(), collectors.NewProcessCollector(collectors.ProcessCollectorOpts{}))
	r := &Registry{registry: registry}
	r.add(func(s sampleWriter) {
		s.gauge("fanfare_build_info", "Always 1. The labels identify the build.", 1, "role", role, "version", version)
	})
	return r
}

// ServeHTTP serves the Prometheus text format. The endpoint is unauthenticated, so it
// limits the work that clients can cause: concurrent scrapes share one rendered body. The
// body is buffered before it is written, so a slow client cannot block other scrapes.
func (r *Registry) ServeHTTP(w http.ResponseWriter, request *http.Request) {
	encoding := "identity"
	if slices.Contains(strings.Split(strings.ReplaceAll(request.Header.Get("Accept-Encoding"), " ", ""), ","), "gzip") {
		encoding = "gzip"
	}
	// One HTTP/2 connection can have hundreds of scrapes, so a canceled one does not wait for the
	// result. Over HTTP/1, net/http also cancels a request whose client has only finished sending.
	var aborted <-chan struct{}
	if request.ProtoMajor == 2 {
		aborted = request.Context().Done()
	}
	var scrape singleflight.Result
	select {
	case scrape = <-r.scrapes.DoChan(encoding, func() (any, error) { return r.render(encoding == "gzip") }):
	case <-aborted:
		http.Error(w, "scrape canceled", http.StatusServiceUnavailable)
		return
	}
	if scrape.Err != nil {
		http.Error(w, "cannot gather metrics: "+scrape.Err.Error(), http.StatusInternalServerError)
		return
	}
	if encoding == "gzip" {
		w.Header().Set("Content-Encoding", encoding)
	}
	w.Header().Set("Content-Type", string(expfmt.NewFormat(expfmt.TypeTextPlain)))
	_, _ = w.Write(scrape.Val.([]byte))
}

func (r *Registry) render(compress bool) ([]byte, error) {
	families, err := r.registry.Gather()
	if err != nil {
		return nil, err
	}
	var text, compressed bytes.Buffer
	for _, family := range families {
		if _, err := expfmt.MetricFamilyToText(&text, family); err != nil {
			return nil, err
		}
	}
	if !compress {
		return text.Bytes(), nil
	}
	w := gzip.NewWriter(&compressed)
	_, _ = text.WriteTo(w) // Close reports any error
	err = w.Close()
	return compressed.Bytes(), err
}

// AddReadiness exports the result of ready, which must not block.
func (r *Registry) AddReadiness(ready func() bool) {
	r.add(func(s sampleWriter) { s.boolGauge("fanfare_ready", "1 if /healthz reports ready.", ready()) })
}

// AddLoops exports the state of the process's background loops. Each [Query] that is added
// afterwards becomes one of them.
func (r *Registry) AddLoops(loops *backlog.Loops) {
	r.loops = loops
	r.add(func(s sampleWriter) {
		for _, loop := range loops.Status() {
			s.gauge("fanfare_loop_stalled_seconds", "Time for which a background loop has had work without succeeding.", loop.Stalled.Seconds(), "loop", loop.Name)
		}
	})
}

// AddRejections exports the number of rejections that recorder has counted for each
// limit.
func (r *Registry) AddRejections(recorder *limits.Recorder) {
	r.add(func(s sampleWriter) {
		for limit, n := range recorder.Counts() {
			s.counter("fanfare_rejections_total", "Requests and connections rejected because of a limit.", n, "limit", string(limit))
		}
	})
}

// AddCertificates exports the expiry times of the process's TLS server and client certificates.
// Each callback must return the zero time if its certificate is not configured.
func (r *Registry) AddCertificates(serverExpiry, clientExpiry func() time.Time) {
	r.add(func(s sampleWriter) {
		for usage, expiry := range map[string]time.Time{"server": serverExpiry(), "client": clientExpiry()} {
			if !expiry.IsZero() {
				s.gauge("fanfare_tls_certificate_expiry_timestamp_seconds", "Earliest expiry in the certificate chain in use.", float64(expiry.Unix()), "usage", usage)
			}
		}
	})
}

// AddEdgeToken exports whether an edge's token is overdue for renewal.
func (r *Registry) AddEdgeToken(expiring func() bool) {
	r.add(func(s sampleWriter) {
		s.boolGauge("fanfare_edge_token_expiring", "1 if the edge's token is near or past its expiry.", expiring())
	})
}

// AddLog exports the number of lines that the process's log has lost.
func (r *Registry) AddLog(dropped func() uint64) {
	r.add(func(s sampleWriter) {
		s.counter("fanfare_log_dropped_lines_total", "Log lines lost because standard error was too slow or failed.", dropped())
	})
}

// AddEventStreams exports the statistics of an SSE handler.
func (r *Registry) AddEventStreams(read func() sse.Stats) {
	r.add(func(s sampleWriter) {
		stats := read()
		s.gauge("fanfare_sse_connections", "Open event streams.", float64(stats.Connections))
		s.gauge("fanfare_sse_streams", "Streams with an upstream subscription.", float64(stats.Streams))
		s.gauge("fanfare_sse_cache_bytes", "Memory used by cached and replayed events.", float64(stats.RelayBytes+stats.ReplayBytes))
		s.reportWatches("fanfare_sse", stats.Watches)
		s.counter("fanfare_sse_requests_total", "Event stream requests.", stats.Requests)
		s.counter("fanfare_sse_rejected_requests_total", "Event stream requests that got an error response.", stats.Rejected)
		s.counter("fanfare_sse_deferred_requests_total", "Event stream requests that were told to reconnect later.", stats.ToldToReconnect)
		s.counter("fanfare_sse_delivered_frames_total", "Frames sent on event streams.", stats.Frames)
		s.counter("fanfare_sse_sent_bytes_total", "Bytes sent on event streams.", stats.Bytes)
		s.counter("fanfare_sse_gaps_total", "Gaps sent on event streams.", stats.Gaps)
		s.counter("fanfare_sse_evictions_total", "Event streams closed because the client read too slowly.", stats.Slow)
	})
}

// AddPresence exports the statistics of a presence holder.
func (r *Registry) AddPresence(holder *presence.Holder) {
	r.add(func(s sampleWriter) {
		stats := holder.Stats()
		s.gauge("fanfare_presence_members", "Members that this process holds, counted once for each stream.", float64(stats.Members))
		s.counter("fanfare_presence_rejected_joins_total", "Members that found their stream full.", stats.Rejected)
		for result, n := range map[string]uint64{"applied": stats.Applied, "failed": stats.Failed, "out_of_order": stats.OutOfOrder} {
			s.counter("fanfare_presence_batches_total", "Batches of presence changes, including lease renewals.", n, "result", result)
		}
	})
}

func (r *Registry) add(c collector) { r.registry.MustRegister(c) }

// collector adapts a function to prometheus.Collector. It describes no metrics in
// advance, which allows the set of metrics to vary between scrapes.
type collector func(sampleWriter)

func (c collector) Describe(chan<- *prometheus.Desc)     {}
func (c collector) Collect(out chan<- prometheus.Metric) { c(out) }

// sampleWriter emits the samples of one scrape. Its methods take labels as alternating
// names and values.
type sampleWriter chan<- prometheus.Metric

func (s sampleWriter) sample(kind prometheus.ValueType, name, help string, value float64, labels ...string) {
	pairs := prometheus.Labels{}
	for i := 0; i < len(labels); i += 2 {
		pairs[labels[i]] = labels[i+1]
	}
	s <- prometheus.MustNewConstMetric(prometheus.NewDesc(name, help, nil, pairs), kind, value)
}

func (s sampleWriter) counter(name, help string, value uint64, labels ...string) {
	s.sample(prometheus.CounterValue, name, help, float64(value), labels...)
}

func (s sampleWriter) gauge(name, help string, value float64, labels ...string) {
	s.sample(prometheus.GaugeValue, name, help, value, labels...)
}

func (s sampleWriter) boolGauge(name, help string, value bool) {
	var number float64
	if value {
		number = 1
	}
	s.gauge(name, help, number)
}
