-- Lists the problems of the tables that are streamed through schema $1, each with its remedy. The
-- CTE t is triggers.sql. fatal is false if the problem may be deliberate, or affects only some
-- writes.
--
-- Every replica runs this query. It must therefore need no privilege on the application's schemas,
-- wait for none of its locks, and take linear time. It must not fail on anything that a table's
-- owner can write.
--
-- The bits of a trigger's type are 1 FOR EACH ROW, 2 BEFORE, 4 INSERT, 8 DELETE, 16 UPDATE,
-- 32 TRUNCATE and 64 INSTEAD OF.
with recursive t as materialized ({{triggers}}),
-- Each trigger with its copies on partitions, which can have other modes and owners.
copies(root, oid, relation, enabled) as (
  select oid, oid, relation, enabled from t
  union all
  select c.root, g.oid, g.tgrelid::regclass, g.tgenabled from copies c join pg_trigger g on g.tgparentid = c.oid),
-- If the outbox is replicated too, the frames of replicated changes arrive through it.
outbox(replicated) as (
  select exists (select from pg_subscription_rel r join pg_class c on c.oid = r.srrelid
                  where c.relnamespace = quote_ident($1::text)::regnamespace and c.relname = 'outbox')),
-- One row for each table and channel.
streamed as materialized (
  select t.relation, t.channel, c.relkind as kind, c.relispartition as is_partition,
         bool_or(t.hand_written) as hand_written,
         bool_or(t.type & 1 = 1 and t.signals and t.authorized) as sends_signals,
         bool_or(t.type & 1 = 1 and not t.signals) as sends_rows,
         bit_or(t.type) & 60 = 60 as has_all_events, max(t.scope_columns) as scope_columns,
         array_agg(distinct quote_ident(t.name)) as trigger_names, array_agg(distinct p.enabled) as modes,
         array_agg(distinct pc.relowner) as owners, max(d.description) as comment,
         coalesce(pg_partition_root(t.relation), t.relation)::oid in
           (select coalesce(pg_partition_root(srrelid), srrelid)::oid from pg_subscription_rel) as subscribed
    from t join pg_class c on c.oid = t.relation
    join copies p on p.root = t.oid join pg_class pc on pc.oid = p.relation
    left join pg_description d on d.classoid = 'pg_trigger'::regclass and d.objoid = t.oid and t.type = 34
                              and octet_length(d.description) <= 10000 -- a longer one is no record, and slow to parse
   group by 1, 2, 3, 4),
channels as (
  select channel, count(*) filter (where sends_rows) as row_tables, bool_or(sends_signals) as has_signals
    from streamed group by channel),
-- The names that stream_table has recorded. PostgreSQL 15 cannot test whether text is valid JSON, so
-- the patterns select only valid strings.
recorded as materialized (
  select s.relation, s.channel, s.scope_columns,
         substring(s.comment from '"table": (' || string || ')')::jsonb #>> '{}' as table_name,
         substring(s.comment from '"scope": ([[]' || string || '(, ' || string || ')*])')::jsonb as scope_names
    from streamed s, (values ($s$"([^"\\\x01-\x1f]|\\["\\bfnrt])*"$s$)) pattern(string)),
problems(relation, channel, fatal, problem, remedy) as (
  select relation, channel, true, format('trigger %I is neither AFTER ... FOR EACH ROW nor BEFORE TRUNCATE', name),
         'call unstream_table, and then stream_table for each of the table''s channels'
    from t where type & 67 <> 1 and type <> 34
  union all
  select relation, channel, true, 'the channel must have 1 to 255 bytes and no control characters',
         'call unstream_table, and then stream_table for each of the table''s channels'
    from streamed where (octet_length(channel) <= 255 and channel !~ E'^$|[\\x01-\\x1f\\x7f-\\x9f]') is not true
  union all
  select relation, channel, true, format('trigger %I has a malformed list of scope columns', name),
         'call unstream_table, and then stream_table for each of the table''s channels'
    from t where function = 'send_row' and scope_columns is null
  union all
  -- A partition may have only a copy of the TRUNCATE trigger.
  select relation, channel, true, 'a trigger is missing, as after DROP COLUMN ... CASCADE or DETACH PARTITION',
         'call stream_table with this channel and the current columns, or unstream_table with this channel'
    from streamed where not has_all_events and not hand_written and not is_partition
  union all
  -- A TRUNCATE trigger ignores the columns to send.
  select relation, channel, true, format('column %I does not exist', c), 'call stream_table with this channel and the current columns'
    from t, unnest(scope_columns || case when type <> 34 then columns end) c
   where function = 'send_row' and c is not null
     and c <> all (select attname::text from pg_attribute where attrelid = relation and attnum > 0)
  union all
  select relation, channel, true, format('the primary key has the column %I, which is not sent', a.attname),
         'call stream_table with this channel and the current columns'
    from t join pg_constraint k on k.conrelid = relation and k.contype = 'p'
    join pg_attribute a on a.attrelid = relation and a.attnum = any (k.conkey)
   where type & 1 = 1 and not signals and not hand_written and a.attname::text <> all (columns)
  union all
  select s.relation, s.channel, true,
         format('scope column %I has type %s, whose equal values can differ as text', c, format_type(a.atttypid, a.atttypmod)),
         'call stream_table with a scope that is an integer, a uuid, an enum or text, or ask the table''s owner to change the type, which can rewrite the table and block its queries'
    from streamed s cross join unnest(s.scope_columns) c
    join pg_attribute a on a.attrelid = s.relation and a.attname = c::name
    join pg_type y on y.oid = a.atttypid left join pg_collation l on l.oid = a.attcollation
   where not s.hand_written
     and (y.typoutput <> all ('{int2out,int4out,int8out,uuid_out,enum_out,textout,varcharout}'::regproc[])
          or not l.collisdeterministic)
  union all
  select relation, channel, true, format('changes to the child table %s send nothing', inhrelid::regclass),
         'call unstream_table, and send frames from the application'
    from streamed join pg_inherits on inhparent = relation where kind = 'r' and not hand_written
  union all
  -- Modes: O fires in ordinary sessions, R in a subscription's worker, A in both and D in neither.
  select relation, channel, false, 'a trigger is disabled',
         format('run ALTER TABLE %s ENABLE TRIGGER %s', relation, array_to_string(trigger_names, ', ENABLE TRIGGER '))
    from streamed, outbox where (replicated or not subscribed) and not modes <@ '{O,A}'
  union all
  select relation, channel, true, 'changes from logical replication send nothing',
         format('run ALTER TABLE %s ENABLE ALWAYS TRIGGER %s', relation, array_to_string(trigger_names, ', ENABLE ALWAYS TRIGGER '))
    from streamed, outbox where subscribed and not replicated and not modes <@ '{R,A}'
  union all
  select relation, channel, true, 'changes from logical replication are sent twice, because the outbox is replicated too',
         format('run ALTER TABLE %s ENABLE TRIGGER %s', relation, array_to_string(trigger_names, ', ENABLE TRIGGER '))
    from streamed, outbox where subscribed and replicated and modes && '{R,A}'
  union all
  -- Partitions inherit only the row triggers.
  select s.relation, s.channel, false,
         format('a TRUNCATE from logical replication sends nothing for the partition %s', min(r.srrelid)::regclass),
         'copy the truncate trigger to each partition, and enable the copies with ENABLE ALWAYS'
    from streamed s join pg_subscription_rel r on pg_partition_root(r.srrelid) = s.relation and r.srrelid <> s.relation
   where not s.hand_written and not (select replicated from outbox)
     and not exists (select from t where t.relation = r.srrelid and t.channel = s.channel and t.type = 34)
   group by 1, 2
  union all
  select relation, channel, true, 'PUBLIC cannot execute the functions that triggers call, so writes can fail',
         format('run fanfare migrate%s as the schema''s owner',
                ' --schema ' || case when $1::text ~ '^[A-Za-z0-9_]+$' then nullif($1::text, 'fanfare')
                                     else $s$'$s$ || replace($1::text, $s$'$s$, $s$'\''$s$) || $s$'$s$ end) -- quoted for a shell
    from streamed
   where exists (select from pg_proc
                  where pronamespace = quote_ident($1::text)::regnamespace and not has_function_privilege('public', oid, 'execute')
                    and proname ~ '^(signal|send_row_.+)$' and proname !~ '_obsolete$')
  union all
  select relation, channel, false,
         format('the owner %s cannot execute send_change, so its writes fail, and so can cascades and logical replication', owner::regrole),
         format('if the table is meant to be streamed, run as the schema''s owner: GRANT USAGE ON SCHEMA %1$I TO %2$s; GRANT EXECUTE ON FUNCTION %1$I.send_change TO %2$s',
                $1::text, owner::regrole)
    from streamed, unnest(owners) owner
   where not (has_schema_privilege(owner, $1::text, 'usage')
              and has_function_privilege(owner, (select format('%I.send_change', $1::text)::regproc), 'execute'))
  union all
  -- to_regclass would need USAGE on the table's schema.
  select r.relation, r.channel, true, format('its former name %s now belongs to a table that does not send to this channel', r.table_name),
         'call unstream_table with this channel for the old table and stream_table for the new one, or stream_table with this channel for the old table if it is still the right one'
    from recorded r
    join (pg_class c join pg_namespace n on n.oid = c.relnamespace) on format('%I.%I', n.nspname, c.relname) = r.table_name collate "C"
   where c.relkind in ('r', 'p') and not exists (select from streamed s where s.relation = c.oid and s.channel = r.channel)
  union all
  select r.relation, r.channel, true,
         format('the scope column is now called %I, and its former name %I belongs to another column', r.scope_columns[i], name),
         'call stream_table with this channel and the current columns'
    from recorded r, jsonb_array_elements_text(r.scope_names) with ordinality n(name, i)
   where name <> r.scope_columns[i] and exists (select from pg_attribute where attrelid = r.relation and attname = name::name)
  union all
  select relation, channel, true, 'the table sends rows, but the channel also carries signals',
         'call unstream_table with this channel, and stream_table with another channel'
    from streamed join channels using (channel) where sends_rows and has_signals
  union all
  -- Triggers written by hand may share a channel, because their subscribers need not call snapshot.
  select relation, channel, true, 'another table also sends rows to this channel, so snapshot fails',
         'call unstream_table with this channel for all but one of the tables, and stream_table with other channels'
    from streamed join channels using (channel) where sends_rows and row_tables > 1 and not hand_written)
-- Only the first problems are shown. Tables that any role could have created must not hide the others.
select relation::text, coalesce(left(channel, 256), ''), problem, remedy, fatal from (select distinct * from problems) p
 order by relation in (select relation from t where not authorized), 1, 2, 3
