package sse_test

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/clientlib"
	"github.com/fanfare-io/fanfare/clientlib/sse"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// modelOracle checks one browser's events, across reconnects, against the upstream's history.
type modelOracle struct {
	upstream *upstream
	// id is the last event ID.
	id string
	// position is like id, but ignores the changes that need no event, such as from 0-0 to EPOCH-0.
	position string
	// accountedFor is the number of the newest ephemeral frame that the browser received, that
	// precedes its first connection, or that precedes an EPHEMERAL_MAYBE_MISSED gap. No other gap
	// excuses the loss of an ephemeral frame.
	accountedFor int
	// lastEphemeral is the newest ephemeral frame of the current response.
	lastEphemeral int
}

// accept returns an error if e breaks a guarantee.
func (o *modelOracle) accept(e event) error {
	previousID := o.id
	o.id = e.id
	switch {
	case e.kind == "fanfare.subscribed":
		return o.acceptSubscribed(previousID)
	case e.kind == "fanfare.gap":
		return o.acceptGap(e, previousID)
	case e.kind == "fanfare.closed":
		return o.acceptNext("closed " + e.id)
	case e.kind == "message" && !strings.Contains(e.data, " after "):
		if e.id != strings.TrimRight(e.data, "x") {
			return errors.New("the id is not the frame's position")
		}
		return o.acceptNext(e.id)
	case e.id != previousID:
		return fmt.Errorf("the id changed to %q", e.id)
	case e.kind == "message":
		return o.acceptEphemeral(e.data)
	default:
		return nil
	}
}

func (o *modelOracle) acceptSubscribed(previousID string) error {
	o.lastEphemeral = 0
	switch {
	case previousID == "":
		o.position, o.accountedFor = o.id, o.upstream.numEphemeralFrames()
	case o.id != previousID && (!strings.HasSuffix(o.id, "-0") || !strings.HasSuffix(previousID, "-0")):
		return fmt.Errorf("the response starts at %q", o.id)
	}
	return nil
}

func (o *modelOracle) acceptGap(e event, previousID string) error {
	var gap eventData
	if err := json.Unmarshal([]byte(e.data), &gap); err != nil {
		return err
	}
	if gap.Reason == "EPHEMERAL_MAYBE_MISSED" {
		o.accountedFor = o.upstream.numEphemeralFrames()
		if o.accountedFor == 0 || e.id != previousID {
			return errors.New("the gap has no cause, or moves the position")
		}
		return nil
	}
	previous, err := clientlib.ParsePosition(previousID)
	if err != nil || o.upstream.canResume(previous) || e.id != gap.ResumeAfter {
		return fmt.Errorf("the gap after %s has no cause, or the wrong id %q", previousID, e.id)
	}
	o.position = e.id
	return nil
}

// acceptNext accepts a durable frame or a close, given its key in upstream.history.
func (o *modelOracle) acceptNext(key string) error {
	e := o.upstream.event(key)
	if !slices.Contains(e.after, o.position) {
		return fmt.Errorf("%s follows %s, not %s", key, e.after, o.position)
	}
	o.position = o.id
	return o.checkKept(e.ephemeralCount)
}

func (o *modelOracle) acceptEphemeral(payload string) error {
	var number int
	var predecessor string
	if _, err := fmt.Sscanf(payload, "%d after %s", &number, &predecessor); err != nil {
		return err
	}
	after, _ := clientlib.ParsePosition(predecessor)
	at, _ := clientlib.ParsePosition(o.id)
	if number <= o.lastEphemeral || after.Epoch == at.Epoch && at.Sequence < after.Sequence {
		return errors.New("the ephemeral frame is repeated or out of order")
	}
	err := o.checkKept(number - 1)
	o.lastEphemeral, o.accountedFor = number, max(o.accountedFor, number)
	return err
}

// checkKept returns an error unless the first n ephemeral frames are accounted for.
func (o *modelOracle) checkKept(n int) error {
	if n > o.accountedFor {
		return fmt.Errorf("ephemeral frame %d was lost without EPHEMERAL_MAYBE_MISSED", o.accountedFor+1)
	}
	return nil
}

// modelBrowser reads one stream across reconnects.
type modelBrowser struct {
	*fixture
	query string

	mu           sync.Mutex // guards the fields below
	oracle       modelOracle
	log          []string
	stalledUntil time.Time
	disconnect   context.CancelFunc
}

func (b *modelBrowser) run(ctx context.Context) {
	for ctx.Err() == nil {
		if err := b.connect(ctx); err != nil {
			b.t.Errorf("browser with query %q: %v; recent events:\n%s", b.query, err, strings.Join(b.log[max(0, len(b.log)-20):], "\n"))
			return
		}
		time.Sleep(5 * time.Millisecond)
	}
}

// connect reads one response. It returns an error only if a guarantee is broken.
func (b *modelBrowser) connect(ctx context.Context) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	b.mu.Lock()
	b.disconnect = cancel
	b.mu.Unlock()
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+b.addr+streamPath+b.query, nil)
	if err != nil {
		return err
	}
	request.Header.Set("Last-Event-ID", b.lastEventID())
	response, err := b.http.Do(request)
	if err != nil {
		return nil //nolint:nilerr // the test has disconnected the browser
	}
	defer response.Body.Close()
	switch response.StatusCode {
	case http.StatusOK:
		return b.read(newParser(response.Body))
	case http.StatusNoContent: // keep polling, because the stream may reopen
		time.Sleep(100 * time.Millisecond)
		return nil
	default:
		return errors.New(response.Status)
	}
}

func (b *modelBrowser) read(p *parser) error {
	for {
		e, err := p.next()
		if errors.Is(err, errMalformed) {
			return err
		} else if err != nil {
			return nil //nolint:nilerr // the response has ended
		}
		b.mu.Lock()
		b.log = append(b.log, fmt.Sprintf("%.200s (id %s)", strings.TrimRight(e.String(), "x"), e.id))
		err = b.oracle.accept(e)
		stall := time.Until(b.stalledUntil)
		b.mu.Unlock()
		if err != nil {
			return err
		}
		time.Sleep(stall)
	}
}

func (b *modelBrowser) lastEventID() string {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.oracle.id
}

// stall stops reading for d, after the next event.
func (b *modelBrowser) stall(d time.Duration) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.stalledUntil = time.Now().Add(d)
}

func (b *modelBrowser) forceReconnect() {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.disconnect != nil {
		b.disconnect()
	}
}

// Under random operations, each browser must get every frame once and in order unless a gap
// reports the loss, and must finally reach the head. The handler's event cache is tiny, so
// connections often switch between the cache and replay from the server.
func TestHandler_Model(t *testing.T) {
	t.Parallel()
	var total sse.Stats
	for seed := range testenv.Seeds(t, testenv.Scale[uint64](100, 5000)) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				s := runModel(t, rand.New(rand.NewPCG(seed, 0)), seed%2 == 1)
				total.FellBehind += s.FellBehind
				total.Pages += s.Pages
				total.Gaps += s.Gaps
			})
		})
	}
	// Check that the random operations actually caused cache misses, replays and gaps.
	require.Positive(t, total.FellBehind)
	require.Positive(t, total.Pages)
	require.Positive(t, total.Gaps)
}

func runModel(t *testing.T, random *rand.Rand, inTurns bool) sse.Stats {
	f, u := newFakeFixture(t, sse.Config{RelayBytes: 256 * (2 + random.IntN(20)), MaxReplays: 2})
	if inTurns {
		f.WakeInTurns()
	}
	ctx, cancel := context.WithCancel(context.Background())
	var wg sync.WaitGroup
	defer wg.Wait()
	defer cancel()
	var browsers []*modelBrowser
	addBrowser := func() {
		if len(browsers) < 6 {
			b := &modelBrowser{fixture: f, oracle: modelOracle{upstream: u}, query: []string{"", "?from=live", "?last=3"}[random.IntN(3)]}
			browsers = append(browsers, b)
			wg.Go(func() { b.run(ctx) })
		}
	}
	anyBrowser := func() *modelBrowser { return browsers[random.IntN(len(browsers))] }
	anyDelay := func() time.Duration { return time.Duration(1+random.IntN(300)) * time.Millisecond }
	var operations []func()
	add := func(weight int, operation func()) {
		operations = append(operations, slices.Repeat([]func(){operation}, weight)...)
	}
	add(12, func() { u.publish(1) })
	add(4, func() { u.publish(1 + random.IntN(30)) })
	add(1, func() { u.publishPadded(10, 20_000) }) // more than a page
	add(10, u.publishEphemeral)
	add(3, u.closeStream)
	add(1, u.simulateDatabaseRestart)
	add(1, func() { u.loseCommits(1 + random.IntN(3)) })
	add(1, func() { u.trim(uint64(random.IntN(40))) })
	add(1, u.trimNextReplay)
	add(1, u.interruptNextReplay)
	add(1, u.interrupt)
	add(1, func() { u.setListening(false); u.setListening(true) })
	add(2, func() { u.setDeliveryPaused(random.IntN(3) == 0) })
	add(2, func() {
		hold := random.IntN(3) == 0
		u.holdSubscribesMatching(func(r *fanfarev1.SubscribeRequest) bool { return hold && isPageRead(r) })
	})
	add(8, f.EvictUnused)
	add(2, addBrowser)
	add(4, func() { anyBrowser().forceReconnect() })
	add(4, func() { anyBrowser().stall(anyDelay()) })
	add(8, func() { time.Sleep(anyDelay()) })
	add(12, synctest.Wait)

	addBrowser()
	for range 150 {
		operations[random.IntN(len(operations))]()
	}
	u.holdSubscribes(false)
	u.setDeliveryPaused(false)
	u.publish(1)
	time.Sleep(5 * time.Second)
	u.mu.Lock()
	head := positionText(u.positionAt(u.head()))
	u.mu.Unlock()
	for _, b := range browsers {
		require.Equal(t, head, b.lastEventID(), "browser with query %q", b.query)
	}
	require.Equal(t, 1, f.Stats().Streams)
	cancel()
	stats := f.statsWhenIdle()
	require.Zero(t, stats.Streams+stats.Replays+int(stats.RelayBytes+stats.ReplayBytes), "leak: %+v", stats)
	return stats
}
