//go:build linux

package benchpeers

import (
	"context"
	"fmt"
	"iter"
	"runtime"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/clientlib"
)

const (
	// smallMap and largeMap are numbers of keys.
	smallMap, largeMap = 200, 10_000
	mapBrowsers        = 1000
	// mapRate is in changes per second, over all keys.
	mapRate = 100
)

// loadFunc starts a watch that lasts until ctx is done. It returns the number of keys once the client
// has the whole set.
type loadFunc func(ctx context.Context, name string) (int, error)

// mapServer holds maps whose keys are numbers.
type mapServer struct {
	server
	put func(ctx context.Context, name string, key int, value []byte) error
	// connect opens a client with a connection of its own.
	connect func() loadFunc
	// watch is like server.subscribe, and returns after the whole set.
	watch func(ctx context.Context, name string) (next func() ([]byte, error), err error)
}

func (r replica) maps(b *testing.B) mapServer {
	return mapServer{
		server: r.overSSE(),
		put: func(ctx context.Context, name string, key int, value []byte) error {
			_, err := r.client.Publish(ctx, frameInput(fmt.Sprint(name, "/", key), value))
			return err
		},
		connect: func() loadFunc {
			client := dial(b, r.grpcAddr)
			return func(ctx context.Context, name string) (int, error) {
				next, stop := iter.Pull2(client.Watch(ctx, clientlib.Prefix{Channel: "bench", ScopePrefix: name + "/"}))
				update, err, _ := next()
				context.AfterFunc(ctx, stop)
				return len(update.Entries), err
			}
		},
		watch: func(ctx context.Context, name string) (func() ([]byte, error), error) {
			return subscribeSSE(ctx, fmt.Sprintf("http://%s/v1/watch?channel=bench&prefix=%s/", r.httpAddr, name), fromLive, "fanfare.synced")
		},
	}
}

// jetStreamMaps uses one key-value bucket.
func jetStreamMaps(b *testing.B) mapServer {
	s := jetStream("always", 4, 4)(b)
	js, err := connectNATS(b.Context(), s.endpoint.Address)
	require.NoError(b, err)
	bucket, err := js.CreateKeyValue(&nats.KeyValueConfig{Bucket: "maps"})
	require.NoError(b, err)
	open := func(ctx context.Context) (nats.KeyValue, error) {
		js, err := connectNATS(ctx, s.endpoint.Address)
		if err != nil {
			return nil, err
		}
		return js.KeyValue(bucket.Bucket())
	}
	load := func(ctx context.Context, bucket nats.KeyValue, name string) (int, <-chan nats.KeyValueEntry, error) {
		watcher, err := bucket.Watch(name+".*", nats.Context(ctx))
		if err != nil {
			return 0, nil, err
		}
		entries := map[string]nats.KeyValueEntry{}
		for entry := <-watcher.Updates(); entry != nil; entry = <-watcher.Updates() {
			entries[entry.Key()] = entry
		}
		return len(entries), watcher.Updates(), nil
	}
	return mapServer{
		server: s,
		put: func(_ context.Context, name string, key int, value []byte) error {
			_, err := bucket.Put(fmt.Sprint(name, ".", key), value)
			return err
		},
		connect: func() loadFunc {
			bucket, err := open(b.Context())
			require.NoError(b, err)
			return func(ctx context.Context, name string) (int, error) {
				keys, _, err := load(ctx, bucket, name)
				return keys, err
			}
		},
		watch: func(ctx context.Context, name string) (func() ([]byte, error), error) {
			bucket, err := open(ctx)
			if err != nil {
				return nil, err
			}
			_, updates, err := load(ctx, bucket, name)
			return func() ([]byte, error) {
				if entry := <-updates; entry != nil {
					return entry.Value(), nil
				}
				return nil, context.Canceled
			}, err
		},
	}
}

// fill returns the name of a new map.
func (s mapServer) fill(b *testing.B, keys int) string {
	name := fmt.Sprint("map", keys)
	concurrently(b, keys, func(ctx context.Context, i int) error { return s.put(ctx, name, i, filler[i%1000:][:smallPayload]) })
	return name
}

// clients returns n clients that have connected.
func (s mapServer) clients(b *testing.B, n int) []loadFunc {
	clients := make([]loadFunc, n)
	for i := range clients {
		clients[i] = s.connect()
	}
	loadMillis(b, clients, "empty", 0)
	return clients
}

// loadMillis returns the time until a new watch of each client has the whole set.
func loadMillis(b *testing.B, clients []loadFunc, name string, keys int) float64 {
	time.Sleep(50 * time.Millisecond) // lets the server end earlier watches
	ctx, cancel := context.WithTimeout(b.Context(), timeout)
	defer cancel()
	var group errgroup.Group
	start := time.Now()
	for _, load := range clients {
		group.Go(func() error {
			got, err := load(ctx, name)
			if err == nil && got != keys {
				err = fmt.Errorf("loaded %d of %d keys", got, keys)
			}
			return err
		})
	}
	require.NoError(b, group.Wait())
	return time.Since(start).Seconds() * 1000
}

const bareHeadsSQL = `
select s.scope, s.epoch, f.sequence, f.created, f.payload, f.content_type, f.event_type, f.headers
  from fanfare.streams s cross join lateral
       (select * from fanfare.channel_frames f where f.stream_id = s.stream_id and f.sequence = s.head offset 0) f
 where s.channel = 'bench' and s.scope >= $1 || '/' and s.scope < $1 || '0'`

// BenchmarkMapStart measures the time until a new watcher has a whole map. The servers take turns.
func BenchmarkMapStart(b *testing.B) {
	skipUnlessComparingPeers(b)
	r := startFanfare(b, fanfarePath())
	fanfare, jetStream, db := r.maps(b), jetStreamMaps(b), pgtest.Dial(b, r.db.URL("postgres"))
	ourClients, theirClients := fanfare.clients(b, 100), jetStream.clients(b, 100)
	fmt.Print("\nMedian milliseconds until new watchers have the whole map:\n\n")
	for _, keys := range []int{smallMap, largeMap} {
		name := fanfare.fill(b, keys)
		jetStream.fill(b, keys)
		pgtest.Exec(b, db, "vacuum analyze")
		compare := func(title string, watchers, samples int) {
			var ours, theirs, bare []float64
			for range samples * *rounds {
				ours = append(ours, loadMillis(b, ourClients[:watchers], name, keys))
				theirs = append(theirs, loadMillis(b, theirClients[:watchers], name, keys))
				start := time.Now()
				tag, err := db.Exec(b.Context(), bareHeadsSQL, name)
				require.NoError(b, err)
				require.EqualValues(b, keys, tag.RowsAffected())
				bare = append(bare, time.Since(start).Seconds()*1000)
			}
			fmt.Printf("%6s keys, %-18s Fanfare %7.1f   JetStream %7.1f   bare query %5.1f\n",
				withCommas(keys), title, quantile(ours, 0.5), quantile(theirs, 0.5), quantile(bare, 0.5))
		}
		compare("first watcher", 1, 7)
		for _, load := range []loadFunc{ourClients[0], theirClients[0]} {
			_, err := load(b.Context(), name)
			require.NoError(b, err)
		}
		compare("later watcher", 1, 7)
		compare("100 later watchers", 100, 1)
	}
}

// BenchmarkMapBrowsers changes a small map that many browsers watch, beside a quiet stream. JetStream's
// watchers use its own protocol, on a connection each. CPU time includes PostgreSQL's.
func BenchmarkMapBrowsers(b *testing.B) {
	skipUnlessComparingPeers(b)
	for range *rounds {
		b.Run("Fanfare", func(b *testing.B) {
			reserveServerCPU(b)
			measureMapBrowsers(b, startFanfare(b, fanfarePath()).maps(b))
		})
		b.Run("JetStream", func(b *testing.B) {
			reserveServerCPU(b)
			measureMapBrowsers(b, jetStreamMaps(b))
		})
	}
}

func measureMapBrowsers(b *testing.B, s mapServer) {
	// promptSpacing depends on this flag.
	defer func(n int) { *subscribers = n }(*subscribers)
	*subscribers = mapBrowsers
	name := s.fill(b, smallMap)
	var changes atomic.Int64
	asStream := server{
		publish: func(ctx context.Context, name string, value []byte) error {
			return s.put(ctx, name, int(changes.Add(1)%smallMap), value)
		},
		subscribe: func(ctx context.Context, name string, _ startPoint) (func() ([]byte, error), error) {
			return s.watch(ctx, name)
		},
	}
	// The first fifth of the browsers absorbs fixed costs.
	const first, rest = mapBrowsers / 5, mapBrowsers - mapBrowsers/5
	early := newTimedStream(b, asStream, name, first, 0)
	before := memoryKiB(b, s.pids[:1])
	busy := newTimedStream(b, asStream, name, rest, 0)
	b.ReportMetric((memoryKiB(b, s.pids[:1])-before)/rest, "KiB/browser")
	quiet := startQuietProcess(b, s.endpoint)
	runtime.GC()
	defer pauseGC()()
	time.Sleep(readInterval) // lets the server become idle

	cpuUsed := startCPUTimer(b, s.pids)
	quiet.begin()
	busy.publishAt(mapRate, audienceSeconds())
	// Each key changes so rarely that no watcher skips a frame.
	early.published.Store(busy.published.Load())
	early.awaitDeliveries()
	busy.awaitDeliveries()
	b.ReportMetric(cpuUsed().Seconds()/audienceSeconds(), "server-cores")
	b.ReportMetric(quantile(slices.Concat(early.latencies, busy.latencies), 0.99), "p99-ms")
	b.ReportMetric(quiet.awaitFigures()[quietLatency], "quiet-p50-ms")
	b.ReportMetric(0, "ns/op")
}
