package sqlitebacklog

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"

	"modernc.org/sqlite"
)

const (
	selectStreamSQL = `select stream_id, epoch, previous_epoch, head, head_origin, floor, floor_origin, closed, ever_closed, ephemeral,
		stored_bytes, created, updated, closed_at, sealed, cleanup_head from streams where channel = ? and scope = ?`
	insertStreamSQL = `insert into streams (stream_id, epoch, previous_epoch, head, head_origin, floor, floor_origin, closed, ever_closed, ephemeral,
		stored_bytes, created, updated, closed_at, sealed, cleanup_at, channel, scope) values (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)`
	// updateStreamSQL also makes the stream due for cleanup.
	updateStreamSQL = `update streams set stream_id = ?, epoch = ?, previous_epoch = ?, head = ?, head_origin = ?, floor = ?, floor_origin = ?,
		closed = ?, ever_closed = ?, ephemeral = ?, stored_bytes = ?, created = ?, updated = ?, closed_at = ?, sealed = ?,
		cleanup_at = min(coalesce(cleanup_at, ?16), ?16), cleanup_head = 9223372036854775807 where channel = ? and scope = ?`
	// advanceStreamSQL replaces updateStreamSQL in the common case where a transaction only
	// appends frames.
	advanceStreamSQL = `update streams set head = ?, head_origin = ?, stored_bytes = ?, updated = ? where channel = ? and scope = ?`
	insertFrameSQL   = `insert into channel_frames (stream_id, sequence, size, origin, created, content_type, event_type, headers, payload)
		values (?, ?, ?, ?, ?, ?, ?, ?, ?)`
	selectKeySQL = `select digest, epoch, sequence from idempotency_keys where key_hash = ?`
	// insertKeySQL stores an idempotency key at time ?5. Its lifetime is ?6, or
	// idempotency_window if ?6 is null.
	insertKeySQL = `insert into idempotency_keys (key_hash, digest, epoch, sequence, expires)
		values (?1, ?2, ?3, ?4, ?5 + coalesce(?6, (select idempotency_window from settings)))`
	// insertRetiredSQL records the previous epoch of a reopened stream, whose frames are kept
	// until the grace period ends.
	insertRetiredSQL = `insert into retired_streams (stream_id, channel, scope, epoch, head, head_origin, floor, floor_origin, created, retired, previous_epoch)
		values (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)`
)

// sqliteConn lists the methods of the driver's connection that database/sql and the store
// use.
type sqliteConn interface {
	driver.Conn
	driver.ConnBeginTx
	driver.ConnPrepareContext
	driver.SessionResetter
	driver.Validator
	sqlite.FileControl
}

// cachingConn is a connection that prepares each SQL text only once. Write transactions
// run on an sql.Conn, which cannot use the statements prepared on its sql.DB.
//
// Statements are never evicted, so variable values must be passed as parameters. A query's
// rows must be closed before the same query runs again on the connection.
type cachingConn struct {
	sqliteConn
	statements map[string]driver.Stmt
}

func (c *cachingConn) statement(ctx context.Context, query string) (driver.Stmt, error) {
	if statement := c.statements[query]; statement != nil {
		return statement, nil
	}
	statement, err := c.PrepareContext(ctx, query)
	if err == nil {
		c.statements[query] = statement
	}
	return statement, err
}

// ExecContext implements driver.ExecerContext.
func (c *cachingConn) ExecContext(ctx context.Context, query string, args []driver.NamedValue) (driver.Result, error) {
	statement, err := c.statement(ctx, query)
	if err != nil {
		return nil, err
	}
	return statement.(driver.StmtExecContext).ExecContext(ctx, args)
}

// QueryContext implements driver.QueryerContext.
func (c *cachingConn) QueryContext(ctx context.Context, query string, args []driver.NamedValue) (driver.Rows, error) {
	statement, err := c.statement(ctx, query)
	if err != nil {
		return nil, err
	}
	return statement.(driver.StmtQueryContext).QueryContext(ctx, args)
}

// Close implements driver.Conn. SQLite keeps the database open until all statements are
// closed.
func (c *cachingConn) Close() error {
	for _, statement := range c.statements {
		_ = statement.Close() // an error here only repeats the error of the last execution
	}
	return c.sqliteConn.Close()
}

// scanOptional scans the result of a query that may return no row.
func scanOptional(row *sql.Row, dest ...any) (found bool, err error) {
	if err = row.Scan(dest...); errors.Is(err, sql.ErrNoRows) {
		return false, nil
	}
	return err == nil, err
}
