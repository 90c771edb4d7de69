package pgbacklog

import (
	"crypto/sha256"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
)

// Sealing a stream requires the EXECUTE privilege on fanfare.seal_stream, whichever SQL
// function is used. The seal takes effect after the frames that are waiting in the outbox
// table have been published, and it triggers a NOTIFY.
func TestSeal_SQL(t *testing.T) {
	t.Parallel()
	fx := newOutboxFixture(t, newMigratedDatabase(t))
	app, notifications := dialAsApp(t, fx.testStore), listen(t, fx.Store, fx.url)
	role := app.Config().User
	fx.execute(t, "grant execute on all functions in schema fanfare to "+role)
	for scope, call := range map[string]string{
		"seal_stream":   "send('c', $1, '2'), fanfare.seal_stream('c', $1)",
		"publish":       "publish('c', $1, '2', seal => true)",
		"publish_json":  "publish_json('c', $1, '2', seal => true)",
		"publish_batch": "publish_batch('{c}', array[$1], '{2}', seals => '{t}')",
		"send":          "send('c', $1, '2', seal => true)",
		"send_json":     "send_json('c', $1, '2', seal => true)",
		"send_bytes":    "send_bytes('c', $1, '2', seal => true)",
	} {
		pgtest.Exec(t, fx.conn, "revoke execute on function fanfare.seal_stream from "+role)
		fx.send(app, scope, "1")
		_, err := app.Exec(t.Context(), "select fanfare."+call, scope)
		requireCode(t, err, codeInsufficientPrivilege)

		pgtest.Exec(t, fx.conn, "grant execute on function fanfare.seal_stream to "+role)
		pgtest.Exec(t, app, "select fanfare."+call, scope)
		fx.runUntilStored(scope, "1", "2")
		announcements := readAnnouncements(t, notifications, 3)
		require.Equal(t, backlog.AnnounceSealed, announcements[2].Kind, scope)
		require.Equal(t, announcements[1].Frame.Position, announcements[2].Frame.Position, scope)
	}

	pgtest.Exec(t, fx.conn, "revoke execute on function fanfare.seal_stream from "+role+"; set role "+role)
	const invalidParameterValue = "22023"
	// The stream with the scope "send" was sealed by the loop above.
	for call, code := range map[string]string{
		"publish('c', 'send', '')":              codeSealed,
		"publish_ephemeral('c', 'send', '')":    codeSealed,
		"publish_batch('{c}', '{send}', '{x}')": codeSealed,
		"publish('c', '', '', seal => null)":    invalidParameterValue,
		"send('c', '', '', seal => null)":       invalidParameterValue,
		"send('c', '', '', seal => true)":       codeInsufficientPrivilege,
	} {
		_, err := fx.conn.Exec(t.Context(), "select fanfare."+call)
		requireCode(t, err, code)
	}
}

// Frames sent after the seal cannot be published, so they move to the dead_letters table.
func TestSeal_LaterSendsBecomeDeadLetters(t *testing.T) {
	t.Parallel()
	fx := newOutboxFixture(t, newMigratedDatabase(t))
	pgtest.Exec(t, fx.conn, "select fanfare.send('c', 'a', i::text, seal => i % 2 = 0) from generate_series(1, 4) i")
	fx.runUntilStored("a", "1", "2")
	require.Equal(t, backlog.OutboxStats{DeadLetters: 2}, fx.stats())

	pgtest.Exec(t, fx.conn, `update fanfare.dead_letters set scope = 'b';
		select fanfare.resend(id) from fanfare.dead_letters where reason = 'stream is sealed' order by id`)
	// Frames 3 and 4 are back in the outbox, now addressed to stream b. Frame 5 asks for a
	// seal, so Publish first stores those two frames. Frame 4 seals the stream, so frame 5
	// is rejected.
	last := publication("b", "5")
	last.Seal = true
	_, err := backlog.Publish(t.Context(), fx.Store, last)
	require.ErrorIs(t, err, backlog.ErrStreamSealed)
	require.Equal(t, []string{"3", "4"}, storedPayloads(t, fx.conn, "b"))
}

// A digest of the frame is stored with each idempotency key. For a frame that does not
// seal its stream, the digest format must stay the same, so that a retry still matches a
// digest that was stored before an upgrade.
func TestDigest_FormatWithoutSeal(t *testing.T) {
	t.Parallel()
	conn := pgtest.Dial(t, newMigratedDatabase(t))
	pgtest.Exec(t, conn, `select fanfare.publish('c', '', 'x', 't', 'e', '{"a": "b"}', 'key')`)
	payloadHash := sha256.Sum256([]byte("x"))
	want := sha256.Sum256(append(payloadHash[:], "t\ne\n"+`{"a": "b"}`...))
	require.Equal(t, want[:15], pgtest.Query[[]byte](t, conn, "select digest from fanfare.idempotency_keys"))
}
