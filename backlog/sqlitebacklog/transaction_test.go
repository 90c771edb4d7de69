package sqlitebacklog

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"math/rand/v2"
	"reflect"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// operation is a publish, an atomic batch or a close.
type operation struct {
	batch         []backlog.Publication // has several frames only if atomic is set
	atomic        bool
	streamToClose *backlog.StreamName
}

// randomOperations generates n operations. They share a few streams and idempotency keys,
// so that conflicts are frequent.
func randomOperations(random *rand.Rand, n int) []operation {
	stream := func() backlog.StreamName { return backlog.StreamName{Channel: fmt.Sprint("s", random.IntN(3))} }
	publication := func() backlog.Publication {
		p := backlog.Publication{Stream: stream(), Payload: fmt.Append(nil, random.IntN(3))}
		if random.IntN(3) == 0 {
			p.Ephemeral = true
			return p
		}
		if random.IntN(2) == 0 {
			p.IdempotencyKey = fmt.Sprint("key ", random.IntN(6))
		}
		if random.IntN(3) == 0 {
			p.Expected = &backlog.Expectation{Sequence: uint64(random.IntN(6))}
		}
		return p
	}
	ops := make([]operation, n)
	for i := range ops {
		switch random.IntN(5) {
		case 0:
			name := stream()
			ops[i].streamToClose = &name
		case 1, 2:
			ops[i].atomic = true
			for range 1 + random.IntN(5) {
				ops[i].batch = append(ops[i].batch, publication())
			}
		default:
			ops[i].batch = []backlog.Publication{publication()}
		}
	}
	return ops
}

// run performs the operation and describes its result, omitting the random epochs.
func (op *operation) run(ctx context.Context, s backlog.Store) string {
	switch {
	case op.streamToClose != nil:
		o, err := s.CloseStream(ctx, *op.streamToClose, nil)
		return fmt.Sprint("closed after ", o.Last.Sequence, o.AlreadyClosed, err)
	case op.atomic:
		outcomes, err := s.PublishBatch(ctx, op.batch)
		text := "batch " + describeError(err)
		for _, o := range outcomes {
			text += fmt.Sprint(" ", o.Position.Sequence, o.Duplicate)
		}
		return text
	default:
		o, err := backlog.Publish(ctx, s, op.batch[0])
		return fmt.Sprint("publish ", o.Position.Sequence, o.Duplicate, " ", describeError(err))
	}
}

// describeError formats err without epochs.
func describeError(err error) string {
	text := ""
	var batch *backlog.BatchError
	if errors.As(err, &batch) {
		text = fmt.Sprint("frame ", batch.Index, " ")
	}
	var conflict *backlog.KeyConflictError
	var headMismatch *backlog.ExpectationError
	switch {
	case errors.As(err, &conflict):
		return text + fmt.Sprint("conflict with ", conflict.Position.Sequence)
	case errors.As(err, &headMismatch):
		return text + fmt.Sprint("head is ", headMismatch.Head.Sequence)
	default:
		return text + fmt.Sprint(err)
	}
}

// dumpRows returns the store's rows without random values or timestamps.
func dumpRows(t *testing.T, s *runningStore) (rows []string) {
	t.Helper()
	for _, statement := range []string{
		`select 'stream ' || channel || ' ' || head || ' ' || floor || ' ' || closed || ' ' || ever_closed || ' ' || ephemeral || ' ' || stored_bytes
			|| ' ' || (previous_epoch is null) || ' ' || (closed_at is null) from streams order by channel`,
		`select 'frame ' || coalesce(s.channel, r.channel || ' retired') || ' ' || f.sequence || ' ' || f.size || ' ' || hex(f.payload) from channel_frames f
			left join streams s on s.stream_id = f.stream_id left join retired_streams r on r.stream_id = f.stream_id order by f.id`,
		`select 'retired ' || channel || ' ' || head from retired_streams order by channel, head`,
		`select 'key ' || hex(key_hash) || ' ' || sequence from idempotency_keys order by key_hash`,
	} {
		result, err := s.reader.QueryContext(t.Context(), statement)
		require.NoError(t, err)
		defer result.Close()
		for result.Next() {
			var row string
			require.NoError(t, result.Scan(&row))
			rows = append(rows, row)
		}
	}
	return rows
}

// Running operations in one transaction must produce the same results, rows and
// announcements as running each operation in its own transaction.
func TestTransaction_GroupedMatchesSeparate(t *testing.T) {
	t.Parallel()
	for seed := range testenv.Seeds(t, testenv.Scale[uint64](3, 10)) {
		t.Logf("seed %d", seed)
		ops := randomOperations(rand.New(rand.NewPCG(seed, 0)), 40)
		separateStore := openRunning(t, Config{Path: tempPath(t)})
		drainSeparate := collectAnnouncements(t, separateStore.Store)
		var want []string
		for i := range ops {
			want = append(want, ops[i].run(t.Context(), separateStore))
		}
		groupedStore := openPaused(t, Config{})
		drainGrouped := collectAnnouncements(t, groupedStore.Store)
		got := make([]string, len(ops))
		done := make(chan struct{})
		queued := 0
		for i := range ops {
			go func() {
				got[i] = ops[i].run(t.Context(), groupedStore)
				done <- struct{}{}
			}()
			queued += max(1, len(ops[i].batch))
			testenv.Eventually(t, "the item is queued", func() bool { return groupedStore.queuedFrames() == queued })
		}
		groupedStore.resume()
		for range ops {
			<-done
		}
		require.Equal(t, want, got)
		require.Equal(t, dumpRows(t, separateStore), dumpRows(t, groupedStore.runningStore))
		require.Equal(t, summarize(drainSeparate()), summarize(drainGrouped()))
		separateStore.stop()
		groupedStore.stop()
	}
}

func ephemeralFrame(channel, payload string) backlog.Publication {
	p := frame(channel, payload)
	p.Ephemeral = true
	return p
}

func publishEphemeral(tb testing.TB, s backlog.Store, channel, payload string) {
	tb.Helper()
	if o, err := backlog.Publish(tb.Context(), s, ephemeralFrame(channel, payload)); err != nil || o != (backlog.Outcome{}) {
		tb.Fatalf("publish an ephemeral frame to %q: %v, %v", channel, o, err)
	}
}

// collectingSink stores announcements until they are drained.
type collectingSink struct {
	recordingSink
	list []backlog.Announcement
	// markerSeen signals that the marker frame published by drain has arrived.
	markerSeen chan struct{}
}

const markerChannel = "marker"

func newCollectingSink() *collectingSink { return &collectingSink{markerSeen: make(chan struct{}, 1)} }

func (s *collectingSink) Announce(announcements []backlog.Announcement) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, a := range announcements {
		if a.Stream.Channel == markerChannel {
			s.markerSeen <- struct{}{}
			continue
		}
		s.list = append(s.list, a)
	}
}

// drain publishes a marker frame, then returns and clears the announcements before it.
func (s *collectingSink) drain(ctx context.Context, store backlog.Store) ([]backlog.Announcement, error) {
	if _, err := backlog.Publish(ctx, store, ephemeralFrame(markerChannel, "")); err != nil {
		return nil, err
	}
	select {
	case <-s.markerSeen:
	case <-time.After(testenv.Timeout):
		return nil, errors.New("timed out waiting for the marker")
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	list := s.list
	s.list = nil
	return list, nil
}

// collectAnnouncements starts collecting the store's announcements. The returned function
// returns the announcements made since its previous call.
func collectAnnouncements(t *testing.T, s *Store) (drain func() []backlog.Announcement) {
	t.Helper()
	sink := newCollectingSink()
	t.Cleanup(runBus(t, s.bus, sink))
	_, err := s.bus.Ensure(t.Context())
	require.NoError(t, err)
	return func() []backlog.Announcement {
		t.Helper()
		list, err := sink.drain(context.Background(), s)
		require.NoError(t, err)
		return list
	}
}

// summarize formats each announcement as its kind, channel, sequence and payload, as
// in "durable a1 x". It omits the random epoch. An announcement whose fields contradict
// each other is printed in full, with the prefix "wrong".
func summarize(announcements []backlog.Announcement) []string {
	list := make([]string, len(announcements))
	for i, a := range announcements {
		kind := map[backlog.AnnouncementKind]string{
			backlog.AnnounceFrame: "durable", backlog.AnnounceEphemeral: "ephemeral", backlog.AnnounceClosed: "closed",
		}[a.Kind]
		if a.Frame.Position.Epoch != a.StreamEpoch^a.Origin || a.Frame.Ephemeral != (a.Kind == backlog.AnnounceEphemeral) {
			kind = fmt.Sprintf("wrong %+v", a)
		}
		list[i] = strings.TrimSpace(fmt.Sprintf("%s %s%d %s", kind, a.Stream.Channel, a.Frame.Position.Sequence, a.Frame.Payload))
	}
	return list
}

// Durable frames, ephemeral frames and closes are announced in submission order, whether
// or not they share a transaction.
func TestTransaction_AnnouncementOrder(t *testing.T) {
	t.Parallel()
	steps := []func(ctx context.Context, s *Store) error{
		publishStep(ephemeralFrame("a", "x")), publishStep(ephemeralFrame("a", "x")), publishStep(frame("a", "1")), publishStep(ephemeralFrame("a", "x")),
		publishStep(ephemeralFrame("b", "x"), frame("b", "1"), ephemeralFrame("a", "x"), ephemeralFrame("a", "x"), frame("a", "2"), ephemeralFrame("b", "x")),
		publishStep(frame("a", "3")), publishStep(ephemeralFrame("a", "")), closeStep("a"), publishStep(ephemeralFrame("a", "x")), publishStep(frame("a", "1")),
		publishStep(ephemeralFrame("b", "y"), ephemeralFrame("b", "y")), closeStep("b"), publishStep(ephemeralFrame("b", "z"), frame("b", "1"), ephemeralFrame("b", "z")),
	}
	want := []string{
		"ephemeral a0 x", "ephemeral a0 x", "durable a1 1", "ephemeral a1 x",
		"ephemeral b0 x", "durable b1 1", "ephemeral a1 x", "ephemeral a1 x", "durable a2 2", "ephemeral b1 x",
		"durable a3 3", "ephemeral a3", "closed a3", "ephemeral a0 x", "durable a1 1",
		"ephemeral b1 y", "ephemeral b1 y", "closed b1", "ephemeral b0 z", "durable b1 1", "ephemeral b1 z",
	}
	t.Run("separate transactions", func(t *testing.T) {
		s := openRunning(t, fileConfig(t))
		drain := collectAnnouncements(t, s.Store)
		for _, step := range steps {
			assert.NoError(t, step(t.Context(), s.Store))
		}
		require.Equal(t, want, summarize(drain()))
	})
	t.Run("one transaction", func(t *testing.T) {
		s := openPaused(t, Config{})
		drain := collectAnnouncements(t, s.Store)
		var wg sync.WaitGroup
		for i, step := range steps {
			wg.Go(func() {
				assert.NoError(t, step(t.Context(), s.Store))
			})
			testenv.Eventually(t, "the item is queued", func() bool { return s.queuedItems() == i+1 })
		}
		s.resume()
		wg.Wait()
		require.Equal(t, 1, query[int](t, s.runningStore, "select count(distinct created) from channel_frames"))
		require.Equal(t, want, summarize(drain()))
	})
}

// publishStep returns a step that publishes one frame or an atomic batch.
func publishStep(batch ...backlog.Publication) func(ctx context.Context, s *Store) error {
	return func(ctx context.Context, s *Store) error {
		if len(batch) == 1 {
			_, err := backlog.Publish(ctx, s, batch[0])
			return err
		}
		_, err := s.PublishBatch(ctx, batch)
		return err
	}
}

func closeStep(channel string) func(ctx context.Context, s *Store) error {
	return func(ctx context.Context, s *Store) error {
		_, err := s.CloseStream(ctx, backlog.StreamName{Channel: channel}, nil)
		return err
	}
}

func (s *Store) queuedItems() int {
	s.committer.queue.Lock()
	defer s.committer.queue.Unlock()
	return s.committer.queue.Waiting.Len()
}

func TestTransaction_RolledBackBatchAnnouncesNothing(t *testing.T) {
	t.Parallel()
	s := openRunning(t, fileConfig(t))
	drain := collectAnnouncements(t, s.Store)
	keyedFrame, wrongHead := frame("a", "known"), frame("a", "late")
	keyedFrame.IdempotencyKey = "key"
	wrongHead.Expected = &backlog.Expectation{Sequence: 7}
	batch := func(last ...backlog.Publication) error {
		_, err := s.PublishBatch(t.Context(), append([]backlog.Publication{ephemeralFrame("a", "x"), ephemeralFrame("b", "x")}, last...))
		return err
	}
	require.NoError(t, batch(keyedFrame))
	require.Equal(t, []string{"ephemeral a0 x", "ephemeral b0 x", "durable a1 known"}, summarize(drain()))
	require.ErrorAs(t, batch(frame("b", "1"), wrongHead), new(*backlog.ExpectationError))
	require.ErrorIs(t, batch(keyedFrame, frame("b", "1")), backlog.ErrPartlyDuplicate)
	require.NoError(t, batch(keyedFrame))
	require.Empty(t, summarize(drain()))
}

// An ephemeral frame is announced unchanged, with the position of the stream's newest
// durable frame. This must hold even after the store is reopened. Reopening changes the
// store's origin number, so new durable frames would get a different epoch.
func TestEphemeral_Content(t *testing.T) {
	t.Parallel()
	s := openRunning(t, fileConfig(t))
	stream := backlog.StreamName{Channel: "c", Scope: "s"}
	_, err := publishText(s.Store, stream, "1")
	require.NoError(t, err)
	s = s.reopen(t)
	drain := collectAnnouncements(t, s.Store)
	largePayload := make([]byte, backlog.DefaultMaxFrameBytes)
	for i := range largePayload {
		largePayload[i] = byte(i)
	}
	before := time.Now().Truncate(time.Microsecond)
	for _, p := range []backlog.Publication{
		{Payload: largePayload, ContentType: "t", EventType: "e", Headers: map[string]string{"a": "1", "b": ""}},
		{Payload: []byte("\x00\xff\ufeff")}, {Headers: map[string]string{}}, {},
	} {
		p.Stream, p.Ephemeral = stream, true
		want := backlog.Frame{Ephemeral: true, ContentType: p.ContentType, EventType: p.EventType, Payload: slices.Clone(p.Payload)}
		if want.Payload == nil {
			want.Payload = []byte{}
		}
		if len(p.Headers) > 0 {
			want.Headers = map[string]string{"a": "1", "b": ""}
		}
		_, err := backlog.Publish(t.Context(), s, p)
		require.NoError(t, err)
		clear(p.Payload) // the store must have copied it
		clear(p.Headers)
		state := s.loadOne(t, backlog.LoadRequest{Stream: stream}).State
		want.Position = state.Head
		got := drain()
		require.Len(t, got, 1)
		created := got[0].Frame.Created
		require.WithinRange(t, created, before, time.Now())
		require.Same(t, time.UTC, created.Location())
		got[0].Frame.Created = time.Time{}
		if a := (backlog.Announcement{
			Kind: backlog.AnnounceEphemeral, Stream: stream, StreamEpoch: state.StreamEpoch, Origin: s.origin, Frame: want,
		}); !reflect.DeepEqual(got[0], a) {
			t.Errorf("announced %.300q, want %.300q", fmt.Sprintf("%+v", got[0]), fmt.Sprintf("%+v", a))
		}
		if want.Position.Sequence != 1 || want.Position.Epoch == state.StreamEpoch^s.origin {
			t.Errorf("head is %v, want sequence 1 in the epoch from before the store was reopened", want.Position)
		}
	}
}

func TestEphemeral_TimestampsAfterClockStep(t *testing.T) {
	t.Parallel()
	testClock := &fakeClock{}
	s := openRunningWithClock(t, fileConfig(t), testClock.now)
	drain := collectAnnouncements(t, s.Store)
	publishEphemeral(t, s, "a", "x")
	testClock.advance(time.Minute)
	publish(t, s, "a", "1")
	durableCreated := s.loadOne(t, allFrames(backlog.StreamName{Channel: "a"})).Frames[0].Created
	testClock.advance(-time.Hour)
	publishEphemeral(t, s, "a", "x")
	testClock.advance(2 * time.Hour)
	publishEphemeral(t, s, "a", "x")
	var got []time.Duration
	for _, a := range drain() {
		got = append(got, a.Frame.Created.Sub(durableCreated))
	}
	// The third frame was published with the clock set back, but its timestamp must not
	// precede the durable frame's.
	require.Equal(t, []time.Duration{-time.Minute, 0, 0, time.Hour}, got)
}

func TestEphemeral_OnlyFirstFrameWritesToDisk(t *testing.T) {
	t.Parallel()
	s := openRunning(t, fileConfig(t))
	publishEphemeral(t, s, "a", "first")
	publish(t, s, "b", "x")
	publishEphemeral(t, s, "b", "first")
	// Any write would grow the write-ahead log.
	before, rows := s.walBytes(t), dumpRows(t, s)
	for i := range 10 {
		publishEphemeral(t, s, "a", strings.Repeat("x", 10_000))
		publishEphemeral(t, s, "b", fmt.Sprint(i))
	}
	require.Equal(t, before, s.walBytes(t))
	require.Equal(t, rows, dumpRows(t, s))
}

// bytesPerKey returns the storage per idempotency key, including indexes.
func bytesPerKey(t testing.TB, db *sql.DB) (size float64) {
	t.Helper()
	require.NoError(t, db.QueryRowContext(t.Context(), `select total(pgsize) / (select count(*) from idempotency_keys)
		from dbstat where name like 'idempotency_keys%'`).Scan(&size))
	return size
}

func TestTransaction_IdempotencyKeysAreSmall(t *testing.T) {
	t.Parallel()
	s := openRunning(t, Config{Path: tempPath(t)})
	batch := make([]backlog.Publication, 1000)
	for i := range batch {
		batch[i] = backlog.Publication{Stream: backlog.StreamName{Channel: "c"}, IdempotencyKey: fmt.Sprintf("%0100d", i)}
	}
	_, err := s.PublishBatch(t.Context(), batch)
	require.NoError(t, err)
	require.LessOrEqual(t, bytesPerKey(t, s.reader), 150.0)
}

// A retry must still find a key that was stored before an upgrade.
func TestHashKey_Format(t *testing.T) {
	t.Parallel()
	require.Equal(t, "26fa6ad464d4bd2276af55ca86893fff", fmt.Sprintf("%x", hashKey(backlog.StreamName{Channel: "c", Scope: "é"}, "key")))
}
