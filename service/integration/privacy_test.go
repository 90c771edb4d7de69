package integration

import (
	"context"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/internal/work"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

var publicChannels = []string{"fanfare_fanfare", "fanfare_fanfare_send", "fanfare_fanfare_tasks"}

// dialAs connects as a predefined role, which has no grant on Fanfare's schema.
func (fx *fixture) dialAs(role string) *pgx.Conn {
	conn := fx.dialSQL()
	pgtest.Exec(fx.t, conn, "set session authorization "+role)
	return conn
}

// requireSilence checks that conn, which listens to publicChannels, has received no notification.
func (fx *fixture) requireSilence(conn *pgx.Conn) {
	fx.t.Helper()
	pgtest.Exec(fx.t, conn, "notify "+publicChannels[0]+", 'marker'")
	n, err := conn.WaitForNotification(fx.ctx)
	require.NoError(fx.t, err)
	require.Equal(fx.t, "marker", n.Payload, "on %s", n.Channel)
}

func listenToPublicChannels(t *testing.T, conn *pgx.Conn) {
	pgtest.Exec(t, conn, "listen "+strings.Join(publicChannels, "; listen "))
}

func TestPrivacy_RoleWithoutGrantsHearsNothing(t *testing.T) {
	parallel(t)
	var logs testenv.Logs
	fx := newCluster(t, postgres(t), func(c *servicetest.Config) { c.Logger, c.OutboxPollInterval = logs.Logger(), time.Hour })
	outsider, app := fx.dialAs("pg_monitor"), fx.dialSQL()
	listenToPublicChannels(t, outsider)
	activity := pgtest.Query[string](t, outsider, "select string_agg(query, ' ') from pg_stat_activity where datname = current_database()")

	// With polling turned off, each delivery shows that a notification was sent.
	sub := fx.subscribe(live(testStream))
	fx.publishAll(durable(testStream, "durable"), ephemeral(testStream, "ephemeral"))
	pgtest.Exec(t, app, "select fanfare.revoke('alice'), fanfare.send($1, $2, 'sent')", testStream.Channel, testStream.Scope)
	sub.requirePayloads("durable", "ephemeral", "sent")
	worker := fx.openIdleWorker(time.Hour)
	receiveClaim(t, worker, pgtest.Query[int64](t, app, "select task_id from fanfare.enqueue('jobs', 'emails', 'x')"))
	enqueued, err := fx.replicaA.TaskClient.Enqueue(fx.ctx, &fanfarev1.EnqueueRequest{Channel: "jobs", Group: "emails"})
	require.NoError(t, err)
	receiveClaim(t, worker, enqueued.GetTaskId())
	require.NoError(t, fx.closeStream(testStream))
	fx.requireSilence(outsider)

	secret := pgtest.Listen(t, app, "")
	require.NotContains(t, activity, secret)
	require.NotContains(t, logs.String(), secret)
}

func TestPrivacy_FloodOnPublicChannelsCostsLittle(t *testing.T) {
	parallel(t)
	fx := newFixture(t, postgres(t))
	sub := fx.subscribe(live(testStream))
	fx.publish(ephemeral(testStream, "before"))
	fx.openIdleWorker(time.Hour)
	outsider := fx.dialAs("pg_monitor")
	session, claims, start := fx.replicaB.Bus.Current(), fx.replicaB.Tasks.Stats().ClaimQueries, time.Now()
	var sent atomic.Int64
	stop := repeatInBackground(t, 0, func() error {
		sent.Add(1)
		_, err := outsider.Exec(context.Background(), "select pg_notify(c, p) from unnest($1::text[]) c, unnest('{\"\",F2}'::text[]) p", publicChannels)
		return err
	})
	testenv.Eventually(t, "the flood", func() bool { return sent.Load() > 300 })
	fx.publish(ephemeral(testStream, "during"))
	stop()

	sub.requirePayloads("before", "during")
	fx.publishAndExpectMarker(testStream, sub)
	require.Empty(t, sub.gaps())
	require.Equal(t, session, fx.replicaB.Bus.Current())
	require.Zero(t, fx.replicaB.ListenerBus.Stats().Resyncs)
	require.LessOrEqual(t, int64(fx.replicaB.Tasks.Stats().ClaimQueries-claims), 3+int64(time.Since(start)/work.MinPollInterval))
}

// replaceKey runs the SQL reference's statements.
func (fx *fixture) replaceKey() {
	fx.t.Helper()
	example := testenv.ReadDoc(fx.t, "docs/reference/sql.md").Section(fx.t, "Replace the signing key").Block(fx.t, "sql", "")
	pgtest.Exec(fx.t, fx.dialSQL(), example)
}

// withoutPings leaves a notification as the only way to learn of a new name.
func withoutPings(c *servicetest.Config) { c.Listener.PingInterval = time.Hour }

func TestKeyRotation_MovesTheChannel(t *testing.T) {
	parallel(t)
	fx := newFixture(t, postgres(t), noPeriodicResync, withoutPings)
	stored, typing := fx.subscribe(live(testStream)), fx.subscribe(live(nthStream(0)))
	formerReader := fx.dialSQL()
	listenToPublicChannels(t, formerReader)
	for _, suffix := range []string{"", "_send", "_tasks"} {
		pgtest.Listen(t, formerReader, suffix)
	}

	// The frames commit with the new key, so no replica can be listening for them yet.
	fx.forceReconnect(func() {
		pgtest.Exec(t, fx.dialSQL(), `set search_path = fanfare; delete from announcement_keys; select _add_announcement_key();
			select publish('`+testStream.Channel+`', '`+testStream.Scope+`', 'with the key'),
			       publish_ephemeral('`+nthStream(0).Channel+`', '`+nthStream(0).Scope+`', 'lost'), enqueue('jobs', 'emails', '')`)
	})
	stored.requirePayloads("with the key")
	typing.requireGap(gapEphemeral)
	fx.publish(ephemeral(nthStream(0), "after"))
	typing.requirePayloads("after")
	require.Empty(t, stored.gaps())
	fx.requireSilence(formerReader)
}

// A transaction that began before the rotation still uses the old key and the old channel.
func TestKeyRotation_ReportsFramesOfOlderTransactions(t *testing.T) {
	parallel(t)
	const publishSQL = "select fanfare.publish('late', 'stored', 'durable'), fanfare.publish_ephemeral('late', 'typing', 'ephemeral');"
	for name, tt := range map[string]struct {
		before, after string
		restart       bool
	}{
		"published before":               {before: "begin;" + publishSQL, after: "commit"},
		"published from an old snapshot": {before: "begin isolation level repeatable read; select", after: publishSQL + "commit"},
		"replica started after":          {before: "begin;" + publishSQL, after: "commit", restart: true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			fx := newFixture(t, postgres(t), noPeriodicResync, withoutPings)
			app := fx.dialSQL()
			pgtest.Exec(t, app, tt.before)
			fx.forceReconnect(fx.replaceKey)
			if tt.restart {
				fx.restart()
			}
			stored, typing := fx.subscribe(live(backlog.StreamName{Channel: "late", Scope: "stored"})), fx.subscribe(live(backlog.StreamName{Channel: "late", Scope: "typing"}))
			pgtest.Exec(t, app, tt.after)
			stored.requirePayloads("durable")
			typing.requireGap(gapEphemeral)
		})
	}
}

// A restore can change the key without firing a trigger. The ping then finds the new name, and must
// not fail while the restore holds its locks.
func TestKeyRotation_WithoutTriggerIsFoundByPing(t *testing.T) {
	parallel(t)
	fx := newFixture(t, postgres(t), noPeriodicResync, func(c *servicetest.Config) { c.Listener.PingInterval = 10 * time.Millisecond })
	sub, restorer, observer := fx.subscribe(live(testStream)), fx.dialSQL(), fx.dialSQL()
	session := fx.replicaB.Bus.Current()
	pgtest.Exec(t, restorer, "begin; lock fanfare.announcement_config; update fanfare.announcement_config set notify_channel = 'restored'")
	pings := map[time.Time]bool{}
	testenv.Eventually(t, "several pings", func() bool {
		pings[pgtest.Query[time.Time](t, observer, "select query_start from pg_stat_activity where pid = $1", fx.replicaB.Listener.State().BackendPID)] = true
		return len(pings) > 3
	})
	require.Equal(t, session, fx.replicaB.Bus.Current())

	fx.forceReconnect(func() { pgtest.Exec(t, restorer, "commit") })
	fx.publish(ephemeral(testStream, "after"))
	sub.requirePayloads("after")
}

// Whoever knew the old key must not be able to disturb the replicas forever.
func TestKeyRotation_RetiredChannelExpires(t *testing.T) {
	parallel(t)
	fx := newFixture(t, postgres(t), func(c *servicetest.Config) { c.Listener.PingInterval = 10 * time.Millisecond })
	conn := fx.dialSQL()
	retired := pgtest.Listen(t, conn, "")
	fx.forceReconnect(fx.replaceKey)
	session, sub := fx.replicaB.Bus.Current(), fx.subscribe(live(testStream))
	isHeard := func() bool {
		before := fx.replicaB.ListenerBus.Stats().Unreadable
		pgtest.Exec(t, conn, "notify "+retired)
		fx.publish(ephemeral(testStream, "marker"))
		sub.requirePayloads("marker")
		return fx.replicaB.ListenerBus.Stats().Unreadable > before
	}
	require.True(t, isHeard())
	pgtest.Exec(t, conn, "update fanfare.retired_channels set retired = retired - interval '25 hours'")
	testenv.Eventually(t, "the channel to be ignored", func() bool { return !isHeard() })
	require.Equal(t, session, fx.replicaB.Bus.Current())

	fx.replaceKey()
	require.Equal(t, 1, pgtest.Query[int](t, conn, "select count(*) from fanfare.retired_channels"))
}
