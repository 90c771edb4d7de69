//go:build unix

package bench

import (
	"context"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// measureReplica runs the named case of a benchmark scenario against an in-process
// replica and returns its results, keyed by metric name.
func measureReplica(t *testing.T, scenario, name string, sizes Sizes) map[string]Result {
	t.Helper()
	replica := servicetest.Start(t, "sqlite::memory:")
	results := map[string]Result{}
	config := Config{
		Server: replica.Addr, PID: os.Getpid(), Rounds: 2, Time: 100 * time.Millisecond, Sizes: sizes,
		Report: func(result Result) { results[result.Metric] = result },
	}
	s := Find(scenario)
	require.NoError(t, s.Measure(t.Context(), config, s.Find(name)))
	for metricName, result := range results {
		require.Equal(t, 2, result.Rounds, metricName)
		require.Positive(t, result.Value, metricName)
	}
	return results
}

func TestFanout_ReportsMetrics(t *testing.T) {
	smallSizes := Sizes{Subscribers: 30, Connections: 4, Bytes: 100}
	fixedRateSizes := Sizes{Subscribers: 30, Connections: 4, Bytes: 100, Rate: 100}
	for _, c := range []struct {
		scenario, name string
		sizes          Sizes
		want           []string
	}{
		{"fanout", "1000-subscribers", smallSizes, []string{"server CPU per million deliveries", "deliveries", "frames per message"}},
		{"fanout", "lagging-subscribers", smallSizes, []string{"server CPU per million deliveries", "frames per message"}},
		{"fanout", "1000-fixed-rate", fixedRateSizes, []string{"server CPU per million deliveries", "publish to receive, p50", "publish to receive, p99"}},
		{"latency", "one-subscriber", Sizes{}, []string{"publish to receive, p50", "publish to receive, p99"}},
	} {
		t.Run(c.scenario+" "+c.name, func(t *testing.T) {
			t.Parallel()
			results := measureReplica(t, c.scenario, c.name, c.sizes)
			for _, metricName := range c.want {
				require.Contains(t, results, metricName)
			}
			if c.name == "lagging-subscribers" {
				require.GreaterOrEqual(t, results["frames per message"].Value, 2.0)
			}
		})
	}
}

func TestSlowScenario_ComparesWithBaseline(t *testing.T) {
	// With 5000-byte payloads, a subscriber that stops reading fills its HTTP/2 flow-control
	// window after a few frames, and stalls.
	results := measureReplica(t, "slow", "10-percent-stalled", Sizes{Subscribers: 20, Connections: 2, Bytes: 5000})
	result, ok := results["publish to receive with 10% stalled, p99"]
	require.True(t, ok)
	require.Equal(t, noStallLabel, result.ComparedWith)
	require.NotNil(t, result.Ratio)
}

func TestSlowScenario_FailsIfNoSubscriberStalls(t *testing.T) {
	replica := servicetest.Start(t, "sqlite::memory:")
	s := Find("slow")
	err := s.Measure(t.Context(), Config{
		Server: replica.Addr, Rounds: 1, Time: 20 * time.Millisecond, Sizes: Sizes{Subscribers: 20, Connections: 2, Bytes: 1},
	}, s.Find("10-percent-stalled"))
	require.ErrorContains(t, err, "stalled subscription received all")
}

func TestFanout_SubscriptionRejected(t *testing.T) {
	replica := servicetest.Start(t, "sqlite::memory:", func(c *servicetest.Config) { c.Service.MaxSubscriptions = 5 })
	ctx, cancel := context.WithTimeout(t.Context(), testenv.Timeout)
	defer cancel()
	pool, err := poolConfig{channel: "bench", connections: 2, subscribers: 20}.open(ctx, &Server{Address: replica.Addr}, newPublishLimiter(1, 1))
	defer pool.close()
	require.Equal(t, codes.ResourceExhausted, status.Code(err))
}

func TestFanout_ServerStops(t *testing.T) {
	replica := servicetest.Start(t, "sqlite::memory:")
	s := Find("fanout")
	stopped := make(chan error, 1)
	err := s.Measure(t.Context(), Config{
		Server: replica.Addr, Rounds: 1, Time: time.Hour, Sizes: Sizes{Subscribers: 20, Connections: 2},
		Progress: func(text string) {
			if strings.Contains(text, "round 1") {
				go func() { stopped <- replica.Stop() }()
			}
		},
	}, s.Find("1000-subscribers"))
	require.Error(t, err)
	assert.NoError(t, <-stopped)
}
