//go:build e2e && compat

package conformance_test

import (
	"context"
	"maps"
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

	"github.com/fanfare-io/fanfare/clientlib"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/servicetest/clienttest"
	"github.com/fanfare-io/fanfare/service/servicetest/haproxytest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// TestBalancing_DatabaseOutage checks that no client or proxy gives up on a replica while the
// database is down for all of them.
func TestBalancing_DatabaseOutage(t *testing.T) {
	commands := agentCommands(t)
	for _, outage := range []struct {
		name     string
		begin    func(*node)
		duration time.Duration
		// headStart is how long before the others the last replica recovers.
		headStart time.Duration
		// What a short pause does depends on when each replica's next ping is due.
		repeats int
	}{
		{"pause of 3 s", (*node).dropDatabaseTraffic, 3 * time.Second, 0, 6},
		{"no response", (*node).dropDatabaseTraffic, 2 * time.Minute, 5 * time.Second, 1},
		{"pools hang", (*node).hangPools, 2 * time.Minute, 5 * time.Second, 1},
		{"connections refused", (*node).refuseDatabaseConnections, 2 * time.Minute, 5 * time.Second, 1},
	} {
		t.Run(outage.name, func(t *testing.T) {
			d := startBusyDeployment(t, commands, false)
			d.awaitSteadyState()
			for range outage.repeats {
				for _, n := range d.nodes {
					outage.begin(n)
				}
				time.Sleep(outage.duration - outage.headStart)
				d.nodes[2].restoreDatabase()
				time.Sleep(outage.headStart)
				d.nodes[0].restoreDatabase()
				d.nodes[1].restoreDatabase()
				d.awaitConsumers(d.framesSent.Load())
				d.awaitStable(d.nodes...)
				d.proxy.AwaitUp(t, 3, "ready")
				time.Sleep(3 * time.Second) // HAProxy marks a replica down within this time
			}
			d.finish(d.nodes[0])
			assert.Empty(t, d.interrupted())
			assert.NotRegexp(t, markedDown, d.proxy.Log())
		})
	}
}

// TestBalancing_LostWriteIsNotResent lets HAProxy drop a replica that has committed a write but has
// not answered it. The call must fail. If it succeeds, gRPC has repeated the write elsewhere.
func TestBalancing_LostWriteIsNotResent(t *testing.T) {
	d := newDeployment(t, 2)
	d.start(d.nodes...)
	proxy := haproxytest.Start(t, ipsOf(d.nodes)...)
	conn := clienttest.Connect(t, []string{proxy.GRPC})
	client := clienttest.FromConn(t, conn, clientlib.WithToken(d.token("writer")), clientlib.WithoutIdempotencyKeys())
	for name, write := range map[string]func(frame clientlib.FrameInput) error{
		"Publish": func(frame clientlib.FrameInput) error {
			_, err := client.Publish(d.ctx, frame)
			return err
		},
		"PublishPipeline": func(frame clientlib.FrameInput) error {
			publisher := client.NewPublisher(d.ctx)
			defer publisher.Close()
			pending, err := publisher.Publish(d.ctx, frame)
			if err == nil {
				_, err = pending.Wait(d.ctx)
			}
			return err
		},
	} {
		proxy.AwaitUp(t, 2, "grpc", "ready")
		sick := d.nodes[0]
		committed := sick.link.HoldReply("lost-" + name)
		frame := clientlib.FrameInput{Stream: clientlib.Stream{Channel: "c"}, Payload: []byte("lost-" + name)}
		result := make(chan error, 1)
		go func() {
			for { // until a write goes to the sick replica
				err := write(frame)
				select {
				case <-committed:
					result <- err
					return
				default:
				}
			}
		}()
		<-committed
		sick.dropDatabaseTraffic()
		require.ErrorIs(t, <-result, clientlib.ErrOutcomeUnknown, name)
		sick.restoreDatabase()
	}
}

// markedDown matches HAProxy's log line for a replica that has failed its checks.
const markedDown = `Server (grpc|http)/\w+ is DOWN, reason`

// TestBalancing_Overload checks that HAProxy does not mistake overloaded replicas for sick ones.
func TestBalancing_Overload(t *testing.T) {
	const subscribers, streams, publishers = 2000, 100, 64
	d := newDeployment(t, 3, "--quota-subscriptions", "10000", "--quota-calls", "100000", "--quota-publish-rate", "1000000000")
	// Bypass the nodes' links to the database. They run in this process, which the load saturates,
	// so they would delay one replica's queries by seconds, as a faulty network does.
	for _, n := range d.nodes {
		d.serve(n, d.databaseURL)
	}
	proxy := haproxytest.Start(t, ipsOf(d.nodes)...)
	proxy.AwaitUp(t, 3, "grpc", "http", "ready")
	client, err := clientlib.Dial(proxy.GRPC, clientlib.WithToken(d.token("load")))
	require.NoError(t, err)
	defer client.Close()
	stream := func(i int) clientlib.Stream {
		return clientlib.Stream{Channel: "load", Scope: strconv.Itoa(i % streams)}
	}

	var subscribed, delivered, published, statuses atomic.Int64
	for i := range subscribers / 2 {
		d.goroutines.Go(func() {
			for event, err := range client.Subscribe(d.ctx, stream(i), clientlib.Live()).All(d.ctx) {
				if err != nil {
					return // the test has ended
				}
				switch event.(type) {
				case *clientlib.Subscribed:
					subscribed.Add(1)
				case *clientlib.Status:
					statuses.Add(1)
				case *clientlib.Frame:
					delivered.Add(1)
				}
			}
		})
		d.readEvents(proxy.HTTP, "load/"+stream(i).Scope, "load", func(event gosse.Event) {
			switch event.Type {
			case "fanfare.subscribed":
				subscribed.Add(1)
			case "":
				delivered.Add(1)
			}
		}, func() {})
	}
	testenv.Eventually(t, "all subscribers", func() bool { return subscribed.Load() >= subscribers })

	// Together the publishers keep more frames in flight than the replicas' queues hold.
	ctx, cancel := context.WithTimeout(d.ctx, time.Minute)
	defer cancel()
	var publishing sync.WaitGroup
	for i := range publishers {
		publishing.Go(func() {
			publisher := client.NewPublisher(ctx)
			for n := i; ctx.Err() == nil; n++ {
				if _, err := publisher.Publish(ctx, clientlib.FrameInput{Stream: stream(n), Payload: make([]byte, 200)}); err == nil {
					published.Add(1)
				}
			}
		})
	}
	publishing.Wait()
	t.Logf("%d frames sent, %d delivered, %d subscribers reconnected", published.Load(), delivered.Load(), subscribed.Load()-subscribers)
	for _, n := range d.nodes {
		t.Logf("%s was not ready %d times", n.ip, strings.Count(n.process.Log(), `msg="not ready"`))
	}
	assert.Positive(t, delivered.Load())
	assert.Zero(t, statuses.Load(), "a Status would make clients without the proxy look for another replica")
	assert.NotRegexp(t, markedDown, proxy.Log())
}

// TestBalancing_MaxCallAge checks that an added replica gets at least half of its fair share of
// each kind of subscriber.
func TestBalancing_MaxCallAge(t *testing.T) {
	const name, subscribers = "replicas.test", 32
	commands := agentCommands(t)
	d := newDeployment(t, 4, "--max-call-age", "10s")
	initial, added := d.nodes[:3], d.nodes[3]
	d.start(initial...)
	inNamespace, resolveTo := privateHosts(t, name)
	resolveTo(ipsOf(initial)...)
	proxy := haproxytest.Start(t, ipsOf(initial)...)
	proxy.AwaitUp(t, 3, "grpc", "http")

	// Each kind of subscriber has its own scope.
	agents := map[string]*agent{"grpc-via-haproxy": d.startAgent("proxied", commands[slices.Min(slices.Collect(maps.Keys(commands)))], []string{proxy.GRPC}, false)}
	for language, command := range commands {
		agents[language] = d.startAgent(language, slices.Concat(inNamespace, command), []string{name + ":7420"}, false)
	}
	for i := range subscribers {
		for scope, a := range agents {
			a.send(message{"op": "subscribe", "id": strconv.Itoa(i), "channel": "c", "scope": scope, "start": message{"live": true}})
			require.Equal(t, "subscribed", a.next(strconv.Itoa(i)).text("event"))
		}
		d.readEvents(proxy.HTTP, "c/sse-via-haproxy", "browser", func(gosse.Event) {}, func() {})
	}

	scopes := append(slices.Collect(maps.Keys(agents)), "sse-via-haproxy")
	for _, scope := range scopes { // GetStream needs the streams to exist
		_, err := fanfarev1.NewFanfareServiceClient(initial[0].conn).Publish(d.ctx, &fanfarev1.PublishRequest{Frame: &fanfarev1.FrameInput{Channel: "c", Scope: scope}})
		require.NoError(t, err)
	}

	d.start(added)
	resolveTo(ipsOf(d.nodes)...)
	proxy.SetReplicas(ipsOf(d.nodes)...)
	addedAt := time.Now()
	for waiting := scopes; len(waiting) > 0; {
		require.Less(t, time.Since(addedAt), 2*time.Minute, "too few subscribers moved: %q", waiting)
		time.Sleep(time.Second)
		waiting = slices.DeleteFunc(waiting, func(scope string) bool {
			response, err := fanfarev1.NewFanfareServiceClient(added.conn).GetStream(d.ctx, &fanfarev1.GetStreamRequest{Channel: "c", Scope: scope})
			require.NoError(t, err)
			moved := response.GetStream().GetSubscribers()
			if moved >= subscribers/8 {
				t.Logf("%-20s %d of %d subscribers after %.0f s", scope, moved, subscribers, time.Since(addedAt).Seconds())
			}
			return moved >= subscribers/8
		})
	}
}
