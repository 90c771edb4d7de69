//go:build e2e

package conformance_test

import (
	"encoding/base64"
	"net/http"
	"net/http/httptest"
	"regexp"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"

	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/auth"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/clienttest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

const (
	shortIdleTimeout   = 3 * time.Second
	shortTokenLifetime = 5 * time.Second
	// longHandler outlasts two tokens and several idle timeouts.
	longHandler = 2*shortTokenLifetime + time.Second
)

// interruptions each disturb a subscription, a live map, a presence watch, a publisher and two workers.
var interruptions = map[string]func(*application){
	"none": func(a *application) {
		a.start()
		a.awaitLongTask()
		a.checkCalls()
		calls, _ := a.proxy.count("Work")
		require.Equal(a.t, 2, calls, "a worker reconnected")
	},
	"silence": func(a *application) {
		a.start()
		a.proxy.breakCalls(true)
		a.checkRecovery("idle timeout")
	},
	"403": func(a *application) { a.checkRefusal(http.StatusForbidden) },
	"404": func(a *application) { a.checkRefusal(http.StatusNotFound) },
	"refusal without text": func(a *application) {
		a.send("work", "idle", message{"group": "idle"})
		a.startTask("idle")
		a.proxy.refuse(refuseWithoutText, allMethods)
		a.proxy.breakCalls(false)
		statusCode := regexp.MustCompile(`(?i)worker.*permission_?denied`)
		testenv.Eventually(a.t, "a log line with the status code", func() bool { return statusCode.MatchString(a.agent.stderr.String()) })
	},
	// A load balancer forgets a silent connection, and the next call then has an unknown outcome.
	"no calls": func(a *application) {
		a.send("publish", "first", message{"payload": ""})
		a.next("first", "published")
		testenv.Eventually(a.t, "two keepalive pings", func() bool { return a.proxy.idlePings.Load() >= 2 })
		a.send("publish", "second", message{"payload": "", "ephemeral": true})
		a.next("second", "published")
	},
	"404 while a watch reloads": func(a *application) {
		a.proxy.refuse(http.StatusNotFound, func(method string) bool { return method != "GetPresence" })
		a.send("watch_presence", "watch", message{})
		a.next("watch", "presence")
		a.awaitRefusals(a.subscribeMethod, 1)
		a.proxy.refuse(http.StatusNotFound, allMethods)
		a.awaitRefusals("GetPresence", 1)
		a.proxy.refuse(0, nil)
		a.checkWatch()
	},
	"404 from the start": func(a *application) {
		a.proxy.refuse(http.StatusNotFound, allMethods)
		for _, op := range []string{"subscribe", "watch", "watch_presence", "work", "publish_pipelined"} {
			a.send(op, op, message{"start": message{"oldest": true}, "group": "g", "payload": ""})
			failure := a.next(op, "error")
			if op == "publish_pipelined" && failure.text("reason") == "OUTCOME_UNKNOWN" {
				// grpcio sometimes reports only the stream reset that follows a 404. That attempt
				// may have published the frame, so the next attempt's 404 is wrapped.
				require.Empty(a.t, a.agent.stderr.Lines("publisher", "404"), "the publisher retried a 404")
				continue
			}
			require.Equal(a.t, "UNIMPLEMENTED/", formatError(failure), op)
		}
	},
	"tokens expire": func(a *application) {
		a.issuer.setLifetime(shortTokenLifetime)
		a.start()
		a.awaitLongTask()
		a.checkRecovery("expired")
	},
	"token callback fails": func(a *application) {
		a.start()
		a.issuer.failing.Store(true)
		a.proxy.breakCalls(false)
		a.publish()
		a.awaitLog("publisher", "get token")
		a.awaitLog("worker", "get token")
		a.issuer.failing.Store(false)
		a.checkRecovery("get token")
	},
	"token callback hangs": func(a *application) {
		a.start()
		a.issuer.hangs.Store(4)
		a.proxy.breakCalls(false)
		a.checkRecovery("get token")
	},
}

// TestInterruptions checks that a call that has worked keeps trying.
func TestInterruptions(t *testing.T) {
	for name, command := range agentCommands(t) {
		t.Run(name, func(t *testing.T) {
			modes := []string{"Subscribe"}
			if startAgent(t, command, []string{"127.0.0.1:1"}, false, nil).supports("session") {
				modes = append(modes, "Session")
			}
			var cases sync.WaitGroup // they mostly wait, so -parallel should not limit them
			defer cases.Wait()
			for _, mode := range modes {
				for name, run := range interruptions {
					cases.Go(func() {
						t.Run(mode+"/"+name, func(t *testing.T) { run(newApplication(t, command, mode)) })
					})
				}
			}
		})
	}
}

// application is an agent that reaches a server of its own through a faultProxy.
type application struct {
	t               *testing.T
	agent           *agent
	proxy           *faultProxy
	issuer          *tokenIssuer
	subscribeMethod string
	// streams and tasks bypass the proxy.
	streams fanfarev1.FanfareServiceClient
	tasks   fanfarev1.TaskServiceClient

	published, received, members int
	liveMap                      liveMap
}

// startAuthServer starts a server that accepts the tokens of signToken.
func startAuthServer(t *testing.T) *servicetest.Replica {
	key, err := auth.ParseSecret("", []byte(jwtSecret))
	require.NoError(t, err)
	verifier, err := auth.NewVerifier(t.Context(), auth.Config{Keys: []auth.Key{key}, Leeway: -1})
	require.NoError(t, err)
	return servicetest.Start(t, "sqlite::memory:", func(c *servicetest.Config) {
		c.Service.Verifier, c.Service.Heartbeat = verifier, shortIdleTimeout/10
	})
}

func newApplication(t *testing.T, command []string, subscribeMethod string) *application {
	server := startAuthServer(t)
	conn := clienttest.Connect(t, []string{server.Addr}, grpc.WithPerRPCCredentials(bearerToken(signToken(t, "", time.Hour))))
	a := &application{
		t: t, proxy: startFaultProxy(t, server.Addr), issuer: &tokenIssuer{t: t, lifetime: time.Hour}, subscribeMethod: subscribeMethod,
		streams: fanfarev1.NewFanfareServiceClient(conn), tasks: fanfarev1.NewTaskServiceClient(conn),
	}
	issuer := httptest.NewServer(a.issuer)
	t.Cleanup(issuer.Close)
	a.agent = launchAgent(t, command, message{
		"op": "connect", "targets": []string{strings.Replace(a.proxy.address, "127.0.0.1", "localhost", 1)},
		"session": subscribeMethod == "Session", "token_url": issuer.URL, "idle_timeout_ms": shortIdleTimeout.Milliseconds(),
	})
	return a
}

// start opens each kind of call, and gives one of the workers a long task.
func (a *application) start() {
	a.send("subscribe", "subscription", message{"start": message{"oldest": true}})
	a.send("watch_presence", "watch", message{})
	a.send("watch", "map", message{})
	a.send("work", "idle", message{"group": "idle"})
	a.send("work", "busy", message{"group": "busy", "handler_ms": longHandler.Milliseconds()})
	a.next("watch", "presence")
	a.startTask("busy")
	a.checkCalls()
}

func (a *application) checkRefusal(status int) {
	a.start()
	a.proxy.refuse(status, allMethods)
	a.proxy.breakCalls(false)
	a.publish()
	a.awaitRefusals(a.subscribeMethod, 3)
	a.awaitRefusals("Watch", 3)
	a.awaitRefusals("Work", 3)
	a.awaitRefusals("PublishPipeline", 2)
	a.awaitLog(strconv.Itoa(status)) // grpcio reports some 404s only as a removed stream
	a.proxy.refuse(0, nil)
	a.checkRecovery(strconv.Itoa(status))
}

func (a *application) checkRecovery(loggedCause string) {
	a.checkCalls()
	a.awaitLongTask()
	a.awaitLog(loggedCause)
}

// checkCalls passes something new through each kind of call.
func (a *application) checkCalls() {
	a.publish()
	for ; a.received < a.published; a.received++ {
		a.next("publisher", "published")
		require.Equal(a.t, numberedPayload(a.received), a.next("subscription", "frame").text("payload"))
	}
	for a.liveMap.field("s", "payload") != numberedPayload(a.published-1) {
		a.liveMap.apply(a.t, a.next("map", "map"))
	}
	a.checkWatch()
	a.startTask("idle")
}

func (a *application) publish() {
	for range 3 {
		a.send("publish_pipelined", "publisher", message{"payload": numberedPayload(a.published)})
		a.published++
	}
}

func numberedPayload(n int) string { return base64.StdEncoding.EncodeToString([]byte(strconv.Itoa(n))) }

func (a *application) checkWatch() {
	a.members++
	name := strconv.Itoa(a.members)
	_, err := a.streams.ReportPresence(a.t.Context(), &fanfarev1.ReportPresenceRequest{
		Holder: uint64(a.members), Sequence: 1,
		Changes: []*fanfarev1.PresenceChange{{Channel: "c", Scope: "s", Member: &fanfarev1.Member{Name: name}}},
	})
	require.NoError(a.t, err)
	var joined []any
	for len(joined) == 0 { // an earlier member's lease may have ended
		joined, _ = a.next("watch", "presence")["joined"].([]any)
	}
	require.Equal(a.t, []any{map[string]any{"name": name, "info": ""}}, joined)
}

func (a *application) startTask(group string) {
	_, err := a.tasks.Enqueue(a.t.Context(), &fanfarev1.EnqueueRequest{Channel: "c", Group: group})
	require.NoError(a.t, err)
	a.next(group, "task")
}

// awaitLongTask checks that the task's first attempt succeeds, so its handler was not canceled.
func (a *application) awaitLongTask() {
	testenv.Eventually(a.t, "the long task to complete", func() bool {
		time.Sleep(100 * time.Millisecond) // many cases poll at once
		response, err := a.tasks.ListTasks(a.t.Context(), &fanfarev1.ListTasksRequest{Channel: "c", Group: "busy"})
		require.NoError(a.t, err)
		task := response.GetTasks()[0]
		require.EqualValues(a.t, 1, task.GetAttempt())
		return task.GetState() == fanfarev1.TaskState_TASK_STATE_COMPLETED
	})
}

func (a *application) awaitRefusals(method string, calls int) {
	testenv.Eventually(a.t, "refusals of "+method, func() bool {
		_, refused := a.proxy.count(method)
		return refused >= calls
	})
}

func (a *application) awaitLog(substrings ...string) {
	testenv.Eventually(a.t, "a log line with "+strings.Join(substrings, " and "), func() bool {
		return len(a.agent.stderr.Lines(substrings...)) > 0
	})
}

func (a *application) send(op, id string, command message) {
	command["op"], command["id"], command["channel"], command["scope"], command["prefix"] = op, id, "c", "s", "s"
	a.agent.send(command)
}

// next returns a call's next event of the given kind. It skips the notices of a reconnect.
func (a *application) next(id, kind string) message {
	a.t.Helper()
	for deadline := time.Now().Add(testenv.Timeout); ; {
		event := a.agent.nextWithin(time.Until(deadline), id)
		if event.text("event") == kind {
			return event
		}
		require.Contains(a.t, []string{"interrupted", "subscribed", "caught_up"}, event.text("event"), event)
	}
}
