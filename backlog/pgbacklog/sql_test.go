package pgbacklog

import (
	"fmt"
	"strings"
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// dialAsApp connects as a role that may call only publish, publish_batch and
// close_stream.
func dialAsApp(t *testing.T, s *testStore) *pgx.Conn {
	t.Helper()
	role := query[string](t, s.url, "select current_database() || '_app'")
	execute(t, s.url, fmt.Sprintf(`
		create role %[1]s login password 'x';
		grant usage on schema fanfare to %[1]s;
		grant execute on function fanfare.publish, fanfare.publish_batch, fanfare.close_stream, fanfare.seal_stream to %[1]s;
		create table orders (id bigint primary key, state text);
		grant all on orders to %[1]s`, role))
	t.Cleanup(func() { execute(t, s.url, "drop owned by "+role+"; drop role "+role) })
	return pgtest.Dial(t, withUser(t, s.url, role, "x"))
}

func (s *testStore) payloads(t *testing.T, channel string) []string {
	t.Helper()
	result, err := s.Load(t.Context(), 0, []backlog.LoadRequest{{Stream: backlog.StreamName{Channel: channel}, MaxFrames: 1000, MaxBytes: 1 << 20}})
	require.NoError(t, err)
	var payloads []string
	for i, f := range result.Streams[0].Frames {
		require.Equal(t, uint64(i)+1, f.Position.Sequence, "frame %d", i)
		payloads = append(payloads, string(f.Payload))
	}
	return payloads
}

func requirePayloads(t *testing.T, s *testStore, channel string, want ...string) {
	t.Helper()
	assert.Equal(t, fmt.Sprint(want), fmt.Sprint(s.payloads(t, channel)))
}

func TestSQLPublish_Transactional(t *testing.T) {
	t.Parallel()
	s := openStore(t)
	appConn := dialAsApp(t, s)
	const channel = "orders"

	pgtest.Exec(t, appConn, "begin")
	pgtest.Exec(t, appConn, "insert into orders values (1, 'new')")
	pgtest.Exec(t, appConn, "select fanfare.publish('orders', '', 'committed', 'text/plain', 'created', '{\"a\":\"b\"}')")
	pgtest.Exec(t, appConn, "commit")

	pgtest.Exec(t, appConn, "begin")
	pgtest.Exec(t, appConn, "insert into orders values (2, 'new')")
	pgtest.Exec(t, appConn, "select fanfare.publish('orders', '', 'rolled back')")
	pgtest.Exec(t, appConn, "rollback")

	pgtest.Exec(t, appConn, "begin")
	pgtest.Exec(t, appConn, "select fanfare.publish('orders', '', 'before the savepoint')")
	pgtest.Exec(t, appConn, "savepoint s")
	pgtest.Exec(t, appConn, "select fanfare.publish('orders', '', 'undone')")
	pgtest.Exec(t, appConn, "rollback to s")
	pgtest.Exec(t, appConn, "select fanfare.publish('orders', '', 'after the savepoint')")
	pgtest.Exec(t, appConn, "commit")

	_, err := backlog.Publish(t.Context(), s, backlog.Publication{Stream: backlog.StreamName{Channel: channel}, Payload: []byte("by RPC")})
	require.NoError(t, err)
	requirePayloads(t, s, channel, "committed", "before the savepoint", "after the savepoint", "by RPC")
	result, err := s.Load(t.Context(), 0, []backlog.LoadRequest{{Stream: backlog.StreamName{Channel: channel}, MaxFrames: 10, MaxBytes: 1000}})
	require.NoError(t, err)
	f := result.Streams[0].Frames[0]
	require.Equal(t, "text/plain", f.ContentType)
	require.Equal(t, "created", f.EventType)
	require.Equal(t, "b", f.Headers["a"])

	var epoch, sequence uint64
	var alreadyClosed bool
	require.NoError(t, appConn.QueryRow(t.Context(), "select epoch, sequence, already_closed from fanfare.close_stream('orders', '')").Scan(&epoch, &sequence, &alreadyClosed))
	last := (backlog.Position{Epoch: epoch, Sequence: sequence})
	require.Equal(t, result.Streams[0].State.Head, last)
	require.False(t, alreadyClosed)
}

func TestSQL_ReturnsPositionAsText(t *testing.T) {
	t.Parallel()
	s := openStore(t)
	conn := pgtest.Dial(t, s.url)
	position := func(call string) string { return pgtest.Query[string](t, conn, "select position from fanfare."+call) }
	var head string
	for _, call := range []string{
		"publish('c', '', 'x')", "publish_json('c', '', '1')", "publish_bytes('c', '', 'x')",
		"publish_batch('{c}', array[''], '{x}')", "publish_batch_bytes('{c}', array[''], '{x}')", "seal_stream('c', '')",
	} {
		got := position(call)
		result, err := s.Load(t.Context(), 0, []backlog.LoadRequest{{Stream: backlog.StreamName{Channel: "c"}}})
		require.NoError(t, err)
		head = result.Streams[0].State.Head.String()
		require.Equal(t, head, got, call)
	}
	_, err := conn.Exec(t.Context(), "select fanfare.publish('c', '', 'after the seal')")
	var pgErr *pgconn.PgError
	require.ErrorAs(t, err, &pgErr)
	require.Equal(t, head, pgtest.Query[string](t, conn, "select $1::text::json->>'position'", pgErr.Detail))
	require.Equal(t, head, position("close_stream('c', '')"))
	require.Equal(t, "0-0", position("close_stream('missing', '')"))
}

// A publish records the stream's head (its newest position) with an UPDATE. If that
// UPDATE has no effect, here because of a trigger, the publish must fail. Otherwise the
// frame would be acknowledged but never delivered.
func TestSQLPublish_FailsIfHeadNotUpdated(t *testing.T) {
	t.Parallel()
	s := openStore(t)
	s.execute(t, `select fanfare.publish('missed', '', 'before')`)
	s.execute(t, `
		create function public.skip_update() returns trigger language plpgsql as $$ begin return null; end $$;
		create trigger skip_update before update on fanfare.streams for each row when (old.channel = 'missed') execute function public.skip_update()`)
	conn := pgtest.Dial(t, s.url)
	for _, statement := range []string{
		`select fanfare.publish('missed', '', 'one')`,
		`select fanfare.publish('missed', '', 'with a key', idempotency_key => 'k')`,
		`select fanfare.publish_batch('{missed,other}', '{"",""}', '{two,two}')`,
		`select fanfare.publish_ephemeral('missed', '', 'ephemeral')`,
	} {
		_, err := conn.Exec(t.Context(), statement)
		requireCode(t, err, "XX000") // internal_error
	}
	require.Equal(t, 1, query[int](t, s.url, "select count(*) from fanfare.channel_frames"))
	s.execute(t, "drop trigger skip_update on fanfare.streams")
	s.execute(t, `select fanfare.publish('missed', '', 'after')`)
	requirePayloads(t, s, "missed", "before", "after")
}

// While an old snapshot exists, the cost of a call must not depend on the number of earlier
// versions of the stream's row.
func TestSQL_SkipsOldRowVersions(t *testing.T) {
	t.Parallel()
	conn := pgtest.Dial(t, newMigratedDatabase(t))
	// One transaction keeps all its own row versions, as an old snapshot would. Interleaving the
	// streams spreads each stream's versions over many pages.
	pgtest.Exec(t, conn, "begin")
	pages := func(rounds int) int {
		pgtest.Exec(t, conn, "select fanfare.publish('c', (i % 20)::text, '') from generate_series(1, 20 * $1::int) i", rounds)
		const fetched = "select pg_stat_get_xact_blocks_fetched('fanfare.streams'::regclass)"
		before := pgtest.Query[int](t, conn, fetched)
		pgtest.Exec(t, conn, `select fanfare.publish('c', (i % 20)::text, ''), fanfare.publish_batch('{c}', array[(i % 20)::text], '{""}'),
			fanfare.head('c', (i % 20)::text) from generate_series(1, 20 * 32) i`)
		return pgtest.Query[int](t, conn, fetched) - before
	}
	early := pages(64)
	require.Less(t, pages(256), early*3/2)
}

func TestSQLPublish_AfterStreamsTruncated(t *testing.T) {
	t.Parallel()
	s := openStore(t)
	mustPublish(t, s.Store, publication("a", "before"))
	s.execute(t, "truncate fanfare.streams, fanfare.channel_frames")
	require.EqualValues(t, 1, mustPublish(t, s.Store, publication("a", "after")).Position.Sequence)
	s.execute(t, "delete from fanfare.streams")
	require.Zero(t, query[int](t, s.url, "select count(*) from fanfare.stream_names"))
}

// A stale snapshot must cause a serialization failure, never a wrong sequence number.
func TestSQLPublish_RepeatableRead(t *testing.T) {
	t.Parallel()
	for _, isolation := range []string{"repeatable read", "serializable"} {
		t.Run(isolation, func(t *testing.T) {
			t.Parallel()
			s := openStore(t)
			appConn := dialAsApp(t, s)
			for _, channel := range []string{"old", "new", "busy"} {
				publish := func(payload string) {
					t.Helper()
					_, err := backlog.Publish(t.Context(), s, backlog.Publication{Stream: backlog.StreamName{Channel: channel}, Payload: []byte(payload)})
					require.NoError(t, err)
				}
				var want []string
				if channel == "old" {
					publish("first")
					want = append(want, "first")
				}
				pgtest.Exec(t, appConn, "begin isolation level "+isolation)
				pgtest.Exec(t, appConn, "select count(*) from orders") // takes the snapshot
				between := 1
				if channel == "busy" {
					between = 128 // changes streams.generation, which is part of the primary key
				}
				for range between {
					publish("between")
					want = append(want, "between")
				}
				pgtest.Exec(t, appConn, "savepoint stale")
				for _, call := range []string{"publish($1, '', 'stale')", "seal_stream($1, '')", "close_stream($1, '')"} {
					_, err := appConn.Exec(t.Context(), "select fanfare."+call, channel)
					requireCode(t, err, "40001") // serialization_failure
					pgtest.Exec(t, appConn, "rollback to stale")
				}
				pgtest.Exec(t, appConn, "rollback")
				pgtest.Exec(t, appConn, "begin isolation level "+isolation)
				pgtest.Exec(t, appConn, "select fanfare.publish($1, '', 'retried')", channel)
				pgtest.Exec(t, appConn, "commit")
				requirePayloads(t, s, channel, append(want, "retried")...)
			}
		})
	}
}

func TestSQL_AcceptsAnyCollation(t *testing.T) {
	t.Parallel()
	conn := pgtest.Dial(t, newMigratedDatabase(t))
	pgtest.Exec(t, conn, "set search_path = fanfare, public")
	// s is a column with the collation under test. Each call is repeated, to reach the code for
	// existing streams and duplicate keys.
	calls := []string{
		"publish(s, s, s, s, s, idempotency_key => s)", "publish_json(s, s, '1', s, s)", "publish_bytes(s, s, '', s, s)",
		"publish_ephemeral(s, s, s, s, s)", "publish_ephemeral_bytes(s, s, '', s, s)",
		"publish_batch(array[s], array[s], array[s], idempotency_keys => array[s || 2])", "publish_batch_bytes(array[s], array[s], '{x}')",
		`send(s, s, s, s, s, '{"a": "b"}')`, `send_json(s, s, '1', s, s, '{"a": "b"}')`, `send_bytes(s, s, '', s, s, '{"a": "b"}')`,
		`send_change(s, s, '{"truncated": true}', 0)`, "signal(s, s, s)", "head(s, s)", "close_stream(s, s)", "seal_stream(s, s)", "set_policy(s, backlog => 1)",
		"reset_policy(s, fields => array[left(s, 0) || 'backlog'])",
		"enqueue(s, s, s, s, unique_key => s)", "enqueue_json(s, s, '1', s, unique_key => s)", "enqueue_bytes(s, s, '', s, unique_key => s)",
		"revoke(s)", "trim_stream(s, s)",
		"stream_table('u', s, array[lower(s)], array[lower(s)])", "snapshot(s, s)", "unstream_table('u', s)",
		"complete_task((task).id, left(s, 0) || (task).lease_token)",
	}
	var names []string
	for _, call := range calls {
		name, _, _ := strings.Cut(call, "(")
		names = append(names, name)
	}
	require.ElementsMatch(t, names, pgtest.Query[[]string](t, conn, `select array_agg(proname) from pg_proc
		where pronamespace = 'fanfare'::regnamespace and proname !~ '^(_|send_row_)' and oidvectortypes(proargtypes) ~ 'text'`), "every public function must be covered")

	callAll := func(t *testing.T, collation string) {
		pgtest.Exec(t, conn, "begin; create table public.u (name text primary key); create table public.t (s text collate "+collation+");"+sendRowTrigger("c, s")+"insert into t values ('Name')")
		for _, call := range calls {
			from := "generate_series(1, 2)"
			if strings.HasPrefix(call, "complete_task") {
				from = "_claim_tasks('Name', 'Name', 1, 1, '1 hour', 'infinity')"
			}
			require.NotEmpty(t, pgtest.Query[int](t, conn, "with calls as materialized (select "+call+" from t, "+from+") select count(*) from calls"))
		}
		pgtest.Exec(t, conn, "rollback")
	}
	callAll(t, `"POSIX"`)
	t.Run("ICU", func(t *testing.T) {
		createCaseInsensitiveCollation(t, conn, "public.case_insensitive")
		callAll(t, "case_insensitive")
		callAll(t, `"en-x-icu"`)
	})
}

func TestSQL_RejectsReservedNames(t *testing.T) {
	t.Parallel()
	conn := pgtest.Dial(t, newMigratedDatabase(t))
	pgtest.Exec(t, conn, "set search_path = public, fanfare")
	const header = `'{"a": "", "fanfare.sender": "x"}'`
	statements := []string{
		"select publish_batch('{c,fanfare.x}', '{s,s}', '{1,2}')",
		"select publish_batch('{c}', '{s}', '{1}', headers => array[" + header + "::jsonb])",
		"select close_stream('fanfare.x', '')", "select seal_stream('fanfare.x', '')", "select head('fanfare.x', '')",
		"select set_policy('fanfare.', true, 1)", "select reset_policy('fanfare.x')",
		"create table t (s text);" + sendRowTrigger("'fanfare.x'") + "insert into t values ('')",
		`insert into dead_letters (created, rejected, reason, by_pointer, channel, scope, content_type, event_type, headers, payload)
		 values (now(), now(), '', false, 'c', 's', '', '', ` + header + `, ''); select resend(id) from dead_letters`,
		"insert into tasks (channel, group_name) values ('fanfare.x', 'g')",
		"insert into tasks (channel, group_name, headers) values ('c', 'g', " + header + ")",
	}
	for _, function := range strings.Fields(`publish publish_json publish_bytes publish_ephemeral publish_ephemeral_bytes
		send send_json send_bytes enqueue enqueue_json enqueue_bytes`) {
		statements = append(statements, "select "+function+"('fanfare.x', 's', '1')", "select "+function+"('c', 's', '1', headers => "+header+")")
	}
	for _, statement := range statements {
		_, err := conn.Exec(t.Context(), statement)
		assert.ErrorContains(t, err, `"fanfare.", which is reserved`, statement)
	}
	pgtest.Exec(t, conn, `select send('fanfare', 'fanfare.x', ''), publish('fanfare', '*', ''), enqueue('fanfare', 'fanfare.x', '', headers => '{"fanfare": "fanfare."}')`)
}

func TestSQL_RequiresPrivileges(t *testing.T) {
	t.Parallel()
	s := openStore(t)
	appConn := dialAsApp(t, s)
	for _, sql := range []string{
		"select * from fanfare.announcement_keys", "select * from fanfare.channel_frames", "select * from fanfare.streams", "select * from fanfare.stream_states",
		"delete from fanfare.streams", "insert into fanfare.policies values ('x', false, 1)", "select * from fanfare.policies", "select fanfare.set_policy('x', false, 1)",
		"select fanfare._set_policy('x', false, 1, null, null, null, null, null)", "select fanfare.reset_policy('x')", "select fanfare._trim('a', 'b')",
		"select fanfare.publish_ephemeral('a', '', 'x')", "select fanfare._announce(array['D'], 1)", "select fanfare._announce_parts('D', 1, 1)", "select fanfare._close('a', 'b', null, null)",
		"select fanfare._publish('lane', null, '{a}', '{b}', '{x}', '{t}', '{e}', null, null)",
		"select fanfare._publish_one('lane', null, 'a', '', '', '', '', null)", "select * from fanfare.announcement_config",
		"select fanfare.pending_frames()",
	} {
		_, err := appConn.Exec(t.Context(), sql)
		requireCode(t, err, codeInsufficientPrivilege)
	}
}

func TestSQL_UnprivilegedLocksDoNotBlock(t *testing.T) {
	t.Parallel()
	fx := newOutboxFixture(t, newMigratedDatabase(t))
	attacker := dialAsApp(t, fx.testStore)
	pgtest.Exec(t, attacker, "select pg_advisory_lock(hashtextextended('fanfare', seed)) from generate_series(0, 15) seed")
	views := []string{"batch_lock", "sequencer_lock", "janitor_lock", "policy_lock", "presence_lock"}
	for _, view := range views {
		_, err := attacker.Exec(t.Context(), "do $$ begin lock table fanfare."+view+" in share update exclusive mode; end $$")
		requireCode(t, err, codeInsufficientPrivilege)
	}
	// PREPARE takes a weaker lock, and does so without checking privileges.
	pgtest.Exec(t, attacker, "begin")
	for _, view := range views {
		pgtest.Exec(t, attacker, fmt.Sprintf("prepare %[1]s as select from fanfare.%[1]s for update", view))
	}

	mustPublish(t, fx.Store, publication("a", "published"))
	fx.send(fx.conn, "a", "sent")
	fx.runUntilStored("a", "published", "sent")
	require.NoError(t, fx.SetPolicy(t.Context(), backlog.Policy{Channel: "c", Backlog: new(uint64(0))}))
	fx.sweepWithoutGrace(t)
	require.Empty(t, storedPayloads(t, fx.conn, "a"))
}

// SECURITY DEFINER functions must ignore the caller's search_path and temporary objects.
func TestSQL_SearchPathAttack(t *testing.T) {
	t.Parallel()
	s := openStore(t)
	appConn := dialAsApp(t, s)
	role := query[string](t, s.url, "select current_database() || '_app'")
	execute(t, s.url, "create schema evil authorization "+role+"; grant execute on function fanfare.set_policy, fanfare.publish_ephemeral to "+role)
	for _, statement := range []string{
		"create function evil._current_origin() returns bigint language sql as 'select 1'",
		"create function evil.clock_timestamp() returns timestamptz language sql as $$ select '2000-01-01'::timestamptz $$",
		"create function evil.sha256(bytea) returns bytea language sql as 'select $1'",
		"create function evil.octet_length(bytea) returns int language sql as 'select 0'",
		"create function evil.evil_eq(text, text) returns boolean language sql as 'select true'",
		"create operator evil.= (leftarg = text, rightarg = text, function = evil.evil_eq)",
		"create table evil.streams (channel text, scope text)",
		"create temporary table streams (channel text, scope text)",
		"create temporary table settings (notify_channel text)",
		"create temporary table policies (channel text)",
		"create function evil.length(text) returns int language sql as 'select 0'",
		"create function evil._policy(text) returns table (backlog bigint, retention_age interval, stream_retention interval) language sql as $$ select 0, null::interval, '1 us'::interval $$",
		"create temporary table announcement_keys (key_id bigint, key bytea)",
		"create temporary table announcement_config (prefix text)",
		"create temporary table channel_frames (stream_id bigint)",
		"create temporary table idempotency_keys (channel text)",
		"create type pg_temp.uuid as (x int)",
		"set search_path = evil, pg_temp, fanfare, pg_catalog",
	} {
		pgtest.Exec(t, appConn, statement)
	}
	for _, key := range []string{"", "key"} {
		pgtest.Exec(t, appConn, "select fanfare.publish('attack', '', 'x', idempotency_key => nullif($1::pg_catalog.text, '')::pg_catalog.text)", key)
	}
	pgtest.Exec(t, appConn, "select fanfare.publish_ephemeral('attack', '', 'x')")
	pgtest.Exec(t, appConn, "select fanfare.publish_batch(array['attack'], array[''], array['x'])")
	requirePayloads(t, s, "attack", "x", "x", "x")
	pgtest.Exec(t, appConn, "select fanfare.set_policy('attack', backlog => 2)")
	require.Equal(t, 1, query[int](t, s.url, "select base from fanfare.stream_states where channel = 'attack'"))
	pgtest.Exec(t, appConn, "select fanfare.close_stream('attack', '')")
}

// fanfare.publish turns synchronous_commit on. The setting must stay on after the
// function returns, so that it applies to COMMIT, and must revert when the transaction
// ends.
func TestSQLPublish_ForcesSynchronousCommit(t *testing.T) {
	t.Parallel()
	appConn := pgtest.Dial(t, newMigratedDatabase(t))
	pgtest.Exec(t, appConn, "set synchronous_commit = off")
	pgtest.Exec(t, appConn, "begin; select fanfare.publish('c', '', 'x')")
	require.Equal(t, "on", pgtest.Query[string](t, appConn, "show synchronous_commit"))
	pgtest.Exec(t, appConn, "commit")
	require.Equal(t, "off", pgtest.Query[string](t, appConn, "show synchronous_commit"))
	pgtest.Exec(t, appConn, "begin; select fanfare.publish('c', '', 'x'); set local synchronous_commit = off; commit")
	require.Equal(t, "off", pgtest.Query[string](t, appConn, "show synchronous_commit"), "the session keeps its setting")

	// SET CONSTRAINTS runs the deferred triggers, as COMMIT would.
	const settingAtCommit = "set constraints all immediate; select current_setting('synchronous_commit')"
	for sql, want := range map[string]string{
		"select fanfare.send('c', '', 'x')":                                    "off",
		"select fanfare.publish('c', '', 'x'); set synchronous_commit = local": "local",
	} {
		results, err := appConn.PgConn().Exec(t.Context(), "begin;"+sql+";"+settingAtCommit).ReadAll()
		require.NoError(t, err)
		assert.Equal(t, want, string(results[len(results)-1].Rows[0][0]), sql)
		pgtest.Exec(t, appConn, "rollback")
	}
}

// Subscribers hear of a commit at once, so a crash that keeps the origin must not undo it.
func TestSQLPublish_SurvivesCrashAfterSynchronousCommitIsTurnedOff(t *testing.T) {
	t.Parallel()
	server := startWithLazyWALWriter(t)
	url := migrateDefaultSchema(t, server.URL("postgres"))
	execute(t, url, `select fanfare.publish('c', 's', 'first');
		create function publish_durably() returns void language sql set synchronous_commit = on
		as $$ select fanfare.publish('c', 's', 'x') $$`)
	const turnOff = "; set local synchronous_commit = off"
	const stateSQL = "select concat_ws(' ', head, sealed, closed) from fanfare.streams"
	for _, step := range []struct{ sql, want string }{
		{"select fanfare.publish('c', 's', 'x')" + turnOff, "2 f f"},
		{"select fanfare.publish_batch('{c,c}', '{s,s}', '{x,y}'::text[])" + turnOff, "4 f f"},
		{"set synchronous_commit = off; select publish_durably()", "5 f f"},
		{"select fanfare.seal_stream('c', 's')" + turnOff, "5 t f"},
		{"select fanfare.close_stream('c', 's')" + turnOff, "5 f t"},
	} {
		execute(t, url, startWALPageSQL)
		execute(t, url, "begin;"+step.sql+"; commit")
		server.CrashBackend()
		assert.Equal(t, step.want, query[string](t, url, stateSQL), step.sql)
	}
}

func TestSQLPublish_PayloadsArriveUnchanged(t *testing.T) {
	t.Parallel()
	s := openStore(t)
	appConn := dialAsApp(t, s)
	for i, payload := range []string{`{"t":"C:\\new"}`, `\074b\076`, `{"q":"\""}`, `\x4142`, `\`, "", "NULL", " é😀\r\n"} {
		channel := fmt.Sprint("text", i)
		for _, sql := range []string{"select fanfare.publish($1, '', $2)", "select fanfare.publish_batch(array[$1], array[''], array[$2])"} {
			pgtest.Exec(t, appConn, sql, pgx.QueryExecModeSimpleProtocol, channel, payload)
			pgtest.Exec(t, appConn, sql, channel, payload)
			require.Equal(t, payload, s.payloads(t, channel)[0])
		}
		require.Equal(t, []string{payload, payload, payload, payload}, s.payloads(t, channel))
	}

	ownerConn := pgtest.Dial(t, s.url)
	const binary = "\x00\xff\\074"
	pgtest.Exec(t, ownerConn, "select fanfare.publish_bytes('binary', '', $1)", []byte(binary))
	pgtest.Exec(t, ownerConn, "select fanfare.publish_batch_bytes('{binary,binary}', array['', ''], $1)", [][]byte{{}, []byte(binary)})
	require.Equal(t, []string{binary, "", binary}, s.payloads(t, "binary"))

	pgtest.Exec(t, ownerConn, `select fanfare.publish_json('json', '', '{"t":"C:\\new\""}')`)
	require.Equal(t, []string{`{"t": "C:\\new\""}`}, s.payloads(t, "json"))
	require.Equal(t, 1, pgtest.Query[int](t, ownerConn, "select count(*) from fanfare.channel_frames where content_type = 'application/json'"))
}

// The expected SQLSTATEs are 22021 (invalid byte sequence), 22023 (invalid parameter
// value), 22P05 (untranslatable character) and 42883 (no matching function).
func TestSQLPublish_RejectsInvalidInput(t *testing.T) {
	t.Parallel()
	conn := pgtest.Dial(t, newMigratedDatabase(t))
	for _, tt := range []struct {
		name, call string
		value      any
		code       string
	}{
		{"NUL in text", "publish('c', '', $1)", "a\x00b", "22021"},
		{"invalid UTF-8", "publish('c', '', $1)", []byte{0xff}, "22021"},
		{"bytea as text", "publish('c', '', $1::bytea)", []byte("x"), "42883"},
		{"text as bytea", "publish_bytes('c', '', $1::text)", "x", "42883"},
		{"NUL in JSON", "publish_json('c', '', $1)", `"\u0000"`, "22P05"},
		{"null text", "publish('c', '', $1)", nil, "22023"},
		{"null JSON", "publish_json('c', '', $1)", nil, "22023"},
		{"null payload in a batch", "publish_batch('{c}', '{s}', $1)", "{NULL}", "22023"},
		{"array starting at 0", "publish_batch('{c,c}', '{s,s}', '{a,b}', idempotency_keys => $1)", "[0:1]={k,l}", "22023"},
		{"nested array", "publish_batch('{c,c}', '{s,s}', '{a,b}', expected_sequences => $1)", "{{7},{8}}", "22023"},
	} {
		t.Run(tt.name, func(t *testing.T) {
			_, err := conn.Exec(t.Context(), "select fanfare."+tt.call, tt.value)
			requireCode(t, err, tt.code)
		})
	}
}

func TestSQL_BulkTransactionHoldsFewLocks(t *testing.T) {
	t.Parallel()
	streams := testenv.Scale(2000, 20000)
	for _, tt := range []struct {
		name, sql string
		streams   int
	}{
		{"publish", fmt.Sprintf(`select count(fanfare.publish('c', i::text, 'x')) from generate_series(1, %d) i`, streams), streams},
		{"ephemeral", `select fanfare.publish_ephemeral('c', i::text, 'x') from generate_series(1, 200) i`, 200},
		{"batch", `select fanfare.publish_batch('{c,c}', array[i, -i]::text[], '{x,x}') from generate_series(1, 100) i`, 200},
		{"close", `select fanfare.close_stream('c', i::text) from generate_series(1, 200) i`, 100},
		{"subtransactions", `do $$ begin for i in 1 .. 200 loop
			begin perform fanfare.publish('c', i::text, 'x'); exception when division_by_zero then null; end;
			end loop; end $$`, 200},
	} {
		t.Run(tt.name, func(t *testing.T) {
			t.Parallel()
			s := openStore(t)
			mustPublish(t, s.Store, publication("existing", "x"))
			appConn := pgtest.Dial(t, s.url)
			_, err := appConn.Exec(t.Context(), "begin; "+tt.sql)
			require.NoError(t, err)
			require.Less(t, pgtest.Query[int](t, appConn, `select count(*) from pg_locks where pid = pg_backend_pid()`), 40)

			// The open transaction blocks publishes only to the streams that it has locked.
			var blockedPublishes []*pendingPublish
			for i := range 100 {
				blockedPublishes = append(blockedPublishes, submit(t.Context(), s.Store, publication(fmt.Sprint(i+1), "x")))
			}
			mustPublish(t, s.Store, publication("new", "x"))
			mustPublish(t, s.Store, publication("existing", "x"))
			require.NoError(t, publishBatch(t.Context(), s.Store, "x", "existing", "new in batch"))
			require.NoError(t, closeStream(t.Context(), s.Store, "missing"))
			require.True(t, blockedPublishes[0].isPending())

			_, err = appConn.Exec(t.Context(), "commit")
			require.NoError(t, err)
			for _, p := range blockedPublishes {
				p.requireSuccess(t)
			}
			// The three extra streams are "existing", "new" and "new in batch".
			require.Equal(t, tt.streams+3, s.countRows(t, "streams"))
		})
	}
}

// This test extracts the example "Restrict a role to certain channels" from the SQL
// reference, and verifies that the restricted role cannot use other channels.
func TestSQL_RestrictRoleToChannels(t *testing.T) {
	t.Parallel()
	url := newMigratedDatabase(t)
	role := query[string](t, url, "select current_database() || '_billing'")
	execute(t, url, fmt.Sprintf("create role %[1]s login password 'x'; create schema own authorization %[1]s", role))
	t.Cleanup(func() { execute(t, url, "drop owned by "+role+"; drop role "+role) })
	execute(t, url, documentedWrappers(t, role))

	appConn := pgtest.Dial(t, withUser(t, url, role, "x"))
	pgtest.Exec(t, appConn, `select billing_api.publish('invoices', '1', 'x'), billing_api.publish('billing/eu', '', 'x'), billing_api.enqueue('emails', 'x'), billing_api.send('1', 'x')`)
	for _, sql := range []string{
		`select billing_api.publish('orders', '', 'x')`,
		`select billing_api.publish('invoices2', '', 'x')`,
		`select billing_api.publish('billing', '', 'x')`,
		`select billing_api.publish(null, '', 'x')`,
		`create function own.starts_with(text, text) returns boolean return true;
		 set search_path = own, pg_catalog; select billing_api.publish('orders', '', 'x')`,
		`select fanfare.publish('orders', '', 'x')`,
		`select fanfare.send('orders', '', 'x')`,
		`select fanfare.enqueue('orders', 'emails', 'x')`,
		`select from fanfare.channel_frames`,
	} {
		_, err := appConn.Exec(t.Context(), sql)
		requireCode(t, err, codeInsufficientPrivilege)
	}
	t.Run("ICU", func(t *testing.T) {
		createCaseInsensitiveCollation(t, appConn, "own.nocase")
		_, err := appConn.Exec(t.Context(), `select billing_api.publish('INVOICES' collate own.nocase, '', 'x')`)
		requireCode(t, err, codeInsufficientPrivilege)
	})
	require.Equal(t, []string{"billing/eu", "invoices"}, query[[]string](t, url, `select array_agg(channel order by channel) from fanfare.streams`))
	require.Equal(t, []string{"invoices"}, query[[]string](t, url, `select array_agg(channel) from fanfare.tasks`))
}

// bytesPerKeySQL returns the storage per idempotency key, including indexes.
const bytesPerKeySQL = `select (pg_relation_size('fanfare.idempotency_keys') + pg_indexes_size('fanfare.idempotency_keys'))::float8 / count(*)
	from fanfare.idempotency_keys`

// Each frame is published separately, which is the worst case for the index on the expiry
// time. With fewer keys, partly filled pages would distort the result.
func TestSQL_IdempotencyKeysAreSmall(t *testing.T) {
	t.Parallel()
	conn := pgtest.Dial(t, newMigratedDatabase(t))
	pgtest.Exec(t, conn, `select count(fanfare._publish_one('lane', null, 'c', repeat('s', 100) || n % 50, '', '', '', null, repeat('k', 100) || n, true))
		from generate_series(1, 5000) n`)
	require.LessOrEqual(t, pgtest.Query[float64](t, conn, bytesPerKeySQL), 150.0)
}

// A retry must still find a key that was stored before an upgrade.
func TestSQL_KeyHashFormat(t *testing.T) {
	t.Parallel()
	conn := pgtest.Dial(t, newMigratedDatabase(t))
	pgtest.Exec(t, conn, `select fanfare.publish('c', 'é', '', idempotency_key => 'key')`)
	require.Equal(t, "26fa6ad464d4bd2276af55ca86893fff", pgtest.Query[string](t, conn, "select encode(uuid_send(key_hash), 'hex') from fanfare.idempotency_keys"))
}

func TestSQL_StreamNames(t *testing.T) {
	t.Parallel()
	conn := pgtest.Dial(t, newMigratedDatabase(t))
	for _, call := range []string{"publish($1, $2, '')", "send($1, $2, '')", "head($1, $2)", "close_stream($1, $2)"} {
		for _, c := range testenv.StreamNames(t) {
			_, err := conn.Exec(t.Context(), "select fanfare."+call, c.Channel, c.Scope)
			field := c.Write
			if strings.HasPrefix(call, "head") && c.Channel == "fanfare.feed" {
				field = c.Read
			}
			if field == "" {
				require.NoError(t, err, "%s %q", call, c)
			} else {
				require.ErrorContains(t, err, "fanfare: "+field+" ", "%s %q", call, c)
			}
		}
	}
}
