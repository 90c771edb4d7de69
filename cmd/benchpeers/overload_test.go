//go:build linux

package benchpeers

import (
	"context"
	"fmt"
	"math/rand/v2"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/clientlib"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
)

const (
	slowCommit = 250 * time.Millisecond
	// slowLink is the delay in each direction.
	slowLink = 20 * time.Millisecond
	// callDeadline applies to unary calls. A subscription has none, so the others use the timeouts of
	// the SSE handler and the browser client.
	callDeadline, startTimeout, browserTimeout = 2 * time.Second, 10 * time.Second, 45 * time.Second

	storedFramesSQL = "select coalesce(sum(head), 0)::float8 from fanfare.streams"
	storedTasksSQL  = "select count(*)::float8 from fanfare.tasks"
)

// callFunc makes one call of a workload.
type callFunc func(ctx context.Context) error

// BenchmarkOverloadedDatabase offers each kind of call more than a slow database can take, and
// prints how many calls succeed in time.
func BenchmarkOverloadedDatabase(b *testing.B) {
	if !*overload {
		b.Skip("needs -overload")
	}
	anyStream := func() clientlib.Stream { return frameInput(streamName(rand.N(streams)), nil).Stream }
	anyFrame := func() *fanfarev1.FrameInput {
		return &fanfarev1.FrameInput{Channel: "bench", Scope: anyStream().Scope, Payload: payload(0, smallPayload)}
	}
	for _, c := range []struct {
		name string
		// callers is the concurrency that saturates the slow database.
		callers   int
		deadline  time.Duration
		slowDown  func(*slowDatabase, bool)
		storedSQL string
		start     func(*testing.B, *slowDatabase) callFunc
	}{
		{"Publish", 1500, callDeadline, (*slowDatabase).delayCommits, storedFramesSQL, func(b *testing.B, db *slowDatabase) callFunc {
			stub := fanfarev1.NewFanfareServiceClient(dialStub(b, db.startReplica(b)))
			return func(ctx context.Context) error {
				_, err := stub.Publish(ctx, &fanfarev1.PublishRequest{Frame: anyFrame()})
				return err
			}
		}},
		{"two replicas", 1500, callDeadline, (*slowDatabase).delayCommits, storedFramesSQL, func(b *testing.B, db *slowDatabase) callFunc {
			client := dial(b, db.startReplica(b).grpcAddr+","+db.startReplica(b).grpcAddr)
			return func(ctx context.Context) error {
				_, err := client.Publish(ctx, clientlib.FrameInput{Stream: anyStream(), Payload: payload(0, smallPayload)})
				return err
			}
		}},
		{"PublishBatch", 8, callDeadline, (*slowDatabase).delayCommits, storedFramesSQL, func(b *testing.B, db *slowDatabase) callFunc {
			stub := fanfarev1.NewFanfareServiceClient(dialStub(b, db.startReplica(b)))
			return func(ctx context.Context) error {
				_, err := stub.PublishBatch(ctx, &fanfarev1.PublishBatchRequest{Frames: []*fanfarev1.FrameInput{anyFrame()}})
				return err
			}
		}},
		{"Enqueue", 1500, callDeadline, (*slowDatabase).delayCommits, storedTasksSQL, func(b *testing.B, db *slowDatabase) callFunc {
			stub := fanfarev1.NewTaskServiceClient(dialStub(b, db.startReplica(b)))
			return func(ctx context.Context) error {
				_, err := stub.Enqueue(ctx, &fanfarev1.EnqueueRequest{Channel: "bench", Group: "g"})
				return err
			}
		}},
		{"join", 2500, startTimeout, (*slowDatabase).delayCommits, "", func(b *testing.B, db *slowDatabase) callFunc {
			client := dial(b, db.startReplica(b).grpcAddr, clientlib.WithSession())
			return func(ctx context.Context) error {
				join := clientlib.WithJoin(clientlib.Member{Name: strconv.Itoa(rand.Int())})
				subscription := client.Subscribe(ctx, anyStream(), clientlib.Live(), join)
				defer subscription.Close()
				for {
					event, err := subscription.Next(ctx)
					if _, joined := event.(*clientlib.CaughtUp); joined || err != nil {
						return err
					}
				}
			}
		}},
		{"ReadFrames", 32, callDeadline, (*slowDatabase).delayLink, "", func(b *testing.B, db *slowDatabase) callFunc {
			r := db.startReplica(b)
			warmUp(b, r.overGRPC().publish)
			stub := fanfarev1.NewFanfareServiceClient(dialStub(b, r))
			return func(ctx context.Context) error {
				_, err := stub.ReadFrames(ctx, &fanfarev1.ReadFramesRequest{Channel: "bench", Scope: anyStream().Scope})
				return err
			}
		}},
		{"replay", 32, browserTimeout, (*slowDatabase).delayLink, "", func(b *testing.B, db *slowDatabase) callFunc {
			// A position from another epoch makes the replay use a page. No stream is read twice.
			const replayedStreams = 30_000
			r := db.startReplica(b)
			concurrently(b, replayedStreams, func(ctx context.Context, i int) error { return r.overGRPC().publish(ctx, streamName(i), nil) })
			var next atomic.Int64
			return func(ctx context.Context) error {
				ctx, disconnect := context.WithCancel(ctx)
				defer disconnect()
				url := fmt.Sprintf("http://%s/v1/events/bench/%s?after=1-1", r.httpAddr, streamName(int(next.Add(1))%replayedStreams))
				_, err := openEventSource(ctx, nil, url, nil, "fanfare.caught_up")
				return err
			}
		}},
	} {
		b.Run(c.name, func(b *testing.B) {
			db := startSlowDatabase(b)
			call := c.start(b, db)
			// Cleanup visits full streams regularly, and locks them against their publishers.
			pgtest.Exec(b, db.conn, "select fanfare.set_policy('bench', backlog => 50)")
			healthy := capacity(b, call, min(c.callers, callers))
			time.Sleep(15 * time.Second) // lets the members of those calls leave
			c.slowDown(db, true)
			slow := capacity(b, call, c.callers)
			fmt.Printf("\n%s: the capacity is %.0f/s, and %.0f/s when slow\n\n| Load | Offered/s | Succeeded/s | Stored/s |\n|---|--:|--:|--:|\n", c.name, healthy, slow)
			var reports []func()
			run := func(title string, rate, seconds float64) {
				before := db.count(b, c.storedSQL)
				succeeded := offer(b, call, c.deadline, rate, seconds)
				stored := db.count(b, c.storedSQL) - before
				reports = append(reports, func() {
					fmt.Printf("| %s | %.0f | %.0f | %.0f |\n", title, rate, succeeded()/seconds, stored/seconds)
				})
			}
			run("1.5 times the capacity", 1.5*slow, 20)
			run("Twice the capacity", 2*slow, 60)
			run("Half the capacity", slow/2, 10)
			run("Twice the capacity again", 2*slow, 10)
			c.slowDown(db, false)
			run("Half the healthy capacity, during the recovery", healthy/2, 5)
			run("The same, after it", healthy/2, 5)
			for _, report := range reports {
				report()
			}
			fmt.Println()
		})
	}
}

// BenchmarkOverloadedBacklog covers the work that has no deadline, and must therefore drain.
func BenchmarkOverloadedBacklog(b *testing.B) {
	if !*overload {
		b.Skip("needs -overload")
	}
	// About 2,000 writes a second fit into the slow commits.
	b.Run("send", func(b *testing.B) {
		db := startSlowDatabase(b)
		db.startReplica(b)
		db.overload(b, 4000, "select count(fanfare.send('bench', (n % 1000)::text, '')) from generate_series(1, $1) n", storedFramesSQL)
	})
	b.Run("workers", func(b *testing.B) {
		db := startSlowDatabase(b)
		client := db.startReplica(b).client
		var running sync.WaitGroup
		var attempts atomic.Int64
		b.Cleanup(running.Wait)
		// Each task outlasts its lease, so it needs several extensions.
		running.Go(func() {
			_ = client.Work(b.Context(), "bench", "g", func(ctx context.Context, _ *clientlib.Task) error {
				attempts.Add(1)
				sleep(ctx, 6*time.Second)
				return ctx.Err()
			}, clientlib.WorkOptions{Concurrency: 6000, Lease: 5 * time.Second, StopTimeout: -1})
		})
		db.overload(b, 1000, "select count(fanfare.enqueue('bench', 'g', '')) from generate_series(1, $1)", storedTasksSQL+" where state = 'completed'")
		fmt.Printf("%d attempts\n\n", attempts.Load())
	})
}

// overload adds work at a rate per second for a minute, and then at a quarter of that rate until
// the slow database has caught up. It prints the progress every ten seconds.
func (db *slowDatabase) overload(b *testing.B, rate int, addSQL, doneSQL string) {
	db.delayCommits(true)
	fmt.Print("\n| Seconds | Offered | Done |\n|--:|--:|--:|\n")
	ticks := time.Tick(time.Second)
	for second, offered := 1, 0; ; second++ {
		if second == 61 {
			rate /= 4
		}
		pgtest.Exec(b, db.conn, addSQL, rate)
		offered += rate
		if <-ticks; second%10 != 0 {
			continue
		}
		done := int(db.count(b, doneSQL))
		fmt.Printf("| %d | %d | %d |\n", second, offered, done)
		if second > 60 && offered-done <= 10*rate {
			return
		}
		require.Less(b, second, 300, "the backlog does not drain")
	}
}

// capacity returns the calls per second of callers that have no deadline.
func capacity(b *testing.B, call callFunc, callers int) float64 {
	return publishRate(b, func(ctx context.Context, _ string, _ []byte) error { return call(ctx) }, workload{callers, 1, smallPayload}, 10*time.Second)
}

// offer starts calls at a fixed rate. It returns after starting the last one, so that more load
// can follow without a pause. The result waits for the calls, and counts those that succeeded.
func offer(b *testing.B, call callFunc, deadline time.Duration, rate, seconds float64) func() float64 {
	var succeeded atomic.Int64
	var running sync.WaitGroup
	start := time.Now()
	for i := 0.0; i < rate*seconds; i++ {
		time.Sleep(time.Until(start.Add(time.Duration(i / rate * float64(time.Second)))))
		running.Go(func() {
			ctx, cancel := context.WithTimeout(b.Context(), deadline)
			defer cancel()
			if call(ctx) == nil {
				succeeded.Add(1)
			}
		})
	}
	return func() float64 {
		running.Wait()
		return float64(succeeded.Load())
	}
}

// dialStub connects without the client library, which would retry.
func dialStub(b *testing.B, r replica) *grpc.ClientConn {
	conn, err := grpc.NewClient(r.grpcAddr, grpc.WithTransportCredentials(insecure.NewCredentials()))
	require.NoError(b, err)
	b.Cleanup(func() { conn.Close() })
	return conn
}

// slowDatabase is a PostgreSQL server whose commits or network can be slowed down. A synchronous
// standby that applies WAL late stands in for a slow disk.
type slowDatabase struct {
	b       *testing.B
	primary *pgtest.Server
	conn    *pgx.Conn
	proxy   *pgtest.ProxyServer
}

func startSlowDatabase(b *testing.B) *slowDatabase {
	primary := startPostgreSQL(b)
	primary.Standby("fsync=off", fmt.Sprint("recovery_min_apply_delay=", slowCommit.Milliseconds()))
	db := &slowDatabase{b, primary, pgtest.Dial(b, primary.URL("postgres")), pgtest.Proxy(b, primary.URL("postgres"))}
	pgtest.Exec(b, db.conn, "set synchronous_commit = local")
	pgtest.Exec(b, db.conn, "alter system set synchronous_commit = remote_apply")
	return db
}

func (db *slowDatabase) startReplica(b *testing.B) replica {
	return startReplica(b, fanfarePath(), db.primary, "--store", db.proxy.URL(db.primary.URL("postgres")))
}

func (db *slowDatabase) delayCommits(slow bool) {
	pgtest.Exec(db.b, db.conn, "alter system set synchronous_standby_names = "+map[bool]string{true: "'*'", false: "''"}[slow])
	pgtest.Exec(db.b, db.conn, "select pg_reload_conf()")
}

func (db *slowDatabase) delayLink(slow bool) {
	db.proxy.Delay(map[bool]time.Duration{true: slowLink}[slow])
}

// count returns the result of a query, or 0 for an empty one.
func (db *slowDatabase) count(b *testing.B, sql string) float64 {
	if sql == "" {
		return 0
	}
	return pgtest.Query[float64](b, db.conn, sql)
}
