package cli

import (
	"context"
	"log/slog"
	"runtime/debug"

	"github.com/KimMachineGun/automemlimit/memlimit"

	"github.com/fanfare-io/fanfare/service/app"
)

// setMemoryLimit fits Go's memory limit to the container or the machine, which Go does not do by
// itself. It must run before the verifier and the server are created, which size their caches by it.
func setMemoryLimit(ctx context.Context, logger *slog.Logger) {
	limit, ok := defaultMemoryLimit(memlimit.FromCgroup, memlimit.FromSystem)
	if !ok {
		return
	}
	debug.SetMemoryLimit(limit)
	level := slog.LevelDebug
	if limit < app.SmallMemoryLimit {
		level = slog.LevelInfo
	}
	logger.Log(ctx, level, "memory limit set; override it with GOMEMLIMIT", "mib", limit>>20)
}

// defaultMemoryLimit returns 80% of the smallest size that a source reports, or false if none does.
// The rest is for memory that Go does not count, such as the program's code and socket buffers.
func defaultMemoryLimit(sources ...memlimit.Provider) (limit int64, ok bool) {
	var smallest uint64
	for _, source := range sources {
		if size, err := source(); err == nil && (!ok || size < smallest) {
			smallest, ok = size, true
		}
	}
	return int64(smallest / 5 * 4), ok
}
