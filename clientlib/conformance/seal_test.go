//go:build e2e

package conformance_test

import (
	"maps"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/clienttest"
)

// TestIncompleteSeal checks that a publisher does not seal a stream after one of its frames has failed.
func TestIncompleteSeal(t *testing.T) {
	for name, command := range agentCommands(t) {
		for fault, fields := range map[string]message{
			"invalid":                 {"event_type": "fanfare.gap"},
			"far too long":            {"event_type": strings.Repeat("x", 100_000)}, // a client may refuse it itself
			"rejected by the store":   {"expected_sequence": "7"},
			"followed by a reconnect": {"event_type": "fanfare.gap"},
		} {
			t.Run(name+"/"+fault, func(t *testing.T) {
				t.Parallel()
				server := servicetest.Start(t, clienttest.MemoryStore)
				proxy := pgtest.Proxy(t, server.Addr)
				a := startAgent(t, command, []string{proxy.Addr()}, false, nil)
				queue := func(id string, fields message) {
					m := message{"op": "publish_pipelined", "id": id, "channel": "c", "scope": "s", "payload": ""}
					maps.Copy(m, fields)
					a.send(m)
				}
				queue("1", nil)
				queue("2", fields)
				if fault != "followed by a reconnect" {
					queue("3", message{"seal": true})
				}
				require.Equal(t, "published", a.next("1").text("event"))
				require.Equal(t, "error", a.next("2").text("event"))
				if fault == "followed by a reconnect" {
					proxy.Reset()
					queue("3", message{"seal": true})
				}
				require.Equal(t, "error", a.next("3").text("event"))
				response, err := server.Client.GetStream(t.Context(), &fanfarev1.GetStreamRequest{Channel: "c", Scope: "s"})
				require.NoError(t, err)
				require.False(t, response.GetStream().GetSealed())
			})
		}
	}
}
