//go:build e2e

package console_test

import (
	"context"
	"encoding/json"
	"net/http"
	"os"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/clientlib"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/browsertest"
	"github.com/fanfare-io/fanfare/service/servicetest/clienttest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

const memoryStore = "sqlite::memory:"

func TestMain(m *testing.M) {
	code := browsertest.Run(runFunc(func() int { return pgtest.Run(m) }))
	os.Exit(code)
}

// runFunc gives a function a Run method, so that it can stand in for a *testing.M.
type runFunc func() int

func (r runFunc) Run() int { return r() }

// server is a "fanfare serve" process.
type server struct {
	t       testing.TB
	process *servicetest.Process
	// url is the HTTP origin, without a trailing slash.
	url    string
	client *clientlib.Client
	tasks  fanfarev1.TaskServiceClient
}

func serve(t testing.TB, store string, flags ...string) *server {
	t.Helper()
	process, address := servicetest.Serve(t, append([]string{"--store", store}, flags...)...)
	banner, err := process.AwaitOutput(t.Context(), `console on (http://[^/]+)/`)
	require.NoError(t, err)
	conn := clienttest.Connect(t, []string{address})
	s := &server{t: t, process: process, url: banner[1], client: clientlib.New(conn, clientlib.WithSession()), tasks: fanfarev1.NewTaskServiceClient(conn)}
	t.Cleanup(func() { _ = s.client.Close() })
	return s
}

func (s *server) publish(frame clientlib.FrameInput) {
	s.t.Helper()
	_, err := s.client.Publish(s.t.Context(), frame)
	require.NoError(s.t, err)
}

// addDeadTask enqueues a task, fails its only attempt and returns its ID.
func (s *server) addDeadTask(channel, group, payload, message string) int64 {
	s.t.Helper()
	return s.addFailedTask(channel, group, payload, message, 1)
}

// addFailedTask enqueues a task, fails its first attempt and returns its ID.
func (s *server) addFailedTask(channel, group, payload, message string, maxAttempts uint32) int64 {
	s.t.Helper()
	ctx := s.t.Context()
	enqueued, err := s.tasks.Enqueue(ctx, &fanfarev1.EnqueueRequest{Channel: channel, Group: group, Payload: []byte(payload), MaxAttempts: maxAttempts})
	require.NoError(s.t, err)
	id := enqueued.GetTaskId()
	claimed, err := s.tasks.ClaimTask(ctx, &fanfarev1.ClaimTaskRequest{TaskId: id})
	require.NoError(s.t, err)
	_, err = s.tasks.FailTask(ctx, &fanfarev1.FailTaskRequest{TaskId: id, LeaseToken: claimed.GetClaim().GetLeaseToken(), Error: message})
	require.NoError(s.t, err)
	return id
}

func textFrame(channel, scope, payload string) clientlib.FrameInput {
	return clientlib.FrameInput{
		Stream: clientlib.Stream{Channel: channel, Scope: scope}, Payload: []byte(payload), ContentType: "text/plain",
	}
}

// subscribe opens n subscriptions that last until stop is called or the test ends.
func (s *server) subscribe(stream clientlib.Stream, n int) (stop func()) {
	s.t.Helper()
	ctx, cancel := context.WithCancel(context.Background())
	var group sync.WaitGroup
	subscribed := make(chan struct{}, n)
	for range n {
		group.Go(func() {
			signalSubscribed := sync.OnceFunc(func() { subscribed <- struct{}{} })
			for event, err := range s.client.Subscribe(ctx, stream, clientlib.Live()).All(ctx) {
				if err != nil {
					return
				}
				if _, ok := event.(*clientlib.Subscribed); ok {
					signalSubscribed()
				}
			}
		})
	}
	stop = func() {
		cancel()
		group.Wait()
	}
	s.t.Cleanup(stop)
	for range n {
		select {
		case <-subscribed:
		case <-time.After(testenv.Timeout):
			s.t.Fatalf("timed out opening %d subscriptions to %v", n, stream)
		}
	}
	return stop
}

// openConsole opens the console at a route such as "#/streams".
func (s *server) openConsole(browser *browsertest.Browser, route string) *browsertest.Page {
	s.t.Helper()
	page := browser.Open(s.url + "/console/" + route)
	page.Wait("the console to load", `document.querySelector("main")`)
	return page
}

func (s *server) getJSON(path string, document any) {
	s.t.Helper()
	request, err := http.NewRequestWithContext(s.t.Context(), http.MethodGet, s.url+path, http.NoBody)
	require.NoError(s.t, err)
	response, err := http.DefaultClient.Do(request)
	require.NoError(s.t, err)
	defer response.Body.Close()
	require.NoError(s.t, json.NewDecoder(response.Body).Decode(document))
}
