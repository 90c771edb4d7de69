package integration

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/clientlib"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/clienttest"
)

const (
	benchCallers       = 64
	benchClients       = 8 // connections that the callers share
	benchStreams       = 1000
	benchRoundDuration = 500 * time.Millisecond
)

var benchPayload = make([]byte, 200)

// BenchmarkReplicas compares the publish throughput of clusters of 1, 3 and 16 replicas on
// a slow disk. Each iteration measures every cluster once. Run it with -benchtime 7x to get
// the median of seven measurements.
func BenchmarkReplicas(b *testing.B) {
	b.Run("stubs", func(b *testing.B) { benchmarkReplicas(b, newRoundRobinPublisher) })
	b.Run("clients", func(b *testing.B) { benchmarkReplicas(b, newClientPublisher) })
}

func benchmarkReplicas(b *testing.B, connect func(*testing.B, []string) publishFunc) {
	server := startSlowPostgres(b)
	sizes := []int{1, 3, 16}
	clusters := make([]publishFunc, len(sizes))
	for i, n := range sizes {
		clusters[i] = connect(b, startCluster(b, server.NewDatabase(b), n))
		measureRates(b, benchCallers, clusters[i]) // warm up
	}
	results := metricSamples{}
	for b.Loop() {
		singleReplicaRate := measureRates(b, benchCallers, clusters[0])[0]
		results.add("publishes/s@1", singleReplicaRate)
		for i := 1; i < len(sizes); i++ {
			results.add(fmt.Sprintf("ratio@%d", sizes[i]), measureRates(b, benchCallers, clusters[i])[0]/singleReplicaRate)
		}
	}
	results.report(b)
}

// BenchmarkPublishDuringSQL measures RPC publish throughput on a slow disk while application
// connections call a SQL function on other streams. The reported ratio is relative to the
// throughput without the SQL calls.
func BenchmarkPublishDuringSQL(b *testing.B) {
	for _, load := range []struct {
		name, function string
		pause          time.Duration
	}{{"publish", "publish", 0}, {"send", "send", 0}, {"send-paced", "send", 60 * time.Millisecond}} {
		b.Run(load.name, func(b *testing.B) {
			url := startSlowPostgres(b).NewDatabase(b)
			rpc, sql := newClientPublisher(b, startCluster(b, url, 1)), newSQLPublisher(b, url, load.function, load.pause)
			results := metricSamples{}
			for b.Loop() {
				measureRates(b, benchCallers, rpc) // warm-up, so that the server finishes publishing earlier SQL frames
				ratesWithoutSQL := measureRates(b, benchCallers, rpc)
				measureRates(b, benchCallers, rpc, sql) // warm-up, so that the server is already processing SQL sends
				ratesWithSQL := measureRates(b, benchCallers, rpc, sql)
				results.add("rpc-alone/s", ratesWithoutSQL[0])
				results.add("rpc/s", ratesWithSQL[0])
				results.add("sql/s", ratesWithSQL[1])
				results.add("ratio", ratesWithSQL[0]/ratesWithoutSQL[0])
			}
			results.report(b)
		})
	}
}

// BenchmarkKeys compares the Go client's publish throughput with and without its generated
// idempotency keys. Run it with -benchtime 11x to get the median of 11 measurements.
func BenchmarkKeys(b *testing.B) {
	for _, callers := range []int{1, 512} {
		b.Run(fmt.Sprint("callers=", callers), func(b *testing.B) {
			addresses := startCluster(b, pgtest.Start(b, "fsync=on", "shared_buffers=512MB").NewDatabase(b), 1)
			keyed, unkeyed := newClientPublisher(b, addresses), newClientPublisherWithOptions(b, addresses, clientlib.WithoutIdempotencyKeys())
			measureRates(b, 512, keyed, unkeyed) // warm-up, which creates the streams
			results := metricSamples{}
			for b.Loop() {
				keyedRate, unkeyedRate := measureRates(b, callers, keyed)[0], measureRates(b, callers, unkeyed)[0]
				results.add("keyed/s", keyedRate)
				results.add("unkeyed/s", unkeyedRate)
				results.add("ratio", keyedRate/unkeyedRate)
			}
			results.report(b)
		})
	}
}

// startSlowPostgres starts a server that adds 2 ms to each WAL flush.
func startSlowPostgres(b *testing.B) *pgtest.Server {
	return pgtest.Start(b, "commit_delay=2000", "commit_siblings=0", "shared_buffers=512MB")
}

func startCluster(b *testing.B, url string, replicas int) (addresses []string) {
	for range replicas {
		addresses = append(addresses, servicetest.Start(b, url).Addr)
	}
	return addresses
}

// A publishFunc publishes one frame. caller is the index of the calling goroutine.
type publishFunc func(ctx context.Context, caller int, scope string) error

func newRoundRobinPublisher(b *testing.B, addresses []string) publishFunc {
	var stubs [benchClients]fanfarev1.FanfareServiceClient
	for i := range stubs {
		stubs[i] = fanfarev1.NewFanfareServiceClient(clienttest.Connect(b, addresses, grpc.WithDefaultServiceConfig(`{"loadBalancingConfig": [{"round_robin": {}}]}`)))
	}
	return func(ctx context.Context, caller int, scope string) error {
		_, err := stubs[caller%benchClients].Publish(ctx, &fanfarev1.PublishRequest{Frame: &fanfarev1.FrameInput{Channel: "rpc", Scope: scope, Payload: benchPayload}})
		return err
	}
}

func newClientPublisher(b *testing.B, addresses []string) publishFunc {
	return newClientPublisherWithOptions(b, addresses)
}

func newClientPublisherWithOptions(b *testing.B, addresses []string, options ...clientlib.Option) publishFunc {
	var clients [benchClients]*clientlib.Client
	for i := range clients {
		// Simulate DNS, which gives each client the addresses in a different order.
		rand.Shuffle(len(addresses), func(i, j int) { addresses[i], addresses[j] = addresses[j], addresses[i] })
		clients[i] = clientlib.New(clienttest.Connect(b, addresses), options...)
		b.Cleanup(func() { clients[i].Close() })
	}
	return func(ctx context.Context, caller int, scope string) error {
		_, err := clients[caller%benchClients].Publish(ctx, clientlib.FrameInput{Stream: clientlib.Stream{Channel: "rpc", Scope: scope}, Payload: benchPayload})
		return err
	}
}

// newSQLPublisher returns a publishFunc that sleeps for a random time between 0 and 2*pause
// and then calls the named SQL function.
func newSQLPublisher(b *testing.B, url, function string, pause time.Duration) publishFunc {
	var conns [benchCallers]*pgx.Conn
	for i := range conns {
		conns[i] = pgtest.Dial(b, url)
	}
	return func(ctx context.Context, caller int, scope string) error {
		time.Sleep(rand.N(2*pause + 1))
		_, err := conns[caller].Exec(ctx, "select fanfare."+function+"('sql', $1::text, $2::text)", scope, strings.Repeat("x", len(benchPayload)))
		return err
	}
}

// measureRates runs the workloads concurrently for benchRoundDuration, each with the given
// number of callers, and returns each workload's calls per second.
func measureRates(b *testing.B, callers int, workloads ...publishFunc) (rates []float64) {
	var group errgroup.Group
	calls := make([]atomic.Int64, len(workloads))
	start := time.Now()
	for i, publish := range workloads {
		for caller := range callers {
			group.Go(func() (err error) {
				for err == nil && time.Since(start) < benchRoundDuration {
					err = publish(b.Context(), caller, strconv.Itoa(rand.IntN(benchStreams)))
					calls[i].Add(1)
				}
				return err
			})
		}
	}
	require.NoError(b, group.Wait())
	for i := range calls {
		rates = append(rates, float64(calls[i].Load())/time.Since(start).Seconds())
	}
	return rates
}

// metricSamples collects one value per round for each metric, and reports each metric's
// median.
type metricSamples map[string][]float64

func (m metricSamples) add(unit string, value float64) { m[unit] = append(m[unit], value) }

func (m metricSamples) report(b *testing.B) {
	b.ReportMetric(0, "ns/op")
	for unit, values := range m {
		slices.Sort(values)
		b.ReportMetric(values[len(values)/2], unit)
	}
}
