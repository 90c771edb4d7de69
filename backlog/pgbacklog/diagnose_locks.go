package pgbacklog

import "context"

// blockingLocksSQL lists the locks in schema $1 that someone waits for, and those that stall
// Fanfare even without a visible waiter, because replicas skip what is locked. It reads only
// catalogs, so those locks cannot block it. The column holder identifies the holder across calls.
//
// pg_locks omits row locks. Their holder has a RowShareLock or RowExclusiveLock on the table, and
// their first waiter has a tuple lock. pg_blocking_pids reports every prepared transaction as 0, so
// awaited_prepared finds those that have locked the object for which a session waits.
//
// A holder that is itself waiting is not the cause, so it is replaced by the end of its chain of
// blockers. Otherwise the list would include replicas that wait for a locked stream.
//
// The state and age of another role's session are omitted without pg_read_all_stats.
const blockingLocksSQL = `
with recursive locks as (select * from pg_locks),
held as (select * from locks where granted and database = (select oid from pg_database where datname = current_database())),
awaited as materialized (select pid, relation, pg_blocking_pids(pid) as blockers from locks where not granted or locktype = 'tuple'),
awaited_prepared as (
  select w.pid, l.virtualtransaction from locks w join locks l using (locktype)
   where not w.granted and l.pid is null and 0 = any (pg_blocking_pids(w.pid))
     and (w.database, w.relation, w.transactionid, w.classid, w.objid)
         is not distinct from (l.database, l.relation, l.transactionid, l.classid, l.objid)),
blocking as (
  select l.pid, l.virtualtransaction, l.virtualtransaction as holder,
         case when l.mode ~ '^Row' then 'rows of ' else '' end || c.relname as object
    from held l join pg_class c on c.oid = l.relation join pg_namespace n on n.oid = c.relnamespace
   where n.nspname = $1 and l.locktype = 'relation' and c.relkind in ('r', 'v')
     and (l.mode in ('ShareLock', 'ShareRowExclusiveLock', 'ExclusiveLock', 'AccessExclusiveLock')
          or l.mode = 'ShareUpdateExclusiveLock' and c.relkind = 'v'
          or l.mode ~ '^Row' and c.relname = 'streams'
          or exists (select from awaited w where w.relation = l.relation
                        and (l.pid = any (w.blockers) or (w.pid, l.virtualtransaction) in (select * from awaited_prepared))))
  union
  select pid, virtualtransaction, coalesce(pid::text, virtualtransaction), 'the advisory lock for migrations'
    from held where locktype = 'advisory' and objsubid = 1 and (classid::bigint << 32 | objid::bigint) = hashtextextended($1::text, 2)),
chain(pid, object) as (
  select pid, object from blocking where pid is not null
  union
  select blocker, object from chain, unnest(pg_blocking_pids(pid)) blocker),
root as (
  select * from blocking where pid is null or pg_blocking_pids(pid) = '{}'
  union
  select l.pid, l.virtualtransaction, l.virtualtransaction, 'a lock that blocks the holder of ' || c.object
    from chain c join locks l using (pid)
   where pg_blocking_pids(c.pid) = '{}' and l.virtualtransaction not in (select virtualtransaction from blocking)
  union
  select null, p.virtualtransaction, p.virtualtransaction, 'a lock that blocks the holder of ' || c.object
    from chain c join awaited_prepared p using (pid) where p.virtualtransaction not in (select virtualtransaction from blocking))
select b.holder, format('%s holds %s', coalesce(
         (select format('session %s of role %s (%s)', pid, usename, concat_ws('; ', format('application %L', application_name), state,
                        'transaction age ' || round(extract(epoch from clock_timestamp() - xact_start)) || ' s'))
            from pg_stat_activity where pid = b.pid),
         (select format('prepared transaction %L', gid) from pg_prepared_xacts join locks on transactionid = transaction
           where virtualtransaction = b.virtualtransaction and granted)), string_agg(b.object, ' and ' order by b.object)) as description
  from root b group by b.holder, b.pid, b.virtualtransaction`

const terminateCost = "; pg_terminate_backend rolls back a session's transaction or fails its backup, so ask the session's owner first"

// preparedRemedy does not advise a rollback, because the other participants may have committed.
const preparedRemedy = "; commit or roll back a prepared transaction only as its coordinator decides"

// checkLocks reports the holders that appear in two samples, a second apart. Reading the age of
// another role's transaction instead would need pg_read_all_stats.
func (d *diagnosis) checkLocks(ctx context.Context) (Finding, error) {
	schema := d.cfg.Store.Schema
	var holders []string
	var locks string
	err := d.pool.QueryRow(ctx, `select holders from (select array_agg(holder) from (`+blockingLocksSQL+`) l) h(holders),
		pg_sleep(case when holders is null then 0 else 1 end)`, schema).Scan(&holders)
	if err == nil {
		locks, err = d.queryCommaSeparated(ctx, `select description from (`+blockingLocksSQL+`) l where holder = any ($2) order by 1`, schema, holders)
	}
	if locks == "" {
		return newFinding("no blocking lock was held for more than a second"), err
	}
	return newFinding("%s", locks).warn("unless this is a migration, a restore or a bulk write, end the holder" + terminateCost + preparedRemedy), err
}
