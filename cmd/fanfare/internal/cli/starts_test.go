package cli

import (
	"bufio"
	"fmt"
	"net/http"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/clientlib"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/clienttest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// startsFixture is one stream, which is served by a replica and an edge.
type startsFixture struct {
	t      *testing.T
	db     servicetest.Database
	shell  shell
	client *clientlib.Client
	// sseURLs holds the base URLs of the replica and the edge.
	sseURLs []string
	stream  clientlib.Stream
}

// streamStates lists changes to a stream that has the frames 1 to 4, and what a subscriber that
// starts before frame 1 then receives.
var streamStates = []struct {
	name     string
	needsSQL bool
	change   func(startsFixture)
	want     string
}{
	{"intact", false, func(startsFixture) {}, "1 2 3 4"},
	{"trimmed-by-count", false, func(f startsFixture) { f.run("policy set %s --backlog 2") }, "TRIMMED 3 4"},
	{"without-backlog", false, func(f startsFixture) { f.run("policy set %s --backlog 0") }, "TRIMMED"},
	{"trimmed-by-age", false, func(f startsFixture) {
		f.run("policy set %s --retention-age 1s")
		testenv.Eventually(f.t, "the frames to expire", func() bool { return f.readFrames(nil) == "" })
	}, "TRIMMED"},
	{"trimmed-by-hand", true, func(f startsFixture) { f.trim(2) }, "TRIMMED 3 4"},
	{"emptied-by-hand", true, func(f startsFixture) { f.trim(4) }, "TRIMMED"},
	{"closed", false, func(f startsFixture) { f.run("close %s s") }, "1 2 3 4"},
	{"closed-and-trimmed", true, func(f startsFixture) { f.run("close %s s"); f.trim(2) }, "TRIMMED 3 4"},
	{"reopened", false, func(f startsFixture) { f.run("close %s s"); f.publish(5) }, "EPOCH_CHANGED 5"},
	{"sealed", false, func(f startsFixture) { f.run("seal %s s") }, "1 2 3 4"},
	{"sealed-and-trimmed", true, func(f startsFixture) { f.run("seal %s s"); f.trim(2) }, "TRIMMED 3 4"},
	{"expired", false, func(f startsFixture) { f.db.RemoveChannels(f.t, f.stream.Channel) }, "EPOCH_CHANGED"},
	{"expired-and-recreated", false, func(f startsFixture) { f.db.RemoveChannels(f.t, f.stream.Channel); f.publish(5) }, "EPOCH_CHANGED 5"},
}

// A new request gets the same frames and gaps over every transport, whoever else is connected.
func TestStarts_CachesChangeNoAnswer(t *testing.T) {
	t.Parallel()
	servicetest.OnEachStore(t, nil, func(t *testing.T, db servicetest.Database) {
		s := newShell(t).serve("--store", db.URL)
		edge := s.start(edgeOnFreePort)
		awaitHealth(t, edge.url(), http.StatusOK, "")
		f := startsFixture{db: db, shell: s.shell, client: clienttest.New(t, s.address), sseURLs: []string{s.url(), edge.url()}}
		for _, state := range streamStates {
			if state.needsSQL && !db.Has(servicetest.SQL) {
				continue
			}
			t.Run(state.name, func(t *testing.T) {
				f.t, f.shell.t = t, t
				var alone map[string]string
				for _, others := range []string{"none", "live", "replayed"} {
					f.stream = clientlib.Stream{Channel: state.name + "." + others, Scope: "s"}
					epoch := f.fill(others)
					state.change(f)
					answers := f.answers(epoch)
					if others == "none" {
						alone = answers
					}
					assert.Equal(t, state.want, answers["after 0"], "other subscribers: %s", others)
					assert.Equal(t, alone, answers, "other subscribers: %s", others)
				}
			})
		}
	})
}

func (f startsFixture) run(format string) { f.shell.mustRun(fmt.Sprintf(format, f.stream.Channel)) }

func (f startsFixture) publish(n int) clientlib.Position {
	return clienttest.PublishFrame(f.t, f.client, clientlib.FrameInput{Stream: f.stream, Payload: fmt.Append(nil, n)})
}

func (f startsFixture) trim(through int) {
	pgtest.Exec(f.t, pgtest.Dial(f.t, f.db.URL), "select fanfare.trim_stream($1, 's', $2)", f.stream.Channel, through)
}

// fill publishes the frames 1 to 4, and returns their epoch. Unless others is "none", it leaves
// browsers connected that have received these frames.
func (f startsFixture) fill(others string) (epoch uint64) {
	var browsers []eventStream
	connectIf := func(mode string) {
		for _, base := range f.sseURLs {
			if others == mode {
				browsers = append(browsers, openEvents(f.t, base+"/v1/events/"+f.stream.Channel+"/s"))
			}
		}
	}
	connectIf("live")
	for n := 1; n <= 4; n++ {
		epoch = f.publish(n).Epoch
	}
	connectIf("replayed")
	for _, b := range browsers {
		b.await("^data: 4$")
	}
	return epoch
}

// answers returns the frames and gap reasons for each kind of start. It fails the test unless all
// transports agree.
func (f startsFixture) answers(epoch uint64) map[string]string {
	answers := map[string]string{}
	ask := func(name string, start clientlib.Start, query string) {
		// The SSE requests come first, so that no other request can have updated the servers.
		var overSSE []string
		for _, base := range f.sseURLs {
			overSSE = append(overSSE, f.readEvents(base, query))
		}
		answers[name] = f.subscribe(start)
		assert.Equal(f.t, []string{answers[name], answers[name]}, overSSE, "%s, %s: replica and edge", f.stream, name)
	}
	positions := map[string]clientlib.Position{"after 0-0": {}, "after another epoch": {Epoch: epoch ^ 1, Sequence: 2}}
	for sequence := range uint64(6) {
		positions[fmt.Sprint("after ", sequence)] = clientlib.Position{Epoch: epoch, Sequence: sequence}
	}
	for name, p := range positions {
		ask(name, clientlib.After(p), "after="+p.String())
		assert.Equal(f.t, answers[name], f.readFrames(&p), "%s, %s: ReadFrames", f.stream, name)
	}
	ask("live", clientlib.Live(), "from=live")
	ask("last 1", clientlib.Last(1), "last=1")
	ask("last 3", clientlib.Last(3), "last=3")
	ask("oldest", clientlib.Oldest(), "from=oldest")
	assert.Equal(f.t, answers["oldest"], f.readFrames(nil), "%s, oldest: ReadFrames", f.stream)
	return answers
}

func (f startsFixture) subscribe(start clientlib.Start) string {
	ctx := clienttest.Context(f.t)
	subscription := f.client.Subscribe(ctx, f.stream, start)
	defer subscription.Close()
	var got []string
	for {
		event, err := subscription.Next(ctx)
		require.NoError(f.t, err)
		switch e := event.(type) {
		case *clientlib.Frame:
			got = append(got, string(e.Payload))
		case *clientlib.Gap:
			got = append(got, e.Reason.String())
		case *clientlib.CaughtUp:
			return strings.Join(got, " ")
		}
	}
}

func (f startsFixture) readFrames(after *clientlib.Position) string {
	page, err := f.client.ReadFrames(clienttest.Context(f.t), f.stream, clientlib.ReadOptions{After: after})
	require.NoError(f.t, err)
	var got []string
	if page.Gap != nil {
		got = append(got, page.Gap.Reason.String())
	}
	for _, frame := range page.Frames {
		got = append(got, string(frame.Payload))
	}
	return strings.Join(got, " ")
}

var frameOrGapPattern = regexp.MustCompile(`^data: (?:(\d)$|.*"reason":"(\w+)")`)

func (f startsFixture) readEvents(base, query string) string {
	response := httpDo(f.t, http.MethodGet, base+"/v1/events/"+f.stream.Channel+"/s?"+query)
	defer response.Body.Close()
	require.Less(f.t, response.StatusCode, 300)
	var got []string
	for lines := bufio.NewScanner(response.Body); lines.Scan() && lines.Text() != "event: fanfare.caught_up"; {
		if match := frameOrGapPattern.FindStringSubmatch(lines.Text()); match != nil {
			got = append(got, match[1]+match[2])
		}
	}
	return strings.Join(got, " ")
}
