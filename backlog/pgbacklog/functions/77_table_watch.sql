-- Notices the changes to streamed tables that fire no trigger, and makes subscribers reload. The table
-- streamed_tables records each table's state, which replicas compare with the catalog. Triggers that
-- were written by hand have no record, because dropping one does not show whether that was meant.

-- Returns the state of a table's triggers, partitions and storage. "definition" is null if a row trigger
-- is missing or disabled. "version" changes when one is disabled and enabled again. A partition's file
-- changes when it is truncated or rewritten.
create or replace function _table_state(p_table oid, p_trigger name, out definition text, out version xid,
  out file oid, out partition_files oid[])
language plpgsql stable as $$
begin
  select case when g.tgnargs <= 3 then 'signals' -- rows depend on the listed columns and the key
              else md5(concat(g.tgargs, (select k.conkey from pg_constraint k where k.conrelid = p_table and k.contype = 'p')))
         end,
         case g.tgenabled when 'O' then g.xmin end
    into definition, version
    from pg_trigger g
   where g.tgrelid = p_table and g.tgname = p_trigger and g.tgenabled <> 'D'
     and (g.tgtype & 8 <> 0 -- DELETE; signals have a second trigger for that
          or exists (select from pg_trigger o
                      where o.tgrelid = p_table and o.tgname = (p_trigger || '_old')::name and o.tgenabled <> 'D'));
  file := (select c.relfilenode from pg_class c where c.oid = p_table);
  partition_files := case when file = 0 then array(select p.file from _partitions(p_table) p order by 1) else '{}' end;
end $$;

-- Unlike pg_partition_tree, this function takes no locks.
create or replace function _partitions(p_table oid) returns table (relation oid, file oid) language sql stable as $$
  with recursive tree(oid) as (
    select p_table
    union all
    select i.inhrelid from tree t, lateral (select * from pg_inherits i where i.inhparent = t.oid offset 0) i
     where not i.inhdetachpending)
  select c.oid, c.relfilenode from tree t, lateral (select * from pg_class c where c.oid = t.oid offset 0) c
   where c.relfilenode <> 0
$$;

-- Returns the table that has a record's name or, after a rename, the table that still has its trigger.
create or replace function _recorded_table(s streamed_tables) returns oid language plpgsql stable as $$
begin
  return coalesce((select c.oid from pg_class c
                    where c.relname = s.table_name and c.relkind in ('r', 'p')
                      and c.relnamespace = (select n.oid from pg_namespace n where n.nspname = s.schema_name)),
                  (select c.oid from pg_class c where c.oid = s.relation and (s.unstreamed or exists (
                     select from pg_trigger g where g.tgrelid = c.oid and g.tgname = s.trigger_name))));
end $$;

-- Reports whether a trigger written by hand has taken the place of a record's triggers.
create or replace function _has_other_trigger(s streamed_tables, p_table oid) returns boolean language plpgsql stable as $$
begin
  return exists (select from pg_trigger g
                  where g.tgrelid = p_table and g.tgfoid in ('send_row()'::regprocedure, 'send_signals()'::regprocedure)
                    and not starts_with(g.tgname, s.trigger_name)
                    and position(convert_to(s.channel, 'UTF8') || decode('00', 'hex') in g.tgargs) = 1);
end $$;

-- Returns the row triggers that stream_table has created on a table. It leaves them out if the table's
-- owner cannot send, because unstream_table could not update their records.
create or replace function _stream_table_triggers(p_schema text, p_table oid)
returns table (channel text, name name, signals boolean) language sql stable as $q$
  select t.channel, t.name, t.signals from ({{triggers}}) t
   where t.relation = p_table and t.type & 5 = 5 and t.name ~ '^0_fanfare_' and not t.hand_written
     and has_function_privilege((select c.relowner from pg_class c where c.oid = p_table), 'send_change'::regproc, 'execute')
$q$;

-- Records that a table is streamed to a channel, or that it has been unstreamed on purpose, whichever
-- its triggers say. A null channel stands for all. A known table keeps its state until the next check.
create or replace function _record_table(p_table oid, p_channel text) returns void language plpgsql volatile as $$
declare
  r pg_catalog.record;
begin
  update streamed_tables s set unstreamed = true, definition = null
   where (p_channel is null or s.channel = p_channel) and not s.unstreamed and _recorded_table(s) = p_table
     and not exists (select from pg_trigger g where g.tgrelid = p_table and g.tgname = s.trigger_name);
  for r in select n.nspname, c.relname, t.*, x.*
             from pg_class c join pg_namespace n on n.oid = c.relnamespace,
                  _stream_table_triggers(current_schema(), p_table) t, _table_state(p_table, t.name) x
            where c.oid = p_table and (p_channel is null or t.channel = p_channel)
  loop
    update streamed_tables s set schema_name = r.nspname, table_name = r.relname -- the table was renamed
     where s.relation = p_table and s.channel = r.channel and _recorded_table(s) = p_table and not exists (
       select from streamed_tables o where (o.schema_name, o.table_name, o.channel) = (r.nspname, r.relname, r.channel));
    insert into streamed_tables as s (schema_name, table_name, channel, relation, trigger_name, signals, definition,
                                      version, file, partition_files)
    values (r.nspname, r.relname, r.channel, p_table, r.name, r.signals, r.definition, r.version, r.file, r.partition_files)
    on conflict (schema_name, table_name, channel) do update
      set trigger_name = r.name, signals = r.signals, version = r.version, unstreamed = false;
  end loop;
end $$;

-- Records the tables whose triggers did not come from a call of stream_table in this database, for
-- example because a dump of the application's schema created them.
create or replace function _record_new_tables() returns void language plpgsql volatile as $$
begin
  perform _record_table(t.tgrelid, null)
     from (select g.tgrelid, g.tgname from pg_trigger g
            where g.tgfoid in ('send_row()'::regprocedure, 'send_signals()'::regprocedure) and g.tgparentid = 0
              and g.tgtype & 5 = 5 and starts_with(g.tgname, '0_fanfare_')
           except
           select s.relation, s.trigger_name from streamed_tables s) t
    where (select c.relpersistence <> 't' and has_function_privilege(c.relowner, 'send_change'::regproc, 'execute')
             from pg_class c where c.oid = t.tgrelid);
end $$;
do $$ begin perform _record_new_tables(); end $$;

-- Reports whether a table has a partition with rows whose file is not in p_known.
create or replace function _has_new_rows(p_table oid, p_known oid[]) returns boolean
language plpgsql volatile set lock_timeout = '10ms' as $$
begin
  return exists (select from _partitions(p_table) p
                  where case when p.file <> all (p_known) then pg_relation_size(p.relation) > 0 end);
exception when lock_not_available then
  return true;
end $$;

-- Tells the subscribers of some scopes to reload. The op of a row channel is not "truncate", because
-- the table may still have rows.
create or replace function _send_reload(s streamed_tables, p_scopes text[]) returns void language plpgsql volatile as $$
begin
  insert into outbox (by_pointer, channel, scope, content_type, event_type, payload)
  select true, s.channel, scope, 'application/json', '', convert_to(case when s.signals then '{"op": "signal"}' else
           format('{"op": "reload", "truncated": true, "table": %s, "old": null, "new": null}', to_json(s.table_name)) end, 'UTF8')
    from unnest(p_scopes) scope;
  if found then perform _wake_sequencer(); end if;
end $$;

-- Compares the records with the catalog, and sends a reload to the open streams of each table that has
-- changed. Returns the channels for which the replica must call _reload_scopes: those that were reloaded
-- within the last hour, and those that are "broken" because a table has lost its triggers.
create or replace function _watch_tables(p_lock_timeout_ms int) returns table (channel text, broken boolean)
language plpgsql volatile security definer set search_path from current set jit = off as $$
declare
  r        pg_catalog.record;
  s        pg_catalog.record; -- a row of streamed_tables
  v_reload boolean;
  v_done   pg_catalog.text[] collate "C"; -- channels
begin
  perform set_config('lock_timeout', p_lock_timeout_ms::text, true);
  lock table outbox in access share mode; -- first, as in a restore
  for r in select t as stored, t.ctid as row_tid, c.relation, x.*
             from streamed_tables t, _recorded_table(t) c(relation), _table_state(c.relation, t.trigger_name) x
            where (c.relation, x.definition, x.version::text, x.file, x.partition_files)
                  is distinct from (t.relation, t.definition, t.version::text, t.file, t.partition_files)
            order by c.relation is null
  loop
    s := r.stored;
    perform from streamed_tables t where t.ctid = r.row_tid for update skip locked;
    continue when not found; -- another replica was first
    s.unstreamed := r.definition is null and (s.unstreamed or _has_other_trigger(r.stored, r.relation));
    v_reload := case when s.unstreamed then false
                     when (r.relation, r.definition) is distinct from (s.relation, s.definition) then true
                     when r.version::text <> s.version::text or not s.partition_files <@ r.partition_files then true
                     -- ALTER TABLE can rewrite values. TRUNCATE has a trigger, and VACUUM FULL changes no row.
                     when r.file <> s.file then exists (select from pg_class c join pg_attribute a on a.attrelid = c.oid
                                                         where c.oid = r.relation and a.xmin = c.xmin)
                     else _has_new_rows(r.relation, s.partition_files) end;
    update streamed_tables t
       set relation = r.relation, definition = r.definition, version = r.version, file = r.file,
           partition_files = r.partition_files, unstreamed = s.unstreamed,
           reloaded = case when v_reload or r.relation is null then now() else t.reloaded end
     where t.ctid = r.row_tid;
    continue when not v_reload or s.channel = any (v_done);
    v_done := v_done || s.channel;
    perform _send_reload(r.stored, array(select t.scope from streams t
                                          where t.channel = s.channel and not t.closed and not t.sealed
                                         union
                                         select o.scope from outbox o where o.channel = s.channel));
  end loop;
  perform _record_new_tables();
  -- A dropped table keeps its record for an hour, in case a table with its name follows.
  delete from streamed_tables
   where ctid = any (array(select t.ctid from streamed_tables t
                            where t.relation is null and t.reloaded < now() - interval '1 hour' for update skip locked));
  return query
    select t.channel collate "default", bool_or(t.definition is null and t.relation is not null) from streamed_tables t
     where not t.unstreamed and (t.reloaded > now() - interval '1 hour' or t.definition is null and t.relation is not null)
     group by 1;
end $$;

-- Sends a reload to those of a replica's subscribed scopes that _watch_tables cannot know, because they
-- have no open stream. While the channel is broken, it sends one to each scope once a minute.
create or replace function _reload_scopes(p_channel text, p_scopes text[], p_broken boolean, p_lock_timeout_ms int)
returns void
language plpgsql volatile security definer set search_path from current
  set random_page_cost = 0 set enable_seqscan = off set enable_bitmapscan = off set jit = off as $$
begin
  perform set_config('lock_timeout', p_lock_timeout_ms::text, true);
  p_scopes := array(
    select n.scope from unnest(p_scopes) n(scope)
     where not exists (select from outbox o where o.scope = n.scope and o.channel = p_channel offset 0)
       and (select t.sealed or t.head > 0 and not t.closed and not (p_broken and t.updated < now() - interval '1 minute')
              from streams t where t.channel = p_channel and t.scope = n.scope order by t.generation desc limit 1) is not true);
  perform _send_reload(s, p_scopes)
     from (select t from streamed_tables t where t.channel = p_channel and not t.unstreamed
            order by t.relation is null, t.reloaded desc nulls last limit 1) r(s);
end $$;

-- Returns the streamed tables that have none of their triggers, although unstream_table was not called.
create or replace function _tables_without_triggers() returns table (name text, channel text)
language sql stable security definer set search_path from current as $$
  select c.relation::regclass::text, s.channel from streamed_tables s, _recorded_table(s) c(relation)
   where not s.unstreamed and c.relation is not null and not _has_other_trigger(s, c.relation)
     and not exists (select from pg_trigger g where g.tgrelid = c.relation and starts_with(g.tgname, s.trigger_name) offset 0)
   order by 1, 2
$$;
