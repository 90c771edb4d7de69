package pgbacklog

import (
	"bytes"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgtype"
)

// row decodes the result rows of read statements. Binary values of the expected type are
// decoded by hand, because pgx needs an indirect call and usually an allocation per value.
// With pgx, decoding replayed frames used more CPU than PostgreSQL needed to run the query.
// Other values, such as those in text format, are still decoded by pgx.
//
// The first decoding error is kept in err and returned by eachRow.
type row struct {
	types  *pgtype.Map
	fields []pgconn.FieldDescription
	values [][]byte // points into the connection's buffer; valid only until the next row
	err    error

	previousText []string // each column's previous string, reused if the value repeats
	payloads     arena
}

// eachRow calls fn for every row and then closes rows. The *row is reused between calls.
func eachRow(rows pgx.Rows, fn func(*row)) error {
	defer rows.Close()
	var r row
	for rows.Next() {
		if r.fields == nil {
			r.types, r.fields = rows.Conn().TypeMap(), rows.FieldDescriptions()
			r.previousText = make([]string, len(r.fields))
		}
		r.values = rows.RawValues()
		if fn(&r); r.err != nil {
			return r.err
		}
	}
	return rows.Err()
}

func (r *row) isNull(column int) bool { return r.values[column] == nil }

// bigint decodes a bigint column; null becomes 0.
func (r *row) bigint(column int) int64 {
	raw := r.values[column]
	switch {
	case raw == nil:
		return 0
	case r.isBinary(column, pgtype.Int8OID) && len(raw) == 8:
		return int64(binary.BigEndian.Uint64(raw))
	default:
		return scanWithPgx[int64](r, column)
	}
}

// text decodes a text column; null becomes "".
func (r *row) text(column int) string {
	// The text and binary formats are identical for this type.
	if raw := r.values[column]; r.previousText[column] != string(raw) {
		r.previousText[column] = string(raw)
	}
	return r.previousText[column]
}

// payload decodes a bytea column. The result may share an allocation with the payloads of
// other rows.
func (r *row) payload(column int) []byte {
	if r.isBinary(column, pgtype.ByteaOID) {
		return r.payloads.copyOf(r.values[column])
	}
	return scanWithPgx[[]byte](r, column)
}

// postgresEpochMicros is 2000-01-01, the zero of a binary timestamptz, in Unix
// microseconds.
const postgresEpochMicros = 946_684_800_000_000

// time returns a timestamptz in UTC.
func (r *row) time(column int) time.Time {
	if raw := r.values[column]; r.isBinary(column, pgtype.TimestamptzOID) && len(raw) == 8 {
		return time.UnixMicro(int64(binary.BigEndian.Uint64(raw)) + postgresEpochMicros).UTC()
	}
	return scanWithPgx[time.Time](r, column).UTC()
}

// jsonbVersion is the first byte of binary jsonb. The JSON text follows it.
const jsonbVersion = 1

// headers returns a frame's headers, or nil if the column is null.
func (r *row) headers(column int) map[string]string {
	raw := r.values[column]
	if raw == nil {
		return nil
	}
	if r.isBinary(column, pgtype.JSONBOID) && len(raw) > 0 && raw[0] == jsonbVersion {
		raw = raw[1:]
	}
	var headers map[string]string
	if err := json.Unmarshal(raw, &headers); err != nil {
		r.fail(column, err)
	}
	return headers
}

// bigintArray appends the elements of a bigint[] to list.
func (r *row) bigintArray(column int, list []pgtype.Int8) []pgtype.Int8 {
	raw := r.values[column]
	if !r.isBinary(column, pgtype.Int8ArrayOID) {
		return append(list, scanWithPgx[[]pgtype.Int8](r, column)...)
	}
	list, ok := appendBigints(list, raw)
	if !ok {
		r.fail(column, errors.New("malformed bigint array"))
	}
	return list
}

// appendBigints decodes a one-dimensional binary bigint[] (see array_send in
// PostgreSQL). The header has five int32 fields: dimensions, flags, element type, length
// and lower bound. An empty array has zero dimensions and omits the last two fields.
// Each element is an int32 size, -1 for null, followed by the value.
func appendBigints(list []pgtype.Int8, raw []byte) ([]pgtype.Int8, bool) {
	const dimensionsOffset, lengthOffset, elementsOffset = 0, 12, 20
	if len(raw) < lengthOffset {
		return list, false
	}
	switch binary.BigEndian.Uint32(raw[dimensionsOffset:]) {
	case 0:
		return list, true
	case 1:
	default:
		return list, false
	}
	if len(raw) < elementsOffset {
		return list, false
	}
	n := binary.BigEndian.Uint32(raw[lengthOffset:])
	raw = raw[elementsOffset:]
	for range n {
		if len(raw) < 4 {
			return list, false
		}
		size := int32(binary.BigEndian.Uint32(raw))
		raw = raw[4:]
		switch {
		case size == -1:
			list = append(list, pgtype.Int8{})
		case size == 8 && len(raw) >= 8:
			list = append(list, pgtype.Int8{Int64: int64(binary.BigEndian.Uint64(raw)), Valid: true})
			raw = raw[8:]
		default:
			return list, false
		}
	}
	return list, len(raw) == 0
}

func (r *row) isBinary(column int, oid uint32) bool {
	f := &r.fields[column]
	return f.Format == pgx.BinaryFormatCode && f.DataTypeOID == oid
}

// scanWithPgx is the fallback decoder.
func scanWithPgx[T any](r *row, column int) (value T) {
	f := &r.fields[column]
	if err := r.types.Scan(f.DataTypeOID, f.Format, r.values[column], &value); err != nil {
		r.fail(column, err)
	}
	return value
}

func (r *row) fail(column int, err error) {
	if r.err == nil {
		r.err = fmt.Errorf("decode column %s: %w", r.fields[column].Name, err)
	}
}

// arena packs small byte slices into shared chunks, which double in size up to
// maxChunkBytes. Retaining a slice retains its entire chunk.
type arena struct {
	free      []byte // unused part of the current chunk
	chunkSize int    // size of the current chunk
}

const minChunkBytes, maxChunkBytes = 1 << 10, 32 << 10

// copyOf returns a non-nil copy of b.
func (a *arena) copyOf(b []byte) []byte {
	n := len(b)
	if n > maxChunkBytes/8 { // large slices would leave too much of a chunk unused
		return bytes.Clone(b)
	}
	if n > len(a.free) || a.free == nil {
		a.chunkSize = min(max(2*a.chunkSize, minChunkBytes, n), maxChunkBytes)
		a.free = make([]byte, a.chunkSize)
	}
	copied := a.free[:n:n]
	a.free = a.free[n:]
	copy(copied, b)
	return copied
}
