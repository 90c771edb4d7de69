package pgbacklog

import (
	"context"
	"errors"
	"strings"
	"time"

	"github.com/jackc/pgx/v5"
)

// maxSnapshotTransactions is the age, in transactions, at which a snapshot is reported. This
// threshold detects old snapshots whose start time is unknown. Standbys and replication slots
// have no start time, and reading it for another role's session requires pg_read_all_stats.
const maxSnapshotTransactions = 100_000

// oldSnapshotsSQL lists the holders of snapshots older than $1 seconds or $2
// transactions. A session's snapshot holds back VACUUM only if the session is in this
// database or serves a standby (null datname). A session that has a transaction ID holds
// back VACUUM in every database. Sessions that are running VACUUM are excluded, because they
// do not hold back other VACUUMs.
const oldSnapshotsSQL = `
select format('%s (%s%s transactions old)', name, round(extract(epoch from now() - since)) || ' s and ', transactions)
  from (select format('session %s of role %s', pid, usename), xact_start, greatest(age(backend_xmin), age(backend_xid))
          from pg_stat_activity
         where pid <> pg_backend_pid() and pid not in (select pid from pg_stat_progress_vacuum)
           and (backend_xid is not null or datname is null or datname = current_database())
        union all
        select format('prepared transaction %L', gid), prepared, age(transaction) from pg_prepared_xacts
        union all
        select format('replication slot %s', slot_name), null, age(xmin) from pg_replication_slots) h(name, since, transactions)
 where transactions is not null and (extract(epoch from now() - since) >= $1::float8 or transactions >= $2::int)
 order by transactions desc`

func (d *diagnosis) checkSnapshots(ctx context.Context) (Finding, error) {
	holders, err := d.queryCommaSeparated(ctx, oldSnapshotsSQL, d.cfg.MaxSnapshotAge.Seconds(), maxSnapshotTransactions)
	if err != nil {
		return Finding{}, err
	}
	if holders != "" {
		return newFinding("VACUUM is held back by %s", holders).
			warn("old snapshots slow down publishes and task claims; end those that are not needed" + terminateCost +
				"; leave a replication slot to its owner, because dropping it can force a rebuild of its standby or subscriber" + preparedRemedy), nil
	}
	var canReadAllStats bool
	err = d.pool.QueryRow(ctx, `select pg_has_role('pg_read_all_stats', 'usage')`).Scan(&canReadAllStats)
	if !canReadAllStats {
		return newFinding("no snapshot is older than %d transactions; checking the duration of other roles' transactions needs pg_read_all_stats", maxSnapshotTransactions), err
	}
	return newFinding("no snapshot is older than %s or %d transactions", d.cfg.MaxSnapshotAge, maxSnapshotTransactions), err
}

// bloatSQL lists settings that disable autovacuum, and tables with many dead rows. It uses
// the statistics views, which need no extension and do not scan the tables.
const bloatSQL = `
select format('%s is off', name) from unnest(array['autovacuum', 'track_counts']) name where not current_setting(name)::boolean
union all
select format('autovacuum is off for %s', s.relname)
  from pg_stat_user_tables s join pg_class c on c.oid = s.relid, pg_options_to_table(c.reloptions) o
 where s.schemaname = $1 and case o.option_name when 'autovacuum_enabled' then not o.option_value::boolean end
union all
select format('%s has %s dead and %s live rows in %s', relname, n_dead_tup, n_live_tup, pg_size_pretty(pg_total_relation_size(relid)))
  from pg_stat_user_tables where schemaname = $1 and n_dead_tup >= 100000 and n_dead_tup > n_live_tup`

func (d *diagnosis) checkBloat(ctx context.Context) (Finding, error) {
	problems, err := d.queryCommaSeparated(ctx, bloatSQL, d.cfg.Store.Schema)
	if err != nil {
		return Finding{}, err
	}
	if problems != "" {
		return newFinding("%s", problems).
			warn("see the snapshots check, run VACUUM on Fanfare's tables, and keep autovacuum on for them; if dead rows build up again, ask the database administrator " +
				"for autovacuum with a lower autovacuum_naptime and a higher autovacuum_vacuum_cost_limit, which adds I/O in every database"), nil
	}
	var dead, live int64
	err = d.pool.QueryRow(ctx, `select coalesce(sum(n_dead_tup), 0)::bigint, coalesce(sum(n_live_tup), 0)::bigint from pg_stat_user_tables where schemaname = $1`,
		d.cfg.Store.Schema).Scan(&dead, &live)
	return newFinding("autovacuum is on; the tables have about %d dead and %d live rows", dead, live), err
}

const retentionSQL = `
select size, pg_size_pretty(size), exists (select from fanfare.policies where channel = '' and prefix and retention_age is not null)
  from (select sum(pg_total_relation_size(format('%I.%I', $1::text, name)))::bigint
          from unnest(array['channel_frames', 'streams', 'stream_names']) name) total(size)`

func (d *diagnosis) checkRetention(ctx context.Context) (Finding, error) {
	schema := d.cfg.Store.Schema
	var bytes int64
	var size string
	var chosen bool
	err := d.pool.QueryRow(ctx, qualify(schema, retentionSQL), schema).Scan(&bytes, &size, &chosen)
	if chosen {
		return newFinding("streams and their frames take %s, and a default retention_age has been chosen", size), err
	}
	f := newFinding("streams and their frames take %s, and no default retention_age has been chosen, so open streams keep their backlogs forever", size)
	if bytes > d.cfg.largeFramesBytes {
		f = f.warn(qualify(schema, "run SELECT fanfare.set_policy('', prefix => true, retention_age => '30 days'), or choose '0' to keep frames; ") +
			"a limit deletes older frames at once, also from feeds and from streams that hold a latest value, and idle streams then restart their numbering")
	}
	return f, err
}

// maxOutboxLag matches the threshold of the Prometheus alert FanfareOutboxDelayed.
const maxOutboxLag = time.Minute

func (d *diagnosis) checkOutbox(ctx context.Context) (Finding, error) {
	var channel, scope string
	var lag time.Duration
	err := d.pool.QueryRow(ctx, qualify(d.cfg.Store.Schema, `
		select channel, scope, greatest(now() - created, '0')
		  from ((select channel, scope, created from fanfare.outbox order by id limit 1) union all
		        (select 'fanfare.revocations', '', created from fanfare.pending_revocations order by xid, id limit 1)) o
		 order by created limit 1`)).
		Scan(&channel, &scope, &lag)
	if errors.Is(err, pgx.ErrNoRows) {
		return newFinding("no outbox frame is waiting to be published"), nil
	}
	f := newFinding("the oldest unpublished outbox frame is %s old, for channel %q and scope %q", lag.Round(time.Millisecond), channel, scope)
	if lag > maxOutboxLag {
		f = f.warn("see the locks check for a holder of sequencer_lock, make sure that a replica is running, check its log for a rejected feed copy, and end any open transaction that has published to this stream or closed it" + terminateCost)
	}
	return f, err
}

func (d *diagnosis) checkDeadLetters(ctx context.Context) (Finding, error) {
	schema := d.cfg.Store.Schema
	counts, err := d.queryCommaSeparated(ctx, qualify(schema, `
		select format('%s in channel %L (%s)', count(*), channel, reason) from fanfare.dead_letters group by channel, reason order by count(*) desc, 1`))
	if counts == "" {
		return newFinding("there are no dead letters"), err
	}
	var resendable, others bool
	err = d.pool.QueryRow(ctx, qualify(schema, `select count(*) filter (where resendable) > 0, count(*) filter (where not resendable) > 0
		from (select `+resendableSQL+` from fanfare.dead_letters) d(resendable)`)).Scan(&resendable, &others)
	var remedies []string
	if resendable {
		remedies = append(remedies, "run SELECT fanfare.resend(id) FROM fanfare.dead_letters WHERE "+resendableSQL+" ORDER BY id")
	}
	if others {
		remedies = append(remedies, "repeat any table change, and delete the remaining rows of fanfare.dead_letters")
	}
	return newFinding("outbox frames could not be published: %s", counts).
		warn(qualify(schema, "fix the cause, then "+strings.Join(remedies, "; then "))), err
}
