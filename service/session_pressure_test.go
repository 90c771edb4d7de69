package service

import (
	"fmt"
	"math/rand/v2"
	"reflect"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/protobuf/proto"

	"github.com/fanfare-io/fanfare/backlog"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/internal/grpcsend"
	"github.com/fanfare-io/fanfare/service/internal/hub"
	"github.com/fanfare-io/fanfare/service/internal/limits"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// TestSession_Pressure interleaves single steps of Session and Subscribe calls under tiny limits: one
// request, one store read, one run of the send pool, or one message that the client reads. It checks
// the writers' own state after every step, and every response against an exact oracle.
func TestSession_Pressure(t *testing.T) {
	t.Parallel()
	testenv.RunSeeds(t, 1500, 30_000, func(t *testing.T, random *rand.Rand) {
		synctest.Test(t, func(t *testing.T) { newPressureRun(t, random).run() })
	})
}

// pick returns one of the values. Repeat a value to make it more likely.
func pick[T any](random *rand.Rand, values ...T) T { return values[random.IntN(len(values))] }

var pressureStreams = []backlog.StreamName{{Channel: "a"}, {Channel: "b"}, {Channel: "a", Scope: "sealed"}}

type pressureRun struct {
	*fixture
	random     *rand.Rand
	quota      int
	calls      []*pressureCall
	steps      []string
	ephemerals map[backlog.StreamName]int // the payload of an ephemeral frame is its number
	// causes holds the error reasons that the steps so far can justify.
	causes    map[string]bool
	revokedAt time.Time

	mu      sync.Mutex
	workers []func() // of the send pool, held back until a step runs them
}

type pressureCall struct {
	*fakeCall
	writer   *callWriter
	session  *session                       // nil for a Subscribe call
	requests chan *fanfarev1.SessionRequest // nil for a Subscribe call, and after a half-close
	// subs holds the subscriptions that await their last response. An ID can be reused early.
	subs map[uint32][]*pressureSub
	// mayHaveFrames says for each unread message whether the token was valid when it was sent.
	mayHaveFrames     []bool
	issued            time.Time // of the current token
	done, reconnected bool
}

type pressureSub struct {
	stream                                  backlog.StreamName
	credit                                  *int64
	sequence                                uint64
	live, subscribed, caughtUp, down, leave bool
	// ephemeral is the latest ephemeral frame, or 0 if the next may have any number. Frames
	// after owedAfter must arrive.
	ephemeral, owedAfter int
}

func newPressureRun(t *testing.T, random *rand.Rand) *pressureRun {
	r := &pressureRun{random: random, quota: pick(random, 2, 5, 100), ephemerals: map[backlog.StreamName]int{}, causes: map[string]bool{}}
	r.fixture = newFixtureWithHub(t, hub.Config{StatusNotices: true, TailFrames: pick(random, 2, 8, 4096), ResyncInterval: time.Hour}, func(c *Config) {
		c.Verifier, c.Revocations, c.Quotas = testVerifier(t), loadedRevocations(), limits.NewQuotas(limits.Quota{Subscriptions: r.quota})
		c.MaxSubscriptions, c.WriteTimeout = pick(random, 5, 100), pick(random, 30*time.Second, time.Hour)
		c.MaxCallAge = pick(random, 0, 0, testLifetime*3/4)
	})
	r.causes["MAX_CALL_AGE"] = r.server.cfg.MaxCallAge > 0
	r.causes["LIMIT_REACHED"] = min(r.quota, r.server.cfg.MaxSubscriptions) < 100
	r.server.sendPool.Spawn = func(worker func()) {
		r.mu.Lock()
		defer r.mu.Unlock()
		r.workers = append(r.workers, worker)
	}
	sizes := pick(random, []int{10}, []int{10, 10, 6000, grpcsend.MaxMessageBytes - 40, 70_000})
	for sequence := range uint64(100) {
		r.store.sizes[sequence] = pick(random, sizes...)
	}
	r.store.loadGate = make(chan struct{})
	for _, name := range pressureStreams {
		r.publish(name, 1+random.IntN(4))
	}
	return r
}

func (r *pressureRun) run() {
	defer func() { // the fixture's cleanup needs a pool that runs by itself
		r.server.sendPool.Spawn = nil
		for _, worker := range r.workers {
			go worker()
		}
	}()
	r.open(true)
	steps := r.chooseSteps()
	for range pick(r.random, 30, 80, 200) {
		pick(r.random, steps...)()
		r.checkState()
	}
	r.finish()
}

// chooseSteps returns the steps of this run. Each occurs as often as its weight.
func (r *pressureRun) chooseSteps() (steps []func()) {
	// add gives a step one of the weights, so each run has its own mix of steps, and lacks some of them.
	add := func(name string, step func(*pressureCall, backlog.StreamName), weights ...int) {
		for range pick(r.random, weights...) {
			steps = append(steps, func() {
				r.steps = append(r.steps, name)
				step(pick(r.random, r.calls...), pick(r.random, pressureStreams...))
			})
		}
	}
	type (
		call   = *pressureCall
		stream = backlog.StreamName
	)
	id := func() uint32 { return 1 + r.random.Uint32N(4) }
	add("open", func(call, stream) { r.open(r.random.IntN(2) == 0) }, 0, 1, 2)
	add("subscribe", func(c call, s stream) { r.subscribe(c, id(), s) }, 4, 12)
	add("unsubscribe", func(c call, _ stream) { r.unsubscribe(c, id()) }, 0, 2, 6)
	add("credit", func(c call, _ stream) { r.addCredit(c, id(), pick[uint64](r.random, 0, 1, 100, 50_000)) }, 2, 8)
	add("authenticate", func(c call, _ stream) { r.authenticate(c) }, 0, 0, 2)
	add("publish", func(_ call, s stream) { r.publish(s, pick(r.random, 1, 1, 5)) }, 4, 16)
	add("ephemeral", func(_ call, s stream) { r.publishEphemeral(s) }, 0, 0, 8)
	add("seal", func(call, stream) { r.seal(pressureStreams[2]) }, 0, 1)
	add("load", func(call, stream) { r.allowLoad() }, 4, 16)
	add("flush", func(call, stream) { r.flush() }, 8, 30)
	add("read", func(c call, _ stream) { r.read(c, pick(r.random, 1, 1, 4)) }, 2, 8, 30)
	add("settle", func(call, stream) { r.settle() }, 0, 4)
	add("sleep", func(call, stream) { r.sleep(pick(r.random, time.Second, 16*time.Second, testLifetime/3)) }, 0, 1, 4)
	add("listener", func(call, stream) { r.setListening(r.bus.Current().ID == 0) }, 0, 0, 2)
	add("pause", func(call, stream) { r.setPaused(!r.server.cfg.Revocations.Stale(time.Now())) }, 0, 0, 2)
	add("end", func(c call, _ stream) { r.end(c) }, 0, 0, 1)
	return steps
}

func (r *pressureRun) check(ok bool, format string, args ...any) {
	r.t.Helper()
	if !ok {
		r.t.Fatalf("%s\nafter: %s", fmt.Sprintf(format, args...), strings.Join(r.steps, ", "))
	}
}

func (r *pressureRun) open(isSession bool) {
	synctest.Wait()
	if r.server.isClosing() || int(r.server.usedSlots.Load()) == r.server.cfg.MaxSubscriptions || !r.revokedAt.IsZero() {
		return
	}
	var err error
	r.caller, err = r.server.cfg.Verifier.Verify(r.t.Context(), signToken(r.t, subscribeGrant("alice", "a", "b")))
	require.NoError(r.t, err)
	c, conn := &pressureCall{subs: map[uint32][]*pressureSub{}, issued: r.caller.Issued}, newConn()
	if isSession {
		s := r.startSession(conn)
		c.fakeCall, c.requests = s.fakeCall, s.requests
	} else {
		name := pick(r.random, pressureStreams...)
		c.fakeCall, c.subs[0] = r.fixture.subscribe(name, conn), []*pressureSub{{stream: name}}
	}
	synctest.Wait()
	c.writer = writerOf(conn)
	c.session, _ = c.writer.source.(*session)
	c.writer.source = &spinGuard{messageSource: c.writer.source}
	c.stream.setSendHook(func() { // runs in the middle of a flush
		c.mayHaveFrames = append(c.mayHaveFrames, r.tokenValid(c))
		switch r.random.IntN(8) {
		case 0:
			r.publish(pick(r.random, pressureStreams...), 1)
		case 1:
			r.read(c, grpcsend.MaxInFlight)
		}
	})
	r.calls = append(r.calls, c)
}

// writerOf returns the writer of a connection's only call. The server keeps no list of its calls, so
// this reads private fields of grpcsend, and panics if they are renamed.
func writerOf(conn *grpcsend.Conn) *callWriter {
	stream := reflect.ValueOf(conn).Elem().FieldByName("queue").FieldByName("streams").Index(0)
	return (*callWriter)(stream.Elem().FieldByName("flusher").Elem().UnsafePointer())
}

// spinGuard ends a call that spins with INTERNAL. Virtual time would otherwise never advance.
type spinGuard struct {
	messageSource
	polls int
}

func (g *spinGuard) prepareNextLocked() bool {
	if g.polls++; g.polls > 5000 {
		panic("the writer spins")
	}
	return g.messageSource.prepareNextLocked()
}

func (r *pressureRun) tokenValid(c *pressureCall) bool {
	return r.revokedAt.IsZero() && time.Since(c.issued) < testLifetime+testLeeway
}

func (c *pressureCall) send(request *fanfarev1.SessionRequest) {
	if c.requests != nil {
		c.requests <- request
		synctest.Wait()
	}
}

func (c *pressureCall) latest(id uint32) *pressureSub {
	if subs := c.subs[id]; len(subs) > 0 && c.requests != nil {
		return subs[len(subs)-1]
	}
	return nil
}

func (r *pressureRun) subscribe(c *pressureCall, id uint32, name backlog.StreamName) {
	if old := c.latest(id); c.requests == nil || old != nil && !old.leave {
		return
	}
	sub := &pressureSub{stream: name}
	request := &fanfarev1.SessionSubscribe{SubscriptionId: id, Request: &fanfarev1.SubscribeRequest{Channel: name.Channel, Scope: name.Scope}}
	switch r.random.IntN(3) {
	case 0:
		sub.live, request.Request.Start = true, &fanfarev1.SubscribeRequest_Live{Live: true}
	case 1:
		sub.sequence = 1 + r.random.Uint64N(r.head(name))
		request.Request.Start = &fanfarev1.SubscribeRequest_ResumeToken{ResumeToken: fmt.Sprint(fakeEpoch, "-", sub.sequence)}
	}
	if credit := pick[int64](r.random, -1, 0, 1, 20_000); credit >= 0 {
		sub.credit, request.Credit = &credit, new(uint64(credit))
	}
	c.subs[id] = append(c.subs[id], sub)
	c.send(&fanfarev1.SessionRequest{Request: &fanfarev1.SessionRequest_Subscribe{Subscribe: request}})
}

func (r *pressureRun) unsubscribe(c *pressureCall, id uint32) {
	if sub := c.latest(id); sub != nil {
		sub.leave = true
	}
	c.send(&fanfarev1.SessionRequest{Request: &fanfarev1.SessionRequest_Unsubscribe{Unsubscribe: &fanfarev1.SessionUnsubscribe{SubscriptionId: id}}})
}

func (r *pressureRun) addCredit(c *pressureCall, id uint32, bytes uint64) {
	if sub := c.latest(id); sub != nil && sub.credit != nil && !sub.leave {
		*sub.credit += int64(bytes)
	}
	c.send(&fanfarev1.SessionRequest{Request: &fanfarev1.SessionRequest_Credit{Credit: &fanfarev1.SessionCredit{SubscriptionId: id, Bytes: bytes}}})
}

func (r *pressureRun) authenticate(c *pressureCall) {
	channels := pick(r.random, []string{"a", "b"}, []string{"a"})
	if c.requests != nil && r.revokedAt.IsZero() {
		c.issued, r.causes["PERMISSION_DENIED"] = time.Now().Truncate(time.Second), r.causes["PERMISSION_DENIED"] || len(channels) == 1
	}
	token := signToken(r.t, subscribeGrant("alice", channels...))
	c.send(&fanfarev1.SessionRequest{Request: &fanfarev1.SessionRequest_Authenticate{Authenticate: &fanfarev1.SessionAuthenticate{Token: token}}})
}

func (r *pressureRun) canPublish(name backlog.StreamName) bool {
	return name != r.store.sealed && r.bus.Current().ID != 0 && r.head(name) < 60
}

func (r *pressureRun) publish(name backlog.StreamName, n int) {
	if r.canPublish(name) {
		r.fixture.publish(name, n)
	}
}

func (r *pressureRun) announce(kind backlog.AnnouncementKind, name backlog.StreamName, frame backlog.Frame) {
	frame.Position = backlog.Position{Epoch: fakeEpoch, Sequence: r.head(name)}
	r.hub.Announce([]backlog.Announcement{{Kind: kind, Stream: name, StreamEpoch: fakeEpoch, Frame: frame}})
}

func (r *pressureRun) publishEphemeral(name backlog.StreamName) {
	if r.canPublish(name) {
		r.ephemerals[name]++
		r.causes["SLOW_SUBSCRIBER"] = true
		r.announce(backlog.AnnounceEphemeral, name, backlog.Frame{Ephemeral: true, Created: time.Now(), Payload: fmt.Append(nil, r.ephemerals[name])})
	}
}

func (r *pressureRun) seal(name backlog.StreamName) {
	if r.canPublish(name) {
		r.store.mu.Lock()
		r.store.sealed = name
		r.store.mu.Unlock()
		r.announce(backlog.AnnounceSealed, name, backlog.Frame{})
	}
}

func (r *pressureRun) setListening(up bool) {
	if !up {
		r.causes["NOT_LISTENING"] = true
		r.disconnect()
	} else if r.bus.Current().ID == 0 {
		r.listen(uint64(len(r.steps)) + 2)
	}
}

func (r *pressureRun) setPaused(paused bool) {
	readAt := time.Now().Add(time.Hour)
	if paused {
		r.causes["UNAUTHENTICATED"] = true
		readAt = time.Now().Add(-time.Hour)
	}
	r.server.cfg.Revocations.MarkCurrent(readAt)
}

// sleep lets time pass while the client reads nothing. Timers may be handled late.
func (r *pressureRun) sleep(d time.Duration) {
	for range 4 {
		if time.Sleep(d / 4); r.random.IntN(4) > 0 {
			r.flush()
		}
	}
	r.causes["SLOW_SUBSCRIBER"] = r.causes["SLOW_SUBSCRIBER"] || r.server.cfg.WriteTimeout < time.Hour
}

func (r *pressureRun) end(c *pressureCall) {
	switch n := r.random.IntN(4); {
	case n == 0:
		c.cancel()
	case n == 1 && c.requests != nil:
		close(c.requests)
		c.requests = nil
	case n == 2 && r.revokedAt.IsZero():
		r.revokedAt = time.Now()
		r.server.cfg.Revocations.Add("alice", r.revokedAt.Add(time.Hour), r.revokedAt.Add(time.Hour))
	case n == 3:
		r.causes["DRAINING"] = true
		r.server.closingOnce.Do(func() { close(r.server.closing) })
	}
}

func (r *pressureRun) allowLoad() bool {
	select {
	case r.store.loadGate <- struct{}{}:
		return true
	default:
		return false
	}
}

// flush runs the send pool until it is idle, and reports whether it had work.
func (r *pressureRun) flush() (worked bool) {
	for {
		synctest.Wait()
		r.mu.Lock()
		workers := r.workers
		r.workers = nil
		r.mu.Unlock()
		if len(workers) == 0 {
			break
		}
		for _, worker := range workers {
			worked = true
			worker()
		}
	}
	for _, c := range r.calls {
		r.check(c.writer.ended || r.tokenValid(c), "a call outlives its token")
		r.check(c.writer.ended || c.writer.hasPending != c.writer.blockedAt.IsZero(), "the write timeout must run while a message waits, and only then")
	}
	return worked
}

// settle runs the store, the pool and the clients until nothing is left to do.
func (r *pressureRun) settle() {
	for busy := true; busy; {
		busy = r.flush() || r.allowLoad()
		for _, c := range r.calls {
			busy = busy || c.inFlight() > 0
			r.read(c, grpcsend.MaxInFlight)
		}
	}
}

func (r *pressureRun) read(c *pressureCall, n int) {
	for _, message := range c.stream.write(n) {
		response := &fanfarev1.SessionResponse{} // a superset of SubscribeResponse
		require.NoError(r.t, proto.Unmarshal(message, response))
		r.check(c.mayHaveFrames[0] || len(response.GetFrames()) == 0, "frames were sent after the token ended")
		r.check(!c.reconnected, "a response follows Reconnect")
		c.mayHaveFrames, c.reconnected = c.mayHaveFrames[1:], response.GetReconnect() != nil
		ids := response.GetSubscriptionIds()
		if c.session == nil && len(c.subs[0]) > 0 {
			ids = []uint32{0}
		}
		for _, id := range ids {
			r.check(len(c.subs[id]) > 0, "%s: no such subscription", summarize(response))
			if ended := r.apply(c.subs[id][0], response); ended {
				c.subs[id] = c.subs[id][1:]
			}
		}
		for _, subs := range c.subs {
			if status := response.GetStatus(); status != nil && len(ids) == 0 && len(subs) > 0 && subs[0].subscribed {
				subs[0].down = !status.GetListening()
			}
		}
	}
}

// apply checks one response of a subscription, and reports whether it was the last.
func (r *pressureRun) apply(sub *pressureSub, response *fanfarev1.SessionResponse) (ended bool) {
	switch notice := response.GetNotice().(type) {
	case *fanfarev1.SessionResponse_Unsubscribed:
		r.check(sub.leave, "Unsubscribed without a request")
		return true
	case *fanfarev1.SessionResponse_Ended:
		e := notice.Ended.GetError()
		r.check(r.causes[ReasonName(e.GetReason())] || e.GetReason() == fanfarev1.ErrorReason_ERROR_REASON_TOKEN_EXPIRED, "Ended without a cause: %v", e)
		r.check(e.GetPosition() == nil || e.GetPosition().GetSequence() == sub.sequence, "Ended at %v after frame %d", e.GetPosition(), sub.sequence)
		return true
	case *fanfarev1.SessionResponse_Subscribed:
		r.check(!sub.subscribed, "Subscribed twice")
		if sub.subscribed, sub.owedAfter = true, r.ephemerals[sub.stream]; sub.live {
			sub.sequence = notice.Subscribed.GetResumeAfter().GetSequence()
		}
	case *fanfarev1.SessionResponse_CaughtUp:
		sub.caughtUp = true
	case *fanfarev1.SessionResponse_Status:
		sub.down = !notice.Status.GetListening()
	case *fanfarev1.SessionResponse_Gap:
		r.check(notice.Gap.GetReason() == fanfarev1.GapReason_GAP_REASON_EPHEMERAL_MAYBE_MISSED, "unexpected %v", notice.Gap)
		sub.ephemeral, sub.owedAfter = 0, r.ephemerals[sub.stream]
	case *fanfarev1.SessionResponse_Closed:
		r.check(sub.stream == r.store.sealed && sub.sequence == r.head(sub.stream), "Closed after frame %d", sub.sequence)
		ended = true
	}
	r.check(sub.subscribed, "%s precedes Subscribed", summarize(response))
	if size := proto.Size(&fanfarev1.SessionResponse{Frames: response.GetFrames()}); sub.credit != nil && size > 0 {
		r.check(*sub.credit > 0 && response.GetCreditUsed() == uint64(size), "%d bytes cost %d of %d credit", size, response.GetCreditUsed(), *sub.credit)
		*sub.credit -= int64(size)
	}
	for _, f := range response.GetFrames() {
		if n, _ := strconv.Atoi(string(f.GetPayload())); f.GetEphemeral() {
			r.check(n == sub.ephemeral+1 || sub.ephemeral == 0 && n <= sub.owedAfter+1, "ephemeral frame %d follows %d", n, sub.ephemeral)
			sub.ephemeral = n
			continue
		}
		sub.sequence++
		r.check(f.GetPosition().GetSequence() == sub.sequence && slices.Equal(f.GetPayload(), r.store.payload(sub.sequence)), "got %v, want frame %d", f.GetPosition(), sub.sequence)
	}
	token, err := backlog.ParsePosition(response.GetResumeToken())
	r.check(err == nil && token.Sequence == sub.sequence, "resume token %q after frame %d", response.GetResumeToken(), sub.sequence)
	return ended
}

// checkState recomputes the counts, and checks the status of each call that has ended.
func (r *pressureRun) checkState() {
	synctest.Wait()
	slots, subscribers := 0, 0
	for _, c := range r.calls {
		if len(c.ended) > 0 {
			c.done = true
			switch err := <-c.ended; {
			case err == nil:
				r.check(c.requests == nil, "a session ended by itself")
			case toRPCError(err).reason != 0:
				reason := reasonOf(err)
				r.check(r.causes[reason] || reason == "TOKEN_EXPIRED" && !r.tokenValid(c), "the call ended without a cause: %v", err)
			}
		}
		r.check(c.done == c.writer.ended, "the handler must return when the writer ends")
		if c.done {
			continue
		}
		slots++
		s := c.session
		if s == nil {
			subscribers++
			continue
		}
		slots, subscribers = slots+len(s.members.entries), subscribers+len(s.members.entries)
		weight := 0
		for _, response := range s.control {
			weight += responseWeight(response)
		}
		r.check(weight == s.controlQueueSize, "the control queue weighs %d, not %d", weight, s.controlQueueSize)
		r.check(s.current.member == nil || s.current.broadcast || !s.current.member.removed, "a delivery of an ended member waits")
		r.check(s.ready.members.Len() <= len(s.members.entries), "%d of %d members are queued", s.ready.members.Len(), len(s.members.entries))
	}
	unread := len(slices.DeleteFunc(slices.Clone(r.calls), func(c *pressureCall) bool { return !c.done || c.inFlight() == 0 }))
	used := int(r.server.usedSlots.Load())
	r.check(slots <= used && used <= slots+unread, "%d slots are used, want %d and up to %d for unread calls", used, slots, unread)
	r.check(r.hub.Stats().Subscribers == subscribers, "the hub has %d subscribers, want %d", r.hub.Stats().Subscribers, subscribers)
}

// finish ends all faults. Every subscription with credit must then be up to date, even while others
// have none, and nothing may be left once the calls have ended.
func (r *pressureRun) finish() {
	r.steps = append(r.steps, "finish")
	r.setListening(true)
	r.setPaused(false)
	for range 2 {
		r.settle()
		r.checkState()
		for _, c := range r.calls {
			for id, subs := range c.subs {
				if c.done || len(subs) == 0 {
					continue
				}
				sub := subs[0]
				r.check(sub.subscribed && !sub.leave && !sub.down, "subscription %d is stuck: %+v", id, sub)
				if s := c.session; sub.credit != nil {
					r.check(s.members.entries[id].credit == *sub.credit, "the server counts %d credit, the client %d", s.members.entries[id].credit, *sub.credit)
				}
				if sub.credit == nil || *sub.credit > 0 {
					r.check(sub.caughtUp && sub.sequence == r.head(sub.stream) && sub.stream != r.store.sealed &&
						max(sub.ephemeral, sub.owedAfter) == r.ephemerals[sub.stream], "subscription %d is behind: %+v", id, sub)
				}
			}
		}
		for _, c := range r.calls {
			for id := range uint32(4) {
				r.addCredit(c, id+1, 1<<40)
			}
		}
	}
	for _, c := range r.calls {
		c.cancel()
	}
	r.settle()
	r.checkState()
	for range r.quota {
		_, err := r.server.cfg.Quotas.Acquire(r.caller.QuotaOwner(), limits.QuotaSubscriptions)
		r.check(err == nil, "the quota was not released")
	}
	_, err := r.server.cfg.Quotas.Acquire(r.caller.QuotaOwner(), limits.QuotaSubscriptions)
	r.check(err != nil, "the quota was released twice")
}
