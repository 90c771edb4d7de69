//go:build e2e

package conformance_test

import (
	"encoding/base64"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// TestOversizedFrame checks a frame that makes gRPC end the publisher's call. The frames before it
// have no idempotency keys, so the client must neither lose their results nor send them again.
func TestOversizedFrame(t *testing.T) {
	const earlierFrames = 1000
	for name, command := range agentCommands(t) {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			a := startAgent(t, command, []string{startAuthServer(t).Addr}, false, []duration{duration(time.Hour)})
			a.send(message{"op": "subscribe", "id": "sub", "channel": "c", "scope": "s", "start": message{"live": true}})
			require.Equal(t, "subscribed", a.next("sub").text("event"))
			require.Equal(t, "caught_up", a.next("sub").text("event"))
			publish := func(op, id string, size int) {
				a.send(message{
					"op": op, "id": id, "channel": "c", "scope": "s", "event_type": id, "ephemeral": true,
					"payload": base64.StdEncoding.EncodeToString(make([]byte, size)),
				})
			}
			for i := range earlierFrames {
				publish("publish_pipelined", strconv.Itoa(i), 1)
			}
			publish("publish_pipelined", "oversized", 10<<20)

			for i := range earlierFrames {
				require.Equal(t, "published", a.next(strconv.Itoa(i)).text("event"))
				require.Equal(t, strconv.Itoa(i), a.next("sub").text("event_type"))
			}
			require.Equal(t, "RESOURCE_EXHAUSTED", a.next("oversized").text("code"))
			publish("publish", "marker", 1)
			require.Equal(t, "published", a.next("marker").text("event"))
			require.Equal(t, "marker", a.next("sub").text("event_type"))
		})
	}
}

// TestRefreshAfterRejection checks that a subscription asks for a new token, even if an earlier one
// has failed because its refreshed token was rejected too.
func TestRefreshAfterRejection(t *testing.T) {
	for name, command := range agentCommands(t) {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			address := startAuthServer(t).Addr
			for _, session := range []bool{false, true} {
				a := launchAgent(t, command, message{"op": "connect", "targets": []string{address}, "tokens": true, "session": session})
				a.send(message{"op": "tokens", "tokens": []string{invalidToken, invalidToken + "2", signToken(t, "bob", time.Hour)}})
				require.Equal(t, "error UNAUTHENTICATED", callAsBob(a, "subscribe"))
				require.Equal(t, "subscribed ", callAsBob(a, "subscribe"))
				if !a.supports("session") {
					break
				}
			}
		})
	}
}

// TestSilentHost checks that publishes leave a host that has stopped answering, although they time
// out before a connection attempt or a keepalive ping does.
func TestSilentHost(t *testing.T) {
	server := startAuthServer(t).Addr
	for name, command := range agentCommands(t) {
		for _, connected := range []bool{false, true} {
			t.Run(fmt.Sprint(name, "/connected=", connected), func(t *testing.T) {
				t.Parallel()
				hosts := []*pgtest.ProxyServer{pgtest.Proxy(t, server), pgtest.Proxy(t, server)}
				slices.SortFunc(hosts, func(x, y *pgtest.ProxyServer) int { return strings.Compare(x.Addr(), y.Addr()) })
				preferred := hosts[0]
				a := startAgent(t, command, []string{hosts[0].Addr(), hosts[1].Addr()}, false, []duration{duration(time.Hour)})
				publish := func(timeout time.Duration) message {
					a.send(message{"op": "publish", "id": "p", "channel": "c", "scope": "s", "payload": "", "timeout_ms": timeout.Milliseconds()})
					return a.next("p")
				}
				if connected {
					// The Go client uses whichever host it connects to first, so one publish may not be enough.
					testenv.Eventually(t, "a response from the preferred host", func() bool {
						before := preferred.BytesToClient()
						require.Equal(t, "published", publish(time.Minute).text("event"))
						return before > 0 && preferred.BytesToClient() > before
					})
				}

				preferred.Blackhole(pgtest.BothWays)
				publish(500 * time.Millisecond) // may fail
				result := publish(4 * time.Second)
				require.Equal(t, "published", result.text("event"), "%v", result)
			})
		}
	}
}
