package service

import (
	"fmt"
	"math/rand/v2"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/service/internal/grpcsend"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// sendTimes holds the time at which recording started, followed by the time of each
// send.
type sendTimes struct {
	mu sync.Mutex
	at []time.Time
}

func recordSends(call *fakeCall) *sendTimes {
	call.stream.readContinuously()
	synctest.Wait()
	s := &sendTimes{at: []time.Time{time.Now()}}
	call.stream.setSendHook(func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.at = append(s.at, time.Now())
	})
	return s
}

// forEachInterval calls check for each interval between sends, including the interval
// since the last send.
func (s *sendTimes) forEachInterval(check func(gap time.Duration, at time.Time)) {
	s.mu.Lock()
	defer s.mu.Unlock()
	last := s.at[0]
	for _, at := range append(s.at[1:len(s.at):len(s.at)], time.Now()) {
		check(at.Sub(last), at)
		last = at
	}
}

// The calls on one connection must send their heartbeats together. With a separate timer
// and write per heartbeat, 100,000 idle subscriptions used 20% of a CPU.
func TestHeartbeat_BatchedPerConnection(t *testing.T) {
	t.Parallel()
	random := testenv.NewRandom(t)
	synctest.Test(t, func(t *testing.T) {
		const calls, rounds = 300, 10
		fx := newFixture(t, nil)
		interval, slack := fx.server.cfg.Heartbeat, fx.server.heartbeatSlack()
		c := newConn()
		var sent []*sendTimes
		for i := range calls {
			sent = append(sent, recordSends(fx.subscribe(backlog.StreamName{Channel: "idle", Scope: fmt.Sprint(i)}, c)))
			time.Sleep(random.Duration(2 * interval / calls))
		}
		time.Sleep(rounds * interval)
		distinctSendTimes := map[time.Time]bool{}
		total := 0
		for _, s := range sent {
			end := time.Now()
			s.forEachInterval(func(gap time.Duration, at time.Time) {
				require.LessOrEqual(t, gap, interval)
				if !at.Equal(end) {
					require.GreaterOrEqual(t, gap, interval-slack)
				}
				distinctSendTimes[at] = true
			})
			total += len(s.at) - 1
		}
		require.GreaterOrEqual(t, total, calls*rounds)
		require.LessOrEqual(t, len(distinctSendTimes), (rounds+2)*int(interval/slack))
	})
}

func TestCallWriter_NoTimerForDistantDeadline(t *testing.T) {
	t.Parallel()
	now := time.Now()
	w := &callWriter{server: testServer(nil), closeAt: now.Add(time.Hour)}
	w.setTimerLocked(now)
	require.Nil(t, w.timer)
}

// Calls start, end and receive frames at random. No call may be silent for more than a
// heartbeat interval.
func TestHeartbeat_NeverLate(t *testing.T) {
	t.Parallel()
	random := testenv.NewRandom(t)
	synctest.Test(t, func(t *testing.T) {
		fx := newFixture(t, nil)
		interval := fx.server.cfg.Heartbeat
		connections := []*grpcsend.Conn{newConn(), newConn(), newConn()}
		type activeCall struct {
			call *fakeCall
			sent *sendTimes
		}
		var calls []activeCall
		checkAndCancel := func(i int) {
			r := calls[i]
			r.sent.forEachInterval(func(gap time.Duration, _ time.Time) {
				require.LessOrEqual(t, gap, interval)
			})
			r.call.cancel()
			synctest.Wait()
			calls[i] = calls[len(calls)-1]
			calls = calls[:len(calls)-1]
		}
		for range 2000 {
			time.Sleep(random.Duration(interval / 10))
			switch s := (backlog.StreamName{Channel: "any", Scope: fmt.Sprint(random.IntN(10))}); random.IntN(4) {
			case 0:
				call := fx.subscribe(s, connections[random.IntN(len(connections))])
				calls = append(calls, activeCall{call, recordSends(call)})
			case 1:
				if len(calls) > 0 {
					checkAndCancel(random.IntN(len(calls)))
				}
			default:
				fx.publish(s, 1)
			}
		}
		for len(calls) > 0 {
			checkAndCancel(0)
		}
	})
}

func TestHeartbeat_SentOnlyWhenIdle(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		fx := newFixture(t, nil)
		interval := fx.server.cfg.Heartbeat
		s := backlog.StreamName{Channel: "idle"}
		call := fx.subscribe(s, newConn())
		random := rand.New(rand.NewPCG(1, 0))
		const frames = 100
		for range frames {
			time.Sleep(time.Duration(random.Int64N(int64(interval))))
			fx.publish(s, 1)
			call.readAll()
		}
		require.Empty(t, call.heartbeats())
		for n := 1; n <= 3; n++ {
			time.Sleep(interval - time.Nanosecond)
			call.readAll()
			require.Len(t, call.heartbeats(), n-1)
			time.Sleep(time.Nanosecond)
			call.readAll()
			require.Len(t, call.heartbeats(), n)
			require.EqualValues(t, frames, call.heartbeats()[n-1].GetSequence())
		}
		call.requireFrames(frames)
	})
}

// The write timeout starts whenever a message must wait for the client to read. When the
// timeout expires, the error reports the position of the last frame that was sent.
func TestWriteTimeout_EndsStalledCall(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		fx := newFixture(t, nil)
		timeout := fx.server.cfg.WriteTimeout
		s := backlog.StreamName{Channel: "slow"}
		call := fx.subscribe(s, newConn())
		for range 3 { // stay idle, then read just before the timeout
			time.Sleep(fx.server.cfg.Heartbeat * 7 / 2)
			call.readAll()
			fx.publishEach(s, grpcsend.MaxInFlight+1)
			time.Sleep(timeout - time.Nanosecond)
			call.readAll()
			synctest.Wait()
		}
		time.Sleep(fx.server.cfg.Heartbeat / 3)
		fx.publishEach(s, grpcsend.MaxInFlight)
		time.Sleep(fx.server.cfg.Heartbeat / 3)
		fx.publishEach(s, 3) // the in-flight limit has been reached, so these frames must wait
		lastSent := fx.head(s) - 3
		rpcErr := requireRPCError(t, call.requireEndsAfter(timeout), "SLOW_SUBSCRIBER")
		require.Equal(t, lastSent, rpcErr.position.Sequence)
		call.readAll()
		call.requireFrames(int(lastSent))
	})
}

// Frame 2 is too large to send while frame 1 is unread. The writer has already fetched
// frame 2 from the hub, but the position in the timeout error must not include it.
func TestWriteTimeout_PositionExcludesPendingFrame(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		fx := newFixture(t, nil)
		fx.store.sizes[2] = maxTestPayload
		s := backlog.StreamName{Channel: "slow"}
		call := fx.subscribe(s, newConn())
		call.readAll()
		fx.publishEach(s, 2)
		require.EqualValues(t, 1, requireRPCError(t, call.wait(), "SLOW_SUBSCRIBER").position.Sequence)
		call.readAll()
		call.requireFrames(1)
	})
}

func TestWriteTimeout_StartedByBlockedHeartbeat(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		fx := newFixture(t, nil)
		s := backlog.StreamName{Channel: "idle"}
		call := fx.subscribe(s, newConn())
		call.readAll()
		fx.publishEach(s, grpcsend.MaxInFlight)
		rpcErr := requireRPCError(t, call.requireEndsAfter(fx.server.cfg.Heartbeat+fx.server.cfg.WriteTimeout), "SLOW_SUBSCRIBER")
		require.EqualValues(t, grpcsend.MaxInFlight, rpcErr.position.Sequence)
	})
}

// A call that has MaxInFlight unread messages but nothing more to send must not start the
// write timeout. Only a send stops the timeout, so it would expire even if the client read
// every message.
func TestWriteTimeout_NotStartedWithoutPendingMessage(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		fx := newFixture(t, func(c *Config) { c.Heartbeat, c.WriteTimeout = time.Minute, 20*time.Second })
		s := backlog.StreamName{Channel: "c"}
		call := fx.subscribe(s, newConn())
		call.readAll()
		time.Sleep(fx.server.cfg.Heartbeat - time.Millisecond)
		call.readAll()
		fx.publishEach(s, grpcsend.MaxInFlight)
		time.Sleep(time.Millisecond) // the idle check runs and finds nothing to send
		call.readAll()
		time.Sleep(fx.server.cfg.WriteTimeout * 2)
		call.requireRunning()
	})
}

func TestWriteTimeout_NotStartedBySentHeartbeat(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		fx := newFixture(t, func(c *Config) { c.Heartbeat, c.WriteTimeout = time.Minute, 20*time.Second })
		s := backlog.StreamName{Channel: "c"}
		call := fx.subscribe(s, newConn())
		call.readAll()
		fx.publishEach(s, grpcsend.MaxInFlight-1)
		time.Sleep(fx.server.cfg.Heartbeat)
		call.readAll()
		time.Sleep(fx.server.cfg.WriteTimeout * 2)
		call.requireRunning()
	})
}

func TestWriteTimeout_ResetByPartialRead(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		fx := newFixture(t, func(c *Config) { c.Heartbeat = time.Hour })
		s := backlog.StreamName{Channel: "c"}
		call := fx.subscribe(s, newConn())
		call.readAll()
		fx.publishEach(s, 20)
		for call.frameCount < 20 {
			time.Sleep(fx.server.cfg.WriteTimeout / 3)
			call.requireRunning()
			call.read(1)
		}
	})
}

func TestWriteTimeout_NotExtendedByMaxAge(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		fx := newFixture(t, func(c *Config) { c.MaxCallAge = 20 * time.Second })
		s := backlog.StreamName{Channel: "age"}
		call := fx.subscribe(s, newConn())
		call.readAll()
		fx.publishEach(s, grpcsend.MaxInFlight+1)
		requireReason(t, call.requireEndsAfter(fx.server.cfg.WriteTimeout), "SLOW_SUBSCRIBER")
	})
}

// The client reads just before the deadline, but the next flush runs only after the timer
// has fired. The flush must notice the read and keep the call open.
func TestWriteTimeout_ReadJustBeforeDeadline(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		fx := newFixture(t, nil)
		s := backlog.StreamName{Channel: "late"}
		call := fx.subscribe(s, newConn())
		call.readAll()
		fx.publishEach(s, grpcsend.MaxInFlight+1)
		time.Sleep(fx.server.cfg.WriteTimeout - time.Nanosecond)
		resume := fx.pauseSends()
		call.read(grpcsend.MaxInFlight)
		time.Sleep(time.Nanosecond) // the timer fires
		synctest.Wait()
		resume()
		synctest.Wait()
		call.requireRunning()
	})
}

func TestMaxAge_SendsReconnect(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const age = time.Hour
		fx := newFixture(t, func(c *Config) { c.MaxCallAge, c.Heartbeat = age, 2*age })
		s := backlog.StreamName{Channel: "age"}
		start := time.Now()
		call := fx.subscribe(s, newConn())
		fx.publish(s, 3)
		rpcErr := requireRPCError(t, call.wait(), "MAX_CALL_AGE")
		requireBetween(t, time.Since(start), age*9/10, age)
		call.readAll()
		call.requireFrames(3)
		call.requireReconnect(3, rpcErr.retryIn)
	})
}

// Clients cannot resubscribe while the database listener is down, so calls that reach
// MaxCallAge stay open until the listener reconnects.
func TestMaxAge_PostponedWhileListenerIsDown(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const age = time.Minute
		fx := newFixture(t, func(c *Config) { c.MaxCallAge = age })
		s := backlog.StreamName{Channel: "age"}
		subscribedCall := fx.subscribe(s, newConn())
		subscribedCall.readAll()
		fx.disconnect()
		pendingCall := fx.subscribe(s, newConn())
		for range 20 {
			time.Sleep(age / 2)
			subscribedCall.readAll()
		}
		subscribedCall.requireRunning()
		pendingCall.requireRunning()
		pendingCall.readAll()
		require.Empty(t, pendingCall.responses)
		fx.listen(2) // reconnect, with listen session ID 2
		reconnectedAt := time.Now()
		for _, call := range []*fakeCall{subscribedCall, pendingCall} {
			rpcErr := requireRPCError(t, call.wait(), "MAX_CALL_AGE")
			require.LessOrEqual(t, time.Since(reconnectedAt), time.Second+age/10)
			call.readAll()
			call.requireReconnect(0, rpcErr.retryIn)
		}
		require.NotNil(t, pendingCall.responses[0].GetSubscribed())
	})
}

func TestMaxAge_PostponedUntilSubscribed(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const age = time.Minute
		fx := newFixture(t, func(c *Config) { c.MaxCallAge = age })
		fx.store.loadGate = make(chan struct{})
		call := fx.subscribe(backlog.StreamName{Channel: "age"}, newConn())
		time.Sleep(3 * age)
		call.requireRunning()
		close(fx.store.loadGate)
		rpcErr := requireRPCError(t, call.wait(), "MAX_CALL_AGE")
		call.readAll()
		call.requireFrames(0)
		call.requireReconnect(0, rpcErr.retryIn)
	})
}

// The calls on a connection are flushed one after another, as a batch. A call's deadline
// can pass while earlier calls are being flushed. If Flush compared the deadline with the
// batch's start time, it would see the deadline as not yet reached and never close the call.
func TestCallWriter_TimerFiresDuringBatch(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		fx := newFixture(t, nil)
		name := backlog.StreamName{Channel: "c"}
		c := newConn()
		calls := []*fakeCall{fx.subscribe(name, c), fx.subscribe(name, c)}
		for _, call := range calls {
			call.readAll()
		}
		sleepOnce := sync.OnceFunc(func() { time.Sleep(time.Second) })
		for _, call := range calls {
			call.stream.setSendHook(sleepOnce) // delays whichever call is flushed first
		}
		close(fx.server.closing) // start a drain, which closes each call after a random delay
		synctest.Wait()
		fx.publish(name, 1) // starts a flush before that delay has passed
		start := time.Now()
		for _, call := range calls {
			rpcErr := requireRPCError(t, call.wait(), "DRAINING")
			require.LessOrEqual(t, time.Since(start), time.Second)
			call.readAll()
			call.requireReconnect(uint64(call.frameCount), rpcErr.retryIn)
		}
	})
}
