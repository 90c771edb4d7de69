package sqlitebacklog

import (
	"context"
	"database/sql/driver"
	"errors"
	"fmt"
	"io"
)

const (
	selectStreamSQL = `select stream_id, epoch, previous_epoch, head, head_origin, floor, floor_origin, closed, ever_closed, ephemeral,
		stored_bytes, created, updated, closed_at, sealed from streams where channel = ? and scope = ?`
	insertStreamSQL = `insert into streams (stream_id, epoch, previous_epoch, head, head_origin, floor, floor_origin, closed, ever_closed, ephemeral,
		stored_bytes, created, updated, closed_at, sealed, channel, scope) values (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)`
	updateStreamSQL = `update streams set stream_id = ?, epoch = ?, previous_epoch = ?, head = ?, head_origin = ?, floor = ?, floor_origin = ?,
		closed = ?, ever_closed = ?, ephemeral = ?, stored_bytes = ?, created = ?, updated = ?, closed_at = ?, sealed = ? where channel = ? and scope = ?`
	// advanceStreamSQL replaces updateStreamSQL in the common case where a transaction only
	// appends frames.
	advanceStreamSQL = `update streams set head = ?, head_origin = ?, stored_bytes = ?, updated = ? where channel = ? and scope = ?`
	insertFrameSQL   = `insert into channel_frames (stream_id, sequence, size, origin, created, content_type, event_type, headers, payload)
		values (?, ?, ?, ?, ?, ?, ?, ?, ?)`
	selectKeySQL = `select digest, epoch, sequence from idempotency_keys where channel = ? and scope = ? and key = ?`
	// insertKeySQL stores an idempotency key at time ?7. Its lifetime is ?8, or
	// idempotency_window if ?8 is null.
	insertKeySQL = `insert into idempotency_keys (channel, scope, key, digest, epoch, sequence, expires)
		values (?1, ?2, ?3, ?4, ?5, ?6, ?7 + coalesce(?8, (select idempotency_window from settings)))`
	// insertRetiredSQL records the previous epoch of a reopened stream, whose frames are kept
	// until the grace period ends.
	insertRetiredSQL = `insert into retired_streams (stream_id, channel, scope, epoch, head, head_origin, floor, floor_origin, created, retired)
		values (?, ?, ?, ?, ?, ?, ?, ?, ?, ?)`
)

// statements holds the write connection's prepared statements. They bypass database/sql
// to avoid its per-call argument conversion and locking.
type statements struct {
	conn any // driver connection; nil until prepared

	selectStream, insertStream, updateStream, advanceStream driver.Stmt
	insertFrame, selectKey, insertKey, insertRetired        driver.Stmt
	// cache holds statements prepared on demand, keyed by SQL text.
	cache map[string]driver.Stmt

	// args and row are buffers that every call reuses. They are large enough for the
	// parameters and result columns of any statement.
	args [17]driver.NamedValue
	row  [16]driver.Value
}

type statementDef struct {
	statement *driver.Stmt
	sql       string
}

func (s *statements) definitions() []statementDef {
	return []statementDef{
		{&s.selectStream, selectStreamSQL}, {&s.insertStream, insertStreamSQL}, {&s.updateStream, updateStreamSQL},
		{&s.advanceStream, advanceStreamSQL}, {&s.insertFrame, insertFrameSQL}, {&s.selectKey, selectKeySQL}, {&s.insertKey, insertKeySQL},
		{&s.insertRetired, insertRetiredSQL},
	}
}

// prepare prepares the statements, unless they are already prepared on conn.
func (s *statements) prepare(ctx context.Context, conn any) error {
	if s.conn == conn {
		return nil
	}
	preparer, ok := conn.(driver.ConnPrepareContext)
	if !ok {
		return fmt.Errorf("driver connection %T does not support prepared statements", conn)
	}
	*s = statements{conn: conn, cache: map[string]driver.Stmt{}}
	for _, p := range s.definitions() {
		// Store the statement only on success. On error, the driver returns a nil pointer in a
		// non-nil interface, which s.close would try to close.
		statement, err := preparer.PrepareContext(ctx, p.sql)
		if err != nil {
			s.close(conn)
			return err
		}
		*p.statement = statement
	}
	return nil
}

// close closes the statements if they were prepared on conn.
func (s *statements) close(conn any) {
	if s.conn != conn {
		return
	}
	for _, p := range s.definitions() {
		if *p.statement != nil {
			_ = (*p.statement).Close() // an error here only repeats the error of the last execution
		}
	}
	for _, statement := range s.cache {
		_ = statement.Close()
	}
	*s = statements{}
}

// prepareCached returns the statement for sql, preparing it on first use.
func (s *statements) prepareCached(ctx context.Context, sql string) (driver.Stmt, error) {
	if statement := s.cache[sql]; statement != nil {
		return statement, nil
	}
	statement, err := s.conn.(driver.ConnPrepareContext).PrepareContext(ctx, sql)
	if err == nil {
		s.cache[sql] = statement
	}
	return statement, err
}

// execSQL runs a cached statement.
func (s *statements) execSQL(ctx context.Context, sql string, values ...driver.Value) (driver.Result, error) {
	statement, err := s.prepareCached(ctx, sql)
	if err != nil {
		return nil, err
	}
	return statement.(driver.StmtExecContext).ExecContext(ctx, s.bind(values))
}

// queryRowSQL is like queryRow, but takes SQL text and caches the prepared statement.
func (s *statements) queryRowSQL(ctx context.Context, sql string, columns int, values ...driver.Value) ([]driver.Value, error) {
	statement, err := s.prepareCached(ctx, sql)
	if err != nil {
		return nil, err
	}
	return s.queryRow(ctx, statement, columns, values...)
}

// bind converts values to driver arguments. The result is valid until the next call.
func (s *statements) bind(values []driver.Value) []driver.NamedValue {
	for i, v := range values {
		s.args[i] = driver.NamedValue{Ordinal: i + 1, Value: v}
	}
	return s.args[:len(values)]
}

func (s *statements) exec(ctx context.Context, statement driver.Stmt, values ...driver.Value) error {
	_, err := statement.(driver.StmtExecContext).ExecContext(ctx, s.bind(values))
	return err
}

// queryRow returns the first row, or nil if there is none. The row is valid until the next
// query.
func (s *statements) queryRow(ctx context.Context, statement driver.Stmt, columns int, values ...driver.Value) ([]driver.Value, error) {
	rows, err := statement.(driver.StmtQueryContext).QueryContext(ctx, s.bind(values))
	if err != nil {
		return nil, err
	}
	defer rows.Close()
	row := s.row[:columns]
	if err := rows.Next(row); errors.Is(err, io.EOF) {
		return nil, nil
	} else if err != nil {
		return nil, err
	}
	return row, nil
}
