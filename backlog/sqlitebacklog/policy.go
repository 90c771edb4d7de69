package sqlitebacklog

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"reflect"
	"slices"
	"sync/atomic"
	"time"

	"github.com/fanfare-io/fanfare/backlog"
)

// policyCache mirrors the policies table, which only this process modifies.
type policyCache struct {
	// set is nil until the policies have been read.
	set atomic.Pointer[policySet]
	// updateLock is a cancelable mutex, held while updating the table and this cache.
	updateLock chan struct{}
}

// policySet is an immutable, indexed snapshot of all policies.
type policySet struct {
	all []backlog.Policy // in the order of backlog.ComparePolicies
	// exact and prefixes are keyed by Policy.Channel.
	exact, prefixes map[string]backlog.Policy
	// prefixLengths lists the distinct prefix lengths in bytes.
	prefixLengths []int
}

func newPolicySet(all []backlog.Policy) *policySet {
	set := &policySet{all: all, exact: map[string]backlog.Policy{}, prefixes: map[string]backlog.Policy{}}
	for _, p := range all {
		if !p.Prefix {
			set.exact[p.Channel] = p
			continue
		}
		set.prefixes[p.Channel] = p
		if !slices.Contains(set.prefixLengths, len(p.Channel)) {
			set.prefixLengths = append(set.prefixLengths, len(p.Channel))
		}
	}
	return set
}

// bounds returns the same result as backlog.BoundsOf, but finds the matching policies by
// map lookup instead of scanning all policies.
func (set *policySet) bounds(channel string) backlog.Bounds {
	return backlog.BoundsOf(set.matching(channel), channel, false)
}

// setsStreamRetention reports whether a policy sets the stream retention of a channel.
func (set *policySet) setsStreamRetention(channel string) bool {
	return slices.ContainsFunc(set.matching(channel), func(p backlog.Policy) bool { return p.StreamRetention != nil })
}

// firstCreatedSQL is an expression over the row s of streams. For an untrimmed stream that has outgrown the
// default backlog, it is the creation time of the first frame. Otherwise it is 0.
const firstCreatedSQL = `coalesce(iif(s.head > 1000 and s.floor = 0,
	(select f.created from channel_frames f where f.stream_id = s.stream_id and f.sequence = 1), null), 0)`

// streamSize holds the columns that decide whether a stream keeps all its frames.
type streamSize struct {
	head, storedBytes     int64
	firstCreated, updated int64 // see firstCreatedSQL
	sealed                bool
}

// boundsAtSize is like streamBounds, but applies backlog.KeepsAllFrames, and reports its result.
func (s *Store) boundsAtSize(name backlog.StreamName, size streamSize) (bounds backlog.Bounds, whole bool) {
	bounds = s.streamBounds(name)
	if size.firstCreated == 0 {
		return bounds, false
	}
	end := size.updated
	if !size.sealed {
		end = s.clock.now().UnixMicro()
	}
	whole = backlog.KeepsAllFrames(name.Channel, size.head, size.storedBytes, durationFromMicros(end-size.firstCreated)) &&
		!slices.ContainsFunc(s.reads.policies.set.Load().matching(name.Channel), func(p backlog.Policy) bool { return p.Backlog != nil })
	if whole {
		bounds.Backlog = backlog.WholeStreamFrames
	}
	return bounds, whole
}

func (set *policySet) matching(channel string) (matching []backlog.Policy) {
	if p, ok := set.exact[channel]; ok {
		matching = append(matching, p)
	}
	for _, length := range set.prefixLengths {
		if length <= len(channel) {
			if p, ok := set.prefixes[channel[:length]]; ok {
				matching = append(matching, p)
			}
		}
	}
	return matching
}

// bounds returns a channel's effective retention bounds.
func (s *Store) bounds(channel string) backlog.Bounds {
	set := s.reads.policies.set.Load()
	if set == nil {
		return backlog.DefaultBounds
	}
	return set.bounds(channel)
}

// Policies implements backlog.Store.
func (s *Store) Policies(ctx context.Context) ([]backlog.Policy, error) {
	if err := ctx.Err(); err != nil {
		return nil, readError(ctx, "read policies", err)
	}
	if set := s.reads.policies.set.Load(); set != nil {
		return clonePolicies(set.all), nil
	}
	return nil, nil
}

// clonePolicies returns a deep copy.
func clonePolicies(policies []backlog.Policy) []backlog.Policy {
	cloned := slices.Clone(policies)
	for i := range cloned {
		p := &cloned[i]
		p.Backlog = clonePointer(p.Backlog)
		p.RetentionAge = clonePointer(p.RetentionAge)
		p.StreamRetention = clonePointer(p.StreamRetention)
		p.FeedBacklog = clonePointer(p.FeedBacklog)
	}
	return cloned
}

func clonePointer[T any](p *T) *T {
	if p == nil {
		return nil
	}
	v := *p
	return &v
}

// SetPolicy implements backlog.Store. It also asks the server to reread the streams held in
// memory, so that their new retention bounds take effect.
func (s *Store) SetPolicy(ctx context.Context, p backlog.Policy, reset ...string) error {
	if err := p.Validate(); err != nil {
		return err
	}
	cache := &s.reads.policies
	select {
	case cache.updateLock <- struct{}{}:
		defer func() { <-cache.updateLock }()
	case <-ctx.Done():
		return fmt.Errorf("set a policy: %w", ctx.Err())
	}
	oldPolicies := cache.set.Load().all
	if i, found := slices.BinarySearchFunc(oldPolicies, p, backlog.ComparePolicies); found {
		p = oldPolicies[i].Without(reset...).Merge(p)
	}
	newPolicies := withPolicy(oldPolicies, p)
	if reflect.DeepEqual(newPolicies, oldPolicies) {
		return nil // avoids a rescan of the streams
	}
	if len(newPolicies) > max(len(oldPolicies), backlog.MaxPolicies) {
		return backlog.ErrTooManyPolicies
	}
	return s.commitPolicy(ctx, p, newPolicySet(newPolicies))
}

// commitPolicy writes p and makes set the cached policies. It holds the write connection until
// the cache is current, so that a publish cannot reopen a feed that p has closed.
func (s *Store) commitPolicy(ctx context.Context, p backlog.Policy, set *policySet) error {
	conn, err := s.writer.Conn(ctx)
	if err != nil {
		return mapAcquireError(ctx, err)
	}
	defer conn.Close()
	txCtx := context.WithoutCancel(ctx)
	var tx transaction
	err = s.transact(txCtx, conn, func() error {
		tx.begin(s, conn)
		if err := writePolicy(txCtx, conn, p); err != nil {
			return err
		}
		// Any policy can change the age limit that a feed inherits, and a disabled feed can expire.
		if s.feedBacklog(p.Channel) != nil || slices.ContainsFunc(set.all, func(p backlog.Policy) bool { return p.FeedBacklog != nil }) {
			if _, err := conn.ExecContext(txCtx, requestRescanSQL, backlog.FeedChannel, false); err != nil {
				return err
			}
		}
		if p.Prefix || p.FeedBacklog != nil || s.feedBacklog(p.Channel) == nil {
			return nil
		}
		return tx.run(txCtx, []*item{{close: &closeRequest{stream: backlog.Feed(p.Channel)}}})
	})
	if err != nil {
		return mapWriteError("write", err)
	}
	s.reads.policies.set.Store(set)
	s.bus.announce(ctx, tx.announcements)
	s.bus.requestResync()
	s.checkpoint(txCtx, conn)
	return nil
}

// withPolicy returns a copy of policies in which p replaces any policy for the same
// channel or prefix. If p sets no bounds, that policy is removed instead.
func withPolicy(policies []backlog.Policy, p backlog.Policy) []backlog.Policy {
	i, found := slices.BinarySearchFunc(policies, p, backlog.ComparePolicies)
	rest := policies[i:]
	if found {
		rest = rest[1:]
	}
	if !p.HasBounds() {
		return slices.Concat(policies[:i], rest)
	}
	return slices.Concat(policies[:i], clonePolicies([]backlog.Policy{p}), rest)
}

// loadPolicies fills the cache and applies Config.Backlog.
func (s *Store) loadPolicies(ctx context.Context) error {
	policies, err := readPolicies(ctx, s.reader)
	if err != nil {
		return err
	}
	s.reads.policies.updateLock = make(chan struct{}, 1)
	s.reads.policies.set.Store(newPolicySet(policies))
	if s.cfg.Backlog == nil {
		return nil
	}
	return s.setDefaultBacklog(ctx, uint64(*s.cfg.Backlog))
}

// setDefaultBacklog updates only the default policy's backlog. It skips the write if the
// value is unchanged, so the store can start on a full disk.
func (s *Store) setDefaultBacklog(ctx context.Context, frames uint64) error {
	p := s.reads.policies.set.Load().prefixes[""]
	if p.Backlog != nil && *p.Backlog == frames {
		return nil
	}
	err := s.SetPolicy(ctx, backlog.Policy{Prefix: true, Backlog: &frames})
	if errors.Is(err, backlog.ErrTooManyPolicies) {
		return fmt.Errorf("set the default backlog in %q: %w, or start without a default backlog", s.Path(), err)
	}
	if err != nil {
		return err
	}
	s.logger.Info("default backlog changed", "file", s.Path(), "frames", frames)
	return nil
}

const (
	policiesSQL     = `select channel, prefix, backlog, retention_age, stream_retention, feed_backlog from policies order by channel, prefix`
	deletePolicySQL = `delete from policies where channel = ?1 and prefix = ?2`
	setPolicySQL    = `replace into policies (channel, prefix, backlog, retention_age, stream_retention, feed_backlog) values (?1, ?2, ?3, ?4, ?5, ?6)`
	// requestRescanSQL covers the streams of a channel or prefix. Names contain no control characters.
	requestRescanSQL = `insert or ignore into retention_rescans (from_channel, to_channel) values (?1, ?1 || iif(?2, x'ff', x'01'))`
)

// writePolicy stores or removes a policy in the caller's transaction.
func writePolicy(ctx context.Context, conn *sql.Conn, p backlog.Policy) error {
	if _, err := conn.ExecContext(ctx, requestRescanSQL, p.Channel, p.Prefix); err != nil {
		return err
	}
	if !p.HasBounds() {
		_, err := conn.ExecContext(ctx, deletePolicySQL, p.Channel, p.Prefix)
		return err
	}
	_, err := conn.ExecContext(ctx, setPolicySQL, p.Channel, p.Prefix, nullable(p.Backlog, clampToInt64),
		nullable(p.RetentionAge, time.Duration.Microseconds), nullable(p.StreamRetention, time.Duration.Microseconds), nullable(p.FeedBacklog, clampToInt64))
	return err
}

// nullable converts *p to an SQL integer, or nil to NULL.
func nullable[T any](p *T, convert func(T) int64) any {
	if p == nil {
		return nil
	}
	return convert(*p)
}

// readPolicies returns all policies in backlog.ComparePolicies order.
func readPolicies(ctx context.Context, db *sql.DB) ([]backlog.Policy, error) {
	rows, err := db.QueryContext(ctx, policiesSQL)
	if err != nil {
		return nil, err
	}
	defer rows.Close()
	var policies []backlog.Policy
	for rows.Next() {
		var p backlog.Policy
		var frames, age, retention sql.NullInt64
		if err := rows.Scan(&p.Channel, &p.Prefix, &frames, &age, &retention, &p.FeedBacklog); err != nil {
			return nil, err
		}
		p.Backlog = fromNullable(frames, func(n int64) uint64 { return uint64(n) })
		p.RetentionAge = fromNullable(age, durationFromMicros)
		p.StreamRetention = fromNullable(retention, durationFromMicros)
		policies = append(policies, p)
	}
	return policies, rows.Err()
}

func fromNullable[T any](v sql.NullInt64, convert func(int64) T) *T {
	if !v.Valid {
		return nil
	}
	converted := convert(v.Int64)
	return &converted
}

// durationFromMicros converts n to a Duration of at most backlog.MaxPolicyAge. The cap
// prevents an overflow if someone has manually stored a larger value in the database.
func durationFromMicros(n int64) time.Duration {
	return time.Duration(min(n, int64(backlog.MaxPolicyAge/time.Microsecond))) * time.Microsecond
}
