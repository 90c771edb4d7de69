package pgtest

import (
	"testing"

	"github.com/stretchr/testify/require"
)

// TrapPath is a search_path on which the objects of [SetTraps] hide the built-in ones.
const TrapPath = "trap,pg_catalog"

// trapsSQL counts calls in a sequence, which also records those whose errors the caller ignores. It
// skips the functions that PL/pgSQL cannot declare. A type's trap is a shell type, which no value
// can have.
const trapsSQL = `
create schema trap;
grant usage on schema trap to public;
create sequence trap.calls;
grant all on trap.calls to public;
set local check_function_bodies = off;
do $$
declare
  c_body constant text := $b$ begin raise 'trap % called', pg_catalog.nextval('trap.calls'); end $b$;
  r record;
begin
  for r in
    select proname, oidvectortypes(proargtypes) as arguments, prorettype::regtype as result from pg_proc p
     where pronamespace = 'pg_catalog'::regnamespace and proname <> 'void_send' and not exists (
       select from pg_type t where t.oid = any (proargtypes::oid[] || prorettype) and typtype = 'p'
          and typname !~ '^(any.+|void|record)$')
  loop
    execute format('create function trap.%I(%s) returns %s language plpgsql as %L', r.proname, r.arguments, r.result, c_body);
  end loop;
  execute format('create function trap.unnest(text[]) returns setof text language plpgsql as %L', c_body);
  for r in
    select oprname, oprleft::regtype, oprright::regtype, proname from pg_operator join pg_proc p on p.oid = oprcode
     where oprkind = 'b' and to_regprocedure(format('trap.%I(%s, %s)', proname, oprleft::regtype, oprright::regtype)) is not null
  loop
    execute format('create operator trap.%s (leftarg = %s, rightarg = %s, function = trap.%I)', r.oprname, r.oprleft, r.oprright, r.proname);
  end loop;
  for r in select typname from pg_type where typnamespace = 'pg_catalog'::regnamespace loop
    execute format('create type trap.%I', r.typname);
  end loop;
end $$`

// SetTraps creates the schema "trap", with a failing namesake of nearly every built-in function,
// operator and type. It changes no search_path.
func SetTraps(url string) error { return execute(url, trapsSQL) }

// RequireNoTrapCalled fails the test if a function or operator of [SetTraps] has run in a database.
func RequireNoTrapCalled(t testing.TB, url string) {
	t.Helper()
	require.False(t, Query[bool](t, Dial(t, url), "select is_called from trap.calls"), "a trap was called")
}
