package auth

import (
	"container/list"
	"errors"
	"maps"
	"sync"
	"sync/atomic"
	"time"
)

const (
	// issuerSkew is how far the clock of a token's issuer may differ from the store's clock.
	issuerSkew = 2 * time.Second
	// pruneInterval is the minimum time between scans for revocations that no longer hold.
	pruneInterval = time.Hour
)

// ErrRevocationsNotLoaded means that a token cannot be checked yet. A retry may succeed.
var ErrRevocationsNotLoaded = errors.New("revocations are not loaded yet")

// RevokedError is an [ErrExpired] for a token that was revoked.
type RevokedError struct {
	// RetryIn is how long to wait before getting another token, which would otherwise count as
	// revoked too. It is zero if there is no need to wait.
	RetryIn time.Duration
}

func (e *RevokedError) Error() string { return "token revoked" }

// Unwrap returns ErrExpired.
func (e *RevokedError) Unwrap() error { return ErrExpired }

// Revocations holds the revoked subjects, and the open calls by subject. It is safe for
// concurrent use. A nil Revocations is loaded and revokes nothing.
type Revocations struct {
	loaded   atomic.Bool
	rejected atomic.Uint64

	mu        sync.RWMutex // guards the fields below
	subjects  map[string]revocation
	watchers  map[string]*list.List // of func()
	nextPrune time.Time
}

// revocation applies to tokens issued at or before cutoff. Both times are in Unix seconds,
// which is the precision of the "iat" claim.
type revocation struct{ cutoff, until int64 }

// NewRevocations returns an empty set that is not loaded yet.
func NewRevocations() *Revocations {
	return &Revocations{subjects: map[string]revocation{}, watchers: map[string]*list.List{}}
}

// Add records a revocation that was stored at the time "created", and calls the subject's
// watchers. It never weakens an earlier revocation, so repeats and reordering are harmless.
func (r *Revocations) Add(subject string, created, until time.Time) {
	var wakes []func()
	r.mu.Lock()
	if now := time.Now(); now.After(r.nextPrune) {
		r.nextPrune = now.Add(pruneInterval)
		maps.DeleteFunc(r.subjects, func(_ string, entry revocation) bool { return entry.until < now.Unix() })
	}
	old := r.subjects[subject]
	r.subjects[subject] = revocation{max(old.cutoff, created.Add(issuerSkew).Unix()), max(old.until, until.Unix())}
	if watchers := r.watchers[subject]; watchers != nil {
		for e := watchers.Front(); e != nil; e = e.Next() {
			wakes = append(wakes, e.Value.(func()))
		}
	}
	r.mu.Unlock()
	for _, wake := range wakes {
		wake()
	}
}

// MarkLoaded records that every revocation that was stored at startup has been added.
func (r *Revocations) MarkLoaded() { r.loaded.Store(true) }

// Loaded reports whether MarkLoaded has been called.
func (r *Revocations) Loaded() bool { return r == nil || r.loaded.Load() }

// Check returns a *RevokedError if a token is revoked, or ErrRevocationsNotLoaded. The zero
// issue time precedes every revocation. A token without a subject cannot be revoked.
func (r *Revocations) Check(subject string, issued time.Time) error {
	if r == nil || subject == "" {
		return nil
	}
	if !r.Loaded() {
		return ErrRevocationsNotLoaded
	}
	r.mu.RLock()
	entry, found := r.subjects[subject]
	r.mu.RUnlock()
	if !found || issued.Unix() > entry.cutoff || time.Now().Unix() > entry.until {
		return nil
	}
	r.rejected.Add(1)
	retryIn := time.Until(time.Unix(entry.cutoff+1, 0))
	if retryIn <= 0 {
		retryIn += issuerSkew // an issuer whose clock is behind has not passed the cutoff yet
	}
	return &RevokedError{RetryIn: max(0, (retryIn + time.Millisecond - 1).Truncate(time.Millisecond))}
}

// Watch calls wake whenever the result of Check for the subject may have changed, until stop is
// called. If the subject already has a revocation, Watch calls wake before it returns, so that a
// revocation between Check and Watch is not missed. wake must not block, and may race with stop.
func (r *Revocations) Watch(subject string, wake func()) (stop func()) {
	if r == nil || subject == "" {
		return func() {}
	}
	r.mu.Lock()
	watchers := r.watchers[subject]
	if watchers == nil {
		watchers = list.New()
		r.watchers[subject] = watchers
	}
	element := watchers.PushBack(wake)
	_, found := r.subjects[subject]
	r.mu.Unlock()
	if found {
		wake()
	}
	return func() {
		r.mu.Lock()
		defer r.mu.Unlock()
		watchers.Remove(element)
		if watchers.Len() == 0 {
			delete(r.watchers, subject)
		}
	}
}

// Stats returns the number of subjects in memory, and how often Check has found a revoked token.
func (r *Revocations) Stats() (subjects int, rejected uint64) {
	if r == nil {
		return 0, 0
	}
	r.mu.RLock()
	defer r.mu.RUnlock()
	return len(r.subjects), r.rejected.Load()
}
