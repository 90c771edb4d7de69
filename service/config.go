package service

import (
	"cmp"
	"log/slog"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/livemap"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/auth"
	"github.com/fanfare-io/fanfare/service/internal/limits"
	"github.com/fanfare-io/fanfare/service/internal/presence"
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
	// Otherwise the timeout restarts. In-process connections are exempt. Default: twice
	// WriteTimeout.
	UnreadTimeout time.Duration
	// MaxConcurrentCalls limits the concurrent calls per connection. gRPC clients
	// silently queue additional calls. Default: 10,000.
	MaxConcurrentCalls uint32
	// MaxConnections limits the connections on all listeners, except in-process ones. Keep
	// it below the process's open file limit. At the limit, new connections replace idle
	// ones. Default: MaxSubscriptions plus [SpareConnections].
	MaxConnections int
	// MaxSubscriptions limits the number of streaming calls (Subscribe, Watch, PublishPipeline, Work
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
	// Watch configures the copies of watched prefixes. Its Logger and Loops are replaced too.
	Watch livemap.StoreConfig
	// Announcements returns the number of announcements received since startup, for any stream,
	// for /healthz. It must not block. Nil means that the number is not reported.
	Announcements func() uint64
	// Outbox serves GetOutbox. Nil means that the store has no outbox.
	Outbox backlog.OutboxReader
	// Verifier verifies the bearer token in each call's "authorization" metadata. Nil
	// disables authentication and permits every call, except those that a proxy has forwarded from
	// another machine.
	Verifier *auth.Verifier
	// AllowForwarded permits those calls too.
	AllowForwarded bool
	// Revocations holds the revoked subjects. If it is set, [Server.FollowRevocations] must run, or the
	// server never becomes ready. With a Verifier, nil revokes nothing. Without one, nil means that the
	// server reads revocations only after [Server.RequireRevocations].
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
	// Responses, and the requests of streaming calls, implement proto.Message but may not be the
	// generated type, and must be passed on unchanged. If an interceptor wraps the stream, the
	// wrapper's SendMsg runs on a goroutine shared with other calls. It must not block or retain
	// the message.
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
	c.Watch.Logger, c.Watch.Loops = c.Logger, c.Loops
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
