-- Lists the send_row and send_signals triggers of schema $1 with their arguments. It
-- omits the copies on partitions. In tgargs, each argument ends with a zero byte.
select tgrelid::regclass as relation, tgname as name, tgtype as type, tgenabled as enabled,
       tgqual is not null as conditional, args[1] as channel,
       tgfoid = format('%I.send_row', $1::text)::regproc and args[3] is distinct from '' as hand_written,
       tgfoid = format('%I.send_signals', $1::text)::regproc or tgnargs = 3 and args[3] = '' as signals,
       case when args[3] = '' then args[2]::text[] when args[2] <> '' then args[2 : 2] else '{}' end as scope_columns,
       case when args[3] = '' then args[4:] else args[3:] end as columns
  from pg_trigger,
       lateral (select array(select convert_from(decode(m[1], 'hex'), 'UTF8') collate "C"
                               from regexp_matches(encode(tgargs, 'hex'), '(([^0].|0[^0])*)00', 'g') m)) a(args)
 where tgfoid in (format('%I.send_row', $1::text)::regproc, format('%I.send_signals', $1::text)::regproc)
   and tgparentid = 0
