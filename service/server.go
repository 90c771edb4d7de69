package service

import (
	"context"
	"log/slog"
	"math"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/reflection"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/livemap"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/internal/grpcsend"
	"github.com/fanfare-io/fanfare/service/internal/hub"
	"github.com/fanfare-io/fanfare/service/internal/presence"
	"github.com/fanfare-io/fanfare/service/internal/work"
)

// Server implements FanfareService and TaskService. It is safe for concurrent use.
type Server struct {
	fanfarev1.UnimplementedFanfareServiceServer
	fanfarev1.UnimplementedTaskServiceServer

	store    backlog.Store
	hub      *hub.Hub
	bus      hub.Bus
	tasks    *work.Dispatcher
	presence *presence.Holder
	watches  *livemap.StoreFeed
	cfg      Config
	logger   *slog.Logger
	callLog  *callLog
	health   *healthService
	limiter  *grpcsend.Limiter

	// closing is closed when Drain starts to close streaming calls.
	closing          chan struct{}
	closingOnce      sync.Once
	revocationDemand revocationDemand
	// usedSlots counts streaming calls and session subscriptions against
	// MaxSubscriptions.
	usedSlots atomic.Int64
	// watchers maps the ID of each Watch call to its *livemap.Watcher.
	watchers sync.Map
	// publishes counts the frames published through this server.
	publishes atomic.Uint64
	// lastPublishFailure is the latest publish that failed because of the store. /healthz
	// reports it until a successful publish resets it to nil.
	lastPublishFailure atomic.Pointer[publishFailure]
	// countShared is set by CountSharedSubscriptions.
	countShared atomic.Pointer[func(backlog.StreamName) int]
	// goroutines tracks the goroutines started by streaming calls, which can outlive
	// their handlers.
	goroutines sync.WaitGroup
	// sendPool sends the messages of all Subscribe, Session and Watch calls.
	sendPool grpcsend.Pool
}

// New returns a Server. The store, the hub and [Server.Presence] must be running while it serves
// calls, and bus must be the hub's bus.
func New(store backlog.Store, h *hub.Hub, bus hub.Bus, tasks *work.Dispatcher, cfg Config) *Server {
	cfg = cfg.withDefaults()
	s := &Server{
		store:    store,
		hub:      h,
		bus:      bus,
		tasks:    tasks,
		presence: presence.New(store, cfg.Presence),
		watches:  livemap.NewStoreFeed(store, encodeWatchChange, cfg.Watch),
		cfg:      cfg,
		logger:   cfg.Logger,
		callLog:  newCallLog(cfg.Logger, cfg.OnError, cfg.Rejections),
		closing:  make(chan struct{}),
		sendPool: grpcsend.Pool{IdleInterval: cfg.Heartbeat},
	}
	s.limiter = s.newLimiter()
	s.health = newHealthService(store.Ping, bus, cfg.BusKind, cfg.Logger)
	s.health.revocations = cfg.Revocations
	s.initRevocations()
	s.health.verifier = cfg.Verifier
	if h != nil {
		s.health.onPing = func(storeFailing bool) {
			h.SetStoreFailing(storeFailing)
			s.watches.SetStoreFailing(storeFailing)
		}
	}
	return s
}

// CountSharedSubscriptions makes the server add the result of count to the numbers of
// subscribers that it reports. A gateway calls it, because the browsers on a stream share one
// subscription. count receives the zero name for all streams, and must not block.
func (s *Server) CountSharedSubscriptions(count func(backlog.StreamName) int) {
	s.countShared.Store(&count)
}

func (s *Server) sharedSubscriptions(stream backlog.StreamName) int {
	if count := s.countShared.Load(); count != nil {
		return (*count)(stream)
	}
	return 0
}

// Register registers both services, health checking and reflection with g, which must
// have been created with [Server.ServerOptions].
func (s *Server) Register(g reflection.GRPCServer) {
	registrar := grpcsend.DeferReads(g)
	fanfarev1.RegisterFanfareServiceServer(registrar, s)
	fanfarev1.RegisterTaskServiceServer(registrar, s)
	grpc_health_v1.RegisterHealthServer(registrar, s.health)
	reflection.Register(g)
}

// Run keeps readiness up to date until ctx is canceled, then returns nil. The server
// reports NOT_SERVING until the store responds and the bus is listening.
func (s *Server) Run(ctx context.Context) error {
	return s.health.run(ctx)
}

func (s *Server) isClosing() bool {
	select {
	case <-s.closing:
		return true
	default:
		return false
	}
}

// admitCall reserves a MaxSubscriptions slot for a streaming call and returns the call's
// connection. The caller must release the slot with releaseCall.
func (s *Server) admitCall(ctx context.Context) (*grpcsend.Conn, error) {
	conn, err := grpcsend.FromContext(ctx)
	if err != nil {
		return nil, err
	}
	if s.isClosing() {
		return nil, drainingError(reconnectDelay())
	}
	if !s.tryAcquireSlot() {
		return nil, serverLimitError(s.cfg.MaxSubscriptions)
	}
	return conn, nil
}

// releaseCall frees a finished call's slot once grpc-go no longer holds its messages.
// Freeing it earlier would let a client that never reads fill memory with finished calls.
func (s *Server) releaseCall(ctx context.Context, tracker *grpcsend.Tracker) {
	timeout := s.cfg.UnreadTimeout
	if isInProcess(ctx) {
		// All HTTP clients share the gateway's connection, so one of them must not get it closed.
		// The gateway cancels the calls of clients that stop reading.
		timeout = math.MaxInt64
	}
	awaitWrites := tracker.Finish(ctx, timeout)
	if awaitWrites == nil {
		s.usedSlots.Add(-1)
		return
	}
	release := retainQuota(ctx)
	s.goroutines.Go(func() {
		defer release()
		defer s.usedSlots.Add(-1)
		awaitWrites()
	})
}

func (s *Server) tryAcquireSlot() bool {
	// Use compare-and-swap. If the counter were incremented first and checked afterward, a
	// rejected call would briefly hold a slot and could cause another rejection.
	for {
		n := s.usedSlots.Load()
		if n >= int64(s.cfg.MaxSubscriptions) {
			return false
		}
		if s.usedSlots.CompareAndSwap(n, n+1) {
			return true
		}
	}
}

// jitteredMaxAge returns a random 90-100% of MaxCallAge. 0 means no limit.
func (s *Server) jitteredMaxAge() time.Duration {
	tenth := s.cfg.MaxCallAge / 10
	return s.cfg.MaxCallAge - rand.N(tenth+1)
}

// reconnectDelay returns a jittered retry delay for a call that the server closes.
func reconnectDelay() time.Duration {
	return 100*time.Millisecond + rand.N(900*time.Millisecond).Truncate(time.Millisecond)
}
