//go:build e2e && compat

package conformance_test

import (
	"cmp"
	"context"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"iter"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	gosse "github.com/tmaxmax/go-sse"
	"google.golang.org/grpc"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/clienttest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// TestPreviousRelease runs the clients and the edge of the previous release against new servers.
func TestPreviousRelease(t *testing.T) {
	source, oldBinary := testenv.PreviousRelease(t)
	newBinary, goAgent := testenv.Build(t, "cmd/fanfare"), filepath.Join(source, "bin", "goagent")
	output, err := exec.Command("go", "build", "-C", source, "-buildvcs=false", "-trimpath", "-o", goAgent, "./clientlib/conformance/goagent").CombinedOutput()
	require.NoError(t, err, "%s", output)
	commands := installAgents(t, source, goAgent)

	// Newer cases may require fixes that the old clients lack.
	t.Run("conformance", func(t *testing.T) {
		runSuite(t, commands, os.DirFS(filepath.Join(source, "clientlib", "conformance")))
	})
	for name, store := range map[string]string{"postgres": pgtest.NewDatabase(t), "sqlite": "sqlite:" + filepath.Join(t.TempDir(), "fanfare.db")} {
		t.Run("lifecycles on "+name, func(t *testing.T) {
			t.Parallel()
			d := startMixedDeployment(t, oldBinary, store, commands)
			d.checkLifecycles("upgrade", newBinary)
			d.checkLifecycles("steady", "")
			d.checkLifecycles("restart", newBinary)
			d.checkLifecycles("rollback", oldBinary)
			d.checkLifecycles("second-upgrade", newBinary)
		})
	}
}

// mixedDeployment is a server of either release, with clients and an edge of the previous release.
type mixedDeployment struct {
	t                           *testing.T
	store, address, edgeAddress string
	server                      *servicetest.Process
	client                      fanfarev1.FanfareServiceClient
	agents                      map[string]*agent
	lastID                      int
}

func startMixedDeployment(t *testing.T, oldBinary, store string, commands map[string][]string) *mixedDeployment {
	d := &mixedDeployment{t: t, store: store, address: pgtest.FreeAddress(t), edgeAddress: pgtest.FreeAddress(t), agents: map[string]*agent{}}
	targets := []string{d.address}
	d.startServer(oldBinary)
	d.client = fanfarev1.NewFanfareServiceClient(clienttest.Connect(t, targets,
		grpc.WithConnectParams(fastReconnect), grpc.WithDefaultCallOptions(grpc.WaitForReady(true))))
	d.launch(oldBinary, "edge", "--http", d.edgeAddress, "--server", d.address)
	for name, command := range commands {
		d.agents[name] = startAgent(t, command, targets, false, nil)
		if d.agents[name].supports("session") {
			d.agents[name+" session"] = startAgent(t, command, targets, true, nil)
		}
	}
	return d
}

func (d *mixedDeployment) launch(binary string, args ...string) *servicetest.Process {
	cmd := exec.Command(binary, args...)
	cmd.Env = []string{}
	process := servicetest.Launch(d.t, cmd)
	_, err := process.AwaitOutput(d.t.Context(), "serving")
	require.NoError(d.t, err)
	return process
}

func (d *mixedDeployment) startServer(binary string) {
	d.server = d.launch(binary, "serve", "--store", d.store, "--grpc", d.address, "--http", "off", "--drain-delay", "0")
}

// checkLifecycles subscribes to streams in every state, replaces the server with binary unless
// that is empty, and then follows each stream until it has closed and reopened.
func (d *mixedDeployment) checkLifecycles(channel, binary string) {
	subscribers := map[string]observers{}
	// Each scope is named after the stream's history.
	for _, history := range []string{"", "E", "P", "EC", "PC", "PCE", "PCP", "PCPC"} {
		scope := cmp.Or(history, "absent")
		d.apply(channel, scope, history)
		subscribers[scope] = d.subscribe(channel, scope, "")
		if strings.HasSuffix(history, "P") {
			subscribers[scope].expect("frame P")
		}
		subscribers[scope].expect("caught_up")
	}
	if binary != "" {
		require.NoError(d.t, d.server.Signal(os.Interrupt))
		require.NoError(d.t, d.server.AwaitExit(d.t.Context()))
		d.startServer(binary)
		for _, s := range subscribers {
			s.awaitReconnect()
		}
	}
	for scope, s := range subscribers {
		d.closeAndReopen(channel, scope, s)
	}
}

func (d *mixedDeployment) closeAndReopen(channel, scope string, early observers) {
	d.apply(channel, scope, "E")
	early.expect("frame E")

	// The edge adds this request to its existing subscription.
	late := d.subscribe(channel, scope, "")
	if strings.HasSuffix(scope, "P") {
		late.expect("frame P")
	}
	late.expect("caught_up")

	last := d.apply(channel, scope, "PC")
	early.expect("frame P", "closed")
	late.expect("frame P", "closed")

	d.apply(channel, scope, "P")
	resumed := d.subscribe(channel, scope, last)
	resumed.expect("gap EPOCH_CHANGED", "frame P", "caught_up")
	d.apply(channel, scope, "C")
	resumed.expect("closed")
}

// apply runs a script in which P publishes a durable frame, E publishes an ephemeral frame and C
// closes the stream. The letter is the payload. It returns the position of the last publish.
func (d *mixedDeployment) apply(channel, scope, script string) (position string) {
	for _, op := range []byte(script) {
		if op == 'C' {
			_, err := d.client.CloseStream(clienttest.Context(d.t), &fanfarev1.CloseStreamRequest{Channel: channel, Scope: scope})
			require.NoError(d.t, err)
			continue
		}
		response, err := d.client.Publish(clienttest.Context(d.t), &fanfarev1.PublishRequest{
			Frame: &fanfarev1.FrameInput{Channel: channel, Scope: scope, Payload: []byte{op}, Ephemeral: op == 'E'},
		})
		require.NoError(d.t, err)
		position = fmt.Sprintf("%d-%d", response.GetPosition().GetEpoch(), response.GetPosition().GetSequence())
	}
	return position
}

// subscribe subscribes with each client and through the edge, after a position or else from the
// oldest frame.
func (d *mixedDeployment) subscribe(channel, scope, after string) observers {
	start, query := message{"oldest": true}, "from=oldest"
	if after != "" {
		start, query = message{"after": after}, "after="+after
	}
	d.lastID++
	id := fmt.Sprintf("%s/%s #%d", channel, scope, d.lastID)
	all := observers{{d.t, "edge " + id, d.openEvents(channel + "/" + scope + "?" + query), after != ""}}
	for name, a := range d.agents {
		a.send(message{"op": "subscribe", "id": id, "channel": channel, "scope": scope, "start": start, "join": nil})
		all = append(all, &observer{d.t, name + " " + id, func() message { return a.next(id) }, after != ""})
	}
	return all
}

// openEvents returns a function that reads the edge's next event, in the format of the agents.
func (d *mixedDeployment) openEvents(path string) func() message {
	ctx, cancel := context.WithTimeout(d.t.Context(), 2*time.Minute)
	d.t.Cleanup(cancel)
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+d.edgeAddress+"/v1/events/"+path, nil)
	require.NoError(d.t, err)
	response, err := http.DefaultClient.Do(request)
	require.NoError(d.t, err)
	d.t.Cleanup(func() { _ = response.Body.Close() })
	require.Equal(d.t, http.StatusOK, response.StatusCode, path)
	next, stop := iter.Pull2(gosse.Read(response.Body, nil))
	d.t.Cleanup(stop)
	return func() message {
		event, err, ok := next()
		require.NoError(d.t, err, path)
		require.True(d.t, ok, "the response for %s ended", path)
		kind, isControl := strings.CutPrefix(event.Type, "fanfare.")
		if !isControl {
			return message{"event": "frame", "payload": base64.StdEncoding.EncodeToString([]byte(event.Data))}
		}
		m := message{"event": kind}
		require.NoError(d.t, json.Unmarshal([]byte(event.Data), &m))
		return m
	}
}

// observer reads the events of one subscription.
type observer struct {
	t       *testing.T
	name    string
	read    func() message
	resumes bool // the subscription has been away, so it may have missed ephemeral frames
}

// next summarizes the next event, as in "frame P", "gap TRIMMED" or "closed". It skips
// "subscribed" events and justified warnings about ephemeral frames.
func (o *observer) next() string {
	m := o.read()
	for m["event"] == "subscribed" || o.resumes && m["reason"] == "EPHEMERAL_MAYBE_MISSED" {
		m = o.read()
	}
	if m["listening"] == true {
		return "listening"
	}
	payload, err := base64.StdEncoding.DecodeString(m.text("payload"))
	require.NoError(o.t, err)
	return strings.TrimSpace(m.text("event") + " " + string(payload) + m.text("reason"))
}

type observers []*observer

// expect checks each subscription's next events, apart from changes of status.
func (all observers) expect(events ...string) {
	for _, o := range all {
		o.t.Helper()
		for _, want := range events {
			got := o.next()
			for got == "status" || got == "listening" {
				got = o.next()
			}
			require.Equal(o.t, want, got, o.name)
		}
	}
}

// awaitReconnect waits until each subscription has resumed. A browser stays connected to the
// edge, and sees only a change of status.
func (all observers) awaitReconnect() {
	for _, o := range all {
		o.resumes = true
		resumed := "caught_up"
		if strings.HasPrefix(o.name, "edge ") {
			resumed = "listening"
		}
		for got := o.next(); got != resumed; got = o.next() {
			require.Contains(o.t, []string{"interrupted", "status", "listening"}, got, o.name)
		}
	}
}
