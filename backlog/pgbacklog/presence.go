package pgbacklog

import (
	"context"
	"errors"
	"fmt"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/internal/holderexpiry"
)

// The last parameter of each function is the lock timeout, which runPresence supplies.
const (
	reportPresenceSQL = `select fanfare._report_presence($1::bigint, $2::bigint, $3::interval, $4::text[], $5::text[], $6::text[], $7::text[], $8::int)`
	probePresenceSQL  = `select origin, probed, overdue from fanfare._probe_presence($1::int)`
	expireHolderSQL   = `select fanfare._expire_holder($1::bigint, $2::timestamptz, $3::int, $4::int)`
)

// presenceSQL reads the members of stream ($1, $2) and the head of stream ($3, $2).
const presenceSQL = `
select pg_is_in_recovery(), coalesce(s.epoch # s.head_origin, 0), coalesce(s.head, 0), m.names, m.infos
  from (select array_agg(d.member) as names, array_agg(d.info) as infos
          from (select distinct on (member) member, info from fanfare.members
                 where channel = $1::text and scope = $2::text order by member, rank desc) d) m
  left join (select * from fanfare.streams where channel = $3::text and scope = $2::text order by generation desc limit 1) s on true`

var errPresenceLocked = errors.New("timed out waiting for the presence lock")

// ReportPresence implements backlog.PresenceStore.
func (s *Store) ReportPresence(ctx context.Context, batch backlog.PresenceBatch) ([]int, error) {
	if err := batch.Validate(); err != nil {
		return nil, err
	}
	n := len(batch.Changes)
	channels := make([]string, n)
	scopes := make([]string, n)
	names := make([]string, n)
	infos := make([]*string, n)
	for i, c := range batch.Changes {
		channels[i], scopes[i], names[i] = c.Stream.Channel, c.Stream.Scope, c.Member.Name
		if !c.Left {
			infos[i] = &c.Member.Info
		}
	}
	var rejected []int
	err := s.runPresence(ctx, []any{&rejected}, reportPresenceSQL, batch.Holder, batch.Sequence, s.cfg.PresenceLease, channels, scopes, names, infos)
	switch {
	case err != nil:
		return nil, err
	case rejected == nil:
		return nil, backlog.ErrBatchOutOfOrder
	default:
		return rejected, nil
	}
}

// runPresence runs a statement that takes the presence lock, and retries after a lock timeout.
// Calls run one at a time, so that those waiting for the lock occupy only one connection.
func (s *Store) runPresence(ctx context.Context, dest []any, sql string, args ...any) error {
	c := s.committer
	retryCtx, cancel := withDefaultTimeout(ctx, c.cfg.RetryTimeout)
	defer cancel()
	_, err := s.presenceSlot.acquire(retryCtx)
	if err == nil {
		defer func() { <-s.presenceSlot }()
		err = c.runDirect(retryCtx, c.operationSlots, &item{op: &operation{}}, func(ctx context.Context, conn *pgxpool.Conn, timeouts lockTimeouts) error {
			return c.autocommitReadCommitted(ctx, conn, dest, qualify(s.cfg.Schema, sql), append(args, c.rowLockTimeoutMillis(timeouts))...)
		})
	}
	return mapDefaultTimeout(ctx, err, errPresenceLocked)
}

func (s *Store) probePresence(ctx context.Context) (p holderexpiry.Probe, err error) {
	err = s.runPresence(ctx, []any{&p.Origin, &p.Time, &p.Overdue}, probePresenceSQL)
	return p, err
}

func (s *Store) expireHolder(ctx context.Context, p holderexpiry.Probe) error {
	var found *bool
	err := s.runPresence(ctx, []any{&found}, expireHolderSQL, p.Origin, p.Time, backlog.MaxPresenceChanges)
	if err == nil && found == nil {
		return fmt.Errorf("%w: some expired members remain; see the PostgreSQL log", backlog.ErrRejected)
	}
	return err
}

// Presence implements backlog.PresenceStore.
func (s *Store) Presence(ctx context.Context, stream backlog.StreamName) ([]backlog.Member, backlog.Position, error) {
	if err := stream.ValidateUnreserved(); err != nil {
		return nil, backlog.Position{}, err
	}
	var head backlog.Position
	var names, infos []string
	args := []any{stream.Channel, stream.Scope, stream.Presence().Channel}
	err := s.read(ctx, s.pagePool, 0, "read members", qualify(s.cfg.Schema, presenceSQL), args, func(rows pgx.Rows) (id serverIdentity, err error) {
		_, err = pgx.ForEachRow(rows, []any{&id.recovery, &head.Epoch, &head.Sequence, &names, &infos}, func() error { return nil })
		return id, err
	})
	if err != nil {
		return nil, backlog.Position{}, err
	}
	members := make([]backlog.Member, len(names))
	for i := range members {
		members[i] = backlog.Member{Name: names[i], Info: infos[i]}
	}
	return members, head, nil
}
