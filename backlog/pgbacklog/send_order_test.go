package pgbacklog

import (
	"context"
	"fmt"
	"strconv"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// No sequencer runs. The sizes cover a group commit's own flush, a lane's, and a bulk.
func TestSendOrder_PublishFollowsCommittedSends(t *testing.T) {
	t.Parallel()
	inSQL := func(call string) func(*outboxFixture, string) {
		return func(fx *outboxFixture, scope string) { pgtest.Exec(fx.t, fx.conn, "select fanfare."+call, scope) }
	}
	for name, publish := range map[string]func(fx *outboxFixture, scope string){
		"Publish": func(fx *outboxFixture, scope string) { mustPublish(fx.t, fx.Store, publication(scope, "last")) },
		"group commit": func(fx *outboxFixture, scope string) {
			var pending []*pendingPublish
			for _, p := range []backlog.Publication{publication("x", ""), publication("y", ""), publication(scope, "last")} {
				pending = append(pending, submit(fx.t.Context(), fx.Store, p))
			}
			for _, p := range pending {
				p.requireSuccess(fx.t)
			}
		},
		"PublishBatch": func(fx *outboxFixture, scope string) {
			require.NoError(fx.t, publishBatch(fx.t.Context(), fx.Store, "last", "x", scope))
		},
		"publish":       inSQL("publish('c', $1, 'last')"),
		"publish_batch": inSQL("publish_batch('{c,c}', array['x', $1], '{x,last}')"),
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			fx := newOutboxFixture(t, newMigratedDatabase(t))
			fx.send(fx.conn, "unrelated", "stays")
			for _, n := range []int{1, 100, 700} {
				scope := strconv.Itoa(n)
				fx.send(fx.conn, scope, numberedPayloads(n)...)
				publish(fx, scope)
				require.Equal(t, append(numberedPayloads(n), "last"), storedPayloads(t, fx.conn, scope))
			}
			require.EqualValues(t, 1, fx.stats().Pending)
			require.Zero(t, fx.StreamLockTimeouts())
		})
	}
}

func TestSendOrder_PublishFollowsOwnSends(t *testing.T) {
	t.Parallel()
	fx := newOutboxFixture(t, newMigratedDatabase(t))
	for _, isolation := range []string{"read committed", "repeatable read", "serializable"} {
		conn := fx.begin(isolation)
		fx.send(conn, isolation, "1")
		pgtest.Exec(t, conn, "select fanfare.publish('c', $1, '2')", isolation)
		fx.send(conn, isolation, "3")
		pgtest.Exec(t, conn, "select fanfare.publish_batch('{c}', array[$1], '{4}')", isolation)
		pgtest.Exec(t, conn, "commit")
		require.Equal(t, []string{"1", "2", "3", "4"}, storedPayloads(t, fx.conn, isolation))
	}
}

// A predicate lock on the outbox would conflict with every other SERIALIZABLE sender.
func TestSendOrder_SerializablePublishDoesNotReadOutbox(t *testing.T) {
	t.Parallel()
	fx := newOutboxFixture(t, newMigratedDatabase(t))
	conn := fx.begin("serializable")
	pgtest.Exec(t, conn, `select fanfare.send('table', '', ''), fanfare.publish('c', '', ''), fanfare.publish_batch('{c}', '{a}', '{x}')`)
	require.Zero(t, pgtest.Query[int](t, conn, `select count(*) from pg_locks
		where mode = 'SIReadLock' and pid = pg_backend_pid() and relation::regclass::text like '%outbox%'`))
}

// The trigger adds a send for each one that is published, as senders would who outpace the sequencer.
func TestSendOrder_LaterSendsDoNotDelayPublish(t *testing.T) {
	t.Parallel()
	fx := newOutboxFixture(t, newMigratedDatabase(t))
	fx.execute(t, `create function public.refill() returns trigger language plpgsql as
		'begin perform fanfare.send(old.channel, old.scope, ''later''); return null; end';
		create trigger refill after delete on fanfare.outbox for each row execute function public.refill()`)
	for scope, write := range map[string]func(context.Context, string) error{
		"publish": func(ctx context.Context, scope string) error {
			_, err := backlog.Publish(ctx, fx.Store, publication(scope, "last"))
			return err
		},
		"batch": func(ctx context.Context, scope string) error { return publishBatch(ctx, fx.Store, "last", scope) },
	} {
		fx.send(fx.conn, scope, numberedPayloads(600)...)
		ctx, cancel := context.WithTimeout(t.Context(), testenv.Timeout)
		require.NoError(t, write(ctx, scope))
		cancel()
		require.Equal(t, append(numberedPayloads(600), "last"), storedPayloads(t, fx.conn, scope))
	}
}

// Subscribers cannot follow a bulk that appears in one transaction.
func TestSendOrder_SealPublishesBulkInRounds(t *testing.T) {
	t.Parallel()
	fx := newOutboxFixture(t, newMigratedDatabase(t))
	fx.execute(t, `create table public.published (xid xid8);
		create function public.record() returns trigger language plpgsql security definer as
		'begin insert into public.published values (pg_current_xact_id()); return null; end';
		create trigger record after insert on fanfare.channel_frames for each row execute function public.record()`)
	fx.send(fx.conn, "a", numberedPayloads(5000)...)
	outcome, err := fx.SealStream(t.Context(), publication("a", "").Stream)
	require.NoError(t, err)
	require.EqualValues(t, 5000, outcome.Last.Sequence)
	require.Equal(t, 5000, pgtest.Query[int](t, fx.conn, "select count(*) from public.published"))
	largestRound := pgtest.Query[int](t, fx.conn, "select count(*) from public.published group by xid order by 1 desc limit 1")
	require.LessOrEqual(t, largestRound, pgtest.Query[int](t, fx.conn, "select 8 * fanfare._outbox_batch_rows()"), "one call of _flush_stream")
}

func TestSendOrder_BesideRunningSequencer(t *testing.T) {
	t.Parallel()
	fx := newOutboxFixture(t, newMigratedDatabase(t))
	ctx, stop := context.WithCancel(t.Context())
	sequencer := runConcurrently(1, func(int) error { return fx.RunSequencer(ctx, SequencerConfig{PollInterval: busyPollInterval}) })
	defer func() { stop(); require.NoError(t, <-sequencer) }()
	var want []string
	for i := range 60 {
		sent := numberedPayloads([]int{1, 3, 70, 1, 1, 1}[i%6])
		fx.send(fx.conn, "a", sent...)
		last := fmt.Sprint("published ", i)
		if i%4 == 0 {
			pgtest.Exec(t, fx.conn, "select fanfare.publish('c', 'a', $1)", last)
		} else {
			mustPublish(t, fx.Store, publication("a", last))
		}
		want = append(append(want, sent...), last)
	}
	require.Equal(t, want, storedPayloads(t, fx.conn, "a"))
}
