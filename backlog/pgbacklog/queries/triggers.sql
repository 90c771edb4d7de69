-- Lists the send_row triggers of schema $1 with their arguments, which send_row describes. It
-- omits the copies on partitions. In tgargs, each argument ends with a zero byte.
select tgrelid::regclass as relation, tgname as name, tgtype as type, tgenabled as enabled,
       tgqual is not null as conditional, args[1] as channel, args[3] is distinct from '' as hand_written,
       tgnargs = 3 and args[3] = '' as signals,
       case when args[3] = '' then args[2]::text[] when args[2] <> '' then args[2 : 2] else '{}' end as scope_columns,
       case when args[3] = '' then args[4:] else args[3:] end as columns
  from pg_trigger,
       lateral (select array(select convert_from(decode(m[1], 'hex'), 'UTF8') collate "C"
                               from regexp_matches(encode(tgargs, 'hex'), '(([^0].|0[^0])*)00', 'g') m)) a(args)
 where tgfoid = format('%I.send_row', $1::text)::regproc and tgparentid = 0
