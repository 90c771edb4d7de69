package integration

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"strconv"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/servicetest"
)

// BenchmarkFeedLag publishes to 100 scopes of a channel with a feed, as fast as possible. Every
// 100 ms it samples the outbox and the delivery time of a send to another channel. Run it with
// -benchtime 30x.
func BenchmarkFeedLag(b *testing.B) {
	for _, tt := range []struct{ replicas, rpcCallers, sqlCallers int }{{1, 2000, 0}, {3, 2000, 0}, {1, 0, 16}} {
		b.Run(fmt.Sprintf("replicas=%d/rpc=%d/sql=%d", tt.replicas, tt.rpcCallers, tt.sqlCallers), func(b *testing.B) {
			s := newSendBench(b, 0)
			pgtest.Exec(b, s.conn, "select fanfare.set_policy('c', feed_backlog => 100000)")
			clients := []fanfarev1.FanfareServiceClient{s.client}
			for len(clients) < tt.replicas {
				clients = append(clients, servicetest.Start(b, s.url).Client)
			}
			sub, err := s.client.Subscribe(b.Context(), fromOldest(backlog.StreamName{Channel: "unrelated"}))
			require.NoError(b, err)

			ctx, stop := context.WithCancel(b.Context())
			defer stop()
			var callers errgroup.Group
			var published atomic.Int64
			repeat := func(publish func(scope string) error) {
				callers.Go(func() (err error) {
					for ; err == nil && ctx.Err() == nil; published.Add(1) {
						err = publish(strconv.Itoa(rand.N(100)))
					}
					return err
				})
			}
			for i := range tt.rpcCallers {
				repeat(func(scope string) error {
					frame := durable(backlog.StreamName{Channel: "c", Scope: scope}, sendPayload)
					_, err := clients[i%len(clients)].Publish(b.Context(), &fanfarev1.PublishRequest{Frame: frame})
					return err
				})
			}
			for range tt.sqlCallers {
				conn := pgtest.Dial(b, s.url)
				repeat(func(scope string) error {
					_, err := conn.Exec(b.Context(), "select fanfare.publish('c', $1, $2)", scope, sendPayload)
					return err
				})
			}

			var pending, lag, sendTime []float64
			for b.Loop() {
				time.Sleep(100 * time.Millisecond)
				sample := pgtest.Query[[]float64](b, s.conn, `select array[count(*), coalesce(extract(epoch from clock_timestamp() - min(created)), 0)]::float8[]
					from fanfare.outbox`)
				start := time.Now()
				pgtest.Exec(b, s.conn, "select fanfare.send('unrelated', '', 'x')")
				for response := new(fanfarev1.SubscribeResponse); len(response.GetFrames()) == 0; {
					response, err = sub.Recv()
					require.NoError(b, err)
				}
				pending, lag, sendTime = append(pending, sample[0]), append(lag, sample[1]), append(sendTime, time.Since(start).Seconds())
			}
			b.ReportMetric(float64(published.Load())/b.Elapsed().Seconds(), "frames/s")
			b.ReportMetric(slices.Max(pending), "max-pending")
			b.ReportMetric(1000*medianOf(lag), "median-lag-ms")
			b.ReportMetric(1000*slices.Max(lag), "max-lag-ms")
			b.ReportMetric(1000*slices.Max(sendTime), "max-send-ms")
			stop()
			require.NoError(b, callers.Wait())
		})
	}
}
