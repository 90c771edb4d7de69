// Package backlogtest is the conformance suite for implementations of backlog.Store and
// backlog.TaskStore. A store's tests call [Run], [RunEphemeral], [RunFeeds] and [RunTasks].
//
// This package is not part of the supported Go API and may change in any release.
package backlogtest

import (
	"bytes"
	"context"
	"fmt"
	"maps"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/internal/leaseexpiry"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// Hooks manipulate a store in ways that backlog.Store does not offer. All hooks are
// required. Each hook receives a store returned by Reopen or by the open function passed
// to Run.
type Hooks struct {
	// Sweep deletes all data that is past its retention limits, without waiting for the grace
	// period. Normally the store keeps such data a little longer so that running
	// subscriptions can finish reading it.
	Sweep func(t *testing.T, s backlog.Store)
	// SweepDue is like Sweep, but respects the grace period.
	SweepDue func(t *testing.T, s backlog.Store)
	// Age makes a stream, its frames and its idempotency keys older by d.
	Age func(t *testing.T, s backlog.Store, stream backlog.StreamName, d time.Duration)
	// AgeTasks moves the timestamps of all tasks back by d.
	AgeTasks func(t *testing.T, s backlog.Store, d time.Duration)
	// LeaseExpiry returns the guard that pauses the expiry of task leases.
	LeaseExpiry func(s backlog.Store) *leaseexpiry.Guard
	// ExpireHolder ends a presence holder's lease, and runs one transaction of the removal of
	// expired holders.
	ExpireHolder func(t *testing.T, s backlog.Store, holder uint64)
	// SetHead moves an existing stream's head to sequence, as if all frames up to it had
	// been published and trimmed.
	SetHead func(t *testing.T, s backlog.Store, stream backlog.StreamName, sequence uint64)
	// RewindHead moves every stream's head back to sequence and keeps the frames, as restoring only
	// the streams table would.
	RewindHead func(t *testing.T, s backlog.Store, sequence uint64)
	// DeleteRows deletes the rows with the given sequences, in every stream, as an operator might.
	DeleteRows func(t *testing.T, s backlog.Store, first, last uint64)
	// ChangeOrigin returns a store with the same data and another origin.
	ChangeOrigin func(t *testing.T, s backlog.Store) backlog.Store
	// Reopen stops the store and opens a new one on the same data.
	Reopen func(t *testing.T, s backlog.Store) backlog.Store
}

// IdempotencyWindow is how long the store under test must keep idempotency keys.
const IdempotencyWindow = 24 * time.Hour

// Run runs the suite as parallel subtests. Each subtest calls open, which must return an
// empty, running store and stop it in t.Cleanup.
func Run(t *testing.T, open func(t *testing.T) backlog.Store, hooks Hooks) {
	for _, group := range []struct {
		name  string
		tests []test
	}{
		{"Sequences", sequenceTests}, {"Content", contentTests}, {"Limits", limitTests},
		{"Idempotency", idempotencyTests}, {"Expectations", expectationTests}, {"Batches", batchTests},
		{"Closing", closingTests}, {"Bounds", retentionLimitTests}, {"Policies", policyTests}, {"Loads", loadTests}, {"Changes", changedTests},
		{"Sealing", sealingTests}, {"Pages", pageTests}, {"Lists", listTests}, {"Deadlines", deadlineTests},
		{"Revocations", revocationTests}, {"Heads", headTests},
		{"Presence", presenceTests},
	} {
		runGroup(t, group.name, group.tests, open, hooks)
	}
}

// RunEphemeral is like Run, but tests ephemeral frames. It covers only behavior that is
// visible through backlog.Store, not delivery to subscribers.
func RunEphemeral(t *testing.T, open func(t *testing.T) backlog.Store, hooks Hooks) {
	runGroup(t, "Ephemeral", ephemeralTests, open, hooks)
}

func runGroup(t *testing.T, name string, tests []test, open func(t *testing.T) backlog.Store, hooks Hooks) {
	t.Run(name, func(t *testing.T) {
		for _, tt := range tests {
			t.Run(tt.name, func(t *testing.T) {
				t.Parallel()
				tt.run(&harness{T: t, Store: open(t), hooks: hooks})
			})
		}
	})
}

type test struct {
	name string
	run  func(h *harness)
}

// harness wraps the store under test with helpers that fail the test on error.
type harness struct {
	*testing.T
	backlog.Store
	hooks Hooks
}

// streamName builds a StreamName. The scope is optional.
func streamName(channel string, scope ...string) backlog.StreamName {
	n := backlog.StreamName{Channel: channel}
	if len(scope) > 0 {
		n.Scope = scope[0]
	}
	return n
}

func durable(stream backlog.StreamName, payload string) backlog.Publication {
	return backlog.Publication{Stream: stream, Payload: []byte(payload)}
}

func keyed(stream backlog.StreamName, key, payload string) backlog.Publication {
	p := durable(stream, payload)
	p.IdempotencyKey = key
	return p
}

func withExpectedHead(p backlog.Publication, sequence uint64, epoch ...uint64) backlog.Publication {
	p.Expected = &backlog.Expectation{Sequence: sequence}
	if len(epoch) > 0 {
		p.Expected.Epoch = &epoch[0]
	}
	return p
}

func (h *harness) context() context.Context {
	ctx, cancel := context.WithTimeout(context.Background(), testenv.Timeout)
	h.Cleanup(cancel)
	return ctx
}

func (h *harness) tryPublish(p backlog.Publication) (backlog.Outcome, error) {
	return backlog.Publish(h.context(), h.Store, p)
}

func (h *harness) publish(p backlog.Publication) backlog.Position {
	h.Helper()
	outcome, err := h.tryPublish(p)
	require.NoError(h, err, "publish to %q", p.Stream)
	if outcome.Duplicate {
		h.Fatalf("publish to %q: duplicate of %s, want a new frame", p.Stream, outcome.Position)
	}
	return outcome.Position
}

// publishMany publishes frames with the payloads "1" to "n" and returns their
// positions.
func (h *harness) publishMany(stream backlog.StreamName, n int) []backlog.Position {
	h.Helper()
	batch := make([]backlog.Publication, n)
	for i := range batch {
		batch[i] = durable(stream, fmt.Sprint(i+1))
	}
	return positions(h.publishBatch(batch))
}

func (h *harness) publishBatch(batch []backlog.Publication) []backlog.Outcome {
	h.Helper()
	outcomes, err := h.PublishBatch(h.context(), batch)
	require.NoError(h, err, "publish a batch")
	require.Len(h, outcomes, len(batch))
	return outcomes
}

func positions(outcomes []backlog.Outcome) []backlog.Position {
	p := make([]backlog.Position, len(outcomes))
	for i, outcome := range outcomes {
		p[i] = outcome.Position
	}
	return p
}

func (h *harness) close(stream backlog.StreamName) backlog.CloseOutcome {
	h.Helper()
	outcome, err := h.CloseStream(h.context(), stream, nil)
	require.NoError(h, err, "close %q", stream)
	return outcome
}

// setPolicy replaces a policy, or removes it if p sets no bounds.
func (h *harness) setPolicy(p backlog.Policy) {
	h.Helper()
	if err := h.SetPolicy(h.context(), p, backlog.PolicyFields...); err != nil {
		h.Fatalf("set the policy of %q: %v", p.Channel, err)
	}
}

// setBounds sets the retention limits in the store's default policy. A zero StreamRetention
// keeps the default.
func (h *harness) setBounds(b backlog.Bounds) {
	h.Helper()
	if b.StreamRetention == 0 {
		b.StreamRetention = backlog.DefaultBounds.StreamRetention
	}
	h.setPolicy(backlog.Policy{Prefix: true, Backlog: &b.Backlog, RetentionAge: &b.RetentionAge, StreamRetention: &b.StreamRetention})
}

func allFramesRequest(stream backlog.StreamName) backlog.LoadRequest {
	return backlog.LoadRequest{Stream: stream, MaxFrames: 1 << 20, MaxBytes: 1 << 30}
}

func (h *harness) load(request backlog.LoadRequest) backlog.Loaded {
	h.Helper()
	result, err := h.Load(h.context(), 0, []backlog.LoadRequest{request})
	require.NoError(h, err, "load %q", request.Stream)
	require.Len(h, result.Streams, 1)
	return result.Streams[0]
}

func (h *harness) state(stream backlog.StreamName) backlog.StreamState {
	h.Helper()
	return h.load(backlog.LoadRequest{Stream: stream}).State
}

func (h *harness) page(request backlog.PageRequest) backlog.Page {
	h.Helper()
	p, err := h.ReadPage(h.context(), 0, request)
	require.NoError(h, err, "read a page of %q after %s", request.Stream, request.After)
	return p
}

// pageRequestAfter requests all frames after a position.
func pageRequestAfter(stream backlog.StreamName, after backlog.Position) backlog.PageRequest {
	return backlog.PageRequest{Stream: stream, After: after, MaxFrames: 1 << 20, MaxBytes: 1 << 30}
}

// forEstablishedSubscription marks r as coming from a subscription that has already
// started. Such a subscription may read frames that are past the retention limits but not
// yet deleted.
func forEstablishedSubscription(r backlog.PageRequest, streamEpoch uint64) backlog.PageRequest {
	r.SubscriptionEstablished, r.StreamEpoch = true, streamEpoch
	return r
}

func (h *harness) origin() uint64 {
	h.Helper()
	result, err := h.Load(h.context(), 0, nil)
	require.NoError(h, err, "load with no requests")
	return result.Origin
}

func framePositions(frames []backlog.Frame) []backlog.Position {
	p := make([]backlog.Position, len(frames))
	for i, f := range frames {
		p[i] = f.Position
	}
	return p
}

func payloads(frames []backlog.Frame) []string {
	p := make([]string, len(frames))
	for i, f := range frames {
		p[i] = string(f.Payload)
	}
	return p
}

// startPosition returns the position before the first frame of the current epoch.
func (h *harness) startPosition(stream backlog.StreamName) backlog.Position {
	h.Helper()
	loaded := h.load(allFramesRequest(stream))
	if loaded.Before.Sequence != 0 || loaded.Before.Epoch == 0 {
		h.Fatalf("start position of %q = %s, want a nonzero epoch and sequence 0", stream, loaded.Before)
	}
	return loaded.Before
}

// equal and equalAll wrap assert.Equal so that types are checked at compile time and
// untyped constants need no conversion.
func equal[T comparable](h *harness, label string, got, want T) {
	h.Helper()
	assert.Equal(h, want, got, label)
}

func equalAll[T comparable](h *harness, label string, got, want []T) {
	h.Helper()
	if len(got)+len(want) > 0 { // treat nil and empty slices as equal
		assert.Equal(h, want, got, label)
	}
}

// requireErrorAs returns the error of type E in err's chain, or fails the test.
func requireErrorAs[E error](h *harness, label string, err error) E {
	h.Helper()
	var e E
	require.ErrorAs(h, err, &e, label)
	return e
}

// expectHeadMismatch asserts that err is an ExpectationError with the given head.
func expectHeadMismatch(h *harness, label string, err error, want backlog.Position) {
	h.Helper()
	equal(h, label+": the head in the error", requireErrorAs[*backlog.ExpectationError](h, label, err).Head, want)
}

func expectSameContent(h *harness, f backlog.Frame, p backlog.Publication) {
	h.Helper()
	if !bytes.Equal(f.Payload, p.Payload) {
		h.Errorf("payload of %s differs: %d bytes stored, %d published", f.Position, len(f.Payload), len(p.Payload))
	}
	equal(h, "content type", f.ContentType, p.ContentType)
	equal(h, "event type", f.EventType, p.EventType)
	equal(h, "sender", f.Headers[backlog.SenderHeader], p.Sender)
	headers := p.FrameHeaders()
	if !maps.Equal(f.Headers, headers) {
		h.Errorf("headers are %q, want %q", f.Headers, headers)
	}
	if len(headers) == 0 && f.Headers != nil {
		h.Errorf("headers are %#v, want nil", f.Headers)
	}
}

// expectContiguous asserts that frames are numbered consecutively from first.
func expectContiguous(h *harness, frames []backlog.Frame, first uint64) {
	h.Helper()
	for i, f := range frames {
		if want := first + uint64(i); f.Position.Sequence != want {
			h.Fatalf("frame %d has sequence %d, want %d", i, f.Position.Sequence, want)
		}
	}
}
