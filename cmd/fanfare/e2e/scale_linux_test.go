//go:build e2e

package e2e

import (
	"bufio"
	"crypto/rand"
	"fmt"
	"net/http"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/clientlib"
	"github.com/fanfare-io/fanfare/cmd/fanfare/internal/bench"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/clienttest"
)

// The benchmarks in this file produce the figures in docs/operations/scaling.md. They measure
// the CPU time of fixed amounts of work. Use -benchtime 1x.

const smallPayload, largePayload = 200, 16 << 10 // NOTIFY carries up to 7,999 bytes

// BenchmarkScaleReplicas measures what replicas cost while idle, and what a publish costs as the
// number of replicas grows. One replica takes all publishes.
func BenchmarkScaleReplicas(b *testing.B) {
	for _, n := range []int{1, 4, 16} {
		b.Run(strconv.Itoa(n), func(b *testing.B) { benchmarkReplicas(b, n) })
	}
}

func benchmarkReplicas(b *testing.B, n int) {
	m := newMeter(b)
	var clients []*clientlib.Client
	for i := range n {
		role := "others"
		if i == 0 {
			role = "publisher"
		}
		_, address := m.serve(b, role)
		clients = append(clients, clienttest.New(b, address))
	}
	var idle cost // per second
	b.Run("idle", func(b *testing.B) {
		time.Sleep(2 * time.Second) // lets the statistics of the startup queries arrive
		idle = m.measure(b, func() {
			for b.Loop() {
				time.Sleep(10 * time.Second)
			}
		})
		idle = idle.per(idle["seconds"])
		idle.per(float64(n)).report(b, "replica/s", "database-µs", "transactions")
		idle.report(b, "s", "publisher-µs")
		b.ReportMetric(m.residentKiB(b, "publisher")/1024, "publisher-MiB")
		b.ReportMetric(m.connections(b)/float64(n), "connections/replica")
	})
	for _, w := range []struct {
		name                   string
		bytes, callers, rounds int // a round is one publish by each caller; the rounds take 3 s
		subscribed             bool
	}{
		{"small", smallPayload, 1, 150, false},
		{"small-subscribed", smallPayload, 1, 150, true},
		{"large", largePayload, 1, 150, false},
		{"large-subscribed", largePayload, 1, 150, true},
		{"concurrent", smallPayload, 100, 30, false},
	} {
		b.Run(w.name, func(b *testing.B) {
			stream := func(caller int) clientlib.Stream { return clienttest.Stream(w.name + strconv.Itoa(caller)) }
			var subscriptions []*clientlib.Subscription
			if w.subscribed {
				for _, c := range clients {
					s := c.Subscribe(b.Context(), stream(0), clientlib.Oldest())
					awaitEvent[*clientlib.CaughtUp](b, s)
					subscriptions = append(subscriptions, s)
				}
			}
			round := func() {
				concurrently(b, w.callers, func(i int) error {
					_, err := clients[0].Publish(b.Context(), clientlib.FrameInput{Stream: stream(i), Payload: randomText(w.bytes)})
					return err
				})
				awaitEvent[*clientlib.Frame](b, subscriptions...)
			}
			for range 10 { // creates the streams and prepares the statements
				round()
			}
			total := m.measure(b, func() {
				for b.Loop() {
					ticker := time.NewTicker(3 * time.Second / time.Duration(w.rounds))
					for range w.rounds {
						round()
						<-ticker.C
					}
					ticker.Stop()
				}
			})
			seconds := total["seconds"]
			for name, rate := range idle {
				total[name] -= rate * seconds
			}
			frames := float64(b.N * w.rounds * w.callers)
			total.per(frames).report(b, "frame", "database-µs", "publisher-µs", "WAL-bytes", "commits")
			total.per(frames*float64(max(n-1, 1))).report(b, "frame/replica", "others-µs")
			b.ReportMetric(frames/seconds, "frames/s")
			b.ReportMetric(m.connections(b)/float64(n), "connections/replica")
		})
	}
}

// BenchmarkScaleSends measures what the replicas' own connections cost the database while an
// application calls fanfare.send at a steady rate, with one frame per transaction.
func BenchmarkScaleSends(b *testing.B) {
	for _, replicas := range []int{1, 10} {
		b.Run(strconv.Itoa(replicas), func(b *testing.B) {
			m := newMeter(b)
			for range replicas {
				m.serve(b, "replicas")
			}
			for _, rate := range []int{10, 100, 500} {
				b.Run(fmt.Sprint(rate, "-per-second"), func(b *testing.B) { benchmarkSends(b, m, rate) })
			}
		})
	}
}

func benchmarkSends(b *testing.B, m *meter, rate int) {
	const senders, streams = 5, 10
	conns := make([]*pgx.Conn, senders)
	for i := range conns {
		conns[i] = pgtest.Dial(b, m.url)
	}
	sendFor := func(seconds int) {
		start := time.Now()
		concurrently(b, senders, func(sender int) (err error) {
			for i := sender; i < seconds*rate && err == nil; i += senders {
				time.Sleep(time.Until(start.Add(time.Duration(i) * time.Second / time.Duration(rate))))
				_, err = conns[sender].Exec(b.Context(), "select fanfare.send('c', $1, $2)", strconv.Itoa(i%streams), string(randomText(smallPayload)))
			}
			return err
		})
	}
	sendFor(2) // creates the streams and prepares the statements
	total := m.measure(b, func() {
		for b.Loop() {
			sendFor(10)
		}
	})
	perSecond := total.per(total["seconds"])
	perSecond.report(b, "s", "fanfare-connections-µs", "database-µs", "transactions")
	total.per(float64(b.N*10*rate)).report(b, "frame", "fanfare-connections-µs")
}

// BenchmarkScaleSubscribers measures what it costs to connect a subscriber, to keep it connected
// and to deliver a frame to it. Each subscriber has its own connection. Frames are published
// through a separate replica, which is not measured.
func BenchmarkScaleSubscribers(b *testing.B) {
	const subscribers = 4000
	for _, kind := range []string{"grpc", "sse", "edge"} {
		b.Run(kind+"-shared", func(b *testing.B) { benchmarkSubscribers(b, kind, subscribers, 1) })
		b.Run(kind+"-each", func(b *testing.B) { benchmarkSubscribers(b, kind, subscribers, subscribers) })
	}
	b.Run("presence-each", func(b *testing.B) { benchmarkSubscribers(b, "presence", subscribers, subscribers) })
}

func benchmarkSubscribers(b *testing.B, kind string, subscribers, streams int) {
	m := newMeter(b)
	_, publishAddress := m.serve(b, "publisher")
	publisher := clienttest.New(b, publishAddress)
	server, address := m.serve(b, "replica")
	roles := []string{"replica"}
	if kind == "edge" {
		server = servicetest.Launch(b, command(b, "edge --http 127.0.0.1:0 --server", address))
		m.processes["edge"], roles = []int{server.PID()}, append(roles, "edge")
	}
	eventsURL := httpURL(b, server) + "/v1/events?from=live&channel=orders&scope="
	publishToAll := func() {
		concurrently(b, streams, func(i int) error {
			_, err := publisher.Publish(b.Context(), clientlib.FrameInput{Stream: clienttest.Stream(strconv.Itoa(i)), Payload: randomText(smallPayload)})
			return err
		})
	}
	publishToAll() // creates the streams
	residentBefore := map[string]float64{}
	for _, role := range roles {
		residentBefore[role] = m.residentKiB(b, role)
	}

	receivers := make([]func() error, subscribers)
	connect := m.measure(b, func() {
		concurrently(b, subscribers, func(i int) (err error) {
			scope := strconv.Itoa(i % streams)
			switch kind {
			case "grpc":
				receivers[i], err = openSubscription(b, address, scope)
			case "presence":
				receivers[i], err = openSubscription(b, address, scope, clientlib.WithJoin(clientlib.Member{Name: "ann"}))
			default:
				receivers[i], err = openEventStream(b, eventsURL+scope)
			}
			return err
		})
	})
	// Heartbeats, keepalive pings and the hub's check of its streams all occur within 30 s.
	idle := m.measure(b, func() { time.Sleep(30 * time.Second) })
	// Waiting for each round keeps the server from sending several frames in one message.
	const rounds = 3
	deliver := m.measure(b, func() {
		for b.Loop() {
			for range rounds {
				publishToAll()
				for _, receive := range receivers {
					require.NoError(b, receive())
				}
			}
		}
	})

	n := float64(subscribers)
	connect.per(n).report(b, "connect", "database-µs")
	idle.per(idle["seconds"]).report(b, "idle-s", "database-µs")
	for _, role := range roles {
		connect.per(n).report(b, "connect", role+"-µs")
		idle.per(idle["seconds"]).report(b, "idle-s", role+"-µs")
		deliver.per(n*float64(b.N*rounds)).report(b, "delivery", role+"-µs")
		b.ReportMetric(residentBefore[role]/1024, role+"-MiB-before")
		b.ReportMetric((m.residentKiB(b, role)-residentBefore[role])/n, role+"-KiB/subscriber")
	}
}

// openSubscription subscribes over a new gRPC connection. receive waits for the next frame.
func openSubscription(b *testing.B, address, scope string, options ...clientlib.SubscribeOption) (receive func() error, err error) {
	s := clienttest.New(b, address).Subscribe(b.Context(), clienttest.Stream(scope), clientlib.Live(), options...)
	_, err = s.Next(b.Context())
	return func() error {
		for _, err := range s.Frames(b.Context()) {
			return err
		}
		return fmt.Errorf("subscription to %s ended", scope)
	}, err
}

// openEventStream subscribes over a new HTTP connection. receive waits for the next frame.
func openEventStream(b *testing.B, url string) (receive func() error, err error) {
	response, err := http.Get(url)
	if err != nil {
		return nil, err
	}
	b.Cleanup(func() { _ = response.Body.Close() })
	lines := bufio.NewReader(response.Body)
	skipTo := func(prefix string) error {
		for {
			if line, err := lines.ReadString('\n'); err != nil || strings.HasPrefix(line, prefix) {
				return err
			}
		}
	}
	return func() error { return skipTo("data: " + textPrefix) }, skipTo("event: fanfare.subscribed")
}

const textPrefix = "text"

// randomText returns a payload that PostgreSQL cannot compress.
func randomText(size int) []byte {
	text := []byte(textPrefix)
	for len(text) < size {
		text = append(text, rand.Text()...)
	}
	return text[:size]
}

// concurrently calls f for 0 to n-1, with up to 100 calls at a time.
func concurrently(b *testing.B, n int, f func(i int) error) {
	var group errgroup.Group
	group.SetLimit(100)
	for i := range n {
		group.Go(func() error { return f(i) })
	}
	require.NoError(b, group.Wait())
}

// cost holds amounts by name, such as "database-µs" for PostgreSQL's CPU time.
type cost map[string]float64

func (c cost) per(divisor float64) cost {
	result := cost{}
	for name, amount := range c {
		result[name] = amount / divisor
	}
	return result
}

func (c cost) report(b *testing.B, unit string, names ...string) {
	b.ReportMetric(0, "ns/op") // hides the elapsed time
	for _, name := range names {
		b.ReportMetric(c[name], name+"/"+unit)
	}
}

// meter measures a dedicated PostgreSQL server and the processes that use it.
type meter struct {
	url       string
	conn      *pgx.Conn
	processes map[string][]int // process IDs by role
}

func newMeter(b *testing.B) *meter {
	url := pgtest.Start(b, "max_connections=1000").NewDatabase(b)
	return &meter{url: url, conn: pgtest.Dial(b, url), processes: map[string][]int{}}
}

// serve starts a replica, whose cost is reported under role.
func (m *meter) serve(b *testing.B, role string) (p *servicetest.Process, address string) {
	p, address = servicetest.Serve(b, "--store", m.url)
	m.processes[role] = append(m.processes[role], p.PID())
	return p, address
}

// measure returns the cost of work.
func (m *meter) measure(b *testing.B, work func()) cost {
	before, start := m.totals(b), time.Now()
	work()
	seconds := time.Since(start).Seconds()
	result := m.totals(b)
	for name, amount := range before {
		result[name] -= amount
	}
	result["seconds"] = seconds
	return result
}

// totals returns the costs so far. It omits autovacuum workers, because they exit and take their
// CPU time with them. Commits are the transactions that wrote something.
func (m *meter) totals(b *testing.B) cost {
	m.processes["database"] = pgtest.Query[[]int](b, m.conn, `select array_agg(pid) from pg_stat_activity
		where pid <> pg_backend_pid() and backend_type <> 'autovacuum worker'`)
	m.processes["fanfare-connections"] = pgtest.Query[[]int](b, m.conn, `select array_agg(pid) from pg_stat_activity
		where application_name like 'fanfare-%'`)
	totals := cost{
		"WAL-bytes":    pgtest.Query[float64](b, m.conn, `select (pg_current_wal_insert_lsn() - '0/0')::float8`),
		"commits":      pgtest.Query[float64](b, m.conn, `select pg_snapshot_xmax(pg_current_snapshot())::text::float8`),
		"transactions": pgtest.Query[float64](b, m.conn, `select sum(xact_commit + xact_rollback)::float8 from pg_stat_database`),
	}
	for role, pids := range m.processes {
		for _, pid := range pids {
			usage, err := bench.ReadUsage(pid)
			require.NoError(b, err)
			totals[role+"-µs"] += float64(usage.CPU.Microseconds())
		}
	}
	return totals
}

// residentKiB returns the resident set size of the first process that has role.
func (m *meter) residentKiB(b *testing.B, role string) float64 {
	usage, err := bench.ReadUsage(m.processes[role][0])
	require.NoError(b, err)
	return float64(usage.Resident) / 1024
}

func (m *meter) connections(b *testing.B) float64 {
	return pgtest.Query[float64](b, m.conn, `select count(*)::float8 from pg_stat_activity where application_name like 'fanfare-%'`)
}
