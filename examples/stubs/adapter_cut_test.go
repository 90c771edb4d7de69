//go:build e2e

package stubs

import (
	"fmt"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/clientlib"
	"github.com/fanfare-io/fanfare/service/servicetest/clienttest"
)

// cutScript is the history of a stream. A step is a trim, a close, or a batch of stored (P),
// ephemeral (E) and sealing (S) frames. The browser connects after the first step.
var cutScript = []string{"PP", "PEPP", "E", "PP", "trim", "P", "close", "PP", "PS"}

// cut says where a browser's connection breaks.
type cut struct {
	event  int  // counted from 1
	inside bool // within that event, instead of after it
	away   int  // the number of steps that the browser then misses
}

func TestAdapter_CutAtEveryEvent(t *testing.T) {
	t.Parallel()
	database := pgtest.NewDatabase(t)
	fx := startAdapter(newProject(t), "--store", database)
	for _, from := range []string{"oldest", "live"} {
		t.Run(from, func(t *testing.T) {
			t.Parallel()
			db := pgtest.Dial(t, database)
			run := func(c cut) int {
				scope := fmt.Sprintf("%s-%d-%t-%d", from, c.event, c.inside, c.away)
				r := &cutRun{t: t, fx: fx, db: db, scope: scope, live: from == "live", cut: c}
				r.browser.url = fx.url(scope) + "&from=" + from
				r.run()
				return len(r.events)
			}
			for event := range run(cut{}) {
				for away := range 3 {
					run(cut{event + 1, true, away})
					run(cut{event + 1, false, away})
				}
			}
		})
	}
}

// cutRun plays cutScript to one browser, and checks each event as it arrives.
type cutRun struct {
	t       *testing.T
	fx      *adapterFixture
	db      *pgx.Conn
	scope   string
	live    bool
	cut     cut
	browser browser

	events              []event
	published, received int  // the payloads of stored frames are their numbers
	away                int  // the steps that the browser has yet to miss
	ephemeralOwed       bool // an ephemeral frame has been neither received nor reported as missed
	gapAllowed          bool // the browser has missed a trim or a close
	afterGap, sealed    bool
}

func (r *cutRun) run() {
	defer r.browser.disconnect()
	for _, step := range cutScript {
		r.apply(step)
		r.away = max(0, r.away-1)
		if r.browser.response != nil {
			r.follow(step)
		}
		for r.browser.response == nil && r.away == 0 && !r.sealed {
			r.reconnect()
		}
	}
	for !r.sealed {
		if r.browser.response == nil {
			r.reconnect()
		}
		r.readUntil(func(event) bool { return false })
	}
	r.require(r.received == r.published, "the last frames are missing")
	r.require(!r.ephemeralOwed, "an ephemeral frame is missing without a gap")
}

func (r *cutRun) require(ok bool, problem string) {
	r.t.Helper()
	require.True(r.t, ok, "%s: case %s, events %v", problem, r.scope, r.events)
}

func (r *cutRun) apply(step string) {
	if step == "trim" || step == "close" {
		pgtest.Exec(r.t, r.db, "select fanfare."+step+"_stream('orders', $1)", r.scope)
		r.gapAllowed = r.gapAllowed || r.browser.response == nil
		return
	}
	var batch []clientlib.FrameInput
	for _, kind := range step {
		frame := clienttest.Ephemeral(r.scope, "typing")
		if kind == 'E' {
			r.ephemeralOwed = len(r.events) > 0
		} else {
			r.published++
			frame = clienttest.Frame(r.scope, strconv.Itoa(r.published))
			frame.Seal = kind == 'S'
		}
		batch = append(batch, frame)
	}
	_, err := r.fx.client.PublishBatch(r.t.Context(), batch)
	require.NoError(r.t, err)
}

// follow reads the events of a step that happened while the browser was connected.
func (r *cutRun) follow(step string) {
	switch step {
	case "trim":
	case "close":
		r.readUntil(func(event) bool { return false })
		r.gapAllowed = r.gapAllowed || r.events[len(r.events)-1].name != "fanfare.closed"
	default:
		r.readUntil(func(event) bool { return r.received == r.published && !r.ephemeralOwed })
	}
}

func (r *cutRun) reconnect() {
	require.NoError(r.t, r.browser.connect(clienttest.Context(r.t)))
	r.readUntil(func(e event) bool { return e.name == "fanfare.caught_up" })
	r.require(r.browser.response == nil || !r.ephemeralOwed, "an ephemeral frame is missing without a gap")
}

// readUntil also returns if the connection ends.
func (r *cutRun) readUntil(done func(event) bool) {
	for r.browser.response != nil {
		cutHere := r.cut.event == len(r.events)+1
		var e event
		if cutHere && r.cut.inside {
			r.browser.awaitField(r.t, "data")
		} else {
			var err error
			e, err = r.browser.read()
			require.NoError(r.t, err, "case %s, events %v", r.scope, r.events)
			r.check(e)
		}
		if cutHere {
			r.browser.disconnect()
			r.cut.event, r.away = 0, r.cut.away
		} else if done(e) {
			return
		}
	}
}

func (r *cutRun) check(e event) {
	repeated := slices.Contains(r.events, e)
	r.events = append(r.events, e)
	switch {
	case e.name == "fanfare.subscribed" && r.live && !repeated:
		r.received = r.published
	case e.data == "typing", strings.Contains(e.data, "EPHEMERAL_MAYBE_MISSED"):
		r.ephemeralOwed = false
	case e.name == "message":
		number, _ := strconv.Atoi(e.data)
		r.require(number == r.received+1 || number > r.received && r.afterGap, "a frame is repeated, or missing without a gap")
		r.received, r.afterGap = number, false
	case e.name == "fanfare.gap":
		r.require(r.gapAllowed && !repeated, "the gap is needless or repeated")
		r.afterGap = true
		r.browser.disconnect() // Gaps occur only after a cut, so test their IDs with a second one.
	case e.name == "fanfare.closed":
		r.require(!repeated, "the close is repeated")
		r.sealed = strings.Contains(e.data, "true")
		r.browser.disconnect()
	}
}
