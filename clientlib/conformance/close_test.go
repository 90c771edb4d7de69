//go:build e2e

package conformance_test

import (
	"strconv"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/clienttest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// TestClose checks that closing a client stores the frames that its publisher has queued, or fails.
func TestClose(t *testing.T) {
	queue := func(a *agent, eventType string, ignoreResult bool) {
		a.send(message{
			"op": "publish_pipelined", "id": "p", "channel": "c", "scope": "s", "payload": "",
			"event_type": eventType, "idempotency_key": eventType, "ignore_result": ignoreResult,
		})
	}
	closeClient := func(a *agent) message {
		a.send(message{"op": "close", "id": "close"})
		return a.next("close")
	}
	const reserved = "fanfare.gap" // an event type that only the server rejects
	for name, command := range agentCommands(t) {
		run := func(test string, body func(*testing.T, *servicetest.Replica, *agent)) {
			t.Run(name+"/"+test, func(t *testing.T) {
				t.Parallel()
				server := servicetest.Start(t, clienttest.MemoryStore)
				body(t, server, startAgent(t, command, []string{server.Addr}, false, nil))
			})
		}
		run("stores the queued frames", func(t *testing.T, server *servicetest.Replica, a *agent) {
			const frames = 200
			for i := range frames {
				queue(a, strconv.Itoa(i), true)
			}
			require.Equal(t, "result", closeClient(a).text("event"))
			response, err := server.Client.GetStream(t.Context(), &fanfarev1.GetStreamRequest{Channel: "c", Scope: "s"})
			require.NoError(t, err)
			require.EqualValues(t, frames, response.GetStream().GetHead().GetSequence())
		})
		run("fails if a queued frame fails", func(t *testing.T, _ *servicetest.Replica, a *agent) {
			queue(a, reserved, true)
			require.Equal(t, "INVALID_ARGUMENT/INVALID_FIELD", formatError(closeClient(a)))
		})
		run("fails if a frame has failed unnoticed", func(t *testing.T, _ *servicetest.Replica, a *agent) {
			queue(a, reserved, true)
			// Nothing shows the failure, but these round trips give it time to arrive.
			for range 10 {
				a.send(message{"op": "publish", "id": "marker", "channel": "c", "scope": "other", "payload": ""})
				require.Equal(t, "published", a.next("marker").text("event"))
			}
			require.Equal(t, "INVALID_ARGUMENT/INVALID_FIELD", formatError(closeClient(a)))
		})
		run("does not repeat an error", func(t *testing.T, _ *servicetest.Replica, a *agent) {
			queue(a, reserved, false)
			require.Equal(t, "error", a.next("p").text("event"))
			require.Equal(t, "result", closeClient(a).text("event"))
		})
		for _, outage := range []string{"refuses connections", "does not answer"} {
			t.Run(name+"/fails if the server "+outage, func(t *testing.T) {
				t.Parallel()
				address := testenv.FreeAddress(t)
				if outage == "does not answer" {
					proxy := pgtest.Proxy(t, servicetest.Start(t, clienttest.MemoryStore).Addr)
					proxy.Blackhole(pgtest.BothWays)
					address = proxy.Addr()
				}
				a := launchAgent(t, command, message{"op": "connect", "targets": []string{address}, "timeout_ms": time.Second.Milliseconds()})
				queue(a, "own-key", true) // a generated key would limit the retries by itself
				require.Equal(t, "error", closeClient(a).text("event"))
			})
		}
	}
}
