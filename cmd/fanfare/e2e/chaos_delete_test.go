//go:build e2e

package e2e

import (
	"context"
	"fmt"
	"slices"

	"github.com/jackc/pgx/v5"

	"github.com/fanfare-io/fanfare/backlog"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/servicetest"
)

// losesRows reports whether deleteRows deletes rows of s.
func losesRows(s backlog.StreamName) bool { return s.Channel == "chat" || s.Channel == "bulk" }

// deleteRows deletes two runs of rows from each stream that losesRows selects: its newest rows,
// and some older ones. It keeps the first row of each epoch. Without any, positions of that epoch
// could not be verified, and would correctly cause a Gap and a replay.
func (c *chaosRun) deleteRows(f chaosFault) error {
	for _, s := range chaosStreams() {
		if !losesRows(s) {
			continue
		}
		err := c.db.Retry(c.ctx, "delete rows", func(ctx context.Context, conn *pgx.Conn) error {
			return pgx.BeginFunc(ctx, conn, func(tx pgx.Tx) error {
				rows, _ := tx.Query(ctx, `delete from fanfare.channel_frames f using fanfare.streams s
					 where s.channel = $1 and s.scope = $2 and f.stream_id = s.stream_id
					   and (f.sequence > s.head - $3 or f.sequence - 1 - $4 % greatest(s.head, 1) between 0 and $3)
					   and exists (select from fanfare.channel_frames e
					                where e.stream_id = f.stream_id and e.origin = f.origin and e.sequence < f.sequence)
					returning f.sequence`, s.Channel, s.Scope, int64(1+f.random%3), int64(f.random>>1))
				sequences, err := pgx.CollectRows(rows, pgx.RowTo[uint64])
				// Record the rows before the commit, whose outcome another fault may hide.
				c.mu.Lock()
				defer c.mu.Unlock()
				c.deleted[s] = append(c.deleted[s], sequences...)
				return err
			})
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// allowNeighboringEpochs lets a subscription that resumes from a deleted row continue with the
// epoch of the next frame; see backlog.Hole. The sequence must still match.
func (c *chaosRun) allowNeighboringEpochs(run servicetest.Run) {
	for _, s := range run.Subscribers {
		for i, e := range s.Events {
			if e.Kind == servicetest.EventSubscribed && e.Resumed && slices.Contains(c.deleted[s.Stream], e.Requested.Sequence) {
				s.Events[i].Requested.Epoch = e.Position.Epoch
			}
		}
	}
}

// gapsCoverOnlyDeletedRows replaces the Gapless guarantee for the streams that lose rows.
func (c *chaosRun) gapsCoverOnlyDeletedRows() servicetest.Guarantee {
	validate := func(run servicetest.Run) (violations []string) {
		for _, s := range run.Subscribers {
			var position uint64
			for _, e := range s.Events {
				if !losesRows(s.Stream) {
					break
				}
				isGap := e.Kind == servicetest.EventGap && e.Reason != fanfarev1.GapReason_GAP_REASON_EPHEMERAL_MAYBE_MISSED
				explained := e.Position.Sequence > position
				for sequence := position + 1; isGap && sequence <= e.Position.Sequence; sequence++ {
					explained = explained && slices.Contains(c.deleted[s.Stream], sequence)
				}
				if isGap && !explained {
					violations = append(violations, fmt.Sprintf("%s on %s received Gap %s from sequence %d to %s", s.Name, s.Stream, e.Reason, position, e.Position))
				}
				if isGap || e.Kind == servicetest.EventFrame || e.Kind == servicetest.EventSubscribed {
					position = e.Position.Sequence
				}
			}
		}
		return violations
	}
	return servicetest.Guarantee{Name: "Gaps match deletions", Definition: "A Gap moves forward, and skips only deleted rows.", Validate: validate}
}
