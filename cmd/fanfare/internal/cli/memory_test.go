package cli

import (
	"testing"

	"github.com/KimMachineGun/automemlimit/memlimit"
	"github.com/stretchr/testify/require"
)

func TestDefaultMemoryLimit(t *testing.T) {
	t.Parallel()
	small, large := memlimit.Limit(250<<20), memlimit.Limit(1000<<20)
	unknown := func() (uint64, error) { return 0, memlimit.ErrNoLimit }
	for name, c := range map[string]struct {
		container, machine memlimit.Provider
		want               int64
	}{
		"smaller container": {small, large, 200 << 20},
		"smaller machine":   {large, small, 200 << 20},
		"no container":      {unknown, large, 800 << 20},
		"unknown machine":   {large, unknown, 800 << 20},
		"nothing known":     {unknown, unknown, 0},
	} {
		limit, ok := defaultMemoryLimit(c.container, c.machine)
		require.Equal(t, c.want, limit, name)
		require.Equal(t, c.want != 0, ok, name)
	}
}
