//go:build linux

package benchpeers

import (
	"context"
	"fmt"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/clientlib"
)

// BenchmarkBaseline compares this build of Fanfare with the one in -baseline. The builds take
// turns to go first. Both are called through this build's Go client.
//
// A machine's speed can drift severalfold within a round. For measurements that take milliseconds,
// both builds therefore run side by side, and take turns for every sample.
func BenchmarkBaseline(b *testing.B) {
	if *baseline == "" {
		b.Skip("needs -baseline")
	}
	require.NotEmpty(b, *binDir, `run this benchmark with "make bench-peers"`)
	current, previous := newRow("current", true), newRow("baseline", true)
	paths := map[string]string{current.name: fanfarePath(), previous.name: *baseline}
	alternate := func(name string, measure func(b *testing.B, path string) figures) {
		builds := []row{current, previous}
		for range *rounds {
			for _, build := range builds {
				build.run(b, name, func(b *testing.B) figures { return measure(b, paths[build.name]) })
			}
			slices.Reverse(builds)
		}
	}
	sideBySide := func(name string, measure func(*testing.B, [2]replica) [2]figures) {
		builds := []row{current, previous}
		for range *rounds {
			require.True(b, b.Run("both/"+name, func(b *testing.B) {
				replicas := [2]replica{startFanfare(b, paths[builds[0].name]), startFanfare(b, paths[builds[1].name])}
				for i, result := range measure(b, replicas) {
					builds[i].record(b, builds[i].name+"-", result)
				}
			}))
			slices.Reverse(builds)
		}
	}
	sideBySide("latency", compareLatency)
	sideBySide("replay", compareSSEReplay)
	alternate("fresh", measureFresh)
	alternate("memory", measureMemory)
	alternate("replicas", measureThreeReplicas)
	alternate("sustained", measureSustained)
	printComparison(current, previous)
}

// BenchmarkBaselineAudience compares the same two builds while one stream has a large audience.
func BenchmarkBaselineAudience(b *testing.B) {
	if *baseline == "" {
		b.Skip("needs -baseline")
	}
	sse := func(b *testing.B, path string) server { return startFanfare(b, path).overSSE() }
	var rows []row
	for _, c := range []struct {
		name  string
		rate  float64
		start func(b *testing.B, path string) server
	}{
		{"SSE", busyRate, sse},
		{"SSE at 400 a second", 400, sse},
		{"gRPC", busyRate, func(b *testing.B, path string) server { return startFanfare(b, path).overGRPC() }},
		{"edge", busyRate, func(b *testing.B, path string) server {
			r := startFanfare(b, path)
			_, address := startEdge(b, path, r)
			return r.overSSEAt("http://" + address)
		}},
		{"TLS", busyRate, func(b *testing.B, path string) server {
			s := newSecurity(b)
			r := startReplica(b, path, startPostgreSQL(b), "--tls-cert-file", s.Cert, "--tls-key-file", s.Key)
			r.client = dial(b, r.grpcAddr, clientlib.WithTLS(s.client))
			return r.overSSEAt(s.url(r.httpAddr))
		}},
	} {
		builds := []row{newRow(c.name+", current", true), newRow(c.name+", baseline", true)}
		for range *rounds {
			for i, path := range []string{fanfarePath(), *baseline} {
				builds[i].run(b, "audience", func(b *testing.B) figures {
					return measureLargeAudience(b, func(b *testing.B) server { return c.start(b, path) }, c.rate)
				})
			}
		}
		rows = append(rows, builds...)
	}
	s := section{"Large audience", []metric{deliveries, busyLatency, quietLatency, quietPublish}}
	fmt.Printf("\n%s\n", table(s, s.measured(rows)))
}

func measureFresh(b *testing.B, path string) figures {
	r := startFanfare(b, path)
	unary, shared := r.overGRPC(), r.withSharedPublisher(b)
	result := figures{}
	warmUp(b, unary.publish)
	result[oneCaller] = publishRate(b, unary.publish, singleCaller, *duration)
	result[manyCallers] = publishRate(b, unary.publish, smallMessages, *duration)
	result[manyShared] = publishRate(b, shared.publish, smallMessages, *duration)
	result[sqlSend] = sendRate(b, r)
	return result
}

// sendRate returns the fanfare.send transactions per second of eight connections.
func sendRate(b *testing.B, r replica) float64 {
	idle := make(chan publishFunc, 8)
	for range cap(idle) {
		conn := pgtest.Dial(b, r.db.URL("postgres"))
		idle <- func(ctx context.Context, stream string, payload []byte) error {
			_, err := conn.Exec(ctx, "select fanfare.send('bench', $1, $2::text)", stream, string(payload))
			return err
		}
	}
	return publishRate(b, func(ctx context.Context, stream string, payload []byte) error {
		send := <-idle
		defer func() { idle <- send }()
		return send(ctx, stream, payload)
	}, workload{cap(idle), streams, smallPayload}, *duration)
}

func measureThreeReplicas(b *testing.B, path string) figures {
	db := startPostgreSQL(b)
	var replicas [3]server
	for i := range replicas {
		replicas[i] = startReplica(b, path, db).withSharedPublisher(b)
	}
	var calls atomic.Int64
	publish := func(ctx context.Context, stream string, payload []byte) error {
		return replicas[calls.Add(1)%3].publish(ctx, stream, payload)
	}
	warmUp(b, publish)
	return figures{threeReplicas: publishRate(b, publish, smallMessages, *duration)}
}

func measureMemory(b *testing.B, path string) figures {
	return figures{
		memory:    measureSubscribers(b, startFanfare(b, path).overGRPC())[memory],
		memorySSE: measureSubscribers(b, startFanfare(b, path).overSSE())[memory],
	}
}

// takeTurns returns n samples of each of two builds, which take turns to go first.
func takeTurns(n int, sample func(build, i int) float64) (samples [2][]float64) {
	for i := range n {
		for _, build := range []int{i % 2, 1 - i%2} {
			samples[build] = append(samples[build], sample(build, i))
		}
	}
	return samples
}

func compareLatency(b *testing.B, replicas [2]replica) (results [2]figures) {
	var audiences [2]*audience
	for build, r := range replicas {
		audiences[build] = newAudience(b, r.overGRPC(), streamName(0))
		audiences[build].grow(1)
	}
	for build, latencies := range takeTurns(500, func(build, _ int) float64 { return audiences[build].idleLatencyMillis() }) {
		results[build] = latencyFigures(latencies)
	}
	return results
}

func compareSSEReplay(b *testing.B, replicas [2]replica) (results [2]figures) {
	for _, r := range replicas {
		replayMillis(b, r.overSSE(), "warmup", history/10, replayPayload)
	}
	replays := takeTurns(3, func(build, i int) float64 {
		return replayMillis(b, replicas[build].overSSE(), fmt.Sprint("replay", i), history, replayPayload)
	})
	const crowds = 10 // the cost of a single crowd varies by a factor of two
	cold := takeTurns(crowds, func(build, i int) float64 {
		return resumeCPUMillis(b, replicas[build], fmt.Sprint("cold", i), false)
	})
	live := takeTurns(crowds, func(build, i int) float64 {
		return resumeCPUMillis(b, replicas[build], fmt.Sprint("live", i), true)
	})
	for build := range results {
		results[build] = figures{replayLarge: mean(replays[build]), resumeCold: mean(cold[build]), resumeLive: mean(live[build])}
	}
	return results
}

// resumeCPUMillis returns the servers' CPU time for 100 SSE readers that resume at once, from 1
// to 100 frames behind. It includes the live reader that opens the stream first, if there is one.
func resumeCPUMillis(b *testing.B, r replica, stream string, liveReader bool) float64 {
	const frames, readers = 300, 100
	ctx, cancel := context.WithTimeout(b.Context(), timeout)
	defer cancel()
	var batch []clientlib.FrameInput
	for i := range frames {
		batch = append(batch, frameInput(stream, payload(i, 1000)))
	}
	published, err := r.client.PublishBatch(ctx, batch)
	require.NoError(b, err)
	time.Sleep(50 * time.Millisecond) // lets the server become idle
	cpuUsed := startCPUTimer(b, r.pids)
	if liveReader {
		_, err := r.overSSE().subscribe(ctx, stream, fromLive)
		require.NoError(b, err)
	}
	var group errgroup.Group
	for i := range readers {
		behind := 1 + i*37%readers // each distance once, in a scattered order
		group.Go(func() error {
			url := fmt.Sprintf("http://%s/v1/events/bench/%s?after=%s", r.httpAddr, stream, published[frames-1-behind].Position)
			_, err := subscribeSSE(ctx, url, fromLive, fmt.Sprint(sequencePrefix, frames-1, "x"))
			return err
		})
	}
	require.NoError(b, group.Wait())
	return cpuUsed().Seconds() * 1000
}

// shortenRetentionSQL makes frames and keys expire within seconds. The lifetime of a generated
// key is a constant, so the statement rewrites its function. Updating the stored keys instead
// would add load of its own.
const shortenRetentionSQL = `
select fanfare.set_policy('bench', backlog => 16);
update fanfare.settings set grace = '1 second';
do $$ begin
  execute replace(pg_get_functiondef('fanfare._key_expiry'::regproc), '15 minutes', '10 seconds');
end $$`

// measureSustained measures publishing after half a minute of load, when the server deletes
// frames and keys about as fast as it adds them.
func measureSustained(b *testing.B, path string) figures {
	r := startFanfare(b, path)
	publish := r.withSharedPublisher(b).publish
	// Cleanup runs in bursts, 5 to 15 seconds apart. The measurement must span several of them.
	const load, measurement = 30 * time.Second, 30 * time.Second
	conn := pgtest.Dial(b, r.db.URL("postgres"))
	pgtest.Exec(b, conn, shortenRetentionSQL)
	totals := func() (published, trimmed, expired float64) {
		published = pgtest.Query[float64](b, conn, "select sum(head)::float8 from fanfare.streams")
		trimmed = pgtest.Query[float64](b, conn, "select sum(floor)::float8 from fanfare.streams")
		keys := pgtest.Query[float64](b, conn, "select count(*)::float8 from fanfare.idempotency_keys")
		return published, trimmed, published - keys
	}

	publishRate(b, publish, smallMessages, load)
	publishedBefore, trimmedBefore, expiredBefore := totals()
	rate := publishRate(b, publish, smallMessages, measurement)
	publishedAfter, trimmedAfter, expiredAfter := totals()

	require.Greater(b, trimmedAfter, trimmedBefore, "no frame was trimmed during the measurement")
	require.Greater(b, expiredAfter, expiredBefore, "no key expired during the measurement")
	published := publishedAfter - publishedBefore
	return figures{
		sustained: rate,
		trimmed:   (trimmedAfter - trimmedBefore) / published,
		expired:   (expiredAfter - expiredBefore) / published,
	}
}

// printComparison prints medians, and the median of each round's speedup. A speedup above 1
// means that the current build is better.
func printComparison(current, previous row) {
	fmt.Print("\n| Measurement | Current | Baseline | Speedup | Range |\n|---|--:|--:|--:|--:|\n")
	for _, c := range []struct {
		title  string
		metric metric
	}{
		{"Shared Publisher, 512 callers", manyShared},
		{"The same, after 30 s of trimming and key expiry", sustained},
		{"Shared Publishers, three replicas", threeReplicas},
		{"Publish, 512 callers", manyCallers},
		{"Publish, 1 caller", oneCaller},
		{"`fanfare.send`, 8 connections", sqlSend},
		{"Idle latency p50", latencyP50},
		{"Idle latency p99", latencyP99},
		{"SSE replay, 1,000 frames of 10 KB", replayLarge},
		{"CPU for 100 resuming SSE readers", resumeCold},
		{"The same, after a live reader", resumeLive},
		{"Memory per gRPC subscriber", memory},
		{"Memory per SSE subscriber", memorySSE},
	} {
		var speedups []float64
		ours, theirs := current.samples[c.metric], previous.samples[c.metric]
		for i := range min(len(ours), len(theirs)) {
			speedup := ours[i] / theirs[i]
			if metrics[c.metric].suffix != "/s" { // a cost, not a rate
				speedup = 1 / speedup
			}
			speedups = append(speedups, speedup)
		}
		if len(speedups) == 0 {
			continue // excluded by the -bench pattern
		}
		_, currentLabel := current.median(c.metric)
		_, previousLabel := previous.median(c.metric)
		fmt.Printf("| %s | %s | %s | %.2f | %.2f to %.2f |\n",
			c.title, currentLabel, previousLabel, quantile(speedups, 0.5), slices.Min(speedups), slices.Max(speedups))
	}
	fmt.Println()
}
