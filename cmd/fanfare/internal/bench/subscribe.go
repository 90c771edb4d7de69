package bench

import (
	"context"
	"fmt"
	"sync/atomic"

	"golang.org/x/sync/errgroup"

	"github.com/fanfare-io/fanfare/clientlib"
)

// measureSubscribe connects all subscribers at once and waits until they have caught up. No
// stream has had a subscriber, so the server must read each one from the store, as it does
// after a restart.
func (r *run) measureSubscribe(ctx context.Context) error {
	if r.Frames > 0 {
		if err := r.fill(ctx); err != nil {
			return err
		}
	}
	clients, err := r.connect(ctx, min(r.Connections, r.Subscribers))
	if err != nil {
		return err
	}
	var retries int64
	c, err := r.measureCost(func() (err error) {
		_, retries, err = r.subscribeAll(ctx, clients, r.Streams)
		return err
	})
	if err != nil {
		return err
	}
	r.report("time until all have caught up", c.elapsed.Seconds()*1000, "ms")
	r.reportRate("subscription", "subscriptions", int64(r.Subscribers), c)
	if r.PID != 0 {
		r.report("server memory per subscription", float64(c.Resident)/1024/float64(r.Subscribers), "KiB")
	}
	r.report("retries", float64(retries), "")
	return nil
}

// subscribeAll spreads the subscribers over the clients and streams, and waits until each
// subscriber has replayed r.Frames frames. It also returns the number of attempts that were
// retried, for example because of a server limit. The subscriptions end with ctx.
func (r *run) subscribeAll(ctx context.Context, clients []*clientlib.Client, streams int) ([]*clientlib.Subscription, int64, error) {
	waitCtx, cancel := context.WithTimeoutCause(ctx, r.Timeout, fmt.Errorf("not caught up after %s; raise --timeout or lower --subscribers", r.Timeout))
	defer cancel()
	group, waitCtx := errgroup.WithContext(waitCtx)
	subscriptions := make([]*clientlib.Subscription, r.Subscribers)
	var retries atomic.Int64
	var lastInterruption atomic.Pointer[clientlib.Interrupted]
	for i := range subscriptions {
		subscriptions[i] = clients[i%len(clients)].Subscribe(ctx, r.stream(i%streams), clientlib.Oldest())
		group.Go(func() error {
			for frames := 0; ; {
				event, err := subscriptions[i].Next(waitCtx)
				if err != nil {
					return err
				}
				switch event := event.(type) {
				case *clientlib.Frame:
					frames++
				case *clientlib.Interrupted:
					retries.Add(1)
					lastInterruption.Store(event)
				case *clientlib.CaughtUp:
					if frames != r.Frames {
						return fmt.Errorf("replayed %d of %d frames; --frames must not exceed the backlog (see fanfare policy)", frames, r.Frames)
					}
					return nil
				}
			}
		})
	}
	if err := group.Wait(); err != nil {
		if last := lastInterruption.Load(); last != nil {
			err = fmt.Errorf("%w; last retry: %w", err, last.Err)
		}
		return nil, 0, fmt.Errorf("subscribe: %w", err)
	}
	return subscriptions, retries.Load(), nil
}
