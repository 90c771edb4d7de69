package pgbacklog

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

func TestMain(m *testing.M) { os.Exit(run(m)) }

func run(m *testing.M) int {
	code := pgtest.Run(m)
	// pgx closes abandoned connections in the background. goleak.Find retries briefly,
	// which gives those goroutines time to exit.
	if err := goleak.Find(); err != nil && code == 0 {
		fmt.Fprintln(os.Stderr, err)
		return 1
	}
	return code
}

var migratedTemplate = newTemplate(DefaultSchema)

func newTemplate(schema string) *pgtest.Template {
	return &pgtest.Template{Prepare: func(url string) error { return Migrate(context.Background(), url, schema, discardLogger) }}
}

// newMigratedDatabase returns the URL of a new, migrated database.
func newMigratedDatabase(t testing.TB) string {
	t.Helper()
	return migratedTemplate.NewDatabase(t)
}

func migrateDefaultSchema(t testing.TB, url string) string {
	t.Helper()
	require.NoError(t, Migrate(context.Background(), url, DefaultSchema, discardLogger))
	return url
}

// startStore runs a store until the test ends. The tune functions can adjust the limits
// of the committer, which batches publishes into transactions.
func startStore(t testing.TB, url string, tune ...func(*committerConfig)) *Store {
	t.Helper()
	return openStoreOn(t, Config{URL: url}, tune...).Store
}

// checkAllDeadlineExceeded collects the results of runConcurrently and returns an error
// unless all are context.DeadlineExceeded.
func checkAllDeadlineExceeded(results chan error) error {
	var errs []error
	for range cap(results) {
		if err := <-results; !errors.Is(err, context.DeadlineExceeded) {
			errs = append(errs, fmt.Errorf("got %w, want DeadlineExceeded", err))
		}
	}
	return errors.Join(errs...)
}

func requireErrorIsOneOf(t *testing.T, err error, targets ...error) {
	t.Helper()
	matches := func(target error) bool { return errors.Is(err, target) }
	require.True(t, slices.ContainsFunc(targets, matches), "got %v, want one of %v", err, targets)
}

// requireCode checks that err has the given SQLSTATE.
func requireCode(t *testing.T, err error, code string) {
	t.Helper()
	require.True(t, hasCode(err, code), "got %v, want SQLSTATE %s", err, code)
}

// retryIfOutcomeUnknown repeats fn while it returns ErrOutcomeUnknown. The store tells
// PostgreSQL to time out slightly before the caller's deadline, so the caller normally
// learns that nothing was stored. On a busy machine PostgreSQL's response can still miss
// the deadline, and ErrOutcomeUnknown is then correct.
func retryIfOutcomeUnknown(timeout time.Duration, fn func(timeout time.Duration) error) error {
	start := time.Now()
	for {
		err := fn(timeout)
		if !errors.Is(err, backlog.ErrOutcomeUnknown) || time.Since(start) > 2*testenv.Timeout {
			return err
		}
		// A longer timeout leaves more time between PostgreSQL's timeout and the deadline.
		timeout = max(timeout, time.Second)
	}
}

func publication(scope, payload string) backlog.Publication {
	return backlog.Publication{Stream: backlog.StreamName{Channel: "c", Scope: scope}, Payload: []byte(payload)}
}

func withIdempotencyKey(p backlog.Publication, key string) backlog.Publication {
	p.IdempotencyKey = key
	return p
}

func mustPublish(t testing.TB, s *Store, p backlog.Publication) backlog.Outcome {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), testenv.Timeout)
	defer cancel()
	o, err := backlog.Publish(ctx, s, p)
	require.NoError(t, err)
	return o
}

// pendingPublish holds the result of an asynchronous publish.
type pendingPublish struct {
	done    chan struct{}
	outcome backlog.Outcome
	err     error
}

func submit(ctx context.Context, s *Store, p backlog.Publication) *pendingPublish {
	r := &pendingPublish{done: make(chan struct{})}
	s.Submit(ctx, p, func(o backlog.Outcome, err error) {
		r.outcome, r.err = o, err
		close(r.done)
	})
	return r
}

func (r *pendingPublish) wait(t testing.TB) (backlog.Outcome, error) {
	t.Helper()
	select {
	case <-r.done:
		return r.outcome, r.err
	case <-time.After(testenv.Timeout):
		t.Fatal("timed out waiting for a publish result")
		return backlog.Outcome{}, nil
	}
}

func (r *pendingPublish) requireSuccess(t testing.TB) backlog.Outcome {
	t.Helper()
	o, err := r.wait(t)
	require.NoError(t, err)
	return o
}

func (r *pendingPublish) isPending() bool {
	select {
	case <-r.done:
		return false
	default:
		return true
	}
}

// storedPayloads returns the payloads of a stream's current epoch, in order, and checks
// that their sequence numbers are contiguous.
func storedPayloads(t testing.TB, conn *pgx.Conn, scope string) []string {
	t.Helper()
	rows, err := conn.Query(t.Context(), `select f.sequence, convert_from(f.payload, 'UTF8')
		from fanfare.streams s join fanfare.channel_frames f using (stream_id)
		where s.channel = 'c' and s.scope = $1 order by f.sequence`, scope)
	require.NoError(t, err)
	var payloads []string
	var sequence int64
	var payload string
	_, err = pgx.ForEachRow(rows, []any{&sequence, &payload}, func() error {
		payloads = append(payloads, payload)
		if int(sequence) != len(payloads) {
			return fmt.Errorf("sequence %d of %s follows %d", sequence, scope, len(payloads)-1)
		}
		return nil
	})
	require.NoError(t, err)
	return payloads
}

// publishConcurrently starts one goroutine per caller, each of which calls publish n times.
// It returns their joined errors.
func publishConcurrently(ctx context.Context, callers, n int, publish func(ctx context.Context, caller, i int) error) error {
	var wg sync.WaitGroup
	errs := make([]error, callers)
	for caller := range callers {
		wg.Go(func() {
			for i := range n {
				if err := publish(ctx, caller, i); err != nil {
					errs[caller] = fmt.Errorf("caller %d, frame %d: %w", caller, i, err)
					return
				}
			}
		})
	}
	wg.Wait()
	return errors.Join(errs...)
}

// testStore is a running Store with access to its database.
type testStore struct {
	*Store
	url  string
	stop func() // stops Run and closes the store; safe to call twice
}

// openStore opens a running store on a new database.
func openStore(t *testing.T) *testStore {
	t.Helper()
	return openStoreOn(t, Config{URL: newMigratedDatabase(t)})
}

// openStoreOn runs a store on a migrated schema. The janitor's interval is set so high that
// background cleanup does not run during a test.
func openStoreOn(t testing.TB, cfg Config, tune ...func(*committerConfig)) *testStore {
	t.Helper()
	cfg.Logger = cmp.Or(cfg.Logger, discardLogger)
	cfg.JanitorInterval = 1000 * time.Hour
	cfg.PresenceLease = cmp.Or(cfg.PresenceLease, 1000*time.Hour)
	cfg.ConnectTimeout = cmp.Or(cfg.ConnectTimeout, testenv.Timeout)
	store, err := Open(t.Context(), cfg)
	require.NoError(t, err)
	for _, f := range tune {
		f(&store.committer.cfg)
		store.committer = newCommitter(store.publishPool, store.committer.cfg, store.logger)
	}
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan error, 1)
	go func() { done <- store.Run(ctx) }()
	stop := sync.OnceFunc(func() {
		cancel()
		select {
		case err := <-done:
			assert.NoError(t, err)
		case <-time.After(testenv.Timeout):
			t.Error("Run did not return")
		}
		store.Close()
	})
	t.Cleanup(stop)
	return &testStore{Store: store, url: cfg.URL, stop: stop}
}

var discardLogger = slog.New(slog.DiscardHandler)

func migrate(t *testing.T, url, schema string) {
	t.Helper()
	require.NoError(t, Migrate(t.Context(), url, schema, discardLogger))
}

// execute runs SQL on a new connection.
func execute(t *testing.T, url string, sql string, args ...any) {
	t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), testenv.Timeout)
	defer cancel()
	conn, err := pgx.Connect(ctx, url)
	require.NoError(t, err)
	defer conn.Close(ctx)
	_, err = conn.Exec(ctx, sql, args...)
	require.NoError(t, err)
}

// query returns a single value, using a new connection.
func query[T any](t *testing.T, url string, sql string, args ...any) T {
	t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), testenv.Timeout)
	defer cancel()
	conn, err := pgx.Connect(ctx, url)
	require.NoError(t, err)
	defer conn.Close(ctx)
	var v T
	require.NoError(t, conn.QueryRow(ctx, sql, args...).Scan(&v))
	return v
}

// execute runs SQL in which "fanfare." stands for the store's schema.
func (s *testStore) execute(t *testing.T, sql string, args ...any) {
	t.Helper()
	execute(t, strings.TrimSuffix(s.url, "&search_path="+pgtest.TrapPath), qualify(s.cfg.Schema, sql), args...)
}

// sweepWithoutGrace runs the janitor's cleanup once, without the grace period that normally
// delays deletions.
func (s *testStore) sweepWithoutGrace(t *testing.T) {
	t.Helper()
	s.execute(t, `update fanfare.settings set grace = '0'`)
	require.NoError(t, s.janitor.sweep(t.Context()))
	s.execute(t, `update fanfare.settings set grace = default`)
}

// loopError returns the last error of a background loop.
func (s *testStore) loopError(name string) error {
	for _, loop := range s.Loops().Status() {
		if loop.Name == name {
			return loop.Err
		}
	}
	return nil
}

// backdate makes a stream, its frames and its idempotency keys older by d.
func (s *testStore) backdate(t *testing.T, stream backlog.StreamName, d time.Duration) {
	t.Helper()
	s.execute(t, `
		with s as (update fanfare.streams set created = created - $3::interval, updated = updated - $3, closed_at = closed_at - $3, cleanup_at = cleanup_at - $3
		            where channel = $1 and scope = $2 returning stream_id),
		l as (update fanfare.late_commits set started = started - $3, committed = committed - $3 where channel = $1 and scope = $2),
		k as (update fanfare.idempotency_keys set expires = expires - $3
		       where left(key_hash::text, 4) = left(fanfare._key_hash($1, $2, '')::text, 4))
		update fanfare.channel_frames f set created = f.created - $3 from s where f.stream_id = s.stream_id`,
		stream.Channel, stream.Scope, d)
}

// lockStreams locks streams by publishing to them in a transaction that it leaves open.
func lockStreams(t testing.TB, conn *pgx.Conn, scopes ...string) {
	t.Helper()
	pgtest.Exec(t, conn, "begin")
	for _, scope := range scopes {
		pgtest.Exec(t, conn, `select fanfare.publish('c', $1, 'external')`, scope)
	}
}

func closeStream(ctx context.Context, s *Store, scope string) error {
	_, err := s.CloseStream(ctx, publication(scope, "").Stream, nil)
	return err
}

func publishBatch(ctx context.Context, s *Store, payload string, scopes ...string) error {
	var batch []backlog.Publication
	for _, scope := range scopes {
		batch = append(batch, publication(scope, payload))
	}
	_, err := s.PublishBatch(ctx, batch)
	return err
}

// runConcurrently runs call on n goroutines and returns a channel of their results.
func runConcurrently(n int, call func(i int) error) (done chan error) {
	done = make(chan error, n)
	for i := range n {
		go func() { done <- call(i) }()
	}
	return done
}

// createCaseInsensitiveCollation creates a nondeterministic collation, which requires ICU.
// conda-forge builds PostgreSQL 15 and 16 without ICU, so t is skipped there. On later versions,
// a missing ICU fails t.
func createCaseInsensitiveCollation(t *testing.T, conn *pgx.Conn, name string) {
	t.Helper()
	_, err := conn.Exec(t.Context(), "create collation "+name+" (provider = icu, locale = 'und-u-ks-level2', deterministic = false)")
	const featureNotSupported = "0A000"
	if hasCode(err, featureNotSupported) && pgtest.Query[bool](t, conn, "select current_setting('server_version_num')::int < 170000") {
		t.Skip("this PostgreSQL was built without ICU, so it has no nondeterministic collations")
	}
	require.NoError(t, err)
}

// startWithLazyWALWriter starts a server on which a crash loses the latest asynchronous writes.
// Run startWALPageSQL before those writes, because PostgreSQL writes a full WAL page early.
func startWithLazyWALWriter(t *testing.T) *pgtest.Server {
	t.Helper()
	return pgtest.Start(t, "wal_writer_delay=10s", "bgwriter_delay=10s", "autovacuum=off")
}

const startWALPageSQL = "select pg_switch_wal(); checkpoint"
