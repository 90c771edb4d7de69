package testenv

import (
	"runtime"
	"testing"
)

// MeasuresMemory skips a test unless FANFARE_LONG is set, as in the nightly run. A process's memory
// also depends on what earlier tests left behind, and on how busy the machine is.
func MeasuresMemory(t testing.TB) {
	t.Helper()
	if !Long() {
		t.Skip("measures memory: set FANFARE_LONG=1")
	}
}

// LiveHeap returns the bytes that the whole process has in use, so its caller must not be a parallel test.
func LiveHeap() int {
	for range 3 { // objects with finalizers and the contents of a sync.Pool survive a collection
		runtime.GC()
	}
	var stats runtime.MemStats
	runtime.ReadMemStats(&stats)
	return int(stats.HeapAlloc)
}
