package auth

import (
	"context"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/wait"
)

const (
	// readsPerMaxAge gives one read every 2 s with the default maximum age of 10 s.
	readsPerMaxAge = 5
	// readTimeout applies to each page and lookup. Two reads can time out, for example on
	// unreachable replicas, before the revocations are stale.
	readTimeout    = 3 * time.Second
	readRetryDelay = 250 * time.Millisecond
	// catchUpTimeout is how long CatchUp holds up the data of all clients. After that, only the clients
	// that can be revoked wait.
	catchUpTimeout = 2 * time.Second
)

// FollowConfig configures [Revocations.Follow]. All fields are required.
type FollowConfig struct {
	// Source is the store, or a replica that reads it.
	Source backlog.RevocationReader
	// OnResult is called after each attempt to read the new revocations, with nil if it succeeded.
	OnResult func(error)
	Logger   *slog.Logger
	Loops    *backlog.Loops
}

// revocationReader is the state that Follow shares with the callers of CatchUp.
type revocationReader struct {
	wakeup chan struct{}
	// cursor is nil until an attempt has succeeded.
	cursor atomic.Pointer[string]
	behind atomic.Bool // changes only under mu

	mu sync.Mutex // guards the fields below
	// attempts counts the attempts that have begun. The set is behind until the one numbered "needed",
	// or a later one, has succeeded.
	attempts, needed uint64
	// stalled is true from a timeout until the next success. CatchUp does not wait meanwhile.
	stalled bool
	// next is closed when an attempt that has not begun yet succeeds. It is nil if nobody waits for that.
	next chan struct{}
	// waiting holds the earlier values of next that are still open.
	waiting []chan struct{}
}

// Follow keeps the set current until ctx is canceled, and then returns nil. Besides serving CatchUp, it
// polls, because a silent connection looks the same as one with nothing to report.
func (r *Revocations) Follow(ctx context.Context, cfg FollowConfig) error {
	var lookups sync.WaitGroup
	defer lookups.Wait()
	lookups.Go(func() { r.old.run(ctx, cfg) })
	defer r.releaseWaiters()
	loop := cfg.Loops.Add("revocations")
	progress := readProgress{set: r, cfg: cfg, nextPrune: time.Now().Add(pruneInterval)}
	for failing := false; ; {
		due := time.After(r.maxAge / readsPerMaxAge)
		attempt := r.reader.begin()
		loop.Begin()
		err := progress.readAll(ctx)
		loop.End(err)
		if ctx.Err() != nil {
			return nil
		}
		if err == nil {
			r.endAttempt(attempt)
		} else if !failing {
			cfg.Logger.Warn("cannot read revocations; retrying", "error", err)
		}
		cfg.OnResult(err)
		if failing = err != nil; failing {
			wait.Sleep(ctx, readRetryDelay)
			continue
		}
		select {
		case <-due:
		case <-r.reader.wakeup:
		case <-ctx.Done():
		}
	}
}

// readProgress is the state of Follow between attempts.
type readProgress struct {
	set       *Revocations
	cfg       FollowConfig
	cursor    string
	newestOld time.Time
	nextPrune time.Time
}

// readAll reads the revocations that are new since the last call. Those in memory stay valid if the
// store loses them in a failover or a restore.
func (p *readProgress) readAll(ctx context.Context) error {
	for {
		start := time.Now()
		readCtx, cancel := context.WithTimeout(ctx, readTimeout)
		page, err := p.cfg.Source.ReadRevocations(readCtx, p.cursor)
		cancel()
		if err != nil {
			return err
		}
		if page.Lost {
			p.cfg.Logger.Error("revocations were deleted from the store; revoke their subjects again")
		}
		if page.Restarted && !page.NewestOld.Equal(p.newestOld) {
			if err := p.set.recoverSkipped(ctx, p.cfg.Source, page.NewestOld); err != nil {
				return err
			}
		}
		p.set.AddAll(page.Revocations)
		p.cursor, p.newestOld = page.Cursor, page.NewestOld
		if page.More {
			continue
		}
		p.set.reader.cursor.Store(&page.Cursor)
		p.set.MarkCurrent(start)
		if start.After(p.nextPrune) {
			p.nextPrune = start.Add(pruneInterval)
			p.set.prune(p.newestOld)
		}
		return nil
	}
}

// Cursor implements [backlog.RevocationFollower].
func (r *Revocations) Cursor() string {
	if cursor := r.reader.cursor.Load(); cursor != nil {
		return *cursor
	}
	return ""
}

// CatchUp implements [backlog.RevocationFollower]. Concurrent calls share a read.
func (r *Revocations) CatchUp() {
	if done := r.reader.request(); done != nil {
		timeout := time.NewTimer(catchUpTimeout)
		defer timeout.Stop()
		select {
		case <-done:
			return
		case <-timeout.C:
		}
	}
	r.fallBehind()
}

// request asks for another attempt. It returns nil if the caller should not wait for it.
func (s *revocationReader) request() <-chan struct{} {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.stalled {
		return nil
	}
	if s.next == nil {
		s.next = make(chan struct{})
		wait.Signal(s.wakeup)
	}
	return s.next
}

func (s *revocationReader) begin() (attempt uint64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.next != nil {
		s.waiting, s.next = append(s.waiting, s.next), nil
	}
	s.attempts++
	return s.attempts
}

// fallBehind pauses deliveries until an attempt that has not begun yet succeeds.
func (r *Revocations) fallBehind() {
	s := &r.reader
	s.mu.Lock()
	s.stalled, s.needed = true, s.attempts+1
	wasBehind := s.behind.Swap(true)
	s.mu.Unlock()
	wait.Signal(s.wakeup)
	if !wasBehind {
		r.wakeAll()
	}
}

// endAttempt records a success.
func (r *Revocations) endAttempt(attempt uint64) {
	s := &r.reader
	s.mu.Lock()
	s.stalled = false
	resumed := attempt >= s.needed && s.behind.Swap(false)
	s.closeWaitingLocked()
	s.mu.Unlock()
	if resumed {
		r.wakeAll()
	}
}

func (s *revocationReader) closeWaitingLocked() {
	for _, done := range s.waiting {
		close(done)
	}
	s.waiting = nil
}

// releaseWaiters keeps CatchUp from delaying a shutdown.
func (r *Revocations) releaseWaiters() {
	r.fallBehind()
	r.reader.begin()
	r.reader.mu.Lock()
	defer r.reader.mu.Unlock()
	r.reader.closeWaitingLocked()
}
