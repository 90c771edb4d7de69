//go:build !race

package sse_test

import (
	"bufio"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/fanfare-io/fanfare/backlog/wait"
	"github.com/fanfare-io/fanfare/clientlib"
	"github.com/fanfare-io/fanfare/clientlib/sse"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/servicetest/clienttest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// TestPressure uses the fake server and the oracle of TestHandler_Model, but interleaves single steps
// under tiny limits: one publish, one upstream response or one read by a browser. It checks the
// handler's own structures after every step, without locks, so it cannot run under the race detector.
func TestPressure(t *testing.T) {
	t.Parallel()
	testenv.RunSeeds(t, 1500, 50_000, func(t *testing.T, random *rand.Rand) {
		synctest.Test(t, func(t *testing.T) { (&pressureRun{t: t, random: random}).run() })
	})
}

// pick returns one of the values. Repeat a value to make it more likely.
func pick[T any](random *rand.Rand, values ...T) T { return values[random.IntN(len(values))] }

// plenty is a limit or a credit that no run uses up.
const plenty = 1 << 30

type pressureRun struct {
	grpc.ClientConnInterface
	t        *testing.T
	random   *rand.Rand
	config   sse.Config
	handler  *sse.Handler
	streams  []*upstream
	browsers []*pressureBrowser
	steps    []string
	paused   atomic.Bool

	mu    sync.Mutex // guards the fields below, and the credit of gates
	calls []*gatedCall
	// callCredit is the credit of a new call.
	callCredit int
}

// gate lets a goroutine take as many steps as it has credit.
type gate struct {
	mu      *sync.Mutex
	credit  int
	waiting bool
	wakeup  chan struct{}
}

func (g *gate) pass(ctx context.Context) error {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.waiting = true
	for g.credit == 0 && ctx.Err() == nil {
		g.mu.Unlock()
		select {
		case <-g.wakeup:
		case <-ctx.Done():
		}
		g.mu.Lock()
	}
	g.credit, g.waiting = max(0, g.credit-1), false
	return ctx.Err()
}

func (g *gate) allow(credit int) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.credit = credit
	wait.Signal(g.wakeup)
}

// gatedCall is a Subscribe RPC. Reaching the server takes one step, and so does each response.
type gatedCall struct {
	grpc.ClientStream
	gate
	run     *pressureRun
	ctx     context.Context
	request *fanfarev1.SubscribeRequest
	call    *upstreamCall
}

func (r *pressureRun) NewStream(ctx context.Context, _ *grpc.StreamDesc, _ string, _ ...grpc.CallOption) (grpc.ClientStream, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	c := &gatedCall{run: r, ctx: ctx, gate: gate{mu: &r.mu, credit: r.callCredit, wakeup: make(chan struct{}, 1)}}
	r.calls = append(slices.DeleteFunc(r.calls, func(c *gatedCall) bool { return c.ctx.Err() != nil }), c)
	return c, nil
}

func (c *gatedCall) SendMsg(m any) error { c.request = m.(*fanfarev1.SubscribeRequest); return nil }
func (c *gatedCall) CloseSend() error    { return nil }

func (c *gatedCall) RecvMsg(m any) (err error) {
	u := c.run.streams[c.request.GetScope()[0]-'0']
	if c.call == nil && c.pass(c.ctx) == nil {
		c.call = &upstreamCall{wakeup: make(chan struct{}, 1)}
		u.locked(func() {
			if u.calls[c.call] = true; u.listenerDown {
				c.call.finish(status.Error(codes.Unavailable, "not listening"))
				return
			}
			u.startCallLocked(c.call, c.request)
			u.applyReplayFaultLocked(c.call)
		})
		context.AfterFunc(c.ctx, func() { u.locked(func() { delete(u.calls, c.call) }) })
	}
	for c.ctx.Err() == nil {
		var response *fanfarev1.SubscribeResponse
		u.locked(func() {
			if len(c.call.pending) > 0 {
				response, c.call.pending = c.call.pending[0], c.call.pending[1:]
			} else if c.call.done {
				err = cmp.Or(c.call.err, io.EOF)
			}
		})
		if response != nil || err != nil {
			proto.Merge(m.(proto.Message), response)
			return cmp.Or(c.pass(c.ctx), err)
		}
		select {
		case <-c.call.wakeup:
		case <-c.ctx.Done():
		}
	}
	return c.ctx.Err()
}

func (r *pressureRun) run() {
	random := r.random
	r.config = sse.Config{
		RelayBytes: pick(random, 1, 1000, 3000, 60_000), MaxRelayBytes: pick(random, 1, 4000, plenty, plenty),
		MaxReplays: pick(random, 1, 2, 32), MaxReplayBytes: pick(random, 1, 3000, plenty, plenty), Heartbeat: time.Hour,
		Authorize: func(request *http.Request, _ []clientlib.Stream) (sse.Grant, error) {
			return sse.Grant{Identity: request.Host, Paused: r.paused.Load}, nil
		},
		OnHijackedClose: pick(random, nil, func(net.Conn) {}),
	}
	r.handler = sse.New(clienttest.FromConn(r.t, r, clientlib.WithBackoff(50*time.Millisecond, 50*time.Millisecond), clientlib.WithIdleTimeout(time.Hour)), r.config)
	defer r.handler.Close()
	if pick(random, false, true) {
		r.handler.WakeInTurns()
	}
	for range pick(random, 1, 1, 2, 3) {
		u := &upstream{calls: map[*upstreamCall]bool{}, history: map[string]upstreamEvent{}}
		u.publish(pick(random, 0, 3, 10))
		r.streams = append(r.streams, u)
	}
	steps := r.chooseSteps()
	r.addBrowser()
	for range pick(random, 30, 80, 200) {
		r.settle()
		pick(random, steps...)()
	}
	if r.settle(); random.IntN(8) == 0 {
		r.handler.Close()
	} else {
		r.finish()
	}
	r.settle()
	if s := r.handler.Stats(); s.Connections+s.ReplaysWaiting > 0 || slices.ContainsFunc(r.calls, func(c *gatedCall) bool { return c.ctx.Err() == nil }) {
		r.check(fmt.Errorf("a connection or call remains: %+v", s))
	}
}

// chooseSteps returns the steps of this run. Each occurs as often as its weight.
func (r *pressureRun) chooseSteps() (steps []func()) {
	random := r.random
	// add gives a step one of the weights, so each run has its own mix of steps, and lacks some of them.
	add := func(name string, step func(u *upstream), weights ...int) {
		for range pick(random, weights...) {
			steps = append(steps, func() {
				i := random.IntN(len(r.streams))
				r.steps = append(r.steps, fmt.Sprint(name, " ", i))
				if u := r.streams[i]; !u.sealed || !strings.HasPrefix(name, "publish") {
					step(u)
				}
			})
		}
	}
	withBrowser := func(step func(*pressureBrowser)) func(*upstream) {
		return func(*upstream) { step(pick(random, r.browsers...)) }
	}
	add("publish", func(u *upstream) { u.publish(1) }, 2, 8)
	add("publish burst", func(u *upstream) { u.publish(2 + random.IntN(8)) }, 0, 3)
	add("publish large", func(u *upstream) { u.publishPadded(1, 17_000) }, 0, 0, 0, 1)
	add("publish ephemeral", (*upstream).publishEphemeral, 0, 2, 8)
	add("close", (*upstream).closeStream, 0, 1, 3)
	add("seal", func(u *upstream) { u.endStream(true) }, 0, 0, 1)
	add("expire", func(u *upstream) { // a removal would hide that ephemeral frames were missed
		if !u.hasEphemeral {
			u.expire()
		}
	}, 0, 0, 2)
	add("restart", (*upstream).simulateDatabaseRestart, 0, 0, 1)
	add("failover", func(u *upstream) { // the oracle rejects a needless gap between two positions with sequence 0
		if n := 1 + random.IntN(3); n < len(u.frames) {
			u.loseCommits(n)
		}
	}, 0, 0, 2)
	add("trim", func(u *upstream) { u.trim(random.Uint64N(8)) }, 0, 0, 1)
	add("trim replay", (*upstream).trimNextReplay, 0, 0, 1)
	add("interrupt", (*upstream).interrupt, 0, 0, 1)
	add("refuse", (*upstream).refuse, 0, 0, 0, 1)
	add("listener", func(u *upstream) { u.setListening(u.listenerDown || random.IntN(3) == 0) }, 0, 0, 3)
	add("pause", func(*upstream) { r.paused.Store(random.IntN(3) == 0); time.Sleep(time.Second) }, 0, 0, 0, 1)
	add("respond", func(*upstream) { r.respond() }, 10, 40)
	add("respond all", func(*upstream) { r.allowCalls(plenty) }, 1, 4)
	add("hold all", func(*upstream) { r.allowCalls(0) }, 2, 6)
	add("sleep", func(*upstream) {
		time.Sleep(pick[time.Duration](random, 110, 110, 110, 1100, 11_000) * time.Millisecond)
	}, 1, 4)
	add("sweep", func(*upstream) { r.check(r.handler.CheckSweep()) }, 0, 2, 12)
	add("new browser", func(*upstream) { r.addBrowser() }, 1, 3)
	add("reconnect", withBrowser((*pressureBrowser).connect), 0, 1, 3)
	add("reconnect ended", func(*upstream) { r.reconnectEnded(false) }, 3)
	add("read", withBrowser(func(b *pressureBrowser) { b.allow(pick(random, 0, 0, 1, 1, 2, plenty)) }), 0, 6, 16)
	return steps
}

// respond lets one waiting call proceed.
func (r *pressureRun) respond() {
	waiting := slices.DeleteFunc(slices.Clone(r.calls), func(c *gatedCall) bool { return !c.waiting })
	slices.SortStableFunc(waiting, func(a, b *gatedCall) int { // calls that began in one step have no order
		return cmp.Or(cmp.Compare(a.request.GetScope(), b.request.GetScope()), cmp.Compare(a.request.GetLast(), b.request.GetLast()),
			cmp.Compare(positionText(a.request.GetAfter()), positionText(b.request.GetAfter())))
	})
	if n, credit := r.random.IntN(720), pick(r.random, 1, 1, 2, 4, 20); len(waiting) > 0 {
		waiting[n%len(waiting)].allow(credit)
	}
}

func (r *pressureRun) allowCalls(credit int) {
	r.callCredit = credit
	for _, c := range slices.Clone(r.calls) {
		c.allow(credit)
	}
}

func (r *pressureRun) reconnectEnded(evenOneStream bool) {
	for _, b := range r.browsers {
		if b.ended || evenOneStream && slices.ContainsFunc(b.views, func(v *view) bool { return !v.active }) {
			b.connect()
			r.settle()
		}
	}
}

// finish requires every browser to catch up without another publish, and then disconnects them.
func (r *pressureRun) finish() {
	r.steps = append(r.steps, "finish")
	r.paused.Store(false)
	for _, u := range r.streams {
		u.replayFault = nil
		u.setListening(true)
	}
	for _, b := range r.browsers {
		b.allow(plenty)
	}
	r.settleAfter(time.Second, func() { r.allowCalls(plenty) })
	for round := range 3 {
		r.settleAfter(45*time.Second, func() { r.reconnectEnded(round > 0) })
		for _, b := range r.browsers {
			r.check(b.checkCaughtUp(round == 2))
		}
	}
	for _, b := range r.browsers {
		r.settleAfter(0, b.disconnect)
	}
}

func (r *pressureRun) settleAfter(d time.Duration, step func()) {
	synctest.Wait()
	step()
	time.Sleep(d)
	r.settle()
}

func (r *pressureRun) settle() {
	synctest.Wait()
	r.check(r.handler.CheckInvariants(!r.paused.Load() && !slices.ContainsFunc(r.browsers, func(b *pressureBrowser) bool { return b.waiting })))
	for _, b := range r.browsers {
		r.check(b.describe(b.err))
	}
}

func (r *pressureRun) check(err error) {
	if err != nil {
		r.t.Fatalf("%v\nafter %d steps, ending with %s", err, len(r.steps), strings.Join(r.steps[max(0, len(r.steps)-40):], ", "))
	}
}

type pressureBrowser struct {
	gate
	run              *pressureRun
	url, id          string
	views            []*view
	log              []string
	disconnect       func()
	perStream, ended bool
	err              error
}

// view is a browser's state for one of its streams. The flags describe the current response.
type view struct {
	modelOracle
	scope                                  string
	active, caughtUp, notListening, sealed bool
}

func (r *pressureRun) addBrowser() {
	b := &pressureBrowser{run: r, gate: gate{mu: &r.mu, credit: plenty, wakeup: make(chan struct{}, 1)}, disconnect: func() {}, perStream: r.random.IntN(3) == 0}
	b.url = fmt.Sprint("http://", pick(r.random, "", "alice", "bob"), "/v1/events?per_stream=", b.perStream, pick(r.random, "", "&from=live", "&last=3"))
	for _, i := range r.random.Perm(len(r.streams))[:1+r.random.IntN(len(r.streams))] {
		b.url += fmt.Sprint("&stream=orders/", i)
		b.views = append(b.views, &view{scope: fmt.Sprint(i), modelOracle: modelOracle{upstream: r.streams[i]}})
	}
	if len(r.browsers) == 5 {
		r.settleAfter(0, r.browsers[0].disconnect)
		r.browsers = r.browsers[1:]
	}
	r.browsers = append(r.browsers, b)
	b.connect()
}

// pipeResponse is an unbuffered HTTP/1.0 response.
type pipeResponse struct{ net.Conn }

func (pipeResponse) Header() http.Header { return http.Header{} }
func (pipeResponse) WriteHeader(int)     {}
func (pipeResponse) Flush()              {}
func (w *pipeResponse) Hijack() (conn net.Conn, _ *bufio.ReadWriter, _ error) {
	conn, w.Conn = w.Conn, nil
	return conn, nil, nil
}

type readerFunc func([]byte) (int, error)

func (f readerFunc) Read(p []byte) (int, error) { return f(p) }

func (b *pressureBrowser) connect() {
	b.disconnect()
	synctest.Wait()
	ctx, cancel := context.WithCancel(b.run.t.Context())
	client, server := net.Pipe()
	context.AfterFunc(ctx, func() { _ = client.Close() })
	request, _ := http.NewRequestWithContext(ctx, http.MethodGet, b.url, nil)
	request.Header.Set("Last-Event-ID", b.id)
	request.ProtoMinor, b.disconnect, b.ended, b.log = 0, cancel, false, append(b.log, "connect")
	go func() {
		w := &pipeResponse{server}
		if b.run.handler.ServeHTTP(w, request); w.Conn != nil {
			_ = server.Close()
		}
	}()
	go func() {
		p := newParser(readerFunc(func(p []byte) (int, error) {
			if err := b.pass(ctx); err != nil {
				return 0, err
			}
			return client.Read(p)
		}))
		e, err := p.next()
		for first := true; err == nil && b.err == nil; e, err = p.next() {
			b.log = append(b.log, fmt.Sprintf("%.260s (id %s)", e, e.id))
			b.err, first = b.accept(e, first), false
		}
		if b.ended = true; errors.Is(err, errMalformed) {
			b.err = err
		}
		for _, v := range b.views {
			v.active = false
		}
	}()
}

// accept gives each stream's oracle its part of an event. For the other streams, the ID must not change.
func (b *pressureBrowser) accept(e event, first bool) error {
	var data struct {
		Stream    struct{ Scope string }
		Payload   string
		Listening bool
	}
	if json.Unmarshal([]byte(e.data), &data) != nil { // the plain format
		data.Stream.Scope, data.Payload = b.views[0].scope, e.data
	}
	if e.id == "" { // no stream has started
		return nil
	}
	b.id = e.id
	for i, part := range strings.Split(e.id, ",") {
		v, own := b.views[i], event{kind: "other"}
		switch {
		case first && e.kind == "fanfare.subscribed": // it has the ID for all streams
			own.kind = e.kind
		case v.scope == data.Stream.Scope && e.kind != "fanfare.subscribed":
			own = event{kind: e.kind, data: cmp.Or(data.Payload, e.data)}
		}
		own.id, v.sealed = strings.CutSuffix(part, ".sealed")
		if err := v.accept(own); err != nil {
			return fmt.Errorf("stream %s: %w", v.scope, err)
		}
		if v.scope != data.Stream.Scope {
			continue
		}
		if !v.active && e.kind != "fanfare.subscribed" && e.kind != "fanfare.error" {
			return errors.New("an event follows the end of its stream")
		}
		switch e.kind {
		case "fanfare.subscribed":
			v.active, v.caughtUp, v.notListening = true, false, false
		case "fanfare.closed", "fanfare.error":
			v.active = false
		case "fanfare.caught_up":
			v.caughtUp = true
		case "fanfare.status":
			v.notListening = !data.Listening
		}
	}
	return nil
}

// checkCaughtUp checks the streams that are being delivered or, in the last round, all streams.
func (b *pressureBrowser) checkCaughtUp(last bool) error {
	// A request keeps its first pages until all its streams have one, so they must fit together.
	last = last && (len(b.run.streams) == 1 || b.run.config.MaxReplayBytes == plenty)
	for _, v := range b.views {
		u, err := v.upstream, error(nil)
		atHead := v.id == positionText(u.positionAt(u.head())) || strings.HasSuffix(v.id, "-0") && (u.closed || u.head() == 0)
		switch {
		case !v.active && (!last || v.sealed):
		case !atHead || !v.active && !u.closed:
			err = fmt.Errorf("delivery stopped at %s", v.id)
		case v.active && (v.notListening || !v.caughtUp):
			err = fmt.Errorf("the stream is live, but the browser has caught_up=%t and listening=%t", v.caughtUp, !v.notListening)
		case v.active && !u.closed:
			err = v.checkKept(u.ephemeralCount)
		}
		if err != nil {
			return b.describe(fmt.Errorf("stream %s: %w", v.scope, err))
		}
	}
	return nil
}

func (b *pressureBrowser) describe(err error) error {
	if err == nil {
		return nil
	}
	return fmt.Errorf("%w\n%s received:\n%s", err, b.url, strings.Join(b.log[max(0, len(b.log)-14):], "\n"))
}
