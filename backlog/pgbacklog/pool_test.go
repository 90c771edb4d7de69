package pgbacklog

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/internal/commitqueue"
	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// newServerRole returns a URL for a new role with the documented grants of a replica, and the
// role's name. Unlike a superuser, the role is subject to connection limits.
func newServerRole(t *testing.T, url string) (roleURL, role string) {
	role = query[string](t, url, "select 'server_' || md5(random()::text)")
	execute(t, url, fmt.Sprintf(`create role %[1]s login password 'x';
		grant usage on schema fanfare to %[1]s;
		grant select, insert, update, delete on all tables in schema fanfare to %[1]s;
		grant execute on all functions in schema fanfare to %[1]s`, role))
	t.Cleanup(func() { execute(t, url, fmt.Sprintf("drop owned by %[1]s; drop role %[1]s", role)) })
	return withUser(t, url, role, "x"), role
}

// fullDatabase is a store that holds one connection, in its publish pool, and cannot open more.
type fullDatabase struct {
	*testStore
	adminURL, role string
	proxy          *pgtest.ProxyServer
}

func newFullDatabase(t *testing.T) *fullDatabase {
	url := newMigratedDatabase(t)
	roleURL, role := newServerRole(t, url)
	proxy := pgtest.Proxy(t, url)
	execute(t, url, "alter role "+role+" connection limit 1")
	return &fullDatabase{openStoreOn(t, Config{URL: proxy.URL(roleURL)}), url, role, proxy}
}

// occupy takes the only connection, and returns once another call is waiting for it.
func (db *fullDatabase) occupy(ctx context.Context, t *testing.T) (conn *pgxpool.Conn, waiter chan error) {
	conn, err := db.publishPool.acquire(t.Context())
	require.NoError(t, err)
	t.Cleanup(conn.Release)
	waiter = runConcurrently(1, func(int) error { return db.Notify(ctx, "c", "") })
	testenv.Eventually(t, "a refusal", db.publishPool.limited)
	return conn, waiter
}

func TestPool_SharesConnectionsWhenFull(t *testing.T) {
	t.Parallel()
	db := newFullDatabase(t)
	ctx, cancel := context.WithTimeout(t.Context(), testenv.Timeout)
	defer cancel()
	mustPublish(t, db.Store, publication("s", "0"))
	locker := pgtest.Dial(t, db.adminURL)
	lockStreams(t, locker, "locked")
	inLane := submit(ctx, db.Store, publication("locked", "x"))

	stream, revocations := publication("s", "").Stream, backlog.StreamName{Channel: backlog.RevocationChannel}
	group := backlog.GroupName{Channel: "c", Group: "g"}
	errorOf := func(_ any, err error) error { return err }
	calls := []func() error{
		func() error { return db.Ping(ctx) },
		func() error { return db.Notify(ctx, "c", "") },
		func() error { return db.janitor.sweep(ctx) },
		func() error { return publishBatch(ctx, db.Store, "x", "s", "t") },
		func() error { return errorOf(backlog.Publish(ctx, db, publication("s", "x"))) },
		func() error { return errorOf(db.Load(ctx, 0, []backlog.LoadRequest{{Stream: stream}})) },
		func() error { return errorOf(db.Load(ctx, 0, []backlog.LoadRequest{{Stream: revocations}})) },
		func() error { return errorOf(db.ReadPage(ctx, 0, backlog.PageRequest{Stream: revocations})) },
		func() error { return errorOf(db.OutboxStats(ctx)) },
		func() error { return errorOf(db.RetentionLag(ctx)) },
		func() error { return errorOf(db.AnnouncementKeys(ctx)) },
		func() error { return errorOf(db.Revoke(ctx, "alice")) },
		func() error { return errorOf(db.Enqueue(ctx, backlog.NewTask{Group: group})) },
	}
	results := runConcurrently(8*len(calls), func(i int) error { return calls[i%len(calls)]() })
	for range cap(results) {
		assert.NoError(t, <-results)
	}
	require.Positive(t, db.PoolStats()["page"].WaitTime)
	pgtest.Exec(t, locker, "rollback")
	inLane.requireSuccess(t)
}

func TestPool_ThrottlesAttemptsAndGrowsAgain(t *testing.T) {
	t.Parallel()
	db := newFullDatabase(t)
	start, accepted := time.Now(), db.proxy.Accepted()
	_, waiter := db.occupy(t.Context(), t)
	require.Equal(t, minLaneLockTimeout, db.committer.laneLockTimeout())
	ctx, cancel := context.WithTimeout(t.Context(), 2*growInterval)
	defer cancel()
	require.NoError(t, checkAllDeadlineExceeded(runConcurrently(100, func(int) error { return db.Notify(ctx, "c", "") })))
	// With sslmode=prefer, pgx dials twice for each attempt.
	require.LessOrEqual(t, db.proxy.Accepted()-accepted, 2*(1+int64(time.Since(start)/growInterval)))

	execute(t, db.adminURL, "alter role "+db.role+" connection limit -1")
	require.NoError(t, <-waiter)
	require.False(t, db.publishPool.limited())
}

func TestPool_OutageEndsWait(t *testing.T) {
	t.Parallel()
	db := newFullDatabase(t)
	_, waiter := db.occupy(t.Context(), t)
	db.proxy.Refuse()
	require.ErrorIs(t, <-waiter, backlog.ErrUnavailable)
}

func TestPool_FailsWithoutConnections(t *testing.T) {
	t.Parallel()
	db := newFullDatabase(t)
	execute(t, db.adminURL, "alter role "+db.role+" connection limit 0")
	db.resetPools("test", 0)
	_, err := db.OutboxStats(t.Context())
	require.ErrorIs(t, err, backlog.ErrUnavailable)
	requireCode(t, err, codeTooManyConnections)
}

func TestPool_CanceledQueryKeepsConnection(t *testing.T) {
	t.Parallel()
	db := openStore(t)
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	err := db.pagePool.use(ctx, func(ctx context.Context, _ *pgxpool.Conn) error {
		cancel()
		err := ctx.Err()
		<-ctx.Done() // a query that hangs is still canceled
		return err
	})
	require.NoError(t, err)
}

// slowSample makes an Estimate predict d.
func slowSample(d time.Duration) commitqueue.Sample {
	return commitqueue.Sample{Start: time.Now().Add(-d), Previous: d}
}

func TestPool_OverloadRefusesReadsWithNearDeadlines(t *testing.T) {
	t.Parallel()
	const query = 500 * time.Millisecond
	s := openStore(t)
	read := func() error {
		s.pagePool.reads.Record(slowSample(query))
		ctx, cancel := context.WithTimeout(t.Context(), readMargin*query)
		defer cancel()
		_, err := s.OutboxStats(ctx)
		return err
	}
	testenv.Eventually(t, "a read that does not wait to succeed", func() bool { return read() == nil })
	testenv.Eventually(t, "a read that waited to be refused", func() bool {
		for range s.pagePool.conns.Stat().MaxConns() {
			conn, err := s.pagePool.acquire(t.Context())
			require.NoError(t, err)
			time.AfterFunc(2*query, conn.Release)
		}
		return errors.Is(read(), errReadOverloaded)
	})
}

func TestPool_SlowConnectionIsNotOverload(t *testing.T) {
	t.Parallel()
	const query = 200 * time.Millisecond
	s := openStore(t)
	config, err := pgxpool.ParseConfig(s.url)
	require.NoError(t, err)
	// This hook runs within each Acquire, like the handshake and the ping that it stands for.
	config.PrepareConn = func(context.Context, *pgx.Conn) (bool, error) {
		time.Sleep(2 * query)
		return true, nil
	}
	p, err := newPool(t.Context(), config, nil, discardLogger)
	require.NoError(t, err)
	defer p.conns.Close()
	for _, connection := range []string{"new", "pinged"} {
		p.reads.Record(slowSample(query))
		ctx, cancel := context.WithTimeout(t.Context(), readMargin*query)
		err := s.read(ctx, p, 0, "read", "select", nil, func(pgx.Rows) (serverIdentity, error) { return serverIdentity{}, nil })
		cancel()
		require.NotErrorIs(t, err, errReadOverloaded, connection)
		p.lostAt.Store(new(time.Now().Add(time.Hour))) // forces a ping
	}
}

func TestReadPage_OverloadRefusesLongPagesWithNearDeadlines(t *testing.T) {
	t.Parallel()
	const query = 500 * time.Millisecond
	s := openStore(t)
	testenv.Eventually(t, "a read that waited for a slot to be refused", func() bool {
		s.pagePool.reads.Record(slowSample(query))
		for range cap(s.longPageSlots) {
			s.longPageSlots <- struct{}{}
			time.AfterFunc(2*query, func() { <-s.longPageSlots })
		}
		ctx, cancel := context.WithTimeout(t.Context(), readMargin*query)
		defer cancel()
		_, err := s.ReadPage(ctx, 0, backlog.PageRequest{Stream: publication("a", "").Stream, MaxFrames: 1000})
		return errors.Is(err, errReadOverloaded)
	})
	testenv.Eventually(t, "the refused read to free its slot", func() bool { return len(s.longPageSlots) == 0 })
}

func TestReadPage_LongPagesLeaveConnectionForShortOnes(t *testing.T) {
	t.Parallel()
	s := openStore(t)
	frame := publication("a", "1")
	mustPublish(t, s.Store, frame)
	read := func(frames int) error {
		ctx, cancel := context.WithTimeout(t.Context(), testenv.Timeout)
		defer cancel()
		_, err := s.ReadPage(ctx, 0, backlog.PageRequest{Stream: frame.Stream, MaxFrames: frames, MaxBytes: 100})
		return err
	}
	// Reads that begin while slow_disk has a row wait for the test's lock.
	disk := pgtest.Dial(t, s.url)
	pgtest.Exec(t, disk, `create table slow_disk as select pg_advisory_lock(1) is null as locked;
		alter function fanfare._current_origin rename to _real_origin;
		create function fanfare._current_origin() returns bigint language sql as $$
		  select pg_advisory_xact_lock_shared(1) from public.slow_disk; select fanfare._real_origin() $$`)
	longReads := runConcurrently(12, func(int) error { return read(backlog.MaxShortPageFrames + 1) })
	testenv.Eventually(t, "the long reads to block", func() bool {
		return s.cfg.PageConns == pgtest.Query[int](t, disk, `select count(*) from pg_locks
			where locktype = 'advisory' and not granted and database = (select oid from pg_database where datname = current_database())`)
	})
	pgtest.Exec(t, disk, "delete from slow_disk")
	require.NoError(t, read(backlog.MaxShortPageFrames))
	_, err := s.ReadPage(t.Context(), 0, backlog.PageRequest{Stream: frame.Stream, MaxFrames: 1000, MayEndEarly: true})
	require.NoError(t, err)
	require.Empty(t, longReads)
	pgtest.Exec(t, disk, "select pg_advisory_unlock(1)")
	for range cap(longReads) {
		require.NoError(t, <-longReads)
	}
}

func TestOperation_OverloadRefusesBatchesWithNearDeadlines(t *testing.T) {
	t.Parallel()
	s := openStore(t)
	c := s.committer
	ctx, cancel := context.WithTimeout(t.Context(), time.Hour)
	defer cancel()
	slowDown := func() {
		c.batchCommits.Record(slowSample(time.Hour))
	}
	slowDown()
	require.NoError(t, publishBatch(ctx, s.Store, "did not wait", "a"))
	testenv.Eventually(t, "a batch that waited for a slot to be refused", func() bool {
		slowDown()
		for range cap(c.operationSlots) {
			c.operationSlots <- struct{}{}
		}
		time.AfterFunc(50*time.Millisecond, func() {
			for range cap(c.operationSlots) {
				<-c.operationSlots
			}
		})
		return errors.Is(publishBatch(ctx, s.Store, "waited", "a"), backlog.ErrPublishQueueFull)
	})
}

func TestOperation_CanceledCallKeepsConnection(t *testing.T) {
	t.Parallel()
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	outcome, err := openStore(t).committer.attempt(ctx, 0, func(ctx context.Context, conn *pgxpool.Conn, _ lockTimeouts) error {
		cancel()
		return conn.Ping(ctx)
	})
	require.NoError(t, err)
	require.Equal(t, txCommitted, outcome)
}

func TestOpen_ReservedConnectionsHaveNoLifetime(t *testing.T) {
	t.Parallel()
	url := newMigratedDatabase(t)
	for parameter, want := range map[string]time.Duration{"": 0, "pool_max_conn_lifetime_jitter=1m": 0, "pool_max_conn_lifetime=2h": 2 * time.Hour} {
		s := openStoreOn(t, Config{URL: strings.TrimSuffix(url+"&"+parameter, "&")})
		for _, reserved := range []*pool{s.publishPool, s.loadPool, s.revocationPool} {
			assert.Equal(t, want, reserved.conns.Config().MaxConnLifetime, parameter)
		}
	}
}

func TestPing_MissingGrantResetsPoolsRarely(t *testing.T) {
	t.Parallel()
	fx := newTableCheckFixture(t)
	pgtest.Exec(t, fx.conn, "revoke usage on schema fanfare from server; revoke execute on function _current_origin from server")
	for elapsed, wantReset := range map[time.Duration]bool{2 * failoverResetInterval: false, deniedResetInterval: true} {
		last := time.Now().Add(-elapsed)
		fx.store.lastReset = last
		requireCode(t, fx.store.Ping(t.Context()), codeInsufficientPrivilege)
		require.Equal(t, wantReset, fx.store.lastReset.After(last), elapsed)
	}
}

// pgxpool does not check a connection that was in use during the last second.
func TestPool_ReadSurvivesStaleConnections(t *testing.T) {
	t.Parallel()
	url := newMigratedDatabase(t)
	proxy := pgtest.Proxy(t, url)
	s := openStoreOn(t, Config{URL: proxy.URL(url)})
	stream := publication("s", "").Stream
	for name, cut := range map[string]func(){"closed": proxy.Cut, "reset": proxy.Reset} {
		for _, pool := range []*pool{s.loadPool, s.pagePool} {
			var conns []*pgxpool.Conn
			for range pool.stat().MaxConns() {
				conn, err := pool.acquire(t.Context())
				require.NoError(t, err)
				conns = append(conns, conn)
			}
			for _, conn := range conns {
				conn.Release()
			}
		}
		cut()
		_, err := s.Load(t.Context(), 0, []backlog.LoadRequest{{Stream: stream}})
		require.NoError(t, err, name)
		_, err = s.ListGroups(t.Context(), "", backlog.GroupName{}, 1)
		require.NoError(t, err, name)
	}

	proxy.Refuse()
	proxy.Cut()
	_, err := s.Load(t.Context(), 0, []backlog.LoadRequest{{Stream: stream}})
	require.ErrorIs(t, err, backlog.ErrUnavailable)
}
