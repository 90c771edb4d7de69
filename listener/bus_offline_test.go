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
	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/service/logsample"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// traceSink records all calls in order. Frames appear as "d1" (durable, sequence 1) or
// "e1" (ephemeral).
type traceSink struct {
	mu          sync.Mutex
	entries     []string
	missed      []time.Time
	gate        chan struct{} // if not nil, Announce blocks until it is closed
	nonResident string        // the scope for which IsResident is false, if not empty
}

func (d *traceSink) write(entry string) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.entries = append(d.entries, entry)
}

func (d *traceSink) OnListen(backlog.ListenSession) { d.write("listening") }
func (d *traceSink) OnDisconnect(error)             { d.write("disconnected") }
func (d *traceSink) Resync()                        { d.write("resync") }

func (d *traceSink) IsResident(s backlog.StreamName) bool {
	return d.nonResident == "" || s.Scope != d.nonResident
}

func (d *traceSink) OnMissed() {
	d.write("missed")
	d.mu.Lock()
	defer d.mu.Unlock()
	d.missed = append(d.missed, time.Now())
}

func (d *traceSink) Announce(all []backlog.Announcement) {
	for _, a := range all {
		if a.Frame.Ephemeral {
			d.write(fmt.Sprintf("e%d", a.Frame.Position.Sequence))
		} else {
			d.write(fmt.Sprintf("d%d", a.Frame.Position.Sequence))
		}
	}
	if d.gate != nil {
		<-d.gate
	}
}

// trace returns the calls recorded since the previous trace.
func (d *traceSink) trace() string {
	d.mu.Lock()
	defer d.mu.Unlock()
	trace := strings.Join(d.entries, " ")
	d.entries = nil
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
	o.bus = NewBus(l, busChannel, o.keys.load, nil)
	run(t, func(ctx context.Context) error { return o.bus.Run(ctx, o.sink) })
	o.connect()
	synctest.Wait()
	require.Equal(t, "listening", o.sink.trace())
	return o
}

func (o *offlineBus) connect() {
	o.bus.inbox.OnListen(Connected{Session: backlog.ListenSession{ID: 1, Origin: 5}, OldestTransaction: 100})
}

func (o *offlineBus) notify(payload string) {
	o.bus.inbox.OnNotify(Notification{PID: 1, Payload: payload})
}

// nextPayloads encodes announcements as the NOTIFY payloads of a new transaction.
func (o *offlineBus) nextPayloads(all ...backlog.Announcement) []string {
	o.transaction++
	return EncodeTransaction(o.key, Envelope{Origin: 5, PID: 1, Transaction: o.transaction, Index: 1, Announcements: all})
}

func (o *offlineBus) publish(all ...backlog.Announcement) {
	for _, p := range o.nextPayloads(all...) {
		o.notify(p)
	}
}

// signEntry returns a validly signed envelope with an arbitrary entry.
func (o *offlineBus) signEntry(entry string) string {
	o.transaction++
	return signEnvelope(testKey, &Envelope{Origin: 5, PID: 1, Transaction: o.transaction, Index: 1}, []string{entry})
}

func largeEphemeral(sequence uint64) backlog.Announcement {
	return ephemeral(sequence, make([]byte, 30_000))
}

// A dropped notification that could have held an ephemeral frame causes OnMissed before
// any later announcement. Other invalid notifications cause only a resync.
func TestBus_ReportsPossibleLoss(t *testing.T) {
	t.Parallel()
	const missed, resync = "d1 missed e1", "d1 e1"
	for name, test := range map[string]struct {
		inject func(o *offlineBus)
		want   string
	}{
		"no fault":                    {func(*offlineBus) {}, "d1 e1"},
		"unknown version":             {func(o *offlineBus) { o.notify("F2\tx") }, missed},
		"unknown kind":                {func(o *offlineBus) { o.notify(o.signEntry("Z\tx")) }, missed},
		"unreadable frame":            {func(o *offlineBus) { o.notify(o.signEntry("E\tx")) }, missed},
		"unreadable part":             {func(o *offlineBus) { o.notify(o.signEntry("S\t1\t1\tx")) }, missed},
		"malformed split entry":       {func(o *offlineBus) { o.notify(o.signEntry("S\t1\t1\t1\tx")) }, missed},
		"split entry of unknown kind": {func(o *offlineBus) { o.notify(o.signEntry("S\t1\t1\t1\tZ\tx")) }, missed},
		"first parts only":            {func(o *offlineBus) { o.notify(o.nextPayloads(largeEphemeral(1))[0]) }, missed},
		"last part only":              {func(o *offlineBus) { o.notify(o.nextPayloads(largeEphemeral(1))[2]) }, missed},
		"part missing": {func(o *offlineBus) {
			p := o.nextPayloads(largeEphemeral(1))
			o.notify(p[0])
			o.notify(p[2])
			o.notify(p[3])
		}, missed},
		"key not loaded yet": {func(o *offlineBus) { o.notifyWithNewKey() }, missed},
		"transaction too old": {func(o *offlineBus) {
			o.bus.inbox.OnNotify(Notification{PID: 9, Payload: EncodeEnvelope(testKey, Envelope{Origin: 5, PID: 9, Transaction: 3, Index: 1})})
		}, missed},
		"older than the backend's watermark": {func(o *offlineBus) {
			o.notify(EncodeEnvelope(testKey, Envelope{Origin: 5, PID: 1, Transaction: 3, Index: 1}))
		}, resync},
		"policy changed": {func(o *offlineBus) { o.notify(o.signEntry("H")) }, resync},
		"garbage":        {func(o *offlineBus) { o.notify("x") }, resync},
		"replay": {func(o *offlineBus) {
			// Use an empty envelope, so that only the replay causes a resync.
			o.transaction++
			p := EncodeEnvelope(testKey, Envelope{Origin: 5, PID: 1, Transaction: o.transaction, Index: 1})
			o.notify(p)
			o.notify(p)
		}, resync},
		"different backend": {func(o *offlineBus) {
			o.bus.inbox.OnNotify(Notification{PID: 2, Payload: o.signEntry("H")})
		}, resync},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				o := newOfflineBus(t)
				o.publish(frame(1, nil, nil))
				test.inject(o)
				o.publish(ephemeral(1, nil))
				synctest.Wait()
				// The position of Resync in the trace is not deterministic.
				got := strings.ReplaceAll(o.sink.trace(), " resync", "")
				require.Equal(t, test.want, got)
				wantResync := test.want == resync && name != "no fault"
				s := o.bus.Stats()
				if test.want == resync {
					require.Equal(t, wantResync, s.Resyncs == 1)
				}
				require.LessOrEqual(t, s.Missed, uint64(1))
				time.Sleep(time.Minute)
				synctest.Wait()
				require.Empty(t, o.sink.trace())
			})
		})
	}
}

// notifyWithNewKey signs with a new key while reloads are still rate-limited.
func (o *offlineBus) notifyWithNewKey() {
	next := Key{ID: 77, Secret: []byte("next")}
	o.keys.set(testKey, next)
	o.notify(EncodeEnvelope(next, Envelope{Origin: 5, PID: 1, Transaction: o.transaction + 1, Index: 1}))
}

// An envelope that still fails after a key reload is a proven forgery.
func TestBus_ForgeryIsNotALoss(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		o := newOfflineBus(t)
		for _, key := range []Key{{ID: 77, Secret: testKey.Secret}, {ID: testKey.ID, Secret: []byte("guess")}} {
			time.Sleep(2 * reloadInterval)
			o.notify(EncodeEnvelope(key, Envelope{Origin: 5, PID: 1, Transaction: 200, Index: 1}))
			synctest.Wait()
			require.Equal(t, "resync", o.sink.trace())
		}
	})
}

func TestBus_ReassemblesAmongForgeries(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		o := newOfflineBus(t)
		genuine := o.nextPayloads(largeEphemeral(1))
		for _, p := range genuine {
			forged := signEnvelope(Key{ID: testKey.ID}, &Envelope{Origin: 5, PID: 1, Transaction: 1 << 60, Index: 1}, []string{"S\t1\t1\t9\tx"})
			for _, f := range []string{forged, p[:len(p)-1], p + "x", "S\t1\t1\t2\tx", ""} {
				o.notify(f)
			}
			o.bus.inbox.OnNotify(Notification{PID: 2, Payload: p})
			o.notify(p)
			o.notify(p) // a replay
		}
		synctest.Wait()
		got := o.sink.trace()
		if !strings.HasPrefix(got, "missed e1") {
			require.True(t, strings.HasPrefix(got, "e1"))
		}
		s := o.bus.Stats()
		require.Zero(t, s.BrokenEntries)
		require.EqualValues(t, 1, s.Announcements)
		require.Equal(t, uint64(len(genuine)), s.Replayed)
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
		var after []time.Duration
		for _, at := range o.sink.missed {
			after = append(after, at.Sub(startTime))
		}
		want := []time.Duration{0, resyncInterval, 2 * resyncInterval, 3 * resyncInterval, 4 * resyncInterval, 5 * resyncInterval}
		require.Equal(t, want, after)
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
		require.Equal(t, "resync missed", o.sink.trace())
	})
}

func TestBus_PartTimeout(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		o := newOfflineBus(t)
		p := o.nextPayloads(largeEphemeral(1))
		o.notify(p[0])
		time.Sleep(partTimeout - time.Second)
		synctest.Wait()
		o.notify(p[1])
		time.Sleep(partTimeout - time.Second)
		synctest.Wait()
		require.Empty(t, o.sink.trace())
		time.Sleep(2 * time.Second)
		synctest.Wait()
		got := o.sink.trace()
		require.Equal(t, "missed", got)
		require.Zero(t, o.bus.assembler.text.Cap())
		// Late parts must not count the entry as broken again.
		for _, rest := range p[2:] {
			o.notify(rest)
		}
		o.publish(largeEphemeral(2))
		time.Sleep(time.Minute)
		synctest.Wait()
		got = o.sink.trace()
		require.Equal(t, "e2", got)
		require.EqualValues(t, 1, o.bus.Stats().BrokenEntries)
	})
}

// Parts queued behind a blocked sink must not time out.
func TestBus_BlockedSinkBetweenParts(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		o := newOfflineBus(t)
		o.sink.gate = make(chan struct{})
		p := o.nextPayloads(frame(1, nil, nil), largeEphemeral(1))
		o.notify(p[0])
		o.notify(p[1])
		synctest.Wait()
		time.Sleep(10 * partTimeout)
		synctest.Wait()
		for _, rest := range p[2:] {
			o.notify(rest)
		}
		close(o.sink.gate)
		synctest.Wait()
		require.Equal(t, "d1 e1", o.sink.trace())
	})
}

// The next OnListen implies the loss, so OnMissed is not called.
func TestBus_DisconnectBetweenParts(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		o := newOfflineBus(t)
		p := o.nextPayloads(largeEphemeral(1))
		o.notify(p[0])
		o.bus.inbox.OnDisconnect(errors.New("connection lost"))
		o.connect()
		for _, rest := range p[1:] {
			o.notify(rest)
		}
		o.publish(largeEphemeral(2))
		time.Sleep(time.Minute)
		synctest.Wait()
		got := o.sink.trace()
		require.Equal(t, "disconnected listening e2", got)
		require.EqualValues(t, 1, o.bus.Stats().BrokenEntries)
	})
}

func TestBus_OverflowBetweenParts(t *testing.T) {
	for _, test := range []struct {
		before, dropped int
		want            string
		broken          uint64
	}{{0, 0, "missed e1 e2", 0}, {0, 1, "missed e2", 1}, {1, 0, "missed e2", 1}, {1, 1, "missed e2", 1}, {1, 3, "missed e2", 1}} {
		synctest.Test(t, func(t *testing.T) {
			o := newOfflineBus(t)
			p := o.nextPayloads(largeEphemeral(1))
			for _, first := range p[:test.before] {
				o.notify(first)
			}
			o.bus.inbox.add(item{kind: itemOverflow})
			for _, rest := range p[test.before+test.dropped:] {
				o.notify(rest)
			}
			o.publish(largeEphemeral(2))
			synctest.Wait()
			got := o.sink.trace()
			require.Equal(t, test.want, got)
			require.Equal(t, test.broken, o.bus.Stats().BrokenEntries)
		})
	}
}

// The assembler relies on PostgreSQL never interleaving the notifications of concurrent
// transactions.
func TestBus_ConcurrentSplitFrames(t *testing.T) {
	t.Parallel()
	s := &traceSink{}
	b := newBusFixture(t, &recordingSink{})
	second := NewBus(b.l, busChannel, b.keys.load, nil)
	run(t, func(ctx context.Context) error { return second.Run(ctx, s) })
	_, err := second.Ensure(t.Context())
	require.NoError(t, err)
	s.trace()
	const publishers, rounds = 3, 20
	var wg sync.WaitGroup
	for range publishers {
		p := &publisher{t: t, conn: pgtest.Dial(t, b.url), key: testKey}
		wg.Go(func() {
			for i := range uint64(rounds) {
				if err := p.transact(t.Context(), frame(i, nil, nil), largeEphemeral(i), frame(i, []byte("next"), nil), ephemeral(i, nil)); err != nil {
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
		frames = append(frames, strings.Fields(strings.ReplaceAll(s.trace(), "resync", ""))...)
		return len(frames) >= want && len(b.sink.seen()) == want
	})
	for i := 0; i+3 < len(frames); i += 4 {
		n := frames[i][1:]
		require.Equal(t, "d"+n+" e"+n+" d"+n+" e"+n, strings.Join(frames[i:i+4], " "))
	}
	st := second.Stats()
	require.Len(t, frames, want)
	require.Zero(t, st.BrokenEntries+st.Missed+st.Forged+st.Replayed+st.SkippedEntries)
}

// transact sends announcements in one transaction, splitting large ones.
func (p *publisher) transact(ctx context.Context, all ...backlog.Announcement) error {
	tx, err := p.conn.Begin(ctx)
	if err != nil {
		return err
	}
	e := Envelope{Origin: 5, Index: 1, PID: p.conn.PgConn().PID(), Announcements: all}
	if err := tx.QueryRow(ctx, "select pg_current_xact_id()::text::bigint").Scan(&e.Transaction); err != nil {
		return err
	}
	for _, payload := range EncodeTransaction(p.key, e) {
		if _, err := tx.Exec(ctx, "select pg_notify($1, $2)", busChannel, payload); err != nil {
			return err
		}
	}
	return tx.Commit(ctx)
}

func nonResidentFrame(sequence uint64) backlog.Announcement {
	a := frame(sequence, []byte("payload"), nil)
	a.Stream.Scope = "non-resident"
	return a
}

func newFilteringBus(t *testing.T) *offlineBus {
	o := newOfflineBus(t)
	o.sink.nonResident = "non-resident"
	return o
}

// Envelopes for non-resident streams are handled without waking the Bus.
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
		o.publish(nonResidentFrame(1), frame(1, nil, nil), nonResidentFrame(2), frame(2, nil, nil))
		o.publish(nonResidentFrame(3))
		o.publish(frame(3, nil, nil))
		synctest.Wait()
		require.Equal(t, "d1 d2 d3", o.sink.trace())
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
		require.Equal(t, "resync", o.sink.trace())
		s := o.bus.Stats()
		require.EqualValues(t, 1, s.Envelopes)
		require.EqualValues(t, 1, s.Replayed)
		require.EqualValues(t, 1, s.Forged)
		time.Sleep(resyncInterval)
		for _, entry := range []string{"H", "Z\tunknown kind"} {
			o.notify(o.signEntry(entry))
			time.Sleep(resyncInterval)
			got := o.sink.trace()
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
		o.publish(frame(1, nil, nil))
		synctest.Wait()
		for n := range uint64(10) {
			o.publish(nonResidentFrame(n))
			o.publish(frame(n+2, nil, nil))
		}
		require.Zero(t, o.bus.Stats().NonResident)
		close(o.sink.gate)
		synctest.Wait()
		var want []string
		for n := range 11 {
			want = append(want, fmt.Sprint("d", n+1))
		}
		require.Equal(t, strings.Join(want, " "), o.sink.trace())
		s := o.bus.Stats()
		require.EqualValues(t, 10, s.NonResident)
		require.Zero(t, s.Replayed)
	})
}

func TestBus_NonResidentFrameBetweenParts(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		o := newFilteringBus(t)
		large := frame(1, make([]byte, 3*maxEnvelopeBytes), nil)
		for _, p := range o.nextPayloads(large) {
			o.notify(p)
		}
		synctest.Wait()
		require.Equal(t, "d1", o.sink.trace())
		o.notify(o.nextPayloads(large)[0])
		synctest.Wait()
		o.publish(nonResidentFrame(1))
		synctest.Wait()
		require.Equal(t, "missed", o.sink.trace())
		s := o.bus.Stats()
		require.EqualValues(t, 1, s.BrokenEntries)
		require.EqualValues(t, 1, s.NonResident)
	})
}

// This path runs for every frame on every replica.
func TestAuthenticator_NonResidentDoesNotAllocate(t *testing.T) {
	a := NewAuthenticator()
	a.SetKeys([]Key{testKey})
	e := Envelope{Origin: 5, PID: 1, Transaction: 100}
	for n := range uint64(20) {
		e.Announcements = append(e.Announcements, nonResidentFrame(n))
	}
	n := Notification{PID: 1, Payload: EncodeEnvelope(testKey, e)}
	verify := func() {
		clear(a.watermarks)
		got, err := a.open(n, func(backlog.StreamName) bool { return false })
		require.NoError(t, err)
		require.Equal(t, 20, got.NonResident)
		require.Nil(t, got.Announcements)
	}
	verify()
	require.Zero(t, testing.AllocsPerRun(100, verify))
}

// Overflows are sampled separately, so rejected notifications cannot hide them.
func TestBus_SamplesOverflowLogs(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		logs := &testenv.Logs{}
		bus := NewBus(nil, busChannel, (&keyStore{}).load, logs.Logger())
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
