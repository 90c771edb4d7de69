package listener

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"time"

	"github.com/cenkalti/backoff/v7"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/logsample"
	"github.com/fanfare-io/fanfare/backlog/wait"
)

// DefaultPollInterval is the default of PollConfig.Interval.
const DefaultPollInterval = time.Second

const (
	// pollTimeout limits one query. A timeout ends the session.
	pollTimeout = DefaultPingTimeout
	// maxPollBackoff caps the retry delay, even if PollConfig.Interval is longer. Retries must
	// be prompt, because Fanfare reports that it is not ready until a query succeeds.
	maxPollBackoff = maxDialBackoff
)

var errOriginChanged = errors.New("database origin changed")

// PollConfig configures a Poll. Origin is required.
type PollConfig struct {
	// Origin queries the database's origin (see [Config.OriginSQL]). The query must fail if
	// PostgreSQL is in recovery, because it may then return older data than Fanfare has
	// already read.
	Origin func(ctx context.Context) (origin uint64, err error)
	// Interval is the time between successful queries. Default 1 s.
	Interval time.Duration
	// Logger receives connection events. Nil disables logging.
	Logger *slog.Logger
}

// Poll replaces [Bus] where LISTEN is unavailable. It has no connection of its own and
// delivers no announcements. It only reports sessions to the sink passed to Run. A session
// is a period in which the database stays reachable and its origin does not change. The
// sink must query the database for new frames itself, and the server must reject ephemeral
// frames. Poll's methods are safe for concurrent use.
type Poll struct {
	config  PollConfig
	sampler logsample.Sampler
	wake    chan struct{} // ends the wait between two queries

	// Owned by Run's goroutine.
	lastSessionID uint64

	// mu guards the fields below. Nothing blocks while it is held.
	mu sync.Mutex
	// session is the active session, as last reported to the sink.
	session backlog.ListenSession
	err     error // why there is no session, if known
	stopped bool
	// changed is closed and replaced to wake callers of Ensure.
	changed chan struct{}
}

// NewPoll returns a Poll that does nothing until Run is called.
func NewPoll(cfg PollConfig) *Poll {
	cfg.Interval = cmp.Or(cfg.Interval, DefaultPollInterval)
	if cfg.Logger == nil {
		cfg.Logger = slog.New(slog.DiscardHandler)
	}
	return &Poll{config: cfg, sampler: logsample.Sampler{Burst: logBurst}, wake: make(chan struct{}, 1), changed: make(chan struct{})}
}

// Run polls until ctx ends and then returns nil. It reports a new session to sink after
// each outage or change of origin. It may be called once.
func (p *Poll) Run(ctx context.Context, sink backlog.Sink) error {
	defer p.stop()
	retry := &backoff.ExponentialBackOff{
		InitialInterval: min(p.config.Interval, maxPollBackoff), RandomizationFactor: 0.5, Multiplier: 2, MaxInterval: maxPollBackoff,
	}
	for {
		origin, err := p.query(ctx)
		if ctx.Err() != nil {
			return nil
		}
		delay := p.config.Interval
		if err == nil {
			retry.Reset()
			p.handleSuccess(sink, origin)
		} else {
			delay = retry.NextBackOff()
			p.handleFailure(sink, err, delay)
		}
		select {
		case <-time.After(delay):
		case <-p.wake:
		case <-ctx.Done():
			return nil
		}
	}
}

// Ensure waits until a session has been reported to the sink and returns it. It fails
// with ErrNotListening if ctx ends or Run returns first.
func (p *Poll) Ensure(ctx context.Context) (backlog.ListenSession, error) {
	for {
		p.mu.Lock()
		session, err, stopped, changed := p.session, p.err, p.stopped, p.changed
		p.mu.Unlock()
		switch {
		case session.ID != 0:
			return session, nil
		case stopped:
			return backlog.ListenSession{}, fmt.Errorf("%w: %w", ErrNotListening, errStopped)
		}
		select {
		case <-changed:
		case <-ctx.Done():
			if err == nil {
				return backlog.ListenSession{}, fmt.Errorf("%w: %w", ErrNotListening, context.Cause(ctx))
			}
			return backlog.ListenSession{}, fmt.Errorf("%w: %w (%w)", ErrNotListening, err, context.Cause(ctx))
		}
	}
}

// Current returns the active session, or the zero value if there is none.
func (p *Poll) Current() backlog.ListenSession {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.session
}

// RefreshOrigin tells p that origin may be out of date. If the active session still has
// that origin, the next query starts early. RefreshOrigin does not block.
func (p *Poll) RefreshOrigin(origin uint64) {
	if active := p.Current(); active.ID == 0 || active.Origin != origin {
		return
	}
	wait.Signal(p.wake)
}

func (p *Poll) query(ctx context.Context) (uint64, error) {
	queryCtx, cancel := context.WithTimeout(ctx, pollTimeout)
	defer cancel()
	origin, err := p.config.Origin(queryCtx)
	if err != nil && queryCtx.Err() != nil {
		return 0, fmt.Errorf("poll timed out after %s: %w", pollTimeout, err)
	}
	return origin, err
}

// handleSuccess starts a session unless one is active for origin.
func (p *Poll) handleSuccess(sink backlog.Sink, origin uint64) {
	current := p.Current()
	if current.ID != 0 && current.Origin == origin {
		return
	}
	if current.ID != 0 {
		p.endSession(sink, errOriginChanged)
	}
	p.lastSessionID++
	session := backlog.ListenSession{ID: p.lastSessionID, Origin: origin}
	sink.OnListen(session)
	p.setSession(session, nil)
	p.sampler.Log(context.Background(), p.config.Logger, slog.LevelInfo, "database polling started", "session", session.ID, "origin", session.Origin, "interval", p.config.Interval)
}

func (p *Poll) handleFailure(sink backlog.Sink, err error, delay time.Duration) {
	p.endSession(sink, err)
	p.sampler.Log(context.Background(), p.config.Logger, slog.LevelWarn, "database poll failed", "error", err, "retry_in", delay)
}

// endSession clears the session before it calls OnDisconnect, so that Current never returns
// a session that the sink knows has ended.
func (p *Poll) endSession(sink backlog.Sink, err error) {
	wasActive := p.Current().ID != 0
	p.setSession(backlog.ListenSession{}, err)
	if wasActive {
		sink.OnDisconnect(err)
	}
}

func (p *Poll) setSession(session backlog.ListenSession, err error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.session, p.err = session, err
	close(p.changed)
	p.changed = make(chan struct{})
}

func (p *Poll) stop() {
	p.setSession(backlog.ListenSession{}, errStopped)
	p.mu.Lock()
	defer p.mu.Unlock()
	p.stopped = true
	close(p.changed)
	p.changed = make(chan struct{})
}
