package pgbacklog

import (
	"context"
	"encoding/json"
	"errors"
	"slices"

	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/fanfare-io/fanfare/backlog"
)

// A write follows the sends to its stream that had committed when it was called; see
// functions/76_send_order.sql. If there are too many for its own transaction, that fails with
// codeSendsPending. The write then waits in the stream's lane, which publishes some of those sends
// in each turn. The first failure tells which sends are earlier, so later ones do not delay the write.
const (
	codeSendsPending = "FN101"
	lastSendSQL      = "select set_config('fanfare.last_send', $1::text, true)"
)

// recordPendingSends returns the stream for which err reports pending sends, and sets lastSend in
// the items that lack it. It returns false for any other error.
func recordPendingSends(err error, items ...*item) (backlog.StreamName, bool) {
	var detail struct {
		Channel, Scope string
		ID             int64
	}
	pgErr, ok := errors.AsType[*pgconn.PgError](err)
	if !ok || pgErr.Code != codeSendsPending || json.Unmarshal([]byte(pgErr.Detail), &detail) != nil {
		return backlog.StreamName{}, false
	}
	for _, it := range items {
		if it.lastSend == 0 {
			it.lastSend = detail.ID
		}
	}
	return backlog.StreamName{Channel: detail.Channel, Scope: detail.Scope}, true
}

// commonLastSend returns the lastSend of a batch, or 0 if its items differ.
func commonLastSend(items []*item) int64 {
	if slices.ContainsFunc(items, func(it *item) bool { return it.lastSend != items[0].lastSend }) {
		return 0
	}
	return items[0].lastSend
}

// limitToLastSend lowers a batch's limit to the first items that wait for the same sends.
func (q *queue) limitToLastSend(limit int) int {
	first := q.waiting.Front()
	if first == nil || first.lastSend == 0 {
		return limit
	}
	n := 0
	for it := first; it != nil && it.lastSend == first.lastSend && n < limit; it = it.Next() {
		n++
	}
	return n
}

// flushPendingSends publishes some of the sends for which a lane's transaction has failed with err.
// It returns the error of the lane's turn, which has stored none of the items.
func (c *committer) flushPendingSends(ctx context.Context, conn *pgxpool.Conn, items []*item, err error) error {
	stream, pending := recordPendingSends(err, items...)
	if !pending {
		return err
	}
	switch outcome, flushErr := classifyTxError(c.flushStream(ctx, conn, stream, lockTimeouts{rowLock: c.laneLockTimeout()})); outcome {
	case txCommitted:
		return err
	case txLocked:
		return flushErr
	default:
		return &notSentError{errors.New(flushErr.Error())} // an unknown outcome concerns only the sends
	}
}

// flushStream publishes a stream's oldest outbox rows in one transaction.
func (c *committer) flushStream(ctx context.Context, conn *pgxpool.Conn, stream backlog.StreamName, timeouts lockTimeouts) error {
	return c.transact(ctx, conn, timeouts, []any{new(bool)}, qualify(c.cfg.Schema, flushStreamSQL),
		stream.Channel, stream.Scope, c.rowLockTimeoutMillis(timeouts))
}
