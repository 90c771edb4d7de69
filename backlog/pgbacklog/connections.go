package pgbacklog

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"net"
	"strconv"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/wait"
)

// listenerConns is the number of connections a replica uses outside the store's pools.
const listenerConns = 1

// auxiliaryConns is the number of connections in the publish pool that are reserved
// for background cleanup, outbox processing, Ping and Notify. Without them, these
// operations could wait behind publishes that are blocked on locked streams.
const auxiliaryConns = 2

// policyConns is the number of connections for changing retention policies. One is
// enough, because the database runs these changes one at a time.
const policyConns = 1

// revocationConns is the size of the pool that reads revocations. After a timeout, pgx keeps a
// connection's place in the pool for up to 15 s while it tries to cancel the query, so the next
// read needs a second place.
const revocationConns = 2

const (
	// DefaultConnections is the default of Config.Connections.
	DefaultConnections = 32
	// MinConnections is the minimum of Config.Connections.
	MinConnections = 20
	// minLanes keeps one locked stream from occupying all lanes.
	minLanes = 2
	// taskBatchConns provides one connection for each kind of batched task write: enqueues,
	// retried enqueues and updates.
	taskBatchConns = 3
	// taskCallConns is the number of connections shared by task claims, task notifications
	// and operations on a single task.
	taskCallConns = 4
)

// publishConns returns the size of the publish pool. The 1 in the sum is the connection
// for group commit, which writes concurrent publishes in one transaction.
func (c Config) publishConns() int {
	return 1 + c.Lanes + c.BatchConns + policyConns + auxiliaryConns + taskBatchConns + taskCallConns
}

// maxConnections returns the maximum number of connections per replica.
func (c Config) maxConnections() int {
	return c.publishConns() + c.LoadConns + c.pagePoolConns() + revocationConns + listenerConns
}

func (c Config) pagePoolConns() int { return c.PageConns + c.shortPageConns }

// localServerConnections returns the maximum number of connections of a local server that uses no
// tasks.
func localServerConnections() int {
	return Config{}.ForLocalServer().withDefaults().maxConnections() - taskBatchConns - taskCallConns
}

// connectionLimit is a limit and the name of the setting that imposes it.
type connectionLimit struct {
	allowed int
	setting string
}

// connectionLimits holds the limits for the current role.
type connectionLimits struct {
	max       int  // max_connections
	reserved  int  // connections reserved for privileged roles
	role      int  // the role's CONNECTION LIMIT, or -1
	database  int  // the database's CONNECTION LIMIT, or -1
	superuser bool // superusers are exempt from CONNECTION LIMIT
}

// connectionLimitsSQL treats a missing reserved_connections setting as 0, because the
// setting was added in PostgreSQL 16.
const connectionLimitsSQL = `
select current_setting('max_connections')::int,
       current_setting('superuser_reserved_connections')::int + coalesce(current_setting('reserved_connections', true), '0')::int,
       r.rolconnlimit, d.datconnlimit, r.rolsuper
  from pg_roles r, pg_database d where r.rolname = current_user and d.datname = current_database()`

// checkConnectionLimits warns at startup about a connection shortage that would
// otherwise appear only under load.
func checkConnectionLimits(ctx context.Context, q querier, cfg Config, logger *slog.Logger) error {
	limit, err := readConnectionLimit(ctx, q)
	if err != nil {
		return wrapConnectError(err)
	}
	perReplica := cfg.maxConnections()
	if needed := cfg.Replicas * perReplica; needed > limit.allowed {
		logger.Warn("replicas may need more connections than the server allows; raise "+limit.setting+", or run fewer replicas",
			"replicas", cfg.Replicas, "connections_per_replica", perReplica, "needed", needed, "allowed", limit.allowed, "limit", limit.setting)
	}
	return nil
}

func readConnectionLimit(ctx context.Context, q querier) (connectionLimit, error) {
	var l connectionLimits
	err := q.QueryRow(ctx, connectionLimitsSQL).Scan(&l.max, &l.reserved, &l.role, &l.database, &l.superuser)
	return l.lowest(), err
}

func (l connectionLimits) lowest() connectionLimit {
	lowest := connectionLimit{l.max - l.reserved, fmt.Sprintf("max_connections (%d, of which %d are reserved)", l.max, l.reserved)}
	if l.superuser {
		return lowest
	}
	for _, other := range []connectionLimit{
		{l.role, fmt.Sprintf("the role's CONNECTION LIMIT (%d)", l.role)},
		{l.database, fmt.Sprintf("the database's CONNECTION LIMIT (%d)", l.database)},
	} {
		if other.allowed >= 0 && other.allowed < lowest.allowed {
			lowest = other
		}
	}
	return lowest
}

const (
	// startupConnections is the number of connections a store and listener open at startup.
	startupConnections = 4
	// admissionTimeout limits how long Admit waits for its turn, so that one stalled
	// process cannot keep other processes from starting.
	admissionTimeout      = 3 * time.Second
	admissionPollInterval = 25 * time.Millisecond
)

// admissionLockSQL tries to take the advisory lock that makes callers of Admit run one at a
// time. The hash seed 7 distinguishes this lock from the schema's other advisory locks. A
// transaction-level lock also works through a transaction pooler.
const admissionLockSQL = `select pg_try_advisory_xact_lock(hashtextextended($1::text, 7))`

// freeConnectionsSQL uses pg_stat_database because pg_stat_activity hides details of
// other roles' sessions.
const freeConnectionsSQL = `
select m.allowed, m.allowed - (select coalesce(sum(numbackends), 0) from pg_stat_database)::int
  from (select current_setting('max_connections')::int - current_setting('superuser_reserved_connections')::int
               - coalesce(current_setting('reserved_connections', true), '0')::int) m(allowed)`

// Admit calls open if the PostgreSQL server has enough free connections. The open function
// should open a store and a listener. At least 10% of the server's connections, and no
// fewer than five, must remain free afterwards. Otherwise Admit returns
// backlog.ErrUnavailable. Pools that grow later can still use those connections.
//
// Use it when many processes may connect at once, as during client failover, and could
// exhaust the connections that applications need. Concurrent callers are admitted one at
// a time so that each sees an accurate count. A caller waits at most 3 s for its turn
// and then proceeds anyway.
func Admit(ctx context.Context, cfg Config, open func(context.Context) error) error {
	cfg = cfg.withDefaults()
	poolConfig, err := cfg.poolConfig("admit", 1)
	if err != nil {
		return err
	}
	poolConfig.ConnConfig.DefaultQueryExecMode = poolerExecMode
	conn, err := pgx.ConnectConfig(ctx, poolConfig.ConnConfig)
	if err != nil {
		return wrapConnectError(err)
	}
	defer conn.Close(context.WithoutCancel(ctx))
	tx, err := conn.Begin(ctx)
	if err != nil {
		return wrapConnectError(err)
	}
	defer func() { _ = tx.Rollback(ctx) }()
	if err := awaitAdmission(ctx, tx, cfg.Schema); err != nil {
		return classifyStartupError(err)
	}
	var allowed, free int
	if err := tx.QueryRow(ctx, freeConnectionsSQL).Scan(&allowed, &free); err != nil {
		return classifyStartupError(fmt.Errorf("count connections: %w", err))
	}
	if reserved := connectionHeadroom(allowed); free < reserved+startupConnections {
		return fmt.Errorf("%w: too few free PostgreSQL connections: %d of %d left, %d reserved for other clients; "+
			"ask the database administrator to raise max_connections, which needs a restart",
			backlog.ErrUnavailable, free, allowed, reserved)
	}
	return open(ctx)
}

// connectionHeadroom returns how many connections should stay free for other clients.
func connectionHeadroom(allowed int) int { return max(5, allowed/10) }

// awaitAdmission polls for the admission lock. After admissionTimeout it returns nil even
// though the lock was not acquired.
func awaitAdmission(ctx context.Context, tx pgx.Tx, schema string) error {
	for deadline := time.Now().Add(admissionTimeout); ; {
		var acquired bool
		if err := tx.QueryRow(ctx, admissionLockSQL, schema).Scan(&acquired); err != nil {
			return fmt.Errorf("wait for admission: %w", err)
		}
		if acquired || time.Now().After(deadline) {
			return nil
		}
		if !wait.Sleep(ctx, admissionPollInterval) {
			return errors.Join(backlog.ErrUnavailable, ctx.Err())
		}
	}
}

// applyUserTimeout implements libpq's parameter tcp_user_timeout, which pgx would only pass
// to the server. Unlike a query timeout, it tells a silent host from a slow commit, because a
// busy server still acknowledges packets.
func applyUserTimeout(config *pgconn.Config) error {
	value, ok := config.RuntimeParams["tcp_user_timeout"]
	if !ok {
		return nil
	}
	delete(config.RuntimeParams, "tcp_user_timeout")
	millis, err := strconv.ParseInt(value, 10, 32)
	if err != nil || millis < 0 {
		return fmt.Errorf("tcp_user_timeout in the database URL is %q, it must be 0 to %d milliseconds", value, math.MaxInt32)
	}
	timeout := time.Duration(millis) * time.Millisecond
	dial := config.DialFunc
	config.DialFunc = func(ctx context.Context, network, address string) (net.Conn, error) {
		conn, err := dial(ctx, network, address)
		if tcp, ok := conn.(*net.TCPConn); ok && timeout > 0 {
			setUserTimeout(tcp, timeout)
			// A connection that is idle or waiting for a result sends nothing that could time out,
			// so it needs keepalives. Like the timeout, they are set on a best-effort basis.
			_ = tcp.SetKeepAliveConfig(net.KeepAliveConfig{Enable: true, Idle: timeout / 3, Interval: timeout / 3})
		}
		return conn, err
	}
	return nil
}

// dialWithLifetime wraps dial so that canceling the lifetime context interrupts dials and
// closes all sockets. Canceling only the queries is not enough, because pgx then waits up
// to 15 seconds for the server to respond, and the pool cannot close during that time.
func dialWithLifetime(lifetime context.Context, dial pgconn.DialFunc) pgconn.DialFunc {
	return func(ctx context.Context, network, address string) (net.Conn, error) {
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		defer context.AfterFunc(lifetime, cancel)()
		conn, err := dial(ctx, network, address)
		if err != nil {
			return nil, err
		}
		return &abortableConn{Conn: conn, unregister: context.AfterFunc(lifetime, func() { _ = conn.Close() })}, nil
	}
}

type abortableConn struct {
	net.Conn
	unregister func() bool
}

func (c *abortableConn) Close() error {
	c.unregister()
	return c.Conn.Close()
}
