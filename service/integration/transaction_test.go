package integration

import (
	"context"
	"net"
	"slices"
	"strconv"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// PostgreSQL deduplicates identical notifications within a transaction, and sequence
// numbers are reused after a rollback to a savepoint. In both cases, the replica must deliver
// every committed frame without having to reread the stream from the store (a resync).
func TestTransaction_AnnouncesOnlyCommittedFrames(t *testing.T) {
	parallel(t)
	fx := newFixture(t, postgres(t), noPeriodicResync)
	sub := fx.subscribe(live(testStream))
	fx.publish(ephemeral(testStream, "first"))
	sub.requirePayloads("first")
	fx.publishAndExpectMarker(testStream, sub)
	statsBefore := fx.replicaB.Hub.Stats()

	pgtest.Exec(t, fx.dialSQL(), `
		begin;
		select fanfare.publish('test', 'main', 'rolled back');
		select fanfare.publish_ephemeral('test', 'main', 'rolled back');
		rollback;
		begin;
		select fanfare.publish('test', 'main', 'durable') from generate_series(1, 2);
		savepoint s;
		select fanfare.publish('test', 'main', 'rolled back') from generate_series(1, 2);
		rollback to s;
		select fanfare.publish('test', 'main', 'durable');
		release s;
		select fanfare.publish_ephemeral('test', 'main', 'ephemeral') from generate_series(1, 2);
		commit`)
	sub.requirePayloads("durable", "durable", "durable", "ephemeral", "ephemeral")
	fx.publishAndExpectMarker(testStream, sub)

	hubStats, busStats := fx.replicaB.Hub.Stats(), fx.replicaB.ListenerBus.Stats()
	require.Equal(t, statsBefore.Appended+4, hubStats.Appended, "the three durable frames and the marker must come directly from announcements")
	require.Equal(t, statsBefore.Resyncs, hubStats.Resyncs)
	require.Zero(t, busStats.Replayed+busStats.Forged+busStats.Unreadable)
}

// Sequence numbers follow commit order, so later publishes cannot overtake an open
// transaction and make subscribers skip its frame.
func TestTransaction_LateCommitIsNotSkipped(t *testing.T) {
	parallel(t)
	fx := newCluster(t, postgres(t), smallTail)
	conn := fx.dialSQL()
	for i, killListener := range []bool{false, true} {
		const initialFrames = 150
		s := nthStream(i)
		fx.publishN(s, initialFrames, 4000)
		pgtest.Exec(t, conn, "begin")
		pgtest.Exec(t, conn, "select fanfare.publish($1, $2, 'late')", s.Channel, s.Scope)
		publishErr := async(func() error { return fx.tryPublish(durable(s, "blocked")) })
		fx.awaitLockWait()
		liveSub, replaySub := fx.subscribe(live(s)), fx.subscribeVia(dial(t, fx.replicaB.Addr), fromOldest(s))
		if killListener {
			fx.killListener(fx.dialSQL())
		}

		pgtest.Exec(t, conn, "commit")
		require.NoError(t, <-publishErr)
		liveSub.requirePayloads("late", "blocked")
		replaySub.requireSequences(1, initialFrames)
		replaySub.requirePayloads("late", "blocked")
	}
}

// The announcement of a large frame holds only a pointer to the frame's row, so the row must
// be visible when the announcement arrives.
func TestTransaction_ConcurrentLargeFrames(t *testing.T) {
	parallel(t)
	fx := newFixture(t, postgres(t), noPeriodicResync)
	publishers, frames := testenv.Scale(8, 16), testenv.Scale(15, 50)
	subs := fx.subscribeN(fx.replicaB.Client, publishers, liveRequests(publishers)...)
	conns := makeSlice(publishers, func(int) *pgx.Conn { return fx.dialSQL() })
	concurrently(t, publishers, func(p int) (err error) {
		for i := 0; i < frames && err == nil; i++ {
			_, err = conns[p].Exec(fx.ctx, "select fanfare.publish($1, '', $2)", nthStream(p).Channel, paddedNumber(i, 9000))
		}
		return err
	})
	for _, sub := range subs {
		sub.requirePayloads(makeSlice(frames, strconv.Itoa)...)
	}
	require.Zero(t, fx.replicaB.Hub.Stats().Dropped)
}

// If a replica waited for a client or the network in the middle of a transaction, it would
// hold database locks for the whole wait. Slow uploads, canceled calls and database latency
// must never leave a transaction open.
func TestTransaction_NeverWaitsForClient(t *testing.T) {
	parallel(t)
	random := testenv.NewRandom(t)
	fx := newFixture(t, postgres(t), noJanitor)
	fx.startWithPoolProxy().Delay(5 * time.Millisecond)
	fx.replicaA = fx.replicaB // publish through the replica that was just started behind the proxy
	conn := fx.dialSQL()
	defer repeatInBackground(t, 5*time.Millisecond, func() error {
		var queries []string
		err := conn.QueryRow(fx.ctx, `select array_agg(query) from pg_stat_activity where datname = current_database()
			and application_name like 'fanfare%' and state like 'idle in transaction%'`).Scan(&queries)
		assert.Empty(t, queries, "no session may be idle in a transaction")
		return err
	})()

	for range 5 {
		uploader := dial(t, fx.replicaA.Addr, wrapSocket(func(conn net.Conn) net.Conn { return throttledConn{conn, fx.ctx.Done()} }))
		go func() {
			_, _ = uploader.Publish(fx.ctx, &fanfarev1.PublishRequest{Frame: durable(testStream, paddedNumber(0, 1_000_000))})
		}()
		defer repeatInBackground(t, 20*time.Millisecond, func() error {
			ctx, cancel := context.WithTimeout(fx.ctx, random.Duration(15*time.Millisecond))
			defer cancel()
			if _, err := fx.replicaA.Client.Publish(ctx, &fanfarev1.PublishRequest{Frame: durable(otherStream, "x")}); !servicetest.IsNilOrTransient(err) {
				return err
			}
			return nil
		})()
	}
	concurrently(t, testenv.Scale(8, 64), func(int) (err error) {
		for i := 0; i < 15 && err == nil; i++ {
			err = fx.tryPublish(durable(testStream, "x"))
		}
		return err
	})
}

// throttledConn writes 1 kB per second, and fails once done is closed.
type throttledConn struct {
	net.Conn
	done <-chan struct{}
}

func (c throttledConn) Write(p []byte) (written int, err error) {
	for chunk := range slices.Chunk(p, 100) {
		n, err := c.Conn.Write(chunk)
		if written += n; err != nil {
			return written, err
		}
		select {
		case <-time.After(100 * time.Millisecond):
		case <-c.done:
			return written, net.ErrClosed
		}
	}
	return written, nil
}
