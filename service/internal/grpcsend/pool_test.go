package grpcsend

import (
	"runtime"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// hookFlusher is a Flusher that calls its hooks and is never idle.
type hookFlusher struct{ onFlush, onCheckIdle func() }

func (f hookFlusher) Flush(time.Time) { f.onFlush() }

func (f hookFlusher) CheckIdle(now time.Time) (bool, time.Time) {
	f.onCheckIdle()
	return false, now.Add(time.Hour)
}

func openStream(t *testing.T, pool *Pool, conn *Conn, flusher hookFlusher) *Stream {
	s := &Stream{}
	s.Open(pool, conn, flusher)
	t.Cleanup(s.Close)
	return s
}

func TestPool_BusyConnectionDelaysOthersByOneBatch(t *testing.T) {
	// Spawn only collects the workers. The test runs them one after another once all
	// streams have been woken.
	var workers []func()
	pool := &Pool{IdleInterval: time.Hour, Spawn: func(worker func()) { workers = append(workers, worker) }}
	busyConn, quietConn := newTestConn(), newTestConn()
	var order []*Conn
	for _, conn := range append(slices.Repeat([]*Conn{busyConn}, 4*maxBatchStreams), quietConn) {
		openStream(t, pool, conn, hookFlusher{onFlush: func() { order = append(order, conn) }}).Wake()
	}
	for _, worker := range workers {
		worker()
	}
	require.Len(t, order, 4*maxBatchStreams+1)
	require.Equal(t, maxBatchStreams, slices.Index(order, quietConn))
}

func TestPool_LimitsWorkers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		pool := &Pool{IdleInterval: time.Hour}
		start := time.Now()
		for range 3 * runtime.GOMAXPROCS(0) {
			openStream(t, pool, newTestConn(), hookFlusher{onFlush: func() { time.Sleep(time.Second) }}).Wake()
		}
		pool.Wait()
		require.Equal(t, 3*time.Second, time.Since(start), "each worker should flush three streams")
	})
}

// While server shutdown is blocked in Pool.Wait, a timer can still wake the stream of a
// finished call, which starts a new worker. If Pool tracked its workers with a
// sync.WaitGroup, that would be a data race.
func TestPool_WakeDuringWait(t *testing.T) {
	pool := &Pool{IdleInterval: time.Hour}
	flushed := make(chan struct{}, 1)
	s := openStream(t, pool, newTestConn(), hookFlusher{onFlush: func() { flushed <- struct{}{} }})
	for range 1000 {
		go s.Wake()
		pool.Wait()
		<-flushed
	}
}

// If an idle check is requested while another idle check is running, the worker's next
// batch of streams is empty. The worker must still keep processing the connection's queue.
// Otherwise the queue would stay marked as scheduled and never be flushed again.
func TestPool_OverlappingIdleChecks(t *testing.T) {
	pool, conn := &Pool{IdleInterval: time.Hour}, newTestConn()
	flushed := false
	s := openStream(t, pool, conn, hookFlusher{
		onFlush:     func() { flushed = true },
		onCheckIdle: sync.OnceFunc(func() { pool.requestIdleCheck(&conn.queue) }),
	})
	pool.requestIdleCheck(&conn.queue)
	pool.Wait()
	s.Wake()
	pool.Wait()
	require.True(t, flushed)
}

func TestStream_CloseUnregisters(t *testing.T) {
	pool, conn := &Pool{IdleInterval: time.Hour}, newTestConn()
	streams := []*Stream{{}, {}, {}}
	for _, s := range streams {
		s.Open(pool, conn, hookFlusher{})
	}
	for i, s := range streams {
		s.Close()
		require.ElementsMatch(t, streams[i+1:], conn.queue.streams)
	}
	require.False(t, conn.queue.idleTimer.Stop(), "closing the last stream must stop the idle timer")
}

// If the last write completes during CanSend, either CanSend succeeds or the stream is woken.
func TestStream_CanSendRacesWithWrite(t *testing.T) {
	random := testenv.NewRandom(t)
	rounds := testenv.Scale[int64](20_000, 100_000)
	s := openStream(t, &Pool{IdleInterval: time.Hour, Spawn: func(func()) {}}, newTestConn(), hookFlusher{})
	var roundsStarted, writesCompleted atomic.Int64
	spinUntil := func(n *atomic.Int64, value int64) {
		for n.Load() < value {
			runtime.Gosched()
		}
	}
	go func() {
		for round := range rounds {
			spinUntil(&roundsStarted, round+1)
			s.tracker.Free() // simulates the completion of the write
			writesCompleted.Add(1)
		}
	}()
	lostWakeups := 0
	for round := range rounds {
		s.tracker.Ref() // simulates a write in progress
		s.woken.Store(false)
		roundsStarted.Add(1)
		for range random.IntN(30) { // vary the timing
			s.woken.Load()
		}
		ok, _ := s.CanSend(MaxMessageBytes + 1)
		spinUntil(&writesCompleted, round+1)
		if !ok && !s.woken.Load() {
			lostWakeups++
		}
	}
	require.Zero(t, lostWakeups)
}
