//go:build compat

package compat

import (
	"fmt"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

func TestStubsGuide_PingsWhileIdleAndLeavesFrozenReplica(t *testing.T) {
	t.Parallel()
	replica, address := servicetest.Serve(t, "--store", "sqlite::memory:")
	proxy := pgtest.Proxy(t, address)
	// The server allows a ping every 5 seconds.
	shorten := strings.NewReplacer("127.0.0.1:7420", proxy.Addr(), "30_000", "6_000", "10_000", "5_000")
	cmd := frameworkCommand(t, testenv.Root(t), `PYTHONPATH="$0/gen/python" exec "$tools/bin/python" -uc "$SCRIPT"`)
	cmd.Env = append(cmd.Env, "SCRIPT="+shorten.Replace(guideBlock(t, "stubs.md", "insecure_channel"))+guideBlock(t, "stubs.md", "def publish")+`
credentials = list
publish(b"before")
input("idle")
publish(b"after")`)
	stdin, err := cmd.StdinPipe()
	require.NoError(t, err)
	publisher := servicetest.Launch(t, cmd)
	_, err = publisher.AwaitOutput(t.Context(), "idle")
	require.NoError(t, err)

	// By default, gRPC sends no pings without a call, and only two without data.
	const pingBytes, pings = 17, 5
	before := proxy.BytesToClient()
	testenv.Eventually(t, "the server answers pings", func() bool { return proxy.BytesToClient() >= before+pings*pingBytes })

	// With gRPC's default ping timeout of a minute, the publish would exceed its deadline.
	_, address = servicetest.Serve(t, "--store", "sqlite::memory:")
	proxy.SetTarget(t, address)
	require.NoError(t, replica.Signal(syscall.SIGSTOP))
	_, err = fmt.Fprintln(stdin)
	require.NoError(t, err)
	require.NoError(t, publisher.AwaitExit(t.Context()))
}
