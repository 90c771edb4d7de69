package integration

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// A lifecycle script has one character for each step. These steps change the script's stream:
//
//	P  publish a durable frame     C  close    X  expire
//	E  publish an ephemeral frame  S  seal     .  do nothing
//
// These steps control the subscribers and the replica:
//
//   - add subscribers, and wait until they have caught up
//     r    make the replica read the stream and keep it in memory
//     < >  the subscribers disconnect, and resume
//     [ ]  LISTEN is cut, and restored
//     ( )  announcements are delayed, and delivered
//     { }  the replica's reads are delayed, and continue
//
// Every script is followed by P and S, so that all subscriptions end.
const streamSteps = "PECSX."

func TestLifecycle_Regressions(t *testing.T) {
	parallel(t)
	for name, script := range map[string]string{
		"first epoch missed while LISTEN is cut":         "+[PC{]PCP}",
		"late announcements of earlier epochs":           "(PCPC+P)",
		"expired stream recreated by an ephemeral frame": "P+XE+",
		"closed stream reopened while away":              "PC+<P>",
		"gap skips an epoch with an ephemeral frame":     "PC+{XECE}",
		"gap leads to an epoch that is replaced at once": "P+{XEC}",
	} {
		t.Run(name, func(t *testing.T) {
			parallel(t)
			newLifecycleFixture(t, postgres(t)).run([]string{script}, true)
		})
	}
}

// The hub's tests enumerate longer scripts on a fake store. This test adds the real stores and
// transports.
func TestLifecycle_Enumeration(t *testing.T) {
	parallel(t)
	tests := []struct{ name, pattern, longPattern string }{
		{"no fault", "*+??+", "*+???+"},
		{"resume", "*+<??>", "*+<???>"},
		{"late reads", "*+{??}", "*+{???}"},
		{"late announcements", "*+(??r)", "*+(??r?)"},
		{"start before late announcements", "(*?+?)", "r(*??+?)"},
		{"LISTEN cut", "*+[??{]P}", "*+[??{]??}"},
	}
	for _, store := range servicetest.Stores {
		for _, tt := range tests {
			if strings.Contains(tt.pattern, "[") && !slices.Contains(store.Capabilities, servicetest.Outages) {
				continue
			}
			t.Run(store.Kind+"/"+tt.name, func(t *testing.T) {
				parallel(t)
				scripts := expandScripts(testenv.Scale(tt.pattern, tt.longPattern))
				t.Logf("%d scripts", len(scripts))
				fx := newLifecycleFixture(t, servicetest.NewDatabase(t, store.Kind))
				// Each script of a batch has its own sockets. "make test" must fit in 1,024 open files.
				for batch := range slices.Chunk(scripts, testenv.Scale(13, 100)) {
					fx.run(batch, testenv.Long())
				}
			})
		}
	}
}

// Every read ends early, as on a slow disk, and durable and ephemeral frames arrive during the replay.
func TestLifecycle_ReadsEndEarly(t *testing.T) {
	parallel(t)
	for i, start := range []string{"oldest", "last", "after"} {
		t.Run(start, func(t *testing.T) { testReadsEndEarly(t, i) })
	}
}

func testReadsEndEarly(t *testing.T, start int) {
	const frames, missed = 80, 70 // both take three pages
	db := postgres(t)
	pgtest.ShiftStatementStart(t, db.URL, -time.Hour)
	fx := newLifecycleFixture(t, db)
	change := func(s *scriptedStream, steps string) {
		for _, step := range []byte(steps) {
			require.NoError(t, fx.changeStream(s, step))
		}
	}
	for _, transport := range fx.transports {
		fx.streamCount++
		s := &scriptedStream{name: nthStream(fx.streamCount)}
		change(s, "E"+strings.Repeat("P", frames))
		first := len(s.steps) - missed
		position := s.positions[first-1]
		sub := &scriptedSubscriber{stream: s, transport: transport, scriptedStart: []scriptedStart{
			{"from=oldest", fromOldest(s.name), 0},
			{fmt.Sprint("last=", missed), lastN(s.name, missed), first},
			{"after=" + position.String(), after(s.name, position), first},
		}[start]}

		pagesBefore := fx.backend.pages.Load()
		fx.backend.pagesDelayed.Store(true)
		caughtUp := async(func() error { sub.connect(fx.ctx); return sub.err })
		testenv.Eventually(t, "the replay to need a page", func() bool { return fx.backend.pages.Load() > pagesBefore })
		change(s, "EPEEP")
		fx.backend.pagesDelayed.Store(false)
		require.NoError(t, <-caughtUp)
		change(s, "EPS")
		sub.readToEnd()

		label := fmt.Sprintf("%s from %s: observed %v", transport.name, sub.start, sub.observations)
		require.NoError(t, cmp.Or(sub.err, s.check(sub.first, transport.reportsResumes, sub.observations)), label)
		require.GreaterOrEqual(t, fx.backend.pages.Load()-pagesBefore, int64(3), label)
		require.Len(t, fx.readFrames(s.name, nil).GetFrames(), strings.Count(s.steps, "P"), "ReadFrames must not end early")
	}
	require.Positive(t, fx.backend.earlyLoads.Load())
}

// expandScripts replaces * with the steps that lead to an absent, ephemeral, open or closed
// stream, and ? with each step that has an effect. All results have the same length.
func expandScripts(pattern string) (scripts []string) {
	i := strings.IndexAny(pattern, "*?")
	if i < 0 {
		return []string{pattern}
	}
	choices := []string{"..", ".E", ".P", "PC"}
	if pattern[i] == '?' {
		choices = strings.Split(effectiveSteps(pattern[:i]), "")
	}
	for _, choice := range choices {
		scripts = append(scripts, expandScripts(pattern[:i]+choice+pattern[i+1:])...)
	}
	return scripts
}

// effectiveSteps returns the steps that change a stream after the given steps.
func effectiveSteps(steps string) string {
	switch i := strings.LastIndexAny(steps, "PECSX"); {
	case i < 0 || steps[i] == 'X':
		return "PES"
	case steps[i] == 'C':
		return "PESX"
	case steps[i] == 'S':
		return "CX"
	default:
		return "PECSX"
	}
}

// streamHistory records the steps that changed a stream. A frame's payload is its index in steps.
type streamHistory struct {
	steps string
	// positions has one element for each step. It is zero for E and X.
	positions []backlog.Position
	// faults has, for each step, the opening brackets of the faults that were active.
	faults []string
}

// epochStart returns the index of the first step in the epoch that step i belongs to.
func (h *streamHistory) epochStart(i int) int { return strings.LastIndexAny(h.steps[:i], "CX") + 1 }

// mayBeEvicted reports whether step i closes an epoch whose ephemeral frames the hub may evict. If
// a delayed read finds both an expiry and this close, a gap leads subscribers to the closed epoch.
// The hub frees that epoch if the stream reopens before they arrive. They then get SLOW_SUBSCRIBER.
func (h *streamHistory) mayBeEvicted(i int) bool {
	start := h.epochStart(i)
	followsUnreadExpiry := start > 0 && h.steps[start-1] == 'X' && h.faults[start-1] != ""
	return followsUnreadExpiry && h.steps[i] == 'C' && strings.Contains(h.faults[i], "{") && strings.Contains(h.steps[start:i], "E")
}

// Kinds of observation, in addition to the steps P, E, C and S.
const (
	sawStart        = '+' // a subscription without a position
	sawResume       = '>' // a subscription from a position
	sawGap          = 'G'
	sawEphemeralGap = 'g'
	sawNoContent    = 'N' // HTTP status 204, which stands for a close
)

// observation is an event that a subscriber received.
type observation struct {
	kind byte
	// index is a frame's payload. For sawStart and sawResume, it is the length of the history.
	index    int
	position backlog.Position
}

// isStep reports whether o is the delivery of a step.
func (o observation) isStep() bool { return strings.IndexByte("PECS", o.kind) >= 0 }

func (o observation) String() string {
	if o.kind == 'P' || o.kind == 'E' {
		return fmt.Sprintf("%c%d", o.kind, o.index)
	}
	return string(o.kind)
}

var (
	errLoss       = errors.New("unexcused loss")
	errOutOfOrder = errors.New("repeated, reordered or unknown event")
	errFalseGap   = errors.New("gap without a cause")
)

// lifecycleOracle compares one subscriber's observations with the history.
type lifecycleOracle struct {
	*streamHistory
	next          int         // the first step that is neither received nor skipped
	subscription  observation // the latest sawStart or sawResume
	gaps          int         // durable gaps since the last received step
	nextEphemeral int         // the step after the last received ephemeral frame
	// reportedUpTo is the step after the last one that an ephemeral gap has covered.
	reportedUpTo int
	// reportsResumes is true if the transport sends an ephemeral gap for a subscriber's absence.
	reportsResumes bool
	later          []observation // the observations after the current one
}

// check validates the observations of a subscriber whose delivery should begin at step first.
func (h *streamHistory) check(first int, reportsResumes bool, observations []observation) error {
	oracle := lifecycleOracle{streamHistory: h, next: first, reportsResumes: reportsResumes}
	for i, o := range observations {
		oracle.later = observations[i+1:]
		if err := oracle.observe(o); err != nil {
			return fmt.Errorf("%w at %v", err, o)
		}
	}
	return nil
}

func (c *lifecycleOracle) observe(o observation) error {
	switch o.kind {
	case sawStart, sawResume:
		c.subscription = o
		if len(c.later) > 0 && c.later[0].kind == sawNoContent { // this response cannot carry a gap
			c.reportedUpTo = o.index
		}
	case sawGap:
		c.gaps++
	case sawEphemeralGap:
		disrupted := c.subscription.kind == sawResume || strings.Join(c.faults, "") != "" || strings.Contains(c.steps, "X")
		if !disrupted || !strings.Contains(c.steps, "E") {
			return errFalseGap
		}
		c.reportedUpTo = c.endOfDisruption()
	case 'E':
		late := c.isLateEphemeral(o.index)
		if c.nextEphemeral = o.index + 1; !late {
			return c.receive(o)
		}
	default:
		return c.receive(o)
	}
	return nil
}

// endOfDisruption returns the step after the last one whose loss an ephemeral gap can report now.
// That is the end of the next fault, or of the epochs that the next durable gap skips.
func (c *lifecycleOracle) endOfDisruption() int {
	end := max(c.next, c.subscription.index)
	if i := slices.IndexFunc(c.later, observation.isStep); i >= 0 && slices.Contains(c.later[:i], observation{kind: sawGap}) {
		end = max(end, c.epochStart(c.find(c.later[i])))
	}
	for end < len(c.steps) && c.faults[end] != "" {
		end++
	}
	return end
}

// isReported reports whether an ephemeral gap covers step i. The gap can follow later durable
// frames only if reads were slow, because it takes a read to learn that a stream has ephemeral frames.
func (c *lifecycleOracle) isReported(i int) bool {
	next := slices.IndexFunc(c.later, func(o observation) bool { return o.kind != 'P' })
	gapFollows := next >= 0 && c.later[next].kind == sawEphemeralGap
	return i < c.reportedUpTo || gapFollows && strings.Contains(c.faults[i], "[") && strings.Contains(strings.Join(c.faults, ""), "{")
}

// isLateEphemeral reports whether step i is an ephemeral frame of the current epoch that may
// arrive although delivery has passed it.
func (c *lifecycleOracle) isLateEphemeral(i int) bool {
	switch {
	case i < max(c.nextEphemeral, c.epochStart(c.next)) || i >= c.next || c.steps[i] != 'E':
		return false
	case i < c.subscription.index && !strings.Contains(c.steps[i:c.next], "P"):
		// Only a later durable frame shows that a frame in transit is older than a subscription.
		return true
	default:
		// The hub stopped waiting for the announcement, and reported that.
		return i < c.reportedUpTo && strings.Contains(c.faults[i], "(")
	}
}

func (c *lifecycleOracle) receive(o observation) error {
	i := c.find(o)
	if i == len(c.steps) {
		return errOutOfOrder
	}
	return c.advanceTo(i)
}

// find returns the next step that matches o, or the length of the history.
func (c *lifecycleOracle) find(o observation) int {
	i := c.next
	for i < len(c.steps) && !c.matches(i, o) {
		i++
	}
	return i
}

func (c *lifecycleOracle) matches(i int, o observation) bool {
	if o.kind == sawNoContent {
		return c.steps[i] == 'C' && i == c.subscription.index-1
	}
	isEnd := o.kind == 'C' || o.kind == 'S'
	return c.steps[i] == o.kind && c.positions[i] == o.position && (isEnd || i == o.index)
}

// advanceTo accounts for the gaps and the skipped steps that precede a received step.
func (c *lifecycleOracle) advanceTo(received int) error {
	causes := 0
	for i := c.next; i < received; i++ {
		if !c.maySkip(i, received) {
			return fmt.Errorf("%w of %c%d", errLoss, c.steps[i], i)
		}
		if c.justifiesGap(i) {
			causes++
		}
	}
	if c.gaps > causes {
		return errFalseGap
	}
	c.next, c.gaps = received+1, 0
	return nil
}

// justifiesGap reports whether step i is an expiry, or a close that the subscriber or the
// listener missed. The scripts contain no other cause of a gap, such as trimming or a restore.
func (c *lifecycleOracle) justifiesGap(i int) bool {
	evicted := c.mayBeEvicted(i) && c.nextEphemeral <= c.epochStart(i) // none of those frames arrived
	missed := i < c.subscription.index || strings.Contains(c.faults[i], "[") || c.mayExpireUnread(i) || evicted
	return c.steps[i] == 'X' || c.steps[i] == 'C' && missed
}

// mayExpireUnread reports whether step i happened during a fault, and the stream expired later.
func (c *lifecycleOracle) mayExpireUnread(i int) bool {
	return c.faults[i] != "" && strings.Contains(c.steps[i:], "X")
}

func (c *lifecycleOracle) maySkip(i, received int) bool {
	switch step := c.steps[i]; {
	case step == 'X':
		return true
	case step == 'E' && i < c.subscription.index:
		missedWhileAway := c.reportsResumes && strings.Contains(c.faults[i], "<")
		return !missedWhileAway || c.isReported(i) || c.mayExpireUnread(i)
	case step == 'E' && c.isReported(i):
		return true
	case step == 'E' && !c.mayExpireUnread(i):
		return false // a durable gap does not stand for an ephemeral one
	case (step == 'E' || c.steps[received] == 'E') && c.mayExpireUnread(i) && slices.Contains(c.later, observation{kind: sawGap}):
		// The gap for an expired epoch follows all the frames of it that the hub holds.
		return true
	case i >= c.epochStart(received):
		// Nothing is trimmed, so a gap covers only earlier epochs. A close replaces a seal.
		return step == 'S'
	case step == 'P' && i >= c.subscription.index && c.epochStart(i) <= c.next && !strings.Contains(c.steps[i:], "X"):
		// A connected subscriber gets all stored frames of the epoch that it reads or waits for.
		return false
	default:
		return c.gaps > 0 || c.expiredUnobserved(i)
	}
}

// expiredUnobserved reports whether step i falls under the exception to the Explicit guarantee:
// the stream opened and expired during a fault, while the subscriber was waiting for it to open.
func (c *lifecycleOracle) expiredUnobserved(i int) bool {
	waiting := !strings.Contains(c.steps[c.epochStart(c.next):c.next], "P")
	return waiting && c.mayExpireUnread(i)
}

func TestLifecycleOracle(t *testing.T) {
	tests := []struct {
		steps    string // a lowercase step happens while reads are delayed
		observed string // a digit is the index of a received step
		want     error
	}{
		{"PEPC", "0123", nil},
		{"PPXPS", "0G34", nil},
		{"PPS", "02", errLoss},
		{"PES", "02", errLoss},
		{"PXECS", "0G4", errLoss},
		{"PCPS", "023", errLoss},
		{"PXPS", "23", errLoss},
		{"PXPPS", "0G34", errLoss},
		{"PS", "001", errOutOfOrder},
		{"ES", "001", errOutOfOrder},
		{"PCPS", "G23", errLoss},
		{"PCPS", "0G23", errFalseGap},
		{"PXPS", "0GG23", errFalseGap},
		{"ES", "g1", errFalseGap},
		{"PXECPS", "0gG45", nil},
		{"PXPES", "0gG24", errLoss},
		{"PXECPS", "0G4g5", errLoss},
		{"PxecPS", "0gGgG45", nil},
		{"PxecPS", "0GG45", errLoss},
		{"PxecPS", "0gGgG5", errLoss},
		{"PxecPS", "0gGgGG45", errFalseGap},
		{"PXECPS", "0gGgG45", errFalseGap},
		{"PXecPS", "0GgG45", errFalseGap},
		{"PXEcPS", "0gGgG45", errFalseGap},
		{"PxecPS", "0G2G45", errFalseGap},
		{"PxpcPS", "0GG45", errFalseGap},
		{"PecPS", "0gG34", errFalseGap},
	}
	for _, tt := range tests {
		h := streamHistory{strings.ToUpper(tt.steps), make([]backlog.Position, len(tt.steps)), make([]string, len(tt.steps))}
		for i := range h.faults {
			if tt.steps[i] != h.steps[i] {
				h.faults[i] = "{"
			}
		}
		observations := makeSlice(len(tt.observed), func(i int) observation {
			if index := int(tt.observed[i] - '0'); index < len(tt.steps) {
				return observation{kind: h.steps[index], index: index}
			}
			return observation{kind: tt.observed[i]}
		})
		require.ErrorIs(t, h.check(0, false, observations), tt.want, "%+v", tt)
	}
}
