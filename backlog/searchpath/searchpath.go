// Package searchpath makes a PostgreSQL connection resolve names in pg_catalog only.
//
// The search_path of a role usually has a schema in which other roles can create objects. PostgreSQL
// prefers a closer match there, such as public.unnest(text[]), to the built-in function, and runs it
// with the caller's rights. Queries cannot avoid that by qualifying names, because IN, CASE, USING
// and NULLIF have no place for the schema of their operator.
//
// On a direct connection, [Pin] replaces the path once for the session. Behind a pooler, each
// transaction may get another session, which applications share. There, the package adds a
// transaction-local setting to every request, in the same round trip. It does so below pgx, so that
// no query has to cooperate, and so that the setting also covers the requests in which pgx only
// prepares a statement. Parsing a literal can already run a domain's constraint.
//
// This package is not part of the supported Go API and may change in any release.
package searchpath

import (
	"context"
	"fmt"
	"io"
	"sync/atomic"

	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgproto3"
)

// path lists pg_temp last, because it would otherwise be searched first.
const path = "pg_catalog, pg_temp"

// pinSessionSQL returns no row behind a pooler, which reports a process ID of its own in the handshake.
const pinSessionSQL = "select set_config('search_path', '" + path + "', false) where pg_backend_pid() = %d"

// Pin makes the connections of config ignore the search_path of their role, database and URL. Call
// it after setting config.ValidateConnect.
//
// Behind a pooler, two kinds of request cannot be protected, and make the connection fail: a simple
// query that continues after COMMIT or ROLLBACK, and [pgconn.PgConn.ExecBatch].
func Pin(config *pgconn.Config) {
	// BuildFrontend is used instead of AfterNetConnect, because pgx turns off channel binding if
	// the TLS connection is wrapped.
	var latest atomic.Pointer[filter]
	config.BuildFrontend = func(r io.Reader, w io.Writer) *pgproto3.Frontend {
		f := newFilter(r, w)
		latest.Store(f)
		return f.frontend
	}
	validate := config.ValidateConnect
	config.ValidateConnect = func(ctx context.Context, conn *pgconn.PgConn) error {
		results, err := conn.Exec(ctx, fmt.Sprintf(pinSessionSQL, conn.PID())).ReadAll()
		if err != nil {
			return err
		}
		// If connections share config and start together, a filter may stay on, which only costs time.
		if f := latest.Load(); f.frontend == conn.Frontend() && len(results) == 1 && len(results[0].Rows) == 1 {
			f.off = true
		}
		if validate == nil {
			return nil
		}
		return validate(ctx, conn)
	}
}
