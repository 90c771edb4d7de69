//go:build compat

// Package java_test runs the Java example, which "make test-java" builds first.
package java_test

import (
	"context"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/examples/internal/launch"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// serve starts a server and returns a function that kills it with SIGKILL.
func serve(t *testing.T, store, httpAddr, grpcAddr string) (kill func()) {
	t.Helper()
	server := &launch.Process{
		Name:     "fanfare",
		Binary:   testenv.Build(t, "cmd/fanfare"),
		Args:     []string{"serve", "--http", httpAddr, "--grpc", grpcAddr, "--drain-delay", "0"},
		Env:      launch.Environment(store),
		ReadyURL: "http://" + httpAddr + "/healthz",
		Log:      t.Output(),
	}
	var wg sync.WaitGroup
	wg.Go(func() { t.Log("server stopped:", server.Run(t.Context())) })
	t.Cleanup(wg.Wait)
	require.NoError(t, server.AwaitReady(t.Context()))
	return func() {
		require.True(t, server.Kill())
		wg.Wait()
	}
}

func exampleCommand(t *testing.T, grpcAddr string, args ...string) *exec.Cmd {
	ctx, cancel := context.WithTimeout(t.Context(), 3*testenv.Timeout)
	t.Cleanup(cancel)
	command := exec.CommandContext(ctx, "java", append([]string{"-jar", "target/example.jar"}, args...)...)
	command.Env = append(os.Environ(), "FANFARE_SERVER="+grpcAddr)
	return command
}

func runExample(t *testing.T, grpcAddr string, args ...string) string {
	t.Helper()
	command := exampleCommand(t, grpcAddr, args...)
	command.Stderr = t.Output()
	out, err := command.Output()
	require.NoError(t, err)
	return strings.TrimSpace(string(out))
}

func TestExample_PublishesSubscribesAndResumes(t *testing.T) {
	addresses, err := launch.FreeAddresses(3)
	require.NoError(t, err)
	httpAddr, grpcAddr, otherGRPCAddr := addresses[0], addresses[1], addresses[2]
	store := "sqlite:" + filepath.Join(t.TempDir(), "fanfare.db")
	kill := serve(t, store, httpAddr, grpcAddr)

	var out testenv.Logs
	subscriber := exampleCommand(t, grpcAddr, "subscribe", "orders", "4711")
	subscriber.Stdout, subscriber.Stderr = &out, t.Output()
	require.NoError(t, subscriber.Start())
	var subscriberDone sync.WaitGroup
	subscriberDone.Go(func() { assert.NoError(t, subscriber.Wait()) })
	t.Cleanup(subscriberDone.Wait)
	firstPosition := runExample(t, grpcAddr, "publish", "orders", "4711", "paid")
	testenv.Eventually(t, "the first frame arrives", func() bool { return len(out.Lines("paid")) > 0 })

	// Restart the server on another port and publish there. The subscriber cannot see that
	// frame live, so it must resume from its position once the server is back on the
	// original port.
	kill()
	kill = serve(t, store, httpAddr, otherGRPCAddr)
	secondPosition := runExample(t, otherGRPCAddr, "publish", "orders", "4711", "shipped")
	kill()
	serve(t, store, httpAddr, grpcAddr)

	response, err := http.Post("http://"+httpAddr+"/v1/streams/seal", "application/json", strings.NewReader(`{"channel":"orders","scope":"4711"}`))
	require.NoError(t, err)
	defer response.Body.Close()
	require.Equal(t, http.StatusOK, response.StatusCode)
	subscriberDone.Wait()
	assert.Equal(t, firstPosition+" paid\n"+secondPosition+" shipped\nsealed\n", out.String())
	assert.Equal(t, secondPosition+" shipped\nsealed", runExample(t, grpcAddr, "subscribe", "orders", "4711", firstPosition))

	output, err := exampleCommand(t, grpcAddr, "publish", "orders", "4711", "late").CombinedOutput()
	require.Error(t, err)
	assert.Equal(t, 1, strings.Count(string(output), "FAILED_PRECONDITION"), "a permanent error must not be retried: %s", output)
}
