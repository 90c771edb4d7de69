package auth

import (
	"context"
	"crypto/sha256"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/logsample"
	"github.com/fanfare-io/fanfare/backlog/wait"
)

const (
	// pruneInterval is the time between scans for revocations that have become old.
	pruneInterval = time.Hour
	// lookupInterval is the pause after each lookup, which bounds the load that clients can cause.
	lookupInterval = 5 * time.Millisecond
	// lookupCacheSize is the capacity of each of the cache's two maps, at about 40 bytes per subject.
	lookupCacheSize = 1 << 16
)

// oldRevocations finds the revocations that are too old to be held in memory. Only a token that is
// older still needs them. Each subject is looked up once, in a batch with others, and then stays
// cached for as long as it is in use.
type oldRevocations struct {
	// horizon is the latest cutoff of any revocation that the set may lack.
	horizon atomic.Int64
	wakeup  chan struct{}

	mu sync.Mutex // guards the fields below
	// newer and older hold each subject's cutoff, which is negative if there is none.
	newer, older map[subjectHash]int64
	// generation increases whenever the result of a running lookup may have become wrong.
	generation uint64
	queued     map[string]*lookup
}

type subjectHash [16]byte

func hashSubject(subject string) subjectHash {
	hash := sha256.Sum256([]byte(subject))
	return subjectHash(hash[:16])
}

// lookup is a request for one subject. The other fields are set when done is closed.
type lookup struct {
	done   chan struct{}
	cutoff int64
	err    error
}

// CheckOld completes [Revocations.Check], which must come first. If the token is older than the recent
// revocations, it may query the store. It returns a *RevokedError, or an ErrRevocationsStale if the
// query fails or ctx ends.
func (r *Revocations) CheckOld(ctx context.Context, subject string, issued time.Time) error {
	if r == nil || subject == "" || !hasIssueTime(issued) || issued.Unix() > r.old.horizon.Load() {
		return nil
	}
	cutoff, err := r.old.cutoff(ctx, subject)
	switch {
	case err != nil:
		return fmt.Errorf("%w: cannot look up old ones: %w", ErrRevocationsStale, err)
	case issued.Unix() <= cutoff:
		return r.reject(subject, issued, cutoff)
	default:
		return nil
	}
}

// Admit checks a token that a client has just presented, with Check and CheckOld.
func (r *Revocations) Admit(ctx context.Context, subject string, issued time.Time) error {
	if err := r.Check(subject, issued); err != nil {
		return err
	}
	return r.CheckOld(ctx, subject, issued)
}

func (o *oldRevocations) cutoff(ctx context.Context, subject string) (int64, error) {
	cutoff, queued := o.getOrQueue(subject)
	if queued == nil {
		return cutoff, nil
	}
	ctx, cancel := context.WithTimeout(ctx, readTimeout)
	defer cancel()
	select {
	case <-queued.done:
		return queued.cutoff, queued.err
	case <-ctx.Done():
		return 0, ctx.Err()
	}
}

func (o *oldRevocations) getOrQueue(subject string) (cutoff int64, queued *lookup) {
	hash := hashSubject(subject)
	o.mu.Lock()
	defer o.mu.Unlock()
	if cutoff, found := o.newer[hash]; found {
		return cutoff, nil
	}
	if cutoff, found := o.older[hash]; found {
		o.putLocked(hash, cutoff)
		return cutoff, nil
	}
	if o.queued == nil {
		o.queued = map[string]*lookup{}
	}
	if o.queued[subject] == nil {
		o.queued[subject] = &lookup{done: make(chan struct{})}
		wait.Signal(o.wakeup)
	}
	return 0, o.queued[subject]
}

func (o *oldRevocations) putLocked(hash subjectHash, cutoff int64) {
	if o.newer == nil {
		o.newer = map[subjectHash]int64{}
	}
	if o.newer[hash] = cutoff; len(o.newer) >= lookupCacheSize {
		o.older, o.newer = o.newer, nil
	}
}

// run performs the queued lookups until ctx is canceled.
func (o *oldRevocations) run(ctx context.Context, cfg FollowConfig) {
	var sampler logsample.Sampler
	for delay := time.Duration(0); wait.Sleep(ctx, delay); {
		subjects, generation := o.nextBatch()
		if len(subjects) == 0 {
			delay = 0
			select {
			case <-o.wakeup:
			case <-ctx.Done():
			}
			continue
		}
		times, err := lookUp(ctx, cfg.Source, subjects)
		o.finish(subjects, generation, times, err)
		if delay = lookupInterval; err != nil && ctx.Err() == nil {
			delay = readRetryDelay
			sampler.Log(ctx, cfg.Logger, slog.LevelWarn, "cannot look up old revocations; refusing old tokens", "error", err)
		}
	}
}

func lookUp(ctx context.Context, source backlog.RevocationReader, subjects []string) ([]time.Time, error) {
	ctx, cancel := context.WithTimeout(ctx, readTimeout)
	defer cancel()
	return source.OldRevocations(ctx, subjects)
}

func (o *oldRevocations) nextBatch() (subjects []string, generation uint64) {
	o.mu.Lock()
	defer o.mu.Unlock()
	for subject := range o.queued {
		if subjects = append(subjects, subject); len(subjects) == backlog.MaxRevocationLookups {
			break
		}
	}
	return subjects, o.generation
}

func (o *oldRevocations) finish(subjects []string, generation uint64, times []time.Time, err error) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if generation != o.generation {
		return // they are still queued
	}
	for i, subject := range subjects {
		l := o.queued[subject]
		if l.err = err; err == nil {
			l.cutoff = cutoffOf(times[i])
			o.putLocked(hashSubject(subject), l.cutoff)
		}
		close(l.done)
		delete(o.queued, subject)
	}
	if len(o.queued) == 0 {
		o.queued = nil // a map never shrinks
	}
}

// raiseHorizon records that the set may lack revocations up to cutoff. It calls updateCache with o.mu
// held. Only Follow calls it.
func (o *oldRevocations) raiseHorizon(cutoff int64, updateCache func()) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.horizon.Store(max(o.horizon.Load(), cutoff))
	o.generation++
	updateCache()
}

// prune drops the revocations that the store has among its old ones, and the cached results that no
// token has needed since the previous call.
func (r *Revocations) prune(newestOld time.Time) {
	now, limit := time.Now().Unix(), cutoffOf(newestOld)
	r.mu.Lock()
	defer r.mu.Unlock()
	var dropped []string
	var horizon int64
	for subject, entry := range r.subjects {
		if entry.until < now && entry.cutoff < limit {
			dropped, horizon = append(dropped, subject), max(horizon, entry.cutoff)
			delete(r.subjects, subject)
		}
	}
	if len(dropped) > len(r.subjects) { // a map never shrinks
		r.subjects = maps.Collect(maps.All(r.subjects))
	}
	r.old.raiseHorizon(horizon, func() {
		r.old.older, r.old.newer = r.old.newer, nil
		for _, subject := range dropped {
			delete(r.old.older, hashSubject(subject))
		}
	})
}

// recoverSkipped handles revocations up to newestOld that became old before the set could read them:
// at startup, or in an outage that outlasts their retention. Open calls do not check their tokens for
// old revocations again, so it adds those of their subjects.
func (r *Revocations) recoverSkipped(ctx context.Context, source backlog.RevocationReader, newestOld time.Time) error {
	r.old.raiseHorizon(cutoffOf(newestOld), func() { r.old.newer, r.old.older = nil, nil })
	r.mu.RLock()
	watched := slices.Collect(maps.Keys(r.watchers))
	r.mu.RUnlock()
	for subjects := range slices.Chunk(watched, backlog.MaxRevocationLookups) {
		times, err := lookUp(ctx, source, subjects)
		if err != nil {
			return err
		}
		for i, created := range times {
			if !created.IsZero() {
				r.Add(subjects[i], created, created)
			}
		}
	}
	return nil
}
