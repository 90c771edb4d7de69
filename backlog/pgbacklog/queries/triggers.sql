-- Lists the send_row and send_signals triggers of schema $1 with their arguments, which those
-- functions describe. It omits the copies on partitions, and locks none of the tables.
--
-- Anyone can create a trigger with send_signals. Such a trigger is "authorized" only if its table's
-- owner may send, and is omitted on a temporary table. Otherwise it could block another table's channel.
--
-- scope_columns is null if the argument is malformed, and for the TRUNCATE trigger of send_signals.
select t.oid, t.tgrelid::regclass as relation, t.tgname as name, t.tgtype as type, t.tgenabled as enabled,
       p.proname as function, t.tgqual is not null as conditional, t.tgargs as arguments, args[1] as channel,
       p.proname = 'send_row' and args[3] is distinct from '' as hand_written,
       p.proname = 'send_signals' or t.tgnargs = 3 and args[3] = '' as signals,
       p.proname = 'send_row' or has_function_privilege(c.relowner, s.oid, 'execute') as authorized,
       case when p.proname = 'send_signals' then
              -- pg_depend has the columns of the WHEN clause too, but not their order.
              case when t.tgqual is not null then array(
                select a.attname::text collate "C"
                  from regexp_matches(t.tgqual::text, 'varattno ([0-9]+)', 'g') with ordinality v(m, i)
                  join pg_attribute a on a.attrelid = t.tgrelid and a.attnum = v.m[1]::int2 order by v.i) end
            when args[3] is distinct from '' then case when args[2] <> '' then args[2 : 2] else '{}' end
            -- A failed cast would fail the query for all tables, so each element is first replaced by x.
            when regexp_replace(args[2], $e$ *("([^"\\]|\\.)*"|[^"\\{},\x01-\x20][^"\\{},]*) *$e$, 'x', 'g')
                 ~ '^[{](|x(,x)*)[}]$' then args[2]::text[] end as scope_columns,
       case when args[3] = '' then args[4:] else args[3:] end as columns
  from pg_trigger t join pg_proc p on p.oid = t.tgfoid join pg_class c on c.oid = t.tgrelid
       join pg_proc s on s.proname = 'send_change' and s.pronamespace = p.pronamespace,
       -- In tgargs, each argument ends with a zero byte. OFFSET keeps the planner from repeating
       -- this work for each use of args.
       lateral (select array(select convert_from(decode(m[1], 'hex'), 'UTF8') collate "C"
                               from regexp_matches(encode(t.tgargs, 'hex'), '(([^0].|0[^0])*)00', 'g') m) offset 0) a(args)
 where p.proname in ('send_row', 'send_signals') and p.pronamespace = (select oid from pg_namespace where nspname = $1::text)
   and t.tgparentid = 0 and (p.proname = 'send_row' or c.relpersistence <> 't')
