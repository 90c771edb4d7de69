package pgbacklog

import (
	"context"
	"errors"
	"fmt"
	"regexp"
	"strconv"
	"strings"
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
)

// These tests take the functions from the catalog, so that they also cover new ones.

func TestPrivacy_FunctionsThatReadTheKeyTurnOffDebugOutput(t *testing.T) {
	t.Parallel()
	conn := pgtest.Dial(t, newMigratedDatabase(t))
	// Reading the size limit alone reveals nothing.
	const readsKey = `replace(prosrc, 'select inline_bytes from announcement_config', '') ~ '(from|join) announcement_(config|keys)'`
	require.NotEmpty(t, functionsWhere(t, conn, readsKey))
	assert.Empty(t, functionsWhere(t, conn, readsKey+` and (proconfig @> '{trace_notify=off,debug_print_plan=off}') is not true`))
	// _retire_channel gets its name from _notify_channel.
	assert.Equal(t, []string{"fanfare._retire_channel(text)"},
		functionsWhere(t, conn, `regexp_replace(prosrc, '--.*', '', 'gn') ~* 'pg_notify[(](?!_notify_channel)|^\s*notify '`), "these may notify on a public channel")
}

// verboseSettingsSQL turns on all diagnostics that an ordinary role can set. A custom plan has the
// values of a function's variables.
const verboseSettingsSQL = `set client_min_messages = debug5; set trace_notify = on; set debug_print_plan = on;
	set debug_print_parse = on; set debug_print_rewritten = on; set debug_pretty_print = off; set plan_cache_mode = force_custom_plan;
	set plpgsql.print_strict_params = on; set log_parameter_max_length_on_error = -1`

// printedConstant matches a value in the output of debug_print_plan, which lists its bytes.
var printedConstant = regexp.MustCompile(`:constvalue\s+\d+\s+\[([-\d\s]+)]`)

func decodeConstants(plan string) string {
	return printedConstant.ReplaceAllStringFunc(plan, func(constant string) string {
		var value []byte
		for field := range strings.FieldsSeq(printedConstant.FindStringSubmatch(constant)[1]) {
			n, _ := strconv.Atoi(field) // the pattern has matched
			value = append(value, byte(n))
		}
		return string(value)
	})
}

// A role that may call the functions must not learn the channel's name, the key, or what others
// have written, from anything that PostgreSQL sends it.
func TestPrivacy_CallerSeesNoSecretInDiagnostics(t *testing.T) {
	t.Parallel()
	// Each call is printed in the server's log too, so the test has a server of its own.
	url := migrateDefaultSchema(t, pgtest.Start(t, "log_min_messages=fatal").URL("postgres"))
	admin := pgtest.Dial(t, url)
	pgtest.Exec(t, admin, `create role app login; grant usage on schema fanfare to app; grant execute on all functions in schema fanfare to app;
		select fanfare.set_policy('c', feed_backlog => 10), fanfare._request_wake(true, 3600000) from set_config('search_path', 'fanfare', false)`)
	secrets := map[string]string{"another role's data": "s3cret", "the channel's name": pgtest.Listen(t, admin, "")}
	for _, column := range []string{"key", "inner_pad", "outer_pad"} {
		secrets[column] = string(pgtest.Query[[]byte](t, admin, "select substr("+column+", 1, 16) from announcement_keys"))
	}

	var received strings.Builder
	config, err := pgx.ParseConfig(withUser(t, url, "app", ""))
	require.NoError(t, err)
	config.OnNotice = func(_ *pgconn.PgConn, n *pgconn.Notice) { fmt.Fprintln(&received, *n) }
	app, err := pgx.ConnectConfig(t.Context(), config)
	require.NoError(t, err)
	defer app.Close(context.Background())
	pgtest.Exec(t, app, verboseSettingsSQL)

	calls := []string{
		"publish('c', $1, 'own')", "publish('c', $1, 'own', idempotency_key => 'k')", "publish('c', $1, 'own', seal => true)",
		"publish('no feed', '', $1)", "publish_bytes('c', $1, 'own')", "publish_json('c', $1, '1')",
		"publish_batch('{c}', array[$1], '{own}')", "publish_batch_bytes('{c}', array[$1], '{own}')",
		"publish_ephemeral('c', $1, 'own')", "publish_ephemeral_bytes('c', $1, repeat('x', 20000)::bytea)",
		"send('c', $1, 'own')", "send_bytes('c', $1, 'own')", "send_json('c', $1, '1')", "send_change('c', $1, '{}', 0)",
		"enqueue('c', $1, 'own')", "enqueue_bytes('c', $1, 'own', unique_key => 'k')", "enqueue_json('c', $1, '1')",
		"complete_task(1, $1)", "revoke($1)", "head('c', $1)", "pending_frames() where $1 <> ''",
		"resend((select 1 where $1 <> ''))", "seal_stream('c', $1)", "close_stream('c', $1)", "trim_stream('c', $1)",
		"set_policy($1, backlog => 1)", "reset_policy($1)", "rotate_origin() where $1 <> ''",
	}
	for _, function := range functionsWhere(t, admin, `prosecdef and proname !~ '^_'`) {
		name, _, _ := strings.Cut(function, "(")
		assert.Contains(t, " "+strings.Join(calls, " "), " "+name+"(", "add a call of this function")
	}
	pgtest.Exec(t, admin, "select send('c', 'dead', 's3cret'); select _dead_letter(id, 'rejected') from outbox")
	for i, call := range calls {
		scope := strconv.Itoa(i)
		pgtest.Exec(t, admin, `select publish('c', $1, 's3cret', idempotency_key => 'k'), send('c', $1, 's3cret', headers => '{"a": "s3cret"}'),
			send('c', 's3cret', ''), enqueue('c', $1, 's3cret', unique_key => 'k'), revoke('s3cret')`, scope)
		received.Reset()
		if _, err := app.Exec(t.Context(), "select * from fanfare."+call, scope); err != nil {
			pgErr, ok := errors.AsType[*pgconn.PgError](err)
			require.True(t, ok && strings.HasPrefix(pgErr.Code, "FN"), "%s: %v", call, err)
			fmt.Fprintln(&received, *pgErr)
		}
		output := decodeConstants(received.String())
		require.Contains(t, output, "PLANNEDSTMT")
		for name, secret := range secrets {
			assert.False(t, strings.Contains(output, secret), "%s reveals %s", call, name)
		}
	}
}

// A copy starts with the original's key, and may have other readers.
func TestPrivacy_RepairGivesACopyItsOwnKey(t *testing.T) {
	t.Parallel()
	url := newMigratedDatabase(t)
	conn := pgtest.Dial(t, url)
	channel, key := pgtest.Listen(t, conn, ""), pgtest.Query[[]byte](t, conn, "select key from fanfare.announcement_keys")
	pgtest.Exec(t, conn, "alter schema fanfare rename to copy")
	migrate(t, url, "copy")

	require.NotEqual(t, key, pgtest.Query[[]byte](t, conn, "select key from copy.announcement_keys"))
	require.NotContains(t, pgtest.Query[[]string](t, conn, "select array(select name from copy._listen())"), channel)
}
