package integration

import (
	"strconv"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

func TestCloseStream_ReachesLiveAndReplayingSubscribers(t *testing.T) {
	onEachStore(t, func(t *testing.T, db servicetest.Database) {
		fx := newCluster(t, db, smallTail)
		const frames = 150
		last := fx.publishN(testStream, frames, 4000)[frames-1]
		var subs []*subscription
		for _, addr := range []string{fx.replicaA.Addr, fx.replicaB.Addr} {
			subs = append(subs, fx.subscribeN(dial(t, addr), 2, live(testStream), fromOldest(testStream))...)
		}
		require.NoError(t, fx.closeStream(testStream))
		for _, sub := range subs {
			sub.requireClosed(last)
			require.Empty(t, sub.gaps())
		}
	})
}

func TestCloseStream_HeadWaitsForReopen(t *testing.T) {
	onEachStore(t, func(t *testing.T, db servicetest.Database) {
		// The frames exceed the tail, so the subscriptions read the first ones from the store.
		fx := newCluster(t, db, smallTail)
		const frames = 100
		fx.publishN(testStream, 3, 0)
		require.NoError(t, fx.closeStream(testStream))
		head := fx.getStream(testStream).GetHead()
		for _, p := range []*fanfarev1.Position{
			fx.listStreams(testStream.Channel)[0].GetHead(), fx.readFrames(testStream, nil).GetHead(),
			fx.readFrames(testStream, nil).GetNext(), fx.readFrames(testStream, head).GetNext(),
		} {
			require.Equal(t, toPosition(head), toPosition(p))
		}
		waiting := fx.resume(testStream, toPosition(head))
		require.Equal(t, toPosition(head), waiting.position, "the position to reconnect with")

		last := fx.publishN(testStream, frames, 4000)[frames-1]
		subs := []*subscription{waiting, fx.resume(testStream, toPosition(head))}
		require.Len(t, fx.readFrames(testStream, head).GetFrames(), frames)
		require.NoError(t, fx.closeStream(testStream))
		for _, sub := range append(subs, fx.resume(testStream, toPosition(head))) {
			sub.requireSequences(1, frames)
			sub.requireClosed(last)
			require.Empty(t, sub.gaps())
		}

		fx.publish(durable(testStream, "reopened twice"))
		fx.subscribe(after(testStream, toPosition(head))).requireGap(gapEpochChanged)
	})
}

func TestCloseStream_PublishReopensWithNewEpoch(t *testing.T) {
	onEachStore(t, func(t *testing.T, db servicetest.Database) {
		fx := newCluster(t, db)
		oldPositions := fx.publishN(testStream, 3, 0)
		sub := fx.subscribe(fromOldest(testStream))
		request := &fanfarev1.CloseStreamRequest{Channel: testStream.Channel, Scope: testStream.Scope, ExpectedEpoch: &oldPositions[2].Epoch}
		response, err := fx.replicaA.Client.CloseStream(fx.ctx, request)
		require.NoError(t, err)
		require.Equal(t, oldPositions[2], toPosition(response.GetLast()))
		require.False(t, response.GetAlreadyClosed())
		sub.requireClosed(oldPositions[2])
		fx.resume(testStream, oldPositions[1]).requireClosed(oldPositions[2])

		waitingSub := fx.subscribe(fromOldest(testStream))
		newPosition := fx.publish(durable(testStream, "reopened"))
		require.EqualValues(t, 1, newPosition.Sequence)
		require.NotEqual(t, oldPositions[0].Epoch, newPosition.Epoch)
		waitingSub.requirePayloads("reopened")
		for _, start := range []backlog.Position{oldPositions[1], {}} {
			staleSub := fx.subscribe(after(testStream, start))
			staleSub.requireGap(gapEpochChanged)
			staleSub.requirePayloads("reopened")
		}
		_, err = fx.replicaA.Client.CloseStream(fx.ctx, request)
		require.Error(t, err, "a late retry must not close the new epoch")
	})
}

// A frame that is published concurrently with a close must either arrive before the Closed
// notice or reopen the stream as the first frame of a new epoch.
func TestCloseStream_RacesWithPublish(t *testing.T) {
	random := testenv.NewRandom(t)
	onEachStore(t, func(t *testing.T, db servicetest.Database) {
		fx := newCluster(t, db)
		for round := range testenv.Scale(12, 100) {
			s := nthStream(round)
			first := fx.publish(durable(s, "first"))
			sub := fx.subscribe(fromOldest(s))
			closeResult := async(func() error {
				time.Sleep(random.Duration(2 * time.Millisecond))
				return fx.closeStream(s)
			})
			time.Sleep(random.Duration(2 * time.Millisecond))
			second := fx.publish(durable(s, "second"))
			require.NoError(t, <-closeResult)
			if second.Epoch == first.Epoch {
				sub.requireClosed(second)
			} else {
				sub.requireClosed(first)
				fx.subscribe(fromOldest(s)).requirePayloads("second")
			}
		}
	})
}

// awaitLockWait waits until a session in the test's database is blocked on a lock.
func (fx *fixture) awaitLockWait() {
	fx.t.Helper()
	conn := fx.dialSQL()
	testenv.Eventually(fx.t, "a blocked session", func() bool {
		return pgtest.Query[bool](fx.t, conn, `select exists (select from pg_stat_activity
			where datname = current_database() and wait_event in ('transactionid', 'tuple'))`)
	})
}

func TestCloseStream_WaitsForPublishingTransaction(t *testing.T) {
	parallel(t)
	fx := newCluster(t, postgres(t), noPeriodicResync)
	first := fx.publish(durable(testStream, "first"))
	sub := fx.subscribe(fromOldest(testStream))
	conn := fx.dialSQL()
	pgtest.Exec(t, conn, "begin; select fanfare.publish('test', 'main', 'second')")
	closeResult := async(func() error { return fx.closeStream(testStream) })
	fx.awaitLockWait()
	fx.forceReconnect(func() { fx.killListener(fx.dialSQL()) })
	require.Empty(t, closeResult, "the close must wait for the transaction")

	pgtest.Exec(t, conn, "commit")
	require.NoError(t, <-closeResult)
	sub.requireClosed(backlog.Position{Epoch: first.Epoch, Sequence: 2})
}

func TestCloseStream_UncommittedCloseBlocksPublish(t *testing.T) {
	parallel(t)
	fx := newCluster(t, postgres(t))
	conn := fx.dialSQL()
	publishDuringClose := func(commitOrRollback string) {
		pgtest.Exec(t, conn, "begin; select fanfare.close_stream('test', 'main')")
		publishResult := async(func() error { return fx.tryPublish(durable(testStream, "after "+commitOrRollback)) })
		fx.awaitLockWait()
		require.Empty(t, publishResult, "the publish must wait for the transaction")
		pgtest.Exec(t, conn, commitOrRollback)
		require.NoError(t, <-publishResult)
	}
	fx.publish(durable(testStream, "first"))
	sub := fx.subscribe(fromOldest(testStream))

	publishDuringClose("rollback")
	sub.requirePayloads("first", "after rollback")
	publishDuringClose("commit")
	sub.requireClosed(sub.position)
	fx.subscribe(fromOldest(testStream)).requirePayloads("after commit")
}

func TestSubscribe_ReopenedStreamOnLaggingReplica(t *testing.T) {
	parallel(t)
	fx := newFixture(t, postgres(t), noPeriodicResync)
	fx.startWithListenerProxy().Delay(500 * time.Millisecond)
	pollingReplica := fx.startReplica(fx.db.URL, func(c *servicetest.Config) { c.PollInterval = time.Hour })
	session := servicetest.NewSessionClient(fx.replicaB.Client)
	defer session.Close()
	for name, client := range map[string]fanfarev1.FanfareServiceClient{"Subscribe": fx.replicaB.Client, "Session": session, "polling": pollingReplica.Client} {
		// want holds the payloads expected for the i-th request in the list below.
		for i, want := range [][]string{{"0", "1", "2"}, {"0", "1", "2"}, {"2"}, {}} {
			s := backlog.StreamName{Channel: name, Scope: strconv.Itoa(i)}
			oldPosition := fx.publish(durable(s, "old"))
			fx.subscribeVia(client, live(s)) // makes the replica hold the old epoch in memory
			require.NoError(t, fx.closeStream(s))
			head := fx.publishAll(durable(s, "0"), durable(s, "1"), durable(s, "2"))[2]

			request := []*fanfarev1.SubscribeRequest{after(s, oldPosition), fromOldest(s), lastN(s, 1), live(s)}[i]
			sub := fx.subscribeVia(client, request)
			require.Equal(t, head, toPosition(sub.subscribed.GetHead()), request)
			if request.GetAfter() != nil {
				sub.requireGap(fanfarev1.GapReason_GAP_REASON_EPOCH_CHANGED)
			}
			sub.awaitCaughtUp()
			require.Equal(t, want, payloads(sub.frames), request)
		}
	}
}
