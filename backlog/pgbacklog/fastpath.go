package pgbacklog

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"slices"

	"github.com/jackc/pgx/v5/pgtype"
	"github.com/jackc/pgx/v5/pgxpool"
)

// The fast path publishes batches of durable frames without idempotency keys or expected
// positions. It uses specialized SQL functions and an implicit transaction.

// Calls to the fast path's SQL functions, without the schema name.
const (
	batchFrameCall  = "._batch_frame($1::text, $2::text, $3::bytea, $4::text, $5::text, $6::text, $7::uuid, $8::int)"
	batchFramesCall = "._batch_frames($1::text[], $2::text[], $3::int[], $4::bigint[], $5::uuid[], " +
		"$6::int[], $7::int[], $8::uuid[], $9::text[], $10::text[], $11::bytea[], $12::text[], $13::text[], $14::text[], $15::int)"
)

func canUseFastPath(items []*item) bool {
	for _, it := range items {
		if p := &it.publication; it.op != nil || p.Ephemeral || p.IdempotencyKey != "" || p.Expected != nil {
			return false
		}
	}
	return true
}

// publishFromSharedQueue publishes a batch of the shared queue with the default lock
// timeout, using the fast path if possible.
func (c *committer) publishFromSharedQueue(ctx context.Context, conn *pgxpool.Conn, items []*item) ([]result, error) {
	if c.fastPathDisabled.Load() || !canUseFastPath(items) {
		return c.publish(ctx, conn, modeBatch, items, lockTimeouts{})
	}
	publish := c.fastPublishMany
	if len(items) == 1 {
		publish = c.fastPublishOne
	}
	results, err := publish(ctx, conn, items)
	if hasCode(err, codeSerializationFailure) {
		// The role's default isolation level is not READ COMMITTED, so BEGIN must set
		// it.
		c.fastPathDisabled.Store(true)
		return c.publish(ctx, conn, modeBatch, items, lockTimeouts{})
	}
	return results, err
}

func (c *committer) fastPublishOne(ctx context.Context, conn *pgxpool.Conn, items []*item) ([]result, error) {
	it := items[0]
	p := &it.publication
	var row []pgtype.Int8 // {status, epoch, sequence}; the last two may be null
	err := c.autocommit(ctx, conn, []any{&row}, c.batchFrameSQL, p.Stream.Channel, p.Stream.Scope, it.payload(), p.ContentType, p.EventType, it.headers,
		randomIDs(1)[0], c.lockTimeoutMillis(0))
	if err != nil {
		return nil, err
	}
	if len(row) != 3 {
		return nil, fmt.Errorf("unexpected result from _batch_frame: %d values, want 3", len(row))
	}
	return []result{{int16(row[0].Int64), position(row[1].Int64, row[2].Int64)}}, nil
}

func (c *committer) fastPublishMany(ctx context.Context, conn *pgxpool.Conn, items []*item) ([]result, error) {
	p := newFastPathParams(items)
	var epoch, previousHead, fallbackEpoch, fallbackSequence []pgtype.Int8
	var status []int16
	err := c.autocommit(ctx, conn, []any{&epoch, &previousHead, &status, &fallbackEpoch, &fallbackSequence}, c.batchFramesSQL,
		p.streamChannel, p.streamScope, p.count, p.bytes, p.newStreamSeed,
		p.stream, p.ordinalInStream, p.id, p.channel, p.scope, p.payload, p.contentType, p.eventType, p.headers, c.lockTimeoutMillis(0))
	if err != nil {
		return nil, err
	}
	return p.results(epoch, previousHead, status, fallbackEpoch, fallbackSequence)
}

// fastPathParams holds the array arguments of _batch_frames.
type fastPathParams struct {
	// One element per stream.
	streamChannel, streamScope []string
	count                      []int32
	bytes                      []int64
	newStreamSeed              []pgtype.UUID
	// One element per frame, grouped by stream and in order within each stream.
	itemIndex                              []int
	stream, ordinalInStream                []int32
	id                                     []pgtype.UUID
	channel, scope, contentType, eventType []string
	payload                                [][]byte
	headers                                []*string // nil if no frame has any
}

func newFastPathParams(items []*item) fastPathParams {
	n := len(items)
	p := fastPathParams{
		itemIndex: make([]int, n), stream: make([]int32, n), ordinalInStream: make([]int32, n), id: randomIDs(n),
		channel: make([]string, n), scope: make([]string, n), contentType: make([]string, n), eventType: make([]string, n),
		payload: make([][]byte, n),
	}
	for i := range p.itemIndex {
		p.itemIndex[i] = i
	}
	// All transactions lock streams in this order.
	slices.SortFunc(p.itemIndex, func(a, b int) int {
		return cmp.Or(compareStreams(items[a].publication.Stream, items[b].publication.Stream), cmp.Compare(a, b))
	})
	for i, itemIndex := range p.itemIndex {
		it := items[itemIndex]
		pub := &it.publication
		last := len(p.count) - 1
		if i == 0 || pub.Stream != items[p.itemIndex[i-1]].publication.Stream {
			p.streamChannel, p.streamScope = append(p.streamChannel, pub.Stream.Channel), append(p.streamScope, pub.Stream.Scope)
			p.count, p.bytes = append(p.count, 0), append(p.bytes, 0)
			last++
		}
		p.count[last]++
		p.bytes[last] += int64(len(pub.Payload))
		p.stream[i], p.ordinalInStream[i] = int32(last+1), p.count[last]
		p.channel[i], p.scope[i], p.contentType[i], p.eventType[i] = pub.Stream.Channel, pub.Stream.Scope, pub.ContentType, pub.EventType
		p.payload[i] = it.payload()
		if it.headers != nil {
			if p.headers == nil {
				p.headers = make([]*string, n)
			}
			p.headers[i] = it.headers
		}
	}
	p.newStreamSeed = randomIDs(len(p.count))
	return p
}

var errResultLength = errors.New("unexpected result from _batch_frames: wrong number of frames or streams")

// results maps the output of _batch_frames back to the order of the items. A null
// previousHead means that the stream fell back to the general _publish function. The last
// three arguments hold the results for the frames of those streams.
func (p *fastPathParams) results(epoch, previousHead []pgtype.Int8, status []int16, fallbackEpoch, fallbackSequence []pgtype.Int8) ([]result, error) {
	if len(epoch) != len(p.count) || len(previousHead) != len(p.count) || len(fallbackEpoch) != len(status) || len(fallbackSequence) != len(status) {
		return nil, errResultLength
	}
	results := make([]result, len(p.itemIndex))
	fallbacks := 0
	for i, itemIndex := range p.itemIndex {
		if s := p.stream[i] - 1; previousHead[s].Valid {
			results[itemIndex] = result{statusStored, position(epoch[s].Int64, previousHead[s].Int64+int64(p.ordinalInStream[i]))}
			continue
		}
		if fallbacks == len(status) {
			return nil, errResultLength
		}
		results[itemIndex] = result{status[fallbacks], position(fallbackEpoch[fallbacks].Int64, fallbackSequence[fallbacks].Int64)}
		fallbacks++
	}
	if fallbacks != len(status) {
		return nil, errResultLength
	}
	return results, nil
}

// randomIDs generates UUIDs in bulk, which is much cheaper than gen_random_uuid().
func randomIDs(n int) []pgtype.UUID {
	random := make([]byte, 16*n)
	_, _ = rand.Read(random) // never fails
	ids := make([]pgtype.UUID, n)
	for i := range ids {
		id := &ids[i]
		id.Valid = true
		copy(id.Bytes[:], random[16*i:])
		id.Bytes[6] = id.Bytes[6]&0x0f | 0x40 // RFC 9562, version 4
		id.Bytes[8] = id.Bytes[8]&0x3f | 0x80
	}
	return ids
}

// autocommit runs a single-row statement in an implicit transaction. A nil error means
// that it committed. Use classifyTxError to interpret any other result.
func (c *committer) autocommit(ctx context.Context, conn *pgxpool.Conn, row []any, sql string, args ...any) error {
	return c.withConnRecovery(ctx, conn, func() error {
		rows, err := conn.Query(ctx, sql, args...)
		if err != nil {
			return err
		}
		defer rows.Close()
		if !rows.Next() {
			rows.Close()
			return cmp.Or(rows.Err(), errNoRow)
		}
		if err := rows.Scan(row...); err != nil {
			return err
		}
		rows.Close()
		// PostgreSQL commits after it returns the row, so this error comes from the commit.
		if err := rows.Err(); err != nil {
			return &commitError{err}
		}
		return nil
	})
}

var errNoRow = errors.New("query returned no row")
