package pgbacklog

import (
	"cmp"
	"context"
	"encoding/json"
	"slices"
	"strings"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgtype/zeronull"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/fanfare-io/fanfare/backlog"
)

var revocationsSQL = expandQuery("revocations.sql")

const (
	hasNewRevocationsSQL = `select fanfare._has_new_revocations($1::text, $2::text::pg_snapshot)`
	oldRevocationsSQL    = `
select (select created from fanfare.old_revocations where subject_hash = sha256(s.subject))
  from unnest($1::bytea[]) with ordinality s(subject, ord) order by s.ord`
)

// Revoke implements backlog.RevocationStore. Unlike the SQL function revoke, it publishes at once.
func (s *Store) Revoke(ctx context.Context, subject string) (time.Time, error) {
	p, until, err := backlog.NewRevocation(ctx, s, subject)
	if err == nil {
		_, err = s.committer.publishAtomic(ctx, []backlog.Publication{p})
	}
	return until, err
}

// revocationCursor records how far the stream and the table pending_revocations have been read. Rows
// do not commit in the order of their IDs, so the cursor for the table is a snapshot.
type revocationCursor struct {
	After backlog.Position
	// State is the result of the SQL function _revocation_state at the latest read.
	State string
	// Snapshot is one whose pending rows have all been read, or empty.
	Snapshot string
	// While the pending rows take several pages, Row is the key of the last one read. NextSnapshot is
	// the first page's snapshot, because rows with lower keys can commit between the pages.
	Row          [2]int64
	NextSnapshot string
	More         bool
	NewestOld    time.Time
}

// parseRevocationCursor returns the zero cursor for an empty text.
func parseRevocationCursor(text string) (c revocationCursor, err error) {
	if text != "" && json.Unmarshal([]byte(text), &c) != nil {
		return c, backlog.ErrInvalidRevocationCursor
	}
	return c, nil
}

func (c *revocationCursor) isAtEnd() bool { return c.Snapshot != "" && !c.More }

func (c *revocationCursor) history() string {
	history, _, _ := strings.Cut(c.State, "/")
	return history
}

// ReadRevocations implements backlog.RevocationReader.
func (s *Store) ReadRevocations(ctx context.Context, cursor string) (backlog.RevocationPage, error) {
	c, err := parseRevocationCursor(cursor)
	if err != nil {
		return backlog.RevocationPage{}, err
	}
	if c.isAtEnd() { // deliveries can be waiting, and usually nothing is new
		var hasNew bool
		err := retryRead(func() error {
			return s.revocationPool.use(ctx, func(ctx context.Context, conn *pgxpool.Conn) error {
				return conn.QueryRow(ctx, s.sql.hasNewRevocations, c.State, c.Snapshot).Scan(&hasNew)
			})
		})
		if err != nil {
			return backlog.RevocationPage{}, readError(ctx, "check for revocations", err)
		}
		if !hasNew {
			return backlog.RevocationPage{Cursor: cursor, NewestOld: c.NewestOld}, nil
		}
	}
	var result revocationRows
	args := []any{clampToBigint(c.After.Epoch), clampToBigint(c.After.Sequence), c.history(), cmp.Or(c.Snapshot, "3:3:"), c.Row[0], c.Row[1], backlog.RevocationPageRows}
	if err := s.read(ctx, s.revocationPool, 0, "read revocations", s.sql.revocations, args, result.scan); err != nil {
		return backlog.RevocationPage{}, err
	}
	return result.page(c), nil
}

// revocationRows is the result of revocationsSQL.
type revocationRows struct {
	state, snapshot string
	resumes         bool
	floor           uint64
	head            backlog.Position
	newestOld       time.Time
	frames          []backlog.Frame
	pending         []pendingRevocation
}

type pendingRevocation struct {
	backlog.Revocation
	key [2]int64
}

func (r *revocationRows) scan(rows pgx.Rows) (identity serverIdentity, err error) {
	*r = revocationRows{}
	var kind int
	var f backlog.Frame
	var numbers []int64
	var texts []string
	_, err = pgx.ForEachRow(rows, []any{&kind, &f.Payload, (*zeronull.Timestamptz)(&f.Created), &f.Headers, &numbers, &texts}, func() error {
		f.Created = f.Created.UTC()
		switch kind {
		case 0:
			identity.recovery, r.resumes, r.floor = numbers[0] == 1, numbers[1] == 1, uint64(numbers[2])
			r.head = backlog.Position{Epoch: uint64(numbers[3]), Sequence: uint64(numbers[4])}
			r.state, r.snapshot, r.newestOld = texts[0], texts[1], f.Created
		case 1:
			f.Position = backlog.Position{Epoch: uint64(numbers[0]), Sequence: uint64(numbers[1])}
			r.frames = append(r.frames, f)
		default:
			revocation := backlog.Revocation{Subject: string(f.Payload), Created: f.Created, Until: backlog.RevokedUntil(f.Headers)}
			r.pending = append(r.pending, pendingRevocation{revocation, [2]int64(numbers)})
		}
		f = backlog.Frame{}
		return nil
	})
	sortFrames(r.frames)
	slices.SortFunc(r.pending, func(a, b pendingRevocation) int { return slices.Compare(a.key[:], b.key[:]) })
	return identity, err
}

// page returns the page that follows the cursor with which r was read.
func (r *revocationRows) page(previous revocationCursor) backlog.RevocationPage {
	page := backlog.RevocationPage{NewestOld: r.newestOld, Restarted: !r.resumes}
	next := revocationCursor{State: r.state, NewestOld: r.newestOld}
	after := r.floor
	if r.resumes {
		after = previous.After.Sequence
	}
	next.After = page.AddFrames(r.frames, after, r.head)

	if next.history() != previous.history() {
		previous = revocationCursor{}
	}
	next.Snapshot = cmp.Or(previous.NextSnapshot, r.snapshot)
	bytes := 0
	for i, row := range r.pending {
		page.Revocations = append(page.Revocations, row.Revocation)
		if bytes += len(row.Subject); i+1 == backlog.RevocationPageRows || bytes >= backlog.RevocationPageBytes {
			page.More = true
			next.Snapshot, next.NextSnapshot, next.Row = previous.Snapshot, next.Snapshot, row.key
			break
		}
	}
	next.More = page.More
	cursor, _ := json.Marshal(next) // its fields always marshal
	page.Cursor = string(cursor)
	return page
}

// OldRevocations implements backlog.RevocationReader.
func (s *Store) OldRevocations(ctx context.Context, subjects []string) (times []time.Time, err error) {
	if err := backlog.ValidateRevocationLookups(subjects); err != nil {
		return nil, err
	}
	encoded := make([][]byte, len(subjects)) // a token's subject can contain U+0000, unlike text
	for i, subject := range subjects {
		encoded[i] = []byte(subject)
	}
	err = s.read(ctx, s.revocationPool, 0, "look up old revocations", qualify(s.cfg.Schema, oldRevocationsSQL), []any{encoded}, func(rows pgx.Rows) (_ serverIdentity, err error) {
		times, err = pgx.CollectRows(rows, func(row pgx.CollectableRow) (created time.Time, err error) {
			err = row.Scan((*zeronull.Timestamptz)(&created))
			return created.UTC(), err
		})
		return serverIdentity{}, err
	})
	return times, err
}

// SetFollower implements backlog.RevocationStore.
func (s *Store) SetFollower(follower backlog.RevocationFollower) { s.follower.Store(&follower) }

// revocationCheck asks, in the same round trip as a read, whether the follower lacks a revocation. A
// nil check does nothing.
type revocationCheck struct {
	store   *Store
	current bool
}

// queue must follow the read's statement, so that the check sees every commit that the read saw.
func (c *revocationCheck) queue(batch *pgx.Batch) {
	if c == nil {
		return
	}
	c.current = false
	follower := c.store.follower.Load()
	if follower == nil {
		return
	}
	if cursor, err := parseRevocationCursor((*follower).Cursor()); err == nil && cursor.isAtEnd() {
		batch.Queue(c.store.sql.hasNewRevocations, cursor.State, cursor.Snapshot).QueryRow(func(row pgx.Row) error {
			var hasNew bool
			err := row.Scan(&hasNew)
			c.current = err == nil && !hasNew
			return err
		})
	}
}

// finish waits for the follower if necessary. Release the connection first, because the follower may
// have to borrow it.
func (c *revocationCheck) finish() {
	if c == nil || c.current {
		return
	}
	if follower := c.store.follower.Load(); follower != nil {
		(*follower).CatchUp()
	}
}
