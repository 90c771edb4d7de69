package sqlitebacklog

import (
	"context"
	"database/sql"
	"path/filepath"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
)

// startStore opens a store and runs it until the test ends.
func startStore(tb testing.TB, cfg Config) *Store {
	tb.Helper()
	s, err := Open(tb.Context(), cfg)
	require.NoError(tb, err)
	runStore(tb, s)
	return s
}

// runStore runs a store until the test ends or stop is called, then closes it.
func runStore(tb testing.TB, s *Store) (stop func()) {
	tb.Helper()
	ctx, cancel := context.WithCancel(context.Background())
	runErr := make(chan error, 1)
	go func() { runErr <- s.Run(ctx) }()
	stop = sync.OnceFunc(func() {
		cancel()
		assert.NoError(tb, <-runErr)
		s.Close()
	})
	tb.Cleanup(stop)
	return stop
}

// publish publishes a durable frame to the stream with the given channel and an empty
// scope.
func publish(tb testing.TB, s backlog.Store, channel, payload string) backlog.Position {
	tb.Helper()
	o, err := backlog.Publish(tb.Context(), s, frame(channel, payload))
	require.NoError(tb, err)
	return o.Position
}

func frame(channel, payload string) backlog.Publication {
	return backlog.Publication{Stream: backlog.StreamName{Channel: channel}, Payload: []byte(payload)}
}

// storedPayloads returns a stream's payloads, oldest first.
func storedPayloads(tb testing.TB, s backlog.Store, channel string) []string {
	tb.Helper()
	result, err := s.Load(tb.Context(), 0, []backlog.LoadRequest{{
		Stream: backlog.StreamName{Channel: channel}, MaxFrames: 1 << 20, MaxBytes: 1 << 30,
	}})
	require.NoError(tb, err)
	var list []string
	for _, f := range result.Streams[0].Frames {
		list = append(list, string(f.Payload))
	}
	return list
}

// runningStore is a started store. By default, its background cleanup (the janitor) has
// such a long interval that cleanup happens only when the test calls sweep.
type runningStore struct {
	*Store
	stop func() // stops and closes the store; idempotent
}

// openRunning opens a store and runs it until the test ends.
func openRunning(t *testing.T, cfg Config) *runningStore {
	t.Helper()
	return openRunningWithClock(t, cfg, time.Now)
}

// openRunningWithClock is openRunning with a custom clock.
func openRunningWithClock(t *testing.T, cfg Config, clock clock) *runningStore {
	t.Helper()
	if cfg.JanitorInterval == 0 {
		cfg.JanitorInterval = time.Hour
	}
	s, err := open(t.Context(), cfg, clock)
	require.NoError(t, err)
	return &runningStore{Store: s, stop: runStore(t, s)}
}

// fakeClock is a manually controlled clock.
type fakeClock struct {
	mu      sync.Mutex
	elapsed time.Duration
}

func (c *fakeClock) now() time.Time {
	c.mu.Lock()
	defer c.mu.Unlock()
	return time.Date(2030, 5, 6, 7, 8, 9, 0, time.UTC).Add(c.elapsed)
}

// advance moves the clock by d, which may be negative.
func (c *fakeClock) advance(d time.Duration) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.elapsed += d
}

// reopen restarts the store on the same data. An in-memory database is copied to the new
// store.
func (s *runningStore) reopen(t *testing.T) *runningStore {
	t.Helper()
	if !s.cfg.inMemory() {
		s.stop()
		return openRunningWithClock(t, s.cfg, s.clock)
	}
	type serializer interface {
		Serialize() ([]byte, error)
		Deserialize([]byte) error
	}
	var content []byte
	s.withDriverConn(t, func(conn any) (err error) {
		content, err = conn.(serializer).Serialize()
		return err
	})
	s.stop()
	store, err := open(t.Context(), s.cfg, s.clock)
	require.NoError(t, err)
	reopened := &runningStore{Store: store}
	reopened.withDriverConn(t, func(conn any) error { return conn.(serializer).Deserialize(content) })
	require.NoError(t, store.initReads(t.Context()))
	reopened.stop = runStore(t, store)
	return reopened
}

// withDriverConn calls fn with the driver's write connection.
func (s *runningStore) withDriverConn(t *testing.T, fn func(conn any) error) {
	t.Helper()
	conn, err := s.writer.Conn(t.Context())
	require.NoError(t, err)
	defer conn.Close()
	require.NoError(t, conn.Raw(func(c any) error { return fn(c.(*cachingConn).sqliteConn) }))
}

// execute runs statements in one write transaction.
func (s *runningStore) execute(t *testing.T, statements string, args ...any) {
	t.Helper()
	err := s.withWriteTx(t.Context(), func(ctx context.Context, conn *sql.Conn) error {
		_, err := conn.ExecContext(ctx, statements, args...)
		return err
	})
	require.NoError(t, err)
}

// query returns the only value of a query's only row.
func query[T any](t *testing.T, s *runningStore, statement string, args ...any) T {
	t.Helper()
	var v T
	require.NoError(t, s.reader.QueryRowContext(t.Context(), statement, args...).Scan(&v))
	return v
}

// sweep runs one janitor pass, without sleeping between batches.
func (s *runningStore) sweep(t *testing.T) {
	t.Helper()
	j := &janitor{store: s.Store, loop: new(backlog.Loop), sleep: func(ctx context.Context, _ time.Duration) bool { return ctx.Err() == nil }}
	for _, step := range sweepSteps {
		require.NoError(t, step.run(j, t.Context()), step.name)
	}
}

// sweepAfterGrace is like sweep, but also deletes the expired frames that are normally
// kept for a grace period so that subscriptions can finish reading them.
func (s *runningStore) sweepAfterGrace(t *testing.T) {
	t.Helper()
	grace := query[int64](t, s, "select grace from settings")
	s.execute(t, "update settings set grace = -1")
	s.sweep(t)
	s.execute(t, "update settings set grace = ?", grace)
}

// backdate makes a stream, its frames and its idempotency keys older by d.
func (s *runningStore) backdate(t *testing.T, stream backlog.StreamName, d time.Duration) {
	t.Helper()
	micros := d.Microseconds()
	s.execute(t, `update channel_frames set created = created - ? where stream_id = (select stream_id from streams where channel = ? and scope = ?)`,
		micros, stream.Channel, stream.Scope)
	s.execute(t, `update streams set created = created - ?1, updated = updated - ?1, closed_at = closed_at - ?1, cleanup_at = cleanup_at - ?1 where channel = ?2 and scope = ?3`,
		micros, stream.Channel, stream.Scope)
	hash := hashKey(stream, "")
	s.execute(t, `update idempotency_keys set expires = expires - ? where substr(key_hash, 1, 2) = ?`, micros, hash[:2])
}

// setHead deletes a stream's frames and sets its newest sequence number. It implements
// backlogtest.Hooks.SetHead.
func (s *runningStore) setHead(t *testing.T, stream backlog.StreamName, sequence uint64) {
	t.Helper()
	s.execute(t, `delete from channel_frames where stream_id = (select stream_id from streams where channel = ? and scope = ?)`,
		stream.Channel, stream.Scope)
	s.execute(t, `update streams set head = ?1, floor = ?1, floor_origin = head_origin, stored_bytes = 0 where channel = ?2 and scope = ?3`,
		int64(sequence), stream.Channel, stream.Scope)
}

var testStream = backlog.StreamName{Channel: "test"}

// publishPayloads publishes frames to testStream.
func (s *runningStore) publishPayloads(t *testing.T, payloads ...string) []backlog.Position {
	t.Helper()
	var positions []backlog.Position
	for _, p := range payloads {
		o, err := backlog.Publish(t.Context(), s, backlog.Publication{Stream: testStream, Payload: []byte(p)})
		require.NoError(t, err)
		positions = append(positions, o.Position)
	}
	return positions
}

func (s *runningStore) loadOne(t *testing.T, request backlog.LoadRequest) backlog.Loaded {
	t.Helper()
	result, err := s.Load(t.Context(), 0, []backlog.LoadRequest{request})
	require.NoError(t, err)
	return result.Streams[0]
}

func allFrames(stream backlog.StreamName) backlog.LoadRequest {
	return backlog.LoadRequest{Stream: stream, MaxFrames: 1 << 20, MaxBytes: 1 << 30}
}

func fileConfig(t *testing.T) Config {
	return Config{Path: tempPath(t)}
}

// realTempDir returns t.TempDir with symlinks resolved.
func realTempDir(t *testing.T) string {
	t.Helper()
	dir, err := filepath.EvalSymlinks(t.TempDir())
	require.NoError(t, err)
	return dir
}

func tempPath(t *testing.T) string { return filepath.Join(realTempDir(t), "fanfare.db") }

func requireContains(t *testing.T, message string, phrases ...string) {
	t.Helper()
	for _, phrase := range phrases {
		require.Contains(t, message, phrase)
	}
}
