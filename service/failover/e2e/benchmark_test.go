//go:build e2e && unix

package e2e

import (
	"fmt"
	"slices"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/service/servicetest"
)

// These benchmarks produce the figures in docs/guides/host-hub.md. Run them with
// -benchtime 1x.

// BenchmarkDelivery reports the time from the start of a publish until a worker receives
// the frame, and the number of database connections.
func BenchmarkDelivery(b *testing.B) {
	for _, workers := range []int{4, 16} {
		for _, withHub := range []bool{true, false} {
			b.Run(fmt.Sprintf("workers=%d/hub=%t", workers, withHub), func(b *testing.B) {
				h, _ := startLoad(b, workers, withHub)
				start := monotonicNow()
				time.Sleep(3 * time.Second)
				reportConnections(b, h)
				latencies := deliveryLatencies(h.finish(), start)
				b.ReportMetric(milliseconds(latencies[len(latencies)/2]), "p50-ms")
				b.ReportMetric(milliseconds(latencies[len(latencies)*99/100]), "p99-ms")
			})
		}
	}
}

// BenchmarkRecovery injects a fault and reports the longest time for which any worker
// received no frame.
func BenchmarkRecovery(b *testing.B) {
	terminateListeners := func(h *host, _ *servicetest.Process) {
		require.Positive(h.t, pgtest.Query[int](h.t, h.conn, `
			select count(pg_terminate_backend(pid)) from pg_stat_activity
			where datname = current_database() and starts_with(application_name, 'fanfare-listen/')`))
	}
	for _, bb := range []struct {
		name    string
		withHub bool
		inject  func(h *host, hub *servicetest.Process)
	}{
		{"kill", true, func(_ *host, hub *servicetest.Process) { hub.Kill() }},
		{"freeze", true, func(h *host, hub *servicetest.Process) { require.NoError(h.t, hub.Signal(syscall.SIGSTOP)) }},
		{"restart", true, func(h *host, hub *servicetest.Process) {
			require.NoError(h.t, hub.Signal(syscall.SIGTERM))
			require.NoError(h.t, hub.AwaitExit(h.t.Context()))
			h.startHub()
		}},
		{"listen", true, terminateListeners},
		{"listen", false, terminateListeners},
	} {
		b.Run(fmt.Sprintf("%s/hub=%t", bb.name, bb.withHub), func(b *testing.B) {
			h, hub := startLoad(b, 8, bb.withHub)
			start := monotonicNow()
			bb.inject(h, hub)
			awaitProgress(h.workers...)
			reportConnections(b, h)
			b.ReportMetric(milliseconds(longestPause(h.finish(), start)), "pause-ms")
			failovers := 0
			for _, w := range h.workers {
				failovers += len(w.Stdout.Lines(eventFailover))
			}
			b.ReportMetric(float64(failovers), "failovers")
		})
	}
}

// startLoad starts workers that together publish up to 200 frames per second. Every worker
// receives every frame. hub is nil unless withHub is set.
func startLoad(b *testing.B, workers int, withHub bool) (h *host, hub *servicetest.Process) {
	b.Helper()
	b.ReportMetric(0, "ns/op") // omit the duration of the run
	if withHub {
		h = newHost(b)
		hub = h.startHub()
	} else {
		h = newHostWithoutHub(b)
	}
	h.startWorkers(workers, workerConfig{Publishes: true, PublishInterval: time.Duration(workers) * 5 * time.Millisecond, DefaultTimeouts: true})
	awaitEvent(eventPublished, h.workers...)
	return h, hub
}

func reportConnections(b *testing.B, h *host) {
	b.Helper()
	b.ReportMetric(float64(h.countConnections("fanfare-")), "connections")
	b.ReportMetric(float64(h.countConnections("fanfare-listen/")), "listeners")
}

// deliveryLatencies returns the sorted latencies of all deliveries of the frames that were
// published after start.
func deliveryLatencies(run servicetest.Run, start servicetest.Tick) (latencies []servicetest.Tick) {
	type frameID struct {
		stream   backlog.StreamName
		position backlog.Position
	}
	published := map[frameID]servicetest.Tick{}
	for _, p := range run.Publishes {
		published[frameID{p.Stream, p.Position}] = p.Started
	}
	for _, s := range run.Subscribers {
		for _, e := range s.Events {
			if at := published[frameID{s.Stream, e.Position}]; e.Kind == servicetest.EventFrame && at > start {
				latencies = append(latencies, e.Tick-at)
			}
		}
	}
	slices.Sort(latencies)
	return latencies
}

// longestPause returns the longest interval after start in which a worker received no frame.
func longestPause(run servicetest.Run, start servicetest.Tick) (longest servicetest.Tick) {
	received := map[string][]servicetest.Tick{} // by worker
	for _, s := range run.Subscribers {
		for _, e := range s.Events {
			if e.Kind == servicetest.EventFrame && e.Tick > start {
				received[s.Name] = append(received[s.Name], e.Tick)
			}
		}
	}
	for _, ticks := range received {
		slices.Sort(ticks)
		previous := start
		for _, tick := range ticks {
			longest, previous = max(longest, tick-previous), tick
		}
	}
	return longest
}

func milliseconds(nanoseconds servicetest.Tick) float64 { return float64(nanoseconds) / 1e6 }
