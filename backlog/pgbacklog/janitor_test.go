package pgbacklog

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// publishTo publishes n frames to each of the scopes of a channel.
func (s *testStore) publishTo(t *testing.T, channel string, scopes, n int) {
	t.Helper()
	var batch []backlog.Publication
	flush := func() {
		t.Helper()
		if len(batch) == 0 {
			return
		}
		_, err := s.PublishBatch(t.Context(), batch)
		require.NoError(t, err)
		batch = batch[:0]
	}
	for i := range scopes {
		for range n {
			batch = append(batch, backlog.Publication{Stream: backlog.StreamName{Channel: channel, Scope: fmt.Sprint(i)}, Payload: []byte("x")})
			if len(batch) == backlog.MaxBatchFrames {
				flush()
			}
		}
	}
	flush()
}

func (s *testStore) countRows(t *testing.T, table string) int {
	t.Helper()
	return query[int](t, s.url, "select count(*) from fanfare."+table)
}

// Every kind of cleanup needs more than one transaction here.
func TestJanitor_SweepsInBatches(t *testing.T) {
	t.Parallel()
	s := openStore(t)
	const streams = sweepPageSize + 500
	s.publishTo(t, "many", streams, 2)
	s.publishTo(t, "long", 1, 5000) // more rows than one trim deletes
	execute(t, s.url, `insert into fanfare.idempotency_keys select 'c', '', n::text, '', 1, n, now() - interval '2 days' from generate_series(1, $1::int) n`, 2*sweepKeysBatch+5)
	execute(t, s.url, `insert into fanfare.idempotency_keys values ('c', '', 'fresh', '', 1, 1, now())`)

	// Reopening retires an epoch.
	for _, name := range []backlog.StreamName{{Channel: "long", Scope: "0"}, {Channel: "many", Scope: "7"}} {
		_, err := s.CloseStream(t.Context(), name, nil)
		require.NoError(t, err)
		_, err = backlog.Publish(t.Context(), s, backlog.Publication{Stream: name})
		require.NoError(t, err)
	}
	execute(t, s.url, `insert into fanfare.retired_streams select n, 'r', n::text, 1, 1, 1, 0, 1, now(), now() from generate_series(1, 3 * $1) n`, sweepRetiredBatch)

	// During the grace period only keys are deleted.
	frames := s.countRows(t, "channel_frames")
	require.NoError(t, s.janitor.sweep(t.Context()))
	require.Equal(t, 1, s.countRows(t, "idempotency_keys"))
	require.Equal(t, frames, s.countRows(t, "channel_frames"))

	execute(t, s.url, `select fanfare.set_policy('', true, 1)`)
	s.sweep(t)
	require.Zero(t, s.countRows(t, "retired_streams"))
	require.Equal(t, streams+1, s.countRows(t, "channel_frames"))
	require.Zero(t, query[int](t, s.url, "select count(*) from fanfare.streams where floor <> head - 1"))

	execute(t, s.url, `select fanfare.set_policy('', true, 0, null, '1 hour'); update fanfare.streams set updated = now() - interval '2 hours'`)
	s.sweep(t)
	s.sweep(t)
	n := s.countRows(t, "streams") + s.countRows(t, "channel_frames")
	require.Zero(t, n)
}

func TestJanitor_SkipsLockedStreams(t *testing.T) {
	t.Parallel()
	s := openStore(t)
	s.publishTo(t, "locked", 3, 10)
	execute(t, s.url, `select fanfare.set_policy('', true, 0, null, '1 microsecond')`)
	holder := pgtest.Dial(t, s.url)
	pgtest.Exec(t, holder, "begin")
	pgtest.Exec(t, holder, "select fanfare.publish('locked', '1', '')")
	s.sweep(t)
	s.sweep(t)
	require.Equal(t, "1 0", query[string](t, s.url, "select string_agg(scope || ' ' || floor, ',') from fanfare.streams"))
	pgtest.Exec(t, holder, "commit")
	s.sweep(t)
	s.sweep(t)
	require.Zero(t, s.countRows(t, "streams"))
}

func TestJanitor_OnePerSchema(t *testing.T) {
	t.Parallel()
	s := openStore(t)
	execute(t, s.url, `insert into fanfare.idempotency_keys values ('c', '', 'old', '', 1, 1, now() - interval '2 days')`)
	other := pgtest.Dial(t, s.url)
	pgtest.Exec(t, other, "begin")
	require.True(t, pgtest.Query[bool](t, other, janitorLockSQL, DefaultSchema))
	require.NoError(t, s.janitor.sweep(t.Context()))
	require.Equal(t, 1, s.countRows(t, "idempotency_keys"))
	// The lock is per schema.
	migrate(t, s.url, "second")
	execute(t, s.url, `insert into second.idempotency_keys values ('c', '', 'old', '', 1, 1, now() - interval '2 days')`)
	assert.NoError(t, openStoreOn(t, Config{URL: s.url, Schema: "second"}).janitor.sweep(t.Context()))
	require.Zero(t, query[int](t, s.url, "select count(*) from second.idempotency_keys"))
	pgtest.Exec(t, other, "rollback")
	assert.NoError(t, s.janitor.sweep(t.Context()))
	require.Zero(t, s.countRows(t, "idempotency_keys"))
}

func TestJanitor_RunsPeriodically(t *testing.T) {
	t.Parallel()
	s := openStore(t)
	execute(t, s.url, `insert into fanfare.idempotency_keys values ('c', '', 'old', '', 1, 1, now() - interval '2 days')`)
	j := newJanitor(s.publishPool, s.sql, DefaultSchema, 10*time.Millisecond, discardLogger)
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	done := make(chan error, 1)
	go func() { done <- j.run(ctx) }()
	testenv.Eventually(t, "the key to be removed", func() bool { return s.countRows(t, "idempotency_keys") == 0 })
	cancel()
	require.NoError(t, <-done)
}

func TestTrim_GraceLimits(t *testing.T) {
	t.Parallel()
	for _, tt := range []struct {
		setting string
		floor   int
	}{
		{"grace_rows = 20", 100 - 10 - 20},
		{"grace_bytes = 1500", 100 - 10 - 15},
		{"grace_rows = 20, grace_bytes = 100000", 100 - 10 - 20},
	} {
		s := openStore(t)
		execute(t, s.url, "select fanfare.set_policy('', true, 10); update fanfare.settings set "+tt.setting)
		for range 100 {
			_, err := backlog.Publish(t.Context(), s, backlog.Publication{Stream: failoverStream, Payload: make([]byte, 100)})
			require.NoError(t, err)
		}
		execute(t, s.url, "select fanfare._trim('failover', '')")
		require.Equal(t, tt.floor, query[int](t, s.url, "select floor from fanfare.streams"), tt.setting)
	}
}

// A stream that is used between the scan and the delete must survive.
func TestJanitor_RechecksBeforeRemoving(t *testing.T) {
	t.Parallel()
	s := openStore(t)
	require.Equal(t, backlog.LastUsedUpdateInterval, query[time.Duration](t, s.url, `select fanfare._last_used_update_interval()`))
	execute(t, s.url, `select fanfare.set_policy('', true, null, null, '1 hour')`)
	used, idle := ephemeral(publication("used", "x")), ephemeral(publication("idle", "x"))
	for _, p := range []backlog.Publication{used, idle} {
		mustPublish(t, s.Store, p)
		s.backdate(t, p.Stream, time.Hour+backlog.LastUsedUpdateInterval)
	}
	tx, err := s.publishPool.Begin(t.Context())
	require.NoError(t, err)
	page, err := s.janitor.findCandidates(t.Context(), tx, backlog.StreamName{})
	require.NoError(t, tx.Rollback(t.Context()))
	require.NoError(t, err)
	require.Len(t, page.remove, 2)
	mustPublish(t, s.Store, used)
	require.NoError(t, s.janitor.cleanPage(t.Context(), page))
	require.Equal(t, "used", query[string](t, s.url, `select string_agg(scope, ',') from fanfare.streams`))
}

func TestJanitor_DisablesJIT(t *testing.T) {
	t.Parallel()
	s := startStore(t, newSchema(t)+"&jit=on")
	var jit string
	require.NoError(t, s.janitor.repeatInTx(t.Context(), func(tx pgx.Tx) (bool, error) {
		return false, tx.QueryRow(t.Context(), "show jit").Scan(&jit)
	}))
	require.Equal(t, "off", jit)
}
