-- Functions that create the triggers of a streamed table, and read the rows that send_row sends.
-- The triggers are the only configuration, so a dump of the table carries it.
--
-- These functions run with the caller's privileges, so they cannot call internal functions. They
-- share SQL with each other and with fanfare doctor through the files in queries/ instead.

-- Creates or replaces the row and TRUNCATE triggers that stream a table to a channel. They send
-- signals, or row changes if columns is not null. It needs the TRIGGER privilege on the table, and
-- for row changes EXECUTE on send_row. Errors: 22023 invalid argument, 42703 unknown column,
-- 42501 the table's owner could not send signals.
create or replace function stream_table("table" regclass, channel text default null, scope text[] default '{}',
  columns text[] default null) returns void
language plpgsql volatile security invoker set search_path from current as $$
declare
  c_grant_hint constant pg_catalog.text := 'As the schema''s owner run: GRANT USAGE ON SCHEMA %1$I TO %2$s; '
                                           'GRANT EXECUTE ON FUNCTION %1$I.send_change TO %2$s';
  v_schema    pg_catalog.text collate "C" := current_schema();
  v_class     pg_catalog.pg_class := (select c from pg_class c where c.oid = "table");
  v_channel   pg_catalog.text collate "C" := coalesce(channel collate "C", v_class.relname);
  v_scope     pg_catalog.text[] collate "C" := array(select unnest(scope));
  v_columns   pg_catalog.text[] collate "C" := array(select unnest(columns));
  v_may_send  boolean := has_function_privilege('send_change'::regproc, 'execute');
  v_key       pg_catalog.text[] collate "C";
  v_name      pg_catalog.text collate "C";
  v_names     pg_catalog.text[] collate "C"; -- of the triggers to create
  v_existing  pg_catalog.text[] collate "C"; -- the table's triggers for this channel
  v_tables    pg_catalog.oid[] := "table"::oid
                                  || array(select relid::oid from pg_partition_tree("table") where level > 0);
  v_enable    pg_catalog.text[];
  v_truncates pg_catalog.text[]; -- "NAME before truncate on TABLE", for the table and for partitions that have a copy
  v_function  pg_catalog.text;   -- of the triggers, with its arguments
  v_statement pg_catalog.text;
  v_arguments pg_catalog.text;
  v_owners    pg_catalog.text;
  v_problem   pg_catalog.text;
  r           pg_catalog.record;
begin
  v_problem := case
    when v_class.oid is null then 'table must name an existing table'
    when v_class.relkind not in ('r', 'p') or v_class.relpersistence = 't'
      then format('%s is not a permanent table', "table")
    when v_class.relnamespace = quote_ident(v_schema)::regnamespace then format('%s belongs to Fanfare', "table")
    when v_class.relispartition then format('%s is a partition; stream %s instead', "table", pg_partition_root("table"))
    when v_class.relkind = 'r' and exists (select from pg_inherits where "table" in (inhparent, inhrelid))
      then format('%s uses inheritance, so its triggers would miss changes', "table")
    when octet_length(v_channel) not between 1 and 255 or v_channel ~ E'[\\x01-\\x1f\\x7f-\\u009f]'
      then 'channel must have 1 to 255 bytes and no control characters'
    when starts_with(v_channel, 'fanfare.') then 'channel must not begin with "fanfare.", which is reserved'
    when scope is null then 'scope must not be null; omit it to send to the empty scope' end;
  -- Citus fires triggers on the workers, whose outboxes no replica reads. The exception is a
  -- local table that is only listed in its metadata.
  if v_problem is null and to_regclass('pg_catalog.pg_dist_partition') is not null then
    select format('%s is distributed by Citus, so its changes would stay on the workers', "table") into v_problem
      from pg_catalog.pg_dist_partition
     where logicalrelid = "table" and not (partmethod = 'n' and repmodel <> 't' and colocationid = 0);
  end if;
  if v_problem is not null then raise exception using errcode = '22023', message = 'fanfare: ' || v_problem; end if;

  -- A domain has the output function of its base type.
  for r in select c.name, a.attnum, format_type(a.atttypid, a.atttypmod) as type,
                  c.i <= cardinality(v_scope) as in_scope,
                  t.typoutput = any ('{int2out,int4out,int8out,uuid_out,enum_out,textout,varcharout}'::regproc[])
                    and l.collisdeterministic is not false as safe
             from unnest(v_scope || v_columns) with ordinality c(name, i)
             left join pg_attribute a on a.attrelid = "table" and a.attname::text = c.name and a.attnum > 0
                                     and not a.attisdropped
             left join pg_type t on t.oid = a.atttypid left join pg_collation l on l.oid = a.attcollation order by c.i
  loop
    if r.attnum is null then
      raise exception using errcode = '42703',
        message = format('fanfare: column "%s" of %s does not exist', r.name, "table");
    elsif r.in_scope and not r.safe then
      raise exception using errcode = '22023', message = format(
        'fanfare: scope column "%s" has type %s, but must be an integer, a uuid, an enum, or text with a '
        'deterministic collation, so that equal values have equal text', r.name, r.type);
    end if;
  end loop;

  if columns is not null then
    v_key := array(select a.attname from pg_constraint c, unnest(c.conkey) with ordinality k(attnum, i), pg_attribute a
                    where c.conrelid = "table" and c.contype = 'p' and a.attrelid = c.conrelid and a.attnum = k.attnum
                    order by k.i);
    if v_key = '{}' then
      raise exception using errcode = '22023',
        message = format('fanfare: %s has no primary key; add one, or omit columns to send signals', "table");
    end if;
    v_columns := array(select name from unnest(v_key || v_columns) with ordinality c(name, i)
                        group by name order by min(i));
  else
    -- A foreign key action evaluates WHEN clauses as the table's owner, and so does a subscription.
    select string_agg(distinct relowner::regrole::text, ', ') into v_owners from pg_class
     where oid = any (v_tables) and not (has_schema_privilege(relowner, v_schema, 'usage')
                                         and has_function_privilege(relowner, 'send_change'::regproc, 'execute'));
    if v_owners is not null then
      raise exception using errcode = '42501', hint = format(c_grant_hint, v_schema, v_owners), message = format(
        'fanfare: permission denied: %s is owned by %s, who cannot execute send_change', "table", v_owners);
    end if;
  end if;

  -- Triggers fire in name order, and these must fire first. The hash keeps the name within 63 bytes.
  v_name := '0_fanfare_' || left(encode(sha256(convert_to(v_schema || E'\n' || v_channel, 'UTF8')), 'hex'), 16);
  v_names := array[v_name, v_name || '_truncate'] || case when columns is null then array[v_name || '_old'] end;
  v_truncates := array[format('%I before truncate on %s', v_name || '_truncate', "table")];
  perform pg_advisory_xact_lock(hashtextextended(v_name, 12)); -- concurrent calls must see each other's triggers
  for r in execute $q$select * from ({{triggers}}) t where channel = $2 order by name$q$ using v_schema, v_channel loop
    if r.relation <> "table" and r.type & 1 = 0 and pg_partition_root(r.relation) = "table" then
      continue when r.hand_written;
      v_truncates := v_truncates || format('%I before truncate on %s', r.name, r.relation);
      if r.enabled in ('A', 'R') then
        v_enable := v_enable || format('alter table %s enable %s trigger %I', r.relation,
                                       case r.enabled when 'A' then 'always' else 'replica' end, r.name);
      end if;
    elsif r.relation <> "table" then
      continue when r.signals and columns is null or not r.authorized;
      v_problem := 'a channel carries either the rows of one table or only signals';
    elsif r.hand_written and (columns is null or r.conditional) then
      v_problem := 'replacing it would change what subscribers receive';
    else
      v_existing := v_existing || r.name::text;
    end if;
    if v_problem is not null then
      raise exception using errcode = '22023', hint = 'Choose another channel, or call unstream_table first.',
        message = format('fanfare: trigger %I on %s already sends %s to channel "%s", and %s', r.name, r.relation,
                         case when r.signals then 'signals' else 'rows' end, v_channel, v_problem);
    end if;
  end loop;

  -- Replacing a trigger resets ENABLE ALWAYS and ENABLE REPLICA, which logical replication needs.
  -- ALTER TABLE also changes the partitions, so parents come first.
  v_enable := v_enable || array(
    select format('alter table %s enable %s trigger %I', tgrelid::regclass,
                  case when bool_or(tgenabled = 'A') then 'always' else 'replica' end, name)
      from pg_trigger, unnest(v_names) name
     where tgrelid = any (v_tables) and tgname = any (v_existing) and tgenabled in ('A', 'R')
       and (tgrelid = "table" or tgparentid <> 0 and name <> v_name || '_truncate')
     group by tgrelid, name order by array_position(v_tables, tgrelid));

  if v_may_send then perform send_change(v_channel, 'before', null, "table"); end if; -- see 77_table_watch.sql
  for r in select name from unnest(v_existing) name where name <> all (v_names) loop
    execute format('drop trigger %I on %s', r.name, "table");
  end loop;
  if columns is null then -- see 77_signals.sql
    v_function := format('send_signals(%L)', v_channel);
    for r in select * from (values (v_name, 'insert or update', 'new'),
                                   (v_name || '_old', 'update or delete', 'old')) t(name, events, version) loop
      -- The owner of an enum can define its cast to text. concat does not use that cast.
      select string_agg(format(case t.typoutput when 'enum_out'::regproc then ', concat(%s.%I)' else ', %s.%I::text' end,
                               r.version, c.name), '' order by c.i) into v_arguments
        from unnest(v_scope) with ordinality c(name, i)
        join pg_attribute a on a.attrelid = "table" and a.attname::text = c.name join pg_type t on t.oid = a.atttypid;
      execute format('create or replace trigger %I after %s on %s for each row when (signal(%L%s)) execute function %s',
                     r.name, r.events, "table", v_channel, v_arguments, v_function);
    end loop;
  else
    select format('send_row(%s)', string_agg(quote_literal(argument), ', ' order by i)) into v_function
      from unnest(array[v_channel, v_scope::text, ''] || v_columns) with ordinality a(argument, i);
    execute format('create or replace trigger %I after insert or update or delete on %s for each row execute function %s',
                   v_name, "table", v_function);
  end if;
  foreach v_statement in array v_truncates loop
    execute format('create or replace trigger %s execute function %s', v_statement, v_function);
  end loop;
  foreach v_statement in array v_enable loop
    execute v_statement;
  end loop;

  if v_may_send then perform send_change(v_channel, 'after', null, "table"); end if;

  -- The recorded names reveal a migration that gives one of them to another table or column.
  if pg_has_role(v_class.relowner, 'usage') then -- only the owner may comment
    execute format('comment on trigger %I on %s is %L', v_name || '_truncate', "table",
                   jsonb_build_object('table', "table"::text, 'scope', v_scope));
  end if;

  if columns is not null and v_class.relrowsecurity then
    raise warning 'fanfare: frames ignore the row-level security of %, so subscribers get every row of their scope',
      "table" using hint = 'Omit columns to send signals, which contain no row data.';
  end if;
  execute $q${{unprivileged_writers}}$q$ into r using v_schema, "table"::oid;
  if r.roles is not null then
    raise warning 'fanfare: these roles cannot execute send_change, so their writes fail if they reach %: %',
      "table", r.roles using hint = format(c_grant_hint, v_schema, r.roles);
  end if;
end $$;

-- Drops Fanfare's triggers from a table and its partitions, including those written by hand. A
-- null channel stands for all channels. The caller must own the table. Error: 22023 null table.
create or replace function unstream_table("table" regclass, channel text default null) returns void
language plpgsql volatile security invoker set search_path from current as $$
declare
  r pg_catalog.record;
begin
  if "table" is null then
    raise exception using errcode = '22023', message = 'fanfare: table must not be null';
  end if;
  for r in execute $q$select * from ({{triggers}}) t
                       where (relation = $2 or relation in (select relid from pg_partition_tree($2)))
                         and ($3 is null or channel = $3)$q$ using current_schema(), "table", channel loop
    execute format('drop trigger %I on %s', r.name, r.relation);
  end loop;
  if not found then raise notice 'fanfare: % has no matching trigger', "table"; end if;
  if has_function_privilege('send_change'::regproc, 'execute') then -- see 77_table_watch.sql
    perform send_change(channel collate "C", 'after', null, "table");
  end if;
end $$;

-- Returns {channel, scope, position, key, rows}: the rows of a scope as the channel's trigger
-- sends them, and the position after which to subscribe. It adds "deferrable": true if a key can be
-- in use twice within a transaction. It needs EXECUTE on head and SELECT on the columns. Errors:
-- 22023 invalid argument, 42703 the trigger names a missing column.
--
-- The table is read with the caller's search_path, which row-level security policies may need.
-- The SET clause hides that path, so it arrives as the default of a parameter. Every name in that
-- query is qualified, so that no object on the path can replace a function or an operator.
create or replace function snapshot(channel text, scope text,
  search_path text default current_setting('search_path')) returns jsonb
language plpgsql stable security invoker set search_path from current
  set timezone = 'UTC' set datestyle = 'ISO, MDY' set intervalstyle = postgres set bytea_output = hex
  set extra_float_digits = 1 as $$
declare
  v_channel    pg_catalog.text collate "C" := channel;
  v_scope      pg_catalog.text collate "C" := scope;
  v_parts      pg_catalog.text[] collate "C";
  v_count      int;
  v_table      pg_catalog.text;
  v_key        pg_catalog.text[];
  v_deferrable boolean;
  v_condition  pg_catalog.text;
  v_typed      pg_catalog.text;
  v_where      pg_catalog.text := 'true';
  v_query      pg_catalog.text;
  v_result     pg_catalog.jsonb;
  v_trigger    pg_catalog.record;
  r            pg_catalog.record;
begin
  perform head(v_channel, v_scope); -- validates both
  -- The channel is compared as bytes, so that no other trigger's arguments are decoded.
  execute $q$select *, count(*) over () as sources
               from (select distinct relation, signals, hand_written, scope_columns, columns from ({{triggers}}) t
                      where substr(arguments, 1, octet_length($2)) = $2 and type & 1 = 1 and authorized) t
              order by signals desc$q$
     into v_trigger using current_schema(), convert_to(v_channel, 'UTF8') || decode('00', 'hex');
  if v_trigger.sources is distinct from 1 or v_trigger.signals then
    raise exception using errcode = '22023', hint = 'snapshot needs one table that stream_table streams with columns.',
      message = format('fanfare: channel "%s" %s', v_channel,
        case when v_trigger.signals then 'carries signals, not rows'
             when v_trigger.sources > 1 then 'has several row triggers that differ' else 'has no streamed table' end);
  end if;
  -- The rows of inheritance children do not fire the parent's trigger.
  select format('%s %s.%I', case relkind when 'r' then 'only' end, relnamespace::regnamespace, relname) into v_table
    from pg_class where oid = v_trigger.relation;

  -- Only the last part may contain "/".
  v_count := cardinality(v_trigger.scope_columns);
  v_parts := case v_scope when '' then '{""}' else string_to_array(v_scope, '/') end;
  if cardinality(v_parts) < v_count or v_count = 0 and v_scope <> '' then
    raise exception using errcode = '22023', message = format('fanfare: scope "%s" of channel "%s" must %s',
      v_scope, v_channel,
      coalesce('have the form ' || nullif(array_to_string(v_trigger.scope_columns, '/'), ''), 'be empty'));
  end if;
  v_parts := v_parts[1 : v_count - 1] || array_to_string(v_parts[v_count:], '/');

  -- For the types that are marked as scalar, a scope is also a literal of the type.
  for r in select c.name, c.i, a.attnum,
                  (t.typcategory in ('B', 'D', 'E', 'N', 'S') or t.typoutput = 'uuid_out'::regproc)
                    and not exists (select from pg_cast where castsource in (t.oid, t.typbasetype)
                                       and casttarget in ('json'::regtype, 'jsonb'::regtype)) as scalar
             from unnest(v_trigger.scope_columns || v_trigger.columns) with ordinality c(name, i)
             left join pg_attribute a on a.attrelid = v_trigger.relation and a.attname::text = c.name and a.attnum > 0
             left join pg_type t on t.oid = a.atttypid order by c.i
  loop
    if r.attnum is null then
      raise exception using errcode = '42703', hint = 'Call stream_table again with the current columns.',
        message = format('fanfare: column "%s" of %s does not exist', r.name, v_trigger.relation);
    end if;
    continue when r.i > v_count;
    -- The exact text decides, so that 07 is not 7. The comparison by type lets an index find the rows.
    v_condition := format($q$coalesce(pg_catalog.to_jsonb(t.%I) operator(pg_catalog.#>>) '{}', '')
                               collate pg_catalog."C" operator(pg_catalog.=) %L$q$, r.name, v_parts[r.i]);
    if r.scalar then
      begin
        v_typed := format('t.%I operator(pg_catalog.=) %L', r.name, v_parts[r.i]);
        execute format('select %s from (select (null::%s).*) t', v_typed, v_trigger.relation);
        v_condition := v_typed || ' and ' || v_condition;
      exception
        when data_exception then v_condition := 'false'; -- the type has no such value
        when undefined_function then null; -- the type has no such operator
      end;
    end if;
    if v_parts[r.i] = '' then v_condition := format('%s or t.%I is null', v_condition, r.name); end if;
    v_where := format('%s and (%s)', v_where, v_condition);
  end loop;

  v_key := array(select a.attname from pg_constraint c, unnest(c.conkey) with ordinality k(attnum, i), pg_attribute a
                  where c.conrelid = v_trigger.relation and c.contype = 'p' and a.attrelid = c.conrelid
                    and a.attnum = k.attnum order by k.i);
  if not v_trigger.hand_written and not v_key <@ v_trigger.columns collate "default" then
    raise exception using errcode = '42703', hint = 'Call stream_table again with the current columns.',
      message = format('fanfare: the primary key of %s has a column that is not sent', v_trigger.relation);
  end if;
  -- One statement reads the position and the rows, so that no change falls between them.
  v_query := format($q$
    select pg_catalog.jsonb_build_object('channel', $1, 'scope', $2, 'position', %I.head($1, $2), 'key', $3,
                                         'rows', coalesce(pg_catalog.jsonb_agg(r.*), '[]'))
      from (select %s from %s t where %s) r$q$, current_schema(),
    coalesce((select string_agg(format('t.%I', name), ', ') from unnest(v_trigger.columns) name), 't.*'),
    v_table, v_where);
  v_deferrable := exists (select from pg_constraint
                           where conrelid = v_trigger.relation and contype in ('p', 'u') and condeferrable);
  perform set_config('search_path', search_path, true); -- until the function returns
  execute v_query into v_result using v_channel, v_scope, v_key;
  if v_deferrable then return v_result operator(pg_catalog.||) '{"deferrable": true}'; end if;
  return v_result;
end $$;
