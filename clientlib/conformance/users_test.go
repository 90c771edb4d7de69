//go:build e2e

package conformance_test

import (
	"crypto/rand"
	"net/http"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

const invalidToken = "garbage"

// TestSharedClient checks a client that serves several users. Its token callback takes Alice's
// token from the context of her calls, and gives all other calls Bob's token.
func TestSharedClient(t *testing.T) {
	for name, command := range agentCommands(t) {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			for _, op := range []string{"read_frames", "subscribe", "watch_presence", "publish", "publish_pipelined", "work"} {
				t.Run(op+" does not borrow a token", func(t *testing.T) {
					a := startSharedClient(t, command, invalidToken)
					require.Equal(t, "error UNAUTHENTICATED", callAsBob(a, op))
				})
			}
			t.Run("each user gets a refresh", func(t *testing.T) {
				a := startSharedClient(t, command, invalidToken, signToken(t, "bob", time.Hour))
				require.Equal(t, "published ", callAsBob(a, "publish"))
			})
		})
	}
}

// startSharedClient starts an agent in which Alice publishes between each use of invalidToken and
// its rejection. Her token is then the newest one that the client has seen.
func startSharedClient(t *testing.T, command []string, bobsTokens ...string) *agent {
	proxy := startFaultProxy(t, startAuthServer(t).Addr)
	a := launchAgent(t, command, message{"op": "connect", "targets": []string{proxy.address}, "tokens": true})
	a.send(message{"op": "tokens", "tokens": bobsTokens})
	alice := signToken(t, "alice", time.Hour)
	proxy.intercept(func(r *http.Request) {
		if r.Header.Get("Authorization") != "Bearer "+invalidToken {
			return
		}
		id := rand.Text()
		assert.NoError(t, a.trySend(message{"op": "publish", "id": id, "channel": "c", "scope": "s", "payload": "", "token": alice}))
		result, err := a.await(r.Context(), id)
		assert.NoError(t, err)
		assert.Equal(t, "published", result.text("event"), result)
	})
	return a
}

// callAsBob returns the name and the error code of a call's first event, other than an interruption.
func callAsBob(a *agent, op string) string {
	a.send(message{"op": op, "id": "bob", "channel": "c", "scope": "s", "group": "g", "payload": "", "start": message{"oldest": true}})
	for {
		if event := a.next("bob"); event.text("event") != "interrupted" {
			return event.text("event") + " " + event.text("code")
		}
	}
}
