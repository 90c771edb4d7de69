package integration

import (
	"net/http"
	"net/http/httptest"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// noOutboxPoll disables polling of the outbox table. fanfare.send writes frames to that
// table and wakes the sequencer, the job that moves the frames into their streams. Polling
// would hide a missed wake-up.
func noOutboxPoll(c *servicetest.Config) { c.OutboxPollInterval = 10_000 * time.Hour }

// Each round waits for all its frames before the next round starts. Otherwise, a later send
// could wake the sequencer and hide an earlier send's failure to do so. The random delays
// make sends and commits race with the sequencer becoming idle.
func TestSend_AlwaysWakesSequencer(t *testing.T) {
	parallel(t)
	random := testenv.NewRandom(t)
	fx := newCluster(t, postgres(t), noOutboxPoll, noPeriodicResync)
	sub := fx.subscribe(live(testStream))
	conns := makeSlice(3, func(int) *pgx.Conn { return fx.dialSQL() })
	for range testenv.Scale(50, 1000) {
		senders, frames := 1+random.IntN(len(conns)), 1+random.IntN(2)
		concurrently(t, senders, func(i int) error {
			time.Sleep(random.Duration(10 * time.Millisecond))
			_, err := conns[i].Exec(fx.ctx, "select fanfare.send($1, $2, ''), pg_sleep(random() * 0.004 - 0.002) from generate_series(1, $3::int)",
				testStream.Channel, testStream.Scope, frames)
			return err
		})
		sub.next(senders * frames)
	}
	fx.publishAndExpectMarker(testStream, sub)
}

func TestSend_PollMode(t *testing.T) {
	parallel(t)
	fx := newFixture(t, postgres(t), func(c *servicetest.Config) { c.PollInterval = 100 * time.Millisecond })
	sub, conn := fx.subscribe(live(testStream)), fx.dialSQL()
	pgtest.Exec(t, conn, "select fanfare.send($1, $2, 'polled')", testStream.Channel, testStream.Scope)
	sub.requirePayloads("polled")
	// A replica asks for notifications by setting the PostgreSQL sequence
	// outbox_notify_until. Its is_called column stays false until then.
	require.False(t, pgtest.Query[bool](t, conn, "select is_called from fanfare.outbox_notify_until"), "a polling replica must not ask fanfare.send for notifications")
}

// One transaction sends more frames than the stream retains, even with the extra rows that
// the grace_rows setting allows. With inline_bytes = 0, notifications carry no payloads, so
// the replica must read each frame from the table before the frame is trimmed.
func TestSend_LiveSubscriberReceivesBulkSend(t *testing.T) {
	parallel(t)
	fx := newCluster(t, postgres(t), func(c *servicetest.Config) { c.Backlog = nil })
	sub, conn, n := fx.subscribe(live(testStream)), fx.dialSQL(), testenv.Scale(3000, 50_000)
	pgtest.Exec(t, conn, "update fanfare.settings set inline_bytes = 0, grace_rows = least(grace_rows, $1)", n/3)
	pgtest.Exec(t, conn, "select fanfare.send($1, $2, rpad(i::text, 200)) from generate_series(0, $3 - 1) i", testStream.Channel, testStream.Scope, n)
	sub.requirePayloads(makeSlice(n, strconv.Itoa)...)
	require.Empty(t, sub.gaps())
}

// The console shows these figures. Nobody subscribes, so the hub ignores the frames.
func TestSend_IsVisibleInHealthAndOutbox(t *testing.T) {
	parallel(t)
	fx := newFixture(t, postgres(t))
	pgtest.Exec(t, fx.dialSQL(), `select fanfare.send('c', 's', '') from generate_series(1, 3)`)
	testenv.Eventually(t, "/healthz counts the frames", func() bool {
		response := httptest.NewRecorder()
		fx.replicaA.Server.HTTPHandler().ServeHTTP(response, httptest.NewRequestWithContext(fx.ctx, http.MethodGet, "/healthz", nil))
		return strings.Contains(response.Body.String(), `"announcements": 3`)
	})

	pgtest.Exec(t, fx.dialSQL(), `create table t (s text);
		create trigger t after insert on t for each row execute function fanfare.send_row('c', 's');
		insert into t select repeat('x', 300) from generate_series(1, 26)`)
	outbox, err := fx.replicaA.Client.GetOutbox(fx.ctx, &fanfarev1.GetOutboxRequest{})
	require.NoError(t, err)
	require.EqualValues(t, 26, outbox.GetDeadLetterCount())
	require.Len(t, outbox.GetDeadLetters(), 25)
	newest := outbox.GetDeadLetters()[0]
	require.EqualValues(t, 26, newest.GetId())
	require.Equal(t, strings.Repeat("x", 255), newest.GetScope())
	require.Contains(t, newest.GetReason(), "scope")

	outbox, err = fx.replicaA.Client.GetOutbox(fx.ctx, &fanfarev1.GetOutboxRequest{PageToken: outbox.GetNextPageToken()})
	require.NoError(t, err)
	require.Len(t, outbox.GetDeadLetters(), 1)
	require.EqualValues(t, 1, outbox.GetDeadLetters()[0].GetId())
	require.Empty(t, outbox.GetNextPageToken())
}
