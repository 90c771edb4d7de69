package sqlitebacklog

import (
	"context"
	"database/sql"
	"time"

	"github.com/fanfare-io/fanfare/backlog"
)

const (
	revocationsSQL = `select sequence, origin, created, content_type, event_type, headers, payload from channel_frames
		where stream_id = ?1 and sequence > ?2 and sequence <= ?3 order by sequence limit ?4`
	newestOldRevocationSQL = `select max(created) from old_revocations`
	oldRevocationsSQL      = `select created from old_revocations where subject = ?1`
	// keepOldRevocationsSQL takes the parameters of deleteFramesSQL.
	keepOldRevocationsSQL = `insert into old_revocations (subject, created)
		select payload, created from channel_frames where stream_id = ?1 and sequence > ?2 and sequence <= ?3
		on conflict (subject) do update set created = max(created, excluded.created)`
)

// Revoke implements backlog.RevocationStore. It waits for the commit even if ctx ends, because reads
// must wait for the follower until it has the revocation.
func (s *Store) Revoke(ctx context.Context, subject string) (time.Time, error) {
	p, until, err := backlog.NewRevocation(ctx, s, subject)
	if err != nil {
		return until, err
	}
	it := &item{publications: []publication{newPublication(p)}}
	it.Bytes = int64(p.Size())
	s.reads.revoking.Add(1)
	defer s.reads.revoking.Add(-1)
	defer s.awaitFollower()
	return until, s.submitAndWait(context.WithoutCancel(ctx), it)
}

// SetFollower implements backlog.RevocationStore. The follower must afterwards read the revocations
// that have already committed.
func (s *Store) SetFollower(follower backlog.RevocationFollower) { s.reads.follower.Store(&follower) }

// awaitFollower runs after each read. No other process writes to the file, so it needs no query.
func (s *Store) awaitFollower() {
	if follower := s.reads.follower.Load(); follower != nil && s.reads.revoking.Load() > 0 {
		(*follower).CatchUp()
	}
}

// ReadRevocations implements backlog.RevocationReader. A cursor is a position in the stream.
func (s *Store) ReadRevocations(ctx context.Context, cursor string) (page backlog.RevocationPage, err error) {
	var after backlog.Position
	if cursor != "" {
		if after, err = backlog.ParsePosition(cursor); err != nil {
			return page, backlog.ErrInvalidRevocationCursor
		}
	}
	err = s.read(ctx, s.reads.limits.revocations, "read revocations", func(snap *snapshot) (err error) {
		page, err = snap.readRevocations(ctx, after)
		return err
	})
	return page, err
}

func (snap *snapshot) readRevocations(ctx context.Context, after backlog.Position) (page backlog.RevocationPage, err error) {
	if page.NewestOld, err = snap.queryTime(ctx, snap.statements.newestOldRevocation); err != nil {
		return page, err
	}
	rows, err := snap.readStreams(ctx, []backlog.StreamName{{Channel: backlog.RevocationChannel}})
	if err != nil {
		return page, err
	}
	stream, stored := &rows[0], backlog.Position{Sequence: after.Sequence}
	if err := snap.resolveEpochs(ctx, []positionLookup{{row: stream, position: &stored}}); err != nil {
		return page, err
	}
	if page.Restarted = stored.Epoch == 0 || stored != after; page.Restarted {
		after.Sequence = uint64(stream.floor) // expired frames are not yet among the old revocations
	}
	var frames []backlog.Frame
	var row frameRow
	args := []any{stream.id, clampToInt64(after.Sequence), stream.head, backlog.RevocationPageRows}
	err = snap.forEachRow(ctx, snap.statements.revocations, args, row.columns(), func() error {
		f, err := row.frame(stream)
		frames = append(frames, f)
		return err
	})
	page.Cursor = page.AddFrames(frames, after.Sequence, stream.state().Head).String()
	return page, err
}

// OldRevocations implements backlog.RevocationReader.
func (s *Store) OldRevocations(ctx context.Context, subjects []string) ([]time.Time, error) {
	if err := backlog.ValidateRevocationLookups(subjects); err != nil {
		return nil, err
	}
	times := make([]time.Time, len(subjects))
	err := s.read(ctx, s.reads.limits.revocations, "look up old revocations", func(snap *snapshot) (err error) {
		for i := 0; i < len(subjects) && err == nil; i++ {
			times[i], err = snap.queryTime(ctx, snap.statements.oldRevocations, []byte(subjects[i]))
		}
		return err
	})
	return times, err
}

// queryTime returns the zero time if the result is empty or null.
func (snap *snapshot) queryTime(ctx context.Context, statement *sql.Stmt, args ...any) (time.Time, error) {
	var micros sql.NullInt64
	if err := snap.forEachRow(ctx, statement, args, []any{&micros}, func() error { return nil }); err != nil || !micros.Valid {
		return time.Time{}, err
	}
	return timeFromMicros(micros.Int64), nil
}
