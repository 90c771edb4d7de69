-- Notify channels. Any role can LISTEN and NOTIFY on a channel that it can name, so the names are
-- secret. They derive from the newest signing key, and from settings.notify_channel, which has the
-- schema's name. With N for the result of _notify_channel, the channels are:
--
--   N        announcements; see 30_announce.sql
--   N_send   wake-ups for the sequencer
--   N_tasks  wake-ups for a task group, whose name is the payload
--   N_moved  tells listeners that the key has been replaced
--
-- Listeners also accept wake-ups on fanfare_SCHEMA_tasks, from applications that insert tasks
-- themselves. Fanfare sends nothing there.
--
-- A function that holds the name or the key in a variable must turn off trace_notify and
-- debug_print_plan. Any caller can turn them on, and PostgreSQL would then send it those values.

-- Returns 128 bits of a hash, so the name does not reveal the key. The name is not stored, so that
-- it cannot outlive its key. The planner inlines this function.
create or replace function _notify_channel(c announcement_config) returns text language sql stable as $$
  select 'fanfare_' || encode(substr(sha256(c.outer_pad || convert_to(c.notify_channel, 'UTF8')), 1, 16), 'hex')
$$;

-- Returns how long listeners stay on a retired channel. Whoever knew its name can cause gaps in
-- ephemeral frames for that long.
create or replace function _retired_channel_lifetime() returns interval language sql immutable as $$
  select interval '1 day'
$$;

-- Records that the key behind a channel has been replaced, and tells the listeners.
create or replace function _retire_channel(p_name text) returns void language plpgsql volatile as $$
begin
  delete from retired_channels where name = p_name or retired < clock_timestamp() - _retired_channel_lifetime();
  insert into retired_channels values (p_name, clock_timestamp());
  perform pg_notify(p_name || '_moved', '');
end $$;

-- Makes the session listen to the schema's channels, and returns them as listener.Config.ListenSQL
-- describes. LISTEN runs here because monitoring roles and logs see the text of a client's statements.
--
-- The function runs with the caller's rights, so it needs SELECT on both tables. It fails at once
-- if a restore has locked them, because a waiting session would receive no notifications.
create or replace function _listen() returns table (label text, name text, retired boolean)
language plpgsql volatile set search_path from current set trace_notify = off set debug_print_plan = off as $$
declare
  c_label constant pg_catalog.text := 'fanfare_' || current_schema()::text;
begin
  lock table announcement_config, retired_channels in access share mode nowait;
  for label, name, retired in
    select case when suffix <> '_moved' then c_label || suffix end, _notify_channel(c) || suffix, false
      from announcement_config c, unnest(array['', '_send', '_tasks', '_moved']) suffix
    union all
    select c_label, r.name, true from retired_channels r
     where r.retired > now() - _retired_channel_lifetime()
       and r.name not in (select _notify_channel(c) from announcement_config c) -- its key is the newest again
    union all
    select c_label || '_tasks', c_label || '_tasks', false
  loop
    if name not in (select pg_listening_channels()) then execute format('listen %I', name); end if;
    return next;
  end loop;
end $$;
