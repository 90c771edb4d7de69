package auth

import (
	"cmp"
	"container/list"
	"errors"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/fanfare-io/fanfare/backlog"
)

const (
	// issuerSkew is how far the clock of a token's issuer may differ from the store's clock.
	issuerSkew = 2 * time.Second
	// defaultMaxAge is how long a list stays current after a read of the store began.
	defaultMaxAge = 10 * time.Second
	// maxBackdating is how far an issuer may set "iat" back. Microsoft Entra ID uses 5 minutes.
	maxBackdating = 10 * time.Minute
	// maxReissueDelay limits RevokedError.ReissueIn, which is too long if the token came from a cache.
	maxReissueDelay = 30 * time.Second
	// maxRecentBytes limits the revocations that Since can list, so that they fit beside a frame.
	maxRecentBytes = 8 << 10
)

// ErrRevocationsStale means that a token cannot be checked, because the revocations have not been
// read recently, or not at all. A retry may succeed.
var ErrRevocationsStale = errors.New("revocations are not up to date")

// RevokedError is an [ErrExpired] for a token that was revoked.
type RevokedError struct {
	// RetryIn is how long to wait before getting another token, which would otherwise count as
	// revoked too. It is zero if there is no need to wait.
	RetryIn time.Duration
	// ReissueIn is how long to wait before getting another token if this one is new, which shows that
	// its issuer backdates tokens. It is zero if the token is too old to be new.
	ReissueIn time.Duration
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

// Revocations holds the recent revocations of a store, and the open calls by subject. [Revocations.Follow]
// keeps it current. It is safe for concurrent use. A nil Revocations is never stale and revokes nothing.
//
// A revoked token must get no data that committed with its revocation or later. Whoever receives data
// from the store therefore calls [Revocations.CatchUp] before passing it on, unless the data cannot be
// newer than the set. Whoever sends data checks the token after taking the data, with
// [Revocations.CheckDelivery] or a watcher.
type Revocations struct {
	maxAge   time.Duration
	staleAt  atomic.Pointer[time.Time]
	rejected atomic.Uint64
	added    atomic.Uint64 // changes only under mu
	reader   revocationReader
	old      oldRevocations

	mu         sync.RWMutex // guards the fields below
	subjects   map[string]revocation
	watchers   map[string]*list.List // of func(), by subject or everySubject
	staleTimer *time.Timer           // calls the watchers at staleAt
	// recent holds the revocations that were added last.
	recent      []backlog.Revocation
	recentBytes int
	// newestUnlisted is the time of the newest revocation that has left recent.
	newestUnlisted time.Time
}

// everySubject is the key of the watchers from WatchAll.
const everySubject = ""

// revocation applies to tokens issued at or before cutoff and, until the second time, to tokens
// without an issue time. Both are in Unix seconds, which is the precision of the "iat" claim.
type revocation struct{ cutoff, until int64 }

func cutoffOf(created time.Time) int64 { return created.Add(issuerSkew).Unix() }

// NewRevocations returns an empty set, which is stale until [Revocations.MarkCurrent] is called.
// maxAge is how long each such call holds; zero means 10 seconds.
func NewRevocations(maxAge time.Duration) *Revocations {
	r := &Revocations{maxAge: cmp.Or(maxAge, defaultMaxAge), subjects: map[string]revocation{}, watchers: map[string]*list.List{}}
	r.staleAt.Store(&time.Time{})
	r.reader.wakeup, r.old.wakeup = make(chan struct{}, 1), make(chan struct{}, 1)
	return r
}

// MaxAge returns how long the set stays current after a read.
func (r *Revocations) MaxAge() time.Duration { return r.maxAge }

// Add records a revocation and calls the subject's watchers. It never weakens an earlier revocation,
// so repeats and reordering are harmless.
func (r *Revocations) Add(subject string, created, until time.Time) {
	r.AddAll([]backlog.Revocation{{Subject: subject, Created: created, Until: until}})
}

// AddAll is like Add.
func (r *Revocations) AddAll(revocations []backlog.Revocation) {
	if len(revocations) == 0 {
		return
	}
	r.mu.Lock()
	wakes := r.appendWatchersLocked(nil, everySubject)
	for _, added := range revocations {
		old := r.subjects[added.Subject]
		r.subjects[added.Subject] = revocation{max(old.cutoff, cutoffOf(added.Created)), max(old.until, added.Until.Unix())}
		wakes = r.appendWatchersLocked(wakes, added.Subject)
		r.rememberLocked(added)
	}
	r.added.Add(uint64(len(revocations)))
	r.mu.Unlock()
	for _, wake := range wakes {
		wake()
	}
}

func (r *Revocations) rememberLocked(added backlog.Revocation) {
	const overhead = 32 // bytes, for the encoded times
	r.recent = append(r.recent, added)
	for r.recentBytes += len(added.Subject) + overhead; r.recentBytes > maxRecentBytes; r.recent = r.recent[1:] {
		r.recentBytes -= len(r.recent[0].Subject) + overhead
		if r.recent[0].Created.After(r.newestUnlisted) {
			r.newestUnlisted = r.recent[0].Created
		}
	}
}

// Added returns how many revocations have been added. A token that has passed Check needs no other
// check for revocation until this number changes.
func (r *Revocations) Added() uint64 {
	if r == nil {
		return 0
	}
	return r.added.Load()
}

// Since returns the revocations that have been added since Added returned "from", and the number to pass
// next time. If they are too many to list, it returns none, and complete is false.
func (r *Revocations) Since(from uint64) (added []backlog.Revocation, complete bool, next uint64) {
	r.mu.RLock()
	defer r.mu.RUnlock()
	next = r.added.Load()
	if next-from > uint64(len(r.recent)) {
		return nil, false, next
	}
	return slices.Clone(r.recent[len(r.recent)-int(next-from):]), true, next
}

// Latest returns the revocations of the last period, or as many as Since can list. It also returns the
// time of the newest other revocation that has been added, and the result of Added.
func (r *Revocations) Latest(period time.Duration) (listed []backlog.Revocation, newestOther time.Time, added uint64) {
	r.mu.RLock()
	defer r.mu.RUnlock()
	newestOther, now := r.newestUnlisted, time.Now()
	for _, recent := range r.recent {
		if period > 0 && now.Sub(recent.Created) < period {
			listed = append(listed, recent)
		} else if recent.Created.After(newestOther) {
			newestOther = recent.Created
		}
	}
	return listed, newestOther, r.added.Load()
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

// Behind reports whether data may have arrived before a revocation that applies to it, because
// CatchUp has timed out.
func (r *Revocations) Behind() bool { return r != nil && r.reader.behind.Load() }

// Incomplete reports whether the set is stale or behind.
func (r *Revocations) Incomplete(now time.Time) bool { return r.Behind() || r.Stale(now) }

// Paused reports whether the subject's open calls must deliver nothing, because the set is incomplete.
// Call it before looking for a revocation: the read that ends a pause may also revoke the subject.
func (r *Revocations) Paused(subject string, now time.Time) bool {
	return subject != "" && r.Incomplete(now)
}

// Check returns a *RevokedError if a token has a recent revocation, and otherwise ErrRevocationsStale if
// the set is stale. A token without a subject cannot be revoked. When a token is first presented, also
// call [Revocations.CheckOld].
func (r *Revocations) Check(subject string, issued time.Time) error {
	if r == nil || subject == "" {
		return nil
	}
	now := time.Now()
	stale := r.Stale(now)
	r.mu.RLock()
	entry, found := r.subjects[subject]
	r.mu.RUnlock()
	switch {
	case found && issued.Unix() <= entry.cutoff && (hasIssueTime(issued) || now.Unix() <= entry.until):
		return r.reject(subject, issued, entry.cutoff)
	case stale:
		return ErrRevocationsStale
	default:
		return nil
	}
}

// CheckDelivery is like Check, for data that has just been read. It also fails while the set is behind.
func (r *Revocations) CheckDelivery(subject string, issued time.Time) error {
	behind := subject != "" && r.Behind()
	if err := r.Check(subject, issued); err != nil || !behind {
		return err
	}
	return ErrRevocationsStale
}

// hasIssueTime also rejects 0, which stands for a missing time in a signed URL.
func hasIssueTime(issued time.Time) bool { return issued.Unix() > 0 }

func (r *Revocations) reject(subject string, issued time.Time, cutoff int64) error {
	r.rejected.Add(1)
	firstValid := time.Unix(cutoff+1, 0)
	retryIn := time.Until(firstValid)
	if retryIn <= 0 {
		retryIn += issuerSkew // an issuer whose clock is behind has not passed the cutoff yet
	}
	err := &RevokedError{
		RetryIn:     max(0, (retryIn + time.Millisecond - 1).Truncate(time.Millisecond)),
		NoIssueTime: issued.IsZero(),
		subject:     subject,
	}
	if time.Since(issued) <= maxBackdating {
		err.ReissueIn = min(firstValid.Sub(issued.Truncate(time.Second)), maxReissueDelay)
	}
	return err
}

// Watch calls wake whenever the subject is revoked or the set becomes incomplete or current, until stop
// is called. If the subject already has a revocation, Watch calls wake before it returns, so that a
// revocation between Check and Watch is not missed. wake must not block, and may race with stop.
func (r *Revocations) Watch(subject string, wake func()) (stop func()) {
	if r == nil || subject == "" {
		return func() {}
	}
	return r.watch(subject, wake)
}

// WatchAll is like Watch, for the revocations of every subject.
func (r *Revocations) WatchAll(wake func()) (stop func()) { return r.watch(everySubject, wake) }

func (r *Revocations) watch(subject string, wake func()) (stop func()) {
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
