package pgbacklog

import (
	"regexp"
	"strings"
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// These tests check the privilege rules in functions/README.md. They take the functions from the
// catalog, so that they also cover new ones.

// documentedWrappers returns the SQL reference's example of SECURITY DEFINER wrappers, granted to role.
func documentedWrappers(t *testing.T, role string) string {
	t.Helper()
	example := testenv.ReadDoc(t, "docs/reference/sql.md").Section(t, "Restrict a role to certain channels").Block(t, "sql", "")
	return strings.ReplaceAll(example, "to billing;", "to "+role+";")
}

// dialWithWrappers connects to a new database that has Fanfare's schema and the documented wrappers.
func dialWithWrappers(t *testing.T) *pgx.Conn {
	t.Helper()
	conn := pgtest.Dial(t, newMigratedDatabase(t))
	pgtest.Exec(t, conn, documentedWrappers(t, "current_user"))
	return conn
}

// functionsWhere returns the signatures of the functions and wrappers that meet a condition on pg_proc.
func functionsWhere(t *testing.T, conn *pgx.Conn, condition string) []string {
	t.Helper()
	return pgtest.Query[[]string](t, conn, `select array(select format('%s', oid::pg_catalog.regprocedure) from pg_proc
		where pronamespace in (to_regnamespace('fanfare'), to_regnamespace('billing_api')) and `+condition+` order by 1)`)
}

// shadowTypesSQL hides each built-in type behind a shell type in public, which no variable can have.
const shadowTypesSQL = `do $$ declare n name; begin
	for n in select typname from pg_type where typnamespace = 'pg_catalog'::regnamespace loop
		execute format('create type public.%I', n);
	end loop; end $$`

// The test creates each function again without its search_path clause, on a path that has neither
// the built-in types nor Fanfare's. Helpers count too, because SECURITY DEFINER functions call them.
func TestDefiner_VariableTypesIgnoreSearchPath(t *testing.T) {
	t.Parallel()
	conn := dialWithWrappers(t)
	pgtest.Exec(t, conn, shadowTypesSQL+"; set search_path = public, pg_catalog; set check_function_bodies = on")
	functions := functionsWhere(t, conn, "prolang = (select oid from pg_language where lanname = 'plpgsql')")
	require.NotEmpty(t, functions)
	searchPathClause := regexp.MustCompile(`(?m)^ SET search_path .*$`)
	for _, function := range functions {
		definition := pgtest.Query[string](t, conn, "select pg_get_functiondef(to_regprocedure($1))", function)
		if _, err := conn.Exec(t.Context(), searchPathClause.ReplaceAllString(definition, "")); err != nil {
			t.Errorf("%s: %v", function, err)
		}
	}
	assert.Empty(t, functionsWhere(t, conn, `prosrc ~* '%rowtype|[.][a-z_]+%type'`), "the type depends on a table's name")
}

func TestDefiner_TakesNoCodeFromCaller(t *testing.T) {
	t.Parallel()
	conn := dialWithWrappers(t)
	for problem, condition := range map[string]string{
		"lacks a safe search_path": "(proconfig && array['search_path=fanfare, pg_temp', 'search_path=pg_catalog, pg_temp']) is not true",
		"takes a pseudo-type or a cursor": `exists (select from pg_type t
			where t.oid = any (proargtypes) and (typtype = 'p' or typname ~ 'refcursor'))`,
		"runs dynamic SQL":     `regexp_replace(prosrc, '--.*', '', 'gn') ~* '[[:<:]]execute[[:space:]]'`,
		"is granted to PUBLIC": "has_function_privilege('public', oid, 'execute')",
	} {
		assert.Empty(t, functionsWhere(t, conn, "prosecdef and "+condition), problem)
	}
}

func TestDefiner_TriggerFunctionsRefuseOtherTables(t *testing.T) {
	t.Parallel()
	conn := dialWithWrappers(t)
	functions := functionsWhere(t, conn, "prosecdef and prorettype = 'trigger'::regtype")
	require.NotEmpty(t, functions)
	// The tables have the same names as Fanfare's, but no columns, so reading a column before the
	// check causes a different error.
	for _, table := range pgtest.Query[[]string](t, conn, "select array(select tablename::text from pg_tables where schemaname = 'fanfare')") {
		pgtest.Exec(t, conn, "create temporary table "+table+" ()")
		for _, function := range functions {
			pgtest.Exec(t, conn, "create or replace trigger t after insert on "+table+" for each row execute function "+function)
			_, err := conn.Exec(t.Context(), "insert into "+table+" default values")
			require.True(t, hasCode(err, codeInsufficientPrivilege), "%s on %s: %v", function, table, err)
		}
	}
}
