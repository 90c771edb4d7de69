package sqlitebacklog

import (
	"cmp"
	"context"
	"database/sql"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"strings"
	"sync/atomic"
	"time"

	"github.com/gofrs/flock"
	"golang.org/x/sync/errgroup"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/internal/holderexpiry"
	"github.com/fanfare-io/fanfare/backlog/internal/leaseexpiry"
)

// Store implements backlog.Store and backlog.TaskStore on SQLite. Create one with [Open].
type Store struct {
	loops  backlog.Loops
	cfg    Config
	logger *slog.Logger
	// path is the resolved database path. It is empty for an in-memory database.
	path string
	lock *flock.Flock // nil for an in-memory database
	// lockedFile is the descriptor locked by flockDatabase, or nil.
	lockedFile *os.File
	files      files
	// writer has a single connection, so writes are serialized by waiting for that
	// connection. For an in-memory database, reader is the same pool, because a second
	// connection would see a separate database.
	writer, reader *sql.DB
	// taskTxSlot lets one claim or other task transaction at a time wait for writer.
	// database/sql picks a random waiter, so many claims would otherwise starve the committer.
	taskTxSlot semaphore
	bus        *Bus
	// origin is a random number chosen by Open. It is mixed into the epoch (the first part
	// of a frame's position), so that new frames can be told from frames written before a
	// restart or restore.
	origin        uint64
	clock         clock
	maxFrameBytes int

	committer   *committer
	checkpoints checkpointSchedule
	space       spaceBudget
	reads       readState
	leaseExpiry leaseexpiry.Guard
	// keysAdded counts the idempotency keys inserted since the janitor (the background
	// cleanup) last deleted a batch of expired keys.
	keysAdded atomic.Int64
	// corruption is the first corruption error detected.
	corruption atomic.Pointer[error]
	// lockedExternally is true while another process's lock is blocking writes.
	lockedExternally atomic.Bool
	started          atomic.Bool
}

var _ backlog.Store = (*Store)(nil)

// Loops returns the tracker of the store's background loops.
func (s *Store) Loops() *backlog.Loops { return &s.loops }

// MaxFrameBytes returns the effective payload size limit in bytes.
func (s *Store) MaxFrameBytes() int { return s.maxFrameBytes }

// Bus returns the bus that announces this store's commits.
func (s *Store) Bus() *Bus { return s.bus }

// Path returns the absolute database path with symlinks resolved, or MemoryPath.
func (s *Store) Path() string {
	if s.cfg.inMemory() {
		return MemoryPath
	}
	return s.path
}

// Run implements backlog.Store. It returns nil after ctx has ended.
func (s *Store) Run(ctx context.Context) error {
	if s.started.Swap(true) {
		return errors.New("the store's Run was called twice")
	}
	g, ctx := errgroup.WithContext(ctx)
	g.Go(func() error { return s.runCommitter(ctx) })
	g.Go(func() error {
		s.leaseExpiry.Run(ctx, s.probeTasks, s.logger, &s.loops)
		return nil
	})
	g.Go(func() error {
		holderexpiry.Run(ctx, holderexpiry.Config{Lease: s.cfg.PresenceLease, Probe: s.probePresence, Expire: s.expireHolder, Logger: s.logger, Loops: &s.loops})
		return nil
	})
	for _, step := range sweepSteps {
		g.Go(func() error { return s.runJanitor(ctx, step) })
	}
	return g.Wait()
}

// Close implements backlog.Store. It checkpoints the WAL and then deletes the WAL file. If
// one of the store's files was replaced on disk while the store was open, Close keeps the
// WAL file, which may now belong to another database.
func (s *Store) Close() {
	// Errors are ignored: acknowledged data is already on disk, and the next Open
	// recovers from an unclean close.
	fileReplaced := s.checkFiles() != nil
	if s.reader != nil && s.reader != s.writer {
		_ = s.reader.Close()
	}
	if s.writer != nil {
		if fileReplaced {
			// Conn can fail if it must open a new connection. In that case there is no
			// connection that could delete the WAL.
			if conn, err := s.writer.Conn(context.Background()); err == nil {
				_ = conn.Raw(keepWAL)
				_ = conn.Close()
			}
		}
		_ = s.writer.Close()
	}
	if s.lock != nil {
		s.unlockDatabaseFile()
		releaseLockFile(s.lock)
	}
}

// MemoryPath selects an in-memory database, which is lost when the store is closed.
const MemoryPath = ":memory:"

// Config configures a Store. Path is required; other fields default when zero.
type Config struct {
	// Path is the database file, or MemoryPath. A missing file is created with mode
	// 0600; its directory must exist.
	Path string
	// Backlog, if not nil, is the number of frames that each stream keeps for replay. It is
	// saved in the default retention policy.
	Backlog *int64
	// MaxFrameBytes limits the payload size, and must be between 4 KiB and 4 MiB. It is saved in
	// the settings table. Zero keeps the saved value, initially 1 MiB.
	MaxFrameBytes int
	// MaxBatchFrames and MaxBatchBytes limit the size of a transaction. A transaction
	// always includes at least one request. Defaults: 512 frames, 1 MiB.
	MaxBatchFrames int
	MaxBatchBytes  int64
	// MaxQueuedFrames and MaxQueuedBytes limit the total size of unfinished requests.
	// Requests over the limit fail with backlog.ErrPublishQueueFull. An empty queue accepts
	// a request of any size. Defaults: 10,000 frames, 64 MiB.
	MaxQueuedFrames int
	MaxQueuedBytes  int64
	// MaxBusQueueBytes limits the total size of committed frames that the Bus has yet to
	// deliver. Commits block at the limit. Default 16 MiB.
	MaxBusQueueBytes int64
	// ReadConns limits concurrent ReadPage calls. Other reads use separate connections.
	// It is ignored for an in-memory database, which has one connection. Default 4.
	ReadConns int
	// JanitorInterval is the delay between retention sweeps. Default 10 s.
	JanitorInterval time.Duration
	// PresenceLease is how long a holder's members stay after its last batch; default
	// backlog.DefaultPresenceLease. Holders assume the default, so change it only in tests.
	PresenceLease time.Duration
	// TaskRetention is how long completed and canceled tasks are kept, and
	// DeadTaskRetention is how long dead tasks are kept. They are saved in the settings table.
	// Zero keeps the saved value, initially 24 hours and 14 days.
	TaskRetention     time.Duration
	DeadTaskRetention time.Duration
	// Logger receives operational events. Nil disables logging.
	Logger *slog.Logger
	// OnGroupCommit, if not nil, receives the number of frames in each group commit. It
	// must not block.
	OnGroupCommit func(frames int)
}

func (c Config) withDefaults() Config {
	c.MaxBatchFrames = cmp.Or(c.MaxBatchFrames, 512)
	c.MaxBatchBytes = cmp.Or(c.MaxBatchBytes, 1<<20)
	c.MaxQueuedFrames = cmp.Or(c.MaxQueuedFrames, 10_000)
	c.MaxQueuedBytes = cmp.Or(c.MaxQueuedBytes, 64<<20)
	c.MaxBusQueueBytes = cmp.Or(c.MaxBusQueueBytes, 16<<20)
	c.ReadConns = cmp.Or(c.ReadConns, 4)
	c.JanitorInterval = cmp.Or(c.JanitorInterval, 10*time.Second)
	c.PresenceLease = cmp.Or(c.PresenceLease, backlog.DefaultPresenceLease)
	if c.Logger == nil {
		c.Logger = slog.New(slog.DiscardHandler)
	}
	return c
}

// validate must be called after withDefaults.
func (c Config) validate() error {
	switch {
	case c.Path == "":
		return errors.New("database path is required")
	case strings.IndexByte(c.Path, 0) >= 0:
		return fmt.Errorf("the path %q must not contain NUL", c.Path)
	}
	for _, f := range []struct {
		name  string
		value int64
	}{
		{"MaxFrameBytes", int64(c.MaxFrameBytes)}, {"MaxBatchFrames", int64(c.MaxBatchFrames)}, {"MaxBatchBytes", c.MaxBatchBytes},
		{"MaxQueuedFrames", int64(c.MaxQueuedFrames)}, {"MaxQueuedBytes", c.MaxQueuedBytes}, {"MaxBusQueueBytes", c.MaxBusQueueBytes},
		{"ReadConns", int64(c.ReadConns)}, {"JanitorInterval", int64(c.JanitorInterval)}, {"PresenceLease", int64(c.PresenceLease)},
		{"TaskRetention", int64(c.TaskRetention)}, {"DeadTaskRetention", int64(c.DeadTaskRetention)},
	} {
		if f.value < 0 {
			return fmt.Errorf("%s must not be negative", f.name)
		}
	}
	if c.Backlog != nil && *c.Backlog < 0 {
		return errors.New("the backlog must not be negative")
	}
	if c.MaxFrameBytes != 0 && (c.MaxFrameBytes < backlog.MinFrameLimit || c.MaxFrameBytes > backlog.MaxBatchBytes) {
		return fmt.Errorf("MaxFrameBytes is %d; it must be between %d and %d", c.MaxFrameBytes, backlog.MinFrameLimit, backlog.MaxBatchBytes)
	}
	return nil
}

func (c *Config) inMemory() bool { return c.Path == MemoryPath }
