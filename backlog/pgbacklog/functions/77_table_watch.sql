-- Notices the changes to streamed tables that fire no trigger, and makes subscribers reload. The table
-- streamed_tables records each table's state, which replicas compare with the catalog. Triggers that
-- were written by hand have no record, because dropping one does not show whether that was meant.

-- Returns a table and its partitions, each with its file and the version of its attachment. Unlike
-- pg_partition_tree, this function takes no locks.
create or replace function _table_tree(p_table oid) returns table (relation oid, file oid, attached xid)
language sql stable as $$
  with recursive tree(oid, attached) as (
    select p_table, null::xid
    union all
    select i.inhrelid, i.xmin from tree t, lateral (select *, xmin from pg_inherits i where i.inhparent = t.oid offset 0) i
     where not i.inhdetachpending)
  select c.oid, c.relfilenode, t.attached from tree t, lateral (select * from pg_class c where c.oid = t.oid offset 0) c
$$;

-- Returns the state of a table. "definition" is null if a row trigger is missing or disabled.
-- "column_versions" changes with any change to a column.
--
-- "parts" lists the things that subscribers' data depends on, and whose change or removal fires no
-- trigger. A trigger's xmin changes when it is disabled or enabled, and a partition's file when it is
-- truncated or rewritten. Additions to the list are harmless, except for partitions with rows.
create or replace function _table_state(p_table oid, p_trigger name, out definition text, out file oid,
  out column_versions bigint, out parts text[])
language plpgsql stable as $$
begin
  select case when g.tgnargs <= 3 then 'signals' -- rows depend on the listed columns and the key
              else md5(concat(g.tgargs, (select k.conkey from pg_constraint k where k.conrelid = p_table and k.contype = 'p')))
         end
    into definition
    from pg_trigger g
   where g.tgrelid = p_table and g.tgname = p_trigger and g.tgenabled <> 'D'
     and (g.tgtype & 8 <> 0 -- DELETE; signals have a second trigger for that
          or exists (select from pg_trigger o
                      where o.tgrelid = p_table and o.tgname = (p_trigger || '_old')::name and o.tgenabled <> 'D'));
  file := (select c.relfilenode from pg_class c where c.oid = p_table);
  select sum(a.xmin::text::bigint),
         array_agg(concat_ws(' ', 'column', a.attnum, a.atttypid, a.attname) order by a.attnum)
    into column_versions, parts
    from pg_attribute a where a.attrelid = p_table and a.attnum > 0 and not a.attisdropped;
  parts := coalesce(parts, '{}') || array(
    select concat_ws(' ', 'label', e.oid, e.enumlabel)
      from pg_attribute a, lateral (select * from pg_enum e where e.enumtypid = a.atttypid offset 0) e
     where a.attrelid = p_table and a.attnum > 0 and a.atttypid >= 16384 -- the types that users define
    union all
    select p.part from _table_tree(p_table) t, lateral (
      select concat_ws(' ', 'partition', t.relation, t.file, t.attached) where t.attached is not null
      union all
      select concat_ws(' ', 'trigger', t.relation, g.xmin, g.tgenabled) from pg_trigger g
       where g.tgrelid = t.relation and g.tgname = p_trigger offset 0) p(part)
     order by 1);
end $$;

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

-- Reports whether a table has a partition with rows that is not among p_parts.
create or replace function _has_new_rows(p_table oid, p_parts text[]) returns boolean
language plpgsql volatile set lock_timeout = '10ms' as $$
begin
  return exists (select from _table_tree(p_table) t
                  where case when t.attached is not null
                              and concat_ws(' ', 'partition', t.relation, t.file, t.attached) <> all (p_parts)
                             then pg_relation_size(t.relation) > 0 end);
exception when lock_not_available then
  return true;
end $$;

-- Reports whether a table has changed since its record was written, so that subscribers must reload.
create or replace function _must_reload(s streamed_tables, p_table oid) returns boolean language plpgsql volatile as $$
declare
  x pg_catalog.record := _table_state(p_table, s.trigger_name);
begin
  return (p_table, x.definition) is distinct from (s.relation, s.definition)
      -- ALTER TABLE can rewrite values. TRUNCATE has a trigger, and VACUUM FULL changes no column.
      or (x.file <> s.file and x.column_versions <> s.column_versions) is true
      or exists (select from (select unnest(s.parts) except select unnest(x.parts)) gone(part)
                  -- Enabling the triggers for logical replication is part of their setup.
                  where gone.part not like 'trigger % O' or not exists (
                    select from pg_trigger g where g.tgrelid = p_table and g.tgname = s.trigger_name and g.tgenabled in ('A', 'R')))
      or _has_new_rows(p_table, s.parts);
end $$;

-- Keeps a change that replicas have not yet seen from being forgotten when stream_table replaces the
-- triggers. A null definition causes a reload at the next check.
create or replace function _keep_pending_reload(p_table oid, p_channel text) returns void language plpgsql volatile as $$
begin
  update streamed_tables s set definition = null
   where s.channel = p_channel and case when _recorded_table(s) = p_table then _must_reload(s, p_table) end;
end $$;

-- Records that a table is streamed to a channel, or that it has been unstreamed on purpose, whichever
-- its triggers say. A null channel stands for all. A known table keeps its definition until the next check.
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
                                      file, column_versions, parts)
    values (r.nspname, r.relname, r.channel, p_table, r.name, r.signals, r.definition, r.file, r.column_versions, r.parts)
    on conflict (schema_name, table_name, channel) do update
      set trigger_name = r.name, signals = r.signals, unstreamed = false,
          parts = case when p_channel is null then s.parts else r.parts end; -- stream_table has replaced the triggers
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
create or replace function _watch_tables(p_lock_timeout_ms int) returns table (channel text, reloaded timestamptz, broken boolean)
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
            where (c.relation, x.definition, x.file, x.column_versions, x.parts)
                  is distinct from (t.relation, t.definition, t.file, t.column_versions, t.parts)
            order by c.relation is null
  loop
    s := r.stored;
    perform from streamed_tables t where t.ctid = r.row_tid for update skip locked;
    continue when not found; -- another replica was first
    s.unstreamed := r.definition is null and (s.unstreamed or _has_other_trigger(r.stored, r.relation));
    v_reload := not s.unstreamed and _must_reload(r.stored, r.relation);
    update streamed_tables t
       set relation = r.relation, definition = r.definition, file = r.file, column_versions = r.column_versions,
           parts = r.parts, unstreamed = s.unstreamed,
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
    select t.channel collate "default", coalesce(max(t.reloaded), 'epoch'), bool_or(t.definition is null and t.relation is not null)
      from streamed_tables t
     where not t.unstreamed and (t.reloaded > now() - interval '1 hour' or t.definition is null and t.relation is not null)
     group by 1;
end $$;

-- Sends a reload to those of a replica's subscribed scopes that _watch_tables could not know, because they
-- had no open stream. A later signal has the same effect, but a later row change does not. While the
-- channel is broken, it sends a reload to each scope once a minute.
create or replace function _reload_scopes(p_channel text, p_scopes text[], p_broken boolean, p_lock_timeout_ms int)
returns void
language plpgsql volatile security definer set search_path from current
  set random_page_cost = 0 set enable_bitmapscan = off set jit = off as $$
declare
  r pg_catalog.record;
begin
  perform set_config('lock_timeout', p_lock_timeout_ms::text, true);
  lock table outbox in access share mode; -- first, as in a restore
  select t as stored, t.signals, t.reloaded into r from streamed_tables t where t.channel = p_channel and not t.unstreamed
   order by t.reloaded desc nulls last, t.relation is null limit 1;
  if not found then return; end if;
  p_scopes := array(
    select n.scope from unnest(p_scopes) n(scope)
     where (select t.sealed or t.head > 0 and not t.closed and case when p_broken then t.updated > now() - interval '1 minute'
                                                                    else r.signals or t.created < r.reloaded end
              from streams t where t.channel = p_channel and t.scope = n.scope order by t.generation desc limit 1) is not true);
  -- A key lets each scope reload once for all replicas. The reserved channel keeps it apart from other keys.
  with scopes as (
    select scope, _key_hash('fanfare.reloads', p_channel || E'\n' || scope,
                            concat(_micros(r.reloaded), ' ', case when p_broken then _micros(now()) / 60000000 end)) as hash
      from unnest(p_scopes) scope),
  stored as (
    insert into idempotency_keys (key_hash, digest, epoch, sequence, expires)
    select hash, '', 0, 0, now() + interval '1 hour' from scopes order by hash on conflict do nothing returning key_hash)
  select array(select scope from scopes where hash in (select key_hash from stored)) into p_scopes;
  perform _send_reload(r.stored, p_scopes);
end $$;

-- Returns the streamed tables that have none of their triggers, although unstream_table was not called.
create or replace function _tables_without_triggers() returns table (name text, channel text)
language sql stable security definer set search_path from current as $$
  select c.relation::regclass::text, s.channel from streamed_tables s, _recorded_table(s) c(relation)
   where not s.unstreamed and c.relation is not null and not _has_other_trigger(s, c.relation)
     and not exists (select from pg_trigger g where g.tgrelid = c.relation and starts_with(g.tgname, s.trigger_name) offset 0)
   order by 1, 2
$$;
