package sse_test

import (
	"fmt"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/clientlib"
	"github.com/fanfare-io/fanfare/clientlib/sse"
	"github.com/fanfare-io/fanfare/service/servicetest/clienttest"
)

// stayConnected opens a response and discards its events until the test ends.
func (f *fixture) stayConnected(target string) {
	conn := f.rawGet(target, "HTTP/1.0")
	require.NoError(f.t, conn.SetDeadline(time.Time{}))
	go func() {
		for buffer, err := make([]byte, 4096), error(nil); err == nil; {
			_, err = conn.Read(buffer)
		}
	}()
	synctest.Wait()
}

// replay reads a response up to an event, and returns the number of pages that it took.
func (f *fixture) replay(target, until string) (pages int) {
	before := f.statsWhenIdle().Pages
	b := f.open(target)
	b.await(until)
	synctest.Wait() // the handler enforces MaxRelayBytes after it has delivered the page
	b.disconnect()
	return int(f.statsWhenIdle().Pages - before)
}

// sweepTwice evicts everything that the connected clients do not need.
func (f *fixture) sweepTwice() {
	synctest.Wait()
	f.EvictUnused()
	f.EvictUnused()
}

// through returns the payloads of the frames, and the reasons of the gaps, up to the frame with an ID.
func (b *browser) through(id string) (got []string) {
	for {
		e := b.next()
		switch e.kind {
		case "message":
			if got = append(got, e.data); e.id == id && !strings.Contains(e.data, " after ") {
				return got
			}
		case "fanfare.gap":
			_, rest, _ := strings.Cut(e.data, `"reason":"`)
			reason, _, _ := strings.Cut(rest, `"`)
			got = append(got, reason)
		}
	}
}

func positions(epoch, first, last int) (all []string) {
	for n := first; n <= last; n++ {
		all = append(all, fmt.Sprint(epoch, "-", n))
	}
	return all
}

// pausable pauses the requests that have an after parameter.
func pausable(config sse.Config, paused *atomic.Bool) sse.Config {
	config.Authorize = func(r *http.Request, _ []clientlib.Stream) (sse.Grant, error) {
		return sse.Grant{Paused: func() bool { return paused.Load() && r.URL.Query().Has("after") }}, nil
	}
	return config
}

func TestSweep_KeepsEntriesWhileClientsReturn(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, u := newFakeFixture(t, sse.Config{})
		u.publish(1)
		f.stayConnected(streamPath + "?from=live")
		u.publish(5)
		for range 5 {
			time.Sleep(29 * time.Second)
			require.Zero(t, f.replay(streamPath+"?last=3", "1-6"))
		}
		time.Sleep(time.Minute)
		require.Zero(t, f.statsWhenIdle().RelayBytes)
	})
}

// An application need not close a handler that has no connections.
func TestSweep_RunsOnlyWhileClientsAreConnected(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, u := newFakeFixture(t, sse.Config{})
		u.publish(1)
		f.replay(streamPath, "1-1")
		var ended atomic.Bool
		go func() {
			f.AwaitTasks()
			ended.Store(true)
		}()
		synctest.Wait()
		require.True(t, ended.Load())

		f.stayConnected(streamPath)
		f.replay("/v1/events/orders/2", "1-1") // the sweeper must outlive this stream's relay
		require.Positive(t, f.statsWhenIdle().RelayBytes)
		time.Sleep(time.Minute)
		require.Zero(t, f.statsWhenIdle().RelayBytes)
	})
}

// A quiet minute must cost a stream a few pages, and not some for every later client.
func TestSweep_RingIsBackfilledAgain(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, u := newFakeFixture(t, sse.Config{})
		u.publish(1)
		f.stayConnected(streamPath + "?from=live")
		u.publish(999)
		for range 2 {
			f.sweepTwice()
			require.Equal(t, 1, f.replay(streamPath+"?last=50", "1-1000"))
			f.EvictUnused()
			require.Zero(t, f.replay(streamPath+"?last=50", "1-1000"))
			require.Equal(t, 2, f.replay(streamPath, "1-1000"))
			require.Equal(t, 1, f.replay(streamPath, "1-1000"))
			require.Zero(t, f.replay(streamPath, "1-1000"))
		}
	})
}

// The ring may have the only copy of the frames that a waiting client has yet to receive.
func TestSweep_KeepsEntriesOfWaitingClients(t *testing.T) {
	for name, start := range map[string]string{"on the ring": "?after=1-2", "in a page": "?after=1-1"} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				var paused atomic.Bool
				f, u := newFakeFixture(t, pausable(sse.Config{}, &paused))
				u.publish(2)
				f.stayConnected(streamPath + "?from=live")
				u.publish(2)
				paused.Store(true)
				b := f.open(streamPath + start)
				b.await("fanfare.status")
				u.publishEphemeral()
				u.publish(1)
				u.trim(1)
				f.sweepTwice()
				paused.Store(false)
				b.await("1-5")
				require.Contains(t, b.seen, "1-3")
				for _, e := range b.seen {
					require.NotContains(t, e, "fanfare.gap")
				}
			})
		})
	}
}

// A response without per_stream keeps the cursors of its ended streams.
func TestSweep_EndedStreamKeepsNothing(t *testing.T) {
	f := newFixture(t, sse.Config{})
	const both = "/v1/events?stream=orders/1&stream=orders/2"
	expectEmptyRings := func() {
		t.Helper()
		f.EvictUnused()
		f.EvictUnused()
		require.Zero(t, f.Stats().RelayBytes)
	}
	b := f.openCaughtUp(both)
	first := f.publish("1", "first")
	f.publish("1", "second")
	clienttest.CloseStream(t, f.replica, "1")
	b.await("fanfare.closed")
	expectEmptyRings()

	f.open(both, "Last-Event-ID", first.String()+",0-0").await("fanfare.closed")
	live := f.openCaughtUp(streamPath)
	f.publish("1", "reopened")
	live.await("reopened")
	expectEmptyRings()
}

// Because of the ephemeral frames, a backfill would put older frames at the stalled cursor's indexes.
func TestIndexReuse_CursorHasFallenBehindUnnoticed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, u := newFakeFixture(t, sse.Config{MaxRelayBytes: 9000})
		u.publish(20)
		f.stayConnected(streamPath + "?from=live")
		stalled := f.openCaughtUp(streamPath + "?from=live")
		for range 5 { // the first write blocks
			u.publish(1)
			synctest.Wait()
			u.publishEphemeral()
		}
		time.Sleep(time.Millisecond)            // makes the first ring the least recently updated
		f.replay("/v1/events/orders/2", "1-25") // its backfill clears the first ring
		require.Zero(t, f.statsWhenIdle().RelayBytes)
		require.Zero(t, f.Stats().FellBehind)
		f.sweepTwice()
		f.replay(streamPath+"?last=15", "1-25")
		require.Equal(t, append([]string{"1-21", "EPHEMERAL_MAYBE_MISSED"}, positions(1, 22, 25)...), stalled.through("1-25"))

		u.publish(1)
		stalled.await("1-26")
		f.sweepTwice()
		require.Equal(t, 1, f.replay(streamPath+"?last=4", "1-26"))
		require.Zero(t, f.replay(streamPath+"?last=4", "1-26"))
	})
}

func TestIndexReuse_AcrossLossyFailover(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, u := newFakeFixture(t, sse.Config{})
		u.publish(1)
		f.stayConnected(streamPath + "?from=live")
		u.publish(5)
		u.loseCommits(2)
		u.publish(3)
		f.sweepTwice()
		want := append(positions(1, 2, 4), positions(2, 5, 7)...)
		for range 2 { // from a page, and then from the ring
			require.Equal(t, want, f.open(streamPath+"?after=1-1").through("2-7"))
			require.EqualValues(t, 1, f.statsWhenIdle().Pages)
		}
		require.Equal(t, append([]string{"EPOCH_CHANGED", "1-1"}, want...), f.open(streamPath+"?after=1-6").through("2-7"))
	})
}

func TestIndexReuse_SweptEphemeralFramesCauseNoGap(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var paused atomic.Bool
		f, u := newFakeFixture(t, pausable(sse.Config{RelayBytes: 3000}, &paused))
		u.publish(1)
		f.stayConnected(streamPath + "?from=live")
		for range 4 {
			u.publish(1)
			u.publishEphemeral()
			synctest.Wait()
		}
		f.sweepTwice()
		f.replay(streamPath+"?last=4", "1-5")
		paused.Store(true)
		b := f.open(streamPath + "?after=1-2") // it waits at a reused index, below lostEphemeralEnd
		b.await("fanfare.status")
		u.publish(20)
		synctest.Wait()
		u.publishEphemeral()
		u.publish(1)
		f.sweepTwice()
		paused.Store(false)
		require.Equal(t, append(positions(1, 3, 25), "5 after 1-25", "1-26"), b.through("1-26"))
	})
}

func TestIndexReuse_ReopenedAndInAnotherFormat(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, u := newFakeFixture(t, sse.Config{})
		u.publish(2)
		u.closeStream()
		f.stayConnected(streamPath + "?from=live")
		u.publish(3)
		f.sweepTwice()
		for _, start := range []string{"", "?after=2-0", "?after=" + reopenToken(1)} {
			require.Equal(t, positions(2, 1, 3), f.open(streamPath+start).through("2-3"), start)
		}
		require.Equal(t, append([]string{"EPOCH_CHANGED"}, positions(2, 1, 3)...), f.open(streamPath+"?after=0-0").through("2-3"))
		pages := f.statsWhenIdle().Pages
		b := f.open("/v1/events?stream=orders/1&stream=orders/2") // JSON; the open response keeps the relay
		b.await(`"2-3"`)
		require.Contains(t, strings.Join(b.seen, ""), `"payload":"2-1"`)
		require.LessOrEqual(t, f.statsWhenIdle().Pages-pages, uint64(1)) // for orders/2
	})
}
