package sqlitebacklog

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"slices"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/internal/holderexpiry"
)

const (
	insertHolderSQL  = `insert or ignore into holders (id, sequence, expires) values (?1, ?2, ?3)`
	renewHolderSQL   = `update holders set sequence = ?2, expires = ?3 where id = ?1 and sequence = ?2 - 1`
	overdueHolderSQL = `select id from holders where expires < ?1 order by expires limit 1`
	disableHolderSQL = `update holders set sequence = null where id = ?1`
	deleteHolderSQL  = `delete from holders where id = ?1`
	heldMembersSQL   = `select channel, scope, member from members where holder = ?1 limit ?2`

	memberInfoSQL = `select info from members where channel = ?1 and scope = ?2 and member = ?3 order by rank desc limit 1`
	saveMemberSQL = `replace into members (channel, scope, member, holder, info, rank)
		select ?1, ?2, ?3, ?4, ?5, coalesce(max(rank) + 1, 0) from members where channel = ?1 and scope = ?2 and member = ?3`
	deleteMemberSQL = `delete from members where channel = ?1 and scope = ?2 and member = ?3 and holder = ?4`
	// With max, SQLite takes the other columns from the row that has the maximum.
	membersSQL = `select member, info from (
		select member, info, max(rank) from members where channel = ?1 and scope = ?2 group by member) order by member`

	roomSizeSQL   = `select size from rooms where channel = ?1 and scope = ?2`
	saveRoomSQL   = `replace into rooms (channel, scope, size) values (?1, ?2, ?3)`
	deleteRoomSQL = `delete from rooms where channel = ?1 and scope = ?2`
)

// A presenceFunc runs in a transaction of the committer, possibly more than once. A rejection
// fails only this request, whereas err fails the transaction.
type presenceFunc func(ctx context.Context, t *transaction) (rejection, err error)

// runPresence waits for a presenceFunc that changes up to the given number of members.
func (s *Store) runPresence(ctx context.Context, members int, fn presenceFunc) error {
	it := &item{presence: fn}
	it.Count = members
	return submitAndWait(ctx, s.committer.claimUpdates, it)
}

// ReportPresence implements backlog.PresenceStore.
func (s *Store) ReportPresence(ctx context.Context, batch backlog.PresenceBatch) ([]int, error) {
	if err := batch.Validate(); err != nil {
		return nil, err
	}
	changes := slices.Clone(batch.Changes) // a canceled call can return while they are in use
	statement := renewHolderSQL
	if batch.Sequence == 1 {
		statement = insertHolderSQL
	}
	var rejected []int
	err := s.runPresence(ctx, len(changes), func(ctx context.Context, t *transaction) (rejection, err error) {
		if renewed, err := t.execChanged(ctx, statement, batch.Holder, batch.Sequence, t.now+s.cfg.PresenceLease.Microseconds()); !renewed {
			return backlog.ErrBatchOutOfOrder, err
		}
		rejected, err = t.changeMembers(ctx, batch.Holder, changes)
		return nil, err
	})
	if err != nil {
		return nil, err
	}
	return rejected, nil
}

// execChanged runs a statement and reports whether it changed any row.
func (t *transaction) execChanged(ctx context.Context, statement string, args ...any) (bool, error) {
	result, err := t.conn.ExecContext(ctx, statement, args...)
	if err != nil {
		return false, err
	}
	n, err := result.RowsAffected()
	return n > 0, err
}

// changeMembers mirrors pgbacklog's SQL function _change_members.
func (t *transaction) changeMembers(ctx context.Context, holder uint64, changes []backlog.PresenceChange) (rejected []int, err error) {
	diffs := map[backlog.StreamName]*backlog.PresenceDiff{}
	for _, c := range changes {
		if diffs[c.Stream] != nil {
			continue
		}
		diff := &backlog.PresenceDiff{Joined: []backlog.Member{}, Updated: []backlog.Member{}, Left: []string{}}
		diffs[c.Stream] = diff
		if _, err := scanOptional(t.conn.QueryRowContext(ctx, roomSizeSQL, c.Stream.Channel, c.Stream.Scope), &diff.Count); err != nil {
			return nil, err
		}
	}
	// Removals come first, so that they make room for the joins.
	for _, c := range changes {
		if !c.Left {
			continue
		}
		if err := t.removeMember(ctx, holder, c, diffs[c.Stream]); err != nil {
			return nil, err
		}
	}
	for i, c := range changes {
		if c.Left {
			continue
		}
		if full, err := t.addMember(ctx, holder, c, diffs[c.Stream]); err != nil {
			return nil, err
		} else if full {
			rejected = append(rejected, i)
		}
	}
	for stream, diff := range diffs {
		if err := t.publishDiff(ctx, stream, diff); err != nil {
			return nil, err
		}
	}
	return rejected, nil
}

func (t *transaction) memberInfo(ctx context.Context, c backlog.PresenceChange) (info string, present bool, err error) {
	present, err = scanOptional(t.conn.QueryRowContext(ctx, memberInfoSQL, c.Stream.Channel, c.Stream.Scope, c.Member.Name), &info)
	return info, present, err
}

func (t *transaction) removeMember(ctx context.Context, holder uint64, c backlog.PresenceChange, diff *backlog.PresenceDiff) error {
	oldInfo, _, err := t.memberInfo(ctx, c)
	if err != nil {
		return err
	}
	if deleted, err := t.execChanged(ctx, deleteMemberSQL, c.Stream.Channel, c.Stream.Scope, c.Member.Name, holder); !deleted {
		return err
	}
	info, present, err := t.memberInfo(ctx, c)
	if !present {
		diff.Left = append(diff.Left, c.Member.Name)
		diff.Count--
	} else if info != oldInfo {
		diff.Updated = append(diff.Updated, backlog.Member{Name: c.Member.Name, Info: info})
	}
	return err
}

func (t *transaction) addMember(ctx context.Context, holder uint64, c backlog.PresenceChange, diff *backlog.PresenceDiff) (full bool, err error) {
	switch info, present, err := t.memberInfo(ctx, c); {
	case err != nil:
		return false, err
	case !present && diff.Count >= backlog.MaxMembers:
		return true, nil
	case !present:
		diff.Joined = append(diff.Joined, c.Member)
		diff.Count++
	case info != c.Member.Info:
		diff.Updated = append(diff.Updated, c.Member)
	}
	_, err = t.conn.ExecContext(ctx, saveMemberSQL, c.Stream.Channel, c.Stream.Scope, c.Member.Name, holder, c.Member.Info)
	return false, err
}

// publishDiff saves the stream's member count and publishes diff, unless diff is empty.
func (t *transaction) publishDiff(ctx context.Context, stream backlog.StreamName, diff *backlog.PresenceDiff) (err error) {
	switch {
	case len(diff.Joined)+len(diff.Updated)+len(diff.Left) == 0:
		return nil
	case diff.Count == 0:
		_, err = t.conn.ExecContext(ctx, deleteRoomSQL, stream.Channel, stream.Scope)
	case len(diff.Joined) != len(diff.Left):
		_, err = t.conn.ExecContext(ctx, saveRoomSQL, stream.Channel, stream.Scope, diff.Count)
	}
	if err != nil {
		return err
	}
	var payload bytes.Buffer
	encoder := json.NewEncoder(&payload)
	encoder.SetEscapeHTML(false) // as in PostgreSQL; escaping could also exceed backlog.MaxBatchBytes
	if err := encoder.Encode(diff); err != nil {
		return err
	}
	p := newPublication(backlog.Publication{
		Stream: stream.Presence(), Payload: bytes.TrimSpace(payload.Bytes()), ContentType: "application/json", EventType: backlog.PresenceEventType,
	})
	rejection, err := t.applyPublication(ctx, &p)
	return cmp.Or(err, rejection)
}

func (s *Store) probePresence(ctx context.Context) (holderexpiry.Probe, error) {
	probe := holderexpiry.Probe{Origin: s.origin}
	err := s.runPresence(ctx, 0, func(ctx context.Context, t *transaction) (_, err error) {
		probe.Time = timeFromMicros(t.now)
		probe.Overdue, err = scanOptional(t.conn.QueryRowContext(ctx, overdueHolderSQL, t.now), new(uint64))
		return nil, err
	})
	if err != nil {
		return holderexpiry.Probe{}, err
	}
	return probe, nil
}

// expireHolder mirrors pgbacklog's SQL function _expire_holder.
func (s *Store) expireHolder(ctx context.Context, probe holderexpiry.Probe) error {
	return s.runPresence(ctx, backlog.MaxPresenceChanges, func(ctx context.Context, t *transaction) (_, err error) {
		var holder uint64
		if found, err := scanOptional(t.conn.QueryRowContext(ctx, overdueHolderSQL, probe.Time.UnixMicro()), &holder); !found {
			return nil, err
		}
		removals, err := t.nextRemovals(ctx, holder)
		if err != nil {
			return nil, err
		}
		if _, err := t.changeMembers(ctx, holder, removals); err != nil {
			return nil, err
		}
		statement := disableHolderSQL
		if len(removals) < backlog.MaxPresenceChanges {
			statement = deleteHolderSQL
		}
		_, err = t.conn.ExecContext(ctx, statement, holder)
		return nil, err
	})
}

// nextRemovals returns the changes that remove up to backlog.MaxPresenceChanges of a holder's members.
func (t *transaction) nextRemovals(ctx context.Context, holder uint64) (removals []backlog.PresenceChange, err error) {
	rows, err := t.conn.QueryContext(ctx, heldMembersSQL, holder, backlog.MaxPresenceChanges)
	if err != nil {
		return nil, err
	}
	defer rows.Close()
	for rows.Next() {
		c := backlog.PresenceChange{Left: true}
		if err := rows.Scan(&c.Stream.Channel, &c.Stream.Scope, &c.Member.Name); err != nil {
			return nil, err
		}
		removals = append(removals, c)
	}
	return removals, rows.Err()
}

// Presence implements backlog.PresenceStore.
func (s *Store) Presence(ctx context.Context, stream backlog.StreamName) (members []backlog.Member, head backlog.Position, err error) {
	if err := stream.ValidateUnreserved(); err != nil {
		return nil, head, err
	}
	err = s.read(ctx, s.reads.limits.bulkReads, "read members", func(snap *snapshot) error {
		rows, err := snap.readStreams(ctx, []backlog.StreamName{stream.Presence()})
		if err != nil {
			return err
		}
		head = rows[0].state().Head
		var m backlog.Member
		return snap.forEachRow(ctx, snap.statements.members, []any{stream.Channel, stream.Scope}, []any{&m.Name, &m.Info}, func() error {
			members = append(members, m)
			return nil
		})
	})
	if err != nil {
		return nil, backlog.Position{}, err
	}
	return members, head, nil
}
