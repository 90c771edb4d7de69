// Package limits protects a Fanfare server or edge relay from clients that use too many
// resources. [Quotas] bounds the usage of each client identity, [Budgets] bounds memory, and a
// [ConnLimiter] bounds connections. A [Recorder] counts and logs the requests that are rejected
// for exceeding a limit. The package is independent of gRPC and Prometheus.
package limits

import (
	"cmp"
	"context"
	"log/slog"
	"maps"
	"sync"

	"github.com/fanfare-io/fanfare/backlog/logsample"
)

// Limit names a limit in logs and metrics. The name is used as a metric label, so it must
// not come from client input.
type Limit string

// Limits that apply to each identity.
const (
	QuotaSubscriptions Limit = "quota_subscriptions"
	QuotaCalls         Limit = "quota_calls"
	QuotaPublishRate   Limit = "quota_publish_rate"
	QuotaConnections   Limit = "quota_connections"
)

// Limits that apply to both the gRPC port and the HTTP port.
const (
	AnonymousConnections Limit = "anonymous_connections"
	AnonymousHandshakes  Limit = "anonymous_handshakes"
	AnonymousMemory      Limit = "anonymous_memory"
	RequestMemory        Limit = "request_memory"
	ResponseMemory       Limit = "response_memory"
	WatchSize            Limit = "watch_size"
	WatchMemory          Limit = "watch_memory"
)

// Recorder counts and logs rejections. It is safe for concurrent use. A nil Recorder
// records nothing.
type Recorder struct {
	logger  *slog.Logger
	sampler logsample.Sampler

	mu     sync.Mutex
	counts map[Limit]uint64
}

// NewRecorder returns a Recorder. A nil logger means slog.Default().
func NewRecorder(logger *slog.Logger) *Recorder {
	r := &Recorder{logger: cmp.Or(logger, slog.Default()), counts: make(map[Limit]uint64)}
	r.Declare(QuotaSubscriptions, QuotaCalls, QuotaPublishRate, QuotaConnections)
	return r
}

// Declare starts the counts of the given limits at zero, so that a monitoring system sees
// the first rejection as an increase. A component that enforces a limit declares it in
// its constructor.
func (r *Recorder) Declare(limits ...Limit) {
	if r == nil {
		return
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, limit := range limits {
		r.counts[limit] += 0 // creates the entry without resetting an existing count
	}
}

// Record counts one rejection and logs a warning. Repeated warnings about the same limit
// are sampled to avoid flooding the log. args are slog attributes, which should identify
// the client and give the limit's value.
func (r *Recorder) Record(ctx context.Context, limit Limit, args ...any) {
	if r == nil {
		return
	}
	r.mu.Lock()
	r.counts[limit]++
	r.mu.Unlock()
	r.sampler.LogKey(ctx, r.logger, slog.LevelWarn, string(limit), "limit reached", append([]any{"limit", string(limit)}, args...)...)
}

// Counts returns the number of rejections for each limit.
func (r *Recorder) Counts() map[Limit]uint64 {
	if r == nil {
		return nil
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	return maps.Clone(r.counts)
}
