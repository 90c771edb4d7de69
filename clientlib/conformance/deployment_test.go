//go:build e2e && compat

package conformance_test

import (
	"context"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	gosse "github.com/tmaxmax/go-sse"
	"google.golang.org/grpc"
	"google.golang.org/grpc/health/grpc_health_v1"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/clientlib"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/clienttest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// tickInterval is the time between the frames, tasks and requests of each kind of traffic.
var tickInterval = testenv.Scale(500*time.Millisecond, 200*time.Millisecond)

// room is the stream that all subscribers follow and join. Its payloads count up from 1.
var room = clientlib.Stream{Channel: "room", Scope: "1"}

// deployment is a set of replicas with authentication and otherwise default settings, and the
// clients that use them.
type deployment struct {
	t           *testing.T
	databaseURL string
	flags       []string
	authFlags   []string // nil turns authentication off
	nodes       []*node  // sorted by address, so publish affinity prefers the first

	// ctx ends when the test does, and goroutines is then waited for.
	ctx        context.Context
	goroutines sync.WaitGroup

	subscribers, workers []*consumer
	// framesSent is the payload of the room's newest frame.
	framesSent atomic.Int64
	// workerCount is len(workers), for the goroutine that sends the ticks.
	workerCount atomic.Int64
	stopTicks   func()
}

// node is a replica with its own IP address and its own links to the database.
type node struct {
	ip         string
	link       *pgtest.ProxyServer // for the pools
	listenLink *pgtest.ProxyServer
	process    *servicetest.Process
	conn       *grpc.ClientConn
}

func (n *node) address() string { return n.ip + ":7420" }

func (n *node) hangPools() { n.link.Blackhole(pgtest.BothWays) }

func (n *node) dropDatabaseTraffic() {
	n.hangPools()
	n.listenLink.Blackhole(pgtest.BothWays)
}

func (n *node) refuseDatabaseConnections() {
	n.link.Refuse()
	n.link.Cut()
	n.listenLink.Refuse()
	n.listenLink.Cut()
}

func (n *node) restoreDatabase() {
	n.link.Restore()
	n.listenLink.Restore()
}

// newDeployment prepares replicas, but does not start them.
func newDeployment(t *testing.T, replicas int, flags ...string) *deployment {
	d := &deployment{t: t, ctx: t.Context(), databaseURL: pgtest.NewDatabase(t), flags: flags, authFlags: authFlags(t)}
	ips := make([]string, replicas)
	for i := range ips {
		ips[i] = testenv.FreeIP(t)
	}
	for _, ip := range ips {
		n := &node{ip: ip, link: pgtest.Proxy(t, d.databaseURL), listenLink: pgtest.Proxy(t, d.databaseURL)}
		n.conn = clienttest.Connect(t, []string{n.address()}, grpc.WithConnectParams(fastReconnect), grpc.WithPerRPCCredentials(bearerToken(d.token("test"))))
		d.nodes = append(d.nodes, n)
	}
	slices.SortFunc(d.nodes, func(x, y *node) int { return strings.Compare(x.address(), y.address()) })
	t.Cleanup(d.goroutines.Wait)
	return d
}

func (d *deployment) token(subject string) string { return signToken(d.t, subject, time.Hour) }

func ipsOf(nodes []*node) (ips []string) {
	for _, n := range nodes {
		ips = append(ips, n.ip)
	}
	return ips
}

func (d *deployment) addresses() (addresses []string) {
	for _, n := range d.nodes {
		addresses = append(addresses, n.address())
	}
	return addresses
}

func (d *deployment) start(nodes ...*node) {
	for _, n := range nodes {
		d.serve(n, n.link.URL(d.databaseURL), "--listen-store", n.listenLink.URL(d.databaseURL))
	}
}

func (d *deployment) serve(n *node, storeURL string, flags ...string) {
	n.process, _ = servicetest.Serve(d.t, slices.Concat([]string{"--store", storeURL, "--grpc", n.address(), "--http", n.ip + ":7480"}, flags, d.authFlags, d.flags)...)
}

func (d *deployment) awaitStable(nodes ...*node) {
	for _, n := range nodes {
		testenv.Eventually(d.t, n.ip+" is stable", func() bool {
			response, _ := grpc_health_v1.NewHealthClient(n.conn).Check(d.ctx, &grpc_health_v1.HealthCheckRequest{Service: service.StableService})
			time.Sleep(tickInterval)
			return response.GetStatus() == grpc_health_v1.HealthCheckResponse_SERVING
		})
	}
}

// startEdge starts an edge that knows all replicas, and returns its HTTP address.
func (d *deployment) startEdge() string {
	address := testenv.FreeIP(d.t) + ":7480"
	command := servicetest.Command(d.t, append([]string{"edge", "--http", address, "--server", strings.Join(d.addresses(), ",")}, d.authFlags...)...)
	if d.authFlags != nil {
		command.Env = append(command.Env, "FANFARE_TOKEN="+d.token("service:edge"))
	}
	_, err := servicetest.Launch(d.t, command).AwaitOutput(d.ctx, "serving")
	require.NoError(d.t, err)
	return address
}

// every calls f with 1, 2, 3 and so on, once per tick, until the test ends or stop is called.
func (d *deployment) every(f func(n int)) (stop func()) {
	ctx, cancel := context.WithCancel(d.ctx)
	done := make(chan struct{})
	go func() {
		defer close(done)
		ticks := time.Tick(tickInterval)
		for n := 1; ctx.Err() == nil; n++ {
			f(n)
			select {
			case <-ticks:
			case <-ctx.Done():
			}
		}
	}()
	stop = func() {
		cancel()
		<-done
	}
	d.t.Cleanup(stop)
	return stop
}

// startTicks publishes to the room, and enqueues a task for each worker, in SQL. That traffic
// does not depend on any replica. The schema must exist.
//
// A worker gets no tasks from before it was added. On a busy machine, it might never catch up.
func (d *deployment) startTicks() {
	conn := pgtest.Dial(d.t, d.databaseURL)
	d.stopTicks = d.every(func(n int) {
		_, err := conn.Exec(context.Background(), "select fanfare.publish($1, $2, $3)", room.Channel, room.Scope, strconv.Itoa(n))
		assert.NoError(d.t, err)
		d.framesSent.Store(int64(n))
		_, err = conn.Exec(context.Background(), "select fanfare.enqueue('tasks', g::text, $1) from generate_series(1, $2::int) g", strconv.Itoa(n), d.workerCount.Load())
		assert.NoError(d.t, err)
	})
}

// consumer records what a subscriber or a worker receives.
type consumer struct {
	name string

	mu            sync.Mutex // guards the fields below
	payloads      []int
	lastAt        time.Time
	longestWait   time.Duration // between two payloads
	interruptions int
	problems      []string
}

func (c *consumer) receive(payload string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	n, _ := strconv.Atoi(payload) // an invalid payload counts as 0, which no check accepts
	if len(c.payloads) > 0 {
		c.longestWait = max(c.longestWait, time.Since(c.lastAt))
	}
	c.payloads, c.lastAt = append(c.payloads, n), time.Now()
}

func (c *consumer) update(change func()) {
	c.mu.Lock()
	defer c.mu.Unlock()
	change()
}

func (c *consumer) handleAgentEvent(m message) {
	switch m.text("event") {
	case "frame", "task":
		payload, _ := base64.StdEncoding.DecodeString(m.text("payload"))
		c.receive(string(payload))
	case "interrupted":
		c.update(func() { c.interruptions++ })
	case "gap", "error":
		c.update(func() { c.problems = append(c.problems, fmt.Sprint(m)) })
	}
}

func (c *consumer) hasReceived(payload int) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return len(c.payloads) > 0 && slices.Max(c.payloads) >= payload
}

// startAgent starts a client with default options. Its name is also the subject of its token.
func (d *deployment) startAgent(name string, command, targets []string, session bool) *agent {
	a := launchAgent(d.t, command, message{"op": "connect", "targets": targets, "session": session, "tokens": true})
	a.send(message{"op": "tokens", "tokens": []string{d.token(name)}})
	return a
}

// follow calls handle with each of an agent's events for the ID.
func (d *deployment) follow(a *agent, id string, handle func(message)) {
	d.goroutines.Go(func() {
		for {
			m, err := a.await(d.ctx, id)
			if err != nil {
				return
			}
			handle(m)
		}
	})
}

func (d *deployment) addSubscriber(name string, a *agent) {
	c, id := &consumer{name: name}, fmt.Sprint("subscriber", len(d.subscribers))
	d.subscribers = append(d.subscribers, c)
	member := "" // the token's subject
	if d.authFlags == nil {
		member = id
	}
	a.send(message{"op": "subscribe", "id": id, "channel": room.Channel, "scope": room.Scope, "start": message{"oldest": true}, "join": message{"name": member, "info": ""}})
	d.follow(a, id, c.handleAgentEvent)
}

func (d *deployment) addWorker(name string, a *agent) {
	c := &consumer{name: name}
	d.workers = append(d.workers, c)
	group := fmt.Sprint(d.workerCount.Add(1))
	a.send(message{"op": "work", "id": "worker" + group, "channel": "tasks", "group": group})
	d.follow(a, "worker"+group, c.handleAgentEvent)
}

func (d *deployment) addBrowser(name, address string) {
	c := &consumer{name: name}
	d.subscribers = append(d.subscribers, c)
	onEvent := func(event gosse.Event) {
		switch {
		case event.Type == "" && event.Data != "":
			c.receive(event.Data)
		case event.Type == "fanfare.gap":
			c.update(func() { c.problems = append(c.problems, event.Data) })
		}
	}
	onReconnect := func() { c.update(func() { c.interruptions++ }) }
	subject := fmt.Sprint("browser", len(d.subscribers))
	d.readEvents(address, room.Channel+"/"+room.Scope+"?from=oldest&join=here&member="+subject, subject, onEvent, onReconnect)
}

// readEvents reads /v1/events/PATH in the background, and reconnects as EventSource does.
func (d *deployment) readEvents(address, path, subject string, onEvent func(gosse.Event), onReconnect func()) {
	request, err := http.NewRequestWithContext(d.ctx, http.MethodGet, "http://"+address+"/v1/events/"+path, nil)
	require.NoError(d.t, err)
	request.Header.Set("Authorization", "Bearer "+d.token(subject))
	client := gosse.Client{
		HTTPClient: &http.Client{Transport: &http.Transport{DisableKeepAlives: true}},
		Backoff:    gosse.Backoff{InitialInterval: 3 * time.Second, Multiplier: 1, Jitter: -1},
		OnRetry:    func(error, time.Duration) { onReconnect() },
	}
	connection := client.NewConnection(request)
	connection.SubscribeToAll(onEvent)
	d.goroutines.Go(func() {
		err := connection.Connect()
		assert.Error(d.t, d.ctx.Err(), "%s gave up: %v", subject, err)
	})
}

func (d *deployment) consumers() []*consumer { return slices.Concat(d.subscribers, d.workers) }

// awaitConsumers waits until every subscriber and worker has received the given tick.
func (d *deployment) awaitConsumers(tick int64) {
	await := func(kind string, consumers []*consumer) {
		for _, c := range consumers {
			testenv.Eventually(d.t, fmt.Sprintf("%s %q receives tick %d", kind, c.name, tick), func() bool { return c.hasReceived(int(tick)) })
		}
	}
	await("subscriber", d.subscribers)
	await("worker", d.workers)
}

// awaitSteadyState waits until all consumers are current, and forgets their earlier interruptions.
func (d *deployment) awaitSteadyState() {
	d.awaitConsumers(d.framesSent.Load() + 1)
	for _, c := range d.consumers() {
		c.update(func() { c.interruptions, c.longestWait = 0, 0 })
	}
}

// interrupted returns the names of the subscribers that have had to reconnect.
func (d *deployment) interrupted() (names []string) {
	for _, c := range d.subscribers {
		c.update(func() {
			if c.interruptions > 0 {
				names = append(names, c.name)
			}
		})
	}
	return names
}

// finish stops the ticks. It checks that every subscriber has received every frame once and in
// order, and that nobody has left the room. The node must be healthy.
func (d *deployment) finish(healthy *node) {
	d.stopTicks()
	last := d.framesSent.Load()
	d.awaitConsumers(last)
	for _, c := range d.consumers() {
		c.update(func() { assert.Empty(d.t, c.problems, c.name) })
	}
	for _, c := range d.subscribers {
		c.update(func() { assert.Equal(d.t, countTo(int(last)), c.payloads, c.name) })
	}
	changes, err := fanfarev1.NewFanfareServiceClient(healthy.conn).ReadFrames(d.ctx,
		&fanfarev1.ReadFramesRequest{Channel: "fanfare.presence." + room.Channel, Scope: room.Scope})
	require.NoError(d.t, err)
	require.NotEmpty(d.t, changes.GetFrames())
	for _, frame := range changes.GetFrames() {
		var diff backlog.PresenceDiff
		require.NoError(d.t, json.Unmarshal(frame.GetPayload(), &diff))
		assert.Empty(d.t, diff.Left)
	}
}

func countTo(last int) (numbers []int) {
	for n := 1; n <= last; n++ {
		numbers = append(numbers, n)
	}
	return numbers
}
