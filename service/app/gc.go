package app

import (
	"context"
	"log/slog"
	"runtime"
	"runtime/debug"
	"runtime/metrics"
	"strings"
	"sync"
	"time"

	"github.com/fanfare-io/fanfare/service/internal/limits"
)

const (
	// minHeapGrowth is the target amount of allocation between garbage collections.
	minHeapGrowth = 64 << 20
	// defaultGCPercent is the runtime's default GOGC.
	defaultGCPercent = 100
	// maxGCPercent caps GOGC. GOGC is adjusted only after a collection, so without a cap a
	// sudden rise in the live heap would allow far more growth than minHeapGrowth.
	maxGCPercent = 800
	// floodCooldown is how long tuning stays off after a flood, which is a burst of
	// unauthenticated traffic that reaches one of the limits for anonymous clients.
	floodCooldown = 10 * time.Second
)

// gcState is global because GOGC is a process-wide setting.
var gcState struct {
	sync.Mutex
	aboveDefault bool
	lastFlood    time.Time
}

// setGCPercent sets GOGC to percent, or to the default during a flood.
func setGCPercent(percent int) {
	gcState.Lock()
	defer gcState.Unlock()
	if time.Since(gcState.lastFlood) < floodCooldown {
		percent = defaultGCPercent
	}
	gcState.aboveDefault = percent > defaultGCPercent
	debug.SetGCPercent(percent)
}

// newRejectionRecorder returns a recorder for requests that are rejected because of a
// limit. The recorder also suspends [TuneGC] while anonymous clients exceed their limits.
// Such a flood grows the heap faster than TuneGC can react. If GOGC stayed high, the
// process could use several times as much memory as those limits allow.
func newRejectionRecorder(logger *slog.Logger) *limits.Recorder {
	recorder := limits.NewRecorder(logger)
	recorder.OnRecord = func(limit limits.Limit) {
		if !strings.Contains(string(limit), "anonymous") {
			return
		}
		gcState.Lock()
		defer gcState.Unlock()
		gcState.lastFlood = time.Now()
		if gcState.aboveDefault {
			gcState.aboveDefault = false
			debug.SetGCPercent(defaultGCPercent)
		}
	}
	return recorder
}

// TuneGC adjusts GOGC after each collection so that about 64 MiB is allocated before the
// next one. By default Go collects when the heap doubles. A server's live heap is often
// only a few MiB, so under publish load the server would spend a quarter of its CPU time
// in the collector. A live heap of 64 MiB or more keeps the default GOGC, and GOMEMLIMIT
// still applies.
//
// The setting is process-wide. The returned function restores the default.
func TuneGC() (stop func()) {
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan struct{})
	go func() {
		defer close(done)
		defer setGCPercent(defaultGCPercent)
		for awaitCollection(ctx) {
			setGCPercent(gcPercent(liveBytes()))
		}
	}()
	return func() {
		cancel()
		<-done
	}
}

// sentinel is allocated to detect a collection. It has a pointer field because the
// runtime packs tiny pointer-free objects into shared blocks. In such a block, a live
// neighbor would keep the sentinel from being collected.
type sentinel struct{ _ *sentinel }

// awaitCollection waits for the next collection. It returns false if ctx is done first.
func awaitCollection(ctx context.Context) bool {
	collected := make(chan struct{})
	runtime.AddCleanup(new(sentinel), func(collected chan struct{}) { close(collected) }, collected)
	select {
	case <-collected:
		return true
	case <-ctx.Done():
		return false
	}
}

// liveBytes returns the size that GOGC is relative to: the live heap plus stacks and
// globals. See https://go.dev/doc/gc-guide.
func liveBytes() uint64 {
	samples := []metrics.Sample{{Name: "/gc/heap/live:bytes"}, {Name: "/gc/scan/stack:bytes"}, {Name: "/gc/scan/globals:bytes"}}
	metrics.Read(samples)
	var bytes uint64
	for _, sample := range samples {
		bytes += sample.Value.Uint64()
	}
	return bytes
}

// gcPercent returns the GOGC value for the given live size.
func gcPercent(bytes uint64) int {
	percent := 100 * minHeapGrowth / max(bytes, 1)
	return int(min(max(percent, defaultGCPercent), maxGCPercent))
}
