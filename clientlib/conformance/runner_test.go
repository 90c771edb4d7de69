//go:build e2e

package conformance_test

import (
	"bytes"
	"cmp"
	"context"
	"encoding/base64"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/cenkalti/backoff/v7"
	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// frameRecord records a frame for later comparison. Ephemeral frames have no position.
type frameRecord struct {
	position               string
	payload                []byte
	contentType, eventType string
	headers                map[string]string
	ephemeral              bool
}

// runner executes one conformance case. It sends commands to the agent and checks the
// events that the agent reports. The agent is a child process that drives the client under
// test.
type runner struct {
	t          *testing.T
	cluster    *cluster
	agent      *agent
	channel    string
	mu         sync.Mutex               // guards published and closed
	published  map[string][]frameRecord // by scope; frame N is at index N-1
	publishers sync.WaitGroup           // generate steps running in the background
	// renewsWithoutReconnect is true if the client renews its token on the open RPC.
	renewsWithoutReconnect bool
	scopes                 map[string]string // by subscription ID
	closed                 map[string]bool   // scopes that were closed after their newest frame
	disconnected           map[string]bool   // by subscription ID; while true, repeated "interrupted" events are ignored
	sender                 string            // the subject of the agent's tokens
	lastCommandID          int
	lastPosition           string // the position in the "last" or "head" field of the latest call step's result

	maps map[string]*liveMap // by watch ID

	presenceHolder, presenceSequence uint64 // of the latest change_presence step
}

func (r *runner) runStep(s step) {
	r.t.Helper()
	switch {
	case s.Publish != nil:
		r.publish(*s.Publish)
	case s.PublishBatch != nil:
		r.publishBatch(*s.PublishBatch)
	case s.Pipeline != nil:
		r.pipeline(*s.Pipeline)
	case s.Call != nil:
		r.call(*s.Call)
	case s.Generate != nil:
		r.generateFrames(*s.Generate)
	case s.AwaitGenerate:
		r.publishers.Wait()
	case s.Close != nil:
		if s.Close.Missed {
			defer r.disconnectAgent()()
		}
		r.callReplica(func(ctx context.Context, c fanfarev1.FanfareServiceClient) error {
			_, err := c.CloseStream(ctx, &fanfarev1.CloseStreamRequest{Channel: r.channel, Scope: s.Close.Scope})
			return err
		})
		r.markClosed(s.Close.Scope)
	case s.LimitBacklog != nil:
		r.setBacklog(s.LimitBacklog.Frames)
	case s.Subscribe != nil:
		r.subscribe(*s.Subscribe)
	case s.Watch != nil:
		r.maps[s.Watch.ID] = &liveMap{}
		r.agent.send(message{"op": "watch", "id": s.Watch.ID, "channel": r.channel, "prefix": s.Watch.Prefix})
	case s.WatchPresence != nil:
		r.watchPresence(*s.WatchPresence)
	case s.ChangePresence != nil:
		r.changePresence(*s.ChangePresence)
	case s.Unsubscribe != nil:
		r.agent.send(message{"op": "unsubscribe", "id": *s.Unsubscribe})
	case s.Expect != nil:
		r.expect(*s.Expect)
	case s.Kill != nil:
		r.cluster.kill(r.cluster.selectReplicas(r.t, *s.Kill, r.channel))
	case s.Drain != nil:
		r.cluster.drain(r.t, r.cluster.selectReplicas(r.t, *s.Drain, r.channel))
	case s.RestartReplicas:
		r.cluster.start(r.t)
	default:
		r.t.Fatal("empty step")
	}
}

// setBacklog sets how many frames the channel retains. The change takes effect on both
// replicas immediately, because they read the policy from the database.
func (r *runner) setBacklog(frames uint64) {
	r.t.Helper()
	r.callReplica(func(ctx context.Context, c fanfarev1.FanfareServiceClient) error {
		_, err := c.SetPolicy(ctx, &fanfarev1.SetPolicyRequest{Policy: &fanfarev1.Policy{Channel: r.channel, Backlog: &frames}})
		return err
	})
}

// callReplica calls a running replica, retrying while it is unavailable.
func (r *runner) callReplica(call func(context.Context, fanfarev1.FanfareServiceClient) error) {
	r.t.Helper()
	ctx, cancel := context.WithTimeout(r.t.Context(), testenv.Timeout)
	defer cancel()
	err := retry(ctx, func() error {
		err := call(ctx, r.cluster.running()[0].client)
		if status.Code(err) != codes.Unavailable {
			return backoff.Permanent(err)
		}
		return err
	})
	require.NoError(r.t, err)
}

// retry repeats try until it succeeds, fails permanently or ctx is done.
func retry(ctx context.Context, try func() error) error {
	_, err := backoff.Retry(ctx, func() (struct{}, error) { return struct{}{}, try() },
		backoff.WithBackOff(backoff.NewConstantBackOff(10*time.Millisecond)))
	return err
}

func (r *runner) encodeFrame(p publishStep) message {
	m := message{
		"channel": r.channel, "scope": p.Scope, "payload": base64.StdEncoding.EncodeToString(p.Payload),
		"content_type": p.ContentType, "event_type": p.EventType, "headers": p.Headers,
		"idempotency_key": p.Key, "ephemeral": p.Ephemeral, "seal": p.Seal,
	}
	if p.Headers == nil {
		m["headers"] = map[string]string{}
	}
	if p.Expected != nil {
		m["expected_sequence"] = *p.Expected
	}
	return m
}

func (r *runner) nextCommandID() string {
	r.lastCommandID++
	return "command-" + strconv.Itoa(r.lastCommandID)
}

func (r *runner) publish(p publishStep) {
	r.t.Helper()
	m := r.encodeFrame(p)
	m["op"], m["id"] = "publish", r.nextCommandID()
	r.agent.send(m)
	response := r.agent.next(m.text("id"))
	if r.checkExpectedError(response, p.Error) {
		return
	}
	require.Equal(r.t, "published", response.text("event"), response)
	r.recordPublishResult(p, response)
}

func (r *runner) publishBatch(b batchStep) {
	r.t.Helper()
	id := r.nextCommandID()
	var frames []message
	for _, f := range b.Frames {
		frames = append(frames, r.encodeFrame(f))
	}
	r.agent.send(message{"op": "publish_batch", "id": id, "frames": frames})
	response := r.agent.next(id)
	if r.checkExpectedError(response, b.Error) {
		return
	}
	results, _ := response["results"].([]any)
	require.Equal(r.t, "published_batch", response.text("event"), response)
	require.Len(r.t, results, len(b.Frames))
	for i, f := range b.Frames {
		result, _ := results[i].(map[string]any)
		r.recordPublishResult(f, result)
	}
}

func (r *runner) pipeline(p pipelineStep) {
	r.t.Helper()
	var waitFuncs []func()
	for n := 1; n <= p.Frames; n++ {
		waitFuncs = append(waitFuncs, r.sendPipelined(publishStep{Scope: p.Scope, Payload: payload(strconv.Itoa(n)), Seal: n == p.Frames}))
		if n == p.KillAfter || n == p.DrainAfter {
			waitFuncs[0]() // wait for the first result, so that the publisher is connected before the kill
			waitFuncs = waitFuncs[1:]
			// Clients publish to the replica whose address sorts first.
			preferred := slices.MinFunc(r.cluster.running(), func(a, b *replica) int { return strings.Compare(a.address, b.address) })
			if n == p.KillAfter {
				r.cluster.kill([]*replica{preferred})
			} else {
				r.cluster.drain(r.t, []*replica{preferred})
			}
		}
	}
	for _, wait := range waitFuncs {
		wait()
	}
}

// sendPipelined queues a frame and returns a function that waits for its result.
func (r *runner) sendPipelined(p publishStep) (wait func()) {
	m := r.encodeFrame(p)
	m["op"], m["id"] = "publish_pipelined", r.nextCommandID()
	r.agent.send(m)
	return func() {
		response := r.agent.next(m.text("id"))
		require.Equal(r.t, "published", response.text("event"), response)
		r.addPublishedFrame(p.Scope, frameRecord{position: response.text("position"), payload: p.Payload})
	}
}

// reissueTokens gives the agent a newly issued token every 100 ms, until stop is called.
func (r *runner) reissueTokens(backdate time.Duration) (stop func()) {
	r.sender = r.channel
	issue := func() {
		r.agent.send(message{"op": "tokens", "tokens": []string{signBackdatedToken(r.t, r.channel, time.Hour, backdate)}})
	}
	issue()
	done := make(chan struct{})
	var issuer sync.WaitGroup
	issuer.Go(func() {
		for {
			select {
			case <-time.After(100 * time.Millisecond):
				issue()
			case <-done:
				return
			}
		}
	})
	return func() {
		close(done)
		issuer.Wait()
	}
}

func (r *runner) revoke() {
	r.t.Helper()
	id := r.nextCommandID()
	r.agent.send(message{"op": "revoke", "id": id, "subject": r.channel})
	response := r.agent.next(id)
	require.InDelta(r.t, time.Now().Add(48*time.Hour).Unix(), response["until"], 60, response)
}

func (r *runner) call(c callStep) {
	r.t.Helper()
	if c.Op == "revoke" {
		r.revoke()
		return
	}
	command := message{"op": c.Op, "id": r.nextCommandID(), "channel": r.channel, "scope": c.Scope}
	if c.After != "" {
		command["after"] = r.resolvePosition(c.Scope, c.After)
	}
	if c.Limit > 0 {
		command["limit"] = c.Limit
	}
	r.agent.send(command)
	response := r.agent.next(command.text("id"))
	if r.checkExpectedError(response, c.Error) {
		return
	}
	require.Equal(r.t, "result", response.text("event"), response)
	m := &matcher{runner: r, id: c.Op, scope: c.Scope}
	m.checkFields(response, c.Result)
	m.checkPage(response, c.Frames)
	r.lastPosition = cmp.Or(response.text("last"), response.text("head"))
	if c.Op == "close_stream" {
		r.markClosed(c.Scope)
	}
}

func (r *runner) markClosed(scope string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.closed[scope] = true
}

// checkExpectedError asserts that the response is the error described by want, and returns
// true. If want is empty, it checks nothing and returns false.
func (r *runner) checkExpectedError(response message, want string) bool {
	r.t.Helper()
	if want == "" {
		return false
	}
	require.Equal(r.t, want, formatError(response), response)
	return true
}

func formatError(m message) string {
	if m.text("event") != "error" {
		return "no error"
	}
	return m.text("code") + "/" + m.text("reason")
}

func (r *runner) recordPublishResult(p publishStep, response message) {
	r.t.Helper()
	position := response.text("position")
	require.Equal(r.t, p.DuplicateOf > 0, response["duplicate"], response)
	if p.DuplicateOf > 0 {
		require.Equal(r.t, r.publishedFrame(p.Scope, p.DuplicateOf).position, position)
		return
	}
	require.Equal(r.t, p.Ephemeral, position == "", response)
	if r.sender != "" {
		headers := map[string]string{"fanfare.sender": r.sender}
		maps.Copy(headers, p.Headers)
		p.Headers = headers
	}
	r.addPublishedFrame(p.Scope, frameRecord{position, p.Payload, p.ContentType, p.EventType, p.Headers, p.Ephemeral})
}

func (r *runner) addPublishedFrame(scope string, f frameRecord) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.published[scope] = append(r.published[scope], f)
	r.closed[scope] = false
}

// publishedFrame returns a scope's nth frame, counting from 1.
func (r *runner) publishedFrame(scope string, number int) frameRecord {
	r.t.Helper()
	r.mu.Lock()
	defer r.mu.Unlock()
	if number < 1 || number > len(r.published[scope]) {
		r.t.Fatalf("frame %d of scope %q was not published", number, scope)
	}
	return r.published[scope][number-1]
}

// disconnectAgent suspends the agent and breaks its connections by restarting the replicas.
func (r *runner) disconnectAgent() (resume func()) {
	require.NoError(r.t, r.agent.command.Process.Signal(syscall.SIGSTOP))
	r.cluster.kill(r.cluster.running())
	r.cluster.start(r.t)
	return func() { require.NoError(r.t, r.agent.command.Process.Signal(syscall.SIGCONT)) }
}

// generateFrames publishes frames in order, retrying across replica failures.
func (r *runner) generateFrames(g generateStep) {
	if g.Missed {
		defer r.disconnectAgent()()
	}
	r.t.Helper()
	publish := func() {
		ticker := time.NewTicker(max(time.Duration(g.Every), 1))
		defer ticker.Stop()
		for i := range g.Frames {
			<-ticker.C
			if err := r.publishGeneratedFrame(g, i); err != nil {
				r.t.Errorf("generate frames for scope %q: %v", g.Scope, err)
				return
			}
		}
	}
	if !g.Background {
		publish()
		return
	}
	r.publishers.Go(publish)
}

func (r *runner) publishGeneratedFrame(g generateStep, i int) error {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(r.t.Context()), testenv.Timeout)
	defer cancel()
	body := generatePayload(max(g.Bytes, 1), i)
	request := &fanfarev1.PublishRequest{Frame: &fanfarev1.FrameInput{
		Channel: r.channel, Scope: g.Scope, Payload: body,
		IdempotencyKey: fmt.Sprintf("load-%d-%p", i, &body[0]),
	}}
	attempt := -1
	return retry(ctx, func() error {
		// Alternate between replicas, because one may be down. An attempt has no timeout of
		// its own, because an abandoned attempt could take effect during a later step.
		attempt++
		response, err := r.cluster.replicas[attempt%len(r.cluster.replicas)].client.Publish(ctx, request)
		if err != nil {
			return err
		}
		p := response.GetPosition()
		r.addPublishedFrame(g.Scope, frameRecord{position: fmt.Sprintf("%d-%d", p.GetEpoch(), p.GetSequence()), payload: body})
		return nil
	})
}

func (r *runner) subscribe(s subscribeStep) {
	r.t.Helper()
	r.scopes[s.ID] = s.Scope
	r.awaitReplicas(s.Scope)
	r.agent.send(message{"op": "subscribe", "id": s.ID, "channel": r.channel, "scope": s.Scope, "start": r.resolveStart(s), "join": s.Join})
}

// resolveStart replaces "@N" in the step's start point with the position of frame N.
func (r *runner) resolveStart(s subscribeStep) map[string]any {
	r.t.Helper()
	start := make(map[string]any)
	require.NoError(r.t, decodeStrict(s.Start, &start))
	if after, ok := start["after"].(string); ok {
		start["after"] = r.resolvePosition(s.Scope, after)
	}
	return start
}

// awaitReplicas waits until every replica has seen the scope's newest frame. On a
// lagging replica, caught_up would arrive earlier than the case expects.
func (r *runner) awaitReplicas(scope string) {
	r.t.Helper()
	newest := r.newestPosition(scope)
	if newest == "" {
		return
	}
	for _, replica := range r.cluster.running() {
		// Retry, because a lagging replica may still process an earlier close of the stream,
		// which ends the subscription before the frame arrives.
		ctx, cancel := context.WithTimeout(r.t.Context(), testenv.Timeout)
		err := retry(ctx, func() error { return r.awaitFrame(ctx, replica, scope, newest) })
		cancel()
		require.NoError(r.t, err, "read the newest frame of scope %q from %s", scope, replica.address)
	}
}

func (r *runner) awaitFrame(ctx context.Context, replica *replica, scope, position string) error {
	stream, err := replica.client.Subscribe(ctx, &fanfarev1.SubscribeRequest{
		Channel: r.channel, Scope: scope, Start: &fanfarev1.SubscribeRequest_Last{Last: 1},
	})
	for err == nil {
		var response *fanfarev1.SubscribeResponse
		response, err = stream.Recv()
		for _, f := range response.GetFrames() {
			if p := f.GetPosition(); fmt.Sprintf("%d-%d", p.GetEpoch(), p.GetSequence()) == position {
				return nil
			}
		}
	}
	return err
}

// newestPosition returns the position of the newest durable frame of a scope. It returns ""
// if there is no such frame, or if the stream was closed after it.
func (r *runner) newestPosition(scope string) string {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, f := range slices.Backward(r.published[scope]) {
		if !f.ephemeral && !r.closed[scope] {
			return f.position
		}
	}
	return ""
}

// resolvePosition expands the placeholders that case files use: "@N" is the position of the
// scope's frame N, and "@last" is r.lastPosition. Other text is returned unchanged.
func (r *runner) resolvePosition(scope, text string) string {
	r.t.Helper()
	if text == "@last" {
		return r.lastPosition
	}
	number, ok := strings.CutPrefix(text, "@")
	if !ok {
		return text
	}
	n, err := strconv.Atoi(number)
	require.NoError(r.t, err, "invalid frame reference %q", text)
	return r.publishedFrame(scope, n).position
}

// expect checks a subscription's next events.
func (r *runner) expect(e expectStep) {
	r.t.Helper()
	m := &matcher{runner: r, id: e.ID, scope: r.scopes[e.ID], expectResume: e.AwaitReconnect && !r.renewsWithoutReconnect}
	for _, want := range e.Events {
		m.expect(want)
	}
	// If the step expects a reconnect, that reconnect may not have finished, or even
	// begun, when the last expected event arrives. Keep reading until the subscription has
	// caught up again.
	for m.expectResume && !m.recovered {
		msg := r.agent.next(e.ID)
		require.True(r.t, m.skip(msg, ""), "%s: unexpected event while waiting for the subscription to resume: %v", e.ID, msg)
	}
}

// matcher holds the state of one expect step.
type matcher struct {
	runner       *runner
	id, scope    string
	expectResume bool
	interrupted  bool
	// resuming is true from an interrupted event until the next subscribed event.
	resuming bool
	// recovered is true if a caught_up event has followed the latest interruption.
	recovered bool
}

func (m *matcher) expect(want expectation) {
	t := m.runner.t
	t.Helper()
	switch {
	case want.Subscribed != nil:
		m.checkFields(m.next("subscribed"), want.Subscribed)
	case want.Frames != "":
		from, to := parseRange(want.Frames)
		for n := from; n <= to; n++ {
			m.checkFrame(m.next("frame"), n)
		}
	case want.CaughtUp != "":
		m.checkFields(m.next("caught_up"), map[string]any{"position": want.CaughtUp})
	case want.Gap != nil:
		m.checkFields(m.next("gap"), want.Gap)
	case want.Presence != nil:
		m.checkFields(m.next("presence"), want.Presence)
	case want.Map != nil:
		m.awaitMap(*want.Map)
	case want.Closed != "":
		m.checkFields(m.next("closed"), map[string]any{"last": want.Closed, "sealed": false})
	case want.Sealed != "":
		m.checkFields(m.next("closed"), map[string]any{"last": want.Sealed, "sealed": true})
	case want.Ended:
		m.next("ended")
	case want.Interrupted, want.Revoked:
		event := m.next("interrupted")
		require.Equal(t, want.Revoked, event["revoked"] == true, "%s: %v", m.id, event)
		m.runner.disconnected[m.id] = true
	case want.Error != "":
		require.Equal(t, want.Error, formatError(m.next("error")), m.id)
	default:
		t.Fatal("empty expectation")
	}
}

// next returns the next event that cannot be ignored. The event must be of the given kind.
func (m *matcher) next(kind string) message {
	m.runner.t.Helper()
	for {
		msg := m.runner.agent.next(m.id)
		got := msg.text("event")
		if m.skip(msg, kind) || got == "interrupted" && m.runner.disconnected[m.id] {
			continue
		}
		require.Equal(m.runner.t, kind, got, "%s: %v", m.id, msg)
		delete(m.runner.disconnected, m.id)
		return msg
	}
}

// skip reports whether msg may be ignored while waiting for an event of the given kind. It
// also records the progress of an expected reconnect.
func (m *matcher) skip(msg message, kind string) bool {
	m.runner.t.Helper()
	switch event := msg.text("event"); {
	case event == "status":
		return true // may arrive at any time
	case event == "interrupted" && kind == "error":
		return true // the client retries once with a new token
	case !m.expectResume:
		return false
	case event == "interrupted":
		m.interrupted, m.resuming, m.recovered = true, true, false
		return true
	case event == "subscribed" && kind != "subscribed" && m.resuming:
		require.Equal(m.runner.t, true, msg["resumed"], "%s: %v", m.id, msg)
		m.resuming = false
		return true
	case event == "caught_up":
		m.recovered = m.interrupted
		return kind != "caught_up"
	default:
		return event == "gap" && kind != "gap" && msg.text("reason") == "EPHEMERAL_MAYBE_MISSED"
	}
}

// checkFields compares only the fields listed in want.
func (m *matcher) checkFields(msg message, want map[string]any) {
	m.runner.t.Helper()
	for name, value := range want {
		if text, ok := value.(string); ok {
			value = m.runner.resolvePosition(m.scope, text)
		}
		require.Equal(m.runner.t, value, msg[name], "%s: field %s of %v", m.id, name, msg)
	}
}

// checkPage checks that a result has exactly the frames in want, a range such as "1-3". An
// empty string means no frames.
func (m *matcher) checkPage(result message, want string) {
	m.runner.t.Helper()
	frames, _ := result["frames"].([]any)
	if want == "" {
		require.Empty(m.runner.t, frames)
		return
	}
	from, to := parseRange(want)
	require.Len(m.runner.t, frames, to-from+1)
	for i, f := range frames {
		frame, _ := f.(map[string]any)
		m.checkFrame(frame, from+i)
	}
}

// checkFrame compares an event with the published frame.
func (m *matcher) checkFrame(msg message, number int) {
	t := m.runner.t
	t.Helper()
	want := m.runner.publishedFrame(m.scope, number)
	payload, err := base64.StdEncoding.DecodeString(msg.text("payload"))
	require.NoError(t, err)
	const format = "position %s, types %q %q, ephemeral %v, headers %v"
	headers, _ := msg["headers"].(map[string]any)
	require.Equal(t,
		fmt.Sprintf(format, want.position, want.contentType, want.eventType, want.ephemeral, want.headers),
		fmt.Sprintf(format, msg.text("position"), msg["content_type"], msg["event_type"], msg["ephemeral"], headers),
		"%s: frame %d", m.id, number)
	require.True(t, bytes.Equal(want.payload, payload), "%s: payload of frame %d differs", m.id, number)
}

// parseRange parses N or FROM-TO.
func parseRange(text string) (from, to int) {
	first, last, ok := strings.Cut(text, "-")
	from, _ = strconv.Atoi(first)
	if to = from; ok {
		to, _ = strconv.Atoi(last)
	}
	return from, to
}
