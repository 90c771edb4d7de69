package pgbacklog

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/fanfare-io/fanfare/backlog"
)

// codeTooManyPolicies is a custom SQLSTATE raised by the SQL function _set_policy.
const codeTooManyPolicies = "FN005"

// policyLockTimeout limits the wait for the policy lock during Open.
const policyLockTimeout = 5 * time.Second

const (
	policiesSQL = `select channel, prefix, backlog, (extract(epoch from retention_age) * 1000000)::bigint, (extract(epoch from stream_retention) * 1000000)::bigint, feed_backlog
		from fanfare.policies`
	setPolicyCall = "._set_policy($1::text, $2::boolean, $3::bigint, $4::interval, $5::interval, $6::bigint, $7::text[], $8::int)"
	// An unchanged backlog needs no lock, so an open transaction cannot delay a restart.
	setDefaultBacklogSQL = `select case when exists (select from fanfare.policies where channel = '' and prefix and backlog = $1::bigint) then false
		else fanfare._set_policy('', true, $1::bigint, null, null, null, null, $2::int) end`
)

var errPoliciesLocked = errors.New("timed out waiting for policies locked by another transaction")

// SetPolicy implements backlog.Store. If an open transaction has called set_policy,
// SetPolicy waits until that transaction or ctx ends. If ctx has no deadline, the wait fails
// with backlog.ErrUnavailable after 30 s.
func (s *Store) SetPolicy(ctx context.Context, p backlog.Policy, reset ...string) error {
	if err := p.Validate(); err != nil {
		return err
	}
	return s.committer.setPolicy(ctx, p, reset)
}

// setPolicy updates a policy. The write is idempotent, so a commit with an unknown outcome is
// retried. The semaphore c.policySlot admits one caller at a time, so that callers waiting
// for the policy lock do not use up the connection pool.
func (c *committer) setPolicy(ctx context.Context, p backlog.Policy, reset []string) error {
	var backlogFrames *int64
	if p.Backlog != nil {
		n := int64(*p.Backlog)
		backlogFrames = &n
	}
	retryCtx, cancel := withDefaultTimeout(ctx, c.cfg.RetryTimeout)
	defer cancel()
	err := c.runDirect(retryCtx, c.policySlot, &item{op: &operation{retryable: true}}, func(ctx context.Context, conn *pgxpool.Conn, timeouts lockTimeouts) error {
		var changed bool
		err := c.transact(ctx, conn, timeouts, []any{&changed}, c.setPolicySQL,
			p.Channel, p.Prefix, backlogFrames, p.RetentionAge, p.StreamRetention, p.FeedBacklog, reset, c.rowLockTimeoutMillis(timeouts))
		if hasCode(err, codeTooManyPolicies) {
			return &rejectedError{backlog.ErrTooManyPolicies}
		}
		return err
	})
	return mapDefaultTimeout(ctx, err, errPoliciesLocked)
}

// Policies implements backlog.Store.
func (s *Store) Policies(ctx context.Context) ([]backlog.Policy, error) {
	var policies []backlog.Policy
	err := retryRead(func() (err error) {
		policies, err = queryAll(ctx, s.loadPool, s.sql.policies, scanPolicy)
		return err
	})
	if err != nil {
		return nil, readError(ctx, "read policies", err)
	}
	slices.SortFunc(policies, backlog.ComparePolicies)
	return policies, nil
}

func scanPolicy(row pgx.CollectableRow) (backlog.Policy, error) {
	var p backlog.Policy
	var backlogFrames, age, retention *int64
	if err := row.Scan(&p.Channel, &p.Prefix, &backlogFrames, &age, &retention, &p.FeedBacklog); err != nil {
		return p, err
	}
	if backlogFrames != nil {
		n := uint64(*backlogFrames)
		p.Backlog = &n
	}
	p.RetentionAge = optionalDuration(age)
	p.StreamRetention = optionalDuration(retention)
	return p, nil
}

// optionalDuration converts n microseconds to a duration. It returns nil if n is nil.
func optionalDuration(n *int64) *time.Duration {
	if n == nil {
		return nil
	}
	d := microseconds(*n)
	return &d
}

// setDefaultBacklog sets the default policy's backlog limit to Config.Backlog. The policy's
// other fields are unchanged.
func (s *Store) setDefaultBacklog(ctx context.Context, conn *pgxpool.Conn) error {
	if s.cfg.Backlog == nil {
		return nil
	}
	var changed bool
	// The statement may wait for another replica that is changing the policy. READ
	// COMMITTED lets it see that change once the wait ends.
	err := pgx.BeginTxFunc(ctx, conn, pgx.TxOptions{BeginQuery: beginInteractiveSQL}, func(tx pgx.Tx) error {
		return tx.QueryRow(ctx, s.sql.setDefaultBacklog, *s.cfg.Backlog, policyLockTimeout.Milliseconds()).Scan(&changed)
	})
	var pgErr *pgconn.PgError
	switch {
	case err == nil && !changed:
	case err == nil:
		s.logger.Info("default backlog changed", "schema", s.cfg.Schema, "backlog", *s.cfg.Backlog)
	case hasCode(err, codeTooManyPolicies):
		return fmt.Errorf("set the default backlog: %w (or start without setting a default backlog)", backlog.ErrTooManyPolicies)
	case hasCode(err, codeLockNotAvailable) || !errors.As(err, &pgErr):
		return fmt.Errorf("set the default backlog: %w", unavailable(err))
	default:
		return fmt.Errorf("set the default backlog: %w", err)
	}
	return nil
}
