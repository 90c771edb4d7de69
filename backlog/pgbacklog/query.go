package pgbacklog

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/fanfare-io/fanfare/backlog"
)

// serverIdentity identifies the server that executed a read.
type serverIdentity struct {
	origin   int64
	recovery bool
}

// errReadOverloaded refuses a read that has waited for a connection until its deadline was near.
// Under overload, every read would otherwise get its connection too late.
var errReadOverloaded = errors.New("database is overloaded, and the deadline is too near")

// readMargin is the time that such a read needs, in predicted queries. It leaves time for the page
// that follows a load.
const readMargin = 5

// read runs a query and passes its rows to scan. If the server is in recovery or its
// origin differs from a nonzero wantOrigin, read calls reconnectAll and returns
// backlog.ErrOriginMismatch. It also keeps the promise of backlog.RevocationStore.SetFollower.
func (s *Store) read(ctx context.Context, pool *pool, wantOrigin uint64, label, sql string, args []any, scan func(pgx.Rows) (serverIdentity, error)) error {
	var identity serverIdentity
	var check *revocationCheck
	if pool != s.revocationPool { // the follower must not wait for itself
		check = &revocationCheck{store: s}
	}
	err := retryRead(func() error {
		queued := time.Now()
		return pool.use(ctx, func(queryCtx context.Context, conn *pgxpool.Conn) (err error) {
			if pool.isOverloaded(ctx, queued) && !wasPreparedSince(conn, queued) {
				return errReadOverloaded
			}
			sample := pool.reads.Begin()
			if identity, err = queryOnce(queryCtx, conn, wantOrigin, sql, args, scan, check); err == nil {
				pool.reads.Record(sample)
			}
			return err
		})
	})
	if err != nil {
		return readError(ctx, label, err)
	}
	if identity.mismatches(wantOrigin) {
		s.reconnectAll(wantOrigin)
		return fmt.Errorf("%w: %s", backlog.ErrOriginMismatch, label)
	}
	check.finish()
	return nil
}

func (id serverIdentity) mismatches(wantOrigin uint64) bool {
	return id.recovery || (wantOrigin != 0 && uint64(id.origin) != wantOrigin)
}

// plannerSettingsSQL tunes the planner for reads and cleanup queries, which consist of many
// small index lookups. The planner greatly overestimates their row counts, so by default it
// would choose sequential scans and JIT compilation. A generic plan is forced because
// planning a query takes longer than running it for one stream. The settings are
// transaction-local and therefore safe behind a pooler. concat only serves to make the calls without
// result columns, which would add up to 270 bytes to each response.
const plannerSettingsSQL = "select from concat(set_config('jit', 'off', true), set_config('random_page_cost', '0', true), set_config('plan_cache_mode', 'force_generic_plan', true), " +
	"set_config('enable_bitmapscan', 'off', true), set_config('enable_seqscan', 'off', true), " +
	"set_config('enable_hashjoin', 'off', true), set_config('enable_mergejoin', 'off', true))"

func queryOnce(ctx context.Context, conn *pgxpool.Conn, wantOrigin uint64, sql string, args []any, scan func(pgx.Rows) (serverIdentity, error), check *revocationCheck) (serverIdentity, error) {
	var batch pgx.Batch
	batch.Queue(plannerSettingsSQL)
	batch.Queue(sql, args...)
	check.queue(&batch)
	results := conn.SendBatch(ctx, &batch)
	identity, err := scanSecondResult(results, scan)
	if closeErr := results.Close(); err == nil {
		err = closeErr
	}
	if err == nil && identity.mismatches(wantOrigin) {
		// Close before Release, so that the pool cannot reuse the connection.
		_ = conn.Conn().Close(ctx)
	}
	return identity, err
}

// scanSecondResult scans the result of a batch's second statement.
func scanSecondResult(results pgx.BatchResults, scan func(pgx.Rows) (serverIdentity, error)) (serverIdentity, error) {
	if _, err := results.Exec(); err != nil {
		return serverIdentity{}, err
	}
	rows, err := results.Query()
	if err != nil {
		return serverIdentity{}, err
	}
	defer rows.Close()
	return scan(rows)
}

// maxReadAttempts allows several retries, because a stale prepared statement (see
// isStaleStatement) fails once on each connection that prepared it.
const maxReadAttempts = 5

// retryRead retries immediately after a stale statement or serialization failure, and once after a
// lost connection. read must discard what an earlier attempt has scanned.
func retryRead(read func() error) error {
	var err error
	reconnected := false
	for range maxReadAttempts {
		switch err = read(); {
		case errors.As(err, new(connectionLostError)) && !reconnected:
			reconnected = true
		case isStaleStatement(err):
		case hasCode(err, codeSerializationFailure): // the role's default isolation level may be SERIALIZABLE
		default:
			return err
		}
	}
	return err
}

// isStaleStatement reports whether a prepared statement no longer exists or no longer
// matches the schema ("cached plan must not change result type"). It checks the error's
// Routine field because the message may be localized.
func isStaleStatement(err error) bool {
	var pgErr *pgconn.PgError
	if !errors.As(err, &pgErr) {
		return false
	}
	return (pgErr.Code == codeFeatureNotSupported && pgErr.Routine == "RevalidateCachedQuery") || pgErr.Code == codeInvalidStatementName
}

// readError wraps ctx's error if ctx has ended, and backlog.ErrUnavailable otherwise.
func readError(ctx context.Context, label string, err error) error {
	if ctx.Err() != nil {
		return fmt.Errorf("%s: %w", label, ctx.Err())
	}
	return fmt.Errorf("%w: %s: %w", backlog.ErrUnavailable, label, err)
}
