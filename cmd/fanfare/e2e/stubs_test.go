//go:build e2e

package e2e

import (
	"cmp"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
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
    def __init__(self, request, real=stub.Subscribe):
        call = real(request)
        self.cancel, self.responses = call.cancel, pause_at_kill_points(call)

    def __next__(self):
        return next(self.responses)

stub.Subscribe = Call
follow()
print("duplicate:", publish(b"lost reply").duplicate)

timer = threading.Timer
threading.Timer = lambda seconds, cancel: timer(seconds / 100, cancel)
try:
    list(responses(Call(pb.SubscribeRequest(channel="silent"))))
except grpc.RpcError as error:
    print("silence:", error.code().value[0])
`

// The guide's code runs with freshly generated stubs, behind a proxy that stands for a load balancer.
func TestDocs_GeneratedStubs(t *testing.T) {
	t.Parallel()
	python, err := exec.LookPath(cmp.Or(os.Getenv("FANFARE_TEST_GRPCIO_TOOLS"), "python3"))
	require.NoError(t, err)
	guide, err := os.ReadFile(filepath.Join(testenv.Root(t), "docs/guides/stubs.md"))
	require.NoError(t, err)
	code := map[string]string{}
	for _, block := range regexp.MustCompile("(?s)```(\\w+)\n(.*?)```").FindAllStringSubmatch(string(guide), -1) {
		code[block[1]] += block[2]
	}
	dir := t.TempDir()
	require.NoError(t, os.CopyFS(filepath.Join(dir, "proto"), os.DirFS(filepath.Join(testenv.Root(t), "proto"))))
	generate := exec.Command(python, strings.Fields(code["sh"])[1:]...)
	generate.Dir = dir
	output(t, generate)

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
	script := exec.Command(python, "-u", "-c", strings.ReplaceAll(code["python"], "127.0.0.1:7420", proxy.Addr())+stubsDriver)
	script.Dir = dir
	subscriber := servicetest.Launch(t, script)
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
	_, err = client.CloseStream(t.Context(), &fanfarev1.CloseStreamRequest{Channel: "orders"})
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
