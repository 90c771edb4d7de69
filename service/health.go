package service

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"strconv"
	"strings"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc/health"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/wait"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/auth"
	"github.com/fanfare-io/fanfare/service/internal/hub"
	"github.com/fanfare-io/fanfare/service/internal/work"
)

// LivenessService is the gRPC health service name that reports SERVING for as long as
// the process runs. Use it for probes that restart the process. Such probes should not
// check readiness, because readiness depends on the store, and restarting replicas does
// not fix a database outage.
const LivenessService = "liveness"

// StableService is the gRPC health service name that reports SERVING once the server has been
// ready for 10 seconds without a break. Clients check it before they leave another replica
// for this one. The delay gives all replicas time to reconnect after a database outage, so
// that subscribers do not all move to the first.
const StableService = "stable"

// Values for [Config.BusKind]. The bus delivers announcements, which tell the server
// about new frames.
const (
	// BusPostgreSQL receives announcements over a LISTEN connection.
	BusPostgreSQL = "postgresql"
	// BusPoll polls a database that does not support LISTEN.
	BusPoll = "poll"
	// BusInProcess receives announcements directly from an embedded store.
	BusInProcess = "in-process"
)

const (
	// outageTolerance is how long the store or bus may be unavailable before the server
	// reports not ready. A brief reconnect must not move all clients to other replicas.
	outageTolerance = time.Second
	// stableAfter is how long the server must be ready before StableService reports SERVING.
	stableAfter = 10 * time.Second
	// storeFailingAfter is how long every ping must fail before open calls get a Status.
	storeFailingAfter = 10 * time.Second
	// busPollInterval is how often the bus's in-memory state is polled. Polling is needed
	// because the bus does not signal disconnects.
	busPollInterval = 100 * time.Millisecond
	// The store is pinged every pingInterval, or every pingRetryInterval after a failure
	// so that a recovery is noticed within outageTolerance.
	pingInterval      = time.Second
	pingRetryInterval = 250 * time.Millisecond
	pingTimeout       = 2 * time.Second
)

// healthService computes readiness for both grpc.health.v1 and /healthz. Over gRPC, it
// reports readiness under the empty service name and the names of FanfareService and
// TaskService. It also serves LivenessService and StableService.
type healthService struct {
	*health.Server

	ping        func(context.Context) error
	bus         hub.Bus
	busKind     string
	logger      *slog.Logger
	started     time.Time
	revocations *auth.Revocations // may be nil
	verifier    *auth.Verifier    // may be nil
	// onPing, if not nil, receives healthState.storeFailing after each ping.
	onPing func(storeFailing bool)

	mu    sync.Mutex // guards the fields below
	state healthState
	// listeningChanged is closed and replaced when state.listening changes.
	listeningChanged chan struct{}
}

type healthState struct {
	ready, draining  bool
	stable           bool      // see StableService
	since            time.Time // when ready or draining last changed
	store, bus       dependencyState
	revocationsStale bool
	lacksKeys        bool
	storeFailing     bool // see storeFailingAfter
}

func (s *healthState) listening() bool { return s.bus.healthy() && !s.storeFailing }

// dependencyState is the health of the store or the bus.
type dependencyState struct {
	// err is nil if the dependency is healthy.
	err *rpcError
	// since is when the current state was first observed.
	since time.Time
}

func (d *dependencyState) markHealthy(since time.Time) {
	if d.err != nil {
		*d = dependencyState{since: since}
	}
}

func (d *dependencyState) markUnhealthy(since time.Time, err *rpcError) {
	if d.err == nil {
		d.since = since
	}
	d.err = err
}

func (d *dependencyState) healthy() bool { return d.err == nil }

// withinTolerance reports whether the dependency is healthy or has been unhealthy for less
// than outageTolerance.
func (d *dependencyState) withinTolerance(now time.Time) bool {
	return d.healthy() || now.Sub(d.since) < outageTolerance
}

// String describes the state for logs. The result includes the error's internal cause, so
// it must not be shown to clients.
func (d *dependencyState) String() string {
	if d.healthy() {
		return "healthy"
	}
	return d.err.Error()
}

func newHealthService(ping func(context.Context) error, bus hub.Bus, busKind string, logger *slog.Logger) *healthService {
	now := time.Now()
	h := &healthService{
		Server:  health.NewServer(),
		ping:    ping,
		bus:     bus,
		busKind: busKind,
		logger:  logger,
		started: now,

		listeningChanged: make(chan struct{}),
	}
	h.state = healthState{
		since: now,
		store: dependencyState{since: now, err: &rpcError{message: "store has not responded yet"}},
		bus:   dependencyState{since: now, err: h.notListeningError()},
	}
	h.SetServingStatus(LivenessService, grpc_health_v1.HealthCheckResponse_SERVING)
	h.setGRPCStatusLocked()
	return h
}

func (h *healthService) notListeningError() *rpcError {
	switch h.busKind {
	case BusInProcess:
		return &rpcError{message: "in-process bus is not running"}
	case BusPoll:
		return &rpcError{message: "database polling is not active"}
	default:
		return &rpcError{message: "listener is not connected"}
	}
}

func (h *healthService) current() healthState {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.state
}

// listening reports whether the bus is connected and the store has no lasting outage, and returns
// a channel that is closed when that changes.
func (h *healthService) listening() (connected bool, changed <-chan struct{}) {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.state.listening(), h.listeningChanged
}

// run monitors the store and the bus until ctx is canceled.
func (h *healthService) run(ctx context.Context) error {
	var g errgroup.Group
	g.Go(func() error { h.watchStore(ctx); return nil })
	g.Go(func() error { h.watchBus(ctx); return nil })
	return g.Wait()
}

func (h *healthService) watchStore(ctx context.Context) {
	for ctx.Err() == nil {
		start := time.Now()
		err := h.pingStore(ctx)
		if ctx.Err() != nil {
			return
		}
		delay := pingInterval
		h.updateState(func(s *healthState) {
			// One ping is never enough, even if the process was suspended during it. An embedded
			// store announces every commit even while it fails pings, and has no other replica.
			s.storeFailing = err != nil && !s.store.healthy() && time.Since(s.store.since) >= storeFailingAfter && h.busKind != BusInProcess
			if err == nil {
				s.store.markHealthy(time.Now())
				return
			}
			delay = pingRetryInterval
			s.store.markUnhealthy(start, toReadError(err))
		})
		if h.onPing != nil {
			h.onPing(h.current().storeFailing)
		}
		wait.Sleep(ctx, delay)
	}
}

func (h *healthService) pingStore(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, pingTimeout)
	defer cancel()
	err := h.ping(ctx)
	if err != nil && ctx.Err() != nil {
		return &rpcError{message: fmt.Sprintf("store ping timed out after %s", pingTimeout), cause: err}
	}
	if errors.Is(err, backlog.ErrReadOnly) {
		return &rpcError{message: "store is read-only or a standby, so every publish fails", cause: err}
	}
	return err
}

func (h *healthService) watchBus(ctx context.Context) {
	var previousID uint64
	for ctx.Err() == nil {
		sessionID := h.bus.Current().ID
		changed := sessionID != previousID
		previousID = sessionID
		h.updateState(func(s *healthState) {
			switch {
			case sessionID == 0:
				s.bus.markUnhealthy(time.Now(), h.notListeningError())
			case changed:
				// A new session ID means that the bus has reconnected. Reset the timestamp, even
				// if the outage was too short for this loop to see.
				s.bus = dependencyState{since: time.Now()}
			}
		})
		if sessionID == 0 {
			h.awaitListening(ctx)
		} else {
			wait.Sleep(ctx, busPollInterval)
		}
	}
}

// awaitListening waits for the bus to connect. It gives up after busPollInterval so that the
// caller can check whether the outage has exceeded outageTolerance.
func (h *healthService) awaitListening(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, busPollInterval)
	defer cancel()
	if _, err := h.bus.Ensure(ctx); err != nil {
		<-ctx.Done() // avoid a busy loop if Ensure failed immediately
	}
}

// updateState applies a change to the state, recomputes readiness and updates the gRPC health
// status. watchBus calls it at least every busPollInterval.
func (h *healthService) updateState(change func(s *healthState)) {
	h.mu.Lock()
	defer h.mu.Unlock()
	s := &h.state
	before := *s
	change(s)
	if s.listening() != before.listening() {
		close(h.listeningChanged)
		h.listeningChanged = make(chan struct{})
	}
	if s.draining {
		return
	}
	now := time.Now()
	h.updateReadinessLocked(now)
	// An outage that readiness still tolerates may be the start of one for all replicas.
	s.stable = s.ready && now.Sub(s.since) >= stableAfter && s.store.healthy() && s.bus.healthy() && !h.revocations.Overdue(now)
	if s.ready != before.ready || s.stable != before.stable {
		h.setGRPCStatusLocked()
	}
}

func (h *healthService) updateReadinessLocked(now time.Time) {
	s := &h.state
	ready := s.store.healthy() && s.bus.healthy()
	if s.ready {
		// Brief outages are tolerated only once the server is ready.
		ready = s.store.withinTolerance(now) && s.bus.withinTolerance(now)
	}
	s.revocationsStale = h.revocations.Stale(now)
	s.lacksKeys = h.verifier.LacksKeys()
	if ready = ready && !s.revocationsStale && !s.lacksKeys; ready == s.ready {
		return
	}
	s.ready, s.since = ready, now
	if ready {
		h.logger.Info("ready")
	} else {
		h.logger.Warn("not ready", "store", s.store.String(), "bus", s.bus.String(), "revocations_stale", s.revocationsStale, "lacks_keys", s.lacksKeys)
	}
}

// drain permanently marks the server as not ready. Liveness is unaffected.
func (h *healthService) drain() {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.state.ready, h.state.stable = false, false
	h.state.draining, h.state.since = true, time.Now()
	h.setGRPCStatusLocked()
}

func (h *healthService) setGRPCStatusLocked() {
	status := servingStatus(h.state.ready)
	h.SetServingStatus("", status)
	h.SetServingStatus(fanfarev1.FanfareService_ServiceDesc.ServiceName, status)
	h.SetServingStatus(fanfarev1.TaskService_ServiceDesc.ServiceName, status)
	h.SetServingStatus(StableService, servingStatus(h.state.stable))
}

func servingStatus(serving bool) grpc_health_v1.HealthCheckResponse_ServingStatus {
	if serving {
		return grpc_health_v1.HealthCheckResponse_SERVING
	}
	return grpc_health_v1.HealthCheckResponse_NOT_SERVING
}

// reasons describes the unhealthy dependencies, omitting the database driver's error text.
func (s *healthState) reasons() []string {
	reasons := []string{}
	for _, d := range []dependencyState{s.store, s.bus} {
		if !d.healthy() {
			reasons = append(reasons, d.err.message)
		}
	}
	if s.revocationsStale {
		reasons = append(reasons, auth.ErrRevocationsStale.Error())
	}
	if s.lacksKeys {
		reasons = append(reasons, auth.NoKeysMessage)
	}
	return reasons
}

// Stats is a snapshot of a Server's state.
type Stats struct {
	// Ready, StoreAvailable and Listening agree with /healthz.
	Ready, StoreAvailable, Listening bool
	// Published counts the frames published through this server, without duplicates.
	Published uint64
	// UsedSlots counts the open streaming calls and session subscriptions. MaxSlots is their
	// limit, [Config.MaxSubscriptions].
	UsedSlots, MaxSlots int
}

// Stats returns the current state without querying the store.
func (s *Server) Stats() Stats {
	state := s.health.current()
	return Stats{
		Ready: state.ready, StoreAvailable: state.store.healthy(), Listening: state.bus.healthy(),
		Published: s.publishes.Load(), UsedSlots: int(s.usedSlots.Load()), MaxSlots: s.cfg.MaxSubscriptions,
	}
}

// Ready reports whether the server is ready, as /healthz does. A draining server is not.
func (s *Server) Ready() bool { return s.health.current().ready }

// RefusesSubscriptions reports whether new subscriptions fail at once with NOT_LISTENING,
// because the bus has been disconnected for several seconds.
func (s *Server) RefusesSubscriptions() bool { return s.hub.RefusesSubscriptions() }

// HTTPHandler returns a handler for the health endpoints:
//
//   - GET /healthz reports readiness as JSON, with status 200 if ready and 503
//     otherwise. It always agrees with the gRPC health service and does not query the
//     store.
//   - GET /livez returns 200 for as long as the process runs.
//
// Responses never include database driver messages. The handler does not authenticate
// requests or check the Host header.
func (s *Server) HTTPHandler() http.Handler {
	mux := http.NewServeMux()
	mux.HandleFunc("GET /healthz", s.serveHealthz)
	mux.HandleFunc("GET /livez", serveLivez)
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Cache-Control", "no-store")
		w.Header().Set("X-Content-Type-Options", "nosniff")
		mux.ServeHTTP(w, r)
	})
}

// Readiness holds the /healthz fields common to replicas and edge servers. Create it
// with [NewReadiness].
type Readiness struct {
	// Status is "ready" or "not ready". Since is when Status or Draining last changed,
	// in UTC.
	Status string    `json:"status"`
	Since  time.Time `json:"since"`
	// Reasons explains why the server is not ready. If it is ready, the list is empty,
	// not null.
	Reasons  []string `json:"reasons"`
	Draining bool     `json:"draining"`
}

// NewReadiness returns a Readiness whose status is "ready" if reasons is empty.
func NewReadiness(since time.Time, draining bool, reasons []string) Readiness {
	r := Readiness{Status: "ready", Since: healthzTime(since), Reasons: []string{}, Draining: draining}
	if len(reasons) > 0 {
		r.Status, r.Reasons = "not ready", reasons
	}
	return r
}

// HTTPStatus returns 200 if ready and 503 otherwise.
func (r *Readiness) HTTPStatus() int {
	if len(r.Reasons) > 0 {
		return http.StatusServiceUnavailable
	}
	return http.StatusOK
}

// healthz is the /healthz response body. Times are in UTC.
type healthz struct {
	Readiness
	// Warnings is empty, not null, if there are none.
	Warnings []Warning    `json:"warnings"`
	Bus      healthzBus   `json:"channel"`
	Store    healthzStore `json:"store"`
	Hub      healthzHub   `json:"hub"`
	Work     work.Stats   `json:"work"`
	// Published counts the durable and ephemeral frames published through this server
	// since it started.
	Published uint64    `json:"published"`
	Version   string    `json:"version,omitempty"`
	Instance  string    `json:"instance,omitempty"`
	Started   time.Time `json:"started"`
	// Now is the server's clock, for computing durations from the other times.
	Now time.Time `json:"now"`
}

// Warning is a problem that /healthz reports but that does not affect readiness. Such problems
// usually affect all replicas, so reporting not ready would not help, and would leave
// subscribers with no replica to use.
type Warning struct {
	Reason string `json:"reason"`
	// Message states the impact and the remedy.
	Message string `json:"message"`
}

const (
	// These warning thresholds are fractions of PostgreSQL's notification queue. The queue is
	// normally almost empty, so 10% already indicates a problem. Usage is measured in pages,
	// so a full queue may report slightly less than 1.
	queueFillingThreshold, queueFullThreshold = 0.1, 0.999
	queueRemedy                               = "terminate the PostgreSQL session that runs LISTEN and is idle in a transaction or not reading"
	// publishFailureTTL is how long /healthz warns about a failed publish if no other
	// publish follows.
	publishFailureTTL = 5 * time.Minute
)

// publishFailureAdvice holds the cause and remedy that /healthz shows for each publish error
// that indicates a problem with the store.
var publishFailureAdvice = map[fanfarev1.ErrorReason]string{
	fanfarev1.ErrorReason_ERROR_REASON_NOTIFICATION_QUEUE_FULL: "the PostgreSQL notification queue is full; " + queueRemedy,
	fanfarev1.ErrorReason_ERROR_REASON_DISK_FULL:               "the store's disk is full; free some space",
	fanfarev1.ErrorReason_ERROR_REASON_STORE_UNAVAILABLE:       "the store did not accept the write; see the server log",
	fanfarev1.ErrorReason_ERROR_REASON_OUTCOME_UNKNOWN:         "the store did not confirm the commit; check the network and synchronous replication",
}

// publishFailure is a failed publish whose reason is in publishFailureAdvice.
type publishFailure struct {
	reason fanfarev1.ErrorReason
	at     time.Time
}

func (s *Server) healthzWarnings() []Warning {
	warnings := LoopWarnings(s.cfg.Loops)
	if s.cfg.TableProblems != nil && s.cfg.TableProblems() > 0 {
		// The message names no table, because /healthz needs no token.
		warnings = append(warnings, Warning{"STREAMED_TABLE_BROKEN",
			"changes to a streamed table may fail or not reach subscribers; see the log or run fanfare doctor for the table and the remedy"})
	}
	switch usage := s.cfg.NotificationQueueUsage(); {
	case usage >= queueFullThreshold:
		return append(warnings, Warning{"NOTIFICATION_QUEUE_FULL", "every publish fails because the PostgreSQL notification queue is full; " + queueRemedy})
	case usage >= queueFillingThreshold:
		warnings = append(warnings, Warning{"NOTIFICATION_QUEUE_FILLING",
			fmt.Sprintf("the PostgreSQL notification queue is %.0f%% full, and every publish will fail at 100%%; %s", 100*usage, queueRemedy)})
	}
	if f := s.lastPublishFailure.Load(); f != nil && time.Since(f.at) < publishFailureTTL {
		warnings = append(warnings, Warning{strings.TrimPrefix(f.reason.String(), "ERROR_REASON_"),
			fmt.Sprintf("the latest publish failed %s ago because %s", time.Since(f.at).Round(time.Second), publishFailureAdvice[f.reason])})
	}
	return warnings
}

// LoopWarnings returns a warning for each stalled loop. The result is never nil.
func LoopWarnings(loops *backlog.Loops) []Warning {
	warnings := []Warning{}
	for _, loop := range loops.Status() {
		if loop.Stalled >= backlog.StallThreshold {
			warnings = append(warnings, Warning{"LOOP_STALLED", fmt.Sprintf("the background loop %q has not succeeded for %s (%s); see the log",
				loop.Name, loop.Stalled.Round(time.Second), describeLoopError(loop.Err))})
		}
	}
	return warnings
}

// describeLoopError describes a loop's last error with fixed texts and codes only, because
// /healthz needs no token and the error may quote stream names or the driver.
func describeLoopError(err error) string {
	if err == nil {
		return "an attempt is still running"
	}
	text := "unexpected failure"
	if public, ok := errors.AsType[backlog.PublicError](err); ok {
		text = string(public)
	} else if rpc, ok := status.FromError(err); ok {
		text = "gRPC status " + rpc.Code().String()
	} else {
		for _, known := range []error{
			backlog.ErrDiskFull, backlog.ErrNotificationQueueFull, backlog.ErrReadOnly, backlog.ErrOriginMismatch,
			backlog.ErrRejected, backlog.ErrBatchOutOfOrder, context.DeadlineExceeded, backlog.ErrOutcomeUnknown, backlog.ErrUnavailable,
		} {
			if errors.Is(err, known) {
				text = known.Error()
				break
			}
		}
	}
	var database interface{ SQLState() string }
	if errors.As(err, &database) {
		text += ", SQLSTATE " + database.SQLState()
	}
	return "last error: " + text
}

// healthzBus is the state of the bus, the hub's source of announcements. Its JSON key,
// "channel", refers to PostgreSQL's notify channel, not to a stream's channel.
type healthzBus struct {
	// Kind is BusPostgreSQL, BusPoll or BusInProcess.
	Kind      string    `json:"kind"`
	Listening bool      `json:"listening"`
	Since     time.Time `json:"since"`
	// Announcements counts the frames, closes and seals of all replicas and SQL since this server
	// started. It is nil unless Kind is BusPostgreSQL.
	Announcements *uint64 `json:"announcements,omitempty"`
}

type healthzStore struct {
	Available bool      `json:"available"`
	Since     time.Time `json:"since"`
}

// healthzHub holds the hub's gauges, and its counters since startup.
type healthzHub struct {
	// Streams counts resident streams, which the hub holds in memory. Subscribers counts
	// their subscriptions, including those of each server-sent event client.
	Streams     int `json:"streams"`
	Subscribers int `json:"subscribers"`
	// TailBytes is the memory used by the streams' recent frames. PageBytes is the memory
	// used by older frames that were read from the store for replay.
	TailBytes int64 `json:"tail_bytes"`
	PageBytes int64 `json:"page_bytes"`
	// Frames counts frames published to resident streams through any replica or SQL.
	// Ephemeral counts how many of those frames were ephemeral.
	Frames    uint64 `json:"frames"`
	Ephemeral uint64 `json:"ephemeral"`
	// SlowSubscribers counts subscriptions that ended because they missed ephemeral
	// frames.
	SlowSubscribers uint64 `json:"slow_subscribers"`
}

func (s *Server) healthzHub() healthzHub {
	if s.hub == nil {
		return healthzHub{} // the store is not open yet
	}
	stats := s.hub.Stats()
	// The replica and its edges subscribe to the revocations, which would look like a client.
	own := s.hub.Subscribers(backlog.StreamName{Channel: backlog.RevocationChannel})
	return healthzHub{
		Streams:         stats.Streams,
		Subscribers:     max(0, stats.Subscribers-own) + s.sharedSubscriptions(backlog.StreamName{}),
		TailBytes:       stats.TailBytes,
		PageBytes:       stats.PageBytes,
		Frames:          stats.Appended + stats.Read + stats.Ephemeral,
		Ephemeral:       stats.Ephemeral,
		SlowSubscribers: stats.Slow,
	}
}

func (s *Server) serveHealthz(w http.ResponseWriter, _ *http.Request) {
	state := s.health.current()
	document := s.buildHealthz(&state)
	writeJSON(w, document.HTTPStatus(), document)
}

func (s *Server) buildHealthz(state *healthState) healthz {
	var reasons []string
	if !state.ready {
		reasons = state.reasons()
	}
	if state.draining {
		reasons = append(reasons, "server is draining")
	}
	bus := healthzBus{Kind: s.cfg.BusKind, Listening: state.bus.healthy(), Since: healthzTime(state.bus.since)}
	if s.cfg.Announcements != nil {
		bus.Announcements = new(s.cfg.Announcements())
	}
	return healthz{
		Readiness: NewReadiness(state.since, state.draining, reasons),
		Warnings:  s.healthzWarnings(),
		Bus:       bus,
		Store:     healthzStore{Available: state.store.healthy(), Since: healthzTime(state.store.since)},
		Hub:       s.healthzHub(),
		Work:      s.tasks.Stats(),
		Published: s.publishes.Load(),
		Version:   s.cfg.Version,
		Instance:  s.cfg.Instance,
		Started:   healthzTime(s.health.started),
		Now:       healthzTime(time.Now()),
	}
}

func healthzTime(t time.Time) time.Time { return t.UTC().Truncate(time.Millisecond) }

func serveLivez(w http.ResponseWriter, _ *http.Request) {
	writeJSON(w, http.StatusOK, struct {
		Status string `json:"status"`
	}{"alive"})
}

func writeJSON(w http.ResponseWriter, status int, document any) {
	body, err := json.MarshalIndent(document, "", "  ")
	if err != nil {
		// This happens only for times after the year 9999.
		http.Error(w, "cannot encode the response", http.StatusInternalServerError)
		return
	}
	body = append(body, '\n')
	w.Header().Set("Content-Type", "application/json")
	// Set explicitly so that HEAD responses include it.
	w.Header().Set("Content-Length", strconv.Itoa(len(body)))
	w.WriteHeader(status)
	_, _ = w.Write(body) // fails only if the client has disconnected
}
