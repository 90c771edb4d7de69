package limits

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"math"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/semaphore"
	"golang.org/x/time/rate"
)

// Defaults for the fields of [Quota].
const (
	DefaultSubscriptions = 1000
	DefaultCalls         = 256
	DefaultPublishRate   = 8 << 20
)

const (
	// An identity may run Quota.Calls divided by readLimitDivisor large queries at a time
	// (see Account.BeginRead), but at least minReads.
	readLimitDivisor = 128
	minReads         = 2
	// An identity may have Quota.Calls times queuedWritesPerCall frames and tasks in the
	// store's commit queues, and as many task updates. By default, that is a fifth of a queue.
	// The call quota alone is not enough, because one call can carry thousands of writes.
	queuedWritesPerCall = 8
	// Every request counts as at least minPublishBytes toward the publish rate,
	// because small frames cost the store more than their size suggests.
	minPublishBytes = 256
	// A join counts as joinBytes toward the publish rate. It can create a stream, and it stores
	// a member and two presence changes, in which JSON escapes can enlarge the info sixfold.
	joinBytes = 128 << 10
	// The messages that Account.BeginQueue counts may total minQueueCapacityBytes or
	// Quota.PublishRate bytes, whichever is larger.
	minQueueCapacityBytes = 64 << 20
	// minSweepThreshold is the number of accounts that must exist before idle accounts are
	// removed.
	minSweepThreshold = 1024
)

// Quota holds the resource limits of one identity in one process.
type Quota struct {
	// Subscriptions limits concurrent subscriptions. Each Subscribe call, Session call,
	// subscription within a session, and server-sent event stream counts as one.
	Subscriptions int `json:"subscriptions,omitempty"`
	// Calls limits all other concurrent calls, whether unary or streaming.
	Calls int `json:"calls,omitempty"`
	// PublishRate limits published frames and enqueued tasks, in bytes per second. It is also
	// the burst size and the maximum number of bytes that may be waiting for a database
	// commit.
	PublishRate int `json:"publish_rate,omitempty"`
}

func (q Quota) maxQueuedWrites() int {
	return min(q.Calls, math.MaxInt/queuedWritesPerCall) * queuedWritesPerCall
}

func (q Quota) maxConns() int {
	return min(q.Subscriptions, math.MaxInt/2) + min(q.Calls, math.MaxInt/2)
}

// Max returns the larger value of each field.
func (q Quota) Max(other Quota) Quota {
	return Quota{max(q.Subscriptions, other.Subscriptions), max(q.Calls, other.Calls), max(q.PublishRate, other.PublishRate)}
}

// Caller identifies the owner of a quota. The zero value is exempt from quotas.
type Caller struct {
	// ID names the identity. It appears in logs, so it must not be a secret.
	ID string
	// Quota can raise the server's default limits. Fields that are lower than the default are
	// ignored. Callers with the same ID and the same effective limits share an [Account].
	Quota Quota
}

// Error reports an exhausted quota. Its text is meant for the client. The code that returns
// the error to the client must also call [Recorder.Record].
type Error struct {
	Limit Limit
	// Value is the size of the quota.
	Value int
	// Identity is the caller's ID.
	Identity string
}

var quotaUnits = map[Limit]string{QuotaSubscriptions: "subscriptions", QuotaCalls: "concurrent calls", QuotaPublishRate: "published bytes per second"}

func (e *Error) Error() string {
	if e.Limit == QuotaConnections {
		return fmt.Sprintf("quota of %d connections per identity reached; reuse connections, or raise quota.calls in the token", e.Value)
	}
	name := string(e.Limit)
	return fmt.Sprintf("quota of %d %s per identity reached; retry later, or raise %s in the token or --%s on the server",
		e.Value, quotaUnits[e.Limit], strings.Replace(name, "_", ".", 1), strings.ReplaceAll(name, "_", "-"))
}

// Quotas tracks the usage of all identities. It is safe for concurrent use. A nil Quotas
// exempts every caller.
type Quotas struct {
	defaults       Quota
	throttledCount atomic.Uint64

	mu             sync.Mutex
	accounts       map[Caller]*Account
	sweepThreshold int // number of accounts that triggers the next sweep
}

// NewQuotas returns Quotas with the given defaults. Zero fields select the package's
// defaults.
func NewQuotas(defaults Quota) *Quotas {
	return &Quotas{accounts: make(map[Caller]*Account), defaults: Quota{
		Subscriptions: cmp.Or(defaults.Subscriptions, DefaultSubscriptions),
		Calls:         cmp.Or(defaults.Calls, DefaultCalls),
		PublishRate:   cmp.Or(defaults.PublishRate, DefaultPublishRate),
	}}
}

// Acquire reserves one unit of QuotaSubscriptions or QuotaCalls without blocking. It
// returns the caller's account, which is nil for an exempt caller, or an [*Error]. The
// account is valid until the matching [Account.Release].
func (q *Quotas) Acquire(caller Caller, limit Limit) (*Account, error) {
	return q.acquire(caller, limit, math.MaxInt)
}

// AcquireConn is like Acquire, for QuotaConnections. A caller may hold one connection for each
// subscription and call in its quota. Unless that quota was raised, the caller gets at most half
// of the port's total connections.
func (q *Quotas) AcquireConn(caller Caller, total int) (*Account, error) {
	if q != nil && caller.Quota.Max(q.defaults).maxConns() == q.defaults.maxConns() {
		total /= 2
	}
	return q.acquire(caller, QuotaConnections, total)
}

// acquire implements Acquire. ceiling caps the size of the quota.
func (q *Quotas) acquire(caller Caller, limit Limit, ceiling int) (*Account, error) {
	if q == nil || caller.ID == "" {
		return nil, nil
	}
	caller.Quota = caller.Quota.Max(q.defaults)
	q.mu.Lock()
	defer q.mu.Unlock()
	a := q.accounts[caller]
	if a == nil {
		q.sweepLocked()
		a = q.newAccount(caller)
		q.accounts[caller] = a
	}
	used, size := a.usage(limit)
	size = min(size, ceiling)
	if used.Load() >= int64(size) {
		return nil, &Error{Limit: limit, Value: size, Identity: caller.ID}
	}
	used.Add(1)
	return a, nil
}

// Account returns the account that the caller has already acquired, or nil for an exempt caller.
func (q *Quotas) Account(caller Caller) *Account {
	if q == nil {
		return nil
	}
	caller.Quota = caller.Quota.Max(q.defaults)
	q.mu.Lock()
	defer q.mu.Unlock()
	return q.accounts[caller]
}

// Throttled returns the number of requests that had to wait for Quota.PublishRate.
func (q *Quotas) Throttled() uint64 {
	if q == nil {
		return 0
	}
	return q.throttledCount.Load()
}

// sweepLocked removes idle accounts if the map has doubled in size since the last
// sweep. An account is kept until its token bucket has refilled, so that a client
// cannot reset its rate limit by reconnecting.
func (q *Quotas) sweepLocked() {
	if len(q.accounts) < q.sweepThreshold {
		return
	}
	maps.DeleteFunc(q.accounts, func(_ Caller, a *Account) bool {
		return a.subscriptions.Load() == 0 && a.calls.Load() == 0 && a.conns.Load() == 0 && a.rate.Tokens() >= float64(a.rate.Burst())
	})
	q.sweepThreshold = max(minSweepThreshold, 2*len(q.accounts))
}

// Account tracks the resource usage of one identity. It is safe for concurrent use. A nil
// Account has no limits.
//
// Methods that wait return ctx's error if ctx ends first. If a Begin method succeeds, the
// caller must call the returned done function exactly once.
type Account struct {
	caller                                    Caller
	subscriptions, calls, conns, waitingBytes atomic.Int64
	reads, updates, uncommittedBytes          *semaphore.Weighted
	rate                                      *rate.Limiter
	throttledCount                            *atomic.Uint64 // shared by all accounts
}

func (q *Quotas) newAccount(caller Caller) *Account {
	quota := caller.Quota
	return &Account{
		throttledCount:   &q.throttledCount,
		caller:           caller,
		reads:            semaphore.NewWeighted(int64(max(minReads, quota.Calls/readLimitDivisor))),
		uncommittedBytes: semaphore.NewWeighted(int64(quota.PublishRate)),
		updates:          semaphore.NewWeighted(int64(quota.maxQueuedWrites())),
		rate:             rate.NewLimiter(rate.Limit(quota.PublishRate), quota.PublishRate),
	}
}

func (a *Account) usage(limit Limit) (used *atomic.Int64, size int) {
	switch limit {
	case QuotaSubscriptions:
		return &a.subscriptions, a.caller.Quota.Subscriptions
	case QuotaConnections:
		return &a.conns, a.caller.Quota.maxConns()
	default:
		return &a.calls, a.caller.Quota.Calls
	}
}

// Retain reserves one more unit of limit, even if that exceeds the quota. Use it to
// keep counting a call that has ended but still holds memory or has work in progress. Each
// Retain must be matched by a Release.
func (a *Account) Retain(limit Limit) {
	if a != nil {
		used, _ := a.usage(limit)
		used.Add(1)
	}
}

// Release returns one unit reserved by [Quotas.Acquire] or [Quotas.AcquireConn].
func (a *Account) Release(limit Limit) {
	if a != nil {
		used, _ := a.usage(limit)
		used.Add(-1)
	}
}

// BeginRead waits until the identity may run another large query. This keeps one identity
// from occupying all of the store's connections.
func (a *Account) BeginRead(ctx context.Context) (done func(), err error) {
	if a == nil {
		return func() {}, nil
	}
	return acquire(ctx, a.reads, 1)
}

// BeginQueue counts a received message of count frames or tasks, which total size bytes, as
// waiting. It returns an [*Error] if too many bytes are already waiting. Call done when
// BeginPublish has returned for all of them.
func (a *Account) BeginQueue(count, size int) (done func(), err error) {
	if a == nil {
		return func() {}, nil
	}
	n := int64(max(size, count*minPublishBytes))
	if rate := a.caller.Quota.PublishRate; a.waitingBytes.Add(n)-n >= int64(max(minQueueCapacityBytes, rate)) {
		a.waitingBytes.Add(-n)
		return nil, &Error{Limit: QuotaPublishRate, Value: rate, Identity: a.caller.ID}
	}
	return func() { a.waitingBytes.Add(-n) }, nil
}

// BeginPublish waits until the identity may store count more frames or tasks, which total
// size bytes. Call done when the store has finished.
func (a *Account) BeginPublish(ctx context.Context, count, size int) (done func(), err error) {
	if a == nil {
		return func() {}, nil
	}
	size = max(size, minPublishBytes)
	if err := a.waitForRate(ctx, size); err != nil {
		return nil, err
	}
	return acquire(ctx, a.uncommittedBytes, a.uncommittedWeight(count, size))
}

// TryPublish is like BeginPublish, but instead of waiting, it counts nothing and returns false.
func (a *Account) TryPublish(count, size int) (done func(), ok bool) {
	if a == nil {
		return func() {}, true
	}
	size = max(size, minPublishBytes)
	weight := a.uncommittedWeight(count, size)
	if !a.uncommittedBytes.TryAcquire(weight) {
		return nil, false
	}
	if !a.rate.AllowN(time.Now(), size) {
		a.uncommittedBytes.Release(weight)
		return nil, false
	}
	return func() { a.uncommittedBytes.Release(weight) }, true
}

// uncommittedWeight gives each write a minimum weight, so that the semaphore limits their number too.
func (a *Account) uncommittedWeight(count, size int) int64 {
	bytesPerSecond, maxWrites := a.caller.Quota.PublishRate, a.caller.Quota.maxQueuedWrites()
	return int64(min(max(size, min(count, maxWrites)*(bytesPerSecond/maxWrites)), bytesPerSecond))
}

// TryJoin counts a join against the publish rate, or returns an [*Error] if the rate does not
// allow it now.
func (a *Account) TryJoin() error {
	if a == nil || a.rate.AllowN(time.Now(), min(joinBytes, a.rate.Burst())) {
		return nil
	}
	return &Error{Limit: QuotaPublishRate, Value: a.caller.Quota.PublishRate, Identity: a.caller.ID}
}

// ChargeJoin is like TryJoin, but never fails. Later requests wait or fail until the excess is
// repaid.
func (a *Account) ChargeJoin() {
	if a != nil {
		a.rate.ReserveN(time.Now(), min(joinBytes, a.rate.Burst()))
	}
}

// BeginUpdate waits until the identity may queue another update of a claimed task. Call done
// when the store has finished, even if the call has ended by then. Updates do not wait for
// publishes, so that a throttled publisher can still extend its leases.
func (a *Account) BeginUpdate(ctx context.Context) (done func(), err error) {
	if a == nil {
		return func() {}, nil
	}
	return acquire(ctx, a.updates, 1)
}

// waitForRate counts size bytes against the publish rate and waits until the rate allows
// them. The bytes count even if ctx is canceled, because the server has already received
// them.
func (a *Account) waitForRate(ctx context.Context, size int) error {
	now := time.Now()
	burst := a.caller.Quota.PublishRate
	var delay time.Duration
	for ; size > 0; size -= burst { // one reservation cannot exceed the burst size
		delay = a.rate.ReserveN(now, min(size, burst)).DelayFrom(now)
	}
	if delay == 0 {
		return nil
	}
	a.throttledCount.Add(1)
	return sleep(ctx, delay)
}

// WaitUnthrottled waits until the identity is no longer over its publish rate. All earlier
// requests count toward that rate, even if they were canceled. Call it before reading a
// call's first request.
func (a *Account) WaitUnthrottled(ctx context.Context) error {
	if a == nil {
		return nil
	}
	return sleep(ctx, a.rate.ReserveN(time.Now(), 0).Delay())
}

func sleep(ctx context.Context, d time.Duration) error {
	if d == 0 {
		return nil
	}
	select {
	case <-time.After(d):
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

func acquire(ctx context.Context, s *semaphore.Weighted, n int64) (release func(), err error) {
	if err := s.Acquire(ctx, n); err != nil {
		return nil, err
	}
	return func() { s.Release(n) }, nil
}
