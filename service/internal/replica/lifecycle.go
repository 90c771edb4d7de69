package replica

import (
	"context"
	"errors"
	"fmt"
	"slices"
)

// Lifecycle runs components and stops them one at a time in reverse order, so a component
// can rely on everything started before it. It is not safe for concurrent use.
type Lifecycle struct {
	stops  []func()
	failed chan error
}

// NewLifecycle returns an empty Lifecycle.
func NewLifecycle() *Lifecycle {
	return &Lifecycle{failed: make(chan error, 1)}
}

// Start calls run in a new goroutine. Only Stop cancels run's context. If the components
// shared a parent context, canceling it (on SIGTERM, for example) would stop them all at
// once instead of in order.
func (l *Lifecycle) Start(name string, run func(context.Context) error) {
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan struct{})
	l.OnStop(func() {
		cancel()
		<-done
	})
	go func() {
		defer close(done)
		err := run(ctx)
		if err == nil && ctx.Err() == nil {
			err = errors.New("stopped unexpectedly")
		}
		if err != nil {
			l.fail(fmt.Errorf("%s: %w", name, err))
		}
	}()
}

func (l *Lifecycle) fail(err error) {
	select {
	case l.failed <- err:
	default:
	}
}

// OnStop registers a cleanup function. Stop handles cleanups and components together, in
// the reverse of the order in which they were added.
func (l *Lifecycle) OnStop(cleanup func()) { l.stops = append(l.stops, cleanup) }

// Failed returns a channel that receives the first component failure. A component that
// returns before Stop is called counts as failed.
func (l *Lifecycle) Failed() <-chan error { return l.failed }

// Stop stops the components, newest first, and waits for each.
func (l *Lifecycle) Stop() {
	for _, stop := range slices.Backward(l.stops) {
		stop()
	}
	l.stops = nil
}
