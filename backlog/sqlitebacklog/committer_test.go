package sqlitebacklog

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// pausedStore holds the write connection, so writes queue up until release is called.
type pausedStore struct {
	*runningStore
	conn *sql.Conn
}

func openPaused(t *testing.T, cfg Config) *pausedStore {
	t.Helper()
	if cfg.Path == "" {
		cfg.Path = tempPath(t)
	}
	s := &pausedStore{runningStore: openRunning(t, cfg)}
	s.pause(t)
	return s
}

func (s *pausedStore) pause(t *testing.T) {
	t.Helper()
	var err error
	s.conn, err = s.writer.Conn(t.Context())
	require.NoError(t, err)
	t.Cleanup(s.resume)
}

// resume lets commits proceed. It is idempotent.
func (s *pausedStore) resume() { _ = s.conn.Close() }

func (s *Store) queuedFrames() int {
	s.committer.queue.Lock()
	defer s.committer.queue.Unlock()
	return s.committer.queue.Used.Count
}

type result struct {
	outcome backlog.Outcome
	err     error
}

func submit(ctx context.Context, s backlog.Store, p backlog.Publication) <-chan result {
	results := make(chan result, 2) // buffered so that a duplicate callback is detectable
	s.Submit(ctx, p, func(o backlog.Outcome, err error) { results <- result{o, err} })
	return results
}

func awaitResult(t *testing.T, results <-chan result) result {
	t.Helper()
	select {
	case r := <-results:
		return r
	case <-time.After(testenv.Timeout):
		t.Fatal("timed out waiting for the publish result")
		return result{}
	}
}

func TestCommitter_CancelWhileQueued(t *testing.T) {
	t.Parallel()
	s := openPaused(t, Config{})
	ctx, cancel := context.WithCancel(t.Context())
	singleResult := submit(ctx, s, frame("a", "canceled"))
	uncanceledResult := submit(t.Context(), s, frame("a", "not canceled"))
	batchAndCloseErrs := make(chan error, 2)
	go func() {
		_, err := s.PublishBatch(ctx, []backlog.Publication{frame("a", "1"), frame("a", "2")})
		batchAndCloseErrs <- err
	}()
	go func() {
		_, err := s.CloseStream(ctx, backlog.StreamName{Channel: "a"}, nil)
		batchAndCloseErrs <- err
	}()
	testenv.Eventually(t, "four frames and the close to be queued", func() bool { return s.queuedFrames() == 5 })
	cancel()
	require.ErrorIs(t, awaitResult(t, singleResult).err, context.Canceled)
	require.ErrorIs(t, <-batchAndCloseErrs, context.Canceled)
	require.ErrorIs(t, <-batchAndCloseErrs, context.Canceled)
	require.Equal(t, 1, s.queuedFrames())
	s.resume()
	r := awaitResult(t, uncanceledResult)
	require.NoError(t, r.err)
	require.EqualValues(t, 1, r.outcome.Position.Sequence)
	require.Equal(t, []string{"not canceled"}, storedPayloads(t, s, "a"))
}

// openWithFullBus opens a store whose transactions commit but are not acknowledged until
// unblock is called. It fills the bus (the queue of commit announcements), so that each
// later commit blocks while announcing its frames.
func openWithFullBus(t *testing.T, cfg Config) (s *runningStore, unblock func()) {
	t.Helper()
	cfg.Path = tempPath(t)
	cfg.MaxBusQueueBytes = 1
	s = openRunning(t, cfg)
	sink := &recordingSink{hold: make(chan struct{})}
	unblock = sync.OnceFunc(func() { close(sink.hold) })
	runBus(t, s.Bus(), sink)
	t.Cleanup(unblock)
	_, err := s.Bus().Ensure(t.Context())
	require.NoError(t, err)
	publish(t, s, "fill", "x")
	return s, unblock
}

// A publish that is canceled after its transaction has started fails immediately with
// ErrOutcomeUnknown. The frame is still stored, and holds its queue slot until the
// transaction finishes.
func TestCommitter_CancelInFlight(t *testing.T) {
	t.Parallel()
	s, unblock := openWithFullBus(t, Config{MaxQueuedFrames: 3})
	ctx, cancel := context.WithCancel(t.Context())
	inFlightResult := submit(ctx, s, frame("a", "in flight"))
	testenv.Eventually(t, "the frame is committed", func() bool { return len(storedPayloads(t, s, "a")) == 1 })
	queued := []<-chan result{submit(t.Context(), s, frame("a", "1")), submit(t.Context(), s, frame("a", "2"))}
	cancel()
	require.ErrorIs(t, awaitResult(t, inFlightResult).err, backlog.ErrOutcomeUnknown)
	require.ErrorIs(t, awaitResult(t, submit(t.Context(), s, frame("a", "3"))).err, backlog.ErrPublishQueueFull)
	unblock()
	for i, pendingResult := range queued {
		r := awaitResult(t, pendingResult)
		require.NoError(t, r.err)
		require.Equal(t, uint64(i+2), r.outcome.Position.Sequence)
	}
	require.Equal(t, []string{"in flight", "1", "2"}, storedPayloads(t, s, "a"))
	select {
	case r := <-inFlightResult:
		t.Errorf("duplicate callback: %+v", r)
	default:
	}
	testenv.Eventually(t, "nothing is queued", func() bool { return s.queuedFrames() == 0 })
}

func TestCommitter_QueueLimits(t *testing.T) {
	t.Parallel()
	for label, cfg := range map[string]Config{
		"frames": {MaxQueuedFrames: 5}, "bytes": {MaxQueuedBytes: 5 * 1001},
	} {
		t.Run(label, func(t *testing.T) {
			s := openPaused(t, cfg)
			p := frame("a", strings.Repeat("x", 1000)) // 1,001 bytes including the channel name
			ctx, cancel := context.WithCancel(t.Context())
			first := submit(ctx, s, p)
			var acceptedResults []<-chan result
			for range 4 {
				acceptedResults = append(acceptedResults, submit(t.Context(), s, p))
			}
			require.ErrorIs(t, awaitResult(t, submit(t.Context(), s, p)).err, backlog.ErrPublishQueueFull)
			_, err := s.PublishBatch(t.Context(), []backlog.Publication{p})
			require.ErrorIs(t, err, backlog.ErrPublishQueueFull)
			cancel()
			require.ErrorIs(t, awaitResult(t, first).err, context.Canceled)
			_, err = s.PublishBatch(t.Context(), []backlog.Publication{p, p})
			require.ErrorIs(t, err, backlog.ErrPublishQueueFull)
			acceptedResults = append(acceptedResults, submit(t.Context(), s, p))
			s.resume()
			for i, a := range acceptedResults {
				r := awaitResult(t, a)
				require.NoError(t, r.err)
				require.Equal(t, uint64(i+1), r.outcome.Position.Sequence)
			}
			// An empty queue accepts a batch larger than its limit.
			testenv.Eventually(t, "nothing is queued", func() bool { return s.queuedFrames() == 0 })
			_, err = s.PublishBatch(t.Context(), slices.Repeat([]backlog.Publication{p}, 8))
			require.NoError(t, err)
		})
	}
}

func TestCommitter_OverloadRefusesBeforeStoring(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const batch, commit, seconds = 20, 250 * time.Millisecond, 20
		const capacity = batch * int(time.Second/commit)
		s := openRunning(t, Config{Path: tempPath(t), MaxBatchFrames: batch, OnGroupCommit: func(int) { time.Sleep(commit) }})
		var succeeded atomic.Int64
		var calls sync.WaitGroup
		for i := range 2 * capacity * seconds {
			calls.Go(func() {
				ctx, cancel := context.WithTimeout(t.Context(), 2*time.Second)
				defer cancel()
				var err error
				switch i % 3 {
				case 0:
					_, err = backlog.Publish(ctx, s, frame("c", "x"))
				case 1:
					_, err = s.PublishBatch(ctx, []backlog.Publication{frame("c", "x")})
				default:
					_, err = s.Enqueue(ctx, backlog.NewTask{Group: backlog.GroupName{Channel: "c", Group: "g"}})
				}
				if err == nil {
					succeeded.Add(1)
				} else {
					assert.ErrorIs(t, err, backlog.ErrPublishQueueFull)
				}
			})
			time.Sleep(time.Second / time.Duration(2*capacity))
		}
		calls.Wait()
		require.GreaterOrEqual(t, int(succeeded.Load()), capacity*seconds)
		require.Equal(t, succeeded.Load(), query[int64](t, s, "select (select head from streams) + (select count(*) from tasks)"))
	})
}

func TestCommitter_CallbackMaySubmit(t *testing.T) {
	t.Parallel()
	s := openRunning(t, Config{Path: MemoryPath})
	const frames = 50
	errs := make(chan error, frames)
	var submitFrom func(i int)
	submitFrom = func(i int) {
		s.Submit(t.Context(), frame("a", fmt.Sprint(i)), func(_ backlog.Outcome, err error) {
			errs <- err
			if i < frames {
				submitFrom(i + 1)
			}
		})
	}
	submitFrom(1)
	for range frames {
		require.NoError(t, <-errs)
	}
	require.Len(t, storedPayloads(t, s, "a"), frames)
}

// Shutdown finishes the transaction in flight, but queued and new publishes fail.
func TestCommitter_Shutdown(t *testing.T) {
	t.Parallel()
	s := openPaused(t, Config{})
	queued := submit(t.Context(), s, frame("a", "queued"))
	stopDone := make(chan struct{})
	go func() {
		defer close(stopDone)
		s.stop()
	}()
	require.ErrorIs(t, awaitResult(t, queued).err, backlog.ErrUnavailable)
	require.ErrorIs(t, awaitResult(t, submit(t.Context(), s, frame("a", "later"))).err, backlog.ErrUnavailable)
	s.resume()
	<-stopDone

	blockedStore, _ := openWithFullBus(t, Config{})
	inFlightResult := submit(t.Context(), blockedStore, frame("a", "in flight"))
	testenv.Eventually(t, "the frame is committed", func() bool { return len(storedPayloads(t, blockedStore, "a")) == 1 })
	queued = submit(t.Context(), blockedStore, frame("a", "queued"))
	go blockedStore.stop()
	require.ErrorIs(t, awaitResult(t, queued).err, backlog.ErrUnavailable)
	r := awaitResult(t, inFlightResult)
	require.NoError(t, r.err)
	require.EqualValues(t, 1, r.outcome.Position.Sequence)
}

func TestSubmit_CopiesPublication(t *testing.T) {
	t.Parallel()
	s := openPaused(t, Config{})
	p := frame("a", "payload")
	p.Headers = map[string]string{"name": "value"}
	epoch := uint64(0) // the epoch of a nonexistent stream
	p.Expected = &backlog.Expectation{Sequence: 0, Epoch: &epoch}
	pendingResult := submit(t.Context(), s, p)
	clear(p.Payload)
	p.Headers["name"] = "other"
	epoch = 7
	*p.Expected = backlog.Expectation{Sequence: 7}
	s.resume()
	require.NoError(t, awaitResult(t, pendingResult).err)
	result, err := s.Load(t.Context(), 0, []backlog.LoadRequest{{Stream: p.Stream, MaxFrames: 1, MaxBytes: 1}})
	require.NoError(t, err)
	stored := result.Streams[0].Frames[0]
	require.Equal(t, "payload", string(stored.Payload))
	require.Equal(t, "value", stored.Headers["name"])
}

// A stream with inconsistent rows must not fail other streams in the same transaction.
func TestCommitter_IsolatesBrokenStream(t *testing.T) {
	t.Parallel()
	s := openPaused(t, Config{})
	s.resume()
	publish(t, s, "broken", "1")
	// Occupy sequence 2, so that the stream's next publish fails with a duplicate key.
	s.execute(t, `insert into channel_frames (stream_id, sequence, size, origin, created, content_type, event_type, payload)
		select stream_id, 2, 0, 0, 0, '', '', x'' from streams`)
	s.pause(t)
	var brokenResults, goodResults []<-chan result
	for i := range 40 {
		goodResults = append(goodResults, submit(t.Context(), s, frame(fmt.Sprint("good ", i%3), "x")))
		if i%10 == 5 {
			brokenResults = append(brokenResults, submit(t.Context(), s, frame("broken", "2")))
		}
	}
	s.resume()
	for _, b := range brokenResults {
		require.ErrorIs(t, awaitResult(t, b).err, backlog.ErrUnavailable)
	}
	for i, g := range goodResults {
		r := awaitResult(t, g)
		require.NoError(t, r.err)
		require.Equal(t, uint64(i/3+1), r.outcome.Position.Sequence)
	}
}

func TestCommitter_PreparesStatementsAfterReconnect(t *testing.T) {
	t.Parallel()
	s := openRunning(t, Config{Path: tempPath(t)})
	for i := range 3 {
		require.Equal(t, uint64(i+1), publish(t, s, "a", "x").Sequence)
		conn, err := s.writer.Conn(t.Context())
		require.NoError(t, err)
		// ErrBadConn makes database/sql discard the connection, so the next publish
		// reconnects.
		require.ErrorIs(t, conn.Raw(func(any) error { return driver.ErrBadConn }), driver.ErrBadConn)
		_ = conn.Close()
	}
}
