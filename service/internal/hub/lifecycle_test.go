package hub

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/wait"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// A script is a string with one letter per step. Capital letters change the stream:
//
//	P  publish a durable frame     X  expire the stream
//	E  publish an ephemeral frame  T  trim all frames and earlier epochs
//	C  close                       F  fail over, and lose the last commit
//	S  seal
//
// Each of these letters sets the replica's condition, and ends the previous one:
//
//	h  healthy                     m  announcements are lost
//	d  LISTEN is down              b  reads are blocked before they run
//	l  announcements are late      s  reads run, but their results are late
//
// The remaining steps are:
//
//	j  subscribers join, with every way to start
//	k  like j, but only the slow subscribers join
//	r  the replica rereads the stream
//	w  1.5 seconds pass, which is more than announceGracePeriod
const (
	allChanges    = "PECSXTF"
	allConditions = "hdlmbs"
)

// smallWindow makes subscriptions read nearly all frames in pages.
var smallWindow = Config{TailFrames: 1, PageFrames: 1}

// TestLifecycle_KnownCases runs scripts that have found faults, or that the enumerations lack.
func TestLifecycle_KnownCases(t *testing.T) {
	t.Parallel()
	for name, script := range map[string]string{
		"epoch missed before an announced one":         "jdPCbPCP",
		"late announcements of earlier epochs":         "lPCPCjwP",
		"recreated by an ephemeral frame":              "PjXE",
		"reopened during the first read of an epoch":   "jsPCP",
		"resumed after a lost close":                   "PCjdFPC",
		"expired before a slow subscriber's page":      "jPPXj",
		"all frames lost before the first page":        "EPPjFF",
		"Gap leads to an epoch that was replaced":      "PkFPdCP",
		"page from another history than the window":    "PPjPFFP",
		"two outages before a slow subscriber reads":   "jdPEPmP",
		"outage after a never-stored stream expired":   "EjdXPCP",
		"announcement of a restored epoch":             "PCjsFP",
		"end of a replay lost":                         "PPPjF",
		"held ephemeral frame evicted":                 "jlEPE",
		"ephemeral frame before a Gap":                 "PCjPEX",
		"Gap leads to an epoch that awaited its close": "EPkXPlCrPr",
		"seal after an unreported outage":              "EjmEEhS",
		"reopened without having stored a frame":       "EjdCP",
		"missed epoch was partly trimmed":              "jdPTPCP",
		"announced sequences lost and reused":          "EPjmPbPFFhwlEPr",
		"end of a replay lost after a Gap":             "PjPFPF",
		"subscribed while a close is parked":           "jlPECk",
		"expired while a start is parked":              "jlEPjXr",
		"Gap skips an epoch with an ephemeral frame":   "PCjXbECE",
		"Gap leads to a closed epoch":                  "PCjXbEC",
		"Gap skips a trimmed epoch":                    "jlECET",
		"slow subscriber skips an ephemeral frame":     "PjPCEXr",
		"older read finishes after a newer one":        "PjsPjFPPT",
		"seal lost, then expired unobserved":           "ESjFdPX",
		"opened and expired while a read is parked":    "mjwhsjEmjPmkTkCXPErkkmShCXbhdbEC",
		"disconnected while a read is parked":          "EjrbmPSmwjCsEhCXdEj",
		"predecessor of an ephemeral frame lost":       "jmPsPEFFP",
		"reopened and expired after a lost close":      "kEmChrPXPj",
		"sealed and expired while a read is parked":    "lkEsXEhSX",
		"load after a parked read of a new stream":     "lkEsXEhPXj",
		"load after a parked read of a close":          "EkmChrXEXj",
		"skipped epoch restored":                       "PjlXECErbFF",
		"head lost, then reopened before a page":       "PkPPPFFFPPPCP",
		"head lost, then closed at a lower sequence":   "PkPPPFFFPCP",
		"head lost and reopened, with ephemerals":      "mPddPCEwljPPjFFwjwjPPdCEjhPd",
	} {
		t.Run(name, func(t *testing.T) {
			runScript(t, Config{}, script)
			runScript(t, smallWindow, script)
			runScriptOnSlowDisk(t, Config{}, script)
		})
	}
}

// TestLifecycle_OneFault runs every short history under each condition.
func TestLifecycle_OneFault(t *testing.T) {
	t.Parallel()
	length := testenv.Scale(3, 4)
	for _, setup := range []string{"", "E", "PP", "PC"} {
		t.Run("after "+setup, func(t *testing.T) {
			t.Parallel()
			for _, changes := range histories(setup, allChanges, length) {
				for _, condition := range allConditions {
					script := setup + "j" + string(condition) + changes
					runScript(t, smallWindow, script)
					runScript(t, Config{}, script+"j")
					runScriptOnSlowDisk(t, Config{}, script+"j")
				}
			}
		})
	}
}

// TestLifecycle_TwoFaults interrupts each history at every point, with another condition or
// with new subscribers.
func TestLifecycle_TwoFaults(t *testing.T) {
	t.Parallel()
	type family struct {
		setup, changes string
		length         int
	}
	families := []family{{"", "PC", 5}, {"EC", "PEC", 2}}
	if testenv.Long() {
		families = []family{{"", "PC", 7}, {"", allChanges, 4}, {"EP", allChanges, 3}, {"PC", allChanges, 3}, {"EC", "PEC", 4}}
	}
	interruptions := append(strings.Split(allConditions, ""), "j", "jw")
	for _, f := range families {
		t.Run(f.changes+" after "+f.setup, func(t *testing.T) {
			t.Parallel()
			for _, changes := range histories(f.setup, f.changes, f.length) {
				for _, condition := range allConditions {
					for i := 1; i < len(changes); i++ {
						for _, interruption := range interruptions {
							runScript(t, Config{}, f.setup+"j"+string(condition)+changes[:i]+interruption+changes[i:])
						}
					}
				}
			}
		})
	}
}

// TestLifecycle_RandomScripts runs scripts that are too long to enumerate.
func TestLifecycle_RandomScripts(t *testing.T) {
	t.Parallel()
	for seed := range testenv.Seeds(t, 4) {
		t.Run(fmt.Sprint("seed ", seed), func(t *testing.T) {
			t.Parallel()
			random := rand.New(rand.NewPCG(seed, 0))
			for range testenv.Scale(250, 10_000) {
				script := randomScript(random, 15+random.IntN(20))
				for _, cfg := range []Config{{}, smallWindow} {
					cfg.ListenTimeout = time.Hour // the oracle expects every subscription to start
					runScript(t, cfg, script)
				}
				runScriptOnSlowDisk(t, Config{ListenTimeout: time.Hour}, script)
			}
		})
	}
}

// randomScript returns a script in which each change has an effect.
func randomScript(random *rand.Rand, length int) string {
	const steps = allChanges + "PPPEC" + allConditions + "jjjkrw" // repeated steps are more likely
	h := newHistory(newFakeStore())
	var script []rune
	for len(script) < length {
		step := rune(steps[random.IntN(len(steps))])
		if strings.ContainsRune(allChanges, step) {
			if !h.allows(step) {
				continue
			}
			h.apply(step)
		}
		script = append(script, step)
	}
	return string(script)
}

// histories returns every series of 1 to length changes in which each change has an effect.
func histories(setup, changes string, length int) []string {
	if length == 0 {
		return nil
	}
	var all []string
	for _, change := range changes {
		h := newHistory(newFakeStore())
		for _, earlier := range setup {
			h.apply(earlier)
		}
		if !h.allows(change) {
			continue
		}
		all = append(all, string(change))
		for _, rest := range histories(setup+string(change), changes, length-1) {
			all = append(all, string(change)+rest)
		}
	}
	return all
}

// scriptRun is one run of a script.
type scriptRun struct {
	*fixture
	script    string
	history   *history
	clients   []*scriptClient
	condition rune
	// A read waits for these channels to close, before and after it runs.
	readGate, resultGate atomic.Pointer[chan struct{}]
}

// scriptClient is a subscription with its oracle.
type scriptClient struct {
	*oracle
	sub *Subscription
	// A slow client is paused after Subscribed until the script has ended.
	paused bool
	ended  bool
}

// runScript runs a script and lets the replica recover. Every subscriber must then be current,
// without the help of a further publish, and so must subscribers that resume afterward.
func runScript(t *testing.T, cfg Config, script string) {
	for _, cfg.maxDirectWakes = range wakeModes {
		runScriptOnce(t, cfg, script, false)
	}
}

// runScriptOnSlowDisk is like runScript, but loads and pages end early.
func runScriptOnSlowDisk(t *testing.T, cfg Config, script string) {
	runScriptOnce(t, cfg, script, true)
}

func runScriptOnce(t *testing.T, cfg Config, script string, slowDisk bool) {
	withHub(t, cfg, func(t *testing.T, fx *fixture) {
		fx.store.slowDisk.Store(slowDisk)
		r := &scriptRun{fixture: fx, script: script, history: newHistory(fx.store), condition: 'h'}
		fx.store.afterRead = func(string) { passGate(&r.resultGate) }
		fx.store.setBeforeRead(func(string) { passGate(&r.readGate) })
		defer r.setCondition('h') // a blocked read would keep the hub from stopping
		for _, step := range script + "hw" {
			r.step(step)
		}
		if strings.ContainsAny(script, "mX") { // only the periodic check finds these changes
			time.Sleep(fx.hub.cfg.ResyncInterval)
		}
		for _, c := range r.clients {
			c.paused = false
		}
		r.expectCurrent()
		r.join(false)
		r.expectCurrent()
		if r.history.allows('P') {
			r.step('P')
			r.expectCurrent()
		}
	})
}

func passGate(gate *atomic.Pointer[chan struct{}]) {
	if c := gate.Load(); c != nil {
		<-*c
	}
}

func (r *scriptRun) step(step rune) {
	switch {
	case step == 'j':
		r.join(false)
		r.join(true)
	case step == 'k':
		r.join(true)
	case step == 'r':
		r.hub.refreshAll()
	case step == 'w':
		r.history.hadOutage = r.history.hadOutage || r.condition != 'h'
		time.Sleep(1500 * time.Millisecond)
	case strings.ContainsRune(allConditions, step):
		r.setCondition(step)
	case step == 'F' && r.condition != 'd':
		r.bus.disconnect()
		r.history.apply(step)
		r.bus.listen()
	default:
		r.bus.commit(func() []backlog.Announcement { return r.history.apply(step) })
	}
	// A slow read that a failover interrupts is retried only after a delay.
	retrying := r.history.hadSlowRead && r.history.contains(0, "F")
	if r.condition == 'h' && !retrying && strings.ContainsRune("PECS", step) {
		r.history.markReadable()
	}
	r.readAll()
}

// setCondition starts a condition before it ends the previous one, so that the replica cannot
// recover in between.
func (r *scriptRun) setCondition(condition rune) {
	if condition == r.condition {
		return
	}
	switch condition {
	case 'd':
		r.history.hadOutage = true
		r.bus.disconnect()
	case 'l':
		r.bus.pause()
	case 'm':
		r.history.hadOutage = true
		r.bus.setCopiesToDeliver(func() int { return 0 })
	case 'b':
		r.history.hadSlowRead = true
		r.readGate.Store(new(make(chan struct{})))
	case 's':
		r.history.hadSlowRead = true
		r.resultGate.Store(new(make(chan struct{})))
	}
	switch r.condition {
	case 'd':
		r.bus.listen()
	case 'l':
		r.bus.resume()
	case 'm':
		r.bus.setCopiesToDeliver(nil)
	case 'b':
		close(*r.readGate.Swap(nil))
	case 's':
		close(*r.resultGate.Swap(nil))
	}
	r.condition = condition
}

// join subscribes with every kind of start, and from every position that a client may have saved.
func (r *scriptRun) join(slow bool) {
	starts := []Start{Live(), Oldest(), Last(1)}
	for _, e := range r.history.events {
		if start := After(e.token); e.hasToken() && !slices.Contains(starts, start) {
			starts = append(starts, start)
		}
	}
	for _, start := range starts {
		r.clients = append(r.clients, &scriptClient{
			oracle: &oracle{history: r.history, start: start},
			sub:    r.hub.Subscribe(ordersStream, start),
			paused: slow,
		})
	}
}

// readAll reads until the hub is idle. Like the server, it reads a subscription again only
// after a wake-up.
func (r *scriptRun) readAll() {
	for progress := true; progress; {
		synctest.Wait()
		progress = false
		for _, c := range r.clients {
			c.allowCurrentStart()
			if c.isReading() && c.wasWoken() {
				r.check(c, c.read())
				progress = true
			}
		}
	}
}

func (c *scriptClient) isReading() bool { return !c.ended && (!c.paused || len(c.received) == 0) }

func (c *scriptClient) wasWoken() bool {
	if c.sub.wakeup == nil { // the first read needs no wake-up
		c.sub.ensureWakeupChannel()
		return true
	}
	select {
	case <-c.sub.wakeup:
		return true
	default:
		return false
	}
}

// mayBeEvicted reports whether the hub may drop the client's ephemeral frames, and say so. It
// keeps none for a tail that was replaced before a Gap led the client there.
func (c *scriptClient) mayBeEvicted() bool {
	return c.sub.hub.cfg.TailFrames == smallWindow.TailFrames || slices.ContainsFunc(c.received, func(d Delivery) bool {
		gap, ok := d.Notice.(Gap)
		return ok && gap.Reason != GapEphemeralMaybeMissed
	})
}

func (c *scriptClient) read() error {
	for c.isReading() {
		d, ok, err := c.sub.TryNext(1)
		if errors.Is(err, ErrSlowSubscriber) && c.mayBeEvicted() {
			c.ended = true
			return nil
		}
		if !ok {
			return err
		}
		// The hub reports an outage if it must evict a held ephemeral frame.
		c.hadOutage = c.hadOutage || c.sub.hub.counters.missedEphemerals.Load() > 0
		_, c.ended = d.Notice.(Closed)
		if err := c.accept(d); err != nil || d.AtEnd {
			return err
		}
	}
	wait.Signal(c.sub.wakeup) // a slow client has more to read
	return nil
}

func (r *scriptRun) expectCurrent() {
	r.readAll()
	r.step('w')
	for _, c := range r.clients {
		if !c.ended {
			r.check(c, c.checkCurrent())
		}
	}
}

func (r *scriptRun) check(c *scriptClient, err error) {
	if err == nil {
		return
	}
	r.t.Fatalf("script %s, window %d, direct wakes %d, slow disk %t, start %+v, acknowledged at event %d: %v%s",
		r.script, r.hub.cfg.TailFrames, r.hub.cfg.maxDirectWakes, r.store.slowDisk.Load(), c.start, c.acknowledgedAt, err, c.report())
}
