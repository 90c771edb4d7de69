package sqlitebacklog

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
)

// recordingSink records events as short strings. For example, "a1" is frame 1 of channel
// "a", and "listen-1-7" is the start of listen session 1 with origin 7 (the first argument
// of newBus).
type recordingSink struct {
	mu   sync.Mutex
	seen []string
	// If hold is not nil, Announce blocks until it can receive from the channel.
	hold chan struct{}
}

func (s *recordingSink) record(format string, args ...any) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.seen = append(s.seen, fmt.Sprintf(format, args...))
}

// take returns and clears the recorded events.
func (s *recordingSink) take() string {
	s.mu.Lock()
	defer s.mu.Unlock()
	seen := strings.Join(s.seen, " ")
	s.seen = nil
	return seen
}

func (s *recordingSink) OnListen(l backlog.ListenSession)   { s.record("listen-%d-%d", l.ID, l.Origin) }
func (s *recordingSink) OnDisconnect(err error)             { s.record("disconnect") }
func (s *recordingSink) Resync()                            { s.record("resync") }
func (s *recordingSink) OnMissed()                          { s.record("missed") }
func (s *recordingSink) IsResident(backlog.StreamName) bool { return true }
func (s *recordingSink) Announce(announcements []backlog.Announcement) {
	for _, a := range announcements {
		s.record("%s%d", a.Stream.Channel, a.Frame.Position.Sequence)
	}
	if s.hold != nil {
		<-s.hold
	}
}

// frameAnnouncements returns announcements for sequences first to last.
func frameAnnouncements(channel string, first, last, bytes int) []backlog.Announcement {
	var list []backlog.Announcement
	for n := first; n <= last; n++ {
		list = append(list, backlog.Announcement{
			Kind: backlog.AnnounceFrame, Stream: backlog.StreamName{Channel: channel},
			Frame: backlog.Frame{Position: backlog.Position{Sequence: uint64(n)}, Payload: make([]byte, bytes)},
		})
	}
	return list
}

// runBus runs a bus until the returned function is called.
func runBus(t *testing.T, b *Bus, sink backlog.Sink) (stop func()) {
	ctx, cancel := context.WithCancel(t.Context())
	done := make(chan error, 1)
	go func() { done <- b.Run(ctx, sink) }()
	return func() {
		cancel()
		require.NoError(t, <-done)
	}
}

func expectSeen(t *testing.T, label string, sink *recordingSink, want string) {
	t.Helper()
	synctest.Wait()
	require.Equal(t, want, sink.take(), label)
}

func TestBus_DeliversInOrder(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		b, sink := newBus(7, 1<<20), &recordingSink{}
		stop := runBus(t, b, sink)
		expectSeen(t, "after Run starts", sink, "listen-1-7")
		b.announce(t.Context(), frameAnnouncements("a", 1, 2, 10))
		b.announce(t.Context(), frameAnnouncements("b", 1, 1, 10))
		b.announce(t.Context(), nil)
		b.announce(t.Context(), frameAnnouncements("a", 3, 3, 10))
		expectSeen(t, "announcements", sink, "a1 a2 b1 a3")
		stop()
		expectSeen(t, "after Run stops", sink, "disconnect")
	})
}

func TestBus_SplitsLargeBatches(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		b, sink := newBus(7, 1<<30), &recordingSink{hold: make(chan struct{})}
		defer runBus(t, b, sink)()
		synctest.Wait()
		b.announce(t.Context(), frameAnnouncements("a", 1, 1, 0))
		synctest.Wait()
		b.announce(t.Context(), frameAnnouncements("a", 2, 3*maxDeliveryBatch, 0))
		close(sink.hold)
		synctest.Wait()
		seen := strings.Fields(sink.take())[1:]
		for i, s := range seen {
			require.Equal(t, fmt.Sprintf("a%d", i+1), s)
		}
		require.Len(t, seen, 3*maxDeliveryBatch)
		require.Zero(t, b.bytes)
		require.Nil(t, b.queue)
	})
}

func TestBus_Backpressure(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		size := announcementBytes(&frameAnnouncements("a", 1, 1, 100)[0])
		b, sink := newBus(7, 3*size), &recordingSink{hold: make(chan struct{})}
		stop := runBus(t, b, sink)
		synctest.Wait()
		b.announce(t.Context(), frameAnnouncements("a", 1, 1, 100))
		synctest.Wait()
		lastAnnounced := 1
		go func() {
			for n := 2; n <= 6; n++ {
				b.announce(context.Background(), frameAnnouncements("a", n, n, 100))
				lastAnnounced = n
			}
		}()
		synctest.Wait()
		assert.Equal(t, 3, lastAnnounced)
		sink.hold <- struct{}{} // releases a1; a2 and a3 are then delivered together
		synctest.Wait()
		assert.Equal(t, 4, lastAnnounced)
		close(sink.hold)
		expectSeen(t, "after the sink is unblocked", sink, "listen-1-7 a1 a2 a3 a4 a5 a6")
		// An empty queue accepts a batch of announcements larger than its limit.
		b.announce(t.Context(), frameAnnouncements("b", 1, 9, 100))
		expectSeen(t, "an oversized batch", sink, "b1 b2 b3 b4 b5 b6 b7 b8 b9")
		stop()
	})
}

// An announce call that is blocked on a full queue returns when its context ends or when
// the bus stops. If the context ends, the call adds its announcements to the queue anyway,
// so they are not lost.
func TestBus_ShutdownUnblocksAnnounce(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		b, sink := newBus(7, 1), &recordingSink{hold: make(chan struct{})}
		stop := runBus(t, b, sink)
		synctest.Wait()
		b.announce(t.Context(), frameAnnouncements("a", 1, 1, 0))
		ctx, cancel := context.WithCancel(t.Context())
		var announcers sync.WaitGroup
		announcers.Go(func() { b.announce(ctx, frameAnnouncements("a", 2, 2, 0)) })
		synctest.Wait()
		cancel()
		announcers.Wait()
		announcers.Go(func() { b.announce(context.Background(), frameAnnouncements("a", 3, 3, 0)) })
		synctest.Wait()
		sink.hold <- struct{}{}
		expectSeen(t, "after a canceled announce", sink, "listen-1-7 a1 a2")
		ended := make(chan struct{})
		go func() { stop(); close(ended) }()
		synctest.Wait()
		sink.hold <- struct{}{} // lets the last Announce return
		<-ended
		announcers.Wait()
		expectSeen(t, "after Run stops", sink, "disconnect")
		require.Zero(t, b.bytes)
		require.Nil(t, b.queue)
	})
}

// Announcements are discarded while the bus is not running and therefore has no sink. Each
// call to Run starts a new listen session.
func TestBus_WithoutSink(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		b := newBus(7, 1)
		for n := range 10 {
			b.announce(t.Context(), frameAnnouncements("a", n, n, 100))
			b.requestResync()
		}
		if b.bytes != 0 || b.queue != nil || b.resyncDue {
			t.Errorf("%d bytes queued without a sink", b.bytes)
		}
		for run := 1; run <= 3; run++ {
			sink := &recordingSink{}
			stop := runBus(t, b, sink)
			expectSeen(t, "after Run starts", sink, fmt.Sprintf("listen-%d-7", run))
			require.ErrorIs(t, b.Run(t.Context(), sink), errBusRunning)
			b.announce(t.Context(), frameAnnouncements("b", run, run, 0))
			expectSeen(t, "announcement", sink, fmt.Sprintf("b%d", run))
			stop()
			expectSeen(t, "after Run stops", sink, "disconnect")
			b.announce(t.Context(), frameAnnouncements("c", run, run, 0))
			expectSeen(t, "announcement after Run stops", sink, "")
		}
	})
}

func TestBus_Ensure(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		b, sink := newBus(7, 1), &recordingSink{}
		require.Equal(t, backlog.ListenSession{}, b.Current())
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		start := time.Now()
		if _, err := b.Ensure(ctx); !errors.Is(err, context.DeadlineExceeded) || time.Since(start) != time.Minute {
			t.Errorf("Ensure without Run: %v after %v", err, time.Since(start))
		}
		sessions := make(chan backlog.ListenSession)
		go func() {
			l, err := b.Ensure(t.Context())
			assert.NoError(t, err)
			sessions <- l
		}()
		synctest.Wait()
		stop := runBus(t, b, sink)
		want := backlog.ListenSession{ID: 1, Origin: 7}
		require.Equal(t, want, <-sessions)
		require.Equal(t, want, b.Current())
		// Announcements made after Ensure returns reach the sink.
		b.announce(t.Context(), frameAnnouncements("a", 1, 1, 0))
		expectSeen(t, "after Ensure", sink, "listen-1-7 a1")
		stop()
		require.Equal(t, backlog.ListenSession{}, b.Current())
		_, err := b.Ensure(ctx)
		require.Error(t, err, "Ensure must fail after Run has returned")
	})
}

// A resync tells the sink to reread its streams from the store. Resyncs that are requested
// while the sink is busy are delivered as one.
func TestBus_CoalescesResyncs(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		b, sink := newBus(7, 1<<20), &recordingSink{}
		stop := runBus(t, b, sink)
		expectSeen(t, "after Run starts", sink, "listen-1-7")
		b.requestResync()
		expectSeen(t, "after one resync request", sink, "resync")
		b.announce(t.Context(), frameAnnouncements("a", 1, 1, 0))
		b.requestResync()
		expectSeen(t, "after an announcement and a resync request", sink, "a1 resync")
		sink.hold = make(chan struct{})
		b.announce(t.Context(), frameAnnouncements("a", 2, 2, 0))
		synctest.Wait()
		for range 10 {
			b.requestResync()
		}
		close(sink.hold)
		expectSeen(t, "while the sink is busy", sink, "a2 resync")
		stop()
	})
}

func TestBus_AnnouncementContent(t *testing.T) {
	t.Parallel()
	s := openRunning(t, Config{Path: MemoryPath})
	drain := collectAnnouncements(t, s.Store)
	require.Equal(t, backlog.ListenSession{ID: 1, Origin: s.origin}, s.bus.Current())
	stream := backlog.StreamName{Channel: "c", Scope: "s"}
	p := backlog.Publication{Stream: stream, Payload: make([]byte, 100<<10), ContentType: "t", EventType: "e", Headers: map[string]string{"a": "1"}, Seal: true}
	outcome, err := backlog.Publish(t.Context(), s, p)
	require.NoError(t, err)
	closed, err := s.CloseStream(t.Context(), stream, nil)
	require.NoError(t, err)
	loaded, err := s.Load(t.Context(), 0, []backlog.LoadRequest{{Stream: stream, MaxFrames: 1, MaxBytes: 1}})
	require.NoError(t, err)
	state := loaded.Streams[0].State
	stored := loaded.Streams[0].Frames[0]
	require.Equal(t, outcome.Position, stored.Position)
	require.Equal(t, []backlog.Announcement{
		{Kind: backlog.AnnounceFrame, Stream: stream, StreamEpoch: state.StreamEpoch, Origin: s.origin, Frame: stored},
		{Kind: backlog.AnnounceSealed, Stream: stream, StreamEpoch: state.StreamEpoch, Origin: s.origin, Frame: backlog.Frame{Position: closed.Last}},
		{Kind: backlog.AnnounceClosed, Stream: stream, StreamEpoch: state.StreamEpoch, Origin: s.origin, Frame: backlog.Frame{Position: closed.Last}},
	}, drain())
}
