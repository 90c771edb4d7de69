package integration

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"runtime"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/fanfare-io/fanfare/backlog"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/servicetest"
)

// heapBytes is what lives on the heap.
func heapBytes() uint64 {
	// What has a finalizer, and what pools hold, goes with the second collection.
	runtime.GC()
	runtime.GC()
	var m runtime.MemStats
	runtime.ReadMemStats(&m)
	return m.HeapAlloc
}

// goroutines is how many there are when the replicas serve nobody: their clients
// are connected.
func goroutines(t *testing.T, replicas ...*servicetest.Replica) int {
	t.Helper()
	for _, r := range replicas {
		publish(t, r, newFrame(stream("warm", ""), "x"))
	}
	return runtime.NumGoroutine()
}

// Scenario S97, symptom: pooled connections received notifications that nobody
// read. Cause: LISTEN on a connection of a pool, or a listening connection given
// back to one. After many subscriptions have come and gone a flood of
// notifications reaches the listener's connection and none of the pools'.
func TestPooledConnectionsDoNotListen(t *testing.T) {
	needs := servicetest.Needs{servicetest.Notifications, servicetest.Outages}
	servicetest.OnEachStore(t, needs, func(t *testing.T, db servicetest.Database) {
		relay := newRelay(t, db.URL)
		r := servicetest.Start(t, relay.url, wholeBacklog, quickLinger, func(c *servicetest.Config) {
			c.ListenURL, c.MigrateURL = db.URL, db.URL
			c.PostgreSQL.LoadConns, c.PostgreSQL.PageConns, c.PostgreSQL.BatchConns, c.PostgreSQL.Lanes = 1, 1, 1, 1
		})
		w := &world{t: t, db: db, a: r, b: r}
		conn := w.sql()
		cycle(t, w, form(40, 100))
		w.killListeners(conn)
		cycle(t, w, form(40, 100))

		const notifications, size = 10_000, 1000
		flood := func() int64 {
			start := relay.received.Load()
			w.exec(conn, "select pg_notify('fanfare_fanfare', i || repeat('x', $1)) from generate_series(1, $2) i", size, notifications)
			// Whatever a backend has to say to its client it says with the next answer.
			cycle(t, w, 20)
			return relay.received.Load() - start
		}
		if n := flood(); n > notifications*size/10 {
			t.Errorf("the pools received %d bytes while %d notifications of %d bytes were sent", n, notifications, size)
		}
		// Of publishing 6 with one lane and one for batches, of loads and pages 1 each,
		// and the listener's.
		if n := connectionsOf(t, conn, r); n > 9 {
			t.Errorf("the replica has %d connections", n)
		}

		// A connection of the kind that is looked for would be found.
		listening, err := pgx.Connect(t.Context(), relay.url)
		require.NoError(t, err)
		defer listening.Close(context.WithoutCancel(t.Context())) //nolint:errcheck // it has served
		w.exec(listening, "listen fanfare_fanfare")
		start := relay.received.Load()
		flood()
		w.exec(listening, "select 1")
		if n := relay.received.Load() - start; n < notifications*size {
			t.Errorf("a connection that listens received %d bytes: nothing was tested", n)
		}
	})
}

// cycle subscribes n times, publishes, closes and reads, several at a time so
// that every connection of the pools is used.
func cycle(t *testing.T, w *world, n int) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), patience)
	defer cancel()
	var g errgroup.Group
	g.SetLimit(10)
	for i := range n {
		g.Go(func() error {
			s := stream("cycle", fmt.Sprint(i))
			sub, err := openTally(ctx, w.b.Conn, fromOldest(s))
			if err != nil {
				return err
			}
			defer sub.cancel()
			if _, err := w.a.Client.Publish(ctx, &fanfarev1.PublishRequest{Frame: newFrame(s, string(stamped(0, stampBytes)))}); err != nil {
				return err
			}
			if err := sub.readTo(1); err != nil {
				return err
			}
			_, err = w.a.Client.ReadFrames(ctx, &fanfarev1.ReadFramesRequest{Channel: s.Channel, Scope: s.Scope})
			return err
		})
	}
	require.NoError(t, g.Wait())
}

// connectionsOf counts a replica's connections at the database.
func connectionsOf(t *testing.T, conn *pgx.Conn, r *servicetest.Replica) (n int) {
	t.Helper()
	err := conn.QueryRow(t.Context(), "select count(*) from pg_stat_activity where datname = current_database() and application_name like 'fanfare-%/' || $1", r.Instance).Scan(&n)
	require.NoError(t, err)
	return n
}

// relay carries connections to a database and counts what comes back.
type relay struct {
	url      string
	received atomic.Int64
}

func newRelay(t *testing.T, databaseURL string) *relay {
	t.Helper()
	config, err := pgx.ParseConfig(databaseURL)
	require.NoError(t, err)
	target := net.JoinHostPort(config.Host, fmt.Sprint(config.Port))
	socket, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	r := &relay{url: strings.Replace(databaseURL, target, socket.Addr().String(), 1)}
	var carrying sync.WaitGroup
	carrying.Go(func() {
		for {
			client, err := socket.Accept()
			if err != nil {
				return // it is over
			}
			server, err := net.Dial("tcp", target)
			if err != nil {
				t.Errorf("relay: %v", err)
				_ = client.Close()
				return
			}
			carrying.Go(func() { carry(server, client, client, nil) })
			carrying.Go(func() { carry(client, server, server, &r.received) })
		}
	})
	t.Cleanup(func() {
		_ = socket.Close()
		carrying.Wait()
	})
	return r
}

// carry copies until one side ends, and then ends the other.
func carry(to net.Conn, from io.Reader, source net.Conn, count *atomic.Int64) {
	defer to.Close()     //nolint:errcheck // either may be closed
	defer source.Close() //nolint:errcheck // either may be closed
	if count != nil {
		from = io.TeeReader(from, counter{count})
	}
	_, _ = io.Copy(to, from)
}

type counter struct{ bytes *atomic.Int64 }

func (c counter) Write(b []byte) (int, error) {
	c.bytes.Add(int64(len(b)))
	return len(b), nil
}

// Scenario S99, symptom: memory grew with every stream that had ever been used.
// Cause: entries of maps, and locks, that outlived a stream's last subscriber.
// Ever new scopes are subscribed to, published to, left and closed: memory is what
// it was after the first of them, and publishing is as fast.
func TestScopesThatComeAndGo(t *testing.T) {
	servicetest.OnEachStore(t, nil, func(t *testing.T, db servicetest.Database) {
		r := servicetest.Start(t, db.URL, wholeBacklog, quickLinger)
		base := goroutines(t, r)
		scopes := form(300, 20_000)
		first := scopes / 10
		early := useScopes(t, r, 0, first)
		nothingIsLeft(t, r, base)
		heap := heapBytes()
		late := useScopes(t, r, first, scopes)
		nothingIsLeft(t, r, base)
		grown := heapBytes()
		slices.Sort(early)
		slices.Sort(late)
		before, after := median(t, early), median(t, late)
		t.Logf("after %d scopes %d kB on the heap, after %d %d kB; publishing took %s, then %s", first, heap>>10, scopes, grown>>10, before, after)
		// What the measure itself keeps is not the server's.
		slack := uint64(len(early)+len(late))*8*2 + 1<<20
		if grown > heap+heap/10+slack {
			t.Errorf("the heap grew from %d to %d kB", heap>>10, grown>>10)
		}
		if after > max(3*before, form(5*time.Second, 100*time.Millisecond)) {
			t.Errorf("publishing took %s at first and takes %s", before, after)
		}
	})
}

// useScopes uses scopes from first to last, a few at a time, and returns how long
// publishing took.
func useScopes(t *testing.T, r *servicetest.Replica, first, last int) (took []time.Duration) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), 20*time.Minute)
	defer cancel()
	var g errgroup.Group
	g.SetLimit(20)
	var mu sync.Mutex
	for i := first; i < last; i++ {
		g.Go(func() error {
			s := stream("gone", fmt.Sprint(i))
			sub, err := openTally(ctx, r.Conn, fromOldest(s))
			if err != nil {
				return err
			}
			defer sub.cancel()
			began := time.Now()
			if _, err := r.Client.Publish(ctx, &fanfarev1.PublishRequest{Frame: newFrame(s, string(stamped(0, 100)))}); err != nil {
				return err
			}
			mu.Lock()
			took = append(took, time.Since(began))
			mu.Unlock()
			if err := sub.readTo(1); err != nil {
				return err
			}
			// Half of them leave first, the others are told that it is closed.
			if i%2 == 0 {
				sub.cancel()
			}
			if _, err := r.Client.CloseStream(ctx, &fanfarev1.CloseStreamRequest{Channel: s.Channel, Scope: s.Scope}); err != nil {
				return err
			}
			if i%2 == 1 {
				return sub.isClosed()
			}
			return nil
		})
	}
	require.NoError(t, g.Wait())
	return took
}

// isClosed reads to the end of the call, which must say that the stream is closed.
func (t *tally) isClosed() error {
	if err := t.readToEnd(); !errors.Is(err, io.EOF) || t.notice.GetClosed() == nil {
		return fmt.Errorf("a closed stream ended with %v, %w", t.notice, err)
	}
	return nil
}

// Scenario S100, symptom: memory grew for as long as a subscription lived. Cause:
// something was left behind for each frame. One subscription takes very many
// ephemeral frames: neither the heap nor the number of goroutines rises.
func TestFramesLeaveNothingBehind(t *testing.T) {
	servicetest.OnEachStore(t, nil, func(t *testing.T, db servicetest.Database) {
		w := newWorld(t, db)
		s := stream("endless", "")
		ctx, cancel := context.WithTimeout(t.Context(), form(patience, 30*time.Minute))
		defer cancel()
		sub, err := openTally(ctx, w.b.Conn, live(s))
		require.NoError(t, err)
		const samples, batch = 20, 500
		frames := form(20_000, 2_000_000)
		var heaps, goroutines []uint64
		for sent := 0; sent < frames; {
			request := &fanfarev1.PublishBatchRequest{}
			for range batch {
				sent++
				request.Frames = append(request.Frames, ephemeral(s, string(stamped(uint64(sent), 100))))
			}
			_, err := w.a.Client.PublishBatch(ctx, request)
			require.NoError(t, err)
			require.NoError(t, sub.readTo(int64(sent)))
			if sent%(frames/samples) == 0 {
				sub.takeLatencies()
				heaps = append(heaps, heapBytes()>>10)
				goroutines = append(goroutines, uint64(runtime.NumGoroutine()))
			}
		}
		t.Logf("%d frames; kB on the heap: %d; goroutines: %d", frames, heaps, goroutines)
		// The tail fills first.
		rises := func(values []uint64, slack uint64) bool {
			early, late := values[samples/4:samples/2], values[3*samples/4:]
			return slices.Min(late) > slices.Max(early)+slack
		}
		if rises(heaps, heaps[samples/4]/10+256) {
			t.Errorf("the heap rises: %d kB", heaps)
		}
		if rises(goroutines, 2) {
			t.Errorf("the number of goroutines rises: %d", goroutines)
		}
	})
}

// Scenario S103, symptom: a counter of subscribers crept upwards whenever streams
// were closed while people were connected. Cause: the way of a close forgot to
// count down, or did so twice. Streams are closed under their subscribers, half of
// whom drop at the same moment: what is counted is exactly what it was.
func TestClosedUnderItsSubscribers(t *testing.T) {
	servicetest.OnEachStore(t, nil, func(t *testing.T, db servicetest.Database) {
		w := newWorld(t, db, quickLinger)
		scopes := form(200, 1000)
		const each = 5
		name := func(i int) backlog.StreamName { return stream("closed", fmt.Sprint(i%scopes)) }
		ctx, cancel := context.WithTimeout(t.Context(), 2*patience)
		defer cancel()
		base := goroutines(t, w.a, w.b)
		start := w.b.Hub.Stats()
		conns := dials(t, w.b.Addr, 10)
		subs, err := openTallies(ctx, conns, scopes*each, func(i int) *fanfarev1.SubscribeRequest { return live(name(i)) })
		require.NoError(t, err)
		if n := w.b.Hub.Stats().Subscribers - start.Subscribers; n != scopes*each {
			t.Fatalf("%d subscriptions are counted as %d", scopes*each, n)
		}
		publishEverywhere(ctx, t, w.a, scopes, name)
		var g errgroup.Group
		for i := range scopes {
			g.Go(func() error {
				_, err := w.a.Client.CloseStream(ctx, &fanfarev1.CloseStreamRequest{Channel: name(i).Channel, Scope: name(i).Scope})
				return err
			})
		}
		for i, sub := range subs {
			g.Go(func() error {
				if i%2 == 0 {
					sub.cancel()
					if err := sub.readToEnd(); status.Code(err) != codes.Canceled && !errors.Is(err, io.EOF) {
						return err
					}
					return nil
				}
				return sub.isClosed()
			})
		}
		require.NoError(t, g.Wait())
		closeAll(conns)
		nothingIsLeft(t, w.b, base)
	})
}

func closeAll(conns []*grpc.ClientConn) {
	for _, conn := range conns {
		_ = conn.Close()
	}
}

// publishEverywhere publishes a frame to each of n streams.
func publishEverywhere(ctx context.Context, t *testing.T, r *servicetest.Replica, n int, name func(i int) backlog.StreamName) {
	t.Helper()
	for first := 0; first < n; first += backlog.MaxBatchFrames {
		request := &fanfarev1.PublishBatchRequest{}
		for i := first; i < min(n, first+backlog.MaxBatchFrames); i++ {
			request.Frames = append(request.Frames, newFrame(name(i), string(stamped(0, stampBytes))))
		}
		_, err := r.Client.PublishBatch(ctx, request)
		require.NoError(t, err)
	}
}
