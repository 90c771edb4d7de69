package livemap

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"math/rand/v2"
	"slices"
	"sync/atomic"
	"time"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/logsample"
	"github.com/fanfare-io/fanfare/backlog/wait"
)

// Limits of one prefix. They count the streams that have a frame, and those frames as encoded.
const (
	MaxStreams    = 10_000
	MaxFrameBytes = 16 << 20
)

// DefaultCheckInterval is the default of [StoreConfig.CheckInterval].
const DefaultCheckInterval = 20 * time.Second

const (
	// A page is one read, and so one turn of a copy.
	pageStreams = 1000
	pageBytes   = 1 << 20
	// maxReads is the number of concurrent reads. They share connections with replays.
	maxReads    = 2
	readTimeout = 15 * time.Second
	// retryDelay is the mean wait after a failed read.
	retryDelay = time.Second
	// storeFeedBytes estimates the memory of an empty copy and its goroutine.
	storeFeedBytes = 8 << 10
)

var (
	// ErrTooLarge ends the watchers of a prefix that exceeds MaxStreams or MaxFrameBytes.
	ErrTooLarge = errors.New("prefix is too large to watch")
	// ErrNotListening interrupts the copies while the bus has no session.
	ErrNotListening = errors.New("listener is not connected")
)

// StoreConfig configures a [StoreFeed]. Zero values select the defaults.
type StoreConfig struct {
	// MaxBytes is as in [Config].
	MaxBytes int64
	// CheckInterval is the longest time between two checks of a copy. It bounds the delay of a change
	// that is not announced, such as an expiry, or any change while the replica polls.
	CheckInterval time.Duration
	// Logger receives warnings. Default: discard.
	Logger *slog.Logger
	// Loops, if not nil, tracks the reads as "watch_reader".
	Loops *backlog.Loops

	// Tests lower these limits.
	maxStreams, maxFrameBytes, pageStreams int
}

// StoreFeed is a [Set] whose copies follow a store. It must receive the events of the store's bus.
//
// Announcements can be late, and stream epochs have no order. An announced frame is therefore used
// only if it follows an entry of the same stream epoch. After any other announcement, the feed reads
// the stream. A check lists the positions under the prefix, and reads the streams that differ.
type StoreFeed struct {
	*Set
	store   backlog.HeadReader
	encode  func(*backlog.Head) []byte
	cfg     StoreConfig
	loop    *backlog.Loop
	sampler logsample.Sampler
	// readSlots is a semaphore.
	readSlots chan struct{}
	// session is nil while the bus is disconnected.
	session      atomic.Pointer[backlog.ListenSession]
	storeFailing atomic.Bool
}

var _ backlog.Sink = (*StoreFeed)(nil)

// NewStoreFeed returns a StoreFeed without copies. encode returns the bytes that watchers send for a
// head, or for a removal if the head has no frame.
func NewStoreFeed(store backlog.HeadReader, encode func(*backlog.Head) []byte, cfg StoreConfig) *StoreFeed {
	cfg.CheckInterval = cmp.Or(cfg.CheckInterval, DefaultCheckInterval)
	cfg.Logger = cmp.Or(cfg.Logger, slog.New(slog.DiscardHandler))
	cfg.maxStreams, cfg.maxFrameBytes = cmp.Or(cfg.maxStreams, MaxStreams), cmp.Or(cfg.maxFrameBytes, MaxFrameBytes)
	cfg.pageStreams = cmp.Or(cfg.pageStreams, pageStreams)
	f := &StoreFeed{store: store, encode: encode, cfg: cfg, loop: cfg.Loops.Add("watch_reader"), readSlots: make(chan struct{}, maxReads)}
	f.Set = NewSet(Config{
		Feed: f.run, MaxBytes: cfg.MaxBytes, FeedBytes: storeFeedBytes,
		EncodeRemoval: func(stream backlog.StreamName) []byte { return encode(&backlog.Head{Scope: stream.Scope}) },
	})
	return f
}

// OnListen implements [backlog.Sink].
func (f *StoreFeed) OnListen(session backlog.ListenSession) {
	f.session.Store(&session)
	f.recheckAll(ErrNotListening)
}

// OnDisconnect implements [backlog.Sink].
func (f *StoreFeed) OnDisconnect(error) {
	f.session.Store(nil)
	f.recheckAll(ErrNotListening)
}

// SetStoreFailing records whether the store has a lasting outage, which interrupts the copies.
func (f *StoreFeed) SetStoreFailing(failing bool) {
	if f.storeFailing.Swap(failing) != failing {
		f.recheckAll(backlog.ErrUnavailable)
	}
}

// Resync implements [backlog.Sink].
func (f *StoreFeed) Resync() { f.recheckAll(nil) }

// OnMissed implements [backlog.Sink].
func (f *StoreFeed) OnMissed() { f.recheckAll(nil) }

// IsResident implements [backlog.Sink]. A copy is registered before its first read, which therefore
// sees every commit whose announcement the bus has skipped.
func (f *StoreFeed) IsResident(stream backlog.StreamName) bool {
	var buffer [4]*Copy
	return len(f.copiesOf(stream, buffer[:0])) > 0
}

// Announce implements [backlog.Sink]. It neither changes nor retains the announcements.
func (f *StoreFeed) Announce(announcements []backlog.Announcement) {
	var buffer [4]*Copy
	for i := range announcements {
		a := &announcements[i]
		if a.Kind == backlog.AnnounceEphemeral || a.Kind == backlog.AnnounceSealed {
			continue
		}
		var entry Entry // shared by nested prefixes
		for _, c := range f.copiesOf(a.Stream, buffer[:0]) {
			if entry.Encoded == nil && a.Kind == backlog.AnnounceFrame {
				entry = f.entryOf(&backlog.Head{Scope: a.Stream.Scope, StreamEpoch: a.StreamEpoch, Frame: a.Frame})
			}
			c.update(func() { f.announceLocked(c, a, entry) })
		}
	}
}

func (f *StoreFeed) entryOf(head *backlog.Head) Entry {
	return Entry{Scope: head.Scope, StreamEpoch: head.StreamEpoch, Position: head.Frame.Position, Encoded: f.encode(head)}
}

func (f *StoreFeed) announceLocked(c *Copy, a *backlog.Announcement, entry Entry) {
	n := c.nodes[a.Stream.Scope]
	// An interrupted copy may hold frames that a failover has lost.
	known := c.interruption == nil && n != nil && !n.removed && !n.inDoubt && n.StreamEpoch == a.StreamEpoch
	switch {
	case known && a.Kind != backlog.AnnounceClosed && a.Frame.Position.Sequence <= n.Position.Sequence:
	case known && entry.Encoded != nil && f.checkSizeLocked(c, 100) == nil:
		c.putLocked(entry).created = a.Frame.Created.UnixMicro()
		if f.checkSizeLocked(c, 100) != nil {
			wait.Signal(c.checkWanted)
		}
	case len(c.stale) >= f.cfg.pageStreams:
		wait.Signal(c.checkWanted)
	default:
		if c.stale == nil {
			c.stale = map[string]struct{}{}
		}
		c.stale[a.Stream.Scope] = struct{}{}
		wait.Signal(c.readWanted)
	}
}

// checkSizeLocked returns an error if c exceeds the given percentage of a limit.
func (f *StoreFeed) checkSizeLocked(c *Copy, percent int) error {
	const remedy = "watch a longer prefix, close unused streams, or set retention_age in the channel's policy"
	switch {
	case c.streams > f.cfg.maxStreams*percent/100:
		return fmt.Errorf("%w: more than %d streams have a frame; %s", ErrTooLarge, f.cfg.maxStreams, remedy)
	case c.frameBytes > int(int64(f.cfg.maxFrameBytes)*int64(percent)/100):
		return fmt.Errorf("%w: the streams' newest frames exceed %d MiB; publish smaller frames, %s", ErrTooLarge, f.cfg.maxFrameBytes>>20, remedy)
	default:
		return nil
	}
}

func (f *StoreFeed) checkSize(c *Copy, percent int) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	return f.checkSizeLocked(c, percent)
}

// run is the feed of one copy.
func (f *StoreFeed) run(ctx context.Context, c *Copy) error {
	timer := time.NewTimer(f.cfg.CheckInterval)
	defer timer.Stop()
	for warned := false; ; {
		var err error
		select {
		case <-ctx.Done():
			return nil
		case <-timer.C:
			wait.Signal(c.checkWanted)
		case <-c.readWanted:
			err = f.readStale(ctx, c)
		case <-c.checkWanted:
			timer.Reset(f.cfg.CheckInterval - rand.N(f.cfg.CheckInterval/4+1))
			err = f.check(ctx, c)
		}
		switch {
		case errors.Is(err, ErrTooLarge), ctx.Err() != nil:
			return err
		case err != nil:
			f.sampler.Log(ctx, f.cfg.Logger, slog.LevelWarn, "watch read failed", "channel", c.prefix.Channel, "prefix", c.prefix.ScopePrefix, "error", err)
			c.SetInterrupted(err)
			c.Refuse(err)
			wait.Sleep(ctx, retryDelay/2+rand.N(retryDelay))
			wait.Signal(c.checkWanted)
		}
		nearLimit := f.checkSize(c, 80) != nil
		if nearLimit && !warned {
			f.sampler.Log(ctx, f.cfg.Logger, slog.LevelWarn, "watched prefix is above 80% of a limit, at which its watches will end",
				"channel", c.prefix.Channel, "prefix", c.prefix.ScopePrefix, "max_streams", f.cfg.maxStreams, "max_bytes", f.cfg.maxFrameBytes)
		}
		warned = nearLimit
	}
}

// usableSession returns the listen session, or nil while the store cannot be followed. The end of that
// state asks for a check of every copy.
func (f *StoreFeed) usableSession() *backlog.ListenSession {
	if f.storeFailing.Load() {
		return nil
	}
	return f.session.Load()
}

// check makes c equal to the store.
func (f *StoreFeed) check(ctx context.Context, c *Copy) error {
	c.BeginCheck()
	r := storeRead{StoreFeed: f, copy: c, session: f.usableSession(), maxPercent: 200}
	if r.session == nil {
		c.SetInterrupted(ErrNotListening)
		return nil
	}
	request := backlog.HeadsRequest{Scopes: []backlog.NameRange{backlog.NamesWithPrefix(c.prefix.ScopePrefix)}}
	c.update(func() {
		if c.stale = nil; c.streams == 0 {
			request.MaxBytes, r.maxPercent = pageBytes, 100
		}
	})
	if err := r.readPages(ctx, request); err != nil {
		return err
	}
	var unseen []string
	c.update(func() { unseen = c.unseenLocked() })
	if err := cmp.Or(r.readScopes(ctx, unseen), f.checkSize(c, 100)); err != nil {
		return err
	}
	c.update(func() {
		if f.usableSession() == r.session { // otherwise another check is due
			c.setInterruptedLocked(nil)
		}
	})
	c.Confirm()
	return nil
}

// readStale reads the streams whose announcements could not be used.
func (f *StoreFeed) readStale(ctx context.Context, c *Copy) error {
	r := storeRead{StoreFeed: f, copy: c, session: f.usableSession(), maxPercent: 200}
	var scopes []string
	c.update(func() {
		if c.interruption == nil && r.session != nil { // otherwise a check is due
			scopes = slices.Collect(maps.Keys(c.stale))
		}
		c.stale = nil
	})
	err := r.readScopes(ctx, scopes)
	if errors.Is(err, ErrTooLarge) || f.checkSize(c, 100) != nil {
		wait.Signal(c.checkWanted) // some entries may have expired
		return nil
	}
	return err
}

// storeRead applies a series of pages to a copy. Announcements continue to change the copy meanwhile.
type storeRead struct {
	*StoreFeed
	copy    *Copy
	session *backlog.ListenSession
	// maxPercent stops the read of an oversized prefix. Until the read ends, a copy can hold both an old
	// and a new set, and so twice its limits.
	maxPercent int
}

// readPages applies the heads in the request's ranges.
func (r *storeRead) readPages(ctx context.Context, request backlog.HeadsRequest) error {
	request.Channel, request.MaxStreams = r.copy.prefix.Channel, r.cfg.pageStreams
	for {
		page, version, err := r.readPage(ctx, request)
		if err != nil {
			return err
		}
		if request.MaxBytes > 0 {
			r.applyFrames(&page, version)
			err = r.checkSize(r.copy, r.maxPercent)
		} else {
			err = r.readScopes(ctx, r.compare(&page, version))
		}
		if err != nil || !page.IsFull(&request) {
			return err
		}
		request.Advance(page.Heads[len(page.Heads)-1].Scope)
	}
}

// readPage waits for its turn and reads. It also returns the copy's version from before the read.
func (r *storeRead) readPage(ctx context.Context, request backlog.HeadsRequest) (page backlog.HeadsPage, version uint64, err error) {
	c := r.copy
	semaphores := []chan struct{}{r.readSlots}
	c.update(func() {
		if c.payer != nil && c.payer.identity != "" { // so that one identity cannot fill the queue
			semaphores = slices.Insert(semaphores, 0, c.payer.readSlot)
		}
	})
	for _, semaphore := range semaphores {
		select {
		case semaphore <- struct{}{}:
			defer func() { <-semaphore }()
		case <-ctx.Done():
			return page, 0, ctx.Err()
		}
	}
	c.update(func() { version = c.version })
	readCtx, cancel := context.WithTimeout(ctx, readTimeout)
	defer cancel()
	r.loop.Begin()
	page, err = r.store.ReadHeads(readCtx, r.session.Origin, request)
	if ctx.Err() != nil {
		r.loop.Cancel()
		return page, 0, ctx.Err()
	}
	if r.loop.End(err); errors.Is(err, context.DeadlineExceeded) {
		err = fmt.Errorf("%w: read timed out after %s", backlog.ErrUnavailable, readTimeout)
	}
	return page, version, err
}

// isAhead reports whether an announcement has moved n past a head that was read after version. If a node
// was already past it before the read, the store has lost commits.
func (n *node) isAhead(head *backlog.Head, version uint64) bool {
	return n != nil && !n.removed && n.version > version && n.StreamEpoch == head.StreamEpoch && n.Position.Sequence > head.Frame.Position.Sequence
}

// compare returns the scopes of the listed frames that the copy lacks.
func (r *storeRead) compare(page *backlog.HeadsPage, version uint64) (scopes []string) {
	c, notBefore := r.copy, page.NotBefore.UnixMicro()
	c.update(func() {
		for i := range page.Heads {
			switch head, n := &page.Heads[i], c.nodes[page.Heads[i].Scope]; {
			case head.Frame.Position.IsZero():
			case (n.has(head.StreamEpoch, head.Frame.Position) || n.isAhead(head, version)) && n.created >= notBefore:
				n.seen = c.begun
			default:
				scopes = append(scopes, head.Scope)
			}
		}
	})
	return scopes
}

func (r *storeRead) applyFrames(page *backlog.HeadsPage, version uint64) {
	entries := make([]Entry, len(page.Heads))
	for i := range page.Heads {
		if head := &page.Heads[i]; !head.Frame.Position.IsZero() {
			entries[i] = r.entryOf(head)
		}
	}
	c := r.copy
	c.update(func() {
		for i, entry := range entries {
			if entry.Encoded == nil {
				continue
			}
			n := c.nodes[entry.Scope]
			if !n.isAhead(&page.Heads[i], version) {
				n = c.putLocked(entry)
				n.created = page.Heads[i].Frame.Created.UnixMicro()
			}
			n.seen, n.inDoubt = c.begun, false
		}
	})
}

// readScopes reads some streams, and removes those that have no frame.
func (r *storeRead) readScopes(ctx context.Context, scopes []string) error {
	slices.Sort(scopes)
	c := r.copy
	for chunk := range slices.Chunk(scopes, r.cfg.pageStreams) {
		request := backlog.HeadsRequest{MaxBytes: pageBytes}
		var version uint64
		c.update(func() {
			version = c.version
			for _, scope := range chunk {
				request.Scopes = append(request.Scopes, backlog.ExactName(scope))
				if n := c.nodes[scope]; n != nil {
					n.seen = 0
				}
			}
		})
		if err := r.readPages(ctx, request); err != nil {
			return err
		}
		// If a stream without a frame had one announced during the read, either may be the newer. Another
		// read decides, during which announcements leave the stream alone.
		var inDoubt []string
		c.update(func() {
			for _, scope := range chunk {
				switch n := c.nodes[scope]; {
				case n == nil || n.removed || n.seen != 0:
				case n.version > version:
					n.inDoubt, inDoubt = true, append(inDoubt, scope)
				default:
					c.removeLocked(scope)
				}
			}
		})
		if err := r.readScopes(ctx, inDoubt); err != nil {
			return err
		}
	}
	return nil
}
