package pgbacklog

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync/atomic"

	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/searchpath"
)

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
