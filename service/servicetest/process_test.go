package servicetest

import (
	"context"
	"os/exec"
	"runtime"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestProcess_GracefulExit(t *testing.T) {
	p := Launch(t, exec.Command("sh", "-c",
		`trap 'echo drained >&2; exit 0' TERM; echo 'serving on 127.0.0.1:99; try: x'; while :; do sleep 0.01; done`))
	addr, err := p.AwaitReady(t.Context())
	require.NoError(t, err)
	require.Equal(t, "127.0.0.1:99", addr)
	if runtime.GOOS == "linux" {
		residentBytes, err := p.ResidentBytes()
		require.NoError(t, err)
		require.Greater(t, residentBytes, int64(100<<10))
	}
	require.NoError(t, p.Signal(syscall.SIGTERM))
	require.NoError(t, p.AwaitExit(t.Context()))
	require.Equal(t, "drained\n", p.Stderr.String())
}

func TestProcess_ExitBeforeReady(t *testing.T) {
	_, err := Launch(t, exec.Command("sh", "-c", "echo no database; exit 1")).AwaitReady(t.Context())
	require.ErrorContains(t, err, "no database")
}

func TestProcess_Kill(t *testing.T) {
	p := Launch(t, exec.Command("sleep", "1000"))
	canceledCtx, cancel := context.WithCancel(t.Context())
	cancel()
	_, err := p.AwaitReady(canceledCtx)
	require.ErrorIs(t, err, context.Canceled)
	require.ErrorIs(t, p.AwaitExit(canceledCtx), context.Canceled)
	p.Kill()
	require.ErrorAs(t, p.AwaitExit(t.Context()), new(*exec.ExitError))
}
