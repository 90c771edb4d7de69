-- Functions for streaming a table's changes. send_row is the row trigger, and head() returns
-- the position at which to subscribe after reading the table.

-- Returns the JSON object p_row with only the keys listed in p_keys. Returns null if p_row is
-- not an object.
create or replace function _pick_keys(p_row jsonb, p_keys text[]) returns jsonb language sql immutable as $$
  select case jsonb_typeof(p_row) when 'object' then p_row - array(select jsonb_object_keys(p_row - p_keys)) end
$$;

-- Sends one row change. This is the part of send_row that needs the schema owner's privileges.
-- Unlike internal functions, it has no leading underscore, because applications need EXECUTE on it.
--
-- An error here would abort the application's write, so no row value may cause an error.
-- If a change exceeds the frame size limit, it is truncated to the source table's primary key
-- columns. A change that still cannot be sent, for example because its scope is invalid, is
-- stored in dead_letters. Error: 22023 invalid channel.
--
-- send_row can also request truncation, by making "truncated" the first field of the change.
--
-- Any role can LISTEN, so the NOTIFY payload must not contain the row's values. The frame is
-- therefore sent with by_pointer set, which makes replicas read it from the database instead.
create or replace function send_change(channel text, scope text, change text, source regclass) returns void
language plpgsql volatile strict security definer set search_path from current as $$
declare
  v_payload  bytea := convert_to(change, 'UTF8');
  v_truncate boolean := starts_with(change collate "C", '{"truncated"');
  v_change   jsonb;
  v_key      text[];
begin
  -- Fast path: a change with a valid scope and size is sent without a costly exception block.
  if not v_truncate then
    if _send(channel collate "C", scope, v_payload, 'application/json', '', null, true, p_fast_path_only => true) then return; end if;
  end if;
  perform _check_text('channel', channel, 1, 255);
  if v_truncate or octet_length(v_payload) > (select bytes from _max_frame_bytes()) then
    v_key := array(select a.attname from pg_constraint c join pg_attribute a on a.attrelid = c.conrelid and a.attnum = any (c.conkey)
                    where c.conrelid = source and c.contype = 'p');
    v_change := change::jsonb;
    v_change := v_change || jsonb_build_object('new', _pick_keys(v_change->'new', v_key), 'old', _pick_keys(v_change->'old', v_key), 'truncated', true);
    v_payload := convert_to(v_change::text, 'UTF8');
  end if;
  begin
    perform _check_frame(channel collate "C", scope, v_payload, '', '', null, null, null, null);
  exception when invalid_parameter_value then
    insert into dead_letters (created, rejected, reason, by_pointer, channel, scope, content_type, event_type, payload)
    values (clock_timestamp(), clock_timestamp(), sqlerrm, true, channel, scope, 'application/json', '', v_payload);
    return;
  end;
  -- This call is outside the block above, because a write in that block would consume a
  -- subtransaction ID for each row.
  perform _send(channel collate "C", scope, v_payload, 'application/json', '', null, true);
end $$;

-- An AFTER ROW trigger function with the arguments (channel [, scope_column [, column ...]]).
-- It sends {op, table, new, old}. Errors: 39P01 wrong kind of trigger, 22023 invalid channel,
-- 42703 unknown column.
--
-- It must not be SECURITY DEFINER, because to_jsonb runs casts that the table's owner defines.
-- Those casts would get the schema owner's privileges. Since send_row runs as the calling role,
-- it cannot call internal functions.
create or replace function send_row() returns trigger
language plpgsql volatile security invoker set search_path from current as $$
declare
  v_template     text := '{"op": "%s", "table": %s, "old": %s, "new": %s}'; -- faster than building jsonb
  v_scope_column text := nullif(tg_argv[1], '');
  v_table        text := tg_table_name;
  v_new          jsonb;
  v_old          jsonb;
  v_new_scope    text;
  v_old_scope    text;
  v_selected_new jsonb;
  v_selected_old jsonb;
  v_column       text;
  v_ignored      text; -- unused result of send_change; an assignment is cheaper than PERFORM
begin
  if tg_when <> 'AFTER' or tg_level <> 'ROW' then
    raise exception using errcode = '39P01', message = format('fanfare: trigger %I on %I must be AFTER ... FOR EACH ROW to use send_row', tg_name, tg_table_name);
  elsif tg_nargs = 0 then
    raise exception using errcode = '22023', message = format('fanfare: trigger %I on %I must pass a channel to send_row', tg_name, tg_table_name);
  elsif to_regproc('send_change') is null then
    -- send_change is invisible if the role lacks USAGE on its schema. Report that cause, because
    -- PostgreSQL would only say that the function does not exist.
    raise exception using errcode = '42501', message = format('fanfare: permission denied: role %I needs USAGE on the schema of send_row', current_user);
  end if;
  if pg_partition_root(tg_relid) is not null then
    v_table := (pg_identify_object_as_address('pg_class'::regclass, pg_partition_root(tg_relid), 0)).object_names[2];
  end if;
  begin
    v_new := to_jsonb(new);
    v_old := to_jsonb(old);
  exception when data_exception then
    -- The json type accepts values that jsonb rejects, such as "\u0000". Convert one column at
    -- a time, and truncate the change to its primary key if it would include such a value.
    v_new := case when tg_op <> 'DELETE' then '{}' end;
    v_old := case when tg_op <> 'INSERT' then '{}' end;
    for v_column in select attname from pg_attribute where attrelid = tg_relid and attnum > 0 and not attisdropped loop
      begin
        execute format('select $1 || jsonb_build_object(%1$L, ($2).%1$I), $3 || jsonb_build_object(%1$L, ($4).%1$I)', v_column)
           into v_new, v_old using v_new, new, v_old, old;
      exception when data_exception then
        -- Convert the value to text instead of omitting it, since this may be the scope column.
        execute format('select $1 || jsonb_build_object(%1$L, ($2).%1$I::text), $3 || jsonb_build_object(%1$L, ($4).%1$I::text)', v_column)
           into v_new, v_old using v_new, new, v_old, old;
        if tg_nargs <= 2 or v_column = any (tg_argv[2:]) then
          v_template := '{"truncated": true, "op": "%s", "table": %s, "old": %s, "new": %s}';
        end if;
      end;
    end loop;
  end;
  v_new_scope := coalesce(coalesce(v_new, v_old)->>v_scope_column, '');
  v_old_scope := coalesce(coalesce(v_old, v_new)->>v_scope_column, '');

  -- tg_argv[1] is the scope column, and later arguments list the columns to send.
  for i in (case when v_scope_column is null then 2 else 1 end) .. tg_nargs - 1 loop
    if not coalesce(v_new, v_old) ? tg_argv[i] then
      raise exception using errcode = '42703', message = format('fanfare: trigger %I on %I names column "%s", which does not exist', tg_name, tg_table_name, tg_argv[i]);
    end if;
    continue when i = 1;
    -- An INSERT has no old row and a DELETE has no new row. The missing row stays null, because
    -- jsonb_set returns null when given a null value.
    v_selected_new := jsonb_set(coalesce(v_selected_new, '{}'), tg_argv[i:i], v_new->tg_argv[i]);
    v_selected_old := jsonb_set(coalesce(v_selected_old, '{}'), tg_argv[i:i], v_old->tg_argv[i]);
  end loop;
  if tg_nargs > 2 then
    v_new := v_selected_new;
    v_old := v_selected_old;
  end if;

  if v_new_scope = v_old_scope then
    v_ignored := send_change(tg_argv[0], v_new_scope,
      format(v_template, lower(tg_op collate "C"), to_json(v_table), coalesce(v_old, 'null'), coalesce(v_new, 'null')), tg_relid);
  else
    v_ignored := send_change(tg_argv[0], v_old_scope, format(v_template, 'delete', to_json(v_table), v_old, 'null'), tg_relid);
    v_ignored := send_change(tg_argv[0], v_new_scope, format(v_template, 'insert', to_json(v_table), 'null', v_new), tg_relid);
  end if;
  return null;
end $$;

-- Returns a stream's newest position, which is 0-0 if the stream does not exist. STABLE makes
-- it use the snapshot of the calling statement. Error: 22023 invalid argument.
create or replace function head(channel text, scope text) returns text
language plpgsql stable security definer set search_path from current set enable_seqscan = off as $$
begin
  perform _check_text('channel', channel, 1, 255), _check_text('scope', scope, 0, 255);
  return coalesce((select format('%s-%s', s.epoch # s.head_origin, s.head) from streams s
                    where s.channel = head.channel collate "C" and s.scope = head.scope collate "C"), '0-0');
end $$;
