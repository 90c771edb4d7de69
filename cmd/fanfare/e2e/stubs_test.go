//go:build e2e

package e2e

import (
	"cmp"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/codes"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// stubsDriver runs the functions of the guide. At each kill point, it discards the call's
// remaining responses, as if they were still in the replica when the test kills it.
const stubsDriver = `
kill_points = [
    ("before the first frame", lambda r: r.HasField("subscribed")),
    ("after an ephemeral frame", lambda r: r.frames and r.frames[-1].ephemeral),
    ("after a replay", lambda r: r.HasField("caught_up")),
    ("before a gap", lambda r: r.HasField("subscribed")),
]

def pause_at_kill_points(call):
    for response in call:
        yield response
        if kill_points and kill_points[0][1](response):
            print("kill", kill_points.pop(0)[0])
            for _ in call:
                pass

class Call:
    def __init__(self, request, metadata=None, real=stub.Subscribe):
        call = real(request, metadata=metadata)
        self.cancel, self.responses = call.cancel, pause_at_kill_points(call)

    def __next__(self):
        return next(self.responses)

stub.Subscribe = Call
follow(pb.SubscribeRequest(channel="orders", live=True))
print("duplicate:", publish(b"lost reply").duplicate)

timer = threading.Timer
threading.Timer = lambda seconds, cancel: timer(seconds / 100, cancel)
try:
    list(responses(Call(pb.SubscribeRequest(channel="silent"))))
except grpc.RpcError as error:
    print("silence:", error.code().value[0])
`

// stubsProject is a directory with freshly generated stubs, in which the guide's code runs.
type stubsProject struct {
	t                 *testing.T
	python, dir, code string
}

func newStubsProject(t *testing.T) stubsProject {
	python, err := exec.LookPath(cmp.Or(os.Getenv("FANFARE_TEST_GRPCIO_TOOLS"), "python3"))
	require.NoError(t, err)
	p := stubsProject{t: t, python: python, dir: t.TempDir()}
	p.code = strings.Join(testenv.ReadDoc(t, stubsGuide).Blocks("python"), "")
	require.NoError(t, os.CopyFS(filepath.Join(p.dir, "proto"), os.DirFS(filepath.Join(testenv.Root(t), "proto"))))
	generate := exec.Command(python, p.arguments("python")...)
	generate.Dir = p.dir
	output(t, generate)
	return p
}

const stubsGuide = "docs/guides/stubs.md"

// arguments returns the arguments of the guide's first command for a program, without any redirection.
func (p stubsProject) arguments(program string) []string {
	command := regexp.MustCompile("^" + program + " ([^>\n]*)")
	for _, block := range testenv.ReadDoc(p.t, stubsGuide).Blocks("sh") {
		if match := command.FindStringSubmatch(block); match != nil {
			return strings.Fields(match[1])
		}
	}
	require.FailNow(p.t, "command not found", "the guide does not run %s", program)
	return nil
}

func (p stubsProject) setToken(token string) {
	path := filepath.Join(p.dir, "token")
	require.NoError(p.t, os.WriteFile(path+".new", []byte(token), 0o600))
	require.NoError(p.t, os.Rename(path+".new", path))
}

func (p stubsProject) start(address, driver string) *servicetest.Process {
	script := exec.Command(p.python, "-u", "-c", strings.ReplaceAll(p.code, "127.0.0.1:7420", address)+driver)
	script.Dir = p.dir
	return servicetest.Launch(p.t, script)
}

func TestDocs_GeneratedStubsWithoutAuthentication(t *testing.T) {
	t.Parallel()
	_, address := serveInMemory(t)
	script := newStubsProject(t).start(address, `
publish(b"paid")
stub.SealStream(pb.SealStreamRequest(channel="orders"))
follow(pb.SubscribeRequest(channel="orders"))`)
	require.NoError(t, script.AwaitExit(t.Context()), script.Log())
	require.Equal(t, []string{"paid"}, script.Stdout.Lines())
}

func TestDocs_GeneratedStubsWithTokens(t *testing.T) {
	t.Parallel()
	p := newStubsProject(t)
	secret := filepath.Join(p.dir, "secret")
	require.NoError(t, os.WriteFile(secret, []byte(strings.Repeat("s", 32)), 0o600))
	_, address := serveInMemory(t, "--jwt-secret-file", secret, "--jwt-leeway", "1ms")
	issueToken := func(expiresIn string) {
		args := p.arguments("fanfare")
		args[slices.Index(args, "--expires-in")+1] = expiresIn
		cmd := servicetest.Command(t, args...)
		cmd.Dir = p.dir
		p.setToken(output(t, cmd))
	}
	const follow = `follow(pb.SubscribeRequest(channel="orders"))`

	// An invalid token gets one more attempt.
	p.setToken("invalid")
	refused := p.start(address, follow)
	require.Error(t, refused.AwaitExit(t.Context()))
	require.Equal(t, 1, strings.Count(refused.Log(), "resuming after UNAUTHENTICATED"), refused.Log())

	// An expired token does not end the loop, and a key of the caller's own is not marked as generated.
	issueToken("3s")
	subscriber := p.start(address, follow)
	awaitOutput(t, subscriber, "(?s)(resuming after UNAUTHENTICATED.*){2}")
	issueToken("1h")
	publisher := p.start(address, `
real_publish = stub.Publish
stub.Publish = lambda request, metadata: print(request.frame.generated_key, real_publish(request, metadata=metadata).duplicate)
for payload, key in (b"paid", "4711-paid"), (b"paid", "4711-paid"), (b"shipped", None):
    publish(payload, key)`)
	require.NoError(t, publisher.AwaitExit(t.Context()))
	require.Equal(t, []string{"False False", "False True", "True False"}, publisher.Stdout.Lines())
	awaitOutput(t, subscriber, "shipped")
	require.Equal(t, []string{"paid", "shipped"}, subscriber.Stdout.Lines())
}

// A stream that has 1,000 members refuses a join without RetryInfo, so the loop must not retry it.
func TestDocs_GeneratedStubsStopAtPermanentLimit(t *testing.T) {
	t.Parallel()
	_, address := serveInMemory(t)
	client := dialWithFastReconnect(t, address)
	for batch := range uint64(2) {
		request := &fanfarev1.ReportPresenceRequest{Holder: 1, Sequence: batch + 1}
		for i := range 500 {
			request.Changes = append(request.Changes, &fanfarev1.PresenceChange{Channel: "orders", Member: &fanfarev1.Member{Name: fmt.Sprint(batch, "-", i)}})
		}
		_, err := client.ReportPresence(t.Context(), request)
		require.NoError(t, err)
	}
	subscriber := newStubsProject(t).start(address, `follow(pb.SubscribeRequest(channel="orders", join=pb.Member(name="late")))`)
	require.Error(t, subscriber.AwaitExit(t.Context()))
	require.Contains(t, subscriber.Log(), "RESOURCE_EXHAUSTED")
	require.NotContains(t, subscriber.Log(), "resuming")
}

// The guide's code runs behind a proxy that stands for a load balancer.
func TestDocs_GeneratedStubs(t *testing.T) {
	t.Parallel()
	project := newStubsProject(t)
	flags := []string{"--store", pgtest.NewDatabase(t), "--backlog", "3"}
	_, address := servicetest.Serve(t, flags...)
	client := dialWithFastReconnect(t, address)
	publish := func(payloads ...string) {
		for _, payload := range payloads {
			frame := &fanfarev1.FrameInput{Channel: "orders", Payload: []byte(payload), Ephemeral: payload == "typing"}
			_, err := client.Publish(t.Context(), &fanfarev1.PublishRequest{Frame: frame})
			require.NoError(t, err)
		}
	}
	publish("old")
	replica, address := servicetest.Serve(t, flags...)
	proxy := pgtest.Proxy(t, address)
	proxy.HoldReply("lost reply")
	subscriber := project.start(proxy.Addr(), stubsDriver)
	kill := func(point string, missed ...string) {
		awaitOutput(t, subscriber, "kill "+point)
		publish(missed...)
		next, address := servicetest.Serve(t, flags...)
		proxy.SetTarget(t, address)
		replica.Kill()
		replica = next
	}

	kill("before the first frame", "1", "2")
	awaitOutput(t, subscriber, "(?m)^2$")
	publish("typing")
	kill("after an ephemeral frame", "3")
	kill("after a replay", "trimmed", "5", "6", "7")
	kill("before a gap")
	awaitOutput(t, subscriber, "(?m)^7$")
	_, err := client.CloseStream(t.Context(), &fanfarev1.CloseStreamRequest{Channel: "orders"})
	require.NoError(t, err)

	// The script's publish reopens the stream. Its reply is lost, so the service config retries it.
	headSequence := func() uint64 {
		response, err := client.GetStream(t.Context(), &fanfarev1.GetStreamRequest{Channel: "orders"})
		require.NoError(t, err)
		return response.GetStream().GetHead().GetSequence()
	}
	testenv.Eventually(t, "the frame is stored", func() bool { return headSequence() == 1 })
	proxy.Cut()
	require.NoError(t, subscriber.AwaitExit(t.Context()))
	require.EqualValues(t, 1, headSequence())
	require.Equal(t, []string{
		"kill before the first frame", "1", "2", "typing", "kill after an ephemeral frame", "3", "kill after a replay",
		"kill before a gap", "gap", "5", "6", "7", "duplicate: True", fmt.Sprintf("silence: %d", codes.Canceled),
	}, subscriber.Stdout.Lines())
}

func TestDocs_GeneratedStubsHaveKeepaliveOptionsOfPythonClient(t *testing.T) {
	t.Parallel()
	options := func(file string) map[string]string {
		content, err := os.ReadFile(filepath.Join(testenv.Root(t), file))
		require.NoError(t, err)
		found := map[string]string{}
		for _, match := range regexp.MustCompile(`\("(grpc\.[\w.]*(?:keepalive|ping)\w*)", (\w+)\)`).FindAllStringSubmatch(string(content), -1) {
			found[match[1]] = match[2]
		}
		require.NotEmpty(t, found, file)
		return found
	}
	guide := options("docs/guides/stubs.md")
	require.Equal(t, guide, options("examples/stubs/common.py"))
	for name, value := range options("clientlib/python/fanfare/_targets.py") {
		require.Contains(t, guide, name)
		if !strings.HasSuffix(name, "_ms") { // The client uses shorter times.
			require.Equal(t, value, guide[name], name)
		}
	}
}

func TestDocs_GeneratedStubsResumeAfterProxyResponse(t *testing.T) {
	t.Parallel()
	project := newStubsProject(t)
	// Connect for Node.js reports a broken connection as ABORTED without a reason. Here the proxy sends that status.
	grpcStatus := map[string]string{"OK": "0", "ABORTED": "10"}
	for code, status := range map[string]int{
		"UNIMPLEMENTED": http.StatusNotFound, "PERMISSION_DENIED": http.StatusForbidden, "OK": http.StatusOK, "ABORTED": http.StatusOK,
	} {
		t.Run(code, func(t *testing.T) {
			p := project
			p.t = t
			noRoute := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
				if status == http.StatusOK {
					w.Header().Set("Content-Type", "application/grpc")
					w.Header().Set("Grpc-Status", grpcStatus[code])
				}
				w.WriteHeader(status)
			}))
			noRoute.Config.Protocols = new(http.Protocols)
			noRoute.Config.Protocols.SetUnencryptedHTTP2(true)
			noRoute.Start()
			t.Cleanup(noRoute.Close)
			_, address := serveInMemory(t)
			proxy := pgtest.Proxy(t, address)
			const follow = `follow(pb.SubscribeRequest(channel="orders"))`
			subscriber := p.start(proxy.Addr(), `publish(b"before"); `+follow)
			awaitOutput(t, subscriber, "(?m)^before$")
			proxy.SetTarget(t, noRoute.Listener.Addr().String())
			proxy.Cut()
			awaitOutput(t, subscriber, "resuming after "+code)
			proxy.SetTarget(t, address)
			proxy.Cut()
			frame := &fanfarev1.FrameInput{Channel: "orders", Payload: []byte("after"), Seal: true}
			_, err := dialWithFastReconnect(t, address).Publish(t.Context(), &fanfarev1.PublishRequest{Frame: frame})
			require.NoError(t, err)
			require.NoError(t, subscriber.AwaitExit(t.Context()))
			require.Equal(t, []string{"before", "after"}, subscriber.Stdout.Lines())

			if status != http.StatusOK { // A subscription that has never worked has the wrong address.
				subscriber = p.start(noRoute.Listener.Addr().String(), follow)
				require.Error(t, subscriber.AwaitExit(t.Context()))
				require.Contains(t, subscriber.Log(), "StatusCode."+code)
			}
		})
	}
}

func TestDocs_GeneratedStubsReportGapAfterFeedWasDisabled(t *testing.T) {
	t.Parallel()
	_, address := serveInMemory(t)
	subscriber := newStubsProject(t).start(address, `
def set_policy(**limits):
    stub.SetPolicy(pb.SetPolicyRequest(policy=pb.Policy(channel="orders", **limits), update_mask={"paths": ["*"]}))

def responses(call, real=responses):
    for response in real(call):
        yield response
        if response.frames:
            set_policy(backlog=10)  # Disables the feed.

request = pb.SubscribeRequest(channel="fanfare.feed", scope="orders")
for payload in b"before", b"after":
    set_policy(feed_backlog=10)
    publish(payload)
    follow(request)
    publish(b"missed")`)
	require.NoError(t, subscriber.AwaitExit(t.Context()))
	require.Equal(t, []string{"before", "gap", "after"}, subscriber.Stdout.Lines())
}
