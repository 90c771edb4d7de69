-- The rare cases of send_row. These functions are internal, but run with the privileges of the role
-- that writes to the table. Like those in 77_signals.sql, they are therefore granted to PUBLIC and
-- have no leading underscore. They give a caller no access that it lacks.

-- Converts a trigger's row to jsonb one column at a time. If p_converted is the result of
-- to_jsonb, only virtual generated columns (PostgreSQL 18) are computed, which are null in a
-- trigger's rows. p_columns lists the columns to send, or is null for all.
--
-- "failed" reports that a column to send cannot be converted. Such a value becomes a control
-- character, so that as a scope it makes a dead letter and does not reach the empty scope.
create or replace function send_row_convert(p_table regclass, p_row record, p_converted jsonb, p_scope_columns text[],
  p_columns text[], out converted jsonb, out failed boolean)
language plpgsql volatile security invoker set search_path from current as $$
declare
  r pg_catalog.record;
begin
  converted := coalesce(p_converted, '{}');
  failed := false;
  for r in
    select a.attname::text collate "default" as name,
           case a.attgenerated
             when 'v' then (select format('(%s)::%s', pg_get_expr(d.adbin, d.adrelid), format_type(a.atttypid, a.atttypmod))
                              from pg_attrdef d where d.adrelid = a.attrelid and d.adnum = a.attnum)
             else quote_ident(a.attname) end as expression
      from pg_attribute a
     where a.attrelid = p_table and a.attnum > 0 and not a.attisdropped and (p_converted is null or a.attgenerated = 'v')
  loop
    continue when p_columns is not null and r.name <> all (p_scope_columns || p_columns);
    begin
      execute format('select $1 || jsonb_build_object(%L, %s) from (select ($2).*, $3 as tableoid) r', r.name, r.expression)
         into converted using converted, p_row, p_table::oid;
    exception when others then
      converted := converted || jsonb_build_object(r.name, E'\n');
      failed := failed or p_columns is null or r.name = any (p_columns);
    end;
  end loop;
end $$;

-- Returns the text of a row that is too large to convert as a whole, with only the primary key
-- columns among p_columns (null for all). It omits an array or object, which may be as large.
create or replace function send_row_key(p_table regclass, p_row jsonb, p_columns text[]) returns text
language sql stable security invoker set search_path from current as $$
  select coalesce(jsonb_object_agg(name, p_row->name), '{}')::text
    from pg_constraint c join pg_attribute a on a.attrelid = c.conrelid and a.attnum = any (c.conkey),
         lateral (select a.attname::text collate "default") n(name)
   where c.conrelid = p_table and c.contype = 'p' and (p_columns is null or name = any (p_columns))
     and jsonb_typeof(p_row->name) not in ('array', 'object')
  having p_row is not null
$$;

-- A statement's triggers fire after it has changed all rows. If one of them changes another of those
-- rows, that later change is sent first. This function records the keys of such nested changes, and
-- reports whether one has overtaken the caller's change, which subscribers then must not apply.
--
-- The setting lists the depths and keys for the current statement. Once it is full, "*" stands for all
-- keys. A false alarm only causes a reload.
create or replace function send_row_overtaken(p_table oid, p_old_key jsonb, p_new_key jsonb) returns boolean
language plpgsql volatile security invoker set search_path from current as $$
declare
  v_setting pg_catalog.text collate "C" := 'fanfare.nested_' || p_table::text;
  v_start   pg_catalog.text collate "C" := extract(epoch from statement_timestamp())::text || ' ';
  v_list    pg_catalog.text collate "C" := current_setting(v_setting, true);
  v_old     pg_catalog.text collate "C" := jsonb_hash(coalesce(p_old_key, p_new_key, 'null'))::text || ' ';
  v_new     pg_catalog.text collate "C" := jsonb_hash(coalesce(p_new_key, p_old_key, 'null'))::text || ' ';
  v_depth   pg_catalog.text collate "C";
  v_ignored pg_catalog.text;
begin
  if starts_with(v_list, v_start) is not true then v_list := v_start; end if;
  for i in 1 .. pg_trigger_depth() - 1 loop
    v_depth := ' ' || i::text || ':';
    continue when strpos(v_list, v_depth || '*') > 0;
    v_list := v_list || case when octet_length(v_list) > 4000 then v_depth || '*'
                             when v_old = v_new then v_depth || v_old else v_depth || v_old || v_depth || v_new end;
    v_ignored := set_config(v_setting, v_list, true);
  end loop;
  v_depth := ' ' || pg_trigger_depth()::text || ':';
  return strpos(v_list, v_depth || v_old) + strpos(v_list, v_depth || v_new) + strpos(v_list, v_depth || '*') > 0;
end $$;

-- Reports a missing scope column with a warning and a dead letter, once per transaction, table and
-- channel. The setting works like those of signal.
create or replace function send_row_report_missing(p_table regclass, p_channel text, p_column text) returns void
language plpgsql volatile security invoker set search_path from current as $$
declare
  v_root     pg_catalog.regclass := coalesce(pg_partition_root(p_table), p_table);
  v_entry    pg_catalog.text := array[now()::text, current_setting('search_path'), v_root::text, p_channel]::text;
  v_reported pg_catalog.text := current_setting('fanfare.missing_scopes', true);
begin
  if strpos(v_reported, v_entry) > 0 then return; end if;
  perform set_config('fanfare.missing_scopes', concat(v_entry, v_reported), true);
  raise warning 'fanfare: changes to % are not sent to channel "%", because scope column "%" does not exist',
    v_root, p_channel, p_column using hint = 'Call stream_table again with the current columns.';
  perform send_change(p_channel, chr(30) || format('%s %I', v_root, p_column), '{"op": "signal"}', p_table);
end $$;

-- Sends p_change to every scope that has rows in a table, before a TRUNCATE.
create or replace function send_row_to_all_scopes(p_table regclass, p_channel text, p_scope_columns text[], p_change text)
returns void language plpgsql volatile security invoker set search_path from current as $$
declare
  v_missing    pg_catalog.text;
  v_expression pg_catalog.text; -- builds the same scope as send_row
  v_scopes     pg_catalog.text[] := case when p_scope_columns = '{}' then '{""}' else '{}' end;
begin
  select min(name) filter (where a.attnum is null),
         string_agg(format(case when i < cardinality(p_scope_columns) then $q$replace(%s, '/', chr(31))$q$ else '%s' end,
                           format($q$coalesce(to_jsonb(%I) #>> '{}', '') collate "C"$q$, name)),
                    $q$ || '/' || $q$ order by i)
    into v_missing, v_expression
    from unnest(p_scope_columns) with ordinality c(name, i)
    left join pg_attribute a on a.attrelid = p_table and a.attname::text = name and a.attnum > 0;
  if v_missing is not null then
    perform send_row_report_missing(p_table, p_channel, v_missing);
  elsif v_expression is not null then
    begin
      execute format('select array(select distinct %s from %s order by 1)', v_expression, p_table) into v_scopes;
      if row_security_active(p_table) then
        raise insufficient_privilege using message = 'row-level security applies';
      end if;
    exception when others then -- a row-level security policy can raise any error
      raise warning 'fanfare: cannot read all scopes of %, so the TRUNCATE goes to the existing streams '
                    'of channel "%", and misses scopes that have never had a frame: %', p_table, p_channel, sqlerrm;
      v_scopes := array_append(v_scopes, null);
    end;
  end if;
  perform send_change(p_channel, scope, p_change, p_table) from unnest(v_scopes) scope;
end $$;
