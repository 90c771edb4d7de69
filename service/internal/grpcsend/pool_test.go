package grpcsend

import (
	"math/rand/v2"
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
	// Run the workers one after another, once all streams have been woken.
	var workers []func()
	pool := &Pool{IdleInterval: time.Hour, Spawn: func(worker func()) { workers = append(workers, worker) }}
	busy, quiet := newTestConn(), newTestConn()
	var order []*Conn
	for _, conn := range append(slices.Repeat([]*Conn{busy}, 4*maxBatch), quiet) {
		openStream(t, pool, conn, hookFlusher{onFlush: func() { order = append(order, conn) }}).Wake()
	}
	for _, worker := range workers {
		worker()
	}
	require.Len(t, order, 4*maxBatch+1)
	require.Equal(t, maxBatch, slices.Index(order, quiet))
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

// A timer can wake a finished call while server shutdown is blocked in Wait. With a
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

// An idle check requested during another one yields an empty batch. If the worker dropped
// the queue then, it would stay marked as scheduled and never be flushed again.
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
	require.False(t, conn.queue.idleTimer.Stop(), "the idle timer is still running")
}

// If the last write completes during CanSend, either CanSend succeeds or the stream is woken.
func TestStream_CanSendRacesWithWrite(t *testing.T) {
	rounds := testenv.Scale[int64](20_000, 100_000)
	s := openStream(t, &Pool{IdleInterval: time.Hour, Spawn: func(func()) {}}, newTestConn(), hookFlusher{})
	var started, written atomic.Int64
	spinUntil := func(n *atomic.Int64, value int64) {
		for n.Load() < value {
			runtime.Gosched()
		}
	}
	go func() {
		for round := range rounds {
			spinUntil(&started, round+1)
			s.tracker.Free()
			written.Add(1)
		}
	}()
	lostWakeups := 0
	for round := range rounds {
		s.tracker.Ref()
		s.woken.Store(false)
		started.Add(1)
		for range rand.IntN(30) { // vary the timing
			s.woken.Load()
		}
		ok, _ := s.CanSend(MaxMessageBytes + 1)
		spinUntil(&written, round+1)
		if !ok && !s.woken.Load() {
			lostWakeups++
		}
	}
	require.Zero(t, lostWakeups)
}
