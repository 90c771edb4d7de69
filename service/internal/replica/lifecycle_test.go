package replica

import (
	"context"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestLifecycle_StopsInReverseOrder(t *testing.T) {
	var stopped []string
	lifecycle := NewLifecycle()
	for _, name := range []string{"first", "second"} {
		lifecycle.Start(name, func(ctx context.Context) error {
			<-ctx.Done()
			stopped = append(stopped, name)
			return nil
		})
	}
	lifecycle.Stop()
	require.Equal(t, []string{"second", "first"}, stopped)
	require.Empty(t, lifecycle.Failed())
}

func TestLifecycle_ReportsEarlyReturn(t *testing.T) {
	lifecycle := NewLifecycle()
	defer lifecycle.Stop()
	lifecycle.Start("worker", func(context.Context) error { return nil })
	require.ErrorContains(t, <-lifecycle.Failed(), "worker")
}
