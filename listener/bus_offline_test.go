package listener

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/logsample"
	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// traceSink records all calls in order. Frames appear as "d1" (durable, sequence 1) or
// "e1" (ephemeral).
type traceSink struct {
	mu               sync.Mutex
	entries          []string
	missedTimes      []time.Time
	gate             chan struct{} // if not nil, Announce blocks until it is closed
	nonResidentScope string        // the scope for which IsResident is false, if not empty
}

func (ts *traceSink) write(entry string) {
	ts.mu.Lock()
	defer ts.mu.Unlock()
	ts.entries = append(ts.entries, entry)
}

func (ts *traceSink) OnListen(backlog.ListenSession) { ts.write("listening") }
func (ts *traceSink) OnDisconnect(error)             { ts.write("disconnected") }
func (ts *traceSink) Resync()                        { ts.write("resync") }

func (ts *traceSink) IsResident(s backlog.StreamName) bool {
	return ts.nonResidentScope == "" || s.Scope != ts.nonResidentScope
}

func (ts *traceSink) OnMissed() {
	ts.write("missed")
	ts.mu.Lock()
	defer ts.mu.Unlock()
	ts.missedTimes = append(ts.missedTimes, time.Now())
}

func (ts *traceSink) Announce(announcements []backlog.Announcement) {
	for _, a := range announcements {
		if a.Frame.Ephemeral {
			ts.write(fmt.Sprintf("e%d", a.Frame.Position.Sequence))
		} else {
			ts.write(fmt.Sprintf("d%d", a.Frame.Position.Sequence))
		}
	}
	if ts.gate != nil {
		<-ts.gate
	}
}

// takeTrace returns the recorded calls and clears the record.
func (ts *traceSink) takeTrace() string {
	ts.mu.Lock()
	defer ts.mu.Unlock()
	trace := strings.Join(ts.entries, " ")
	ts.entries = nil
	return trace
}

// offlineBus is a Bus without a database, for use with synctest. Tests feed its inbox
// directly.
type offlineBus struct {
	bus         *Bus
	sink        *traceSink
	keys        *keyStore
	key         Key
	transaction uint64
}

func newOfflineBus(t *testing.T) *offlineBus {
	t.Helper()
	l, err := New(Config{URL: "postgres://127.0.0.1:1/none"})
	require.NoError(t, err)
	o := &offlineBus{sink: &traceSink{}, keys: &keyStore{keys: []Key{testKey}}, key: testKey, transaction: 100}
	o.bus, err = NewBus(l, busChannel, o.keys.load, nil)
	require.NoError(t, err)
	run(t, func(ctx context.Context) error { return o.bus.Run(ctx, o.sink) })
	o.connect()
	synctest.Wait()
	require.Equal(t, "listening", o.sink.takeTrace())
	return o
}

func (o *offlineBus) connect() {
	o.bus.inbox.OnListen(Connected{Session: backlog.ListenSession{ID: 1, Origin: 5}, OldestTransaction: 100})
}

func (o *offlineBus) notify(payload string) {
	o.bus.inbox.OnNotify(Notification{PID: 1, Payload: payload})
}

// nextPayloads encodes announcements as the NOTIFY payloads of a new transaction.
func (o *offlineBus) nextPayloads(announcements ...backlog.Announcement) []string {
	o.transaction++
	return encodeTransaction(o.key, Envelope{Origin: 5, PID: 1, Transaction: o.transaction, Index: 1, Announcements: announcements})
}

func (o *offlineBus) publish(announcements ...backlog.Announcement) {
	for _, p := range o.nextPayloads(announcements...) {
		o.notify(p)
	}
}

// signEntry returns a validly signed envelope (NOTIFY payload) with an arbitrary entry.
// The entry's first letter is its kind: E is an ephemeral frame, H is a policy change, S
// is one part of a split entry, and Z is undefined. See [Envelope] for the format.
func (o *offlineBus) signEntry(entry string) string {
	o.transaction++
	return signEnvelope(testKey, &Envelope{Origin: 5, PID: 1, Transaction: o.transaction, Index: 1}, []string{entry})
}

// largeEphemeral returns a frame that is too large for one NOTIFY and is split into
// parts.
func largeEphemeral(sequence uint64) backlog.Announcement {
	return ephemeralAnnouncement(sequence, make([]byte, 30_000))
}

// A dropped notification that could have held an ephemeral frame causes OnMissed before any
// later announcement. Other invalid notifications cause only a call to Resync, which makes
// the sink reread its streams from the store.
func TestBus_ReportsPossibleLoss(t *testing.T) {
	t.Parallel()
	const missedTrace, resyncTrace = "d1 missed e1", "d1 e1"
	for name, test := range map[string]struct {
		inject func(o *offlineBus)
		want   string
	}{
		"no fault":                    {func(*offlineBus) {}, "d1 e1"},
		"unknown version":             {func(o *offlineBus) { o.notify("F2\tx") }, missedTrace},
		"unknown kind":                {func(o *offlineBus) { o.notify(o.signEntry("Z\tx")) }, missedTrace},
		"unreadable frame":            {func(o *offlineBus) { o.notify(o.signEntry("E\tx")) }, missedTrace},
		"unreadable part":             {func(o *offlineBus) { o.notify(o.signEntry("S\t1\t1\tx")) }, missedTrace},
		"malformed split entry":       {func(o *offlineBus) { o.notify(o.signEntry("S\t1\t1\t1\tx")) }, missedTrace},
		"split entry of unknown kind": {func(o *offlineBus) { o.notify(o.signEntry("S\t1\t1\t1\tZ\tx")) }, missedTrace},
		"first part only":             {func(o *offlineBus) { o.notify(o.nextPayloads(largeEphemeral(1))[0]) }, missedTrace},
		"last part only":              {func(o *offlineBus) { o.notify(o.nextPayloads(largeEphemeral(1))[2]) }, missedTrace},
		"part missing": {func(o *offlineBus) {
			p := o.nextPayloads(largeEphemeral(1))
			o.notify(p[0])
			o.notify(p[2])
			o.notify(p[3])
		}, missedTrace},
		"key not loaded yet": {func(o *offlineBus) { o.notifyWithNewKey() }, missedTrace},
		"transaction too old": {func(o *offlineBus) {
			o.bus.inbox.OnNotify(Notification{PID: 9, Payload: encodeEnvelope(testKey, Envelope{Origin: 5, PID: 9, Transaction: 3, Index: 1})})
		}, missedTrace},
		"older than the backend's last envelope": {func(o *offlineBus) {
			o.notify(encodeEnvelope(testKey, Envelope{Origin: 5, PID: 1, Transaction: 3, Index: 1}))
		}, resyncTrace},
		"policy changed": {func(o *offlineBus) { o.notify(o.signEntry("H")) }, resyncTrace},
		"garbage":        {func(o *offlineBus) { o.notify("x") }, resyncTrace},
		"replay": {func(o *offlineBus) {
			// Use an empty envelope, so that only the replay causes a resync.
			o.transaction++
			p := encodeEnvelope(testKey, Envelope{Origin: 5, PID: 1, Transaction: o.transaction, Index: 1})
			o.notify(p)
			o.notify(p)
		}, resyncTrace},
		"different backend": {func(o *offlineBus) {
			o.bus.inbox.OnNotify(Notification{PID: 2, Payload: o.signEntry("H")})
		}, resyncTrace},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				o := newOfflineBus(t)
				o.publish(frameAnnouncement(1, nil, nil))
				test.inject(o)
				o.publish(ephemeralAnnouncement(1, nil))
				synctest.Wait()
				// The position of Resync in the trace is not deterministic.
				got := strings.ReplaceAll(o.sink.takeTrace(), " resync", "")
				require.Equal(t, test.want, got)
				wantResync := test.want == resyncTrace && name != "no fault"
				s := o.bus.Stats()
				if test.want == resyncTrace {
					require.Equal(t, wantResync, s.Resyncs == 1)
				}
				require.LessOrEqual(t, s.Missed, uint64(1))
				time.Sleep(time.Minute)
				synctest.Wait()
				require.Empty(t, o.sink.takeTrace())
			})
		})
	}
}

// notifyWithNewKey sends a notification signed with a new key. The bus cannot load that key
// yet, because key reloads are rate-limited.
func (o *offlineBus) notifyWithNewKey() {
	newKey := Key{ID: 77, Secret: []byte("next")}
	o.keys.set(testKey, newKey)
	o.notify(encodeEnvelope(newKey, Envelope{Origin: 5, PID: 1, Transaction: o.transaction + 1, Index: 1}))
}

// An envelope that still fails verification after a key reload is a forgery, so dropping it
// loses no frame.
func TestBus_ForgeryDoesNotCauseOnMissed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		o := newOfflineBus(t)
		for _, key := range []Key{{ID: 77, Secret: testKey.Secret}, {ID: testKey.ID, Secret: []byte("guess")}} {
			time.Sleep(2 * reloadInterval)
			o.notify(encodeEnvelope(key, Envelope{Origin: 5, PID: 1, Transaction: 200, Index: 1}))
			synctest.Wait()
			require.Equal(t, "resync", o.sink.takeTrace())
		}
	})
}

func TestBus_ReassemblesAmongForgeries(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		o := newOfflineBus(t)
		genuineParts := o.nextPayloads(largeEphemeral(1))
		for _, p := range genuineParts {
			forgedPart := signEnvelope(Key{ID: testKey.ID}, &Envelope{Origin: 5, PID: 1, Transaction: 1 << 60, Index: 1}, []string{"S\t1\t1\t9\tx"})
			for _, f := range []string{forgedPart, p[:len(p)-1], p + "x", "S\t1\t1\t2\tx", ""} {
				o.notify(f)
			}
			o.bus.inbox.OnNotify(Notification{PID: 2, Payload: p})
			o.notify(p)
			o.notify(p) // a replay
		}
		synctest.Wait()
		got := o.sink.takeTrace()
		if !strings.HasPrefix(got, "missed e1") {
			require.True(t, strings.HasPrefix(got, "e1"))
		}
		s := o.bus.Stats()
		require.Zero(t, s.BrokenEntries)
		require.EqualValues(t, 1, s.Announcements)
		require.Equal(t, uint64(len(genuineParts)), s.Replayed)
	})
}

func TestBus_RateLimitsOnMissed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		o := newOfflineBus(t)
		startTime := time.Now()
		for range 45 {
			o.notify("F2\tx")
			time.Sleep(resyncInterval / 10)
		}
		time.Sleep(time.Minute)
		synctest.Wait()
		var offsets []time.Duration
		for _, at := range o.sink.missedTimes {
			offsets = append(offsets, at.Sub(startTime))
		}
		want := []time.Duration{0, resyncInterval, 2 * resyncInterval, 3 * resyncInterval, 4 * resyncInterval, 5 * resyncInterval}
		require.Equal(t, want, offsets)
		s := o.bus.Stats()
		require.EqualValues(t, 6, s.Missed)
		require.Zero(t, s.Resyncs)
		require.EqualValues(t, 45, s.UnknownVersion)
	})
}

func TestBus_ResyncDoesNotDelayOnMissed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		o := newOfflineBus(t)
		o.notify("garbage")
		synctest.Wait()
		o.notify("F2\tx")
		synctest.Wait()
		require.Equal(t, "resync missed", o.sink.takeTrace())
	})
}

func TestBus_PartTimeout(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		o := newOfflineBus(t)
		parts := o.nextPayloads(largeEphemeral(1))
		o.notify(parts[0])
		time.Sleep(partTimeout - time.Second)
		synctest.Wait()
		o.notify(parts[1])
		time.Sleep(partTimeout - time.Second)
		synctest.Wait()
		require.Empty(t, o.sink.takeTrace())
		time.Sleep(2 * time.Second)
		synctest.Wait()
		got := o.sink.takeTrace()
		require.Equal(t, "missed", got)
		require.Zero(t, o.bus.assembler.text.Cap())
		// Parts that arrive after the timeout must not increment BrokenEntries again.
		for _, part := range parts[2:] {
			o.notify(part)
		}
		o.publish(largeEphemeral(2))
		time.Sleep(time.Minute)
		synctest.Wait()
		got = o.sink.takeTrace()
		require.Equal(t, "e2", got)
		require.EqualValues(t, 1, o.bus.Stats().BrokenEntries)
	})
}

// Parts queued behind a blocked sink must not time out.
func TestBus_BlockedSinkBetweenParts(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		o := newOfflineBus(t)
		o.sink.gate = make(chan struct{})
		parts := o.nextPayloads(frameAnnouncement(1, nil, nil), largeEphemeral(1))
		o.notify(parts[0])
		o.notify(parts[1])
		synctest.Wait()
		time.Sleep(10 * partTimeout)
		synctest.Wait()
		for _, part := range parts[2:] {
			o.notify(part)
		}
		close(o.sink.gate)
		synctest.Wait()
		require.Equal(t, "d1 e1", o.sink.takeTrace())
	})
}

// The next OnListen already tells the sink that frames may have been lost, so OnMissed is
// not called.
func TestBus_DisconnectBetweenParts(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		o := newOfflineBus(t)
		parts := o.nextPayloads(largeEphemeral(1))
		o.notify(parts[0])
		o.bus.inbox.OnDisconnect(errors.New("connection lost"))
		o.connect()
		for _, part := range parts[1:] {
			o.notify(part)
		}
		o.publish(largeEphemeral(2))
		time.Sleep(time.Minute)
		synctest.Wait()
		got := o.sink.takeTrace()
		require.Equal(t, "disconnected listening e2", got)
		require.EqualValues(t, 1, o.bus.Stats().BrokenEntries)
	})
}

func TestBus_OverflowBetweenParts(t *testing.T) {
	for _, test := range []struct {
		partsBeforeOverflow, partsDropped int
		want                              string
		wantBrokenEntries                 uint64
	}{{0, 0, "missed e1 e2", 0}, {0, 1, "missed e2", 1}, {1, 0, "missed e2", 1}, {1, 1, "missed e2", 1}, {1, 3, "missed e2", 1}} {
		synctest.Test(t, func(t *testing.T) {
			o := newOfflineBus(t)
			parts := o.nextPayloads(largeEphemeral(1))
			for _, part := range parts[:test.partsBeforeOverflow] {
				o.notify(part)
			}
			o.bus.inbox.add(item{kind: itemOverflow})
			for _, part := range parts[test.partsBeforeOverflow+test.partsDropped:] {
				o.notify(part)
			}
			o.publish(largeEphemeral(2))
			synctest.Wait()
			got := o.sink.takeTrace()
			require.Equal(t, test.want, got)
			require.Equal(t, test.wantBrokenEntries, o.bus.Stats().BrokenEntries)
		})
	}
}

// Reassembling split frames works only because PostgreSQL never interleaves the
// notifications of concurrent transactions.
func TestBus_ConcurrentSplitFrames(t *testing.T) {
	t.Parallel()
	s := &traceSink{}
	b := startBus(t, s)
	s.takeTrace()
	const publishers, rounds = 3, 20
	var wg sync.WaitGroup
	for range publishers {
		p := &publisher{t: t, conn: pgtest.Dial(t, b.url), key: testKey}
		wg.Go(func() {
			for i := range uint64(rounds) {
				if err := p.announceInTransaction(t.Context(), frameAnnouncement(i, nil, nil), largeEphemeral(i), frameAnnouncement(i, []byte("next"), nil), ephemeralAnnouncement(i, nil)); err != nil {
					t.Error(err)
					return
				}
			}
		})
	}
	forger := pgtest.Dial(t, b.url)
	wg.Go(func() {
		for range 10 * rounds {
			if _, err := forger.Exec(t.Context(), "select pg_notify($1, $2)", busChannel, "S\t1\t1\t2\tx"); err != nil {
				t.Error(err)
				return
			}
		}
	})
	wg.Wait()
	const want = 4 * publishers * rounds
	var frames []string
	testenv.Eventually(t, "all frames", func() bool {
		frames = append(frames, strings.Fields(strings.ReplaceAll(s.takeTrace(), "resync", ""))...)
		return len(frames) >= want
	})
	for i := 0; i+3 < len(frames); i += 4 {
		n := frames[i][1:]
		require.Equal(t, "d"+n+" e"+n+" d"+n+" e"+n, strings.Join(frames[i:i+4], " "))
	}
	st := b.bus.Stats()
	require.Len(t, frames, want)
	require.Zero(t, st.BrokenEntries+st.Missed+st.Forged+st.Replayed+st.SkippedEntries)
}

// announceInTransaction sends announcements in one transaction, splitting large ones.
func (p *publisher) announceInTransaction(ctx context.Context, announcements ...backlog.Announcement) error {
	tx, err := p.conn.Begin(ctx)
	if err != nil {
		return err
	}
	e := Envelope{Origin: 5, Index: 1, PID: p.conn.PgConn().PID(), Announcements: announcements}
	if err := tx.QueryRow(ctx, "select pg_current_xact_id()::text::bigint").Scan(&e.Transaction); err != nil {
		return err
	}
	for _, payload := range encodeTransaction(p.key, e) {
		if _, err := tx.Exec(ctx, "select pg_notify($1, $2)", busChannel, payload); err != nil {
			return err
		}
	}
	return tx.Commit(ctx)
}

func nonResidentFrame(sequence uint64) backlog.Announcement {
	a := frameAnnouncement(sequence, []byte("payload"), nil)
	a.Stream.Scope = "non-resident"
	return a
}

func newFilteringBus(t *testing.T) *offlineBus {
	o := newOfflineBus(t)
	o.sink.nonResidentScope = "non-resident"
	return o
}

// Envelopes for non-resident streams (streams that the sink does not hold in memory) take
// a fast path that does not wake the Bus's goroutine.
func TestBus_FastPathSkipsNonResident(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		o := newFilteringBus(t)
		for n := range uint64(5) {
			o.publish(nonResidentFrame(2*n), nonResidentFrame(2*n+1))
			s := o.bus.Stats()
			require.Equal(t, n+1, s.Envelopes)
			require.Equal(t, 2*(n+1), s.Announcements)
			require.Equal(t, s.Announcements, s.NonResident)
			require.Zero(t, len(o.bus.inbox.ready))
		}
		o.publish(nonResidentFrame(1), frameAnnouncement(1, nil, nil), nonResidentFrame(2), frameAnnouncement(2, nil, nil))
		o.publish(nonResidentFrame(3))
		o.publish(frameAnnouncement(3, nil, nil))
		synctest.Wait()
		require.Equal(t, "d1 d2 d3", o.sink.takeTrace())
		s := o.bus.Stats()
		require.EqualValues(t, 8, s.Envelopes)
		require.EqualValues(t, 16, s.Announcements)
		require.EqualValues(t, 13, s.NonResident)
	})
}

func TestBus_FastPathStillVerifies(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		o := newFilteringBus(t)
		time.Sleep(reloadInterval) // wait out the key reload rate limit
		payload := o.nextPayloads(nonResidentFrame(1))[0]
		o.notify(payload)
		o.notify(payload)
		o.notify(strings.Replace(payload, "D\t", "C\t", 1))
		synctest.Wait()
		require.Equal(t, "resync", o.sink.takeTrace())
		s := o.bus.Stats()
		require.EqualValues(t, 1, s.Envelopes)
		require.EqualValues(t, 1, s.Replayed)
		require.EqualValues(t, 1, s.Forged)
		time.Sleep(resyncInterval)
		for _, entry := range []string{"H", "Z\tunknown kind"} {
			o.notify(o.signEntry(entry))
			time.Sleep(resyncInterval)
			got := o.sink.takeTrace()
			if !strings.Contains(got, "resync") {
				require.Contains(t, got, "missed", entry)
			}
		}
	})
}

// The fast path must not overtake queued envelopes, or they would look like replays.
func TestBus_FastPathPreservesOrder(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		o := newFilteringBus(t)
		o.sink.gate = make(chan struct{})
		o.publish(frameAnnouncement(1, nil, nil))
		synctest.Wait()
		for n := range uint64(10) {
			o.publish(nonResidentFrame(n))
			o.publish(frameAnnouncement(n+2, nil, nil))
		}
		require.Zero(t, o.bus.Stats().NonResident)
		close(o.sink.gate)
		synctest.Wait()
		var want []string
		for n := range 11 {
			want = append(want, fmt.Sprint("d", n+1))
		}
		require.Equal(t, strings.Join(want, " "), o.sink.takeTrace())
		s := o.bus.Stats()
		require.EqualValues(t, 10, s.NonResident)
		require.Zero(t, s.Replayed)
	})
}

func TestBus_NonResidentFrameBetweenParts(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		o := newFilteringBus(t)
		large := frameAnnouncement(1, make([]byte, 3*maxEnvelopeBytes), nil)
		for _, p := range o.nextPayloads(large) {
			o.notify(p)
		}
		synctest.Wait()
		require.Equal(t, "d1", o.sink.takeTrace())
		o.notify(o.nextPayloads(large)[0])
		synctest.Wait()
		o.publish(nonResidentFrame(1))
		synctest.Wait()
		require.Equal(t, "missed", o.sink.takeTrace())
		s := o.bus.Stats()
		require.EqualValues(t, 1, s.BrokenEntries)
		require.EqualValues(t, 1, s.NonResident)
	})
}

// Every replica verifies every envelope, so skipping non-resident frames must be cheap.
func TestAuthenticator_NonResidentDoesNotAllocate(t *testing.T) {
	a := NewAuthenticator()
	a.SetKeys([]Key{testKey})
	e := Envelope{Origin: 5, PID: 1, Transaction: 100}
	for n := range uint64(20) {
		e.Announcements = append(e.Announcements, nonResidentFrame(n))
	}
	n := Notification{PID: 1, Payload: encodeEnvelope(testKey, e)}
	verify := func() {
		clear(a.watermarks)
		got, err := a.Open(n, func(backlog.StreamName) bool { return false })
		require.NoError(t, err)
		require.Equal(t, 20, got.NonResident)
		require.Nil(t, got.Announcements)
	}
	verify()
	require.Zero(t, testing.AllocsPerRun(100, verify))
}

// Overflow log records have their own rate limit, so records about rejected notifications
// cannot suppress them.
func TestBus_SamplesOverflowLogs(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		logs := &testenv.Logs{}
		l, _ := newListener(t, Config{URL: "postgres://127.0.0.1:1/none"})
		bus, err := NewBus(l, busChannel, (&keyStore{}).load, logs.Logger())
		require.NoError(t, err)
		const text = "notification buffer overflow"
		overflow := func(n int) {
			for range n {
				bus.dispatchEvent(t.Context(), &recordingSink{}, item{kind: itemOverflow})
			}
		}
		bus.log("rejected notification")
		overflow(5)
		require.Equal(t, 1, len(logs.Lines(text)))
		time.Sleep(logsample.DefaultInterval)
		overflow(1)
		lines := logs.Lines()
		last := lines[len(lines)-1]
		require.Len(t, logs.Lines(text), 2)
		require.Contains(t, last, text)
		require.Contains(t, last, "suppressed=4")
		require.EqualValues(t, 6, bus.Stats().Overflows)
	})
}

// After a rotation, the old key must verify nothing, although it was loaded a moment ago.
func TestBus_DistrustsReplacedKey(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		o := newOfflineBus(t)
		o.keys.set(Key{ID: testKey.ID + 1, Secret: []byte("new")})
		o.bus.inbox.OnListen(Connected{Session: backlog.ListenSession{ID: 2, Origin: 5}, OldestTransaction: 100, Moved: true})
		time.Sleep(2 * reloadInterval)
		o.bus.inbox.OnNotify(Notification{PID: 1, Payload: o.nextPayloads(ephemeralAnnouncement(1, nil))[0], Retired: true})
		synctest.Wait()
		require.Equal(t, "listening missed", o.sink.takeTrace())
	})
}
