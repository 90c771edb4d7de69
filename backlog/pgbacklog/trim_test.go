package pgbacklog

import (
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

func (fx *outboxFixture) trim(arguments string) int {
	fx.t.Helper()
	return pgtest.Query[int](fx.t, fx.conn, "select fanfare.trim_stream("+arguments+")")
}

func TestTrimStream(t *testing.T) {
	t.Parallel()
	fx := newOutboxFixture(t, newMigratedDatabase(t))
	require.Zero(t, fx.trim("'c', 'a'"))
	require.Zero(t, pgtest.Query[int](t, fx.conn, "select count(*) from fanfare.streams"))

	fx.send(fx.conn, "a", "1", "2", "3", "4")
	pgtest.Exec(t, fx.conn, "begin; select fanfare.trim_stream('c', 'a'); rollback")
	require.EqualValues(t, 4, fx.stats().Pending)
	require.Zero(t, fx.trim("'c', 'a', 0"))
	require.Equal(t, 2, fx.trim("'c', 'a', 2"))
	require.Zero(t, fx.trim("'c', 'a', 1"))
	require.Equal(t, []int{3, 4}, pgtest.Query[[]int](t, fx.conn, "select array_agg(sequence order by sequence) from fanfare.channel_frames"))
	require.Equal(t, 2, fx.trim("'c', 'a', 9223372036854775807"))
	require.Zero(t, pgtest.Query[int](t, fx.conn, "select stored_bytes from fanfare.streams"))
	require.EqualValues(t, 5, mustPublish(t, fx.Store, publication("a", "5")).Position.Sequence)

	for _, end := range []string{"seal", "close"} {
		fx.send(fx.conn, end, "1")
		fx.execute(t, "select fanfare."+end+"_stream('c', $1)", end)
		require.Equal(t, 1, fx.trim("'c', '"+end+"'"))
	}
	require.Equal(t, 2, pgtest.Query[int](t, fx.conn, "select count(*) from fanfare.streams where sealed or closed"))
}

func TestTrimStream_DeletesEarlierEpochs(t *testing.T) {
	t.Parallel()
	fx := newOutboxFixture(t, newMigratedDatabase(t))
	for _, sql := range []string{"publish('c', 'a', 'old')", "close_stream('c', 'a')", "publish('c', 'a', 'new')"} {
		fx.execute(t, "select fanfare."+sql)
	}
	require.Equal(t, 2, fx.trim("'c', 'a'"))
	require.Zero(t, pgtest.Query[int](t, fx.conn, "select count(*) from fanfare.channel_frames"))
}

func TestTrimStream_ArgumentsAndPrivileges(t *testing.T) {
	t.Parallel()
	fx := newOutboxFixture(t, newMigratedDatabase(t))
	for _, arguments := range []string{
		"'c', '', -1", "'c', '', null", "null, ''", "'', ''", "'c', null", "'c', repeat('x', 256)",
		"'fanfare.revocations', ''", "'fanfare.other', ''", "'fanfare.presence.', ''",
	} {
		_, err := fx.conn.Exec(t.Context(), "select fanfare.trim_stream("+arguments+")")
		requireCode(t, err, "22023") // invalid_parameter_value
	}
	app := dialAsApp(t, fx.testStore)
	_, err := app.Exec(t.Context(), "select fanfare.trim_stream('c', 'a')")
	requireCode(t, err, codeInsufficientPrivilege)
	fx.execute(t, "grant execute on function fanfare.trim_stream to "+app.Config().User)
	fx.send(fx.conn, "a", "1")
	require.Equal(t, 1, pgtest.Query[int](t, app, "select fanfare.trim_stream('c', 'a')"))
}

// A subscriber that has every trimmed frame must be able to resume, also across a change of origin.
func TestTrimStream_KeepsLastPositionValid(t *testing.T) {
	t.Parallel()
	fx := newOutboxFixture(t, newMigratedDatabase(t))
	var positions []backlog.Position
	for range 3 {
		positions = append(positions, mustPublish(t, fx.Store, publication("a", "x")).Position)
		fx.execute(t, "select fanfare.rotate_origin()")
	}
	for _, p := range positions {
		fx.execute(t, "select fanfare.trim_stream('c', 'a', $1)", p.Sequence)
		result, err := fx.Load(t.Context(), 0, []backlog.LoadRequest{{Stream: publication("a", "").Stream}})
		require.NoError(t, err)
		require.Equal(t, p, result.Streams[0].State.Base)
	}
}

func TestTrimStream_CountsAsUse(t *testing.T) {
	t.Parallel()
	fx := newOutboxFixture(t, newMigratedDatabase(t))
	mustPublish(t, fx.Store, publication("a", "x"))
	streamsAfter := func(idle string) int {
		fx.execute(t, "update fanfare.streams set updated = updated - $1::interval, cleanup_at = cleanup_at - $1::interval", idle)
		require.NoError(t, fx.janitor.sweep(t.Context()))
		return pgtest.Query[int](t, fx.conn, "select count(*) from fanfare.streams")
	}
	require.Equal(t, 1, streamsAfter("1 year"))
	require.Equal(t, 1, fx.trim("'c', 'a'"))
	require.Equal(t, 1, streamsAfter("6 days"))
	require.Zero(t, streamsAfter("2 days"))
}

func TestDeleteDataGuide(t *testing.T) {
	t.Parallel()
	fx := newOutboxFixture(t, newMigratedDatabase(t))
	fx.execute(t, `select fanfare.set_policy('chat', feed_backlog => 10), fanfare.set_policy('fanfare.presence.chat', feed_backlog => 10),
			fanfare.publish('chat', 'room-7', 's3cret'),
			fanfare.send('chat', 'room-7', 's3cret', seal => true), fanfare.send('chat', 'room-7', 's3cret'),
			fanfare.enqueue('chat', 'g', 'a s3cret'), fanfare.enqueue('chat', 'g', 'other'), fanfare.enqueue('chat', 'g', 'header', headers => '{"key": "s3cret"}'),
			fanfare.enqueue('chat', 'g', 'error'), fanfare.publish('chat', 'room-8', 'other'),
			fanfare._report_presence(3, 1, '1 day', '{chat}', '{room-7}', '{m}', '{s3cret}', 0)`)
	require.Equal(t, 1, pgtest.Query[int](t, fx.conn, "select count(*) from fanfare.streams where channel = 'fanfare.presence.chat'"))
	fx.execute(t, "update fanfare.tasks set last_error = 'bad key s3cret' where payload = 'error'")

	fx.execute(t, strings.ReplaceAll(testenv.ReadDoc(t, "docs/operations/backups.md").Section(t, "Delete data").Block(t, "sql", ""), "SEQUENCE", "100"))
	require.Equal(t, []string{"other", "other"}, pgtest.Query[[]string](t, fx.conn, `select array(
		select convert_from(payload, 'UTF8') from (select payload from fanfare.channel_frames union all select payload from fanfare.outbox
		  union all select payload from fanfare.dead_letters union all select payload from fanfare.tasks) p)`))
}

func TestStatistics_HoldNoContent(t *testing.T) {
	t.Parallel()
	fx := newOutboxFixture(t, newMigratedDatabase(t))
	fx.execute(t, `set search_path = fanfare;
		select publish('c', 'published', 's3cret', headers => '{"k": "s3cret"}'), send('c', 's', 's3cret', headers => '{"k": "s3cret"}'),
		       enqueue('c', 'g', 's3cret', headers => '{"k": "s3cret"}') from generate_series(1, 4);
		select _report_presence(3, 1, '1 day', '{c,c}', '{s,s}', '{a,b}', '{s3cret,s3cret}', 0), _dead_letter(1, ''), _dead_letter(2, '');
		update tasks set last_error = 's3cret'`)
	columnsWithSecret := func() []string {
		return pgtest.Query[[]string](t, fx.conn, `select array(select tablename || '.' || attname from pg_stats s
			where schemaname = 'fanfare' and s::text ~ ('s3cret|' || encode('s3cret', 'hex')))`)
	}
	fx.execute(t, "analyze")
	require.Empty(t, columnsWithSecret())

	// Samples that were taken while statistics were on remain until the documented statements clear them.
	const columnsSQL = `select array_agg(concat_ws(' ', attname, attstorage, attcollation, attstattarget) order by attrelid, attnum)
		from pg_attribute join pg_class c on c.oid = attrelid where relnamespace = 'fanfare'::regnamespace and relkind = 'r'`
	const filesSQL = "select array_agg(relfilenode::text order by oid) from pg_class where relnamespace = 'fanfare'::regnamespace"
	columns, files := pgtest.Query[[]string](t, fx.conn, columnsSQL), pgtest.Query[[]string](t, fx.conn, filesSQL)
	migration := embeddedSchema().migrations[7]
	fx.execute(t, "set search_path = fanfare;"+strings.ReplaceAll(migration, "statistics 0", "statistics 100")+"analyze;"+migration+"analyze")
	require.Len(t, columnsWithSecret(), 10)
	fx.execute(t, testenv.ReadDoc(t, "docs/compatibility.md").Section(t, "Databases from before 0.10.0").Block(t, "sql", ""))
	require.Empty(t, columnsWithSecret())
	require.Equal(t, columns, pgtest.Query[[]string](t, fx.conn, columnsSQL))
	require.Equal(t, files, pgtest.Query[[]string](t, fx.conn, filesSQL), "no table or index may be rewritten")
	fx.runUntilStored("s", slices.Repeat([]string{"s3cret"}, 2)...)
}
