package service

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"strconv"
	"time"

	"google.golang.org/grpc/status"

	"github.com/fanfare-io/fanfare/backlog"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/internal/work"
)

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
	queueRemedy                               = "find the PostgreSQL session that runs LISTEN and is idle in a transaction or not reading, and ask its owner to end it, which rolls back its transaction"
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
		warnings = append(warnings, Warning{ReasonName(f.reason),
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
	return healthzHub{
		Streams:         stats.Streams,
		Subscribers:     stats.Subscribers + s.sharedSubscriptions(backlog.StreamName{}),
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
	WriteHealthJSON(w, document.HTTPStatus(), document)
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
	WriteHealthJSON(w, http.StatusOK, struct {
		Status string `json:"status"`
	}{"alive"})
}

// WriteHealthJSON sends the response of a replica's or an edge's health endpoint.
func WriteHealthJSON(w http.ResponseWriter, status int, document any) {
	body, err := json.MarshalIndent(document, "", "  ")
	if err != nil {
		// This happens only for times after the year 9999.
		http.Error(w, "cannot encode the response", http.StatusInternalServerError)
		return
	}
	body = append(body, '\n')
	w.Header().Set("Content-Type", "application/json")
	w.Header().Set("Cache-Control", "no-store")
	// Set explicitly so that HEAD responses include it.
	w.Header().Set("Content-Length", strconv.Itoa(len(body)))
	w.WriteHeader(status)
	_, _ = w.Write(body) // fails only if the client has disconnected
}
