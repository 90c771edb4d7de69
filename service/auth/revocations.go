package auth

import (
	"cmp"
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
	// defaultMaxAge is how long a list stays current after a read of the store began.
	defaultMaxAge = 10 * time.Second
)

// ErrRevocationsStale means that a token cannot be checked, because the revocations have not been
// read recently, or not at all. A retry may succeed.
var ErrRevocationsStale = errors.New("revocations are not up to date")

// RevokedError is an [ErrExpired] for a token that was revoked.
type RevokedError struct {
	// RetryIn is how long to wait before getting another token, which would otherwise count as
	// revoked too. It is zero if there is no need to wait.
	RetryIn time.Duration
	// NoIssueTime is true if the token has no "iat" claim. The issuer's next token is then likely to
	// count as revoked too, however long the client waits.
	NoIssueTime bool

	subject string
}

// Error returns a message that is safe to send to the client.
func (e *RevokedError) Error() string {
	if e.NoIssueTime {
		return `token has no "iat" claim, so it counts as issued before its subject was revoked; sign tokens with "iat"`
	}
	return "token revoked"
}

// Unwrap returns ErrExpired.
func (e *RevokedError) Unwrap() error { return ErrExpired }

// Revocations holds the revoked subjects, and the open calls by subject. It is safe for
// concurrent use. A nil Revocations is never stale and revokes nothing.
type Revocations struct {
	maxAge   time.Duration
	staleAt  atomic.Pointer[time.Time]
	rejected atomic.Uint64

	mu         sync.RWMutex // guards the fields below
	subjects   map[string]revocation
	watchers   map[string]*list.List // of func()
	nextPrune  time.Time
	staleTimer *time.Timer // calls the watchers at staleAt
}

// revocation applies to tokens issued at or before cutoff. Both times are in Unix seconds,
// which is the precision of the "iat" claim.
type revocation struct{ cutoff, until int64 }

// NewRevocations returns an empty set, which is stale until [Revocations.MarkCurrent] is called.
// maxAge is how long each such call holds; zero means 10 seconds.
func NewRevocations(maxAge time.Duration) *Revocations {
	r := &Revocations{maxAge: cmp.Or(maxAge, defaultMaxAge), subjects: map[string]revocation{}, watchers: map[string]*list.List{}}
	r.staleAt.Store(&time.Time{})
	return r
}

// MaxAge returns how long the set stays current after a read.
func (r *Revocations) MaxAge() time.Duration { return r.maxAge }

// Add records a revocation that was stored at the time "created", and calls the subject's
// watchers. It never weakens an earlier revocation, so repeats and reordering are harmless.
func (r *Revocations) Add(subject string, created, until time.Time) {
	r.mu.Lock()
	if now := time.Now(); now.After(r.nextPrune) {
		r.nextPrune = now.Add(pruneInterval)
		maps.DeleteFunc(r.subjects, func(_ string, entry revocation) bool { return entry.until < now.Unix() })
	}
	old := r.subjects[subject]
	r.subjects[subject] = revocation{max(old.cutoff, created.Add(issuerSkew).Unix()), max(old.until, until.Unix())}
	wakes := r.appendWatchersLocked(nil, subject)
	r.mu.Unlock()
	for _, wake := range wakes {
		wake()
	}
}

func (r *Revocations) appendWatchersLocked(wakes []func(), subject string) []func() {
	if watchers := r.watchers[subject]; watchers != nil {
		for e := watchers.Front(); e != nil; e = e.Next() {
			wakes = append(wakes, e.Value.(func()))
		}
	}
	return wakes
}

// MarkCurrent records that every revocation that was stored before asOf has been added. If the set
// was stale, it calls all watchers.
func (r *Revocations) MarkCurrent(asOf time.Time) {
	staleAt := asOf.Add(r.maxAge)
	r.mu.Lock()
	previous := r.staleAt.Swap(&staleAt)
	if r.staleTimer != nil {
		r.staleTimer.Stop()
	}
	r.staleTimer = time.AfterFunc(time.Until(staleAt), r.wakeAll)
	r.mu.Unlock()
	if !time.Now().Before(*previous) {
		r.wakeAll()
	}
}

func (r *Revocations) wakeAll() {
	var wakes []func()
	r.mu.RLock()
	for subject := range r.watchers {
		wakes = r.appendWatchersLocked(wakes, subject)
	}
	r.mu.RUnlock()
	for _, wake := range wakes {
		wake()
	}
}

// Stale reports whether the set is too old to be trusted at the time now. It compares times instead
// of relying on a timer, so that a process that was suspended is stale as soon as it continues.
func (r *Revocations) Stale(now time.Time) bool { return r != nil && !now.Before(*r.staleAt.Load()) }

// Overdue reports whether the set is at least halfway to being stale at the time now.
func (r *Revocations) Overdue(now time.Time) bool { return r != nil && r.Stale(now.Add(r.maxAge/2)) }

// Paused reports whether the subject's open calls must deliver nothing, because the set is stale.
// Call it before looking for a revocation: the read that ends a pause may also revoke the subject.
func (r *Revocations) Paused(subject string, now time.Time) bool {
	return subject != "" && r.Stale(now)
}

// Check returns a *RevokedError if a token is known to be revoked, and otherwise
// ErrRevocationsStale if the set is stale. The zero issue time precedes every revocation. A token
// without a subject cannot be revoked.
func (r *Revocations) Check(subject string, issued time.Time) error {
	if r == nil || subject == "" {
		return nil
	}
	now := time.Now()
	stale := r.Stale(now)
	r.mu.RLock()
	entry, found := r.subjects[subject]
	r.mu.RUnlock()
	if !found || issued.Unix() > entry.cutoff || now.Unix() > entry.until {
		if stale {
			return ErrRevocationsStale
		}
		return nil
	}
	r.rejected.Add(1)
	retryIn := time.Until(time.Unix(entry.cutoff+1, 0))
	if retryIn <= 0 {
		retryIn += issuerSkew // an issuer whose clock is behind has not passed the cutoff yet
	}
	return &RevokedError{
		RetryIn:     max(0, (retryIn + time.Millisecond - 1).Truncate(time.Millisecond)),
		NoIssueTime: issued.IsZero(),
		subject:     subject,
	}
}

// Watch calls wake whenever the subject is revoked or the set becomes stale or current, until stop is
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
