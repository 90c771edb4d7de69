package integration

import (
	"encoding/base64"
	"fmt"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/codes"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// disableAnnouncements makes the database store frames without sending NOTIFY.
func (fx *fixture) disableAnnouncements() (restore func()) {
	conn := fx.dialSQL()
	pgtest.Exec(fx.t, conn, `alter function fanfare._send_envelope rename to _send_envelope_muted;
		create function fanfare._send_envelope(fanfare.announcement_config, bigint, text) returns void language plpgsql as 'begin end'`)
	return func() {
		pgtest.Exec(fx.t, conn, `drop function fanfare._send_envelope; alter function fanfare._send_envelope_muted rename to _send_envelope`)
	}
}

func TestAnnouncement_LossRepairedByNextAnnouncement(t *testing.T) {
	parallel(t)
	fx := newFixture(t, postgres(t), noPeriodicResync)
	sub := fx.subscribe(live(testStream))
	fx.publishAndExpectMarker(testStream, sub)
	notificationsBefore := fx.replicaB.ListenerBus.Stats().Envelopes
	restore := fx.disableAnnouncements()
	fx.publish(durable(testStream, "unannounced"))
	restore()
	fx.publish(durable(testStream, "announced"))
	sub.requirePayloads("unannounced", "announced")
	require.Equal(t, notificationsBefore+1, fx.replicaB.ListenerBus.Stats().Envelopes)
	fx.publishAndExpectMarker(testStream, sub)
}

// In a resync, the replica rereads the state of its streams from the database.
func TestAnnouncement_LossRepairedByPeriodicResync(t *testing.T) {
	parallel(t)
	fx := newFixture(t, postgres(t), func(c *servicetest.Config) { c.Hub.ResyncInterval = 100 * time.Millisecond })
	sub := fx.subscribe(live(testStream))
	fx.publishAndExpectMarker(testStream, sub)
	fx.disableAnnouncements()
	last := fx.publish(durable(testStream, "unannounced"))
	sub.requirePayloads("unannounced")
	require.NoError(t, fx.closeStream(testStream))
	sub.requireClosed(last)
}

// Any role that learns the notify channel's name can LISTEN and NOTIFY on it,
// so the replica must ignore forged notifications. The test captures a genuine
// notification and sends copies of it, most of them altered.
func TestAnnouncement_ForgeriesAreIgnored(t *testing.T) {
	parallel(t)
	fx := newFixture(t, postgres(t))
	attacker := fx.dialSQL()
	channel := pgtest.Listen(t, attacker, "")
	sub := fx.subscribe(fromOldest(testStream))
	fx.publishAndExpectMarker(testStream, sub)
	genuine, err := attacker.WaitForNotification(fx.ctx)
	require.NoError(t, err)
	var epoch, origin int64
	require.NoError(t, attacker.QueryRow(fx.ctx, "select epoch, fanfare._current_origin() from fanfare.streams").Scan(&epoch, &origin))

	// A NOTIFY payload, called an envelope, is a header line followed by one line per
	// entry. The header starts with the format version, "F1". The entry kinds used here
	// are "D" (a durable frame), "P" (a pointer to a stored frame) and "C" (stream closed).
	firstLine, _, _ := strings.Cut(genuine.Payload, "\n")
	fields := strings.Split(firstLine, "\t")
	fields[4], fields[5] = fmt.Sprint(attacker.PgConn().PID()), "9000000000000000000" // the sender's process ID and transaction ID
	header := strings.Join(fields, "\t")
	entry := func(kind string, epoch, sequence int64, rest any) string {
		return fmt.Sprintf("\n%s\t%s\t%s\t%d\t%d\t%v", kind, testStream.Channel, testStream.Scope, epoch, sequence, rest)
	}
	frame := func(epoch, sequence int64) string {
		return entry("D", epoch, sequence, "1700000000000000\t\t\t\t"+base64.StdEncoding.EncodeToString([]byte("forged")))
	}
	for name, payload := range map[string]string{
		"replay":           genuine.Payload,
		"appended entry":   genuine.Payload + frame(epoch, 2),
		"next frame":       header + frame(epoch, 2),
		"future frame":     header + frame(epoch, 1_000_000),
		"other epoch":      header + frame(epoch+1, 2),
		"negative numbers": header + frame(-1, -5),
		"missing row":      header + entry("P", epoch, 2, "00000000-0000-0000-0000-000000000000"),
		"close":            header + entry("C", epoch, 1, origin),
		"no signature":     strings.Replace(header, fields[2], "", 1) + frame(epoch, 2),
		"newer version":    "F2" + strings.TrimPrefix(genuine.Payload, "F1"),
		"garbage":          "\x01\x02 not an envelope",
		"empty":            "",
		"long garbage":     strings.Repeat("F1\t", 2600),
	} {
		_, err := attacker.Exec(fx.ctx, "select pg_notify($1, $2)", channel, payload)
		require.NoError(t, err, name)
	}
	fx.publishAndExpectMarker(testStream, sub)
	require.Len(t, sub.notices, 1, "CaughtUp must be the only notice")
	// A resync can deliver the marker before the bus has read the remaining notifications.
	testenv.Eventually(t, "a rejected forgery", func() bool { return fx.replicaB.ListenerBus.Stats().Forged > 0 })
}

func usePollMode(c *servicetest.Config) { c.PollInterval = 50 * time.Millisecond }

func TestPollMode_SurvivesDatabaseRestarts(t *testing.T) {
	parallel(t)
	fx := newCluster(t, servicetest.NewPostgreSQL(t), usePollMode)
	rec := fx.startRecording()
	const streams = 3
	for i := range 4 * streams {
		rec.follow(nthStream(i%streams), servicetest.FollowerConfig{Client: fx.randomClient})
	}
	var sent atomic.Int64
	stop := repeatInBackground(t, 5*time.Millisecond, func() error {
		i := int(sent.Add(1))
		frame := durable(nthStream(i%streams), strconv.Itoa(i))
		frame.IdempotencyKey = strconv.Itoa(i)
		_, err := rec.publisher(i%2).PublishWithRetry(fx.ctx, frame)
		return err
	})
	defer stop()
	// These are pg_ctl shutdown modes. "immediate" simulates a crash.
	for _, mode := range []string{"fast", "immediate"} {
		target := sent.Load() + 20
		testenv.Eventually(t, "more frames", func() bool { return sent.Load() >= target })
		fx.db.Server.Restart(mode)
	}
	stop()
	rec.finish()
	require.Zero(t, pgtest.Query[int](t, fx.dialSQL(), "select count(*) from pg_stat_activity where application_name like 'fanfare-listen%'"))
}

func TestPollMode_EphemeralFramesAndClose(t *testing.T) {
	parallel(t)
	fx := newFixture(t, postgres(t), usePollMode)
	requireStatus(t, fx.tryPublish(ephemeral(testStream, "x")), codes.FailedPrecondition, "EPHEMERAL_UNAVAILABLE")

	// Applications can still publish ephemeral frames through SQL. A polling replica cannot
	// deliver these frames, so each subscriber gets one Gap notice instead.
	subs := []*subscription{fx.subscribe(live(testStream))}
	pgtest.Exec(t, fx.dialSQL(), "select fanfare.publish_ephemeral('test', 'main', 'x')")
	subs = append(subs, fx.subscribe(live(testStream)))
	for _, sub := range subs {
		sub.requireGap(gapEphemeral)
	}
	fx.publishAndExpectMarker(testStream, subs...)
	require.NoError(t, fx.closeStream(testStream))
	for _, sub := range subs {
		sub.requireClosed(sub.position)
		require.Len(t, sub.gaps(), 1)
	}
}
