//go:build e2e && compat

package conformance_test

import (
	"bufio"
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/fanfare-io/fanfare/backlog"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/servicetest/haproxytest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// TestSickReplica makes one of three replicas fail, and checks that all clients carry on without
// it. It logs how long that took them. At full size, the fault outlasts the replica's presence
// lease, and the replica then returns.
func TestSickReplica(t *testing.T) {
	commands := agentCommands(t)
	signal := func(s syscall.Signal) func(*node) {
		return func(n *node) { _ = n.process.Signal(s) } // fails only if the process has exited
	}
	for _, fault := range []struct {
		name                string
		begin, end          func(*node)
		anonymous, longOnly bool
	}{
		{name: "killed", begin: signal(syscall.SIGKILL)},
		{name: "drained", begin: signal(syscall.SIGTERM)},
		{name: "frozen", begin: signal(syscall.SIGSTOP), end: signal(syscall.SIGCONT)},
		{name: "cut off silently", begin: (*node).dropDatabaseTraffic, end: (*node).restoreDatabase},
		{name: "cut off with errors", begin: (*node).refuseDatabaseConnections, end: (*node).restoreDatabase},
		{name: "pools hang", begin: (*node).hangPools, end: (*node).restoreDatabase, longOnly: true},
		{name: "pools hang without authentication", begin: (*node).hangPools, end: (*node).restoreDatabase, longOnly: true, anonymous: true},
	} {
		if fault.longOnly && !testenv.Long() {
			continue
		}
		// The runs are not parallel, because on an overloaded machine every replica looks sick.
		t.Run(fault.name, func(t *testing.T) {
			d := startBusyDeployment(t, commands, fault.anonymous)
			sick, healthy := d.nodes[0], d.nodes[1]
			publishers, probes := d.startPublishers(), d.startProbes()
			d.awaitSteadyState()

			faultAt := time.Now()
			fault.begin(sick)
			// A draining replica serves for 5 s more, so wait until its subscribers have moved.
			testenv.Eventually(t, "all subscribers of the sick replica to move", func() bool {
				interrupted := d.interrupted()
				return !slices.ContainsFunc(d.directSubscribers, func(name string) bool { return !slices.Contains(interrupted, name) })
			})
			d.awaitConsumers(d.framesSent.Load() + int64(time.Second/tickInterval))
			for _, p := range probes {
				testenv.Eventually(t, p.name+" succeeds steadily", p.isSteady)
			}
			if testenv.Long() {
				time.Sleep(time.Until(faultAt.Add(backlog.DefaultPresenceLease + 20*time.Second)))
				if fault.end != nil {
					fault.end(sick)
					d.awaitStable(sick)
					time.Sleep(10 * time.Second) // the presence grace period
				}
			}

			for _, r := range slices.Concat(probes, publishers) {
				r.stopTicks()
			}
			for _, r := range slices.Concat(probes, publishers) {
				r.requests.Wait()
			}
			for _, p := range publishers {
				checkPublisher(t, p, healthy)
			}
			d.finish(healthy)
			assert.Greater(t, len(d.interrupted()), len(d.directSubscribers), "no subscriber behind HAProxy was on the sick replica")
			d.logTimes(faultAt, publishers, probes)
		})
	}
}

// busyDeployment is three replicas with HAProxy, an edge, and clients of every kind. The edge and
// the clients that do not use HAProxy all start on the first replica.
type busyDeployment struct {
	*deployment
	proxy  *haproxytest.Proxy
	agents map[string]*agent
	// directSubscribers names the gRPC subscribers that start on the first replica.
	directSubscribers []string
}

func startBusyDeployment(t *testing.T, commands map[string][]string, anonymous bool) *busyDeployment {
	d := &busyDeployment{deployment: newDeployment(t, 3), agents: map[string]*agent{}}
	if anonymous {
		d.authFlags = nil
	}
	languages := slices.Sorted(maps.Keys(commands))
	proxiedLanguages := testenv.Scale(languages[:1], languages)
	// HAProxy balances by the number of calls, so three of a kind reach every replica.
	const callsPerKind = 3

	d.start(d.nodes[0])
	d.startTicks()
	for _, name := range languages {
		d.agents[name] = d.startAgent(name, commands[name], d.addresses(), false)
		d.addSubscriber(name, d.agents[name])
		d.addWorker(name, d.agents[name])
		d.directSubscribers = append(d.directSubscribers, name)
		if d.agents[name].supports("session") {
			d.addSubscriber(name+" session", d.startAgent(name+" session", commands[name], d.addresses(), true))
			d.directSubscribers = append(d.directSubscribers, name+" session")
		}
	}
	d.addBrowser("SSE via edge", d.startEdge())
	d.awaitSteadyState()

	d.start(d.nodes[1:]...)
	d.proxy = haproxytest.Start(t, ipsOf(d.nodes)...)
	d.proxy.AwaitUp(t, 3, "grpc", "http")
	for _, language := range proxiedLanguages {
		name := language + " via HAProxy"
		d.agents[name] = d.startAgent(name, commands[language], []string{d.proxy.GRPC}, false)
		for _, add := range []func(string, *agent){d.addSubscriber, d.addWorker} {
			for range callsPerKind {
				add(name, d.agents[name])
			}
			d.awaitSteadyState()
		}
	}
	for range callsPerKind {
		d.addBrowser("SSE via HAProxy", d.proxy.HTTP)
	}
	d.awaitStable(d.nodes...)
	d.proxy.AwaitUp(t, 3, "ready")
	return d
}

// requester starts a request on every tick, and records the results.
type requester struct {
	name      string
	stopTicks func()
	requests  sync.WaitGroup

	mu      sync.Mutex // guards results
	results []result   // in the order in which the requests ended
}

type result struct {
	startedAt time.Time
	duration  time.Duration
	err       error
}

func (d *deployment) startRequester(name string, request func(n int) error) *requester {
	r := &requester{name: name}
	d.t.Cleanup(r.requests.Wait)
	r.stopTicks = d.every(func(n int) {
		r.requests.Go(func() {
			start := time.Now()
			err := request(n)
			r.mu.Lock()
			defer r.mu.Unlock()
			r.results = append(r.results, result{start, time.Since(start), err})
		})
	})
	return r
}

// isSteady reports whether the last ten requests, which have reached every replica in use, succeeded.
func (r *requester) isSteady() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return len(r.results) >= 10 && !slices.ContainsFunc(r.results[len(r.results)-10:], func(r result) bool { return r.err != nil })
}

// startPublishers makes each agent publish durable frames in both ways. A publisher's name is the
// scope of its stream.
func (d *busyDeployment) startPublishers() (publishers []*requester) {
	for _, agentName := range slices.Sorted(maps.Keys(d.agents)) {
		for _, op := range []string{"publish", "publish_pipelined"} {
			a, name := d.agents[agentName], agentName+" "+op
			publishers = append(publishers, d.startRequester(name, func(n int) error {
				id := fmt.Sprint(op, n)
				if err := a.trySend(message{"op": op, "id": id, "channel": "published", "scope": name, "payload": ""}); err != nil {
					return err
				}
				ctx, cancel := context.WithTimeout(d.ctx, 2*testenv.Timeout)
				defer cancel()
				answer, err := a.await(ctx, id)
				switch {
				case err != nil, answer.text("event") == "published":
					return err
				case op == "publish_pipelined" && strings.HasSuffix(agentName, "via HAProxy") && answer.text("reason") == "STORE_UNAVAILABLE":
					return errMaybeOvertaken
				default:
					return fmt.Errorf("%v", answer)
				}
			}))
		}
	}
	return publishers
}

// errMaybeOvertaken is the one failure that a publisher may report. If HAProxy closes a call in
// which a frame was rejected and a later one is unanswered, a retry could reorder the two.
var errMaybeOvertaken = errors.New("a rejected frame was not retried")

// checkPublisher checks that each frame of a stopped publisher was acknowledged and stored once.
func checkPublisher(t *testing.T, p *requester, healthy *node) {
	acknowledged := 0
	for _, r := range p.results {
		if errors.Is(r.err, errMaybeOvertaken) {
			t.Logf("%s: %v", p.name, r.err)
			continue
		}
		assert.NoError(t, r.err, p.name)
		acknowledged++
	}
	response, err := fanfarev1.NewFanfareServiceClient(healthy.conn).GetStream(t.Context(), &fanfarev1.GetStreamRequest{Channel: "published", Scope: p.name})
	require.NoError(t, err)
	assert.EqualValues(t, acknowledged, response.GetStream().GetHead().GetSequence(), p.name)
}

// startProbes sends new requests of each kind through HAProxy, without retries.
func (d *busyDeployment) startProbes() (probes []*requester) {
	token := d.token("probe")
	conn, err := grpc.NewClient(d.proxy.GRPC, grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithPerRPCCredentials(bearerToken(token)))
	require.NoError(d.t, err)
	d.t.Cleanup(func() { _ = conn.Close() })
	stub := fanfarev1.NewFanfareServiceClient(conn)
	// awaitLine sends an HTTP request and reads the response up to a line that contains want.
	awaitLine := func(ctx context.Context, method, want string) error {
		request, _ := http.NewRequestWithContext(ctx, method, "http://"+d.proxy.HTTP+"/v1/events/probe/1", nil) // the URL is valid
		request.Header.Set("Authorization", "Bearer "+token)
		response, err := http.DefaultClient.Do(request)
		if err != nil {
			return err
		}
		defer response.Body.Close()
		for lines := bufio.NewScanner(response.Body); lines.Scan(); {
			if strings.Contains(lines.Text(), want) {
				return nil
			}
		}
		return errors.New("unexpected response with status " + response.Status)
	}
	for _, probe := range []struct {
		name    string
		request func(context.Context) error
	}{
		{"gRPC publish", func(ctx context.Context) error {
			_, err := stub.Publish(ctx, &fanfarev1.PublishRequest{Frame: &fanfarev1.FrameInput{Channel: "probe", Scope: "1"}})
			return err
		}},
		{"gRPC subscribe", func(ctx context.Context) error {
			call, err := stub.Subscribe(ctx, &fanfarev1.SubscribeRequest{Channel: "probe", Scope: "1"})
			if err == nil {
				_, err = call.Recv()
			}
			return err
		}},
		{"HTTP publish", func(ctx context.Context) error { return awaitLine(ctx, http.MethodPost, `"position"`) }},
		{"SSE subscribe", func(ctx context.Context) error { return awaitLine(ctx, http.MethodGet, "fanfare.subscribed") }},
	} {
		probes = append(probes, d.startRequester(probe.name, func(int) error {
			ctx, cancel := context.WithTimeout(d.ctx, testenv.Scale(5*time.Second, time.Second))
			defer cancel()
			return probe.request(ctx)
		}))
	}
	return probes
}

// logTimes logs what the fault has cost each kind of client. The requesters must have stopped.
func (d *busyDeployment) logTimes(faultAt time.Time, publishers, probes []*requester) {
	logLongestWaits := func(kind string, consumers []*consumer) {
		longest := map[string]time.Duration{}
		for _, c := range consumers {
			c.update(func() { longest[c.name] = max(longest[c.name], c.longestWait) })
		}
		for _, name := range slices.Sorted(maps.Keys(longest)) {
			d.t.Logf("%-10s %-46s longest wait %4.1f s", kind, name, longest[name].Seconds())
		}
	}
	logLongestWaits("subscriber", d.subscribers)
	logLongestWaits("worker", d.workers)
	for _, p := range publishers {
		slowest := slices.MaxFunc(p.results, func(x, y result) int { return cmp.Compare(x.duration, y.duration) })
		d.t.Logf("%-10s %-46s longest wait %4.1f s", "publisher", p.name, slowest.duration.Seconds())
	}
	for _, p := range probes {
		failures, lastFailure := 0, time.Duration(0)
		for _, r := range p.results {
			if r.err != nil {
				failures++
				lastFailure = max(lastFailure, r.startedAt.Sub(faultAt))
			}
		}
		d.t.Logf("%-10s %-46s %d of %d failed, the last started after %.1f s", "request", p.name+" via HAProxy", failures, len(p.results), lastFailure.Seconds())
	}
}
