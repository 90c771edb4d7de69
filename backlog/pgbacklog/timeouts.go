package pgbacklog

import (
	"context"
	"fmt"

	"github.com/jackc/pgx/v5/pgconn"
)

// The timeouts in this file make PostgreSQL end the transactions of a failed replica, whose locks
// would block the other replicas. The replica's own timeouts cannot do that, because a replica that
// is frozen or cut off can neither cancel a query nor close a connection.

// serverKeepalivesSQL makes the server close a connection that has been silent for 15 s, or whose
// peer has accepted no data for 10 s. The listener uses the same values. Unix sockets ignore them.
//
// They are session settings, so they cover reads too, at no cost per transaction. The condition
// keeps them off the server connections of a pooler, which applications share; see detectPooler.
const serverKeepalivesSQL = `
select set_config('tcp_user_timeout', '10000', false), set_config('tcp_keepalives_idle', '10', false),
       set_config('tcp_keepalives_interval', '5', false), set_config('tcp_keepalives_count', '3', false)
 where pg_backend_pid() = %d`

// setServerKeepalives is a pgconn.AfterConnectFunc, to which pgx applies no timeout.
func (c Config) setServerKeepalives(ctx context.Context, conn *pgconn.PgConn) error {
	ctx, cancel := context.WithTimeout(ctx, c.ConnectTimeout)
	defer cancel()
	return conn.Exec(ctx, fmt.Sprintf(serverKeepalivesSQL, conn.PID())).Close()
}

// beginInteractiveSQL starts a transaction that takes several round trips. The idle timeout ends it
// if the replica stops between two statements. The last statement caps transaction_timeout in the
// same way as the SQL function _pin_settings, for a replica that stops within a statement.
const beginInteractiveSQL = `begin isolation level read committed read write;
	set local idle_in_transaction_session_timeout = '5s';
	select set_config('transaction_timeout', '0', true), set_config('transaction_timeout', '35s', true)
	 where current_setting('transaction_timeout', true)::interval not between '1ms' and '35s'`
