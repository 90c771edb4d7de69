package servicetest

import (
	"crypto/sha256"
	"encoding/binary"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/fanfare-io/fanfare/backlog"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
)

// Run is the recorded history of a test, the input to [Check].
type Run struct {
	Publishes       []Publish
	Seals           map[backlog.StreamName]Seal
	Subscribers     []Subscriber
	RevokedReaders  []RevokedReader
	ListenerSamples []ListenerSample
	// IsolationWindows are the periods in which Check verifies the Isolated guarantee: a slow
	// subscriber or a locked stream must not delay other subscribers or streams.
	IsolationWindows []IsolationWindow
	Memory           []MemorySample
}

// Tick is a logical timestamp that orders a run's events. It starts at 1; 0 means never.
// In contrast, the time.Duration fields of the recorded events hold the real time since
// the run started.
type Tick uint64

// IsolationWindow is a period in which the only faults were locked streams, stalled
// subscribers and bulk sends.
type IsolationWindow struct {
	From, To time.Duration
	// Locked lists the streams locked by application transactions.
	Locked []backlog.StreamName
	// Stalled names the subscribers that had stopped reading.
	Stalled []string
}

// Result is the outcome of a publish as seen by the publisher.
type Result uint8

const (
	// Unknown means that the frame may or may not have been stored.
	Unknown Result = iota
	// Confirmed means that the frame was stored or, if ephemeral, accepted for delivery.
	Confirmed
	// Rejected means that the server reported that nothing was stored.
	Rejected
	// RolledBack means that the publishing transaction was rolled back.
	RolledBack
)

// Publish is one attempt to publish.
type Publish struct {
	// Publisher names the sender. For each publisher and stream, sorting the attempts by
	// Started gives the order in which they were sent.
	Publisher string
	Stream    backlog.StreamName
	Ephemeral bool
	// SendTransaction identifies the transaction that called the SQL function fanfare.send,
	// and is 0 for other publishes. That function returns no position, so Position stays
	// zero.
	SendTransaction Tick
	// Content is the frame's hash. Within a run, only retries of the same frame have the
	// same hash.
	Content Content
	Started Tick // recorded before the request is sent
	Ended   Tick // recorded after the response arrives
	// StartedAt and EndedAt are the corresponding real times.
	StartedAt, EndedAt time.Duration
	Result             Result
	// Position and Duplicate are set for confirmed durable frames.
	Position  backlog.Position
	Duplicate bool
}

// Subscriber is one client's history on one stream, across reconnects.
type Subscriber struct {
	Name   string
	Stream backlog.StreamName
	Events []Event
	// Started is a time before the first call, or 0 if unknown.
	Started Tick
	// Complete is true if the subscriber received the run's final frame.
	Complete bool
	// Slow is true if the subscriber reads slowly on purpose.
	Slow bool
}

// EventKind is the type of an Event.
type EventKind uint8

const (
	// EventSubscribed is a Subscribed notice. Position is the notice's resume_after field.
	EventSubscribed EventKind = iota + 1
	// EventFrame is a durable frame, with Position and Content.
	EventFrame
	// EventEphemeral is an ephemeral frame, with Content.
	EventEphemeral
	// EventGap is a Gap notice. Position is the notice's resume_after field.
	EventGap
	// EventCaughtUp is a CaughtUp notice, with Position.
	EventCaughtUp
	// EventClosed is a Closed notice. Position is the stream's last position.
	EventClosed
	// EventEnd is the end of a call.
	EventEnd
)

// Event is a frame, a notice or the end of a call, as observed by a subscriber.
type Event struct {
	Tick     Tick
	At       time.Duration
	Kind     EventKind
	Position backlog.Position
	Content  Content
	// Start, Requested and Resumed are set for EventSubscribed. Requested is the
	// position given with StartAfter.
	Start     StartKind
	Requested backlog.Position
	Resumed   bool
	// Sealed is set for EventSubscribed and EventClosed.
	Sealed bool
	// Reason is set for EventGap.
	Reason fanfarev1.GapReason
	// The remaining fields are set for EventEnd.
	HasKnownCause bool   // false if the server ended the call without an error reason
	EndReason     string // the error reason or status code
	Error         string // the full error text
}

// isDurableGap reports whether e is a gap in the durable frames.
func (e *Event) isDurableGap() bool {
	return e.Kind == EventGap && e.Reason != fanfarev1.GapReason_GAP_REASON_EPHEMERAL_MAYBE_MISSED
}

// StartKind identifies the start option of a SubscribeRequest.
type StartKind uint8

// Start options.
const (
	StartOldest StartKind = iota + 1
	StartLive
	StartAfter
	StartLast
)

// ListenerSample is one measurement of a replica's LISTEN connection count.
type ListenerSample struct {
	Replica     string
	Connections int
}

// MemorySample is one measurement of a replica's memory use, with its limit in bytes.
type MemorySample struct {
	Replica      string
	Bytes, Limit int64
}

// Content is a hash of a frame's payload, content type, event type and headers.
type Content [sha256.Size]byte

// ContentOf returns the content hash of a frame to publish.
func ContentOf(f *fanfarev1.FrameInput) Content {
	return hashContent(f.GetPayload(), f.GetContentType(), f.GetEventType(), f.GetHeaders())
}

// ContentOfReceived returns the content hash of a delivered frame.
func ContentOfReceived(f *fanfarev1.Frame) Content {
	return hashContent(f.GetPayload(), f.GetContentType(), f.GetEventType(), f.GetHeaders())
}

func hashContent(payload []byte, contentType, eventType string, headers map[string]string) Content {
	h := sha256.New()
	add := func(b []byte) {
		_, _ = h.Write(binary.BigEndian.AppendUint64(nil, uint64(len(b))))
		_, _ = h.Write(b)
	}
	add(payload)
	add([]byte(contentType))
	add([]byte(eventType))
	for _, name := range slices.Sorted(maps.Keys(headers)) {
		add([]byte(name))
		add([]byte(headers[name]))
	}
	return Content(h.Sum(nil))
}

// Recorder records a run. Its methods may be called concurrently.
type Recorder struct {
	start time.Time
	tick  atomic.Uint64

	mu              sync.Mutex // guards the fields below
	publishes       []*Publish
	seals           map[backlog.StreamName]Seal
	followers       []*Follower
	revokedReaders  []RevokedReader
	listenerSamples []ListenerSample
	windows         []IsolationWindow
	memory          []MemorySample
}

// NewRecorder returns an empty recorder.
func NewRecorder() *Recorder {
	return &Recorder{start: time.Now(), seals: map[backlog.StreamName]Seal{}}
}

// Elapsed returns the time since the recorder was created.
func (r *Recorder) Elapsed() time.Duration { return time.Since(r.start) }

func (r *Recorder) nextTick() Tick { return Tick(r.tick.Add(1)) }

// Attempt is a publish in progress. Its result is Unknown until one of its methods is
// called.
type Attempt struct {
	recorder *Recorder
	publish  *Publish
}

// BeginPublish records that a publisher is about to send a frame.
func (r *Recorder) BeginPublish(publisher string, f *fanfarev1.FrameInput) *Attempt {
	return r.begin(publisher, f, 0)
}

func (r *Recorder) begin(publisher string, f *fanfarev1.FrameInput, sendTransaction Tick) *Attempt {
	p := &Publish{
		SendTransaction: sendTransaction,
		Publisher:       publisher,
		Stream:          backlog.StreamName{Channel: f.GetChannel(), Scope: f.GetScope()},
		Ephemeral:       f.GetEphemeral(),
		Content:         ContentOf(f),
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	p.Started, p.StartedAt = r.nextTick(), r.Elapsed()
	r.publishes = append(r.publishes, p)
	return &Attempt{recorder: r, publish: p}
}

// Confirmed records a successful publish. p is zero for an ephemeral frame or a
// fanfare.send call.
func (a *Attempt) Confirmed(p backlog.Position, duplicate bool) {
	a.end(Confirmed, p, duplicate)
}

// Rejected records that nothing was stored.
func (a *Attempt) Rejected() { a.end(Rejected, backlog.Position{}, false) }

// RolledBack records that the publishing transaction was rolled back.
func (a *Attempt) RolledBack() { a.end(RolledBack, backlog.Position{}, false) }

func (a *Attempt) end(result Result, p backlog.Position, duplicate bool) {
	a.recorder.mu.Lock()
	defer a.recorder.mu.Unlock()
	a.publish.Ended, a.publish.EndedAt = a.recorder.nextTick(), a.recorder.Elapsed()
	a.publish.Result, a.publish.Position, a.publish.Duplicate = result, p, duplicate
}

// RecordListenerConnections records how many listener connections a replica has.
func (r *Recorder) RecordListenerConnections(replica string, connections int) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.listenerSamples = append(r.listenerSamples, ListenerSample{Replica: replica, Connections: connections})
}

// RecordMemory records a replica's memory use and limit in bytes.
func (r *Recorder) RecordMemory(replica string, bytes, limit int64) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.memory = append(r.memory, MemorySample{Replica: replica, Bytes: bytes, Limit: limit})
}

// RecordIsolationWindow records a completed period in which to check the Isolated
// guarantee.
func (r *Recorder) RecordIsolationWindow(w IsolationWindow) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.windows = append(r.windows, w)
}

// History returns everything recorded during the run. Stop all publishers and subscribers first.
func (r *Recorder) History() Run {
	r.mu.Lock()
	defer r.mu.Unlock()
	run := Run{Seals: maps.Clone(r.seals), RevokedReaders: r.revokedReaders, ListenerSamples: r.listenerSamples, IsolationWindows: r.windows, Memory: r.memory}
	for _, p := range r.publishes {
		run.Publishes = append(run.Publishes, *p)
	}
	for _, f := range r.followers {
		run.Subscribers = append(run.Subscribers, f.history())
	}
	return run
}
