package integration

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/require"

	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

const (
	chaosStreams    = 20
	chaosPublishers = 8
	// hubMemoryLimit is the sum of the hub's default MaxTailBytes and MaxPageBytes.
	hubMemoryLimit = 256<<20 + 64<<20
)

// TestChaos checks Fanfare's delivery guarantees under mixed traffic and continuous faults.
// On PostgreSQL it kills the LISTEN connections five times per second and restarts the
// database twice. On SQLite it repeatedly replaces the replica. Some subscribers
// are slow or stalled.
func TestChaos(t *testing.T) {
	onEachStore(t, func(t *testing.T, db servicetest.Database) {
		fx := newCluster(t, db.OnDedicatedServer(t), func(c *servicetest.Config) { c.Service.WriteTimeout = 30 * time.Second })
		c := &chaos{recording: fx.startRecording()}
		c.useCurrentReplicas()
		for i := range testenv.Scale(60, 200) {
			c.startFollower(i)
		}
		stopFuncs := []func(){repeatInBackground(t, 0, c.stallFollower), repeatInBackground(t, 100*time.Millisecond, c.sampleMemory)}
		for i := range chaosPublishers {
			stopFuncs = append(stopFuncs, c.startPublisher(i))
		}
		stopAll := func() {
			for _, stop := range stopFuncs {
				stop()
			}
		}
		defer stopAll()

		restarts := slices.Repeat([]func(){func() { fx.restart(); c.useCurrentReplicas() }}, testenv.Scale(4, 10))
		if db.Has(servicetest.Outages) {
			stopFuncs = append(stopFuncs, repeatInBackground(t, 200*time.Millisecond, c.killListeners))
			restarts = []func(){func() { fx.db.Server.Restart("fast") }, func() { fx.db.Server.Restart("immediate") }}
		}
		framesBetweenRestarts := int64(testenv.Scale(1000, 100_000) / (len(restarts) + 1))
		awaitProgress := func() {
			targetFrames, targetKills := c.confirmedFrames.Load()+framesBetweenRestarts, c.listenerKills.Load()+2
			for c.confirmedFrames.Load() < targetFrames || db.Has(servicetest.Outages) && c.listenerKills.Load() < targetKills {
				require.NoError(t, fx.ctx.Err())
				time.Sleep(5 * time.Millisecond)
			}
		}
		for _, restart := range restarts {
			awaitProgress()
			restart()
		}
		awaitProgress()
		stopAll()
		t.Logf("%d frames confirmed, %d listeners killed", c.confirmedFrames.Load(), c.listenerKills.Load())
		c.finish()
	})
}

// chaos is the state of TestChaos. Its followers are subscribers that record their events
// and resume after every disconnect.
type chaos struct {
	*recording
	// The current replicas and a session client for each.
	replicas [2]atomic.Pointer[servicetest.Replica]
	sessions [2]atomic.Pointer[servicetest.SessionClient]

	lastID          atomic.Int64 // source of unique payloads and idempotency keys
	confirmedFrames atomic.Int64 // frames published successfully
	listenerKills   atomic.Int64 // LISTEN connections terminated
}

// useCurrentReplicas directs new calls to the fixture's current replicas.
func (c *chaos) useCurrentReplicas() {
	for i, replica := range []*servicetest.Replica{c.fx.replicaA, c.fx.replicaB} {
		c.replicas[i].Store(replica)
		c.sessions[i].Store(servicetest.NewSessionClient(replica.Client))
	}
}

// startFollower starts a follower whose transport, start position and speed depend on i.
func (c *chaos) startFollower(i int) {
	s := nthStream(i % chaosStreams)
	cfg := servicetest.FollowerConfig{Client: func() fanfarev1.FanfareServiceClient {
		if i/10%2 == 1 {
			return c.sessions[c.fx.random.IntN(2)].Load()
		}
		return c.replicas[c.fx.random.IntN(2)].Load().Client
	}}
	if i%3 == 1 {
		cfg.ReconnectEvery = time.Second
	}
	switch i % 10 {
	case 4, 9:
		cfg.Start = live(s)
	case 5:
		cfg.Start = lastN(s, 10)
	case 6:
		cfg.ReadDelay = 20 * time.Millisecond
	}
	c.follow(s, cfg)
}

// stallFollower makes a random follower stop reading, and resumes it after a delay.
func (c *chaos) stallFollower() error {
	resume := c.followers[c.fx.random.IntN(len(c.followers))].Stall()
	defer resume()
	time.Sleep(testenv.Scale(500*time.Millisecond, 2*time.Second))
	return nil
}

func (c *chaos) sampleMemory() error {
	for i := range c.replicas {
		replica := c.replicas[i].Load()
		stats := replica.Hub.Stats()
		c.RecordMemory(replica.Instance, stats.TailBytes+stats.PageBytes, hubMemoryLimit)
	}
	return nil
}

// killListeners terminates all LISTEN connections and records how many each replica had.
func (c *chaos) killListeners() error {
	return c.fx.db.Retry(c.ctx, "kill listeners", func(ctx context.Context, conn *pgx.Conn) error {
		rows, err := conn.Query(ctx, `select application_name, count(pg_terminate_backend(pid)) from pg_stat_activity
			where application_name like 'fanfare-listen/%' group by 1`)
		if err != nil {
			return err
		}
		var replica string
		var n int
		_, err = pgx.ForEachRow(rows, []any{&replica, &n}, func() error {
			c.RecordListenerConnections(replica, n)
			c.listenerKills.Add(int64(n))
			return nil
		})
		return err
	})
}

// randomFrames returns between 1 and maxFrames frames. Some are too large to inline in a
// NOTIFY, and half of the streams also carry ephemeral frames.
func (c *chaos) randomFrames(maxFrames int) []*fanfarev1.FrameInput {
	return makeSlice(1+c.fx.random.IntN(maxFrames), func(int) *fanfarev1.FrameInput {
		stream, padding := c.fx.random.IntN(chaosStreams), c.fx.random.IntN(300)
		if c.fx.random.IntN(10) == 0 {
			padding = c.fx.random.IntN(20_000)
		}
		frame := durable(nthStream(stream), paddedNumber(int(c.lastID.Add(1)), padding))
		frame.Ephemeral = stream%2 == 0 && c.fx.random.IntN(4) == 0
		return frame
	})
}

// startPublisher starts a publisher whose publish method depends on i.
func (c *chaos) startPublisher(i int) (stop func()) {
	publisher := c.publisher(i)
	publisher.Client = func() fanfarev1.FanfareServiceClient { return c.replicas[i%2].Load().Client }
	publisher.OnConfirmed = func() { c.confirmedFrames.Add(1) }
	var conn *pgx.Conn
	c.fx.t.Cleanup(func() {
		if conn != nil {
			_ = conn.Close(context.Background())
		}
	})
	publishOnce := func() (err error) {
		switch {
		case i >= chaosPublishers/2 && c.fx.db.Has(servicetest.SQL):
			if conn == nil || conn.IsClosed() {
				if conn, err = pgx.Connect(c.ctx, c.fx.db.URL); err != nil {
					return err
				}
			}
			return c.publishInTransaction(publisher, conn)
		case i%4 == 3 && c.fx.random.IntN(4) == 0:
			return publisher.PublishBatch(c.ctx, c.randomFrames(8))
		case i%4 == 3:
			return publisher.PublishBurst(c.ctx, c.randomFrames(32))
		}
		frame, publish := c.randomFrames(1)[0], publisher.Publish
		if i%4 < 2 && !frame.GetEphemeral() {
			frame.IdempotencyKey, publish = fmt.Sprint(c.lastID.Add(1)), publisher.PublishWithRetry
		}
		_, err = publish(c.ctx, frame)
		return err
	}
	return repeatInBackground(c.fx.t, 5*time.Millisecond, func() error {
		// Errors are expected during faults. The publisher records each outcome for the
		// final checks.
		if publishOnce() != nil {
			time.Sleep(20 * time.Millisecond)
		}
		return nil
	})
}

// publishInTransaction publishes in one SQL transaction, as an application would. One
// transaction in five rolls back, and one in twenty locks its streams in random order,
// which can deadlock.
func (c *chaos) publishInTransaction(publisher *servicetest.Publisher, conn *pgx.Conn) error {
	frames := c.randomFrames(5)
	if c.fx.random.IntN(20) > 0 {
		slices.SortStableFunc(frames, func(a, b *fanfarev1.FrameInput) int { return strings.Compare(a.GetChannel(), b.GetChannel()) })
	}
	var holdOpenFor time.Duration
	if c.fx.random.IntN(3) == 0 {
		holdOpenFor = c.fx.random.Duration(20 * time.Millisecond)
	}
	return publisher.PublishInTransaction(c.ctx, conn, frames, holdOpenFor, c.fx.random.IntN(5) > 0)
}
