package sse_test

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/clientlib"
	"github.com/fanfare-io/fanfare/clientlib/sse"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// modelBrowser simulates a browser. It reads one stream across reconnects and validates
// every event.
type modelBrowser struct {
	t        *testing.T
	name     string
	fixture  *fixture
	upstream *upstream
	query    string

	mu sync.Mutex // guards the fields below
	// position is derived from the events, and must agree with lastEventID.
	position    clientlib.Position
	lastEventID string
	eventLog    []string
	// lastEphemeral is the number of the last ephemeral frame. The next ephemeral frame
	// must have the number lastEphemeral+1 unless sawGap is true.
	lastEphemeral int
	sawGap        bool
	disconnect    context.CancelFunc
}

func (b *modelBrowser) run(ctx context.Context) {
	for ctx.Err() == nil {
		b.connect(ctx)
	}
}

func (b *modelBrowser) logf(format string, args ...any) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.eventLog = append(b.eventLog, fmt.Sprintf(format, args...))
}

func (b *modelBrowser) errorf(format string, args ...any) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.t.Errorf("%s: %s; recent events: %q", b.name, fmt.Sprintf(format, args...), b.eventLog[max(0, len(b.eventLog)-15):])
}

func (b *modelBrowser) connect(ctx context.Context) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	b.mu.Lock()
	b.disconnect = cancel
	id := b.lastEventID
	b.mu.Unlock()
	ephemeralCount := b.upstream.numEphemeralFrames()
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+b.fixture.addr+streamPath+b.query, nil)
	if err != nil {
		b.t.Error(err)
		return
	}
	if id != "" {
		request.Header.Set("Last-Event-ID", id)
	}
	response, err := b.fixture.http.Do(request)
	if err != nil {
		return
	}
	defer response.Body.Close()
	b.logf("%s for Last-Event-ID %q after %d ephemeral frames", response.Status, id, ephemeralCount)
	switch response.StatusCode {
	case http.StatusOK:
	case http.StatusNoContent: // keep polling, because the stream may reopen
		time.Sleep(5 * time.Millisecond)
		return
	default:
		b.errorf("unexpected status %s", response.Status)
		return
	}
	b.read(newParser(response.Body), id)
}

func (b *modelBrowser) read(p *parser, id string) {
	e, err := p.next()
	switch {
	case err != nil:
		return
	case e.kind != "fanfare.subscribed":
		if e.kind != "fanfare.reconnect" {
			b.errorf("response started with event %s", e)
		}
		if e.id != id {
			b.errorf("reconnect event has id %q, want %q", e.id, id)
		}
		return
	case strings.HasSuffix(id, "-0") && strings.HasSuffix(p.lastEventID, "-0"): // the stream may have opened
	case id != "" && p.lastEventID != id:
		b.errorf("initial id is %q, want %q", p.lastEventID, id)
	}
	start, err := clientlib.ParsePosition(p.lastEventID)
	if err != nil {
		b.errorf("%v", err)
	}
	b.mu.Lock()
	b.position, b.lastEventID = start, p.lastEventID
	// Ephemeral frames published from now on must arrive. Earlier ones are optional.
	b.lastEphemeral, b.sawGap = b.upstream.numEphemeralFrames(), false
	b.mu.Unlock()
	ephemeralsBeforeConnect, awaitingFirstEphemeral := b.lastEphemeral, true
	for {
		e, err := p.next()
		if err != nil {
			if errors.Is(err, errMalformed) {
				b.errorf("%v", err)
			}
			return
		}
		b.logf("%s", e)
		b.check(e, ephemeralsBeforeConnect, &awaitingFirstEphemeral)
		b.mu.Lock()
		b.lastEventID = p.lastEventID
		b.mu.Unlock()
		if got := p.lastEventID; got != b.position.String() {
			b.errorf("id is %s, want %s", got, b.position)
		}
	}
}

// check validates an event. ephemeralsBeforeConnect is the number of ephemeral frames
// published before the response started. *awaitingFirstEphemeral is true until the
// connection's first ephemeral frame arrives.
func (b *modelBrowser) check(e event, ephemeralsBeforeConnect int, awaitingFirstEphemeral *bool) {
	switch {
	case e.kind == "fanfare.gap":
		_, text, _ := strings.Cut(e.data, `"resume_after":"`)
		text, _, _ = strings.Cut(text, `"`)
		p, err := clientlib.ParsePosition(text)
		if err != nil {
			b.errorf("%v", err)
		}
		if strings.Contains(e.data, "EPHEMERAL") && p != b.position {
			b.errorf("ephemeral gap moved the position from %s to %s", b.position, p)
		}
		b.position, b.sawGap = p, true
	case e.kind == "fanfare.closed" && b.position.Sequence == 0 && strings.HasSuffix(e.id, "-0"):
		b.position, _ = clientlib.ParsePosition(e.id) // the closed epoch has no durable frames
	case e.kind == "fanfare.closed", e.kind == "fanfare.caught_up", e.kind == "fanfare.status", e.kind == "fanfare.reconnect":
	case strings.Contains(e.data, " after "): // an ephemeral payload is "NUMBER after POSITION"
		b.checkEphemeral(e, ephemeralsBeforeConnect, awaitingFirstEphemeral)
	default:
		p, err := clientlib.ParsePosition(e.data)
		if err != nil || e.id != e.data {
			b.errorf("frame %q has the id %q: %v", e.data, e.id, err)
		}
		if p.Sequence != b.position.Sequence+1 {
			b.errorf("frame %s came after %s", p, b.position)
		}
		b.position = p
	}
}

func (b *modelBrowser) checkEphemeral(e event, ephemeralsBeforeConnect int, awaitingFirstEphemeral *bool) {
	var number int
	var after string
	if _, err := fmt.Sscanf(e.data, "%d after %s", &number, &after); err != nil {
		b.errorf("%q: %v", e.data, err)
		return
	}
	headAtPublish, err := clientlib.ParsePosition(after)
	if err != nil {
		b.errorf("%v", err)
	}
	switch {
	case headAtPublish.Epoch == b.position.Epoch && b.position.Sequence < headAtPublish.Sequence:
		b.errorf("ephemeral frame %q arrived too early, at %s", e.data, b.position)
	case *awaitingFirstEphemeral && number > ephemeralsBeforeConnect+1 && !b.sawGap:
		b.errorf("first ephemeral frame is %d, but only %d were published before connecting", number, ephemeralsBeforeConnect)
	case !*awaitingFirstEphemeral && number <= b.lastEphemeral:
		b.errorf("ephemeral frame %d came after %d", number, b.lastEphemeral)
	case !*awaitingFirstEphemeral && number > b.lastEphemeral+1 && !b.sawGap:
		b.errorf("ephemeral frame %d came after %d without a gap notice", number, b.lastEphemeral)
	}
	b.lastEphemeral, b.sawGap, *awaitingFirstEphemeral = number, false, false
}

func (b *modelBrowser) resumePosition() clientlib.Position {
	b.mu.Lock()
	defer b.mu.Unlock()
	p, _ := clientlib.ParsePosition(b.lastEventID)
	return p
}

func (b *modelBrowser) forceReconnect() {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.disconnect != nil {
		b.disconnect()
	}
}

// Under random operations, each browser must get every frame once and in order unless a
// gap reports the loss, and must finally reach the head. An ephemeral frame must not
// overtake a durable one. The handler's event cache is tiny, so connections often switch
// between the cache and replay from the server.
func TestHandler_Model(t *testing.T) {
	t.Parallel()
	rounds, operations := testenv.Scale(6, 200), testenv.Scale(150, 400)
	var total sse.Stats
	// The test needs a connection to lag so far that its next event has left the cache.
	// That depends on scheduling, so run extra rounds until it has happened.
	for i := 0; i < rounds || total.FellBehind == 0 && i < 20*rounds; i++ {
		seed := testenv.Scale(uint64(i), rand.Uint64())
		if !t.Run(fmt.Sprint(seed), func(t *testing.T) {
			s := runModel(t, rand.New(rand.NewPCG(seed, 0)), operations)
			total.FellBehind += s.FellBehind
			total.Pages += s.Pages
			total.Gaps += s.Gaps
		}) {
			return
		}
	}
	// Check that the random operations actually caused cache misses, replays and gaps.
	require.Positive(t, total.FellBehind)
	require.Positive(t, total.Pages)
	require.Positive(t, total.Gaps)
}

func runModel(t *testing.T, random *rand.Rand, operations int) sse.Stats {
	f, u := newFakeFixture(t, sse.Config{
		RelayBytes: 256 * (2 + random.IntN(20)),
		Retry:      time.Millisecond,
		MaxReplays: 2,
	})
	ctx, cancel := context.WithCancel(context.Background())
	var wg sync.WaitGroup
	defer wg.Wait()
	defer cancel()
	var browsers []*modelBrowser
	addBrowser := func() {
		b := &modelBrowser{t: t, name: fmt.Sprint("browser ", len(browsers)), fixture: f, upstream: u, query: []string{"", "?from=live", "?last=3"}[random.IntN(3)]}
		browsers = append(browsers, b)
		wg.Go(func() { b.run(ctx) })
	}
	addBrowser()
	for range operations {
		switch n := random.IntN(100); {
		case n < 30:
			u.publish(1)
		case n < 40:
			u.publish(1 + random.IntN(30))
		case n < 60:
			u.publishEphemeral()
		case n < 80:
			browsers[random.IntN(len(browsers))].forceReconnect()
		case n < 84 && len(browsers) < 8:
			addBrowser()
		case n < 87:
			u.simulateDatabaseRestart()
		case n < 90:
			u.trim(uint64(random.IntN(40)))
		case n < 92:
			u.interrupt()
		case n < 94:
			u.closeStream()
		case n < 96:
			u.loseCommits(1 + random.IntN(3))
		case n < 98:
			u.setListening(false)
			u.setListening(true)
		default:
			previous := browsers[random.IntN(len(browsers))].resumePosition()
			testenv.Eventually(t, "a browser to advance", func() bool { // gives the browsers time to catch up
				u.publish(1)
				return browsers[0].resumePosition() != previous || t.Failed()
			})
		}
	}
	u.publish(1)
	u.mu.Lock()
	head := u.frames[len(u.frames)-1].GetPosition()
	u.mu.Unlock()
	last := clientlib.Position{Epoch: head.GetEpoch(), Sequence: head.GetSequence()}
	testenv.Eventually(t, "all browsers to reach the head", func() bool {
		return t.Failed() || !slices.ContainsFunc(browsers, func(b *modelBrowser) bool { return b.resumePosition() != last })
	})
	return f.Stats()
}
