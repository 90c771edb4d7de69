package sqlitebacklog

import (
	"context"
	"database/sql"
	"fmt"
	"time"
)

// Commits append pages to the write-ahead log (WAL). A checkpoint copies those pages into
// the database so that the WAL can be reused from its start.
const (
	// checkpointPages is the WAL length that triggers a checkpoint. A larger value lowers
	// the total cost, because a page that changes many times between checkpoints is copied
	// only once. However, each checkpoint then stalls publishers for longer.
	// BenchmarkCheckpoints measured stalls of 8 ms (10% of total time) at 1,000 pages,
	// 11 ms (4%) at 4,000 and 24 ms (3%) at 16,000.
	checkpointPages = 4000
	// Readers of old snapshots prevent a checkpoint from completing. Once the WAL
	// reaches restartFactor times checkpointPages, checkpoints use SQLite's RESTART mode,
	// which waits for those readers.
	restartFactor = 4
	// maxWALBytes is the size to which the WAL file is truncated when it is reused.
	maxWALBytes = restartFactor * checkpointPages * 4096
	// readerWaitTimeout limits the wait for readers, since another process may read for
	// hours.
	readerWaitTimeout = 500 * time.Millisecond
)

// checkpointSchedule tracks when a checkpoint is due. Only the goroutine that holds the
// write connection may access it.
type checkpointSchedule struct {
	// threshold is the WAL length in pages that triggers a checkpoint. Tests lower it.
	threshold int64
	// retryAtPages is the WAL length in pages at which to retry an incomplete checkpoint, or 0.
	retryAtPages int64
	// restartAtPages is the WAL length in pages at which to try RESTART mode again, or 0. When
	// a RESTART checkpoint does not complete, it is set to twice the WAL's length.
	restartAtPages int64
	// truncateFailed is when truncateWAL last waited and failed, or zero if it has succeeded since.
	truncateFailed time.Time
}

// checkpoint runs a WAL checkpoint if one is due. It is called after a transaction has
// been acknowledged, so it delays only later publishes.
func (s *Store) checkpoint(ctx context.Context, conn *sql.Conn) {
	if s.cfg.inMemory() || s.files.replacedErr.Load() != nil {
		return
	}
	c := &s.checkpoints
	pages, copiedPages, err := s.runCheckpoint(ctx, conn, "noop") // only reads the page counts
	if err != nil || pages < max(c.threshold, c.retryAtPages) || copiedPages == pages {
		return
	}
	mode := "passive"
	if pages >= max(restartFactor*c.threshold, c.restartAtPages) {
		mode = "restart"
		s.setBusyTimeout(ctx, conn, readerWaitTimeout)
		defer s.setBusyTimeout(ctx, conn, busyTimeout)
	}
	start := time.Now()
	pages, copiedPages, err = s.runCheckpoint(ctx, conn, mode)
	finished := err == nil && copiedPages == pages
	s.logger.Debug("checkpoint", "mode", mode, "pages", pages, "copied", copiedPages, "duration", time.Since(start), "error", err)
	switch {
	case finished:
		c.retryAtPages, c.restartAtPages = 0, 0
	case mode == "restart":
		s.logger.Warn("WAL checkpoint incomplete, so the WAL keeps growing; check for a long-running external reader or a full disk",
			"file", s.path+"-wal", "pages", pages, "error", err)
		c.retryAtPages, c.restartAtPages = pages+c.threshold/4, 2*pages
	default:
		c.retryAtPages = pages + c.threshold/4
	}
}

// runCheckpoint runs a checkpoint in the given mode. It returns the WAL's length in pages
// and how many of those pages have been copied to the database.
func (s *Store) runCheckpoint(ctx context.Context, conn *sql.Conn, mode string) (pages, copiedPages int64, err error) {
	var busy int64
	err = conn.QueryRowContext(ctx, "pragma wal_checkpoint("+mode+")").Scan(&busy, &pages, &copiedPages)
	s.recordCorruption(err)
	return pages, copiedPages, err
}

func (s *Store) setBusyTimeout(ctx context.Context, conn *sql.Conn, d time.Duration) {
	// This pragma does no I/O and cannot fail.
	_, _ = conn.ExecContext(ctx, fmt.Sprintf("pragma busy_timeout = %d", d.Milliseconds()))
}
