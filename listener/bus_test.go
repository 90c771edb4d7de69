package listener

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

func TestBus_AnnouncesAcrossReconnect(t *testing.T) {
	t.Parallel()
	b := newBusFixture(t, &recordingSink{})
	b.pub.publish(1, 2)
	b.pub.publish(3)
	b.expect(t, 1, 2, 3)
	require.Empty(t, b.sink.resyncTimes())
	first := b.bus.Current()
	require.EqualValues(t, 1, first.ID)
	require.EqualValues(t, 5, first.Origin, "the result of the fixture's OriginSQL")
	killListeners(t, b.db)
	testenv.Eventually(t, "the next session", func() bool { return b.bus.Current().ID == 2 })
	_, err := b.bus.Ensure(t.Context())
	require.NoError(t, err)
	b.pub.publish(4)
	b.expect(t, 1, 2, 3, 4)
	require.Equal(t, "listening 1, disconnected, listening 2", b.sink.takeTrace())
	s := b.bus.Stats()
	require.EqualValues(t, 3, s.Envelopes)
	require.EqualValues(t, 4, s.Announcements)
	require.EqualValues(t, 1, s.Reloads)
}

// An envelope is a signed NOTIFY payload. It can request a resync, which tells the sink to
// reread the state of its streams from the database.
func TestBus_EnvelopeCanRequestResync(t *testing.T) {
	t.Parallel()
	b := newBusFixture(t, &recordingSink{})
	b.pub.send(Envelope{Resync: true})
	testenv.Eventually(t, "a resync", func() bool { return len(b.sink.resyncTimes()) == 1 })
	// Frames in the same envelope are still announced.
	b.pub.send(Envelope{Resync: true, Announcements: []backlog.Announcement{frameAnnouncement(1, nil, nil)}})
	b.expect(t, 1)
	testenv.Eventually(t, "a second resync", func() bool { return len(b.sink.resyncTimes()) == 2 })
	s := b.bus.Stats()
	require.EqualValues(t, 2, s.Envelopes)
	require.EqualValues(t, 1, s.Announcements)
	require.EqualValues(t, 2, s.Resyncs)
	require.Zero(t, s.SkippedEntries+s.Forged+s.Unreadable+s.UnknownVersion+s.UnknownKey)
	require.Empty(t, b.logs.String())
}

// Forged notifications must not reach the sink. They can trigger resyncs, key reloads and
// log lines, all of which must be rate-limited.
func TestBus_RejectsForgeries(t *testing.T) {
	t.Parallel()
	b := newBusFixture(t, &recordingSink{})
	genuinePayload := b.pub.publish(1)
	b.expect(t, 1)
	pid := b.db.PgConn().PID()
	forgedEnvelope := sampleEnvelope()
	forgedEnvelope.PID, forgedEnvelope.Transaction = pid, 1<<62
	forgeries := []string{
		"", "hello", strings.Repeat("x", 7999), "F1", "F1\t\t\t\t\t\t\t", "F2\tsomething new",
		genuinePayload, // replayed by another process
		strings.Replace(genuinePayload, "D", "C", 1),      // garbled
		genuinePayload + "\nC\tchat/messages\t\t1\t99\t2", // extra entry appended
		encodeEnvelope(Key{ID: testKey.ID, Secret: []byte("guess")}, forgedEnvelope),
		encodeEnvelope(Key{ID: 4711, Secret: []byte("mine")}, forgedEnvelope),
	}
	startTime := time.Now()
	notify(t, b.db, busChannel, "first")
	testenv.Eventually(t, "a resync", func() bool { return len(b.sink.resyncTimes()) == 1 })
	for range 20 {
		for _, payload := range forgeries {
			notify(t, b.db, busChannel, payload)
		}
	}
	// This replay comes from the original PostgreSQL backend, so its process ID is valid.
	// The bus detects the replay by remembering the latest transaction from each backend.
	pgtest.Exec(t, b.pub.conn, "select pg_notify($1, $2)", busChannel, genuinePayload)
	b.pub.publish(2)
	b.expect(t, 1, 2)
	// The "F2" payload has an unknown format version. It may have contained an ephemeral
	// frame, so the bus must report a possible loss.
	testenv.Eventually(t, "OnMissed", func() bool { return len(b.sink.missedTimes()) >= 1 })
	s := b.bus.Stats()
	resyncs, missed := len(b.sink.resyncTimes()), len(b.sink.missedTimes())
	elapsedIntervals := int(time.Since(startTime)/resyncInterval) + 1
	require.LessOrEqual(t, resyncs, elapsedIntervals)
	require.LessOrEqual(t, missed, elapsedIntervals)
	require.GreaterOrEqual(t, s.Unreadable, uint64(100))
	require.EqualValues(t, 20, s.UnknownVersion)
	require.EqualValues(t, 20, s.UnknownKey)
	require.GreaterOrEqual(t, s.Forged, uint64(60))
	require.EqualValues(t, 1, s.Replayed)
	require.EqualValues(t, 2, s.Envelopes)
	require.LessOrEqual(t, s.Reloads, uint64(elapsedIntervals)+2)
	require.LessOrEqual(t, len(b.logs.Lines()), 12+elapsedIntervals)
}

// Envelopes that arrive while the signing keys are being reloaded are delivered afterwards,
// in order. In the trace, "d1" means durable frame 1.
func TestBus_ReloadsKeys(t *testing.T) {
	for name, id := range map[string]int64{"new key ID": testKey.ID + 1, "replaced secret": testKey.ID} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				bus := newOfflineBus(t)
				bus.key = Key{ID: id, Secret: []byte("next")}
				bus.keys.set(bus.key)
				bus.keys.gate = make(chan struct{})
				time.Sleep(reloadInterval)
				bus.publish(frameAnnouncement(1, nil, nil))
				synctest.Wait()
				bus.publish(frameAnnouncement(2, nil, nil))
				require.Empty(t, bus.sink.takeTrace())
				close(bus.keys.gate)
				synctest.Wait()
				require.Equal(t, "d1 d2", bus.sink.takeTrace())
			})
		})
	}
}

func TestBus_RetriesFailedKeyReload(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		bus := newOfflineBus(t)
		bus.key = Key{ID: 77, Secret: []byte("next")}
		bus.keys.set(bus.key)
		for i, err := range []error{errors.New("database unavailable"), nil} {
			bus.keys.err = err
			time.Sleep(reloadInterval)
			bus.publish(frameAnnouncement(uint64(i+1), nil, nil))
			synctest.Wait()
		}
		require.Equal(t, "missed d2", bus.sink.takeTrace())
	})
}

// A blocked sink must not stop the listener from reading or make the bus's buffer (the
// inbox) exceed its limits.
func TestBus_BlockedSink(t *testing.T) {
	t.Parallel()
	gate := make(chan struct{})
	b := newBusFixture(t, &recordingSink{gate: gate})
	b.pub.publish(1)
	// An overflow would discard the frame if it were still in the inbox.
	testenv.Eventually(t, "the bus to read the frame", func() bool { return b.bus.Stats().Envelopes == 1 })
	otherConsumer := recorderOf(b.listener, "other")
	largePayload := strings.Repeat("x", 7000)
	for range 40 {
		pgtest.Exec(t, b.db, "select pg_notify($1, g || $2) from generate_series(1, 100) g", busChannel, largePayload)
	}
	notify(t, b.db, "other", "marker")
	testenv.Eventually(t, "another consumer's notification", func() bool { return otherConsumer.has("marker") })
	b.bus.inbox.mu.Lock()
	bytes, items := b.bus.inbox.bytes, len(b.bus.inbox.items)
	b.bus.inbox.mu.Unlock()
	require.LessOrEqual(t, bytes, maxInboxBytes)
	require.LessOrEqual(t, items, maxInboxNotifications+10)
	testenv.Eventually(t, "the backend to be idle without a snapshot", func() bool {
		return pgtest.Query[bool](t, b.db, `select exists (select from pg_stat_activity where wait_event = 'ClientRead'
			and backend_xmin is null and application_name like 'fanfare-listen/%' and datname = current_database())`)
	})
	close(gate)
	testenv.Eventually(t, "OnMissed", func() bool { return len(b.sink.missedTimes()) >= 1 })
	require.NotZero(t, b.bus.Stats().Overflows)
	b.pub.publish(2)
	b.expect(t, 1, 2)
}

func TestInbox_OverflowKeepsConnectionEvents(t *testing.T) {
	b := newInbox()
	b.OnListen(Connected{Session: backlog.ListenSession{ID: 1}})
	for range maxInboxNotifications + 1 {
		b.OnNotify(Notification{Payload: "x"})
	}
	b.OnDisconnect(errors.New("connection lost"))
	var kinds []itemKind
	for _, i := range b.drain() {
		kinds = append(kinds, i.kind)
	}
	require.Equal(t, []itemKind{itemListen, itemOverflow, itemNotification, itemDisconnect}, kinds)
	for range 5 {
		b.OnNotify(Notification{Payload: strings.Repeat("x", maxInboxBytes/4+1)})
	}
	require.LessOrEqual(t, b.bytes, maxInboxBytes)
}

func TestBus_Errors(t *testing.T) {
	l, err := New(Config{URL: "postgres://127.0.0.1:1/none", EnsureTimeout: 50 * time.Millisecond})
	require.NoError(t, err)
	bus, err := NewBus(l, busChannel, (&keyStore{}).load, nil)
	require.NoError(t, err)
	_, err = bus.Ensure(t.Context())
	require.ErrorIs(t, err, ErrNotListening)
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	_, err = bus.Ensure(ctx)
	require.ErrorIs(t, err, ErrNotListening)
	require.ErrorIs(t, err, context.Canceled)
	_, err = NewBus(l, strings.Repeat("x", 64), nil, nil)
	require.Error(t, err)
}

// Announcements stay ordered and unique across reconnects and concurrent Ensure calls.
func TestBus_ReconnectsUnderLoad(t *testing.T) {
	t.Parallel()
	b := newBusFixture(t, &recordingSink{})
	var published atomic.Uint64
	stop := make(chan struct{})
	var wg sync.WaitGroup
	wg.Go(func() {
		for n := uint64(1); ; n++ {
			select {
			case <-stop:
				return
			default:
			}
			b.pub.publish(n)
			published.Store(n)
		}
	})
	for range 4 {
		wg.Go(func() {
			tick := time.NewTicker(time.Millisecond)
			defer tick.Stop()
			for {
				select {
				case <-stop:
					return
				case <-tick.C:
				}
				if _, err := b.bus.Ensure(context.Background()); err != nil {
					t.Errorf("Ensure: %v", err)
					return
				}
			}
		})
	}
	for range 5 {
		n := published.Load() + 100
		testenv.Eventually(t, "more frames", func() bool { return published.Load() >= n })
		killListeners(t, b.db)
	}
	close(stop)
	wg.Wait()
	last := published.Load()
	testenv.Eventually(t, "a frame after the reconnects", func() bool {
		last++
		b.pub.publish(last)
		got := b.sink.announcedSequences()
		// Delivery is asynchronous, so accept any of the five most recent frames.
		return got[len(got)-1] > last-5
	})
	got := b.sink.announcedSequences()
	for i := 1; i < len(got); i++ {
		require.Greater(t, got[i], got[i-1])
	}
	s := b.bus.Stats()
	require.Zero(t, s.Forged+s.Replayed+s.Unreadable+s.UnknownKey)
}

const busChannel = "fanfare_test"

// recordingSink records announced sequence numbers, Resync and OnMissed calls, and
// connection events, each in a separate list.
type recordingSink struct {
	mu        sync.Mutex
	sequences []uint64
	resyncs   []time.Time
	missed    []time.Time
	events    []string
	gate      chan struct{} // if not nil, Announce blocks until it is closed
}

func (s *recordingSink) OnListen(l backlog.ListenSession) {
	s.recordEvent(fmt.Sprintf("listening %d", l.ID))
}
func (s *recordingSink) IsResident(backlog.StreamName) bool { return true }
func (s *recordingSink) OnDisconnect(error)                 { s.recordEvent("disconnected") }

func (s *recordingSink) recordEvent(e string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.events = append(s.events, e)
}

func (s *recordingSink) Announce(announcements []backlog.Announcement) {
	if s.gate != nil {
		<-s.gate
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, a := range announcements {
		s.sequences = append(s.sequences, a.Frame.Position.Sequence)
	}
}

func (s *recordingSink) Resync() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.resyncs = append(s.resyncs, time.Now())
}

func (s *recordingSink) OnMissed() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.missed = append(s.missed, time.Now())
}

func (s *recordingSink) announcedSequences() []uint64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	return append([]uint64(nil), s.sequences...)
}

func (s *recordingSink) resyncTimes() []time.Time {
	s.mu.Lock()
	defer s.mu.Unlock()
	return append([]time.Time(nil), s.resyncs...)
}

func (s *recordingSink) missedTimes() []time.Time {
	s.mu.Lock()
	defer s.mu.Unlock()
	return append([]time.Time(nil), s.missed...)
}

func (s *recordingSink) takeTrace() string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return strings.Join(s.events, ", ")
}

// keyStore is a mutable source of signing keys.
type keyStore struct {
	mu    sync.Mutex
	keys  []Key
	err   error
	loads int
	gate  chan struct{} // if not nil, load blocks until it is closed
}

func (r *keyStore) load(ctx context.Context) ([]Key, error) {
	r.mu.Lock()
	keys, err, gate := r.keys, r.err, r.gate
	r.loads++
	r.mu.Unlock()
	if gate != nil {
		select {
		case <-gate:
		case <-ctx.Done():
			return nil, ctx.Err()
		}
		r.mu.Lock()
		keys = r.keys
		r.mu.Unlock()
	}
	return keys, err
}

func (r *keyStore) set(keys ...Key) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.keys = keys
}

// publisher sends signed envelopes, like the schema's SQL functions.
type publisher struct {
	t    testing.TB
	conn *pgx.Conn
	key  Key
}

// publish sends frames in one transaction and returns the NOTIFY payload.
func (p *publisher) publish(sequences ...uint64) string {
	p.t.Helper()
	var e Envelope
	for _, n := range sequences {
		e.Announcements = append(e.Announcements, frameAnnouncement(n, []byte("payload"), nil))
	}
	return p.send(e)
}

func (p *publisher) send(e Envelope) string {
	p.t.Helper()
	tx, err := p.conn.Begin(p.t.Context())
	require.NoError(p.t, err)
	e.Origin, e.Index, e.PID = 5, 1, p.conn.PgConn().PID()
	require.NoError(p.t, tx.QueryRow(p.t.Context(), "select pg_current_xact_id()::text::bigint").Scan(&e.Transaction))
	payload := encodeEnvelope(p.key, e)
	_, err = tx.Exec(p.t.Context(), "select pg_notify($1, $2)", busChannel, payload)
	require.NoError(p.t, err)
	require.NoError(p.t, tx.Commit(p.t.Context()))
	return payload
}

type busFixture struct {
	url      string
	listener *Listener
	bus      *Bus
	sink     *recordingSink
	keys     *keyStore
	pub      *publisher
	db       *pgx.Conn
	logs     *testenv.Logs
}

func newBusFixture(t *testing.T, s *recordingSink) *busFixture {
	t.Helper()
	b := startBus(t, s)
	b.sink = s
	return b
}

func startBus(t *testing.T, s backlog.Sink) *busFixture {
	t.Helper()
	b := &busFixture{url: pgtest.NewDatabase(t), keys: &keyStore{keys: []Key{testKey}}, logs: &testenv.Logs{}}
	b.listener, _ = newListener(t, Config{URL: b.url, OriginSQL: "select 5"}, "other")
	var err error
	b.bus, err = NewBus(b.listener, busChannel, b.keys.load, b.logs.Logger())
	require.NoError(t, err)
	run(t, b.listener.Run)
	run(t, func(ctx context.Context) error { return b.bus.Run(ctx, s) })
	b.pub = &publisher{t: t, conn: pgtest.Dial(t, b.url), key: testKey}
	b.db = pgtest.Dial(t, b.url)
	_, err = b.bus.Ensure(t.Context())
	require.NoError(t, err)
	return b
}

// expect waits until the sink has exactly these sequences.
func (b *busFixture) expect(t *testing.T, want ...uint64) {
	t.Helper()
	testenv.Eventually(t, fmt.Sprintf("sequences %v", want), func() bool { return len(b.sink.announcedSequences()) >= len(want) })
	require.Equal(t, want, b.sink.announcedSequences())
}
