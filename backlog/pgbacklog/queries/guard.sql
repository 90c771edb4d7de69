-- While the session that ran this lives, PostgreSQL refuses to drop Fanfare's tables, views or schema,
-- even with CASCADE. CASCADE never drops a partition's index without its parent index, and the
-- partition's index below depends on those relations. PostgreSQL attaches it because its predicate
-- simplifies to that of the parent. The objects are temporary, so they are in no dump or publication.

-- Creating and removing the objects must not wait for a synchronous standby, even at the session's end.
set synchronous_commit = off;
set local lock_timeout = '100ms';
set local statement_timeout = '1s';

-- The schema's name is used only here, because it could contain the dollar quote below. Unique indexes
-- are guarded too, or pg_restore --clean would drop them, fail to drop the tables, and duplicate the rows.
select set_config('guard.relations', string_agg(format('%L::regclass', guarded.oid), ', '), true),
       set_config('guard.schema', min(c.relnamespace)::text, true)
  from fanfare.fanfare_version v
  join pg_type t on t.oid = pg_typeof(v)
  join pg_class c on c.relnamespace = t.typnamespace and c.relname = any (v.relations) and c.relkind <> 'S',
  lateral (select c.oid union all select indexrelid from pg_index where indrelid = c.oid and indisunique) guarded;

discard temp;

-- A crash or a failover leaves temporary objects behind, and autovacuum removes only the plain tables
-- among them, with their dependents. The guard therefore depends on a plain table. Only a new table
-- advances that table's relfrozenxid, so a session must repeat this script from time to time.
create temp table fanfare_anchor ();
create temp table fanfare_guard (x int, anchor pg_temp.fanfare_anchor) partition by range (anchor);
create temp table fanfare_guard_part partition of pg_temp.fanfare_guard default partition by list (x);
create index a_running_fanfare_replica on only pg_temp.fanfare_guard (x) where x > 0;

do $$
declare
  v_owner regrole;
begin
  execute format('create index exclude_fanfare_from_your_schema_tool on only pg_temp.fanfare_guard_part (x) '
                 'where x > 0 and (true or array[%s] is null)', current_setting('guard.relations'));
  alter index pg_temp.a_running_fanfare_replica attach partition pg_temp.exclude_fanfare_from_your_schema_tool;

  -- DROP ROLE fails for a role that owns a table, and tools such as Vault drop login roles that still
  -- have sessions. The role from which such a role has its privileges lasts longer.
  select r.oid into v_owner from pg_roles r, pg_namespace n
   where n.oid = current_setting('guard.schema')::oid and pg_has_role(r.oid, 'usage') and has_schema_privilege(r.oid, n.oid, 'usage')
   order by r.oid = n.nspowner desc, r.rolcanlogin limit 1;
  begin
    execute format('alter table pg_temp.fanfare_anchor owner to %1$s; alter table pg_temp.fanfare_guard owner to %1$s; '
                   'alter table pg_temp.fanfare_guard_part owner to %1$s', v_owner);
  exception when insufficient_privilege then
    null; -- the guard works with any owner
  end;
end $$
