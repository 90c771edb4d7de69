package integration

import (
	"database/sql"
	"path/filepath"
	"strconv"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

func TestResume_FromEveryPositionAfterRestart(t *testing.T) {
	onEachStore(t, func(t *testing.T, db servicetest.Database) {
		fx := newFixture(t, db)
		positions := fx.publishN(testStream, 5, 0)
		fx.restart()
		for i, start := range append([]backlog.Position{{}}, positions...) {
			sub := fx.resume(testStream, start)
			sub.awaitCaughtUp()
			for _, frames := range [][]*fanfarev1.Frame{sub.frames, fx.readFrames(testStream, toProto(start)).GetFrames()} {
				require.Equal(t, positions[i:], makeSlice(len(frames), func(j int) backlog.Position { return toPosition(frames[j].GetPosition()) }))
			}
		}
	})
}

func TestResume_UnknownPositionReportsGap(t *testing.T) {
	onEachStore(t, func(t *testing.T, db servicetest.Database) {
		fx := newCluster(t, db)
		epoch := fx.publishN(testStream, 3, 0)[0].Epoch
		otherEpoch := fx.publish(durable(otherStream, "x")).Epoch
		var subs []*subscription
		for start, reason := range map[backlog.Position]fanfarev1.GapReason{
			{Epoch: epoch, Sequence: 4}:             gapAhead,
			{Epoch: 1<<63 - 1, Sequence: 1<<63 - 1}: gapAhead,
			{Epoch: otherEpoch, Sequence: 2}:        gapEpochChanged,
			{Epoch: 0, Sequence: 2}:                 gapEpochChanged,
		} {
			sub := fx.subscribe(after(testStream, start))
			require.False(t, sub.subscribed.GetResumed())
			gap := sub.requireGap(reason)
			require.Equal(t, start, toPosition(gap.GetRequested()))
			require.EqualValues(t, 1, gap.GetOldest())
			require.EqualValues(t, 3, gap.GetHead().GetSequence())
			sub.requireSequences(1, 3)
			subs = append(subs, sub)

			page := fx.readFrames(testStream, toProto(start))
			require.Equal(t, reason, page.GetGap().GetReason())
			require.Len(t, page.GetFrames(), 3)
		}
		fx.publishAndExpectMarker(testStream, subs...)

		outOfRange := backlog.Position{Epoch: epoch, Sequence: 1 << 63}
		requireCode(t, fx.subscribeError(after(testStream, outOfRange)), codes.InvalidArgument)
		_, err := fx.replicaB.Client.ReadFrames(fx.ctx, &fanfarev1.ReadFramesRequest{Channel: testStream.Channel, After: toProto(outOfRange)})
		requireCode(t, err, codes.InvalidArgument)
	})
}

func TestResume_AlternatingReplicasUnderLoad(t *testing.T) {
	onEachStore(t, func(t *testing.T, db servicetest.Database) {
		fx := newCluster(t, db)
		position := fx.publish(durable(testStream, "first"))
		for range 4 {
			defer repeatInBackground(t, 0, func() error { return fx.tryPublish(durable(testStream, "x")) })()
		}
		for round := range testenv.Scale(40, 400) {
			sub := fx.subscribeVia(fx.client(round), after(testStream, position))
			require.True(t, sub.subscribed.GetResumed())
			require.Equal(t, position, sub.position)
			sub.awaitCaughtUp()
			require.NoError(t, sub.skipTo(sub.position.Sequence+2))
			position = sub.position
			sub.cancel()
		}
	})
}

// Frames of one transaction share a timestamp, so paging must not depend on time.
func TestResume_WithinOneTransaction(t *testing.T) {
	onEachStore(t, func(t *testing.T, db servicetest.Database) {
		fx := newFixture(t, db, smallTail)
		const frames = 200
		positions := fx.publishN(testStream, frames, 0)
		for i := 7; i < frames; i += 45 {
			require.NoError(t, fx.resume(testStream, positions[i]).skipTo(frames))
		}
	})
}

// Sequence numbers above 2^53 must stay exact. They would be rounded if any layer
// converted them to float64.
func TestResume_LargeSequenceNumbers(t *testing.T) {
	onEachStore(t, func(t *testing.T, db servicetest.Database) {
		fx := newCluster(t, db)
		for i, last := range []uint64{1<<53 + 3, 1<<63 - 1} {
			s := nthStream(i)
			fx.publish(durable(s, "first"))
			db.SetHead(t, s, last-5)
			for j, position := range fx.publishN(s, 5, 0) {
				// The five frames are numbered last-4 to last. Resuming after frame j must deliver the
				// remaining frames.
				fx.resume(s, position).requireSequences(last-3+uint64(j), last)
			}
		}
		requireCode(t, fx.tryPublish(durable(nthStream(1), "overflow")), codes.FailedPrecondition)
	})
}

func TestResume_AfterClockStep(t *testing.T) {
	parallel(t)
	// Each case moves the database clock by step and then limits retention to 30 minutes.
	// wantOldest is the oldest sequence number that must remain. Moving the clock forward
	// expires the first five frames.
	for step, wantOldest := range map[time.Duration]uint64{-time.Hour: 1, time.Hour: 6} {
		t.Run(step.String(), func(t *testing.T) {
			onEachStore(t, func(t *testing.T, db servicetest.Database) {
				fx := newFixture(t, db)
				keyedFrame := durable(testStream, "keyed")
				keyedFrame.IdempotencyKey = "key"
				positions := append(fx.publishN(testStream, 4, 0), fx.publish(keyedFrame))
				require.NoError(t, fx.replicaA.Stop())
				db.StepClock(t, step)
				fx.restart()

				for _, position := range append(positions, fx.publishN(testStream, 5, 0)...) {
					require.NoError(t, fx.resume(testStream, position).skipTo(10))
				}
				require.Equal(t, positions[4], fx.publish(keyedFrame))
				fx.setPolicyAndAwaitOldest(&fanfarev1.Policy{Channel: testStream.Channel, RetentionAge: durationpb.New(30 * time.Minute)}, wantOldest)
				fx.subscribe(fromOldest(testStream)).requireSequences(wantOldest, 10)
			})
		})
	}
}

// The sequencer records late commits on whole seconds, so a step can move one row to another's key.
func TestStepClock_OverlappingLateCommits(t *testing.T) {
	parallel(t)
	fx := newFixture(t, postgres(t), noJanitor)
	conn := fx.dialSQL()
	pgtest.Exec(t, conn, "insert into fanfare.late_commits select 'test', '', to_timestamp(i + 1), to_timestamp(i) from generate_series(1, 3) i")
	fx.db.StepClock(t, -time.Second)

	var started []int
	err := conn.QueryRow(t.Context(), "select array_agg(extract(epoch from started)::int order by started) from fanfare.late_commits").Scan(&started)
	require.NoError(t, err)
	require.Equal(t, []int{2, 3, 4}, started)
}

func TestResume_OnRestoredSQLiteBackup(t *testing.T) {
	parallel(t)
	fx := newFixture(t, sqlite(t))
	beforeBackup := fx.publishN(testStream, 20, 0)[9]
	conn, err := sql.Open("sqlite", fx.db.File())
	require.NoError(t, err)
	defer conn.Close()
	backup := filepath.Join(t.TempDir(), "backup.db")
	stop := repeatInBackground(t, 0, func() error { return fx.tryPublish(durable(testStream, "x")) })
	_, err = conn.ExecContext(fx.ctx, "vacuum into $1", backup)
	stop()
	require.NoError(t, err)
	afterBackup := fx.publish(durable(testStream, "lost"))

	fx.db.URL = "sqlite:" + backup
	fx.restart()
	fx.resume(testStream, beforeBackup).requirePayloads(makeSlice(20, strconv.Itoa)[10:]...)
	fx.subscribe(after(testStream, afterBackup)).requireGap(gapAhead)
	// The frame at afterBackup is not in the backup. Its position must stay invalid even
	// after a new frame reuses the sequence number.
	fx.publishN(testStream, int(afterBackup.Sequence), 0)
	fx.subscribe(after(testStream, afterBackup)).requireGap(gapEpochChanged)
}

func TestResume_AcrossMissingRows(t *testing.T) {
	onEachStore(t, func(t *testing.T, db servicetest.Database) {
		fx := newFixture(t, db)
		positions := fx.publishN(testStream, 5, 0)
		db.DeleteRows(t, testStream, 2, 3)

		sub := fx.subscribe(fromOldest(testStream))
		sub.requireSequences(1, 1)
		require.Equal(t, positions[2], toPosition(sub.requireGap(fanfarev1.GapReason_GAP_REASON_TRIMMED).GetResumeAfter()))
		sub.requireSequences(4, 5)
		require.Len(t, sub.gaps(), 1)
		resumed := fx.resume(testStream, positions[2])
		resumed.requireSequences(4, 5)
		require.Empty(t, resumed.gaps())

		page := fx.readFrames(testStream, nil)
		require.Len(t, page.GetFrames(), 1)
		page = fx.readFrames(testStream, page.GetNext())
		require.Equal(t, positions[2], toPosition(page.GetGap().GetResumeAfter()))
		require.Len(t, page.GetFrames(), 2)
	})
}

func TestSubscribe_RowDeletedBeforeCommit(t *testing.T) {
	parallel(t)
	var logs testenv.Logs
	fx := newFixture(t, postgres(t), func(c *servicetest.Config) { c.Logger = logs.Logger() })
	fx.publish(durable(testStream, "before"))
	sub, conn := fx.subscribe(live(testStream)), fx.dialSQL()
	pgtest.Exec(t, conn, "begin")
	pgtest.Exec(t, conn, "select fanfare.publish($1, $2, repeat('x', 9000))", testStream.Channel, testStream.Scope)
	id := pgtest.Query[string](t, conn, "delete from fanfare.channel_frames where sequence = 2 returning id::text")
	pgtest.Exec(t, conn, "commit")

	sub.requireGap(fanfarev1.GapReason_GAP_REASON_TRIMMED)
	fx.publishAndExpectMarker(testStream, sub)
	require.Len(t, sub.gaps(), 1)
	require.Len(t, logs.Lines("channel dropped "+id), 1)
}
