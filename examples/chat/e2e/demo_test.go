//go:build e2e

// Package e2e tests the chat example with real replicas, nginx and Chromium.
package e2e

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/browsertest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

func TestMain(m *testing.M) {
	goleak.VerifyTestMain(runFunc(func() int {
		return browsertest.Run(runFunc(func() int { return pgtest.Run(m) }))
	}))
}

// runFunc adapts a function to the Run method of testing.M.
type runFunc func() int

func (f runFunc) Run() int { return f() }

// demo is a running "chat demo" process.
type demo struct {
	url     string
	process *servicetest.Process
}

var readyLine = regexp.MustCompile(`chat on (http://\S+)/`)

// startDemo runs "chat demo" until the test ends. By default, killed replicas stay down.
// Call startDemo before t.Parallel, because demos that start concurrently would race to
// pick ports and to create the same database role.
func startDemo(t *testing.T, args ...string) *demo {
	t.Helper()
	process, err := servicetest.StartProcess(exec.Command(testenv.Build(t, "examples/chat"), append([]string{
		"demo", "--database", pgtest.NewDatabase(t), "--site", "127.0.0.1:0", "--restart", "1h",
		"--fanfare", testenv.Build(t, "cmd/fanfare"), "--nginx-config", filepath.Join(testenv.Root(t), "deploy/nginx"),
	}, args...)...))
	require.NoError(t, err)
	d := &demo{process: process}
	t.Cleanup(func() {
		assert.NoError(t, d.stop())
		process.AssertNoPanic(t)
		if t.Failed() {
			t.Logf("chat demo:\n%s", process.Log())
		}
	})
	testenv.Eventually(t, "the demo is ready", func() bool { return readyLine.MatchString(process.Log()) })
	d.url = readyLine.FindStringSubmatch(process.Log())[1]
	return d
}

// stop sends SIGINT and waits for the demo to exit.
func (d *demo) stop() error {
	if err := d.process.Signal(syscall.SIGINT); err != nil && !errors.Is(err, os.ErrProcessDone) {
		return err
	}
	ctx, cancel := context.WithTimeout(context.Background(), testenv.Timeout)
	defer cancel()
	return d.process.AwaitExit(ctx)
}

var httpClient = &http.Client{Timeout: testenv.Timeout}

// request sends an HTTP request to the demo and returns the response's status code and
// body. The headers argument holds alternating names and values.
func (d *demo) request(t *testing.T, method, path, body string, headers ...string) (int, string) {
	t.Helper()
	r, err := http.NewRequestWithContext(t.Context(), method, d.url+path, strings.NewReader(body))
	require.NoError(t, err)
	for pair := range slices.Chunk(headers, 2) {
		r.Header.Set(pair[0], pair[1])
	}
	r.Host = r.Header.Get("Host")
	response, err := httpClient.Do(r)
	require.NoError(t, err)
	defer response.Body.Close()
	text, err := io.ReadAll(response.Body)
	require.NoError(t, err)
	return response.StatusCode, string(text)
}

// postAs posts one message. It is safe to call from any goroutine.
func (d *demo) postAs(author, room, body string) error {
	var b [16]byte
	rand.Read(b[:])
	key := fmt.Sprintf("%x-%x-%x-%x-%x", b[:4], b[4:6], b[6:8], b[8:10], b[10:])
	message := fmt.Sprintf(`{"key":%q,"author":%q,"body":%q}`, key, author, body)
	response, err := httpClient.Post(d.url+"/rooms/"+room+"/messages", "application/json", strings.NewReader(message))
	if err != nil {
		return err
	}
	defer response.Body.Close()
	if response.StatusCode != http.StatusCreated {
		return fmt.Errorf("post message: %s", response.Status)
	}
	return nil
}

func (d *demo) post(t *testing.T, room string, bodies ...string) {
	t.Helper()
	for _, body := range bodies {
		require.NoError(t, d.postAs("Ann", room, body))
	}
}

func (d *demo) token(t *testing.T, name string) string {
	t.Helper()
	status, body := d.request(t, http.MethodPost, "/token", fmt.Sprintf(`{"name":%q}`, name))
	require.Equal(t, http.StatusOK, status, body)
	var response struct{ Token string }
	require.NoError(t, json.Unmarshal([]byte(body), &response))
	return response.Token
}

// publishAs publishes a frame with the given JSON fields and the named user's token. It returns
// the HTTP status.
func (d *demo) publishAs(t *testing.T, name, fields string) int {
	t.Helper()
	status, _ := d.request(t, http.MethodPost, "/v1/publish", `{"frame": {`+fields+`}}`,
		"Content-Type", "application/json", "Authorization", "Bearer "+d.token(t, name))
	return status
}

// postTyping sends a typing notice whose payload falsely claims to be from Ann.
func (d *demo) postTyping(t *testing.T, room, name string) {
	t.Helper()
	fields := fmt.Sprintf(`"channel": "chat/typing", "scope": %q, "ephemeral": true, "payload": "{\"name\": \"Ann\"}"`, room)
	require.Equal(t, http.StatusOK, d.publishAs(t, name, fields))
}

// join keeps a user in a room until the test ends.
func (d *demo) join(t *testing.T, room, name string) {
	t.Helper()
	request, err := http.NewRequestWithContext(t.Context(), http.MethodGet, d.url+"/v1/events?channel=chat/messages&from=live&join=&scope="+room, http.NoBody)
	require.NoError(t, err)
	request.Header.Set("Authorization", "Bearer "+d.token(t, name))
	response, err := httpClient.Do(request)
	require.NoError(t, err)
	t.Cleanup(func() { _ = response.Body.Close() })
	require.Equal(t, http.StatusOK, response.StatusCode)
}

func (d *demo) kill(t *testing.T, replica string) {
	t.Helper()
	status, body := d.request(t, http.MethodPost, "/demo/replicas/"+replica+"/kill", "")
	require.Equal(t, http.StatusNoContent, status, body)
}

// replicaPIDs returns the PIDs of the running replicas by name.
func (d *demo) replicaPIDs(t *testing.T) map[string]int {
	t.Helper()
	_, body := d.request(t, http.MethodGet, "/demo/replicas", "")
	var states []struct {
		Name string
		PID  int
	}
	require.NoError(t, json.Unmarshal([]byte(body), &states), body)
	running := map[string]int{}
	for _, state := range states {
		if state.PID != 0 {
			running[state.Name] = state.PID
		}
	}
	return running
}

func TestDemo_RestartsReplicasAndStopsCleanly(t *testing.T) {
	d := startDemo(t, "--restart", "10ms")
	t.Parallel()
	oldPIDs := d.replicaPIDs(t)
	require.Len(t, oldPIDs, 3)
	d.kill(t, "B")
	var newPIDs map[string]int
	testenv.Eventually(t, "replica B restarts", func() bool {
		newPIDs = d.replicaPIDs(t)
		return len(newPIDs) == 3 && newPIDs["B"] != oldPIDs["B"]
	})
	require.Equal(t, oldPIDs["A"], newPIDs["A"])
	require.Equal(t, oldPIDs["C"], newPIDs["C"])
	testenv.Eventually(t, "the new PID is printed", func() bool {
		return strings.Contains(d.process.Log(), fmt.Sprintf("(pid %d)", newPIDs["B"]))
	})

	require.NoError(t, d.stop())
	for _, pid := range []int{oldPIDs["B"], newPIDs["A"], newPIDs["B"], newPIDs["C"]} {
		require.Error(t, syscall.Kill(pid, 0), "process %d is still running", pid)
	}
	_, err := httpClient.Get(d.url)
	require.Error(t, err, "nginx is still running")
}

func TestDemo_RestrictsAccess(t *testing.T) {
	d := startDemo(t)
	t.Parallel()
	status, _ := d.request(t, http.MethodPost, "/demo/replicas/D/kill", "")
	require.Equal(t, http.StatusNotFound, status)
	status, _ = d.request(t, http.MethodPost, "/demo/replicas/A/kill", "", "Sec-Fetch-Site", "cross-site")
	require.Equal(t, http.StatusForbidden, status)
	status, _ = d.request(t, http.MethodGet, "/rooms/lobby", "", "Host", "evil.example")
	require.Equal(t, http.StatusForbidden, status)

	for fields, want := range map[string]int{
		`"channel": "chat/messages", "scope": "lobby"`:                                                        http.StatusForbidden,
		`"channel": "chat/messages", "scope": "lobby", "ephemeral": true`:                                     http.StatusForbidden,
		`"channel": "chat/typing", "scope": "lobby"`:                                                          http.StatusForbidden,
		`"channel": "chat/typing", "scope": "missing", "ephemeral": true`:                                     http.StatusForbidden,
		`"channel": "chat/typing", "scope": "lobby", "ephemeral": true, "headers": {"fanfare.sender": "Ann"}`: http.StatusBadRequest,
	} {
		require.Equal(t, want, d.publishAs(t, "Mallory", fields), fields)
	}

	// nginx must not expose the rest of the API.
	publishBody := `{"frame": {"channel": "chat/messages", "scope": "lobby", "payload": "{}"}}`
	for _, path := range []string{
		"/v1/events/../streams", "/v1/events%2f..%2fstreams", "/window/a/v1/streams", "/v1/streams", "/v1/streams/close", "/v1/presence/report",
		"/fanfare.v1.FanfareService/Publish", "/grpc.health.v1.Health/Check",
	} {
		for _, method := range []string{http.MethodPost, http.MethodGet} {
			status, body := d.request(t, method, path, publishBody, "Content-Type", "application/json")
			require.Contains(t, []int{http.StatusNotFound, http.StatusMethodNotAllowed}, status, "%s %s", method, path)
			require.NotContains(t, body, `"code"`, "%s %s reached a replica", method, path)
		}
	}
	for path, want := range map[string]string{"/fanfare.js": "EventStreamParser", "/v1/events?channel=chat/messages&scope=lobby": "UNAUTHENTICATED"} {
		_, body := d.request(t, http.MethodGet, path, "")
		require.Contains(t, body, want, path)
	}
}
