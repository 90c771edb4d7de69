-- Returns the roles that can fire a send_row or send_signals trigger of schema $1 but cannot call
-- send_change, and the triggers' tables. $2 is a table, or null for all. A path says that an event
-- on the source causes an event on the target.
--
-- A foreign key action evaluates WHEN clauses as the owner of the target, who is a direct writer.
-- From PostgreSQL 18, send_row runs as that owner too.
--
-- pg_relation_is_updatable waits for a lock on the view, while stream_table blocks writes. It is
-- therefore called only for views that lead to a streamed table, and not for materialized views.
with recursive event(name, bit) as (values ('insert', 4), ('delete', 8), ('update', 16), ('truncate', 32)),
path(source, source_event, target, target_event, kind) as (
  select confrelid, a.event, conrelid, case a.action when 'c' then a.event else 'update' end, 'foreign key'
    from pg_constraint, lateral (values ('delete', confdeltype), ('update', confupdtype)) a(event, action)
   where contype = 'f' and a.action in ('c', 'n', 'd') and current_setting('server_version_num')::int < 180000
  union all
  select inhparent, name, inhrelid, name, 'inheritance' from pg_inherits, event
  union all
  select ev_class, name, refobjid, name, 'rule'
    from pg_rewrite r join pg_depend d on d.classid = 'pg_rewrite'::regclass and d.objid = r.oid, event
   where refclassid = 'pg_class'::regclass and refobjid <> ev_class
     and ev_class not in (select oid from pg_class where relkind = 'm')),
write(streamed, function, relation, event) as (
  select tgrelid, proname, tgrelid, name from pg_trigger join pg_proc p on p.oid = tgfoid, event
   where proname in ('send_row', 'send_signals') and pronamespace = quote_ident($1::text)::regnamespace
     and tgtype & bit <> 0 and tgenabled <> 'D'
     and ($2::oid is null or $2::oid in (tgrelid, pg_partition_root(tgrelid)))
  union
  select streamed, function, source, source_event from write join path on target = relation and target_event = event
   where case kind when 'foreign key' then function = 'send_row'
                   when 'rule' then pg_relation_is_updatable(source, true) & (select bit from event where name = write.event) <> 0
                   else true end)
select string_agg(distinct quote_ident(rolname), ', ') as roles,
       string_agg(distinct coalesce(pg_partition_root(streamed), streamed)::regclass::text, ', ') as tables
  from pg_roles r, write
 where not starts_with(rolname, 'pg_')
   and not (has_schema_privilege(r.oid, $1::text, 'usage')
            and has_function_privilege(r.oid, format('%I.send_change', $1::text)::regproc, 'execute'))
   and case when event in ('insert', 'update') then has_any_column_privilege(r.oid, relation, event)
            else has_table_privilege(r.oid, relation, event) end
