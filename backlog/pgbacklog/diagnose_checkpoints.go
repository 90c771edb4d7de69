package pgbacklog

import (
	"context"
	"errors"
	"fmt"
	"math"
	"time"

	"github.com/jackc/pgx/v5/pgconn"
)

// walUsage describes the WAL written since the last completed checkpoint began, and the settings
// that schedule checkpoints.
type walUsage struct {
	writtenMB float64
	elapsed   time.Duration // at least a second, the resolution of a checkpoint's time

	maxSizeMB        float64
	completionTarget float64
	timeout          time.Duration
}

// walUsageSQL reads a walUsage. The counters in pg_stat_bgwriter and pg_stat_checkpointer cannot
// replace it: they count manual checkpoints and backups together with forced checkpoints, and
// do not show whether those happened today or a month ago.
const walUsageSQL = `
select (pg_current_wal_lsn() - redo_lsn)::float8 / 2^20, greatest(now() - checkpoint_time, '1 s'),
       pg_size_bytes(current_setting('max_wal_size')) / 2^20,
       current_setting('checkpoint_completion_target')::float8, current_setting('checkpoint_timeout')::interval
  from pg_control_checkpoint()`

func (d *diagnosis) checkCheckpoints(ctx context.Context) (Finding, error) {
	var u walUsage
	err := d.pool.QueryRow(ctx, walUsageSQL).Scan(&u.writtenMB, &u.elapsed, &u.maxSizeMB, &u.completionTarget, &u.timeout)
	if _, fromServer := errors.AsType[*pgconn.PgError](err); fromServer {
		// A managed service may revoke or disable these functions, which replicas do not need.
		return skippedFinding(fmt.Sprintf("the WAL rate is unavailable: %v", err)), nil
	}
	if err != nil {
		return Finding{}, err
	}
	return u.finding(), nil
}

// finding warns if, at the measured rate, WAL triggers a checkpoint before the timeout does.
func (u walUsage) finding() Finding {
	f := newFinding("%.0f MB of WAL in the %s since the last completed checkpoint began; max_wal_size is %.0f MB",
		u.writtenMB, u.elapsed.Round(time.Second), u.maxSizeMB)
	// PostgreSQL leaves room for the WAL that is written while a checkpoint runs. See
	// CalculateCheckpointSegments in its xlog.c.
	triggerMB := u.maxSizeMB / (1 + u.completionTarget)
	// Do not extrapolate from a short burst. A checkpoint is spread over most of its cycle, so
	// a sustained load has passed this mark by the time a forced checkpoint completes.
	if u.writtenMB < triggerMB/2 {
		return f
	}
	interval := time.Duration(float64(u.elapsed) * triggerMB / u.writtenMB)
	if interval >= u.timeout {
		return f
	}
	const headroom = 1.25
	neededGB := math.Ceil(headroom * u.maxSizeMB / 1024 * u.timeout.Seconds() / interval.Seconds())
	f.Evidence += fmt.Sprintf("; this rate forces a checkpoint every %s, although checkpoint_timeout is %s", interval.Round(time.Second), u.timeout)
	return f.warn(fmt.Sprintf("frequent checkpoints slow down publishes; more WAL needs disk space and lengthens crash recovery, "+
		"but if this load is typical, ask the database administrator to raise max_wal_size to %.0fGB", neededGB))
}
