package cli

import (
	"io"
	"log"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

var clientCommands = []string{
	"publish c s", "publish c s --lines", "subscribe c s", "close c s", "streams", "health",
	"policy", "policy get c", "policy set c --backlog 1", "policy remove c", "bench publish",
}

func TestConnection_Refused(t *testing.T) {
	t.Parallel()
	for _, line := range clientCommands {
		newShell(t).withServer(deadAddress).withInput("x\n").run(line).expectError(exitFailed, "cannot connect to "+deadAddress+": dial tcp", "fanfare serve")
	}
}

func TestConnection_DiagnosesAddress(t *testing.T) {
	t.Parallel()
	httpServer := httptest.NewServer(http.NotFoundHandler())
	t.Cleanup(httpServer.Close)
	httpsServer := httptest.NewUnstartedServer(http.NotFoundHandler())
	httpsServer.Config.ErrorLog = log.New(io.Discard, "", 0)
	httpsServer.StartTLS()
	t.Cleanup(httpsServer.Close)
	closingListener := listenTCP(t)
	go func() {
		for conn, err := closingListener.Accept(); err == nil; conn, err = closingListener.Accept() {
			_ = conn.Close()
		}
	}()
	for address, want := range map[string]string{
		httpServer.Listener.Addr().String():             "speaks HTTP/1, not gRPC",
		"dns:///" + httpServer.Listener.Addr().String(): "speaks HTTP/1, not gRPC",
		httpsServer.Listener.Addr().String():            "requires TLS",
		closingListener.Addr().String():                 "cannot connect",
		"unix:///nowhere/fanfare.sock":                  "cannot connect",
	} {
		// After a connection failure, the CLI probes the address to find out which
		// protocol it serves. The probe can time out on a busy machine, so retry the
		// command.
		testenv.Eventually(t, address+" is diagnosed as: "+want, func() bool {
			return strings.Contains(newShell(t).withServer(address).run("subscribe c s").expectError(exitFailed).stderr, want)
		})
	}
}

func TestPortHint(t *testing.T) {
	t.Parallel()
	for address, want := range map[string]string{"127.0.0.1": "127.0.0.1:7420?", "[::1]": "[::1]:7420?", "7421": "127.0.0.1:7421?"} {
		require.Contains(t, portHint(address), "did you mean "+want)
	}
	require.Empty(t, portHint("dns:///fanfare"))
}

func TestConnection_DoesNotRetryRejections(t *testing.T) {
	t.Parallel()
	for _, code := range []codes.Code{codes.InvalidArgument, codes.PermissionDenied, codes.Unauthenticated, codes.Unimplemented, codes.FailedPrecondition} {
		var calls atomic.Int32
		s := startFake(t, func(*fakeCall) error {
			calls.Add(1)
			return status.Error(code, "scripted failure")
		})
		for _, line := range clientCommands {
			s.withInput("x\n").run(line).expectError(exitFailed, "scripted failure")
			require.EqualValues(t, 1, calls.Swap(0), "%s, %s", line, code)
		}
	}
}

func TestConnection_LostAfterRequest(t *testing.T) {
	t.Parallel()
	for line, want := range map[string]string{
		"publish c s":                     "a retry could store it twice",
		"publish c s --idempotency-key k": "safe to retry with the same --idempotency-key",
		"publish c s --ephemeral":         "a retry could deliver it twice",
		"close c s":                       "may have been closed",
		"policy set c --backlog 1":        "may have been changed",
	} {
		s := startFake(t, (*fakeCall).disconnect)
		s.run(line).expectError(exitFailed, "connection to "+s.address+" lost", want)
	}
}

func TestConnection_Timeout(t *testing.T) {
	t.Parallel()
	const line = "publish c s --timeout 200ms"
	r := newShell(t).withServer(listenTCP(t).Addr().String()).run(line).expectError(exitFailed, "timed out connecting")
	require.NotContains(t, r.stderr, "stored")

	s := startFake(t, (*fakeCall).hang)
	// On a busy machine, the timeout can expire while the CLI is still connecting. Retry
	// until it expires after the request was sent.
	testenv.Eventually(t, "the request is sent before the timeout", func() bool {
		r = s.run(line)
		return !strings.Contains(r.stderr, "timed out connecting")
	})
	r.expectError(exitFailed, "timed out waiting for a response", "may have been stored")
}

func TestConnection_UnavailableFromProxy(t *testing.T) {
	t.Parallel()
	s := startFake(t, func(*fakeCall) error { return status.Error(codes.Unavailable, "no healthy upstream") })
	s.run("publish c s").expectError(exitFailed, "fanfare publish: no healthy upstream (Unavailable)\n")
}

func TestConnection_WorksOnHTTPPort(t *testing.T) {
	t.Parallel()
	sh := newShell(t).withServer(strings.TrimPrefix(startServer(t).url(), "http://"))
	sh.mustRun("publish c s --data x")
	require.Equal(t, "x\n", sh.mustRun("subscribe c s --count 1"))
	r := sh.withInput("x\n").run("publish c s --lines").expectError(exitFailed, "use the gRPC port")
	require.NotContains(t, r.stderr, "may have been")
}

func TestConnection_RejectsRepeatedServerFlag(t *testing.T) {
	t.Parallel()
	newShell(t).run("subscribe c s --server a:1 --server b:1").expectError(exitUsage, "--server", "only once")
}
