package integration

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"net"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/app"
	"github.com/fanfare-io/fanfare/service/internal/gateway"
	"github.com/fanfare-io/fanfare/service/internal/replica"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// lifecycleFixture runs lifecycle scripts on one replica, its HTTP port and an edge.
type lifecycleFixture struct {
	*fixture
	transports   []transport
	listenProxy  *pgtest.ProxyServer
	bus          delayedBus
	backend      delayedBackend
	activeFaults string // the steps that began them
	streamCount  int
}

// scriptedStream is the stream of one script.
type scriptedStream struct {
	streamHistory
	script      string
	name        backlog.StreamName
	subscribers []*scriptedSubscriber
}

func newLifecycleFixture(t *testing.T, db servicetest.Database) *lifecycleFixture {
	fx := &lifecycleFixture{}
	fx.fixture = newFixture(t, db, noJanitor, noPeriodicResync, func(c *servicetest.Config) {
		c.Hub.ReadTimeout = testenv.Timeout
		c.WrapStore = func(s *replica.Store) {
			fx.bus.Bus, fx.backend.Backend = s.Bus, s.Backend
			s.Bus, s.Backend = &fx.bus, &fx.backend
		}
		if db.Has(servicetest.Outages) {
			fx.listenProxy = pgtest.Proxy(t, db.URL)
			c.ListenURL = fx.listenProxy.URL(db.URL)
		}
	})
	session := servicetest.NewSessionClient(fx.replicaB.Client)
	t.Cleanup(session.Close)
	fx.transports = []transport{
		grpcTransport("Subscribe", fx.replicaB.Client), sseTransport("SSE", fx.startGateway()),
		grpcTransport("Session", session), sseTransport("edge", fx.startEdge()),
	}
	return fx
}

func (fx *lifecycleFixture) startGateway() (addr string) {
	lis, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(fx.t, err)
	lifecycle := replica.NewLifecycle()
	fx.t.Cleanup(lifecycle.Stop)
	g := gateway.New(lis, gateway.Config{Logger: slog.New(slog.DiscardHandler)})
	lifecycle.Start("http", g.Run)
	require.NoError(fx.t, g.AttachServer(gateway.Backend{Service: fx.replicaB.Server, Serve: fx.replicaB.Serve, MaxFrameBytes: fx.backend.MaxFrameBytes()}))
	lifecycle.OnStop(g.Detach)
	lifecycle.OnStop(fx.replicaB.GRPC.Stop) // before Detach closes one of its listeners
	return lis.Addr().String()
}

func (fx *lifecycleFixture) startEdge() (addr string) {
	var addresses atomic.Pointer[app.Addresses]
	done := async(func() error {
		return app.Edge(fx.ctx, app.EdgeConfig{
			Servers: []string{fx.replicaB.Addr}, HTTPAddress: "127.0.0.1:0", Logger: slog.New(slog.DiscardHandler),
			OnReady: func(a app.Addresses) { addresses.Store(&a) },
		})
	})
	fx.t.Cleanup(func() { assert.NoError(fx.t, <-done) })
	testenv.Eventually(fx.t, "the edge is ready", func() bool { return addresses.Load() != nil })
	return addresses.Load().HTTP
}

// run executes scripts in lockstep, each on a new stream, and checks every subscriber. The
// scripts may differ only in their streamSteps. Each script uses every way to start: on all
// transports if allTransports is true, and otherwise on one transport each, in rotation.
func (fx *lifecycleFixture) run(scripts []string, allTransports bool) {
	streams := makeSlice(len(scripts), func(i int) *scriptedStream {
		fx.streamCount++
		return &scriptedStream{script: scripts[i] + "PS", name: nthStream(fx.streamCount)}
	})
	for i, step := range streams[0].script {
		switch {
		case strings.ContainsRune(streamSteps, step):
			fx.changeStreams(streams, i)
		case step == '+':
			fx.addSubscribers(streams, allTransports)
		default:
			fx.control(streams, step)
		}
	}
	eachSubscriber(streams, (*scriptedSubscriber).readToEnd)
	for _, s := range streams {
		for _, sub := range s.subscribers {
			if err := cmp.Or(s.check(sub.first, sub.transport.reportsResumes, sub.observations), sub.err); err != nil {
				fx.t.Errorf("%s via %s from %s: %v: observed %v of %s", s.script, sub.transport.name, sub.start, err, sub.observations, s.steps)
			}
		}
	}
}

func eachSubscriber(streams []*scriptedStream, fn func(*scriptedSubscriber)) {
	// Limit the concurrency, so that the SSE handler's timeouts hold on a busy machine.
	var g errgroup.Group
	g.SetLimit(64)
	for _, s := range streams {
		for _, sub := range s.subscribers {
			g.Go(func() error { fn(sub); return nil })
		}
	}
	_ = g.Wait()
}

func (fx *lifecycleFixture) addSubscribers(streams []*scriptedStream, allTransports bool) {
	for i, s := range streams {
		for j, start := range s.starts() {
			for k, transport := range fx.transports {
				if allTransports || k == (i+j)%len(fx.transports) {
					s.subscribers = append(s.subscribers, &scriptedSubscriber{stream: s, transport: transport, scriptedStart: start})
				}
			}
		}
	}
	eachSubscriber(streams, func(sub *scriptedSubscriber) { sub.connect(fx.ctx) })
}

func (fx *lifecycleFixture) control(streams []*scriptedStream, step rune) {
	const faultSteps = "<[({"
	if strings.ContainsRune(faultSteps, step) {
		fx.activeFaults += string(step)
	} else if i := strings.IndexRune(">])}", step); i >= 0 {
		fx.activeFaults = strings.ReplaceAll(fx.activeFaults, faultSteps[i:i+1], "")
	}
	switch step {
	case 'r':
		fx.load(streams)
	case '<':
		eachSubscriber(streams, (*scriptedSubscriber).disconnect)
	case '>':
		eachSubscriber(streams, func(sub *scriptedSubscriber) { sub.connect(fx.ctx) })
	case '[':
		fx.listenProxy.Refuse()
		fx.listenProxy.Cut()
		fx.awaitListening(false)
	case ']':
		fx.listenProxy.Restore()
		fx.awaitListening(true)
	case '(', ')':
		fx.bus.setDelayed(step == '(')
	case '{', '}':
		fx.backend.delayed.Store(step == '{')
	default:
		fx.t.Fatalf("unknown step %q", step)
	}
}

// load makes the hub read the streams, as it does for every new subscription.
func (fx *lifecycleFixture) load(streams []*scriptedStream) {
	ctx, cancel := context.WithCancel(fx.ctx)
	defer cancel()
	concurrently(fx.t, len(streams), func(i int) error {
		_, err := fx.trySubscribe(ctx, fx.replicaB.Client, live(streams[i].name))
		return err
	})
}

// changeStreams executes step i of each script, and waits for its announcements.
func (fx *lifecycleFixture) changeStreams(streams []*scriptedStream, i int) {
	var expiring []*scriptedStream
	for _, s := range streams {
		if s.script[i] == 'X' {
			expiring = append(expiring, s)
		}
	}
	if fx.activeFaults == "" {
		fx.load(expiring) // expiry takes long enough for a healthy replica to read the stream
	}
	fx.db.RemoveChannels(fx.t, makeSlice(len(expiring), func(j int) string { return expiring[j].name.Channel })...)
	concurrently(fx.t, len(streams), func(j int) error { return fx.changeStream(streams[j], streams[j].script[i]) })
	if fx.bus.Current().ID != 0 {
		marker := fx.publish(durable(testStream, "marker"))
		testenv.Eventually(fx.t, "the marker is announced", func() bool { return fx.bus.marker.Load() == marker.Sequence })
	}
}

func (fx *lifecycleFixture) changeStream(s *scriptedStream, step byte) error {
	if !strings.Contains(effectiveSteps(s.steps), string(step)) {
		return nil
	}
	position, err := fx.write(s.name, step, strconv.Itoa(len(s.steps)))
	if err != nil {
		return fmt.Errorf("%s: %c: %w", s.script, step, err)
	}
	s.steps += string(step)
	s.positions = append(s.positions, toPosition(position))
	s.faults = append(s.faults, fx.activeFaults)
	return nil
}

func (fx *lifecycleFixture) write(s backlog.StreamName, step byte, payload string) (*fanfarev1.Position, error) {
	switch client := fx.replicaA.Client; step {
	case 'P':
		response, err := client.Publish(fx.ctx, &fanfarev1.PublishRequest{Frame: durable(s, payload)})
		return response.GetPosition(), err
	case 'E':
		return nil, fx.tryPublish(ephemeral(s, payload))
	case 'C':
		response, err := client.CloseStream(fx.ctx, &fanfarev1.CloseStreamRequest{Channel: s.Channel})
		return response.GetLast(), err
	case 'S':
		response, err := client.SealStream(fx.ctx, &fanfarev1.SealStreamRequest{Channel: s.Channel})
		return response.GetLast(), err
	default:
		return nil, nil
	}
}

// delayedBackend is a store whose loads and pages can be delayed.
type delayedBackend struct {
	replica.Backend
	delayed, pagesDelayed atomic.Bool
	// pages counts the page reads that have begun, and earlyLoads the streams whose load ended early.
	pages, earlyLoads atomic.Int64
}

func (b *delayedBackend) Load(ctx context.Context, origin uint64, requests []backlog.LoadRequest) (backlog.LoadResult, error) {
	waitWhile(ctx, &b.delayed)
	result, err := b.Backend.Load(ctx, origin, requests)
	for _, loaded := range result.Streams {
		if loaded.EndedEarly {
			b.earlyLoads.Add(1)
		}
	}
	return result, err
}

func (b *delayedBackend) ReadPage(ctx context.Context, origin uint64, request backlog.PageRequest) (backlog.Page, error) {
	b.pages.Add(1)
	waitWhile(ctx, &b.pagesDelayed)
	return b.Backend.ReadPage(ctx, origin, request)
}

func waitWhile(ctx context.Context, condition *atomic.Bool) {
	for condition.Load() && ctx.Err() == nil {
		time.Sleep(5 * time.Millisecond)
	}
}

// delayedBus passes announcements from a store's bus to the hub, and can delay them.
type delayedBus struct {
	replica.Bus
	backlog.Sink
	// marker is the last sequence that was announced on testStream.
	marker atomic.Uint64

	mu      sync.Mutex // guards the fields below and Sink.Announce
	delayed bool
	queue   []backlog.Announcement
}

func (b *delayedBus) Run(ctx context.Context, sink backlog.Sink) error {
	b.mu.Lock()
	b.Sink = sink
	b.mu.Unlock()
	return b.Bus.Run(ctx, b)
}

// IsResident accepts all streams, because a stream can become resident during a delay.
func (b *delayedBus) IsResident(backlog.StreamName) bool { return true }

func (b *delayedBus) Announce(announcements []backlog.Announcement) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.queue = append(b.queue, announcements...)
	b.flushLocked()
	for _, a := range announcements {
		if a.Stream == testStream {
			b.marker.Store(a.Frame.Position.Sequence)
		}
	}
}

func (b *delayedBus) setDelayed(delayed bool) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.delayed = delayed
	b.flushLocked()
}

func (b *delayedBus) flushLocked() {
	if !b.delayed {
		b.Sink.Announce(b.queue)
		b.queue = nil
	}
}
