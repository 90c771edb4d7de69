package pgbacklog

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/fanfare-io/fanfare/backlog/internal/commitqueue"
	"github.com/fanfare-io/fanfare/backlog/wait"
)

const (
	// growInterval is the minimum time between a limited pool's attempts to connect.
	growInterval = 500 * time.Millisecond
	// limitedPeriod is how long a pool stays limited after a refusal, unless it connects.
	limitedPeriod = 5 * time.Second
	// releasePollInterval is how often the first waiter of a limited pool looks for an idle
	// connection. pgxpool has no hook that runs after a connection has become available.
	releasePollInterval = time.Millisecond
	// cancelGrace is how long a query may outlast its context.
	cancelGrace = time.Second
	// pingAfterIdle is the idle time after which a connection is checked before its use, as in pgxpool.
	pingAfterIdle = time.Second
	// refusalLogInterval is the minimum time between a pool's warnings about refusals.
	refusalLogInterval = time.Minute
)

// pool is a connection pool that keeps working when PostgreSQL has no free connections.
//
// pgxpool connects whenever it has no idle connection and is below its maximum size, and fails
// the call if the server refuses. After a refusal for lack of connections (SQLSTATE 53300), this
// pool is limited: calls queue for the connections that it holds, and it only tries to grow once
// per growInterval. Any other failure to connect is returned at once.
type pool struct {
	conns  *pgxpool.Pool
	logger *slog.Logger
	// lender, if not nil, serves the calls while this pool is limited and holds no connection.
	lender *pool
	// reads predicts the duration of a query of Store.read.
	reads commitqueue.Estimate

	// turn is held by the first waiter. The others queue for it in order of arrival.
	turn      slots
	waitNanos atomic.Int64 // the total time that calls have spent in that queue, or in awaitSlot

	// lostAt is when a call last found its connection dead. Those that were idle then probably are too.
	lostAt atomic.Pointer[time.Time]

	mu        sync.Mutex // guards the fields below
	refusal   error      // the latest refusal, or nil if the pool has connected since
	refusedAt time.Time
	growAt    time.Time // the earliest time of the next attempt to connect
	loggedAt  time.Time
}

// newPool creates a pool, which connects lazily. lender may be nil.
func newPool(ctx context.Context, config *pgxpool.Config, lender *pool, logger *slog.Logger) (*pool, error) {
	p := &pool{lender: lender, logger: logger, turn: make(slots, 1)}
	configure := config.BeforeConnect
	config.BeforeConnect = func(ctx context.Context, conn *pgx.ConnConfig) error {
		if err := p.throttleConnect(); err != nil || configure == nil {
			return err
		}
		return configure(ctx, conn)
	}
	config.AfterConnect = func(_ context.Context, conn *pgx.Conn) error {
		markPrepared(conn)
		p.mu.Lock()
		defer p.mu.Unlock()
		p.refusal = nil
		return nil
	}
	config.ShouldPing = func(_ context.Context, conn pgxpool.ShouldPingParams) bool {
		lostAt := p.lostAt.Load()
		ping := conn.IdleDuration > pingAfterIdle || lostAt != nil && conn.IdleDuration >= time.Since(*lostAt)
		if ping {
			markPrepared(conn.Conn)
		}
		return ping
	}
	var err error
	if p.conns, err = pgxpool.NewWithConfig(ctx, config); err != nil {
		return nil, fmt.Errorf("open connection pool: %w", err)
	}
	return p, nil
}

// acquire returns a connection, which the caller must release. If the server has no free
// connections, it waits until ctx ends for one that the pool or its lender holds. If they hold
// none, it returns the server's refusal.
func (p *pool) acquire(ctx context.Context) (*pgxpool.Conn, error) {
	for {
		if p.limited() {
			if conn, err := p.acquireInTurn(ctx); !errors.Is(err, errNotLimited) {
				return conn, err
			}
		}
		conn, err := p.conns.Acquire(ctx)
		if !hasCode(err, codeTooManyConnections) {
			return conn, err
		}
		p.recordRefusal(err)
	}
}

var errNotLimited = errors.New("pool is no longer limited")

// acquireInTurn is acquire for a limited pool. It returns errNotLimited once the pool may grow
// freely again.
func (p *pool) acquireInTurn(ctx context.Context) (*pgxpool.Conn, error) {
	start := time.Now()
	defer func() { p.waitNanos.Add(int64(time.Since(start))) }()
	if _, err := p.turn.acquire(ctx); err != nil {
		return nil, waitError(err)
	}
	defer func() { <-p.turn }()
	for p.limited() {
		conn, err := p.conns.Acquire(ctx)
		if !hasCode(err, codeTooManyConnections) {
			return conn, err
		}
		p.recordRefusal(err)
		if p.conns.Stat().TotalConns() == 0 {
			if p.lender != nil {
				return p.lender.acquire(ctx)
			}
			return nil, fmt.Errorf("no free PostgreSQL connections: %w", err)
		}
		if !wait.Sleep(ctx, releasePollInterval) {
			return nil, waitError(ctx.Err())
		}
	}
	return nil, errNotLimited
}

func waitError(err error) error {
	return fmt.Errorf("no free PostgreSQL connections, and those of this replica are busy: %w", err)
}

// use calls fn with a connection, which it then releases. The context of fn ends cancelGrace later
// than ctx. If the connection turns out to be dead, the error is a connectionLostError.
func (p *pool) use(ctx context.Context, fn func(context.Context, *pgxpool.Conn) error) error {
	conn, err := p.acquire(ctx)
	if err != nil {
		return err
	}
	defer conn.Release()
	queryCtx, cancel := withCancelGrace(ctx)
	defer cancel()
	if err = fn(queryCtx, conn); err != nil && ctx.Err() == nil && conn.Conn().IsClosed() {
		p.lostAt.Store(new(time.Now()))
		return connectionLostError{err}
	}
	return err
}

// connectionLostError marks a failure that another connection may not have, as after a failover.
type connectionLostError struct{ error }

func (e connectionLostError) Unwrap() error { return e.error }

// isOverloaded reports whether a read that has been queued since the given time should be refused,
// because it had to wait and its deadline is too near for the query.
func (p *pool) isOverloaded(ctx context.Context, queued time.Time) bool {
	query := p.reads.Duration()
	return query > 0 && time.Since(queued) > query && p.reads.TooLate(ctx, readMargin)
}

// preparedAtKey is the key in a connection's CustomData of the time when it was opened or last pinged.
const preparedAtKey = "fanfare.preparedAt"

func markPrepared(conn *pgx.Conn) { conn.PgConn().CustomData()[preparedAtKey] = time.Now() }

// wasPreparedSince reports whether conn was opened or pinged after the given time. A call that has
// waited since then was delayed by the connection itself, which is no sign of overload.
func wasPreparedSince(conn *pgxpool.Conn, since time.Time) bool {
	preparedAt, _ := conn.Conn().PgConn().CustomData()[preparedAtKey].(time.Time)
	return preparedAt.After(since)
}

// awaitSlot takes one of the slots that limit a kind of read to a part of the pool. The wait
// counts like a wait for a connection. Unless there is an error, the caller must free the slot.
func (p *pool) awaitSlot(ctx context.Context, s slots) error {
	queued := time.Now()
	_, err := s.acquire(ctx)
	p.waitNanos.Add(int64(time.Since(queued)))
	if err == nil && p.isOverloaded(ctx, queued) {
		<-s
		return errReadOverloaded
	}
	return err
}

// withCancelGrace returns a context that ends cancelGrace later than ctx. pgx closes the connection
// of a canceled query, and replacing it costs far more than most queries do.
func withCancelGrace(ctx context.Context) (context.Context, context.CancelFunc) {
	queryCtx, cancel := context.WithCancel(context.WithoutCancel(ctx))
	stop := context.AfterFunc(ctx, func() { time.AfterFunc(cancelGrace, cancel) })
	return queryCtx, func() {
		stop()
		cancel()
	}
}

// runBatch sends a batch and runs its callbacks.
func (p *pool) runBatch(ctx context.Context, batch *pgx.Batch) error {
	return p.use(ctx, func(ctx context.Context, conn *pgxpool.Conn) error {
		return conn.SendBatch(ctx, batch).Close()
	})
}

// queryAll runs a query without arguments and collects its rows.
func queryAll[T any](ctx context.Context, p *pool, sql string, scan pgx.RowToFunc[T]) (all []T, err error) {
	err = p.use(ctx, func(ctx context.Context, conn *pgxpool.Conn) error {
		// CollectRows also returns any error from Query.
		rows, _ := conn.Query(ctx, sql)
		all, err = pgx.CollectRows(rows, scan)
		return err
	})
	return all, err
}

// limited reports whether the server has recently refused the pool a connection.
func (p *pool) limited() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.limitedLocked()
}

func (p *pool) limitedLocked() bool {
	return p.refusal != nil && time.Since(p.refusedAt) < limitedPeriod
}

// throttledError repeats a refusal in place of another attempt to connect.
type throttledError struct{ error }

func (e throttledError) Unwrap() error { return e.error }

// throttleConnect returns a throttledError if it is too early for another attempt to connect.
func (p *pool) throttleConnect() error {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.limitedLocked() && time.Now().Before(p.growAt) {
		return throttledError{p.refusal}
	}
	p.growAt = time.Now().Add(growInterval)
	return nil
}

// recordRefusal limits the pool, unless err only repeats an earlier refusal.
func (p *pool) recordRefusal(err error) {
	if errors.As(err, new(throttledError)) {
		return
	}
	now := time.Now()
	p.mu.Lock()
	p.refusal = err
	p.refusedAt = now
	p.growAt = now.Add(growInterval)
	logDue := now.Sub(p.loggedAt) >= refusalLogInterval
	if logDue {
		p.loggedAt = now
	}
	p.mu.Unlock()
	if logDue {
		p.logger.Warn("no free PostgreSQL connections; sharing the open ones", "error", err)
	}
}

// PoolStat holds the statistics of a connection pool.
type PoolStat struct {
	*pgxpool.Stat
	// WaitTime is the total time that calls have waited for a connection, including waits while
	// PostgreSQL had no free connections.
	WaitTime time.Duration
}

func (p *pool) stat() PoolStat {
	stat := p.conns.Stat()
	return PoolStat{stat, stat.EmptyAcquireWaitTime() + time.Duration(p.waitNanos.Load())}
}
