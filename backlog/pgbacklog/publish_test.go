package pgbacklog

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// Two stores and two SQL clients publish to the same stream. The sequence numbers must be
// contiguous, each publisher's frames must stay in order, and every reported position must
// be correct.
func TestPublish_ConcurrentOnOneStream(t *testing.T) {
	t.Parallel()
	const publishers, frames = 16, 20
	url := newMigratedDatabase(t)
	stores := []*Store{startStore(t, url), startStore(t, url)}
	admin := pgtest.Dial(t, url)
	var positions sync.Map // payload → backlog.Position
	err := publishConcurrently(t.Context(), publishers, frames, func(ctx context.Context, caller, i int) error {
		payload := fmt.Sprintf("%d %d", caller, i)
		outcome, err := backlog.Publish(ctx, stores[caller%2], publication("s", payload))
		positions.Store(payload, outcome.Position)
		return err
	})
	require.NoError(t, err)
	sqlPublishers := []*sqlPublisher{newSQLPublisher(t, url), newSQLPublisher(t, url)}
	err = publishConcurrently(t.Context(), publishers, 20, func(ctx context.Context, caller, i int) error {
		payload := fmt.Sprintf("%d %d", caller, frames+i)
		if caller < len(sqlPublishers) {
			return sqlPublishers[caller].publish(ctx, time.Duration(i%5)*time.Millisecond, publication("s", payload))
		}
		outcome, err := backlog.Publish(ctx, stores[caller%2], publication("s", payload))
		positions.Store(payload, outcome.Position)
		return err
	})
	require.NoError(t, err)
	payloads := storedPayloads(t, admin, "s")
	want := publishers * (frames + 20)
	require.Len(t, payloads, want)
	nextByCaller := make(map[string]int)
	for i, payload := range payloads {
		caller, number, _ := strings.Cut(payload, " ")
		n, _ := strconv.Atoi(number)
		require.Equal(t, nextByCaller[caller], n)
		nextByCaller[caller]++
		p, ok := positions.Load(payload)
		if ok {
			require.Equal(t, uint64(i+1), p.(backlog.Position).Sequence, payload)
		}
	}
}

func TestPublish_PipelinedOrder(t *testing.T) {
	t.Parallel()
	url := newMigratedDatabase(t)
	s := startStore(t, url)
	var publishes []*pendingPublish
	for i := range 3000 {
		publishes = append(publishes, submit(t.Context(), s, publication("s", strconv.Itoa(i))))
	}
	for i, p := range publishes {
		require.Equal(t, uint64(i+1), p.requireSuccess(t).Position.Sequence, "i=%v", i)
	}
}

func TestPublish_ConcurrentStreamCreation(t *testing.T) {
	t.Parallel()
	url := newMigratedDatabase(t)
	stores := []*Store{startStore(t, url), startStore(t, url)}
	var sqlPublishers []*sqlPublisher
	for range 4 {
		sqlPublishers = append(sqlPublishers, newSQLPublisher(t, url))
	}
	err := publishConcurrently(t.Context(), 16, 20, func(ctx context.Context, caller, i int) error {
		scope := fmt.Sprint("new ", i)
		if caller < len(sqlPublishers) {
			return sqlPublishers[caller].publish(ctx, 0, publication(scope, "x"))
		}
		_, err := backlog.Publish(ctx, stores[caller%2], publication(scope, "x"))
		return err
	})
	require.NoError(t, err)
	admin := pgtest.Dial(t, url)
	for i := range 20 {
		require.Equal(t, 16, len(storedPayloads(t, admin, fmt.Sprint("new ", i))), "i=%v", i)
	}
}

func TestPublish_OneOfConcurrentConditionalPublishesSucceeds(t *testing.T) {
	t.Parallel()
	url := newMigratedDatabase(t)
	stores := []*Store{startStore(t, url), startStore(t, url)}
	var head backlog.Position
	for round := range uint64(20) {
		var successes atomic.Int64
		var winner atomic.Pointer[backlog.Position]
		var reportedHeads sync.Map
		err := publishConcurrently(t.Context(), 16, 1, func(ctx context.Context, caller, _ int) error {
			p := publication("s", fmt.Sprint(caller))
			p.Expected = &backlog.Expectation{Sequence: round}
			if round > 0 {
				p.Expected.Epoch = &head.Epoch
			}
			outcome, err := backlog.Publish(ctx, stores[caller%2], p)
			var mismatch *backlog.ExpectationError
			if errors.As(err, &mismatch) {
				reportedHeads.Store(caller, mismatch.Head)
				return nil
			}
			successes.Add(1)
			winner.Store(&outcome.Position)
			return err
		})
		require.NoError(t, err)
		require.EqualValues(t, 1, successes.Load(), "round=%v", round)
		head = *winner.Load()
		reportedHeads.Range(func(caller, reportedHead any) bool {
			assert.Equal(t, head, reportedHead)
			return true
		})
	}
}

// Replicas and SQL publishers that write to overlapping streams must not deadlock.
func TestPublish_NoDeadlocks(t *testing.T) {
	t.Parallel()
	random := testenv.NewRandom(t)
	const callers, streams = 12, 20
	rounds := testenv.Scale(15, 60)
	url := newMigratedDatabase(t)
	stores := []*Store{startStore(t, url), startStore(t, url), startStore(t, url)}
	sqlPublishers := []*sqlPublisher{newSQLPublisher(t, url), newSQLPublisher(t, url)}
	var published atomic.Int64
	err := publishConcurrently(t.Context(), callers, rounds, func(ctx context.Context, caller, i int) error {
		randomScope := func() string { return fmt.Sprint("s", random.IntN(streams)) }
		store := stores[caller%3]
		if caller < len(sqlPublishers) {
			published.Add(1)
			return sqlPublishers[caller].publish(ctx, time.Millisecond, publication(randomScope(), "sql"))
		}
		if caller < 6 {
			var batch []backlog.Publication
			for range 10 {
				batch = append(batch, publication(randomScope(), "batch"))
			}
			published.Add(10)
			_, err := store.PublishBatch(ctx, batch)
			return err
		}
		var publishes []*pendingPublish
		for range 10 {
			publishes = append(publishes, submit(ctx, store, publication(randomScope(), "single")))
		}
		published.Add(10)
		for _, p := range publishes {
			if _, err := p.wait(t); err != nil {
				return err
			}
		}
		return nil
	})
	require.NoError(t, err)
	admin := pgtest.Dial(t, url)
	total := 0
	for i := range streams {
		total += len(storedPayloads(t, admin, fmt.Sprint("s", i)))
	}
	require.Equal(t, published.Load(), int64(total))
	require.Zero(t, pgtest.Query[int](t, admin, `select deadlocks::int from pg_stat_database where datname = current_database()`))
}

func TestPublish_WorksWhenDefaultIsolationIsSerializable(t *testing.T) {
	t.Parallel()
	url := newMigratedDatabase(t) + "&options=-c%20default_transaction_isolation%3Dserializable"
	stores := []*Store{startStore(t, url), startStore(t, url)}
	err := publishConcurrently(t.Context(), 8, 30, func(ctx context.Context, caller, i int) error {
		_, err := backlog.Publish(ctx, stores[caller%2], publication(fmt.Sprint("s", i%3), "x"))
		return err
	})
	require.NoError(t, err)
}

func TestPublish_ConcurrentIdempotencyKeys(t *testing.T) {
	t.Parallel()
	url := newMigratedDatabase(t)
	stores := []*Store{startStore(t, url), startStore(t, url)}
	var newFrames atomic.Int64
	err := publishConcurrently(t.Context(), 8, 30, func(ctx context.Context, caller, i int) error {
		outcome, err := backlog.Publish(ctx, stores[caller%2], withIdempotencyKey(publication("s", fmt.Sprint(i)), fmt.Sprint("key ", i)))
		if !outcome.Duplicate {
			newFrames.Add(1)
		}
		return err
	})
	require.NoError(t, err)
	require.EqualValues(t, 30, newFrames.Load())
	require.Equal(t, 30, len(storedPayloads(t, pgtest.Dial(t, url), "s")))
}

func TestPublish_RejectedFrameDoesNotFailOthers(t *testing.T) {
	t.Parallel()
	url := newMigratedDatabase(t)
	admin := pgtest.Dial(t, url)
	pgtest.Exec(t, admin, `alter table fanfare.channel_frames add check (payload <> 'poison')`)
	s := startStore(t, url)
	var publishes []*pendingPublish
	for i := range 400 {
		payload := strconv.Itoa(i)
		if i == 123 || i == 124 {
			payload = "poison"
		}
		publishes = append(publishes, submit(t.Context(), s, publication(fmt.Sprint("s", i%7), payload)))
	}
	for i, p := range publishes {
		_, err := p.wait(t)
		poison := i == 123 || i == 124
		require.Equal(t, err != nil, poison, "i=%v", i)
		require.NotErrorIs(t, err, backlog.ErrUnavailable)
		require.NotErrorIs(t, err, backlog.ErrOutcomeUnknown)
	}
}

// sqlPublisher simulates an application that publishes in its own transactions.
type sqlPublisher struct {
	exec func(ctx context.Context, sql string, args ...any) error
}

func newSQLPublisher(t *testing.T, url string) *sqlPublisher {
	conn := pgtest.Dial(t, url)
	return &sqlPublisher{func(ctx context.Context, sql string, args ...any) error {
		_, err := conn.Exec(ctx, sql, args...)
		return err
	}}
}

// PostgreSQL deduplicates equal notifications within a transaction. Frames with equal
// payloads must still be announced individually.
func TestPublishBatch_AnnouncesEqualFrames(t *testing.T) {
	t.Parallel()
	url := newMigratedDatabase(t)
	s, listener := startStore(t, url), pgtest.Dial(t, url)
	pgtest.Listen(t, listener, "")
	_, err := s.PublishBatch(t.Context(), slices.Repeat([]backlog.Publication{publication("s", "same")}, 3))
	require.NoError(t, err)
	mustPublish(t, s, publication("s", "last"))
	requireAnnounced(t, listener, "same 1", "same 2", "same 3", "last 4")
}

// After a lost response, a batch is retried only if it has idempotency keys.
func TestPublishBatch_ResponseLost(t *testing.T) {
	t.Parallel()
	s, proxy, url := startBehindProxy(t)
	admin := pgtest.Dial(t, url)
	for _, key := range []string{"", "k"} {
		scope := "s" + key
		firstPayload := "first of " + scope
		done := make(chan error, 1)
		var outcomes []backlog.Outcome
		publishAndHoldResponse(t, proxy, admin, firstPayload, func() {
			go func() {
				p, q := publication(scope, firstPayload), publication(scope, "2")
				if key != "" {
					p, q = withIdempotencyKey(p, "1"), withIdempotencyKey(q, "2")
				}
				var err error
				outcomes, err = s.PublishBatch(t.Context(), []backlog.Publication{p, q})
				done <- err
			}()
		})
		proxy.Cut()
		proxy.Restore()
		if key == "" {
			require.ErrorIs(t, <-done, backlog.ErrOutcomeUnknown)
		} else {
			require.NoError(t, <-done)
			require.EqualValues(t, 2, outcomes[1].Position.Sequence)
		}
		require.Equal(t, []string{firstPayload, "2"}, storedPayloads(t, admin, scope))
	}
}

// A frame that is published at the same time as a close must either be stored before the
// close or reopen the stream afterward.
func TestCloseStream_RacesWithPublish(t *testing.T) {
	t.Parallel()
	url := newMigratedDatabase(t)
	s, admin := startStore(t, url), pgtest.Dial(t, url)
	for round := range testenv.Scale(30, 100) {
		scope := fmt.Sprint("s", round)
		first := mustPublish(t, s, publication(scope, "1")).Position
		p := submit(t.Context(), s, publication(scope, "2"))
		closeResult, err := s.CloseStream(t.Context(), backlog.StreamName{Channel: "c", Scope: scope}, nil)
		require.NoError(t, err)
		position := p.requireSuccess(t).Position
		isClosed := pgtest.Query[bool](t, admin, `select closed from fanfare.streams where scope = $1`, scope)
		switch {
		case position.Epoch == first.Epoch && position.Sequence == 2 && closeResult.Last == position && isClosed:
		case position.Epoch != first.Epoch && position.Sequence == 1 && closeResult.Last == first && !isClosed:
		default:
			t.Errorf("inconsistent result: first frame at %v, second frame at %v, last position before the close %v, stream is closed: %v", first, position, closeResult.Last, isClosed)
		}
	}
}

// PostgreSQL rejects NOTIFY payloads of 8,000 bytes or more. As a frame grows past that
// limit, byte by byte, its announcement must switch from carrying the frame inline to
// carrying a pointer to the stored row. No publish may fail.
func TestAnnounce_PointerAtSizeLimit(t *testing.T) {
	t.Parallel()
	url := newMigratedDatabase(t)
	s, admin, listener := startStore(t, url), pgtest.Dial(t, url), pgtest.Dial(t, url)
	pgtest.Exec(t, admin, `update fanfare.settings set inline_bytes = 8000`)
	pgtest.Listen(t, listener, "")
	longName := strings.Repeat("é|", 85) // 255 bytes
	for name, frame := range map[string]backlog.Publication{
		"plain":         {Stream: backlog.StreamName{Channel: "c"}},
		"long names":    {Stream: backlog.StreamName{Channel: longName, Scope: longName}, ContentType: longName, EventType: longName},
		"large headers": {Stream: backlog.StreamName{Channel: "h"}, Headers: map[string]string{"ü": strings.Repeat("\"", 1000)}},
	} {
		var inline, pointers, maxNotifyBytes int
		for _, n := range sizesAroundLimit(frame) {
			frame.Payload = make([]byte, n)
			mustPublish(t, s, frame)
			for _, payload := range readNotifications(t, listener, 1) {
				maxNotifyBytes = max(maxNotifyBytes, len(payload))
				if pointer := strings.Contains(payload, "\nP\t"); pointer {
					pointers++
				} else if inline++; pointers > 0 {
					t.Errorf("%s: a payload of %d bytes was sent inline, although a shorter payload was sent as a pointer", name, n)
				}
			}
		}
		require.NotZero(t, inline, name)
		require.NotZero(t, pointers, name)
		require.LessOrEqual(t, maxNotifyBytes, 7999, name)
		require.GreaterOrEqual(t, maxNotifyBytes, 7500, name)
	}
}

// sizesAroundLimit returns payload sizes on both sides of the inline limit for p. A frame
// is announced inline if its names, types, JSON headers and base64 payload fit in 7,600
// bytes. The factor 3/4 accounts for base64.
func sizesAroundLimit(p backlog.Publication) (sizes []int) {
	space := 7600 - len(p.Stream.Channel) - len(p.Stream.Scope) - len(p.ContentType) - len(p.EventType)
	for k, v := range p.Headers {
		space -= len(k) + len(v) + strings.Count(v, `"`)
	}
	for n := space*3/4 - 30; n < space*3/4+20; n++ {
		sizes = append(sizes, n)
	}
	return sizes
}

// An envelope is one NOTIFY payload: a header line followed by one line per frame. Each
// frame's line is called an entry. The fifth field of an entry is the frame's sequence
// number.
func TestAnnounce_PacksEntriesIntoEnvelopes(t *testing.T) {
	t.Parallel()
	url := newMigratedDatabase(t)
	s, listener := startStore(t, url), pgtest.Dial(t, url)
	pgtest.Listen(t, listener, "")
	const frames = 900
	var batch []backlog.Publication
	for i := range frames {
		p := publication("s", strings.Repeat("x", i*37%5000))
		batch = append(batch, p)
	}
	_, err := s.PublishBatch(t.Context(), batch)
	require.NoError(t, err)
	nextSequence := 1
	notifications := readNotifications(t, listener, frames)
	for _, payload := range notifications {
		require.LessOrEqual(t, len(payload), 7999)
		for _, entry := range strings.Split(payload, "\n")[1:] {
			require.Equal(t, fmt.Sprint(nextSequence), strings.Split(entry, "\t")[4])
			nextSequence++
		}
	}
	require.Less(t, len(notifications), frames)
}

// readNotifications returns NOTIFY payloads until it has seen the given number of entries.
func readNotifications(t *testing.T, listener *pgx.Conn, entries int) (payloads []string) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), testenv.Timeout)
	defer cancel()
	for entries > 0 {
		n, err := listener.WaitForNotification(ctx)
		require.NoError(t, err)
		payloads = append(payloads, n.Payload)
		entries -= strings.Count(n.Payload, "\n")
	}
	return payloads
}
