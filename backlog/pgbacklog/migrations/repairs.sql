-- Lists the problems in schema $1: missing or outdated rows, wrong privileges and wrong
-- search paths. Each result row has a description and a statement that repairs the
-- problem. Run the statements in the order returned. They also set up the initial rows
-- and privileges of a new schema. Replicas can start despite a problem that is marked as optional.
with relations as (
  -- Grantee 0 is PUBLIC.
  select c.oid, exists (select from aclexplode(c.relacl) a where a.grantee = 0) as granted_to_public
    from pg_class c, fanfare.fanfare_version v
   where c.relnamespace = quote_ident($1)::regnamespace and c.relname = any (v.relations)),
functions as (
  select p.oid, p.proname, p.proowner, p.proconfig,
         p.proname ~ '^(signal|send_signals|send_row_.+)$' and p.proname <> 'send_row_obsolete' as needs_public,
         has_function_privilege('public', p.oid, 'execute') as granted_to_public
    from pg_proc p, fanfare.fanfare_version v
   where p.pronamespace = quote_ident($1)::regnamespace
     and p.proname || '(' || replace(replace(oidvectortypes(p.proargtypes), quote_ident($1) || '.', ''), '"', '')
       || ')' = any (v.functions))
select r.problem, r.statement, r.step = 7 as optional from (
  select 1, 'functions refer to another schema name',
         format('alter function %s set search_path from current', f.oid::regprocedure)
    from functions f, unnest(f.proconfig) c(setting)
   where starts_with(c.setting, 'search_path=')
     and replace(c.setting, '"', '') <> replace('search_path=' || $1 || ', pg_temp', '"', '')
  union all
  -- The schema may be a copy, whose readers must not hold the key of the original.
  select 2, 'the settings are missing or name another notify channel',
         format('insert into settings (notify_channel) values (%L) '
                'on conflict (only_row) do update set notify_channel = excluded.notify_channel; '
                'delete from announcement_keys where true; select _add_announcement_key()', 'fanfare_' || $1)
   where not exists (select from fanfare.settings g where g.notify_channel = 'fanfare_' || $1)
  union all
  select 3, 'the notification signing key is missing', 'select _add_announcement_key()'
   where not exists (select from fanfare.announcement_keys)
     and exists (select from fanfare.settings g where g.notify_channel = 'fanfare_' || $1) -- otherwise step 2 adds one
  union all
  -- announcement_config caches the notification settings and the newest signing key. The
  -- outer_pad column is derived from the key, so a mismatch means that the key has changed.
  -- The repair is a no-op update, which fires the trigger that rebuilds the cache.
  select 4, 'the cached notification settings are out of date',
         'update settings set notify_channel = notify_channel where only_row'
   where not exists (
     select from fanfare.announcement_config a join fanfare.settings g using (notify_channel, inline_bytes)
      where a.outer_pad = (select k.outer_pad from fanfare.announcement_keys k order by k.key_id desc limit 1))
  union all
  select 5, 'PUBLIC can access tables', format('revoke all on %s from public', t.oid::regclass) from relations t
   where t.granted_to_public
  union all
  -- PostgreSQL's default lets PUBLIC execute every function. If PUBLIC cannot execute any
  -- internal function (named with a leading underscore), that default was already
  -- revoked. Any remaining grants are then deliberate and are kept.
  select 6, 'PUBLIC can execute internal functions',
         format('revoke all on function %s from public', f.oid::regprocedure)
    from functions f where f.granted_to_public and not f.needs_public
     and exists (select from functions i where i.granted_to_public and starts_with(i.proname, '_'))
  union all
  -- Every role that writes to a streamed table may call these functions. Replicas do not, and one
  -- that migrates at startup must not fail because its role cannot make this repair.
  select 7, 'PUBLIC cannot execute the functions that triggers call',
         format('grant execute on function %s to public', f.oid::regprocedure)
    from functions f where f.needs_public and not f.granted_to_public and pg_has_role(f.proowner, 'usage')
) r(step, problem, statement) order by r.step
