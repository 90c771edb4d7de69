-- Signing keys, the cached notification settings and schema-wide locks.

-- Adds a random key, which signs all later announcements (NOTIFY payloads) and names their channel. It
-- also precomputes the inner and outer pads of HMAC-SHA256 (RFC 2104): the key is padded to 64
-- bytes, and each byte is XORed with 54 (0x36) for the inner pad and with 92 (0x5c) for the
-- outer pad. "#" is PostgreSQL's XOR operator.
create or replace function _add_announcement_key() returns void language plpgsql volatile as $$
declare
  v_key   pg_catalog.bytea := sha256(convert_to(gen_random_uuid()::text || gen_random_uuid()::text, 'UTF8'));
  v_inner pg_catalog.bytea := v_key || decode(repeat('00', 32), 'hex');
  v_outer pg_catalog.bytea := v_inner;
begin
  for i in 0 .. 63 loop
    v_outer := set_byte(v_outer, i, get_byte(v_inner, i) # 92);
    v_inner := set_byte(v_inner, i, get_byte(v_inner, i) # 54);
  end loop;
  insert into announcement_keys (key, inner_pad, outer_pad) values (v_key, v_inner, v_outer);
end $$;

-- Every SECURITY DEFINER trigger function calls this for a table other than its own, before it reads
-- NEW or OLD. A role with EXECUTE could otherwise attach the function to a temporary table, whose
-- columns' casts would run as the schema's owner.
create or replace function _raise_wrong_table() returns void language plpgsql volatile as $$
begin
  raise exception using errcode = '42501', message = 'fanfare: permission denied: this trigger function is internal';
end $$;

-- Copies the settings and the newest key into announcement_config, so that a publish reads
-- only one row. "F1" is the version of the NOTIFY payload format.
create or replace function _refresh_announcement_config() returns trigger
language plpgsql security definer set search_path from current set trace_notify = off set debug_print_plan = off as $$
begin
  if tg_relid <> 'settings'::regclass and tg_relid <> 'announcement_keys'::regclass then
    perform _raise_wrong_table();
  end if;
  perform _retire_channel(_notify_channel(c)) from announcement_config c
    where c.outer_pad is distinct from (select k.outer_pad from announcement_keys k order by k.key_id desc limit 1);
  insert into announcement_config as a (notify_channel, inline_bytes, prefix, inner_prefix, outer_pad)
  select g.notify_channel, g.inline_bytes, p.prefix, k.inner_pad || convert_to(p.prefix, 'UTF8'), k.outer_pad
    from settings g, announcement_keys k, concat(E'F1\t', k.key_id, E'\t') p(prefix)
   order by k.key_id desc limit 1
  on conflict (only_row) do update
    set notify_channel = excluded.notify_channel, inline_bytes = excluded.inline_bytes, prefix = excluded.prefix,
        inner_prefix = excluded.inner_prefix, outer_pad = excluded.outer_pad;
  -- If the settings or all keys have been deleted, remove the cached copy so that publishes fail.
  delete from announcement_config where not exists (select from settings) or not exists (select from announcement_keys);
  return null;
end $$;
do $$ begin
  if not exists (select from pg_trigger where tgrelid = 'settings'::regclass and tgname = 'announcement_config') then
    create trigger announcement_config after insert or update or delete or truncate on settings
      for each statement execute function _refresh_announcement_config();
  end if;
  if not exists (select from pg_trigger
                  where tgrelid = 'announcement_keys'::regclass and tgname = 'announcement_config') then
    create trigger announcement_config after insert or update or delete or truncate on announcement_keys
      for each statement execute function _refresh_announcement_config();
  end if;
end $$;

-- Returns backlog.MinFrameLimit. A payload of up to this many bytes is valid whatever the settings
-- say, so callers need not read them. An older database can have a lower limit saved.
create or replace function _min_frame_limit() returns int language sql immutable as $$ select 4096 $$;

-- Returns the payload limit. If the settings are missing, as after a schema-only dump, it returns
-- the default, so that the application can still send and enqueue. The function returns a table
-- because the planner can then inline it.
create or replace function _max_frame_bytes() returns table (bytes int) language sql stable as $$
  select greatest(coalesce((select max_frame_bytes from settings), 1048576), _min_frame_limit())
$$;

-- Raises SQLSTATE 55000 (object_not_in_prerequisite_state). Other functions call this
-- function when they find that settings or announcement_config has no row.
create or replace function _raise_needs_repair() returns void language plpgsql stable as $$
begin
  raise exception using errcode = '55000', message = format(
    'fanfare: settings or announcement key missing, as after a schema-only dump or TRUNCATE; '
    'run fanfare migrate --schema %s',
    case when current_schema() ~ '^[A-Za-z0-9_]+$' then current_schema()::text
         else $s$'$s$ || replace(current_schema(), $s$'$s$, $s$'\''$s$) || $s$'$s$ end); -- quoted for a shell
end $$;

-- Locks one of the views named *_lock until the transaction ends. Returns false, without
-- waiting, if another transaction holds the lock.
create or replace function _try_lock(p_view regclass) returns boolean language plpgsql volatile as $$
begin
  execute format('lock table %s in share update exclusive mode nowait', p_view);
  return true;
exception when lock_not_available then
  return false;
end $$;
