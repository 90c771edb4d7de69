//go:build linux

package benchpeers

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/clientlib"
)

const (
	// probeRate is how many of each of its calls the quiet user makes per second.
	probeRate = 7
	// steadyWork is how long a neighbor works if its work has no natural end.
	steadyWork = 4 * time.Second
)

// neighbor is someone's heavy use of a replica, which a quiet user shares.
type neighbor struct {
	name string
	// start starts the replica, and returns the function that does the work.
	start func(b *testing.B, path string) (r replica, work func())
	// verify, if set, checks the work once the quiet user has stopped.
	verify func()
	// The remaining fields describe the quiet user.
	overSSE     bool
	viaFeed     bool // reads its sends from its channel's feed
	subscribers int  // of each of its streams; default 1
	// reader, if set, returns a call that replaces its new subscriptions.
	reader func(*testing.B, replica) callFunc
}

func allNeighbors() []neighbor {
	return []neighbor{
		{name: "none", start: func(b *testing.B, path string) (replica, func()) {
			return startFanfare(b, path), func() { time.Sleep(steadyWork) }
		}},
		{name: "200,000 sends", start: bulk{rows: 200_000}.start},
		{name: "600,000 sends", start: bulk{rows: 600_000}.start},
		{name: "200,000 sends to as many streams", start: bulk{rows: 200_000, streams: 200_000}.start},
		{name: "20,000 sends of 10 KB", start: bulk{rows: 20_000, payloadBytes: replayPayload}.start},
		{name: "2,000 transactions of 100 sends", start: bulk{rows: 200_000, transactions: 2000}.start},
		{name: "200,000 sends, with feeds", start: bulk{rows: 200_000, feeds: true}.start, viaFeed: true},
		{name: "200,000 sends, three replicas", start: bulk{rows: 200_000, otherReplicas: 2}.start},
		{name: "200,000 sends, old snapshot", start: bulk{rows: 200_000, deadRows: 500_000}.start},
		{name: "1 replay from disk", start: coldReplays(1)},
		{name: "12 replays from disk", start: coldReplays(12)},
		{name: "12 separate replays from disk, 50 missed", start: separateColdReplays(12, history), reader: resumeAfter(50)},
		{name: "12 separate replays from disk, 200 missed", start: separateColdReplays(12, history), reader: resumeAfter(200)},
		{name: "100 separate replays from disk, 200 missed", start: separateColdReplays(100, 200), reader: resumeAfter(200)},
		{name: "100 rooms from disk", start: coldRooms},
		{name: "100 rooms from disk, 50 missed", start: coldRooms, reader: resumeAfter(50)},
		{name: "12 readers from disk, 50 missed", start: coldReaders(12), reader: resumeAfter(50)},
		{name: "12 readers from disk, 200 missed", start: coldReaders(12), reader: resumeAfter(200)},
		{name: "3 readers from disk, 200 missed", start: coldReaders(3), reader: resumeAfter(200)},
		{name: "3 readers from disk, short stream", start: coldReaders(3), reader: readShortStream},
		audiences(1, neighbor{name: "1 audience, gRPC"}),
		audiences(1, neighbor{name: "1 audience, SSE", overSSE: true}),
		audiences(20, neighbor{name: "20 audiences, gRPC"}),
		audiences(20, neighbor{name: "20 audiences, SSE", overSSE: true}),
		audiences(100, neighbor{name: "100 audiences, gRPC"}),
		audiences(100, neighbor{name: "100 audiences, SSE", overSSE: true}),
		audiences(100, neighbor{name: "100 audiences, gRPC, beside ten", subscribers: 10}),
		audiences(100, neighbor{name: "100 audiences, SSE, beside ten", overSSE: true, subscribers: 10}),
		{name: "crowd at a lagging stream", start: crowdAtLaggingStream, overSSE: true},
		{name: "burst to one stream", start: burst(1), overSSE: true},
		{name: "burst to ten streams", start: burst(10), overSSE: true},
		{name: "saturating Publisher", start: saturatingPublisher},
		{name: "flood of 256 KB frames", start: largeFrames},
		{name: "mass reconnect", start: massReconnect{}.start, overSSE: true},
		{name: "mass reconnect, 100 missed", start: massReconnect{maxMissed: 100}.start, overSSE: true},
		{name: "mass reconnect, 100 missed, gRPC", start: massReconnect{maxMissed: 100, overGRPC: true}.start},
		{name: "mass reconnect from disk, 5 missed", start: massReconnect{maxMissed: 5, cold: true}.start, overSSE: true},
		{name: "400 rooms with last=50", start: openRooms},
	}
}

// BenchmarkNeighbors measures how long a quiet user waits during someone else's work, and how long
// that work takes. With -baseline, it measures both builds.
func BenchmarkNeighbors(b *testing.B) {
	if *minutes != 0 || *overload || *memoryRun != 0 {
		b.Skip("-minutes, -overload and -memory select other benchmarks")
	}
	require.NotEmpty(b, *binDir, `run this benchmark with "make bench-peers"`)
	paths := map[string]string{"current": fanfarePath(), "baseline": *baseline}
	report := "| Neighbor | Build | Its work | `send` | `Publish` | Subscribe | 10 KB frame |\n|---|---|--:|--:|--:|--:|--:|\n"
	for _, n := range allNeighbors() {
		builds := []row{newRow("current", true)}
		if *baseline != "" {
			builds = append(builds, newRow("baseline", true))
		}
		for range *rounds {
			for _, build := range builds {
				build.run(b, n.name, func(b *testing.B) figures { return n.measure(b, paths[build.name]) })
			}
			slices.Reverse(builds)
		}
		for _, build := range builds {
			if len(build.samples) > 0 { // otherwise excluded by the -bench pattern
				report += neighborRow(n, build)
			}
		}
	}
	fmt.Printf("\n%s\nCells give the median and the worst time, in milliseconds.\n", report)
}

func neighborRow(n neighbor, build row) string {
	label := func(m metric) string {
		_, text := build.median(m)
		return text
	}
	text := fmt.Sprintf("| %s | %s | %s |", n.name, build.name, label(workTime))
	for _, m := range [][2]metric{{sendMedian, sendWorst}, {publishMedian, publishWorst}, {subscribeMedian, subscribeWorst}, {largeMedian, largeWorst}} {
		text += fmt.Sprintf(" %s / %s |", label(m[0]), label(m[1]))
	}
	return text + "\n"
}

func (n neighbor) transport(r replica) server {
	if n.overSSE {
		return r.overSSE()
	}
	return r.overGRPC()
}

func (n neighbor) measure(b *testing.B, path string) figures {
	r, work := n.start(b, path)
	s := n.transport(r)
	sender := s
	sender.publish = sendFunc(b, r, "bench")
	if n.viaFeed {
		sender.subscribe = r.subscribeToFeed
	}
	subscribers := max(n.subscribers, 1)
	sent := newTimedStream(b, sender, "sent", subscribers, 0)
	published := newTimedStream(b, s, "published", subscribers, history)
	large := newTimedStream(b, s, "large", subscribers, 0)
	large.payloadBytes = replayPayload
	read := func(ctx context.Context) error {
		_, err := s.subscribe(ctx, "new", fromLive)
		return err
	}
	if n.reader != nil {
		read = n.reader(b, r)
	}
	var mu sync.Mutex
	var subscribeTimes []float64
	probes := []callFunc{sent.publishOne, published.publishOne, large.publishOne, func(ctx context.Context) error {
		start := time.Now()
		err := untilSuccess(ctx, func() error {
			ctx, cancel := context.WithCancel(ctx)
			defer cancel()
			return read(ctx)
		})
		mu.Lock()
		defer mu.Unlock()
		subscribeTimes = append(subscribeTimes, time.Since(start).Seconds()*1000)
		return err
	}}
	awaitDeliveries := func() {
		for _, t := range []*timedStream{sent, published, large} {
			t.awaitDeliveries()
		}
	}
	probeDuring(b, probes, func() { time.Sleep(time.Second) }) // opens the replica's database connections
	awaitDeliveries()
	sent.latencies, published.publishTimes, large.latencies, subscribeTimes = nil, nil, nil, nil

	// Decoding as fast as the replica sends would saturate the load generator. An audience's frames
	// fit in its sockets' buffers, so the replica does the same work.
	pausePacedReaders.Lock()
	resume := sync.OnceFunc(pausePacedReaders.Unlock)
	defer resume()
	result := figures{workTime: probeDuring(b, probes, work).Seconds()}
	awaitDeliveries()
	resume()
	if n.verify != nil {
		n.verify()
	}
	result[sendMedian], result[sendWorst] = quantile(sent.latencies, 0.5), slices.Max(sent.latencies)
	result[publishMedian], result[publishWorst] = quantile(published.publishTimes, 0.5), slices.Max(published.publishTimes)
	result[subscribeMedian], result[subscribeWorst] = quantile(subscribeTimes, 0.5), slices.Max(subscribeTimes)
	result[largeMedian], result[largeWorst] = quantile(large.latencies, 0.5), slices.Max(large.latencies)
	return result
}

// probeDuring returns the duration of work. Meanwhile it starts the probes in turn, on a schedule
// that a slow probe does not delay.
func probeDuring(b *testing.B, probes []callFunc, work func()) time.Duration {
	ctx, cancel := context.WithTimeout(b.Context(), 5*timeout)
	defer cancel()
	var running sync.WaitGroup
	defer running.Wait()
	working, stop := context.WithCancel(ctx)
	defer stop()
	running.Go(func() {
		for i := 0; sleep(working, time.Second/probeRate/time.Duration(len(probes))) || i < len(probes); i++ {
			running.Go(func() { assert.NoError(b, probes[i%len(probes)](ctx)) })
		}
	})
	start := time.Now()
	work()
	return time.Since(start)
}

// untilSuccess retries a refused call, as a client would.
func untilSuccess(ctx context.Context, call func() error) error {
	for {
		if err := call(); err == nil || !sleep(ctx, 100*time.Millisecond) {
			return err
		}
	}
}

func sendFunc(b *testing.B, r replica, channel string) publishFunc {
	pool, err := pgxpool.New(b.Context(), r.db.URL("postgres"))
	require.NoError(b, err)
	b.Cleanup(pool.Close)
	return func(ctx context.Context, stream string, payload []byte) error {
		_, err := pool.Exec(ctx, "select fanfare.send($1, $2, $3::text)", channel, stream, string(payload))
		return err
	}
}

// subscribeToFeed implements server.subscribe for a live subscription through the channel's feed.
func (r replica) subscribeToFeed(ctx context.Context, stream string, _ startPoint) (func() ([]byte, error), error) {
	subscription := r.client.Subscribe(ctx, clientlib.Feed("bench"), clientlib.Live())
	next := func() ([]byte, error) {
		event, err := subscription.Next(ctx)
		if frame, ok := event.(*clientlib.Frame); ok {
			if source, _ := frame.Source(); source.Scope == stream {
				return frame.Payload, nil
			}
		}
		return nil, err
	}
	_, err := next() // the Subscribed event
	return next, err
}

// bulk is a backfill through fanfare.send. Zero counts mean one, and the default payload is small.
type bulk struct {
	rows, streams, transactions, payloadBytes, otherReplicas int
	// feeds gives both the bulk's and the quiet user's channel a feed.
	feeds bool
	// deadRows is the number of rows of a busy stream that an old snapshot retains in the outbox. The
	// stream keeps getting sends.
	deadRows int
}

func (k bulk) start(b *testing.B, path string) (replica, func()) {
	r := startFanfare(b, path)
	for range k.otherReplicas {
		startReplica(b, path, r.db)
	}
	conn := pgtest.Dial(b, r.db.URL("postgres"))
	// One connection that commits small transactions would not outrun the sequencer.
	backfill, err := pgxpool.New(b.Context(), r.db.URL("postgres")+"&pool_max_conns=8")
	require.NoError(b, err)
	b.Cleanup(backfill.Close)
	sendAndDrain := func(channel string, rows, transactions int) {
		concurrently(b, transactions, func(_ context.Context, _ int) error {
			_, err := backfill.Exec(b.Context(), "select count(fanfare.send($1, (i % $2)::text, $3)) from generate_series(1, $4::int) i",
				channel, max(k.streams, 1), string(payload(0, max(k.payloadBytes, smallPayload))), rows/transactions)
			return err
		})
		lastID := pgtest.Query[int](b, conn, "select id from fanfare.outbox where channel = $1 union all select 0 order by 1 desc limit 1", channel)
		for pgtest.Query[bool](b, conn, "select exists (select from fanfare.outbox where id between $1 - 500 and $1 and channel = $2)", lastID, channel) {
			time.Sleep(20 * time.Millisecond)
		}
	}
	if k.feeds {
		pgtest.Exec(b, conn, "select fanfare.set_policy(c, feed_backlog => 1000) from unnest('{bench,bulk}'::text[]) c")
	}
	if k.deadRows > 0 {
		pgtest.Exec(b, pgtest.Dial(b, r.db.URL("postgres")), "begin isolation level repeatable read; select pg_current_xact_id()")
		sendAndDrain("busy", k.deadRows, 1)
		send := sendFunc(b, r, "busy")
		inBackground(b, func(ctx context.Context) {
			for sleep(ctx, 5*time.Millisecond) {
				assert.NoError(b, send(context.WithoutCancel(ctx), "0", payload(0, smallPayload)))
			}
		})
	}
	return r, func() { sendAndDrain("bulk", k.rows, max(k.transactions, 1)) }
}

// inBackground calls run, and waits for it when b ends.
func inBackground(b *testing.B, run func(context.Context)) {
	var running sync.WaitGroup
	running.Go(func() { run(b.Context()) })
	b.Cleanup(running.Wait)
}

// replayAll subscribes to the first n streams at once, and reads the given number of frames of each.
func replayAll(b *testing.B, r replica, n int, from clientlib.Start, frames int) {
	var group errgroup.Group
	for i := range n {
		group.Go(func() error {
			ctx, cancel := context.WithTimeout(b.Context(), timeout)
			defer cancel()
			return replay(ctx, r, streamName(i), from, frames)
		})
	}
	require.NoError(b, group.Wait())
}

func replay(ctx context.Context, r replica, stream string, from clientlib.Start, frames int) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	for _, err := range r.client.Subscribe(ctx, frameInput(stream, nil).Stream, from).Frames(ctx) {
		if frames--; err != nil || frames == 0 {
			return err
		}
	}
	return errors.New("the stream ended")
}

// startWithColdHistory returns a replica whose streams are on a slow disk. Each block has one frame
// of each of up to streamsPerBlock consecutive streams.
func startWithColdHistory(b *testing.B, path string, streams, frames int) replica {
	db := startMigratedPostgreSQL(b, path)
	fillHistory(b, db, streams, frames, "n")
	restartWithSlowReads(b, db)
	return startReplica(b, path, db)
}

const streamsPerBlock = 30

func coldReplays(readers int) func(*testing.B, string) (replica, func()) {
	return func(b *testing.B, path string) (replica, func()) {
		r := startWithColdHistory(b, path, 600, history)
		return r, func() { replayAll(b, r, readers, clientlib.Oldest(), history) }
	}
}

// separateColdReplays is like coldReplays, but no two readers share a block.
func separateColdReplays(readers, frames int) func(*testing.B, string) (replica, func()) {
	return func(b *testing.B, path string) (replica, func()) {
		r := startWithColdHistory(b, path, readers*streamsPerBlock, frames)
		return r, func() {
			concurrently(b, readers, func(ctx context.Context, i int) error {
				return replay(ctx, r, streamName(i*streamsPerBlock), clientlib.Oldest(), frames)
			})
		}
	}
}

// coldRooms has 100 clients arrive within two seconds. Each joins the quiet user's stream of 10 KB
// frames, and opens a room with last=50.
func coldRooms(b *testing.B, path string) (replica, func()) {
	const clients, last = 100, 50
	r := startWithColdHistory(b, path, clients*streamsPerBlock, last)
	return r, func() {
		var group errgroup.Group
		for i := range clients {
			r.client.Subscribe(b.Context(), frameInput("large", nil).Stream, clientlib.Live())
			group.Go(func() error { return replay(b.Context(), r, streamName(i*streamsPerBlock), clientlib.Last(last), last) })
			time.Sleep(2 * time.Second / clients)
		}
		require.NoError(b, group.Wait())
	}
}

// coldReaders has callers repeat ReadFrames, each time for a stream that is on disk.
func coldReaders(callers int) func(*testing.B, string) (replica, func()) {
	return func(b *testing.B, path string) (replica, func()) {
		const readsPerCaller = 3
		r := startWithColdHistory(b, path, callers*readsPerCaller*streamsPerBlock, history)
		return r, func() {
			concurrently(b, callers, func(ctx context.Context, caller int) (err error) {
				for i := 0; i < readsPerCaller && err == nil; i++ {
					stream := frameInput(streamName((i*callers+caller)*streamsPerBlock), nil).Stream
					_, err = r.client.ReadFrames(ctx, stream, clientlib.ReadOptions{})
				}
				return err
			})
		}
	}
}

// resumeAfter returns a quiet user's subscription that has missed some recent frames. Each uses
// another stream, so that the replica does not have them in memory.
func resumeAfter(missed int) func(*testing.B, replica) callFunc {
	return func(b *testing.B, r replica) callFunc {
		const streams = 20 * probeRate
		var positions [streams]clientlib.Position
		concurrently(b, streams, func(ctx context.Context, i int) error {
			frame := frameInput(fmt.Sprint("resumed", i), payload(0, smallPayload))
			results, err := r.client.PublishBatch(ctx, slices.Repeat([]clientlib.FrameInput{frame}, 1+missed))
			if err == nil {
				positions[i] = results[0].Position
			}
			return err
		})
		var calls atomic.Int64
		return func(ctx context.Context) error {
			i := calls.Add(1) % streams
			return replay(ctx, r, fmt.Sprint("resumed", i), clientlib.After(positions[i]), missed)
		}
	}
}

func readShortStream(b *testing.B, r replica) callFunc {
	frame := frameInput("short", payload(0, smallPayload))
	_, err := r.client.PublishBatch(b.Context(), []clientlib.FrameInput{frame, frame, frame})
	require.NoError(b, err)
	return func(ctx context.Context) error {
		_, err := r.client.ReadFrames(ctx, frame.Stream, clientlib.ReadOptions{})
		return err
	}
}

// restartWithSlowReads also empties PostgreSQL's buffers.
func restartWithSlowReads(b *testing.B, db *pgtest.Server) {
	dir, err := os.MkdirTemp("", "slowread") // PostgreSQL's user may have no access to b.TempDir
	require.NoError(b, err)
	b.Cleanup(func() { os.RemoveAll(dir) })
	require.NoError(b, os.Chmod(dir, 0o755))
	library := filepath.Join(dir, "slowread.so")
	output, err := exec.Command("cc", "-shared", "-fPIC", "-o", library, "testdata/slowread.c").CombinedOutput()
	require.NoError(b, err, "%s", output)
	b.Setenv("LD_PRELOAD", library)
	db.Restart("fast")
}

func openRooms(b *testing.B, path string) (replica, func()) {
	const rooms, last = 400, 50
	db := startMigratedPostgreSQL(b, path)
	fillHistory(b, db, rooms, history, "n")
	r := startReplica(b, path, db)
	return r, func() { replayAll(b, r, rooms, clientlib.Last(last), last) }
}

// audiences spreads the subscribers over several busy streams of a replica that has one core.
func audiences(streams int, n neighbor) neighbor {
	busy := make([]*timedStream, streams)
	n.start = func(b *testing.B, path string) (replica, func()) {
		reserveServerCPU(b)
		r := startFanfare(b, path)
		s := n.transport(r)
		s.publish = r.withSharedPublisher(b).publish
		for i := range busy {
			busy[i] = newTimedStream(b, s, streamName(i), *subscribers/streams, history/streams)
		}
		return r, func() {
			defer pauseGC()()
			var publishing sync.WaitGroup
			for _, t := range busy {
				publishing.Go(func() { t.publishAt(busyRate, steadyWork.Seconds()) })
				time.Sleep(time.Second / busyRate / time.Duration(streams))
			}
			publishing.Wait()
		}
	}
	n.verify = func() {
		for _, t := range busy {
			t.awaitDeliveries()
		}
	}
	return n
}

// burstReaders is a group of browsers that each expect one burst of frames.
type burstReaders struct{ errgroup.Group }

const endOfBurst = "end-of-burst"

// add returns once n more browsers have subscribed to the stream.
func (g *burstReaders) add(b *testing.B, r replica, stream string, n int) {
	concurrently(b, n, func(context.Context, int) error {
		next, err := r.overSSE().subscribe(b.Context(), stream, fromLive)
		if err != nil {
			return err
		}
		g.Go(func() error {
			for {
				switch data, err := next(); {
				case bytes.Contains(data, []byte("fanfare.gap")):
					return errors.New("a browser got a gap")
				case err != nil || bytes.Contains(data, []byte(endOfBurst)):
					return err
				}
			}
		})
		return nil
	})
}

func publishBurst(b *testing.B, r replica, stream string, frames, payloadBytes int) {
	const batchFrames = 100
	for range frames / batchFrames {
		_, err := r.client.PublishBatch(b.Context(), slices.Repeat([]clientlib.FrameInput{frameInput(stream, payload(0, payloadBytes))}, batchFrames))
		require.NoError(b, err)
	}
	require.NoError(b, r.overGRPC().publish(b.Context(), stream, []byte(endOfBurst)))
}

// burst publishes 4,000 frames to each of n streams, which share the subscribers.
func burst(n int) func(*testing.B, string) (replica, func()) {
	return func(b *testing.B, path string) (replica, func()) {
		r := startFanfare(b, path)
		var readers burstReaders
		for i := range n {
			readers.add(b, r, streamName(i), *subscribers/n)
		}
		return r, func() {
			for i := range n {
				publishBurst(b, r, streamName(i), 4000, smallPayload)
			}
			require.NoError(b, readers.Wait())
		}
	}
}

// crowdAtLaggingStream has 600 browsers arrive while a replica with one core delivers a burst to 400.
func crowdAtLaggingStream(b *testing.B, path string) (replica, func()) {
	reserveServerCPU(b)
	r := startFanfare(b, path)
	var readers burstReaders
	readers.add(b, r, streamName(0), 400)
	return r, func() {
		publishBurst(b, r, streamName(0), 3000, 4000)
		var crowd errgroup.Group
		for range 600 {
			crowd.Go(func() error {
				return untilSuccess(b.Context(), func() error {
					_, err := r.overSSE().subscribe(b.Context(), streamName(0), fromLive)
					return err
				})
			})
		}
		require.NoError(b, errors.Join(crowd.Wait(), readers.Wait()))
	}
}

func saturatingPublisher(b *testing.B, path string) (replica, func()) {
	r := startFanfare(b, path)
	publisher := r.client.NewPublisher(b.Context())
	return r, func() {
		for i := range 100_000 {
			_, err := publisher.Publish(b.Context(), frameInput(streamName(i%streams), payload(i, smallPayload)))
			require.NoError(b, err)
		}
		require.NoError(b, publisher.Close())
	}
}

// largeFrames has eight callers publish to streams that have five subscribers each.
func largeFrames(b *testing.B, path string) (replica, func()) {
	const callers = 8
	r := startFanfare(b, path)
	var readers burstReaders
	for i := range callers {
		readers.add(b, r, streamName(i), 5)
	}
	frame := bytes.Repeat(filler[:largePayload], 16)
	return r, func() {
		concurrently(b, callers, func(ctx context.Context, i int) error {
			for range 150 {
				if err := r.overGRPC().publish(ctx, streamName(i), frame); err != nil {
					return err
				}
			}
			return r.overGRPC().publish(ctx, streamName(i), []byte(endOfBurst))
		})
		require.NoError(b, readers.Wait())
	}
}

// massReconnect is like BenchmarkReconnect, but each client has missed up to maxMissed frames.
type massReconnect struct {
	maxMissed int
	// overGRPC replaces the browsers with gRPC clients, and cold puts the history on a slow disk.
	overGRPC, cold bool
}

func (m massReconnect) start(b *testing.B, path string) (replica, func()) {
	h := newFanfareHistory(b, path)
	if m.cold {
		restartWithSlowReads(b, h.db)
	}
	r := startReplica(b, path, h.db)
	return r, func() {
		secondsUntilOpen(b, returningBrowsers, func(ctx context.Context, i int) (time.Duration, error) {
			missed := uint64(i % (m.maxMissed + 1))
			if m.overGRPC {
				return h.resumeOverGRPC(r.grpcAddr, missed)(ctx, i)
			}
			return h.resume(r.httpAddr, nil, missed)(ctx, i)
		})
	}
}
