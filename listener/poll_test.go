package listener

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// fakeOrigin fakes PollConfig.Origin, the query that Poll runs periodically. The origin
// is a number that changes when the database restarts or fails over. Tests can make the
// query fail or hang.
type fakeOrigin struct {
	mu     sync.Mutex
	origin uint64
	err    error
	hangs  bool
	calls  int
}

func (o *fakeOrigin) query(ctx context.Context) (uint64, error) {
	o.mu.Lock()
	o.calls++
	origin, err, hangs := o.origin, o.err, o.hangs
	o.mu.Unlock()
	if hangs {
		<-ctx.Done()
		return 0, ctx.Err()
	}
	return origin, err
}

func (o *fakeOrigin) set(origin uint64, err error, hangs bool) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.origin, o.err, o.hangs = origin, err, hangs
}

// takeCalls returns and resets the call count.
func (o *fakeOrigin) takeCalls() int {
	o.mu.Lock()
	defer o.mu.Unlock()
	n := o.calls
	o.calls = 0
	return n
}

// A session is a period in which the query keeps succeeding and returns the same origin.
// The sink records "listening N" when session N starts, and "disconnected" when it ends.
func TestPoll_ReportsSessions(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		errUnavailable := errors.New("connection refused")
		o, sink := &fakeOrigin{err: errUnavailable}, &recordingSink{}
		p := NewPoll(PollConfig{Origin: o.query})
		run(t, func(ctx context.Context) error { return p.Run(ctx, sink) })
		steps := []struct {
			name  string
			do    func()
			after time.Duration
			want  string
		}{
			{"initially unavailable", func() {}, 0, ""},
			{"becomes available", func() { o.set(5, nil, false) }, 2 * time.Second, "listening 1"},
			{"stays available", func() {}, time.Minute, "listening 1"},
			{"fails", func() { o.set(0, errUnavailable, false) }, time.Second, "listening 1, disconnected"},
			{"recovers", func() { o.set(5, nil, false) }, 3 * time.Second, "listening 1, disconnected, listening 2"},
			{"origin changes", func() { o.set(6, nil, false) }, time.Second, "listening 1, disconnected, listening 2, disconnected, listening 3"},
			{"hangs", func() { o.set(0, nil, true) }, time.Second + pollTimeout, "listening 1, disconnected, listening 2, disconnected, listening 3, disconnected"},
			{"responds again", func() { o.set(6, nil, false) }, 2*maxPollBackoff + pollTimeout, "listening 1, disconnected, listening 2, disconnected, listening 3, disconnected, listening 4"},
		}
		for _, step := range steps {
			step.do()
			time.Sleep(step.after)
			synctest.Wait()
			require.Equal(t, step.want, sink.takeTrace(), step.name)
			sessionCount := strings.Count(step.want, "listening")
			wantListening := strings.HasSuffix(step.want, fmt.Sprint("listening ", sessionCount)) && sessionCount > 0
			got := p.Current()
			require.Equal(t, wantListening, got.ID != 0, step.name)
			if wantListening {
				require.Equal(t, backlog.ListenSession{ID: uint64(sessionCount), Origin: o.origin}, got, step.name)
			}
		}
	})
}

func TestPoll_BacksOff(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		o, logs := &fakeOrigin{origin: 5}, &testenv.Logs{}
		p := NewPoll(PollConfig{Origin: o.query, Interval: 100 * time.Millisecond, Logger: logs.Logger()})
		run(t, func(ctx context.Context) error { return p.Run(ctx, &recordingSink{}) })
		time.Sleep(10*time.Second + time.Millisecond)
		require.Equal(t, 101, o.takeCalls(), "want one initial query, then one every 100 ms")
		o.set(0, errors.New("connection refused"), false)
		time.Sleep(time.Minute)
		n := o.takeCalls()
		require.GreaterOrEqual(t, n, 20)
		require.LessOrEqual(t, n, 50, "backoff must reduce the usual 600 queries per minute")
		n = len(logs.Lines("database poll failed"))
		require.GreaterOrEqual(t, n, 20)
		require.LessOrEqual(t, n, 65)
		require.Len(t, logs.Lines("connection refused"), n)
	})
}

func TestPoll_RetriesSoonerThanInterval(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		o := &fakeOrigin{origin: 5}
		p := NewPoll(PollConfig{Origin: o.query, Interval: time.Hour})
		run(t, func(ctx context.Context) error { return p.Run(ctx, &recordingSink{}) })
		synctest.Wait()
		o.set(0, errors.New("connection refused"), false)
		time.Sleep(time.Hour + time.Millisecond)
		o.set(5, nil, false)
		time.Sleep(2 * maxPollBackoff)
		require.EqualValues(t, 2, p.Current().ID)
	})
}

func TestPoll_Ensure(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		errUnavailable := errors.New("connection refused")
		o := &fakeOrigin{err: errUnavailable}
		p := NewPoll(PollConfig{Origin: o.query})
		withTimeout := func(d time.Duration) context.Context {
			ctx, cancel := context.WithTimeout(t.Context(), d)
			t.Cleanup(cancel)
			return ctx
		}
		_, err := p.Ensure(withTimeout(time.Second))
		require.ErrorIs(t, err, ErrNotListening)
		require.ErrorIs(t, err, context.DeadlineExceeded)
		stop := run(t, func(ctx context.Context) error { return p.Run(ctx, &recordingSink{}) })
		synctest.Wait()
		_, err = p.Ensure(withTimeout(time.Second))
		require.ErrorIs(t, err, ErrNotListening)
		require.ErrorIs(t, err, errUnavailable)
		ensureResult := make(chan error, 1)
		go func() { _, err := p.Ensure(withTimeout(time.Minute)); ensureResult <- err }()
		time.Sleep(10 * time.Second)
		o.set(5, nil, false)
		require.NoError(t, <-ensureResult)
		o.set(0, errUnavailable, false)
		time.Sleep(2 * time.Second)
		go func() { _, err := p.Ensure(context.Background()); ensureResult <- err }()
		synctest.Wait()
		stop()
		err = <-ensureResult
		require.ErrorIs(t, err, ErrNotListening)
		require.ErrorIs(t, err, errStopped)
		require.Zero(t, p.Current().ID)
	})
}
