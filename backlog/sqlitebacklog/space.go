package sqlitebacklog

import (
	"cmp"
	"context"
	"database/sql"
	"fmt"
	"time"

	"github.com/fanfare-io/fanfare/backlog"
)

// Deleting rows writes to the WAL, and the WAL can be reused only after a checkpoint, which may
// have to extend the database. A store that filled its volume could do neither, and would never
// recover. While space is short, the store therefore:
//
//   - refuses new data that would use the reserve (spaceBudget.admit),
//   - lets task and presence updates use only a share of the reserve (limitGrowth),
//   - extends the database before each commit, so that checkpoints need no space (allocateGrowth),
//   - and keeps the WAL small (truncateWAL).
const (
	// The reserve is 1/reserveDivisor of the space that the store can use, up to maxReserveBytes.
	reserveDivisor  = 5
	maxReserveBytes = 64 << 20
	// The shares of the reserve that updates may use. Operators cancel tasks to free space, so cancels
	// must work when workers cannot. A cancel enlarges its row, so they too need a limit.
	updateShare, cancelShare = 0.5, 0.75
	// Space is short if less than ampleBytes might be free after a checkpoint.
	ampleBytes = 4 * maxReserveBytes
	// rowOverheadBytes estimates the fixed columns and index entries of a frame, task or stream.
	rowOverheadBytes = 256
)

var errReserveReached = fmt.Errorf("%w: the remaining space is reserved for cleanup; free some space, lower the backlog or close a stream", backlog.ErrDiskFull)

// diskUsage holds sizes in bytes.
type diskUsage struct {
	available     int64 // on the volume
	file, walFile int64
	database      int64 // the size of the file after a checkpoint
	freePages     int64 // the part of database that can be reused
}

// headroom returns the space for the WAL and for further growth of the database.
func (u diskUsage) headroom() int64 { return u.available + u.walFile + u.file - u.database }

func (u diskUsage) reserve() int64 {
	return min((u.database+u.headroom())/reserveDivisor, maxReserveBytes)
}

// admissible returns how much new data one transaction may add. The data needs space in the WAL,
// and again in the database unless free pages can hold it. A quarter of the reserve is left for
// other writes even if a reader keeps the WAL from being truncated.
func (u diskUsage) admissible() int64 {
	unused := u.headroom() - u.walFile - u.reserve()/4
	return min(u.headroom()+u.freePages-u.reserve(), unused, (unused+u.freePages)/2)
}

// spaceBudget limits the current write transaction. The zero value sets no limit. Only the
// goroutine that holds the write connection may access it.
type spaceBudget struct {
	short    bool
	usage    diskUsage // before the transaction
	admitted int64     // bytes of new data
	refused  bool
}

// admit accounts for a new row with the given bytes of content, or returns errReserveReached.
func (b *spaceBudget) admit(bytes int) error {
	total := b.admitted + int64(bytes) + rowOverheadBytes
	if b.short && total > b.usage.admissible() {
		b.refused = true
		return errReserveReached
	}
	b.admitted = total
	return nil
}

// prepareSpace sets the budget of the next transaction. It first truncates a WAL that takes more
// than a quarter of the headroom, which a crash or a failed transaction can also leave behind.
func (s *Store) prepareSpace(ctx context.Context, conn *sql.Conn) (err error) {
	s.space, err = s.measureSpace(ctx, conn)
	if u := s.space.usage; err == nil && u.walFile > u.headroom()/4 {
		s.truncateWAL(ctx, conn)
		s.space, err = s.measureSpace(ctx, conn)
	}
	return err
}

// measureSpace returns the zero budget if free space is ample or unknown.
func (s *Store) measureSpace(ctx context.Context, conn *sql.Conn) (_ spaceBudget, err error) {
	if s.cfg.inMemory() {
		return spaceBudget{}, nil
	}
	available, known := availableBytes(s.path)
	u := diskUsage{available: available, walFile: fileSize(s.path + walSuffix)}
	if !known || u.available-u.walFile >= ampleBytes {
		return spaceBudget{}, nil
	}
	u.file = fileSize(s.path)
	u.database, u.freePages, err = databaseSize(ctx, conn)
	return spaceBudget{short: true, usage: u}, err
}

// databaseSize returns sizes in bytes, including the changes of conn's open transaction.
func databaseSize(ctx context.Context, conn *sql.Conn) (total, free int64, err error) {
	var pageBytes int64
	err = cmp.Or(
		conn.QueryRowContext(ctx, "pragma page_size").Scan(&pageBytes),
		conn.QueryRowContext(ctx, "pragma page_count").Scan(&total),
		conn.QueryRowContext(ctx, "pragma freelist_count").Scan(&free))
	return total * pageBytes, free * pageBytes, err
}

// growth returns the bytes by which the open transaction extends the database, or 0 unless space
// is short.
func (s *Store) growth(ctx context.Context, conn *sql.Conn) (int64, error) {
	if !s.space.short {
		return 0, nil
	}
	total, _, err := databaseSize(ctx, conn)
	return total - s.space.usage.database, err
}

// limitGrowth fails if the open transaction extends the database beyond a share of the reserve.
// Task errors and presence members could otherwise use all of it.
func (s *Store) limitGrowth(ctx context.Context, conn *sql.Conn, share float64) error {
	growth, err := s.growth(ctx, conn)
	if u := s.space.usage; err == nil && growth > 0 && float64(u.headroom()-growth) < (1-share)*float64(u.reserve()) {
		return errReserveReached
	}
	return err
}

// allocateGrowth allocates the disk space that a checkpoint of the open transaction will need.
// SQLite takes the database's size from its header and the WAL, so it ignores the longer file
// (https://sqlite.org/fileformat.html#in_header_database_size).
func (s *Store) allocateGrowth(ctx context.Context, conn *sql.Conn) error {
	growth, err := s.growth(ctx, conn)
	u := s.space.usage
	missing := u.database + growth - u.file
	if err != nil || growth <= 0 || missing <= 0 || s.lockedFile == nil {
		return err
	}
	if err := allocate(s.lockedFile, u.file, missing); err != nil {
		return fmt.Errorf("%w: extend the database: %w", backlog.ErrDiskFull, err)
	}
	return nil
}

// truncateWAL tries to checkpoint the WAL and return its space to the volume. After a failure it
// stops waiting for readers for a while, so that a long read does not delay every transaction.
func (s *Store) truncateWAL(ctx context.Context, conn *sql.Conn) {
	wait := readerWaitTimeout
	if time.Since(s.checkpoints.truncateFailed) < 10*readerWaitTimeout {
		wait = 0
	}
	s.setBusyTimeout(ctx, conn, wait)
	defer s.setBusyTimeout(ctx, conn, busyTimeout)
	switch pages, _, err := s.runCheckpoint(ctx, conn, "truncate"); {
	case err == nil && pages == 0:
		s.checkpoints = checkpointSchedule{threshold: s.checkpoints.threshold}
	case wait > 0:
		if s.checkpoints.truncateFailed.IsZero() {
			s.logger.Warn("cannot truncate the WAL while disk space is short; check for a long-running external reader, or free some space",
				"file", s.path+walSuffix, "error", err)
		}
		s.checkpoints.truncateFailed = time.Now()
	}
}
