-- Functions for streaming a table's rows. send_row is the trigger function, and head() returns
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
-- send_row can also request truncation, by making "truncated" the first field of the change. A
-- null scope stands for every scope of the channel that has an open stream or an outbox row.
--
-- A null change sends nothing. It tells replicas that stream_table or unstream_table changes the
-- triggers of the source, which needs no further grant this way. The scope is 'before' or 'after'.
--
-- send_row marks a change that has no usable scope with a control character in the scope, so
-- that resend refuses it too. chr(30) marks a missing column, and chr(31) an ambiguous "/".
--
-- The frame is sent with by_pointer set, which marks it as a table change in dead_letters. Its NOTIFY
-- then omits the row, so only the replicas that have subscribers read it.
create or replace function send_change(channel text, scope text, change text, source regclass) returns void
language plpgsql volatile security definer set search_path from current as $$
declare
  v_payload  pg_catalog.bytea := convert_to(change, 'UTF8');
  v_truncate boolean := starts_with(change collate "C", '{"truncated"');
  v_change   pg_catalog.jsonb;
  v_key      pg_catalog.text[];
begin
  -- Fast path: a change with a valid scope and size is sent without a costly exception block.
  if not v_truncate then
    if _send(channel collate "C", scope, v_payload, 'application/json', '', null, p_by_pointer => true,
             p_fast_path_only => true) then
      return;
    end if;
  end if;
  if change is null then
    if scope collate "C" = 'before' then
      perform _keep_pending_reload(source, channel collate "C");
    else
      perform _record_table(source, channel collate "C");
    end if;
    return;
  end if;
  perform _check_text('channel', channel, 1, 255);
  if scope is null then
    perform send_change(channel, n.scope, change, source)
       from (select s.scope from streams s
              where s.channel = send_change.channel collate "C" and not s.closed and not s.sealed
             union
             select o.scope from outbox o where o.channel = send_change.channel collate "C") n;
    return;
  end if;
  if v_truncate or octet_length(v_payload) > (select bytes from _max_frame_bytes()) then
    v_key := array(select a.attname
                     from pg_constraint c join pg_attribute a on a.attrelid = c.conrelid and a.attnum = any (c.conkey)
                    where c.conrelid = source and c.contype = 'p');
    begin
      -- The rows are converted separately, because together they may exceed the size limit of jsonb.
      select jsonb_object_agg(f.key,
        case when f.key in ('old', 'new') then _pick_keys(f.value::jsonb, v_key) else f.value::jsonb end)
        into v_change from json_each(change::json) f;
    exception when statement_too_complex then -- a value is nested too deeply to parse, so the rows stay empty
      v_change := split_part(change collate "C", ', "old": ', 1) || '}';
      v_change := v_change || jsonb_build_object('old', case when v_change->>'op' <> 'insert' then '{}'::jsonb end,
                                                 'new', case when v_change->>'op' <> 'delete' then '{}'::jsonb end);
    end;
    v_payload := convert_to((v_change || '{"truncated": true}')::text, 'UTF8');
  end if;
  begin
    perform _check_frame(channel collate "C", scope, v_payload, '', '', null);
  exception when invalid_parameter_value then
    insert into dead_letters (created, rejected, reason, by_pointer, channel, scope, content_type, event_type, payload)
    values (clock_timestamp(), clock_timestamp(),
            case when starts_with(scope collate "C", chr(30)) and source is not null
                   then format('fanfare: a scope column of %s does not exist',
                               coalesce(pg_partition_root(source), source))
                 when strpos(scope collate "C", chr(31)) > 0
                   then 'fanfare: scope is ambiguous, because a scope column other than the last contains "/"'
                 else sqlerrm end,
            true, channel, scope, 'application/json', '', v_payload);
    return;
  end;
  -- This call is outside the block above, because a write in that block would consume a
  -- subtransaction ID for each row.
  perform _send(channel collate "C", scope, v_payload, 'application/json', '', null, p_by_pointer => true);
end $$;

-- A function for AFTER ROW and BEFORE TRUNCATE triggers. Its arguments have one of these forms:
--
--   (channel [, scope_column [, column ...]])      sends {op, table, new, old}; written by hand
--   (channel, '{scope_column,...}', '', column ...)  sends the same; written by stream_table
--   (channel, '{scope_column,...}', '')              sends signals; found only in older databases
--
-- No column has an empty name, so the third argument tells the forms apart. Errors: 39P01 wrong
-- kind of trigger, 22023 invalid channel. A missing column is not an error, because a change to
-- the application's schema must not fail its writes.
--
-- It must not be SECURITY DEFINER, because to_jsonb runs casts that the table's owner defines.
-- Those casts would get the schema owner's privileges. Since send_row runs as the calling role,
-- it can call only send_change and the functions that are granted to PUBLIC. It needs none of the
-- latter for an ordinary row change.
--
-- The SET clauses make a value's text independent of the session, and must match those of
-- snapshot. Otherwise one primary key could have several spellings, and floats could be rounded.
create or replace function send_row() returns trigger
language plpgsql volatile security invoker set search_path from current
  set timezone = 'UTC' set datestyle = 'ISO, MDY' set intervalstyle = postgres set bytea_output = hex
  set extra_float_digits = 1 as $$
declare
  c_max_bytes     constant int := 16 << 20; -- of a row's text; above any frame size limit
  c_few_columns   constant int := 8; -- beyond this, the copies that jsonb_set makes cost more than a query
  v_scope_columns pg_catalog.text[] := case when tg_argv[2] = '' then tg_argv[1]::text[]
                                            when tg_argv[1] <> '' then tg_argv[1 : 1] else '{}' end;
  v_columns       pg_catalog.text[] := case when tg_argv[2] = '' then tg_argv[3:]
                                            when tg_nargs > 2 then tg_argv[2:] end;
  v_signal        boolean := tg_nargs = 3 and tg_argv[2] = '';
  v_new           pg_catalog.jsonb; -- null for a DELETE
  v_old           pg_catalog.jsonb; -- null for an INSERT
  v_by_column     boolean;
  v_truncated     boolean;
  v_name          pg_catalog.text;
  v_new_scope     pg_catalog.text;
  v_old_scope     pg_catalog.text;
  v_unlisted      pg_catalog.text[];
  v_listed_new    pg_catalog.jsonb;
  v_listed_old    pg_catalog.jsonb;
  v_new_text      pg_catalog.text;
  v_old_text      pg_catalog.text;
  v_start         pg_catalog.text;
  v_table         pg_catalog.text;
  v_ignored       pg_catalog.text; -- an assignment is cheaper than PERFORM
begin
  if (case tg_op when 'TRUNCATE' then tg_when <> 'BEFORE' else tg_when <> 'AFTER' or tg_level <> 'ROW' end) then
    raise exception using errcode = '39P01', message = format(
      'fanfare: trigger %I on %I must be AFTER ... FOR EACH ROW or BEFORE TRUNCATE to use send_row',
      tg_name, tg_table_name);
  elsif tg_nargs = 0 then
    raise exception using errcode = '22023',
      message = format('fanfare: trigger %I on %I must pass a channel to send_row', tg_name, tg_table_name);
  elsif to_regclass('outbox') is null then
    -- Fanfare's objects are invisible if the role lacks USAGE on the schema. Report that cause,
    -- because PostgreSQL would only say that send_change does not exist.
    raise exception using errcode = '42501',
      message = format('fanfare: permission denied: role %I needs USAGE on schema %s', current_user,
                       replace(current_setting('search_path'), ', pg_temp', ''));
  end if;

  -- Changes are built by concatenation, which is faster than format or jsonb.
  if not v_signal then
    v_table := ', "table": ' || to_json(case when pg_partition_root(tg_relid) is null then tg_table_name::text else
      (pg_identify_object_as_address('pg_class'::regclass, pg_partition_root(tg_relid), 0)).object_names[2] end)::text;
  end if;
  if tg_op = 'TRUNCATE' then
    perform send_row_to_all_scopes(tg_relid, tg_argv[0], v_scope_columns, case when v_signal then '{"op": "signal"}'
      else '{"op": "truncate"' || v_table || ', "old": null, "new": null}' end);
    return null;
  end if;

  -- Convert the rows to jsonb, which holds at most 256 MB, and rejects some json values, such as an
  -- escaped NUL character. A type's cast to json can raise any error.
  begin
    v_new := to_jsonb(new);
    v_old := to_jsonb(old);
  exception when others then
    v_by_column := true;
  end;
  -- Virtual generated columns are null so far. The query is slow, so cheaper tests come first.
  if v_by_column is null and current_setting('server_version_num')::int >= 180000
     and coalesce(v_new, v_old) @@ '$.* == null'
     and not (v_signal and jsonb_exists_all(jsonb_strip_nulls(coalesce(v_new, v_old)), v_scope_columns)) then
    v_by_column := exists (select from pg_attribute where attrelid = tg_relid and attnum > 0 and attgenerated = 'v');
  end if;
  if v_by_column then
    if tg_op <> 'DELETE' then
      select converted, failed into v_new, v_truncated from send_row_convert(tg_relid, new, v_new, v_scope_columns, v_columns);
    end if;
    if tg_op <> 'INSERT' then
      select converted, failed or v_truncated into v_old, v_truncated
        from send_row_convert(tg_relid, old, v_old, v_scope_columns, v_columns);
    end if;
  end if;

  -- Join the scope columns with "/". As in signal, a "/" in any column but the last makes the change
  -- a dead letter. The loop runs backwards, so the scopes are null only for the last column.
  begin
    for i in reverse cardinality(v_scope_columns) .. 1 loop
      v_name := v_scope_columns[i];
      exit when not jsonb_exists(coalesce(v_new, v_old), v_name);
      v_new_scope := case when v_new_scope is null then coalesce(coalesce(v_new, v_old)->>v_name, '') else
        replace(coalesce(coalesce(v_new, v_old)->>v_name, ''), '/', chr(31)) || '/' || v_new_scope end;
      v_old_scope := case when v_old_scope is null then coalesce(coalesce(v_old, v_new)->>v_name, '') else
        replace(coalesce(coalesce(v_old, v_new)->>v_name, ''), '/', chr(31)) || '/' || v_old_scope end;
    end loop;
  exception when others then -- the text is too large; see below
    v_new_scope := E'\n';
    v_old_scope := E'\n';
  end;
  if not jsonb_exists(coalesce(v_new, v_old), v_name) then
    perform send_row_report_missing(tg_relid, tg_argv[0], v_name);
    return null;
  elsif v_signal then
    if v_new_scope <> v_old_scope then v_ignored := signal(tg_argv[0], v_old_scope); end if;
    v_ignored := signal(tg_argv[0], v_new_scope);
    return null;
  end if;

  -- Convert the listed columns to text. Even a small jsonb value can exceed the limit of 1 GB,
  -- because a number such as 1e131071 is written with all of its digits.
  begin
    if v_columns is null then
      v_listed_new := v_new;
      v_listed_old := v_old;
    elsif cardinality(v_columns) > c_few_columns then
      v_unlisted := array(select jsonb_object_keys(coalesce(v_new, v_old)) except select unnest(v_columns));
      v_listed_new := v_new - v_unlisted;
      v_listed_old := v_old - v_unlisted;
      if not jsonb_exists_all(coalesce(v_new, v_old), v_columns) then v_truncated := true; end if;
    else
      v_listed_new := case when v_new is not null then '{}' end;
      v_listed_old := case when v_old is not null then '{}' end;
      foreach v_name in array v_columns loop
        if jsonb_exists(coalesce(v_new, v_old), v_name) then
          v_listed_new := jsonb_set(v_listed_new, array[v_name], v_new->v_name);
          v_listed_old := jsonb_set(v_listed_old, array[v_name], v_old->v_name);
        else
          v_truncated := true;
        end if;
      end loop;
    end if;
    v_new_text := v_listed_new::text;
    v_old_text := v_listed_old::text;
    if greatest(octet_length(v_new_text), octet_length(v_old_text)) > c_max_bytes then raise program_limit_exceeded; end if;
  exception when others then
    v_truncated := true;
    v_new_text := send_row_key(tg_relid, v_new, v_columns);
    v_old_text := send_row_key(tg_relid, v_old, v_columns);
  end;

  if pg_trigger_depth() > 1 or current_setting('fanfare.nested_' || tg_relid::text, true) <> '' then
    -- stream_table lists the primary key first. The key of a trigger written by hand is not known.
    v_name := case when tg_argv[2] = '' then v_columns[1] end;
    if send_row_overtaken(tg_relid, v_old->v_name, v_new->v_name) then v_truncated := true; end if;
  end if;

  v_start := case when v_truncated then '{"truncated": true, "op": "' else '{"op": "' end;
  if v_new_scope <> v_old_scope then
    v_ignored := send_change(tg_argv[0], v_old_scope,
      v_start || 'delete"' || v_table || ', "old": ' || v_old_text || ', "new": null}', tg_relid);
    v_ignored := send_change(tg_argv[0], v_new_scope,
      v_start || 'insert"' || v_table || ', "old": null, "new": ' || v_new_text || '}', tg_relid);
    return null;
  end if;
  -- An update that changes no sent value is skipped, unless the trigger lists only primary key
  -- columns and scope columns, which makes every frame a request to read the row.
  if v_new_text = v_old_text and v_truncated is not true then
    if v_columns is null or not v_columns <@ (v_scope_columns || array(
         select a.attname::text collate "default"
           from pg_constraint c join pg_attribute a on a.attrelid = c.conrelid and a.attnum = any (c.conkey)
          where c.conrelid = tg_relid and c.contype = 'p')) then
      return null;
    end if;
  end if;
  v_ignored := send_change(tg_argv[0], coalesce(v_new_scope, ''),
    v_start || lower(tg_op collate "C") || '"' || v_table || ', "old": ' || coalesce(v_old_text, 'null')
            || ', "new": ' || coalesce(v_new_text, 'null') || '}', tg_relid);
  return null;
end $$;

-- Returns a stream's newest position, which is 0-0 if the stream does not exist or has had only
-- ephemeral frames. STABLE makes it use the snapshot of the calling statement. The stream may be
-- a feed. Error: 22023 invalid argument.
--
-- For a closed stream, it returns the position between the close and the reopening: the stream
-- epoch with bit 62 cleared, and sequence 0. See backlog.ReopenPosition.
create or replace function head(channel text, scope text) returns text
language plpgsql stable security definer set search_path from current
  set enable_seqscan = off set enable_bitmapscan = off as $$
declare
  v_source pg_catalog.text collate "C";
begin
  if channel collate "C" = 'fanfare.feed' then -- the scope names a channel, or its presence channel
    v_source := regexp_replace(scope collate "C", '^fanfare[.]presence[.]', '');
    perform _check_text('scope', v_source, 1, 255);
    if starts_with(v_source, 'fanfare.') then
      raise exception using errcode = '22023', message = 'fanfare: scope of a feed must not name a reserved channel';
    end if;
  else
    perform _check_text('channel', channel, 1, 255), _check_text('scope', scope, 0, 255);
  end if;
  return coalesce((select case when s.closed then format('%s-0', s.epoch # (1::bigint << 62))
                               else format('%s-%s', _visible_epoch(s), s.head) end
                     from streams s
                    where s.channel = head.channel collate "C" and s.scope = head.scope collate "C"
                    order by s.generation desc limit 1), '0-0');
end $$;
