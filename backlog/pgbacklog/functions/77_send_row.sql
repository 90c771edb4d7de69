-- Functions for streaming a table's changes. send_row is the trigger function, and head() returns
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
-- Any role can LISTEN, so the NOTIFY payload must not contain the row's values. The frame is
-- therefore sent with by_pointer set, which makes replicas read it from the database instead.
create or replace function send_change(channel text, scope text, change text, source regclass) returns void
language plpgsql volatile security definer set search_path from current as $$
declare
  v_payload  bytea := convert_to(change, 'UTF8');
  v_truncate boolean := starts_with(change collate "C", '{"truncated"');
  v_change   jsonb;
  v_key      text[];
begin
  -- Fast path: a change with a valid scope and size is sent without a costly exception block.
  if not v_truncate then
    if _send(channel collate "C", scope, v_payload, 'application/json', '', null, p_by_pointer => true,
             p_fast_path_only => true) then
      return;
    end if;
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
    -- The rows are converted separately, because together they may exceed the size limit of jsonb.
    select jsonb_object_agg(f.key,
      case when f.key in ('old', 'new') then _pick_keys(f.value::jsonb, v_key) else f.value::jsonb end)
      into v_change from json_each(change::json) f;
    v_payload := convert_to((v_change || '{"truncated": true}')::text, 'UTF8');
  end if;
  begin
    perform _check_frame(channel collate "C", scope, v_payload, '', '', null);
  exception when invalid_parameter_value then
    insert into dead_letters (created, rejected, reason, by_pointer, channel, scope, content_type, event_type, payload)
    values (clock_timestamp(), clock_timestamp(), sqlerrm, true, channel, scope, 'application/json', '', v_payload);
    return;
  end;
  -- This call is outside the block above, because a write in that block would consume a
  -- subtransaction ID for each row.
  perform _send(channel collate "C", scope, v_payload, 'application/json', '', null, p_by_pointer => true);
end $$;

-- A function for AFTER ROW and BEFORE TRUNCATE triggers, with the arguments
-- (channel [, scope_column [, column ...]]). It sends {op, table, new, old}. Errors: 39P01 wrong
-- kind of trigger, 22023 invalid channel, 42703 unknown column.
--
-- It must not be SECURITY DEFINER, because to_jsonb runs casts that the table's owner defines.
-- Those casts would get the schema owner's privileges. Since send_row runs as the calling role,
-- it cannot call internal functions.
--
-- A session with a lower extra_float_digits would send rounded values, and skip small changes.
create or replace function send_row() returns trigger
language plpgsql volatile security invoker set search_path from current set extra_float_digits = 1 as $$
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
  v_column       record;
  v_scopes       text[];
  v_by_column    boolean := false; -- whether to_jsonb failed on the whole row
  v_has_virtual  boolean := false;
  v_truncated    boolean := false;
  v_ignored      text; -- unused result of send_change; an assignment is cheaper than PERFORM
begin
  if (case tg_op when 'TRUNCATE' then tg_when <> 'BEFORE' else tg_when <> 'AFTER' or tg_level <> 'ROW' end) then
    raise exception using errcode = '39P01', message = format(
      'fanfare: trigger %I on %I must be AFTER ... FOR EACH ROW or BEFORE TRUNCATE to use send_row',
      tg_name, tg_table_name);
  elsif tg_nargs = 0 then
    raise exception using errcode = '22023',
      message = format('fanfare: trigger %I on %I must pass a channel to send_row', tg_name, tg_table_name);
  elsif to_regproc('send_change') is null then
    -- send_change is invisible if the role lacks USAGE on its schema. Report that cause, because
    -- PostgreSQL would only say that the function does not exist.
    raise exception using errcode = '42501',
      message = format('fanfare: permission denied: role %I needs USAGE on the schema of send_row', current_user);
  end if;
  if pg_partition_root(tg_relid) is not null then
    v_table := (pg_identify_object_as_address('pg_class'::regclass, pg_partition_root(tg_relid), 0)).object_names[2];
  end if;

  if tg_op = 'TRUNCATE' then
    v_scopes := case when v_scope_column is null then '{""}' else '{}' end;
    begin
      if v_scope_column is not null then
        execute format($q$select array(select distinct coalesce(to_jsonb(%I) #>> '{}', '') collate "C"
                                         from %s order by 1)$q$, v_scope_column, tg_relid::regclass) into v_scopes;
        if row_security_active(tg_relid) then
          raise insufficient_privilege using message = 'row-level security applies';
        end if;
      end if;
    exception when insufficient_privilege or data_exception then
      raise warning 'fanfare: cannot read all scopes of %, so the TRUNCATE goes to the existing streams '
                    'of channel "%", and misses scopes that have never had a frame: %',
        tg_relid::regclass, tg_argv[0], sqlerrm;
      v_scopes := array_append(v_scopes, null);
    end;
    perform send_change(tg_argv[0], scope, format(v_template, 'truncate', to_json(v_table), 'null', 'null'), tg_relid)
       from unnest(v_scopes) scope;
    return null;
  end if;

  begin
    v_new := to_jsonb(new);
    v_old := to_jsonb(old);
  exception when data_exception or program_limit_exceeded then
    -- jsonb holds at most 256 MB, and rejects some json values, such as an escaped NUL character.
    v_by_column := true;
    v_new := case when tg_op <> 'DELETE' then '{}' end;
    v_old := case when tg_op <> 'INSERT' then '{}' end;
  end;
  -- Convert one column at a time if necessary. That includes virtual generated columns
  -- (PostgreSQL 18), which are null in a trigger's rows and must be computed. The loop's query is
  -- slow, so two cheaper tests come first.
  if current_setting('server_version_num')::int >= 180000 and coalesce(v_new, v_old) @@ '$.* == null' then
    v_has_virtual := exists (select from pg_attribute where attrelid = tg_relid and attnum > 0 and attgenerated = 'v');
  end if;
  if v_by_column or v_has_virtual then
    for v_column in
      select a.attname as name,
             case a.attgenerated
               when 'v' then (select format('(%s)::%s', pg_get_expr(d.adbin, d.adrelid),
                                            format_type(a.atttypid, a.atttypmod))
                                from pg_attrdef d where d.adrelid = a.attrelid and d.adnum = a.attnum)
               else quote_ident(a.attname) end as expression
        from pg_attribute a
       where a.attrelid = tg_relid and a.attnum > 0 and not a.attisdropped and (v_by_column or a.attgenerated = 'v')
    loop
      continue when tg_nargs > 2 and v_column.name <> all (tg_argv[1:]);
      begin
        execute format('select (select $1 || jsonb_build_object(%1$L, %2$s)
                                  from (select ($2).*, $5 as tableoid) r where $1 is not null),
                               (select $3 || jsonb_build_object(%1$L, %2$s)
                                  from (select ($4).*, $5 as tableoid) r where $3 is not null)',
                       v_column.name, v_column.expression)
           into v_new, v_old using v_new, new, v_old, old, tg_relid;
      exception when data_exception or program_limit_exceeded then
        -- The change is truncated to its primary key if it would include this value. A change
        -- without a scope must not reach the empty scope, so it gets an invalid scope (a
        -- control character) and becomes a dead letter.
        v_truncated := v_truncated or tg_nargs <= 2 or v_column.name = any (tg_argv[2:]);
        v_new := v_new || jsonb_build_object(v_column.name, E'\n');
        v_old := v_old || jsonb_build_object(v_column.name, E'\n');
      end;
    end loop;
    if v_truncated then v_template := '{"truncated": true, "op": "%s", "table": %s, "old": %s, "new": %s}'; end if;
  end if;
  v_new_scope := coalesce(coalesce(v_new, v_old)->>v_scope_column, '');
  v_old_scope := coalesce(coalesce(v_old, v_new)->>v_scope_column, '');

  -- tg_argv[1] is the scope column, and later arguments list the columns to send.
  for i in (case when v_scope_column is null then 2 else 1 end) .. tg_nargs - 1 loop
    if not jsonb_exists(coalesce(v_new, v_old), tg_argv[i]) then
      raise exception using errcode = '42703',
        message = format('fanfare: trigger %I on %I names column "%s", which does not exist',
                         tg_name, tg_table_name, tg_argv[i]);
    end if;
    continue when i = 1;
    -- An INSERT has no old row and a DELETE has no new row. The missing row stays null, because
    -- jsonb_set returns null when given a null value.
    v_selected_new := jsonb_set(coalesce(v_selected_new, '{}'), tg_argv[i : i], v_new->tg_argv[i]);
    v_selected_old := jsonb_set(coalesce(v_selected_old, '{}'), tg_argv[i : i], v_old->tg_argv[i]);
  end loop;
  if tg_nargs > 2 then
    v_new := v_selected_new;
    v_old := v_selected_old;
  end if;

  if v_new_scope = v_old_scope then
    -- An update that changes no sent value is skipped, unless the trigger lists only primary key
    -- columns and the scope column, which makes every frame a signal to read the row. jsonb
    -- treats 1.0 and 1.00 as equal, so the text is compared too.
    if v_new = v_old and not v_truncated and v_new::text = v_old::text then
      if tg_nargs <= 2 or not tg_argv[2:] <@ (tg_argv[1 : 1] || array(
           select a.attname::text collate "default"
             from pg_constraint c join pg_attribute a on a.attrelid = c.conrelid and a.attnum = any (c.conkey)
            where c.conrelid = tg_relid and c.contype = 'p')) then
        return null;
      end if;
    end if;
    v_ignored := send_change(tg_argv[0], v_new_scope,
      format(v_template, lower(tg_op collate "C"), to_json(v_table), coalesce(v_old, 'null'), coalesce(v_new, 'null')),
      tg_relid);
  else
    v_ignored := send_change(tg_argv[0], v_old_scope, format(v_template, 'delete', to_json(v_table), v_old, 'null'),
                             tg_relid);
    v_ignored := send_change(tg_argv[0], v_new_scope, format(v_template, 'insert', to_json(v_table), 'null', v_new),
                             tg_relid);
  end if;
  return null;
end $$;

-- Returns a stream's newest position, which is 0-0 if the stream does not exist. STABLE makes
-- it use the snapshot of the calling statement. Error: 22023 invalid argument.
--
-- For a closed stream, it returns the position between the close and the reopening: the stream
-- epoch with bit 62 cleared, and sequence 0. See backlog.ReopenPosition.
create or replace function head(channel text, scope text) returns text
language plpgsql stable security definer set search_path from current set enable_seqscan = off as $$
begin
  perform _check_text('channel', channel, 1, 255), _check_text('scope', scope, 0, 255);
  return coalesce((select case when s.closed then format('%s-0', s.epoch # (1::bigint << 62))
                               else format('%s-%s', s.epoch # s.head_origin, s.head) end
                     from streams s
                    where s.channel = head.channel collate "C" and s.scope = head.scope collate "C"
                    order by s.generation desc limit 1), '0-0');
end $$;
