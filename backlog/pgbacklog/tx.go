package pgbacklog

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strconv"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgtype"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/fanfare-io/fanfare/backlog"
)

// Modes of the SQL function _publish.
const (
	modeBatch  = "batch"  // skip locked streams
	modeLane   = "lane"   // wait for locked streams
	modeAtomic = "atomic" // wait for locked streams, and store all frames or none
)

// publishCall and publishOneCall describe frames with arrays and with single values. Only
// publishCall takes hashes in place of keys.
const (
	publishCall = `._publish($1::text, $2::int, $3::text[], $4::text[], $5::bytea[], $6::text[], $7::text[], $8::text[],
	p_key_hash => $9::uuid[], p_digest => $10::bytea[], p_generated_key => $11::boolean[],
	p_expected => $12::bigint[], p_expected_epoch => $13::bigint[], p_ephemeral => $14::boolean[], p_seal => $15::boolean[])`
	publishOneCall = `._publish_one($1::text, $2::int, $3::text, $4::text, $5::bytea, $6::text, $7::text, $8::text,
	p_key => $9::text, p_generated_key => $10::boolean, p_expected => $11::bigint, p_expected_epoch => $12::bigint,
	p_ephemeral => $13::boolean, p_seal => $14::boolean)`
)

// SQL function calls. The schema name is prepended to each.
const (
	closeCall       = "._close($1::text, $2::text, $3::bigint, $4::int)"
	sealCall        = "._seal($1::text, $2::text, $3::int)"
	awaitStreamCall = "._await_stream($1::text, $2::text, $3::int)"
	firstLockedCall = "._first_locked_stream($1::text[], $2::text[])"
)

// publishColumns follows the status in the select list of a publish. The third column is
// the number of microseconds that the call waited for another batch to finish, or null if
// it did not wait. The SQL function _begin_publish sets that value. The last column is the
// load that the call added to the outbox, or null; see feedThrottle.
const publishColumns = "epoch, sequence, nullif(current_setting('fanfare.lock_wait', true), '')::bigint, " +
	"nullif(current_setting('fanfare.feed_load', true), '')::bigint from "

// beginSQL pins the isolation level that the SQL functions rely on, whatever the
// role's default is.
const beginSQL = "begin isolation level read committed"

const (
	// statementTimeoutSQL limits a statement's total time to $1 milliseconds, since
	// lock_timeout applies to each wait separately.
	statementTimeoutSQL = "select set_config('statement_timeout', $1::text, true)"
	// resetStatementTimeoutSQL restores the role's own statement_timeout.
	resetStatementTimeoutSQL = "set local statement_timeout to default"
	// commitLockTimeoutSQL limits COMMIT's wait for the cluster-wide NOTIFY lock to $1
	// milliseconds.
	commitLockTimeoutSQL = "select set_config('lock_timeout', $1::text, true)"
)

// Fanfare's lock timeout is a fraction of the limit that lockWaitLimitSQL returns, capped
// at maxLockTimeout. The timeout is therefore shorter than deadlock_timeout, so Fanfare
// backs off and retries before the deadlock detector can abort an application's
// transaction.
const (
	maxLockTimeout        = 800 * time.Millisecond
	lockWaitLimitFraction = 0.8
)

// lockWaitLimitSQL returns the smallest of deadlock_timeout, statement_timeout/2 and
// transaction_timeout/2, in milliseconds. The lock timeout must expire first, because a
// publish is retried after a lock timeout but fails after a statement or transaction
// timeout.
const lockWaitLimitSQL = `select min(setting::bigint / case name when 'deadlock_timeout' then 1 else 2 end) from pg_settings
 where name in ('deadlock_timeout', 'statement_timeout', 'transaction_timeout') and setting <> '0'`

// txFunc runs one transaction and returns one result per item. It calls dequeue only
// once it has a connection, so that items can be added or canceled until then. dequeue
// returns the items, possibly none, and their maximum lock wait (0 for no limit).
type txFunc func(ctx context.Context, mode string, dequeue func() ([]*item, time.Duration)) ([]result, error)

// The values of the SQL type publish_status.
const (
	statusStored            = "stored"
	statusEphemeral         = "announced"
	statusDuplicate         = "duplicate"
	statusConflict          = "key_conflict"
	statusExpectationFailed = "expectation_failed"
	statusExhausted         = "exhausted"
	statusSealed            = "sealed"
	statusBusy              = "locked"
)

// result is one item's result from a committed transaction.
type result struct {
	status   string
	position backlog.Position
}

func (r result) outcome() (backlog.Outcome, error) {
	if err := statusError(r.status, r.position); err != nil {
		return backlog.Outcome{}, err
	}
	if r.status == statusEphemeral {
		return backlog.Outcome{}, nil // ephemeral frames have no position of their own
	}
	return backlog.Outcome{Position: r.position, Duplicate: r.status == statusDuplicate}, nil
}

// statusError returns the error for a status, or nil for success.
func statusError(status string, position backlog.Position) error {
	switch status {
	case statusStored, statusDuplicate, statusEphemeral:
		return nil
	case statusConflict:
		return &backlog.KeyConflictError{Position: position}
	case statusExpectationFailed:
		return &backlog.ExpectationError{Head: position}
	case statusSealed:
		return backlog.ErrStreamSealed
	case statusExhausted:
		return backlog.ErrSequenceExhausted
	default:
		return fmt.Errorf("unexpected publish status %q", status)
	}
}

// runPublish is the production txFunc. A started transaction ignores ctx's cancellation
// and is limited by TxTimeout.
func (c *committer) runPublish(ctx context.Context, mode string, dequeue func() ([]*item, time.Duration)) ([]result, error) {
	c.feeds.wait(ctx)
	conn, err := c.acquire(ctx)
	if err != nil {
		return nil, err
	}
	defer conn.Release()
	items, limit := dequeue()
	if len(items) == 0 {
		return nil, nil
	}
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), c.cfg.TxTimeout)
	defer cancel()
	if items[0].op != nil {
		return nil, c.flushPendingSends(ctx, conn, items, c.runInLane(ctx, conn, items[0], limit))
	}
	var timeouts lockTimeouts
	if mode == modeLane {
		timeouts.rowLock, timeouts.lastSend = c.laneLockTimeout(), commonLastSend(items)
		if limit > 0 {
			// The earliest deadline limits only the waits for locks. Applied to the publish itself,
			// it would abort every batch that takes longer to store.
			timeouts.firstStream, timeouts.firstRowLock, timeouts.firstWait = &items[0].publication.Stream, timeouts.rowLock, limit
		}
	}
	results, err := c.publish(ctx, conn, mode, items, timeouts)
	return results, c.flushPendingSends(ctx, conn, items, err)
}

// acquire returns a connection on which initLockTimeout has run, or a *notSentError.
func (c *committer) acquire(ctx context.Context) (*pgxpool.Conn, error) {
	ctx, cancel := context.WithTimeout(ctx, c.cfg.ConnectTimeout)
	defer cancel()
	conn, err := c.pool.acquire(ctx)
	if err != nil {
		return nil, &notSentError{err}
	}
	if err := c.initLockTimeout(ctx, conn); err != nil {
		conn.Release()
		return nil, &notSentError{err}
	}
	return conn, nil
}

// initializedKey is set in a connection's CustomData once initLockTimeout has run.
const initializedKey = "fanfare.committer.prepared"

// initLockTimeout derives the lock timeout from the server's settings. It does so for every
// new connection, because the settings may have changed in a restart or failover.
func (c *committer) initLockTimeout(ctx context.Context, conn *pgxpool.Conn) error {
	data := conn.Conn().PgConn().CustomData()
	if data[initializedKey] != nil {
		return nil
	}
	var limitMillis int64
	if err := c.transact(ctx, conn, lockTimeouts{}, []any{&limitMillis}, lockWaitLimitSQL); err != nil {
		return fmt.Errorf("prepare connection: %w", err)
	}
	timeout := time.Duration(lockWaitLimitFraction * float64(time.Duration(limitMillis)*time.Millisecond))
	c.lockTimeout.Store(int64(max(min(timeout, maxLockTimeout), time.Millisecond)))
	data[initializedKey] = true
	return nil
}

// lockTimeouts shortens a transaction's lock timeouts. Zero durations leave
// committer.lockTimeout in effect.
type lockTimeouts struct {
	// maxWait applies to each statement and each lock.
	maxWait time.Duration
	// rowLock applies to each stream's row lock.
	rowLock time.Duration
	// firstStream, if set, is locked before any other stream.
	firstStream *backlog.StreamName
	// firstRowLock replaces rowLock for firstStream.
	firstRowLock time.Duration
	// firstWait replaces maxWait for the statement that locks firstStream. That statement can wait
	// for several locks in turn, if other transactions want the stream too. firstWait also limits
	// COMMIT's wait for the NOTIFY lock.
	firstWait time.Duration
	// lastSend, if not 0, limits the outbox rows to wait for; see item.lastSend.
	lastSend int64
}

// lockTimeoutMillis returns the lock_timeout setting, capped by limit unless that is 0.
func (c *committer) lockTimeoutMillis(limit time.Duration) int32 {
	d := time.Duration(c.lockTimeout.Load())
	if limit > 0 {
		d = min(d, limit)
	}
	return int32(max(d.Milliseconds(), 1)) // 0 would disable the timeout
}

// rowLockTimeoutMillis returns the lock_timeout setting for stream row locks.
func (c *committer) rowLockTimeoutMillis(timeouts lockTimeouts) int32 {
	if timeouts.rowLock > 0 && (timeouts.maxWait == 0 || timeouts.rowLock < timeouts.maxWait) {
		return c.lockTimeoutMillis(timeouts.rowLock)
	}
	return c.lockTimeoutMillis(timeouts.maxWait)
}

// publish runs one transaction with items.
func (c *committer) publish(ctx context.Context, conn *pgxpool.Conn, mode string, items []*item, timeouts lockTimeouts) ([]result, error) {
	if len(items) == 1 && mode != modeAtomic {
		return c.publishOne(ctx, conn, mode, items[0], timeouts)
	}
	p := newPublishParams(items)
	var status []string
	var epoch, sequence []pgtype.Int8 // null for items without a position
	err := c.commitPublish(ctx, conn, mode, timeouts, []any{&status, &epoch, &sequence}, c.publishSQL,
		mode, c.rowLockTimeoutMillis(timeouts), p.channel, p.scope, p.payload, p.contentType, p.eventType, p.headers,
		p.keyHash, p.digest, p.generatedKey, p.expected, p.expectedEpoch, p.ephemeral, p.seal)
	if err != nil {
		return nil, err
	}
	if len(status) != len(items) || len(epoch) != len(items) || len(sequence) != len(items) {
		return nil, fmt.Errorf("unexpected result from _publish: %d frames, want %d", len(status), len(items))
	}
	results := make([]result, len(items))
	for i := range results {
		results[i] = result{status[i], position(epoch[i].Int64, sequence[i].Int64)}
	}
	return results, nil
}

// publishOne is the fast path of publish for a single item.
func (c *committer) publishOne(ctx context.Context, conn *pgxpool.Conn, mode string, it *item, timeouts lockTimeouts) ([]result, error) {
	p := &it.publication
	var status string
	var epoch, sequence pgtype.Int8
	err := c.commitPublish(ctx, conn, mode, timeouts, []any{&status, &epoch, &sequence}, c.publishOneSQL,
		mode, c.rowLockTimeoutMillis(timeouts), p.Stream.Channel, p.Stream.Scope, it.payload(), p.ContentType, p.EventType, it.headers,
		it.key(), p.GeneratedKey, it.expected, it.expectedEpoch, p.Ephemeral, p.Seal)
	if err != nil {
		return nil, err
	}
	return []result{{status, position(epoch.Int64, sequence.Int64)}}, nil
}

// commitPublish is like transact, but omits BEGIN and COMMIT in modeBatch if there are no
// custom timeouts. In modeBatch it also records how long the statement waited for another
// batch to finish.
func (c *committer) commitPublish(ctx context.Context, conn *pgxpool.Conn, mode string, timeouts lockTimeouts, dest []any, sql string, args ...any) error {
	var waitMicros, feedLoad pgtype.Int8
	dest = append(dest, &waitMicros, &feedLoad)
	defer func() { c.feeds.add(feedLoad.Int64) }()
	if mode == modeBatch {
		defer func() { c.lockWaitMicros.Store(waitMicros.Int64) }()
	}
	if mode == modeBatch && timeouts == (lockTimeouts{}) {
		return c.autocommitReadCommitted(ctx, conn, dest, sql, args...)
	}
	return c.transact(ctx, conn, timeouts, dest, sql, args...)
}

// autocommitReadCommitted is like autocommit, for a SQL function that requires READ COMMITTED.
func (c *committer) autocommitReadCommitted(ctx context.Context, conn *pgxpool.Conn, dest []any, sql string, args ...any) error {
	if !c.needsBegin.Load() {
		err := c.autocommit(ctx, conn, dest, sql, args...)
		if !hasCode(err, codeSerializationFailure) {
			return err
		}
		// The SQL function raises this error if the role's default isolation level is not
		// READ COMMITTED. Use an explicit BEGIN from now on.
		c.needsBegin.Store(true)
	}
	return c.transact(ctx, conn, lockTimeouts{}, dest, sql, args...)
}

func position(epoch, sequence int64) backlog.Position {
	return backlog.Position{Epoch: uint64(epoch), Sequence: uint64(sequence)}
}

// publishParams holds the array arguments of _publish, with one element per item.
type publishParams struct {
	channel, scope, contentType, eventType []string
	payload, digest                        [][]byte
	// These are nil if no item uses them.
	headers                       []*string
	keyHash                       []pgtype.UUID
	expected, expectedEpoch       []*int64
	ephemeral, generatedKey, seal []bool
}

func newPublishParams(items []*item) publishParams {
	n := len(items)
	p := publishParams{
		channel: make([]string, n), scope: make([]string, n), contentType: make([]string, n), eventType: make([]string, n),
		payload: make([][]byte, n), digest: make([][]byte, n),
	}
	for i, it := range items {
		pub := &it.publication
		p.channel[i] = pub.Stream.Channel
		p.scope[i] = pub.Stream.Scope
		p.contentType[i] = pub.ContentType
		p.eventType[i] = pub.EventType
		p.payload[i] = it.payload()
		p.digest[i] = it.digest
		setOptional(&p.headers, n, i, it.headers)
		setOptional(&p.keyHash, n, i, it.keyHash)
		setOptional(&p.expected, n, i, it.expected)
		setOptional(&p.expectedEpoch, n, i, it.expectedEpoch)
		setOptional(&p.ephemeral, n, i, pub.Ephemeral)
		setOptional(&p.generatedKey, n, i, pub.GeneratedKey)
		setOptional(&p.seal, n, i, pub.Seal)
	}
	return p
}

// setOptional sets element i of an n-element array, which stays nil while all values are zero.
func setOptional[T comparable](array *[]T, n, i int, value T) {
	var zero T
	if value == zero {
		return
	}
	if *array == nil {
		*array = make([]T, n)
	}
	(*array)[i] = value
}

// autocommit runs a single-row statement in an implicit transaction. A nil error means
// that it committed. Use classifyTxError to interpret any other result.
func (c *committer) autocommit(ctx context.Context, conn *pgxpool.Conn, dest []any, sql string, args ...any) error {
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
		if err := rows.Scan(dest...); err != nil {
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

// transact runs a single-row statement between BEGIN and COMMIT in one round trip, and
// scans the row into dest. A nil error means that the transaction committed.
//
// If timeouts.maxWait or firstWait expires, transact returns errStatementTimeout. It does not enforce
// timeouts.rowLock; the caller must pass that timeout to the statement in args.
func (c *committer) transact(ctx context.Context, conn *pgxpool.Conn, timeouts lockTimeouts, dest []any, sql string, args ...any) error {
	err := c.withConnRecovery(ctx, conn, func() error { return c.transactOnce(ctx, conn, timeouts, dest, sql, args) })
	if cmp.Or(timeouts.firstWait, timeouts.maxWait) > 0 && hasCode(err, codeQueryCanceled) {
		return fmt.Errorf("%w: %w", errStatementTimeout, err)
	}
	return err
}

// withConnRecovery calls run, retries once if a prepared statement is stale, and resets
// the pool if the server appears to have changed. It returns errNotReplicated if run's commit
// stopped waiting for a standby, so every write that is acknowledged must go through it.
func (c *committer) withConnRecovery(ctx context.Context, conn *pgxpool.Conn, run func() error) error {
	data := conn.Conn().PgConn().CustomData()
	delete(data, notReplicatedKey)
	err := run()
	if isStaleStatement(err) {
		err = run()
	}
	if hasCode(err, codeReadOnly) || conn.Conn().IsClosed() && ctx.Err() == nil {
		// A read-only error suggests that the server is now a standby, and reconnecting
		// may reach the new primary. If this connection was lost, the pool's other
		// connections are probably dead too, and publishes sent on them would have
		// unknown outcomes.
		c.pool.conns.Reset()
	}
	if data[notReplicatedKey] != nil {
		return errNotReplicated
	}
	return err
}

func (c *committer) transactOnce(ctx context.Context, conn *pgxpool.Conn, timeouts lockTimeouts, dest []any, sql string, args []any) error {
	if timeouts.firstStream != nil {
		timeouts.maxWait /= 2 // split between awaitStreamSQL and the main statement
	}
	var batch pgx.Batch
	batch.Queue(beginSQL)
	if limit := cmp.Or(timeouts.firstWait, timeouts.maxWait); limit > 0 {
		batch.Queue(statementTimeoutSQL, strconv.FormatInt(max(limit.Milliseconds(), 1), 10)) // 0 would be no limit
	}
	if timeouts.firstStream != nil {
		batch.Queue(c.awaitStreamSQL, timeouts.firstStream.Channel, timeouts.firstStream.Scope, c.rowLockTimeoutMillis(lockTimeouts{maxWait: timeouts.maxWait, rowLock: timeouts.firstRowLock}))
	}
	if timeouts.firstWait > 0 {
		batch.Queue(resetStatementTimeoutSQL)
	}
	if timeouts.lastSend != 0 {
		batch.Queue(lastSendSQL, strconv.FormatInt(timeouts.lastSend, 10))
	}
	setupCount := batch.Len()
	batch.Queue(sql, args...)
	switch {
	case timeouts.firstWait > 0: // the minimum keeps one short deadline from failing every commit
		batch.Queue(commitLockTimeoutSQL, strconv.Itoa(int(c.lockTimeoutMillis(max(timeouts.firstWait, minRetryTime)))))
	case timeouts.rowLock > 0:
		batch.Queue(commitLockTimeoutSQL, strconv.Itoa(int(c.lockTimeoutMillis(timeouts.maxWait))))
	}
	batch.Queue("commit")
	results := conn.SendBatch(ctx, &batch)
	err := readTransaction(results, setupCount, batch.Len(), dest)
	// A connection error after COMMIT's response does not affect the outcome.
	_ = results.Close()
	if err != nil {
		rollback(ctx, conn)
	}
	return err
}

// readTransaction reads the results of a pipelined transaction. It skips setupCount
// statements, scans the main statement into dest, and checks the remaining statements up
// to COMMIT. totalCount is the number of statements in the pipeline.
func readTransaction(results pgx.BatchResults, setupCount, totalCount int, dest []any) error {
	for range setupCount {
		if _, err := results.Exec(); err != nil {
			return &txSetupError{err}
		}
	}
	if err := results.QueryRow().Scan(dest...); err != nil {
		return err
	}
	for range totalCount - setupCount - 2 { // excludes the main statement and COMMIT
		if _, err := results.Exec(); err != nil {
			return err
		}
	}
	tag, err := results.Exec()
	if err != nil {
		return &commitError{err}
	}
	if tag.String() != "COMMIT" {
		return errRolledBack
	}
	return nil
}

// rollback ends a failed transaction, so that the pool can keep the connection.
func rollback(ctx context.Context, conn *pgxpool.Conn) {
	if conn.Conn().IsClosed() || conn.Conn().PgConn().TxStatus() == 'I' { // 'I' is idle: no open transaction
		return
	}
	// If this fails, Release sees the connection's state and closes it.
	_, _ = conn.Exec(ctx, "rollback")
}
