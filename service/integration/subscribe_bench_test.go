package integration

import (
	"bufio"
	"cmp"
	"context"
	"io"
	"math/rand/v2"
	"net/http"
	"slices"
	"strconv"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/clientlib"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/clienttest"
)

// BenchmarkFirstFrame measures the time from subscribing to the first frame, at 20 and at
// 600 new subscriptions a second, against "fanfare serve" on PostgreSQL. Both ratios are
// relative to the median at 20 a second. Run it with -benchtime 9x.
func BenchmarkFirstFrame(b *testing.B) {
	server, address := servicetest.Serve(b, "--store", pgtest.Start(b).NewDatabase(b))
	match, err := server.AwaitOutput(b.Context(), `console on (http://[^/]+)/`)
	require.NoError(b, err)
	client := clienttest.New(b, address)
	for i := range benchStreams {
		clienttest.Publish(b, client, strconv.Itoa(i), "first")
	}
	for _, transport := range []struct {
		name      string
		subscribe firstFrameFunc
	}{
		{"grpc", firstFrameOverGRPC(client)},
		{"session", firstFrameOverGRPC(clienttest.New(b, address, clientlib.WithSession()))},
		{"sse", firstFrameOverSSE(match[1])},
	} {
		for _, streams := range []int{1, benchStreams} {
			b.Run(transport.name+"/streams="+strconv.Itoa(streams), func(b *testing.B) {
				// One subscriber stays, so that SSE requests for its stream find a running relay.
				require.NoError(b, transport.subscribe(b.Context(), "0"))
				results := metricSamples{}
				for b.Loop() {
					idleP50, _ := measureFirstFrames(b, transport.subscribe, streams, 20)
					p50, p99 := measureFirstFrames(b, transport.subscribe, streams, 600)
					results.add("idle-p50-ms", idleP50)
					results.add("p50-ms", p50)
					results.add("p99-ms", p99)
					results.add("p50-ratio", p50/idleP50)
					results.add("p99-ratio", p99/idleP50)
				}
				results.report(b)
			})
		}
	}
}

// A firstFrameFunc subscribes to a stream and waits for its first frame. The subscription
// ends with ctx.
type firstFrameFunc func(ctx context.Context, scope string) error

func firstFrameOverGRPC(client *clientlib.Client) firstFrameFunc {
	return func(ctx context.Context, scope string) error {
		sub := client.Subscribe(ctx, clienttest.Stream(scope), clientlib.Oldest())
		for {
			event, err := sub.Next(ctx)
			if _, ok := event.(*clientlib.Frame); ok || err != nil {
				return err
			}
		}
	}
}

// firstFrameOverSSE opens a new connection for each subscription, as HTTP/1.1 requires.
func firstFrameOverSSE(baseURL string) firstFrameFunc {
	return func(ctx context.Context, scope string) error {
		request, err := http.NewRequestWithContext(ctx, http.MethodGet, baseURL+"/v1/events/orders/"+scope, nil)
		if err != nil {
			return err
		}
		response, err := http.DefaultClient.Do(request)
		if err != nil {
			return err
		}
		context.AfterFunc(ctx, func() { _ = response.Body.Close() })
		lines := bufio.NewScanner(response.Body)
		for lines.Scan() {
			if lines.Text() == "data: first" {
				return nil
			}
		}
		return cmp.Or(lines.Err(), io.ErrUnexpectedEOF)
	}
}

// measureFirstFrames opens one second's worth of subscriptions to random streams, and
// returns their latency in milliseconds. The subscriptions arrive as a Poisson process, and
// do not wait for each other.
func measureFirstFrames(b *testing.B, subscribe firstFrameFunc, streams, rate int) (p50, p99 float64) {
	var group errgroup.Group
	latencies := make([]float64, rate)
	arrival := time.Now()
	for i := range latencies {
		arrival = arrival.Add(time.Duration(rand.ExpFloat64() * float64(time.Second) / float64(rate)))
		time.Sleep(time.Until(arrival))
		start := time.Now()
		group.Go(func() error {
			ctx, cancel := context.WithCancel(b.Context())
			defer cancel()
			err := subscribe(ctx, strconv.Itoa(rand.IntN(streams)))
			latencies[i] = time.Since(start).Seconds() * 1000
			return err
		})
	}
	require.NoError(b, group.Wait())
	slices.Sort(latencies)
	return latencies[rate/2], latencies[rate*99/100]
}
