package livemap

import (
	"cmp"
	"context"
	"fmt"
	"runtime/debug"
	"sync"
	"sync/atomic"
	"time"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/turns"
	"github.com/fanfare-io/fanfare/backlog/wait"
)

const (
	// DefaultMaxBytes is the default of [Config.MaxBytes].
	DefaultMaxBytes = 256 << 20
	// MemoryRetryDelay is how long a client should wait after a [MemoryError].
	MemoryRetryDelay = 10 * time.Second
)

// Config configures a [Set].
type Config struct {
	// Feed keeps a copy current until ctx ends. If it returns earlier, its error ends the watchers.
	Feed func(ctx context.Context, c *Copy) error
	// EncodeRemoval returns the bytes that tell a watcher to remove a stream.
	EncodeRemoval func(backlog.StreamName) []byte
	// MaxBytes limits the memory of all copies. One identity may use half.
	MaxBytes int64
	// FeedBytes is the memory that each running Feed uses.
	FeedBytes int64
	// StartTimeout is how long a new watcher waits for its check. Default: 10 s.
	StartTimeout time.Duration
}

// MemoryError ends a watcher whose copy does not fit in [Config.MaxBytes], or in its identity's half.
// A later attempt may succeed.
type MemoryError struct {
	Limit int64
	// Identity is empty if the limit is that of the whole Set.
	Identity string
}

func (e *MemoryError) Error() string {
	owner := "the server"
	if e.Identity != "" {
		owner = "one identity"
	}
	return fmt.Sprintf("watch memory limit reached (%d MiB for %s); watch fewer or smaller prefixes, or retry later", e.Limit>>20, owner)
}

// Set holds the copies of the watched prefixes. It is safe for concurrent use.
type Set struct {
	cfg       Config
	wakeToken *turns.Token
	tasks     sync.WaitGroup
	// watchers is read without mu, so that a bus pays almost nothing while there are none.
	watchers atomic.Int64

	mu     sync.RWMutex // guards the fields below
	copies map[backlog.Prefix]*Copy
	// lengths counts the copies by the length of their scope prefixes.
	lengths  [backlog.MaxScopeBytes + 1]int
	accounts map[string]*account // by identity
	bytes    int64
}

// account holds the copies that one identity pays for. A shared copy counts against the identity that
// created it and, once that one has left, against another of its watchers.
type account struct {
	identity string
	copies   map[*Copy]struct{}
	bytes    int64
	// readSlot is a semaphore that gives the identity one store read at a time.
	readSlot chan struct{}
}

// NewSet returns an empty Set.
func NewSet(cfg Config) *Set {
	cfg.MaxBytes = cmp.Or(cfg.MaxBytes, DefaultMaxBytes)
	cfg.StartTimeout = cmp.Or(cfg.StartTimeout, 10*time.Second)
	return &Set{cfg: cfg, wakeToken: turns.NewToken(), copies: map[backlog.Prefix]*Copy{}, accounts: map[string]*account{}}
}

// Watch adds a watcher to a valid prefix without blocking. The caller must close it. An empty identity
// may use all of the memory. wake is called when [Watcher.Next] may have something new, also while
// locks are held and shortly after Close. It must neither block nor call this package.
func (s *Set) Watch(prefix backlog.Prefix, identity string, wake func()) *Watcher {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.watchers.Add(1)
	c := s.copies[prefix]
	if c == nil {
		c = s.startCopyLocked(prefix)
	}
	w := c.join(identity, wake)
	s.settleLocked(c)
	return w
}

func (s *Set) startCopyLocked(prefix backlog.Prefix) *Copy {
	ctx, cancel := context.WithCancel(context.Background())
	c := newCopy(s, prefix, cancel)
	s.copies[prefix] = c
	s.lengths[len(prefix.ScopePrefix)]++
	s.tasks.Go(func() {
		var err error
		defer func() {
			if p := recover(); p != nil {
				err = fmt.Errorf("panic: %v\n%s", p, debug.Stack())
			}
			s.mu.Lock()
			defer s.mu.Unlock()
			c.endWatchers(err, func(*Watcher) bool { return true })
			s.settleLocked(c)
		}()
		err = cmp.Or(s.cfg.Feed(ctx, c), context.Canceled)
	})
	return c
}

// Wait waits for the goroutines of the copies. All watchers must have been closed.
func (s *Set) Wait() { s.tasks.Wait() }

// Stats describes a [Set] at one time.
type Stats struct {
	Watchers, Prefixes int
	// Bytes counts against Config.MaxBytes.
	Bytes int64
}

// Stats returns the current numbers.
func (s *Set) Stats() Stats {
	s.mu.RLock()
	defer s.mu.RUnlock()
	return Stats{Watchers: int(s.watchers.Load()), Prefixes: len(s.copies), Bytes: s.bytes}
}

// copiesOf appends the copies whose prefixes contain the stream.
func (s *Set) copiesOf(stream backlog.StreamName, copies []*Copy) []*Copy {
	if s.watchers.Load() == 0 {
		return copies
	}
	s.mu.RLock()
	defer s.mu.RUnlock()
	for length, count := range s.lengths[:min(len(stream.Scope), backlog.MaxScopeBytes)+1] {
		if count > 0 {
			if c := s.copies[backlog.Prefix{Channel: stream.Channel, ScopePrefix: stream.Scope[:length]}]; c != nil {
				copies = append(copies, c)
			}
		}
	}
	return copies
}

// recheckAll asks the feeds to check their copies. If cause is not nil, it also interrupts them.
func (s *Set) recheckAll(cause error) {
	s.mu.RLock()
	defer s.mu.RUnlock()
	for _, c := range s.copies {
		if cause != nil {
			c.SetInterrupted(cause)
		}
		wait.Signal(c.checkWanted)
	}
}

func (s *Set) settle(c *Copy) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.settleLocked(c)
}

// settleLocked must follow a change to c's size or watchers. It updates the accounts, and ends
// watchers until the limits hold.
func (s *Set) settleLocked(c *Copy) {
	for payer := s.chargeLocked(c); payer != nil && payer.identity != "" && payer.bytes > s.cfg.MaxBytes/2; {
		payer = s.evictLocked(c, &MemoryError{s.cfg.MaxBytes / 2, payer.identity})
	}
	// The identity that uses the most gives way, so that a few cannot lock out all others.
	for s.bytes > s.cfg.MaxBytes {
		largest := &account{}
		for _, a := range s.accounts {
			if a.bytes > largest.bytes || a.bytes == largest.bytes && a == c.payer {
				largest = a
			}
		}
		victim := c
		if c.payer != largest {
			for victim = range largest.copies {
				break
			}
		}
		s.evictLocked(victim, &MemoryError{Limit: s.cfg.MaxBytes})
		s.settleLocked(victim)
	}
}

// evictLocked ends the watchers of the identity that pays for c, and returns the next payer, if any.
func (s *Set) evictLocked(c *Copy, err error) *account {
	c.endWatchers(err, func(w *Watcher) bool { return w.identity == c.payer.identity })
	return s.chargeLocked(c)
}

// chargeLocked charges c's size to one of its watchers, and returns that account. If c has no
// watchers, it drops c and returns nil.
func (s *Set) chargeLocked(c *Copy) *account {
	c.mu.Lock()
	defer c.mu.Unlock()
	if a := c.payer; a != nil {
		a.bytes -= c.charged
		s.bytes -= c.charged
		if c.identities[a.identity] == 0 {
			c.payer = nil
			if delete(a.copies, c); len(a.copies) == 0 {
				delete(s.accounts, a.identity)
			}
		}
	}
	if len(c.watchers) == 0 {
		if s.copies[c.prefix] == c {
			delete(s.copies, c.prefix)
			s.lengths[len(c.prefix.ScopePrefix)]--
			c.dropLocked()
		}
		return nil
	}
	if c.payer == nil {
		identity := c.watchers[0].identity
		if s.accounts[identity] == nil {
			s.accounts[identity] = &account{identity: identity, copies: map[*Copy]struct{}{}, readSlot: make(chan struct{}, 1)}
		}
		c.payer = s.accounts[identity]
		c.payer.copies[c] = struct{}{}
	}
	c.charged = c.chargeLocked()
	c.payer.bytes += c.charged
	s.bytes += c.charged
	return c.payer
}
