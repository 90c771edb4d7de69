package app

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/credentials"
	_ "google.golang.org/grpc/health" // enables client-side health checking
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/clientlib"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service"
	"github.com/fanfare-io/fanfare/service/auth"
	"github.com/fanfare-io/fanfare/service/internal/gateway"
	"github.com/fanfare-io/fanfare/service/internal/limits"
	"github.com/fanfare-io/fanfare/service/internal/metrics"
	"github.com/fanfare-io/fanfare/service/internal/presence"
	"github.com/fanfare-io/fanfare/service/internal/replica"
)

// EdgeConfig configures [Edge].
type EdgeConfig struct {
	// Servers are the replicas to subscribe to; see [Dial].
	Servers []string
	// Credentials secures the connections to Servers. Nil means plaintext.
	Credentials credentials.TransportCredentials
	// Token supplies the edge's own bearer token. If it is nil, no token is sent.
	Token clientlib.TokenSource
	// HTTPAddress is HOST:PORT or unix:///PATH.
	HTTPAddress string
	Gateway     gateway.Config
	Presence    presence.Config
	Monitoring  MonitoringConfig
	// Quota is the default quota of each authenticated identity.
	Quota limits.Quota
	// DrainDelay is how long to keep serving after shutdown begins. Zero means no delay.
	DrainDelay time.Duration
	// Version is reported by /healthz.
	Version string

	// Logger is required.
	Logger *slog.Logger
	// OnReady is called once, when the first ready replica is connected and any revocations
	// have been read or refused. It is required.
	OnReady func(Addresses)
}

// relaysAnonymously reports whether the edge cannot authorize browsers, and was not told to serve
// anyone. Its browsers may then read only what a server gives to any anonymous client.
func (cfg EdgeConfig) relaysAnonymously() bool {
	return cfg.Gateway.Verifier == nil && cfg.Gateway.Signer == nil && !cfg.Gateway.AllowForwarded
}

// viaEdge marks calls as a proxy's (RFC 9110, section 7.6.3), so that a server with keys does not
// trust them on its Unix socket.
type viaEdge struct{}

func (viaEdge) GetRequestMetadata(context.Context, ...string) (map[string]string, error) {
	return map[string]string{"via": "1.1 fanfare-edge"}, nil
}

func (viaEdge) RequireTransportSecurity() bool { return false }

const (
	// edgeServiceConfig is a gRPC service config that skips replicas that are
	// draining or have lost their LISTEN connection. Unlike gRPC's round_robin policy, the
	// client library's policy backs off when a replica keeps closing an unused connection.
	edgeServiceConfig = `{"loadBalancingConfig": [{"` + clientlib.BalancerName + `": {}}], "healthCheckConfig": {"serviceName": ""}}`

	tokenCheckInterval = 2 * time.Second
	tokenCheckTimeout  = 5 * time.Second

	noReadyServerMessage     = "no ready server is connected"
	noKeysMessage            = "the servers require tokens, but the edge has no keys; give it the servers' --jwt-* flags and, unless it uses their Unix socket, a token"
	revocationsDeniedMessage = `cannot read revocations: the edge's token lacks the "edge" permission (fanfare token --edge)`
)

// Edge relays streams from remote replicas to browsers until ctx is canceled, and then
// drains. It returns nil after a clean shutdown.
// Shutdown takes at most DrainDelay plus 20 s.
func Edge(ctx context.Context, cfg EdgeConfig) error {
	return runWithShutdownDeadline(ctx, cfg.DrainDelay, func() error { return runEdge(ctx, cfg) })
}

func runEdge(ctx context.Context, cfg EdgeConfig) error {
	lifecycle := replica.NewLifecycle()
	defer lifecycle.Stop()

	// The connection must never go idle, because /healthz reports its state.
	options := []grpc.DialOption{grpc.WithDefaultServiceConfig(edgeServiceConfig), grpc.WithIdleTimeout(0)}
	if cfg.relaysAnonymously() {
		options = append(options, grpc.WithPerRPCCredentials(viaEdge{}))
	}
	if cfg.Gateway.Verifier != nil || cfg.Gateway.Signer != nil {
		cfg.Gateway.Revocations = cmp.Or(cfg.Gateway.Revocations, auth.NewRevocations(0))
		options = append(options, grpc.WithChainUnaryInterceptor(catchUpAfterPresence(cfg.Gateway.Revocations)))
	}
	conn, err := Dial(cfg.Servers, cfg.Credentials, options...)
	if err != nil {
		return fmt.Errorf("connect to %s: %w", strings.Join(cfg.Servers, ", "), err)
	}
	lifecycle.OnStop(func() { _ = conn.Close() })
	conn.Connect()
	lis, err := listen(ctx, "http", cfg.HTTPAddress, cfg.Logger)
	if err != nil {
		return err
	}

	registry := metrics.NewRegistry("edge", cfg.Version)
	cfg.Gateway.Quotas = limits.NewQuotas(cfg.Quota)
	cfg.Gateway.Rejections = limits.NewRecorder(cfg.Logger)
	registry.AddRejections(cfg.Gateway.Rejections)
	cfg.Gateway.Metrics = cfg.Monitoring.publicHandler(registry)
	registry.AddRevocations(cfg.Gateway.Revocations)
	now := time.Now()
	e := &edge{cfg: cfg, conn: conn, startedAt: now, changedAt: now}
	cfg.Gateway.Loops = &e.loops
	e.gateway = newGateway(lis, cfg.Gateway, cfg.Logger)
	client := clientlib.New(conn, clientlib.WithTokenSource(cfg.Token), clientlib.WithSession(), clientlib.WithLogger(cfg.Logger))
	lifecycle.OnStop(func() { _ = client.Close() })
	if cfg.Gateway.Revocations != nil {
		client.OnRevocations(e.applyReport)
	}
	cfg.Presence.Logger = cfg.Logger
	cfg.Presence.Loops = &e.loops
	holder := presence.New(presence.RemoteStore{Conn: conn, Token: cfg.Token}, cfg.Presence)
	lifecycle.Start("presence", holder.Run)
	registry.AddPresence(holder)
	registry.AddLoops(&e.loops)
	lifecycle.Start("loops", func(ctx context.Context) error { return e.loops.Run(ctx, cfg.Logger) })
	e.gateway.AttachEdge(client, holder, e.healthHandler(), e.isReady)
	registry.AddReadiness(e.isReady)
	registry.AddEdgeToken(e.expiry.expiring.Load)
	registry.AddEventStreams(e.gateway.Stats)
	lifecycle.Start("http", e.gateway.Run)
	lifecycle.OnStop(e.gateway.Detach)
	if err := cfg.Monitoring.start(ctx, lifecycle, registry, e.healthHandler(), cfg.Logger); err != nil {
		return err
	}
	connected := make(chan struct{})
	lifecycle.Start("servers", func(ctx context.Context) error {
		e.watchConnection(ctx, sync.OnceFunc(func() { close(connected) }))
		return nil
	})
	lifecycle.Start("token", e.watchToken)
	started := connected
	if cfg.Gateway.Revocations != nil {
		started = make(chan struct{})
		lifecycle.Start("revocations", func(ctx context.Context) error {
			select {
			case <-connected:
			case <-ctx.Done():
			}
			return e.followRevocations(ctx, sync.OnceFunc(func() { close(started) }))
		})
	}

	startupWarning := time.After(time.Second)
	for {
		select {
		case <-started:
			cfg.Logger.Info("serving", "http", dialAddress(lis), "servers", cfg.Servers)
			cfg.OnReady(Addresses{HTTP: dialAddress(lis)})
			return e.awaitShutdown(ctx, lifecycle.Failed())
		case <-startupWarning:
			cfg.Logger.Warn("waiting for a ready server; browsers will retry", "servers", cfg.Servers)
		case <-ctx.Done():
			return nil
		case err := <-lifecycle.Failed():
			return err
		}
	}
}

type edge struct {
	cfg       EdgeConfig
	conn      *grpc.ClientConn
	gateway   *gateway.Gateway
	startedAt time.Time
	loops     backlog.Loops
	expiry    tokenExpiry

	mu        sync.Mutex // guards the fields below
	state     edgeState
	changedAt time.Time
}

// edgeState determines the edge's readiness.
type edgeState struct {
	connected    bool
	tokenProblem string // empty if the servers accept the token
	draining     bool

	revocationsDenied bool // the token may not read revocations
}

// updateState modifies the state and reports whether it changed.
func (e *edge) updateState(modify func(*edgeState)) bool {
	e.mu.Lock()
	defer e.mu.Unlock()
	before := e.state
	modify(&e.state)
	if e.state == before {
		return false
	}
	e.changedAt = time.Now()
	return true
}

// awaitShutdown waits until ctx is canceled and then drains the edge. It returns early if a
// component fails.
func (e *edge) awaitShutdown(ctx context.Context, failed <-chan error) error {
	select {
	case <-ctx.Done():
	case err := <-failed:
		return err
	}
	e.cfg.Logger.Info(shutdownMessage)
	e.updateState(func(s *edgeState) { s.draining = true })
	e.cfg.Logger.Info("draining", "delay", e.cfg.DrainDelay)
	select {
	case <-time.After(e.cfg.DrainDelay):
	case err := <-failed:
		return err
	}
	e.gateway.Drain(context.WithoutCancel(ctx))
	return nil
}

// watchConnection tracks whether a ready server is connected, until ctx is canceled.
func (e *edge) watchConnection(ctx context.Context, onConnect func()) {
	for {
		state := e.conn.GetState()
		connected := state == connectivity.Ready
		if e.updateState(func(s *edgeState) { s.connected = connected }) {
			if connected {
				e.cfg.Logger.Info("connected to a server")
				onConnect()
			} else {
				e.cfg.Logger.Warn(noReadyServerMessage)
			}
		}
		if !e.conn.WaitForStateChange(ctx, state) {
			return
		}
	}
}

// watchToken periodically checks that the servers accept the edge's token. Otherwise an
// idle edge with an expired token would report ready until a browser connected.
func (e *edge) watchToken(ctx context.Context) error {
	ticker := time.NewTicker(tokenCheckInterval)
	defer ticker.Stop()
	lastCheckCompleted := true
	for {
		e.checkTokenExpiry(ctx)
		problem, err := e.checkToken(ctx)
		checkCompleted := err == nil || problem != ""
		if lastCheckCompleted && !checkCompleted && ctx.Err() == nil {
			// The RPC error says why the connection failed, for example an untrusted
			// certificate. Log it here, because watchConnection sees only the connection state.
			e.cfg.Logger.Warn("cannot reach a server", "error", err)
		}
		lastCheckCompleted = checkCompleted
		if checkCompleted && ctx.Err() == nil {
			changed := e.updateState(func(s *edgeState) { s.tokenProblem = problem })
			if changed && err != nil {
				e.cfg.Logger.Warn("edge token is unusable; cannot serve streams", "reason", problem, "error", err)
			} else if changed {
				e.cfg.Logger.Info("edge token accepted")
			}
		}
		select {
		case <-ticker.C:
		case <-ctx.Done():
			return nil
		}
	}
}

// checkTokenExpiry needs no server, so the warning also comes during an outage.
func (e *edge) checkTokenExpiry(ctx context.Context) {
	if e.cfg.Token == nil {
		return
	}
	if token, err := e.cfg.Token(ctx, false); err == nil { // checkToken reports the error
		e.expiry.observe(token, time.Now(), e.cfg.Logger)
	}
}

// checkToken tests the token with a Session RPC that subscribes to nothing and so is cheap.
// If the token is unusable, problem is a description that is safe to expose in /healthz.
// If err is not nil but problem is empty, no server was reachable.
func (e *edge) checkToken(ctx context.Context) (problem string, err error) {
	ctx, cancel := context.WithTimeout(ctx, tokenCheckTimeout)
	defer cancel()
	if ctx, err = e.authorize(ctx); err != nil {
		return "cannot read edge token; see the log", err
	}
	session, err := fanfarev1.NewFanfareServiceClient(e.conn).Session(ctx)
	if err == nil {
		_ = session.CloseSend() // Recv reports any failure
	}
	for err == nil {
		_, err = session.Recv()
	}
	switch code := status.Code(err); {
	case errors.Is(err, io.EOF), code == codes.Unimplemented: // the server checks the token before it returns Unimplemented
		return "", nil
	case code == codes.Unauthenticated && e.cfg.relaysAnonymously():
		return noKeysMessage, err
	case code == codes.Unauthenticated, code == codes.PermissionDenied:
		return "edge token rejected: " + status.Convert(err).Message(), err
	default:
		return "", err
	}
}

// authorize adds the edge's token, if it has one, to ctx.
func (e *edge) authorize(ctx context.Context) (context.Context, error) {
	if e.cfg.Token == nil {
		return ctx, nil
	}
	token, err := e.cfg.Token(ctx, false)
	return metadata.AppendToOutgoingContext(ctx, "authorization", "Bearer "+token), err
}

// edgeHealth is the body of an edge's /healthz response.
type edgeHealth struct {
	service.Readiness
	Warnings []service.Warning `json:"warnings"`
	Events   struct {
		Connections int `json:"connections"`
		Streams     int `json:"streams"`
	} `json:"events"`
	Version string    `json:"version,omitempty"`
	Started time.Time `json:"started"`
	Now     time.Time `json:"now"`
}

func (e *edge) readiness() service.Readiness {
	e.mu.Lock()
	defer e.mu.Unlock()
	var reasons []string
	if !e.state.connected {
		reasons = append(reasons, noReadyServerMessage)
	}
	if e.state.tokenProblem != "" {
		reasons = append(reasons, e.state.tokenProblem)
	}
	if e.state.revocationsDenied {
		reasons = append(reasons, revocationsDeniedMessage)
	} else if e.cfg.Gateway.Revocations.Stale(time.Now()) {
		reasons = append(reasons, auth.ErrRevocationsStale.Error())
	}
	if e.cfg.Gateway.Verifier.LacksKeys() {
		reasons = append(reasons, auth.NoKeysMessage)
	}
	if e.state.draining {
		reasons = append(reasons, "edge is draining")
	}
	return service.NewReadiness(e.changedAt, e.state.draining, reasons)
}

func (e *edge) isReady() bool { return len(e.readiness().Reasons) == 0 }

func (e *edge) healthHandler() http.Handler {
	mux := http.NewServeMux()
	mux.HandleFunc("GET /healthz", func(w http.ResponseWriter, _ *http.Request) {
		body := edgeHealth{
			Readiness: e.readiness(),
			Warnings:  service.LoopWarnings(&e.loops),
			Version:   e.cfg.Version,
			Started:   e.startedAt.UTC().Truncate(time.Millisecond),
			Now:       time.Now().UTC().Truncate(time.Millisecond),
		}
		stats := e.gateway.Stats()
		body.Events.Connections, body.Events.Streams = stats.Connections, stats.Streams
		service.WriteHealthJSON(w, body.HTTPStatus(), body)
	})
	mux.HandleFunc("GET /livez", func(w http.ResponseWriter, _ *http.Request) {
		service.WriteHealthJSON(w, http.StatusOK, map[string]string{"status": "alive"})
	})
	return mux
}
