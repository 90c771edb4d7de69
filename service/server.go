package service

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/semaphore"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/reflection"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/wait"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/auth"
	"github.com/fanfare-io/fanfare/service/internal/grpcsend"
	"github.com/fanfare-io/fanfare/service/internal/hub"
	"github.com/fanfare-io/fanfare/service/internal/limits"
	"github.com/fanfare-io/fanfare/service/internal/presence"
	"github.com/fanfare-io/fanfare/service/internal/work"
)

// SpareConnections is added to MaxSubscriptions to get the default MaxConnections. It
// leaves room for connections that have no streaming call.
const SpareConnections = 10_000

// Config configures a Server. Zero values select the defaults.
type Config struct {
	// Logger receives one record per finished call, including error details that are
	// hidden from clients. Repeated warnings and errors are sampled. Default:
	// slog.Default().
	Logger *slog.Logger
	// SubscriptionLogger, if not nil, receives the start, gaps and end of every subscription, and
	// every rejected one, without sampling. It must not block.
	SubscriptionLogger *slog.Logger
	// MaxFrameBytes is the maximum payload size. It must match the store's limit.
	// Default: 1 MiB.
	MaxFrameBytes int
	// Heartbeat is how long a subscription may be idle before it receives a Heartbeat
	// message. It is also the interval between the heartbeats of a Work call. Default: 15s.
	Heartbeat time.Duration
	// WriteTimeout ends a streaming call whose client reads nothing for this long while
	// messages are pending. Default: 30s.
	WriteTimeout time.Duration
	// UnreadTimeout limits how long the server buffers messages for a call that has ended.
	// When it expires, the server closes the connection if the client has read nothing in
	// that time, or if more than 100 ended calls on the connection have unread messages.
	// Otherwise the timeout restarts. Default: twice WriteTimeout.
	UnreadTimeout time.Duration
	// MaxConcurrentCalls limits the concurrent calls per connection. gRPC clients
	// silently queue additional calls. Default: 10,000.
	MaxConcurrentCalls uint32
	// MaxConnections limits the connections on all listeners, except in-process ones. Keep
	// it below the process's open file limit. At the limit, new connections replace idle
	// ones. Default: MaxSubscriptions plus [SpareConnections].
	MaxConnections int
	// MaxSubscriptions limits the number of streaming calls (Subscribe, PublishPipeline, Work
	// and Session) on the server. Each subscription within a Session call also counts.
	// Requests over the limit fail with LIMIT_REACHED. Health checks do not count. Default:
	// 100,000.
	MaxSubscriptions int
	// MaxCallAge limits the duration of a streaming call. Each call ends with
	// MAX_CALL_AGE at a random 90-100% of this value, so that clients do not all reconnect
	// together. A call can outlive the limit in two cases. If its client has stopped
	// reading, the call ends when the client reads again, or after WriteTimeout. And while
	// the server is not receiving notifications from the database, subscriptions stay open,
	// because their clients could not resubscribe.
	//
	// A connection gets a GOAWAY at about the same age, so that its next calls can reach another
	// replica. PublishPipeline calls and in-process sessions have no limit. Default: no limit.
	MaxCallAge time.Duration
	// RejectEphemeral makes ephemeral publishes fail with EPHEMERAL_UNAVAILABLE. Set it
	// if the server polls the database, because ephemeral frames are delivered only through
	// notifications.
	RejectEphemeral bool
	// Keepalive is how long a connection may be idle before the server pings it (at least
	// 1s). The connection is closed if no reply arrives within KeepaliveTimeout. Keepalive
	// defaults to 30s, which is below common load balancer idle timeouts. KeepaliveTimeout
	// defaults to 10s.
	Keepalive, KeepaliveTimeout time.Duration
	// DrainDelay is how long Drain keeps accepting calls after reporting not ready, so
	// that probes and load balancers notice. Negative means no delay. Default: 5s.
	DrainDelay time.Duration
	// DrainGrace is how long Drain waits for calls to finish after DrainDelay. Drain closes
	// about 500 streaming calls per second, or more if needed to close them all within two
	// thirds of this period. Default: 15s.
	DrainGrace time.Duration
	// BusKind says how the server learns of new frames: BusPostgreSQL, BusPoll or
	// BusInProcess. /healthz reports it as channel.kind. Default: BusPostgreSQL.
	BusKind string
	// NotificationQueueUsage returns the used fraction of PostgreSQL's notification queue,
	// from 0 to 1, for /healthz. It must not block. Default: always 0.
	NotificationQueueUsage func() float64
	// TableProblems returns the number of problems with streamed tables, for /healthz. It must not
	// block. Nil disables that warning.
	TableProblems func() int
	// Loops tracks the process's background loops. /healthz warns about those that are stalled.
	// Nil disables these warnings.
	Loops *backlog.Loops
	// Presence configures the holder of the server's members. Its Logger and Loops are replaced
	// by those above.
	Presence presence.Config
	// Announcements returns the number of announcements received since startup, for any stream,
	// for /healthz. It must not block. Nil means that the number is not reported.
	Announcements func() uint64
	// Outbox serves GetOutbox and flushes overdue revocations. Nil means that the store has no
	// outbox.
	Outbox backlog.OutboxReader
	// Verifier verifies the bearer token in each call's "authorization" metadata. Nil
	// disables authentication and permits every call.
	Verifier *auth.Verifier
	// Revocations holds the revoked subjects. If it is set, [Server.FollowRevocations] must run,
	// and the server is not ready while they are stale. Nil disables the checks.
	Revocations *auth.Revocations
	// Quotas limits the usage of each identity that Verifier authenticates. Default: the
	// defaults of package limits.
	Quotas *limits.Quotas
	// Budgets limits the memory held for clients. Default: budgets for this server alone.
	Budgets *limits.Budgets
	// Rejections records the requests that exceed a limit. Default: a Recorder that writes to
	// Logger.
	Rejections *limits.Recorder
	// Credentials secures network connections. Unix sockets and in-process (bufconn)
	// listeners stay in plaintext. Interceptors get the handshake's AuthInfo, such
	// as credentials.TLSInfo, from peer.FromContext. Default: plaintext.
	Credentials credentials.TransportCredentials
	// UnaryInterceptors and StreamInterceptors are meant for metrics and tracing. They run
	// in order and wrap the built-in interceptors. They see every call's full duration and
	// final status, including authentication failures. They must recover their own panics. A
	// unary request is read after authentication, so an interceptor sees an empty request
	// message until the handler returns.
	//
	// Responses implement proto.Message but may not be the generated type, and must be
	// passed on unchanged. If an interceptor wraps the stream, the wrapper's SendMsg runs on
	// a goroutine shared with other calls. It must not block or retain the message.
	UnaryInterceptors  []grpc.UnaryServerInterceptor
	StreamInterceptors []grpc.StreamServerInterceptor
	// OnError, if not nil, is called for each error that carries an ErrorReason. This includes
	// errors for a single frame, subscription or task within a streaming call, which
	// interceptors do not see. It must not block.
	OnError func(fanfarev1.ErrorReason)
	// Version and Instance identify the build and the replica in /healthz. Empty values
	// are omitted.
	Version, Instance string
	// Database describes the store in GetReplica. It must not contain credentials.
	Database string
}

func (c Config) withDefaults() Config {
	c.Logger = cmp.Or(c.Logger, slog.Default())
	c.Presence.Logger = c.Logger
	c.Presence.Loops = c.Loops
	c.Quotas = cmp.Or(c.Quotas, limits.NewQuotas(limits.Quota{}))
	c.Rejections = cmp.Or(c.Rejections, limits.NewRecorder(c.Logger))
	c.Budgets = cmp.Or(c.Budgets, limits.NewBudgets(c.Rejections))
	c.MaxFrameBytes = cmp.Or(c.MaxFrameBytes, backlog.DefaultMaxFrameBytes)
	c.Heartbeat = cmp.Or(c.Heartbeat, 15*time.Second)
	c.WriteTimeout = cmp.Or(c.WriteTimeout, 30*time.Second)
	c.UnreadTimeout = cmp.Or(c.UnreadTimeout, 2*c.WriteTimeout)
	c.MaxConcurrentCalls = cmp.Or(c.MaxConcurrentCalls, 10_000)
	c.Keepalive = cmp.Or(c.Keepalive, 30*time.Second)
	c.KeepaliveTimeout = cmp.Or(c.KeepaliveTimeout, 10*time.Second)
	c.MaxSubscriptions = cmp.Or(c.MaxSubscriptions, 100_000)
	c.MaxConnections = cmp.Or(c.MaxConnections, c.MaxSubscriptions+SpareConnections)
	c.DrainDelay = max(0, cmp.Or(c.DrainDelay, 5*time.Second))
	c.DrainGrace = cmp.Or(c.DrainGrace, 15*time.Second)
	c.BusKind = cmp.Or(c.BusKind, BusPostgreSQL)
	if c.NotificationQueueUsage == nil {
		c.NotificationQueueUsage = func() float64 { return 0 }
	}
	if c.Credentials == nil {
		c.Credentials = insecure.NewCredentials()
	}
	return c
}

// Server implements FanfareService and TaskService. It is safe for concurrent use.
type Server struct {
	fanfarev1.UnimplementedFanfareServiceServer
	fanfarev1.UnimplementedTaskServiceServer

	store    backlog.Store
	hub      *hub.Hub
	bus      hub.Bus
	tasks    *work.Dispatcher
	presence *presence.Holder
	cfg      Config
	logger   *slog.Logger
	callLog  *callLog
	health   *healthService
	limiter  *grpcsend.Limiter

	// closing is closed when Drain starts to close streaming calls.
	closing     chan struct{}
	closingOnce sync.Once
	// usedSlots counts streaming calls and session subscriptions against
	// MaxSubscriptions.
	usedSlots atomic.Int64
	// publishes counts the frames published through this server.
	publishes atomic.Uint64
	// lastPublishFailure is the latest publish that failed because of the store. /healthz
	// reports it until a successful publish resets it to nil.
	lastPublishFailure atomic.Pointer[publishFailure]
	// countShared is set by CountSharedSubscriptions.
	countShared atomic.Pointer[func(backlog.StreamName) int]
	// listSem enforces maxConcurrentListScans.
	listSem *semaphore.Weighted
	// goroutines tracks the goroutines started by streaming calls, which can outlive
	// their handlers.
	goroutines sync.WaitGroup
	// sendPool sends the messages of all Subscribe and Session calls.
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
		cfg:      cfg,
		logger:   cfg.Logger,
		callLog:  newCallLog(cfg.Logger, cfg.OnError, cfg.Rejections),
		closing:  make(chan struct{}),
		listSem:  semaphore.NewWeighted(maxConcurrentListScans),
		sendPool: grpcsend.Pool{IdleInterval: cfg.Heartbeat},
	}
	s.limiter = s.newLimiter()
	s.health = newHealthService(store.Ping, bus, cfg.BusKind, cfg.Logger)
	s.health.revocations = cfg.Revocations
	s.health.verifier = cfg.Verifier
	if h != nil {
		s.health.onPing = h.SetStoreFailing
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
	awaitWrites := tracker.Finish(ctx, s.cfg.UnreadTimeout)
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

// stopTimeout bounds the wait for handlers after their connections were closed.
const stopTimeout = 5 * time.Second

// ErrDrainIncomplete is returned by Drain if some calls are still running 5 seconds
// after their connections were closed. The store and the hub may still be in use and
// must not be closed.
var ErrDrainIncomplete = errors.New("drain incomplete: calls are still running after their connections were closed")

// Drain gracefully stops g, the gRPC server that s is registered with:
//
//  1. Readiness changes to NOT_SERVING. Calls are still accepted for DrainDelay, so that
//     probes and load balancers notice before any call is rejected.
//  2. GracefulStop closes the listeners and sends GOAWAY. Streaming calls then receive
//     a Reconnect notice and end, at random times within DrainGrace. They must end after
//     the GOAWAY, or their clients would reconnect to this server. The server has to end
//     them itself, because GracefulStop would otherwise wait forever.
//  3. After DrainGrace, the remaining connections are closed.
//
// Canceling ctx skips the rest of the delay and the grace period. The store, hub and bus
// must keep running until Drain returns. Call it only once.
func (s *Server) Drain(ctx context.Context, g *grpc.Server) error {
	s.health.drain()
	s.presence.Drain()
	s.logger.Info("draining", "delay", s.cfg.DrainDelay, "grace", s.cfg.DrainGrace)
	wait.Sleep(ctx, s.cfg.DrainDelay)

	gracefulStopDone := make(chan struct{})
	go func() {
		defer close(gracefulStopDone)
		g.GracefulStop()
	}()
	s.closingOnce.Do(func() { close(s.closing) })

	graceTimer := time.NewTimer(s.cfg.DrainGrace)
	defer graceTimer.Stop()
	select {
	case <-gracefulStopDone:
	case <-graceTimer.C:
		s.logger.Warn("drain grace period expired; closing connections")
	case <-ctx.Done():
	}
	return s.stop(g, gracefulStopDone)
}

// stop closes the remaining connections and waits for the goroutines of all calls.
func (s *Server) stop(g *grpc.Server, gracefulStopDone <-chan struct{}) error {
	stopped := make(chan struct{})
	go func() {
		defer close(stopped)
		g.Stop()
		<-gracefulStopDone
		s.goroutines.Wait()
		s.sendPool.Wait()
	}()
	timeout := time.NewTimer(stopTimeout)
	defer timeout.Stop()
	select {
	case <-stopped:
		return nil
	case <-timeout.C:
		return ErrDrainIncomplete
	}
}

// drainWriteTimeout replaces WriteTimeout for a call that Drain has started to close, so
// that a stalled client cannot delay shutdown.
const drainWriteTimeout = 2 * time.Second

// minDrainCloseDelay gives the server time to send GOAWAY before it closes any call.
// Otherwise, the client would retry on the same connection.
const minDrainCloseDelay = 50 * time.Millisecond

// drainCloseDelay returns how long a call stays open during a drain. Calls close at about
// 500 per second, or faster if needed to finish within two thirds of the grace period,
// so that clients do not hit the other replicas all at once.
func (s *Server) drainCloseDelay() time.Duration {
	const perCall = 2 * time.Millisecond
	spread := min(s.cfg.DrainGrace*2/3, time.Duration(s.usedSlots.Load())*perCall)
	return minDrainCloseDelay + rand.N(max(1, spread-minDrainCloseDelay))
}
