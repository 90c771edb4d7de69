//go:build e2e

// Package e2e tests the fanfare binary in real processes: signals, crashes, pipes,
// external tools, the README examples and fault injection.
package e2e

import (
	"bytes"
	"fmt"
	"os/exec"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/servicetest"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(postgresTestRunner{m}) }

// postgresTestRunner lets goleak run the tests through pgtest.Run, which manages the shared
// PostgreSQL server.
type postgresTestRunner struct{ m *testing.M }

func (r postgresTestRunner) Run() int { return pgtest.Run(r.m) }

// command returns a fanfare command. Its arguments are the space-separated words of line,
// followed by args, which are not split.
func command(t testing.TB, line string, args ...string) *exec.Cmd {
	t.Helper()
	return servicetest.Command(t, append(strings.Fields(line), args...)...)
}

// output runs a command that must succeed and returns its standard output.
func output(t testing.TB, cmd *exec.Cmd) string {
	t.Helper()
	p := servicetest.Launch(t, cmd)
	require.NoError(t, p.AwaitExit(t.Context()))
	return p.Stdout.String()
}

func awaitOutput(t testing.TB, p *servicetest.Process, pattern string) []string {
	t.Helper()
	match, err := p.AwaitOutput(t.Context(), pattern)
	require.NoError(t, err)
	return match
}

func awaitReady(t testing.TB, p *servicetest.Process) (address string) {
	t.Helper()
	address, err := p.AwaitReady(t.Context())
	require.NoError(t, err)
	return address
}

func httpURL(t testing.TB, p *servicetest.Process) string {
	t.Helper()
	return awaitOutput(t, p, `health on (https?://\S+)/healthz\n`)[1]
}

func serveInMemory(t testing.TB, flags ...string) (p *servicetest.Process, address string) {
	t.Helper()
	return servicetest.Serve(t, append(flags, "--store", "sqlite::memory:")...)
}

func dialWithFastReconnect(t *testing.T, address string) fanfarev1.FanfareServiceClient {
	t.Helper()
	conn, err := grpc.NewClient(address, grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithConnectParams(grpc.ConnectParams{
		Backoff:           backoff.Config{BaseDelay: 5 * time.Millisecond, Multiplier: 1.2, MaxDelay: 50 * time.Millisecond},
		MinConnectTimeout: time.Second,
	}))
	require.NoError(t, err)
	t.Cleanup(func() { _ = conn.Close() })
	return fanfarev1.NewFanfareServiceClient(conn)
}

// headSequence returns the newest sequence number in channel "c", scope "s".
func headSequence(t *testing.T, address string) int {
	t.Helper()
	response, err := dialWithFastReconnect(t, address).GetStream(t.Context(), &fanfarev1.GetStreamRequest{Channel: "c", Scope: "s"}, grpc.WaitForReady(true))
	require.NoError(t, err)
	return int(response.GetStream().GetHead().GetSequence())
}

// endlessPublisher returns a command that publishes 1, 2, 3... to channel "c", scope "s".
func endlessPublisher(t *testing.T, address string) *exec.Cmd {
	cmd := command(t, "publish c s --lines --server", address)
	cmd.Stdin = new(numberedLineReader)
	return cmd
}

type numberedLineReader struct {
	n      int
	buffer bytes.Buffer
}

func (r *numberedLineReader) Read(p []byte) (int, error) {
	for r.buffer.Len() < len(p) {
		r.n++
		fmt.Fprintln(&r.buffer, r.n)
	}
	return r.buffer.Read(p)
}
