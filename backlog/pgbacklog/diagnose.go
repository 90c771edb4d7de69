package pgbacklog

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/pgurl"
	"github.com/fanfare-io/fanfare/backlog/searchpath"
)

// Verdict is the outcome of a check.
type Verdict string

// The verdicts of [Diagnose].
const (
	VerdictOK   Verdict = "ok"
	VerdictWarn Verdict = "warn" // Fanfare can run, but the problem needs attention
	VerdictFail Verdict = "fail" // Fanfare cannot run, the application's writes fail or are not sent, or the check could not finish
	VerdictSkip Verdict = "skip" // the check does not apply, or depends on a check that failed
)

// Finding is the result of one check.
type Finding struct {
	// Check is a stable name, such as "schema".
	Check    string  `json:"check"`
	Verdict  Verdict `json:"verdict"`
	Evidence string  `json:"evidence"`
	// Remedy is set for warnings and failures. If it changes more than Fanfare's own objects, triggers
	// and grants, it states the cost and leaves the decision to the owner.
	Remedy string `json:"remedy"`
}

// Defaults of DiagnoseConfig.
const (
	DefaultCheckTimeout   = 15 * time.Second
	DefaultMaxSnapshotAge = 5 * time.Minute
)

// NotifyFunc commits a NOTIFY.
type NotifyFunc = func(ctx context.Context, notifyChannel, payload string) error

// DiagnoseConfig configures [Diagnose].
type DiagnoseConfig struct {
	// Store is the configuration that the replicas use. If its Replicas field is zero, the connection
	// check assumes one replica, or none if embedded servers are connected.
	Store Config
	// Workers is the expected number of application processes that run an in-process server
	// and so need their own database connections. If more workers or replicas are connected
	// than configured, the connection check uses the actual number.
	Workers int
	// Timeout bounds each check; default 15 s.
	Timeout time.Duration
	// MaxSnapshotAge is the age at which an open transaction is reported; default 5 minutes.
	MaxSnapshotAge time.Duration
	// CheckListen tests that a notification sent with notify reaches a listener. The
	// listener should use DiagnoseInstance as its instance name. sql is the result of
	// [Store.ListenerSQL], or empty if the schema is unusable. Leave CheckListen nil to skip
	// the check if the replicas poll instead of using LISTEN.
	CheckListen func(ctx context.Context, sql ListenerSQL, notify NotifyFunc) Finding

	// largeFramesBytes is the size of the streams and frames from which an age limit is advised. Tests lower it.
	largeFramesBytes int64
}

// DiagnoseInstance is the instance name for the test listener that CheckListen opens.
// Diagnose excludes this name when it counts LISTEN connections.
const DiagnoseInstance = "fanfare-doctor"

// Diagnose tells the servers inside applications from replicas by these prefixes of Config.Instance.
const (
	WorkerInstancePrefix   = "local:"    // package failover
	EmbeddedInstancePrefix = "embedded:" // package embedded
)

// Diagnose runs the startup checks of [Open], looks for operational problems, and returns
// one finding per check. It changes no data and needs only a replica's privileges. It
// returns an error only if cfg is invalid or ctx ends.
func Diagnose(ctx context.Context, cfg DiagnoseConfig) ([]Finding, error) {
	expectedReplicas := cfg.Store.Replicas
	cfg.Store = cfg.Store.withDefaults()
	setDefault(&cfg.Timeout, DefaultCheckTimeout)
	setDefault(&cfg.MaxSnapshotAge, DefaultMaxSnapshotAge)
	setDefault(&cfg.largeFramesBytes, 1<<30)
	if err := cfg.Store.validate(); err != nil {
		return nil, err
	}
	config, err := cfg.Store.poolConfig("doctor", 1)
	if err != nil {
		return nil, err
	}
	pgurl.LogClientOptions(cfg.Store.Logger, "doctor", cfg.Store.URL)
	d := &diagnosis{cfg: cfg, expectedReplicas: expectedReplicas}
	d.urlEnablesPreparedStatements = cfg.Store.setsExecMode() && config.ConnConfig.DefaultQueryExecMode != poolerExecMode
	connCtx, abortConnections := context.WithCancel(ctx)
	defer abortConnections()
	config.ConnConfig.DefaultQueryExecMode = poolerExecMode
	config.ConnConfig.DialFunc = dialWithLifetime(connCtx, config.ConnConfig.DialFunc)
	if d.pool, err = pgxpool.NewWithConfig(ctx, config); err != nil {
		return nil, fmt.Errorf("open connection pool: %w", err)
	}
	findings := d.run(ctx)
	defer time.AfterFunc(closeTimeout, abortConnections).Stop()
	d.pool.Close()
	return findings, ctx.Err()
}

// diagnosis holds the state of one Diagnose call. Its checks return an error if they
// cannot reach a verdict.
type diagnosis struct {
	cfg DiagnoseConfig
	// pool holds one connection. Using a pool means that the connection is replaced
	// automatically after a check times out.
	pool                         *pgxpool.Pool
	urlEnablesPreparedStatements bool
	// expectedReplicas is cfg.Store.Replicas without its default.
	expectedReplicas int

	// Earlier checks set these fields for later ones.
	server                      serverInfo
	schemaErr                   error
	replicas, embedded, workers int
}

func (d *diagnosis) run(ctx context.Context) []Finding {
	var findings []Finding
	// A failed check blocks the checks that depend on it, directly or indirectly. blockedBy
	// maps a blocked check to the check that failed, and a failed check to itself.
	blockedBy := map[string]string{}
	for _, check := range []struct {
		name, requires string
		run            func(context.Context) (Finding, error)
	}{
		{"connectivity", "", d.checkConnectivity},
		{"version", "connectivity", d.checkVersion},
		{"primary", "connectivity", d.checkPrimary},
		{"locks", "connectivity", d.checkLocks},
		{"publications", "connectivity", d.checkPublications},
		{"schema", "connectivity", d.checkSchema},
		{"privileges", "schema", d.checkPrivileges},
		{"sequences", "privileges", d.checkSequences},
		{"writes", "privileges", d.checkWrites},
		{"triggers", "privileges", d.checkTriggers},
		{"trigger-privileges", "privileges", d.checkTriggerPrivileges},
		{"pooler", "connectivity", d.checkPooler},
		{"notify", "primary", d.checkNotify},
		{"listeners", "primary", d.checkListeners},
		{"connections", "primary", d.checkConnections},
		{"notification-queue", "primary", d.checkNotificationQueue},
		{"snapshots", "primary", d.checkSnapshots},
		{"bloat", "primary", d.checkBloat},
		{"checkpoints", "primary", d.checkCheckpoints},
		{"retention", "privileges", d.checkRetention},
		{"outbox", "privileges", d.checkOutbox},
		{"dead-letters", "privileges", d.checkDeadLetters},
		{"announcement-key", "privileges", d.checkAnnouncementKey},
	} {
		var f Finding
		if cause := blockedBy[check.requires]; cause != "" {
			f, blockedBy[check.name] = skippedFinding("the "+cause+" check failed"), cause
		} else if f = d.runCheck(ctx, check.run); f.Verdict == VerdictFail {
			blockedBy[check.name] = check.name
		}
		f.Check = check.name
		findings = append(findings, f)
	}
	return findings
}

func (d *diagnosis) runCheck(ctx context.Context, check func(context.Context) (Finding, error)) Finding {
	ctx, cancel := context.WithTimeout(ctx, d.cfg.Timeout)
	defer cancel()
	f, err := check(ctx)
	if err != nil {
		err = cmp.Or(ctx.Err(), err)
		return newFinding("the check could not finish: %v", err).fail(remedyFor(err))
	}
	return f
}

const connectionsCost = "; more connections use more memory, and raising max_connections needs a restart, of the standbys first"

// remedyFor returns the remedy for a failed statement.
func remedyFor(err error) string {
	switch {
	case hasCode(err, codeDiskFull):
		return "free disk space on the database server"
	case hasCode(err, codeTooManyConnections):
		return "run fewer servers, or ask the database administrator to raise max_connections or the CONNECTION LIMIT of the role or database" + connectionsCost
	case hasCode(err, codeInsufficientPrivilege):
		return "grant this role the privilege that the error names"
	case hasCode(err, codeLockNotAvailable), hasCode(err, codeQueryCanceled):
		return "see the locks check"
	case errors.Is(err, context.DeadlineExceeded):
		return "see the locks check, or raise --timeout"
	}
	return "fix the cause that the error names; the PostgreSQL log may have details"
}

// newFinding returns a passing finding with the given evidence. Use warn or fail to
// change the verdict.
func newFinding(format string, args ...any) Finding {
	return Finding{Verdict: VerdictOK, Evidence: fmt.Sprintf(format, args...)}
}

func skippedFinding(reason string) Finding { return Finding{Verdict: VerdictSkip, Evidence: reason} }

func (f Finding) warn(remedy string) Finding {
	f.Verdict, f.Remedy = VerdictWarn, remedy
	return f
}

func (f Finding) fail(remedy string) Finding {
	f.Verdict, f.Remedy = VerdictFail, remedy
	return f
}

// findingFromStartupError converts the error of a startup check into a failed finding.
// Such errors have the form "problem; remedy". Errors from the server are returned unchanged.
func findingFromStartupError(err error) (Finding, error) {
	problem, remedy, ok := strings.Cut(err.Error(), "; ")
	if pgErr, fromServer := errors.AsType[*pgconn.PgError](err); fromServer {
		return Finding{}, pgErr
	}
	if !ok || errors.Is(err, backlog.ErrUnavailable) {
		return Finding{}, err
	}
	return newFinding("%s", problem).fail(remedy), nil
}

// queryCommaSeparated runs a query that returns one text column, and joins the first ten rows.
func (d *diagnosis) queryCommaSeparated(ctx context.Context, sql string, args ...any) (string, error) {
	// CollectRows also returns any error from Query.
	rows, _ := d.pool.Query(ctx, sql, args...)
	items, err := pgx.CollectRows(rows, pgx.RowTo[string])
	return joinFirst(items, ", "), err
}

// joinFirst joins up to maxListedItems items, and counts the others.
func joinFirst(items []string, separator string) string {
	if len(items) > maxListedItems {
		items = append(items[:maxListedItems:maxListedItems], fmt.Sprintf("and %d more", len(items)-maxListedItems))
	}
	return strings.Join(items, separator)
}

func (d *diagnosis) checkConnectivity(ctx context.Context) (Finding, error) {
	config := d.pool.Config()
	err := d.pool.Ping(ctx)
	if errors.Is(err, errStandby) || errors.Is(err, errReadOnly) || errors.Is(err, pgconn.ErrReadOnlyConnection) || errors.Is(err, pgconn.ErrStandbyConnection) {
		// No host is writable. Accept any host, so that checkPrimary can give the reason.
		config.ConnConfig.ValidateConnect = nil
		searchpath.Pin(&config.ConnConfig.Config)
		pool, err := pgxpool.NewWithConfig(ctx, config)
		if err != nil {
			return Finding{}, err
		}
		d.pool.Close()
		d.pool = pool
	} else if err != nil {
		return newFinding("%v", err).fail(connectRemedy(err)), nil
	}
	d.server, err = readServerInfo(ctx, d.pool)
	return newFinding("connected as role %q", config.ConnConfig.User), err
}

func connectRemedy(err error) string {
	wrapped := wrapConnectError(err)
	if _, fromServer := errors.AsType[*pgconn.PgError](err); fromServer && errors.Is(wrapped, backlog.ErrUnavailable) {
		return remedyFor(err) // the server has answered, so the address is right
	}
	_, remedy, _ := strings.Cut(wrapped.Error(), "; ")
	return strings.TrimSuffix(remedy, ": "+err.Error())
}

func (d *diagnosis) checkVersion(context.Context) (Finding, error) {
	if err := d.server.checkSupported(); err != nil {
		return findingFromStartupError(err)
	}
	if fixedVersion := d.server.listenBugFixedIn(); fixedVersion != "" {
		return newFinding("PostgreSQL %s has a bug that can make LISTEN fail", d.server.release).
			warn("ask the database administrator to update the server to " + fixedVersion + " or newer, which needs a restart"), nil
	}
	return newFinding("PostgreSQL %s, encoding %s", d.server.release, d.server.encoding), nil
}

func (d *diagnosis) checkPrimary(ctx context.Context) (Finding, error) {
	if err := d.server.checkWritable(); err != nil {
		return findingFromStartupError(err)
	}
	var standbys int
	var names string
	err := d.pool.QueryRow(ctx, `select count(*), current_setting('synchronous_standby_names') from pg_stat_replication`).Scan(&standbys, &names)
	if names != "" && standbys == 0 {
		return newFinding("synchronous_standby_names is %q, but no standby is connected, so publishes will block", names).
			warn("start the standby, or ask the database administrator whether to clear synchronous_standby_names, after which a failover can lose any application's commits"), err
	}
	return newFinding("the server is a writable primary; replication connections: %d", standbys), err
}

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

func (d *diagnosis) checkSchema(ctx context.Context) (Finding, error) {
	schema := d.cfg.Store.Schema
	switch d.schemaErr = checkSchema(ctx, d.pool, schema); {
	case errors.Is(d.schemaErr, errPermissionDenied):
		// checkPrivileges runs next and reports this error.
		return skippedFinding("the privileges check failed"), nil
	case d.schemaErr != nil:
		return findingFromStartupError(d.schemaErr)
	}
	version, _, err := readVersion(ctx, d.pool, schema)
	return newFinding("schema %q has version %d, this binary needs version %d", schema, version, schemaVersion), err
}

func (d *diagnosis) checkPrivileges(context.Context) (Finding, error) {
	if d.schemaErr != nil {
		return findingFromStartupError(d.schemaErr)
	}
	return newFinding("the role can use the tables and functions for streams and tasks"), nil
}

// sequencesSQL lists the sequences that generate IDs, each with the highest ID in its table.
const sequencesSQL = `
select name::regclass, id from (values
  (quote_ident($1) || '.task_ids', (select max(id) from fanfare.tasks)),
  (quote_ident($1) || '.outbox_id_seq', (select max(id) from fanfare.outbox)),
  (quote_ident($1) || '.dead_letters_id_seq', (select max(id) from fanfare.dead_letters)),
  (quote_ident($1) || '.announcement_keys_key_id_seq', (select max(key_id) from fanfare.announcement_keys))) s(name, id)`

// checkSequences finds sequences that are behind their tables, as after logical replication.
func (d *diagnosis) checkSequences(ctx context.Context) (Finding, error) {
	// Without a privilege, pg_sequence_last_value fails up to PostgreSQL 17, and later returns null.
	sequences := qualify(d.cfg.Store.Schema, sequencesSQL)
	var readable bool
	err := d.pool.QueryRow(ctx, `select bool_and(has_sequence_privilege(name, 'select, usage')) from (`+sequences+`) s`, d.cfg.Store.Schema).Scan(&readable)
	if !readable {
		return skippedFinding("this role cannot read the sequences; after logical replication, run the check as the schema's owner"), err
	}
	statements, err := d.queryCommaSeparated(ctx, `select format('setval(%L, %s)', name, id) from (`+sequences+`) s
		where id > coalesce(pg_sequence_last_value(name), 0)`, d.cfg.Store.Schema)
	if statements != "" {
		return newFinding("sequences are behind their tables, as after logical replication, so writes can fail").
			fail("once replication has stopped, and before the first write, run SELECT " + statements), err
	}
	return newFinding("no sequence is behind its table"), err
}

func (d *diagnosis) checkWrites(ctx context.Context) (Finding, error) {
	if d.server.checkWritable() != nil {
		return skippedFinding("the primary check failed"), nil
	}
	// After an error the transaction is still open, so the pool discards the connection.
	_, err := d.pool.Exec(ctx, qualify(d.cfg.Store.Schema, `begin; set local lock_timeout = '2s';
		select fanfare.send('fanfare-doctor', '', ''), fanfare.enqueue('fanfare-doctor', 'fanfare-doctor', ''); rollback`))
	if pgErr, ok := errors.AsType[*pgconn.PgError](err); ok {
		return newFinding("send or enqueue failed: %v", pgErr).fail(remedyFor(err)), nil
	}
	return newFinding("send and enqueue succeeded and were rolled back"), err
}

// streamedTablesSQL describes the row triggers. The list is not shortened, because readers look for
// a table that is missing.
var streamedTablesSQL = `
select current_database(), coalesce(string_agg(description, ', ' order by description), 'none')
  from (select distinct format('%s (channel %L, scope %s, %s)', relation, channel, scope_columns,
                               case when signals then 'signals' else 'rows' end)
          from (` + triggersSQL + `) t where type & 1 = 1) t(description)`

func (d *diagnosis) checkTriggers(ctx context.Context) (Finding, error) {
	var database, tables string
	var problems []tableProblem
	var batch pgx.Batch
	queueTableProblems(&batch, d.cfg.Store.Schema, d.cfg.Timeout, &problems)
	batch.Queue(streamedTablesSQL, d.cfg.Store.Schema).QueryRow(func(row pgx.Row) error { return row.Scan(&database, &tables) })
	if err := d.pool.SendBatch(ctx, &batch).Close(); err != nil {
		return Finding{}, err
	}
	f := newFinding("streamed tables in database %q: %s", database, tables)
	if len(problems) == 0 {
		return f, nil
	}
	var descriptions, remedies []string
	for _, p := range problems {
		descriptions = append(descriptions, fmt.Sprintf("%s (channel %q): %s", p.Table, p.Channel, p.Problem))
		remedies = append(remedies, fmt.Sprintf("for %s, %s", p.Table, p.Remedy))
	}
	f.Evidence += "; problems: " + joinFirst(descriptions, "; ")
	remedy := tableLockAdvice + "; " + joinFirst(slices.Compact(remedies), "; ")
	if slices.ContainsFunc(problems, func(p tableProblem) bool { return p.Fatal }) {
		return f.fail(remedy), nil
	}
	return f.warn(remedy), nil
}

func (d *diagnosis) checkTriggerPrivileges(ctx context.Context) (Finding, error) {
	var roles, tables *string
	err := d.pool.QueryRow(ctx, unprivilegedWritersSQL, d.cfg.Store.Schema, nil).Scan(&roles, &tables)
	if err != nil || roles == nil {
		return newFinding("every role that can write to a streamed table can execute send_change"), err
	}
	return newFinding("these roles cannot execute send_change, so their writes fail if they reach %s: %s", *tables, *roles).
		warn(fmt.Sprintf("as the schema's owner run: GRANT USAGE ON SCHEMA %[1]s TO %[2]s; GRANT EXECUTE ON FUNCTION %[1]s.send_change TO %[2]s",
			pgx.Identifier{d.cfg.Store.Schema}.Sanitize(), *roles)), nil
}

func (d *diagnosis) checkPooler(ctx context.Context) (Finding, error) {
	switch pooled, err := detectPooler(ctx, d.pool); {
	case err != nil:
		return Finding{}, err
	case !pooled:
		return newFinding("no pooler detected at the store URL"), nil
	case d.urlEnablesPreparedStatements:
		return newFinding("the store URL points to a pooler and turns on prepared statements").
			warn("remove default_query_exec_mode from the URL, unless the pooler is in session mode or has max_prepared_statements set"), nil
	}
	return newFinding("the store URL points to a pooler, so prepared statements are off"), nil
}

func (d *diagnosis) checkNotify(ctx context.Context) (Finding, error) {
	if d.cfg.CheckListen == nil {
		return skippedFinding("polling mode does not use LISTEN"), nil
	}
	var sql ListenerSQL
	if d.schemaErr == nil {
		sql = listenerSQL(d.cfg.Store.Schema)
	}
	var notifyErr atomic.Pointer[pgconn.PgError]
	f := d.cfg.CheckListen(ctx, sql, func(ctx context.Context, notifyChannel, payload string) error {
		_, err := d.pool.Exec(ctx, notifySQL, notifyChannel, payload)
		if pgErr, ok := errors.AsType[*pgconn.PgError](err); ok {
			notifyErr.Store(pgErr)
		}
		return err
	})
	if err := notifyErr.Load(); err != nil && f.Verdict == VerdictFail {
		return Finding{}, err // the LISTEN connection is not at fault
	}
	return f, nil
}

// listenersSQL is a CTE that lists Fanfare's LISTEN connections. It takes the host from
// the instance name in application_name, which by default is HOST-PID, after a prefix for a worker
// or an embedded server. It avoids client_addr, which is not visible to every role.
const listenersSQL = `
with listener as (
  select regexp_replace(application_name, '^fanfare-listen/(` + WorkerInstancePrefix + `|` + EmbeddedInstancePrefix + `)?|-[0-9]+$', '', 'g') as host,
         starts_with(application_name, 'fanfare-listen/` + WorkerInstancePrefix + `') as worker,
         starts_with(application_name, 'fanfare-listen/` + EmbeddedInstancePrefix + `') as embedded
    from pg_stat_activity
   where datname = current_database() and starts_with(application_name, 'fanfare-listen/')
     and application_name <> 'fanfare-listen/` + DiagnoseInstance + `') `

func (d *diagnosis) checkListeners(ctx context.Context) (Finding, error) {
	var hosts int
	err := d.pool.QueryRow(ctx, listenersSQL+`
		select count(*) filter (where not embedded and not worker), count(*) filter (where embedded), count(*) filter (where worker), count(distinct host)
		  from listener`).Scan(&d.replicas, &d.embedded, &d.workers, &hosts)
	if err != nil {
		return Finding{}, err
	}
	f := newFinding("LISTEN connections: %d from replicas and host hubs, %d from embedded servers, %d from workers without a hub; hosts: %d",
		d.replicas, d.embedded, d.workers, hosts)
	hostsWithExtraListeners, err := d.queryCommaSeparated(ctx, listenersSQL+`
		select format('%s has %s', host, count(*)) from listener where not embedded
		 group by host having count(*) > 1 and bool_or(worker) order by count(*) desc, host`)
	if hostsWithExtraListeners != "" {
		f.Evidence += "; a host with a hub needs only one LISTEN connection, but " + hostsWithExtraListeners
		f = f.warn("run a host hub on these hosts, then restart their workers or have them call ReturnToHub; every listener slows down NOTIFY")
	}
	return f, err
}

func (d *diagnosis) checkConnections(ctx context.Context) (Finding, error) {
	limit, err := readConnectionLimit(ctx, d.pool)
	if err != nil {
		return Finding{}, err
	}
	var allowed, free int
	if err := d.pool.QueryRow(ctx, freeConnectionsSQL).Scan(&allowed, &free); err != nil {
		return Finding{}, err
	}
	needed, breakdown := d.neededConnections()
	f := newFinding("%d needed (%s); %s allows %d; the server has %d free", needed, breakdown, limit.setting, limit.allowed, max(free, 0))
	switch {
	case needed > limit.allowed:
		f = f.warn("run fewer servers, make sure that a transaction pooler caps the connections, or ask the database administrator to raise " + limit.setting + connectionsCost)
	case free < connectionHeadroom(allowed):
		f = f.warn("ask the owners of idle sessions to close them, or the database administrator to raise max_connections" + connectionsCost)
	}
	return f, nil
}

// neededConnections returns the connections that all servers need, and describes each kind of server.
func (d *diagnosis) neededConnections() (needed int, breakdown string) {
	replicas, workers := max(d.replicas, d.expectedReplicas), max(d.workers, d.cfg.Workers)
	if d.embedded == 0 {
		replicas = max(replicas, 1)
	}
	perReplica, perLocalServer := d.cfg.Store.maxConnections(), localServerConnections()
	needed = replicas*perReplica + d.embedded*perLocalServer + workers*startupConnections
	breakdown = fmt.Sprintf("replicas: %d, up to %d each", replicas, perReplica)
	if d.embedded > 0 {
		breakdown += fmt.Sprintf("; embedded servers: %d, up to %d each, and %d more each if they use tasks", d.embedded, perLocalServer, taskBatchConns+taskCallConns)
	}
	if workers > 0 {
		breakdown += fmt.Sprintf("; workers: %d, about %d and up to %d each", workers, startupConnections, perLocalServer)
	}
	return needed, breakdown
}

func (d *diagnosis) checkNotificationQueue(ctx context.Context) (Finding, error) {
	var usage float64
	if err := d.pool.QueryRow(ctx, `select pg_notification_queue_usage()`).Scan(&usage); err != nil {
		return Finding{}, err
	}
	const remedy = "every publish fails while the queue is full; terminate the session, in any database, that ran LISTEN and is in a long transaction or not reading" + terminateCost
	f := newFinding("the notification queue is %.1f%% full", 100*usage)
	// The thresholds match the warnings of /healthz.
	switch {
	case usage >= 0.999:
		f = f.fail(remedy)
	case usage >= 0.1:
		f = f.warn(remedy)
	}
	return f, nil
}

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

// keyReadersSQL lists the login roles that can read the announcement key or its pads, themselves
// or after SET ROLE. It omits the members of the owner and of the current role, which stands for
// the replicas. A superuser is a member of every role.
const keyReadersSQL = `
with reader as materialized (
  select r.oid, c.relowner from pg_roles r, pg_class c join pg_attribute a on a.attrelid = c.oid
   where c.relnamespace = quote_ident($1)::regnamespace and c.relname in ('announcement_keys', 'announcement_config')
     and a.attname in ('key', 'inner_pad', 'outer_pad', 'inner_prefix')
     and has_schema_privilege(r.oid, c.relnamespace, 'usage') and has_column_privilege(r.oid, c.oid, a.attnum, 'select'))
select distinct quote_ident(rolname) from pg_roles r join reader on pg_has_role(r.oid, reader.oid, 'member')
 where rolcanlogin and has_database_privilege(r.oid, current_database(), 'connect')
   and not pg_has_role(r.oid, relowner, 'member') and not pg_has_role(r.oid, current_user, 'member')
 order by 1`

func (d *diagnosis) checkAnnouncementKey(ctx context.Context) (Finding, error) {
	schema := d.cfg.Store.Schema
	roles, err := d.queryCommaSeparated(ctx, keyReadersSQL, schema)
	if roles == "" {
		return newFinding("only superusers, the schema's owner and this role can read the announcement key"), err
	}
	return newFinding("these roles can read the announcement key, and so read frames with LISTEN and forge them with NOTIFY: %s", roles).
		warn(qualify(schema, "unless replicas, backups or logical replication use them, revoke their SELECT on fanfare.announcement_keys and fanfare.announcement_config, ") +
			"and replace the key (see docs/reference/sql.md#replace-the-signing-key); if the access comes from a group role or pg_read_all_data, " +
			"ask the role's owner, because leaving the group also ends its access to the application's tables"), err
}
