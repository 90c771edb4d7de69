package bench

import (
	"cmp"
	"context"
	"strconv"
	"time"

	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
)

func idleScenario() Scenario {
	return Scenario{
		Name:  "idle",
		Short: "memory per idle subscription",
		Cases: []Case{
			{
				Name: "shared-connections", Short: "10,000 subscriptions to one stream on 100 connections",
				Sizes: Sizes{Subscribers: 10_000, Connections: 100, Streams: 1},
				Run:   idleRunner("memory per idle subscription", AtMost(0.9)), NeedsFreshServer: true, NeedsPID: true,
			},
			{
				Name: "many-streams", Short: "10,000 subscriptions to separate streams on 100 connections",
				Sizes: Sizes{Subscribers: 10_000, Connections: 100, Streams: 10_000},
				Run:   idleRunner("memory per idle subscription and its stream", Target{}), NeedsFreshServer: true, NeedsPID: true,
			},
			{
				Name: "dedicated-connections", Short: "10,000 connections with one subscription each",
				Sizes: Sizes{Subscribers: 10_000, Connections: 10_000, Streams: 1},
				Run:   idleRunner("memory per connection with one idle subscription", AtMost(1.2)), NeedsFreshServer: true, NeedsPID: true,
			},
		},
	}
}

// bareServerLabel is the name that reports use for the reference server, a minimal
// grpc-go server that Fanfare is compared with. The command "benchref serve --mode bare"
// runs that server.
const bareServerLabel = "bare grpc-go"

// idleRunner returns a benchmark that measures memory per idle subscription. target is
// the goal for the ratio of Fanfare's memory use to the reference server's.
func idleRunner(metricName string, target Target) func(context.Context, *Run) error {
	return func(ctx context.Context, r *Run) error {
		measureOnNewServer := func(start func(context.Context) (*Server, error)) func(context.Context) (float64, error) {
			return func(ctx context.Context) (float64, error) {
				server, err := start(ctx)
				if err != nil {
					return 0, err
				}
				bytes, err := measureIdleMemory(ctx, r, server)
				return bytes / 1024, cmp.Or(err, server.Stop())
			}
		}
		// A process retains memory after subscriptions end, so each round starts a new
		// server.
		variants := []Variant[float64]{{Fanfare, measureOnNewServer(func(ctx context.Context) (*Server, error) { return r.EnsureServer(ctx) })}}
		if r.Reference != "" {
			variants = append(variants, Variant[float64]{bareServerLabel, measureOnNewServer(func(ctx context.Context) (*Server, error) {
				return r.StartReferenceServer(ctx, "--mode", "bare")
			})})
		}
		results, err := MeasureRounds(ctx, r, variants...)
		if err != nil {
			return err
		}
		identity := func(kilobytes float64) float64 { return kilobytes }
		return r.ReportMetric(Metric{Name: metricName, Unit: "KiB", Values: results.Values(Fanfare, identity), ComparedWith: bareServerLabel, References: results.Values(bareServerLabel, identity), Target: target})
	}
}

// measureIdleMemory returns the server's memory growth per subscription.
func measureIdleMemory(ctx context.Context, r *Run, server *Server) (float64, error) {
	// Warm up, to exclude one-time allocations.
	warmup, err := subscribeAll(ctx, server, 1, 1, 0, liveRequests(r.NewChannelName(), 1))
	if err := cmp.Or(err, warmup.close()); err != nil {
		return 0, err
	}
	before, err := settledMemory(ctx, server)
	if err != nil {
		return 0, err
	}
	group, err := subscribeAll(ctx, server, r.Sizes.Connections, r.Sizes.Subscribers, 0, liveRequests(r.NewChannelName(), r.Sizes.Streams))
	if err != nil {
		return 0, cmp.Or(err, group.close())
	}
	after, err := settledMemory(ctx, server)
	return float64(after-before) / float64(r.Sizes.Subscribers), cmp.Or(err, group.close())
}

// liveRequests returns a function that builds the request for subscriber i. Subscribers
// receive only new frames and are assigned to streams round-robin.
func liveRequests(channel string, streams int) func(int) *fanfarev1.SubscribeRequest {
	return func(i int) *fanfarev1.SubscribeRequest {
		return &fanfarev1.SubscribeRequest{Channel: channel, Scope: strconv.Itoa(i % streams), Start: &fanfarev1.SubscribeRequest_Live{Live: true}}
	}
}

const (
	settleInterval = 250 * time.Millisecond
	settleTimeout  = 5 * time.Second
	// settleTolerance is the largest relative change between two samples at which memory use
	// counts as stable.
	settleTolerance = 0.002
)

// settledMemory returns the server's resident memory once it is stable, or after
// settleTimeout.
func settledMemory(ctx context.Context, server *Server) (int64, error) {
	ticker := time.NewTicker(settleInterval)
	defer ticker.Stop()
	deadline := time.Now().Add(settleTimeout)
	var previousBytes int64
	for {
		usage, err := server.Usage()
		if err != nil {
			return 0, err
		}
		change := usage.Resident - previousBytes
		if max(change, -change) <= int64(settleTolerance*float64(previousBytes)) || time.Now().After(deadline) {
			return usage.Resident, nil
		}
		previousBytes = usage.Resident
		select {
		case <-ticker.C:
		case <-ctx.Done():
			return 0, context.Cause(ctx)
		}
	}
}
