package benchtasks

import (
	"context"
	"log/slog"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/riverqueue/river"
	"github.com/riverqueue/river/riverdriver/riverpgxv5"
	"github.com/riverqueue/river/rivermigrate"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/clientlib"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/clienttest"
)

// queueName is the channel and group in Fanfare, and the queue and job kind in River.
const queueName = "bench"

var payload = strings.Repeat("x", 200)

// queue is a task queue under test.
type queue struct {
	conn  *pgx.Conn
	table string
	// fillSQL inserts $3 tasks into the queue named $1, each with the payload $2.
	fillSQL string
	enqueue func(ctx context.Context) error
	// work starts a worker. The returned function stops the worker and waits until the
	// results of its tasks are committed.
	work func(b *testing.B, concurrency int, handler func()) (stop func())
}

// reset replaces the table's contents with n waiting tasks.
func (q queue) reset(b *testing.B, n int) {
	pgtest.Exec(b, q.conn, "truncate "+q.table)
	pgtest.Exec(b, q.conn, q.fillSQL, queueName, payload, n)
	// Do not analyze an empty table, because the resulting statistics would make the planner
	// choose sequential scans.
	if n > 0 {
		pgtest.Exec(b, q.conn, "vacuum analyze "+q.table)
	}
	pgtest.Exec(b, q.conn, "checkpoint")
}

func (q queue) completed(b *testing.B) int {
	return pgtest.Query[int](b, q.conn, "select count(*) from "+q.table+" where state = 'completed'")
}

func startPostgreSQL(b *testing.B) (url string) {
	return pgtest.Start(b, "fsync=on", "shared_buffers=512MB", "max_wal_size=8GB", "checkpoint_timeout=1h").URL("postgres")
}

// startFanfare starts a server process with default settings.
func startFanfare(b *testing.B, url string) (queue, *servicetest.Process) {
	server, address := servicetest.Serve(b, "--store", url)
	client := clienttest.New(b, address)
	return queue{
		conn:  pgtest.Dial(b, url),
		table: "fanfare.tasks",
		fillSQL: `insert into fanfare.tasks (channel, group_name, payload)
			select $1::text, $1::text, convert_to($2, 'UTF8') from generate_series(1, $3)`,
		enqueue: func(ctx context.Context) error {
			_, err := client.Enqueue(ctx, queueName, queueName, []byte(payload), clientlib.EnqueueOptions{})
			return err
		},
		work: func(b *testing.B, concurrency int, handler func()) func() {
			ctx, cancel := context.WithCancel(b.Context())
			done := make(chan error, 1)
			go func() {
				done <- client.Work(ctx, queueName, queueName, func(context.Context, *clientlib.Task) error {
					handler()
					return nil
				}, clientlib.WorkOptions{Concurrency: concurrency})
			}()
			return func() {
				cancel()
				require.NoError(b, <-done)
			}
		},
	}, server
}

type riverArgs struct{ Payload string }

func (riverArgs) Kind() string { return queueName }

// startRiver sets up River, the job queue that Fanfare is compared with. It uses the lowest
// FetchCooldown (River's minimum time between fetches), because the default of 100 ms would
// dominate every result.
func startRiver(b *testing.B, url string) queue {
	config, err := pgxpool.ParseConfig(url)
	require.NoError(b, err)
	config.MaxConns = 16
	// The worker and the producers get separate connection pools, so that the worker never
	// waits for a connection that a producer is using.
	newDriver := func() *riverpgxv5.Driver {
		pool, err := pgxpool.NewWithConfig(b.Context(), config.Copy())
		require.NoError(b, err)
		b.Cleanup(pool.Close)
		return riverpgxv5.New(pool)
	}
	driver := newDriver()
	logger := slog.New(slog.NewTextHandler(os.Stderr, &slog.HandlerOptions{Level: slog.LevelError}))
	migrator, err := rivermigrate.New(driver, &rivermigrate.Config{Logger: logger})
	require.NoError(b, err)
	_, err = migrator.Migrate(b.Context(), rivermigrate.DirectionUp, nil)
	require.NoError(b, err)
	producer, err := river.NewClient(newDriver(), &river.Config{Logger: logger, FetchCooldown: river.FetchCooldownMin})
	require.NoError(b, err)
	return queue{
		conn:  pgtest.Dial(b, url),
		table: "river_job",
		fillSQL: `insert into river_job (queue, kind, args, max_attempts)
			select $1::text, $1::text, jsonb_build_object('Payload', $2::text), 10 from generate_series(1, $3)`,
		enqueue: func(ctx context.Context) error {
			_, err := producer.Insert(ctx, riverArgs{payload}, &river.InsertOpts{Queue: queueName})
			return err
		},
		work: func(b *testing.B, concurrency int, handler func()) func() {
			workers := river.NewWorkers()
			river.AddWorker(workers, river.WorkFunc(func(context.Context, *river.Job[riverArgs]) error {
				handler()
				return nil
			}))
			client, err := river.NewClient(driver, &river.Config{
				Logger: logger, Workers: workers, Queues: map[string]river.QueueConfig{queueName: {MaxWorkers: concurrency}},
				FetchCooldown: river.FetchCooldownMin, FetchPollInterval: 20 * time.Millisecond,
			})
			require.NoError(b, err)
			require.NoError(b, client.Start(b.Context()))
			return func() { require.NoError(b, client.Stop(b.Context())) }
		},
	}
}
