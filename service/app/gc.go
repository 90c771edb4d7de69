package app

import (
	"runtime"
	"runtime/debug"
)

// SmallMemoryLimit is the GOMEMLIMIT below which the default caches do not fit.
const SmallMemoryLimit = 800 << 20

// cacheBytes returns the size of each cache of recent frames, the hub's and the SSE handler's, or 0
// for the default. Smaller caches cost lagging subscribers more page reads and ephemeral frames.
func cacheBytes() int64 {
	if limit := debug.SetMemoryLimit(-1); limit < SmallMemoryLimit {
		return limit / 8
	}
	return 0
}

// watchBytes is like cacheBytes, for the service's and the SSE handler's copies of watched prefixes.
func watchBytes() int64 { return cacheBytes() / 2 }

// ballastBytes is the minimum amount of allocation between garbage collections. It also
// adds to the memory that a flood of anonymous requests can make the process use.
const ballastBytes = 16 << 20

// TuneGC makes garbage collections of a small heap less frequent, until stop is called. By
// default Go collects when the heap doubles. A server's live heap is often only a few MiB,
// so under publish load the server would spend a quarter of its CPU time in the collector.
//
// Go has no setting for a minimum heap size, and a higher GOGC would multiply large heaps
// too. TuneGC therefore allocates a ballast, memory that counts as live but is never used.
// The ballast also counts toward GOMEMLIMIT.
func TuneGC() (stop func()) {
	// Go clears a whole block if any of its pages has been used before, which makes the block resident.
	// Among many small blocks, that happens only to the first few.
	const blockBytes = 256 << 10
	ballast := make([][]byte, ballastBytes/blockBytes)
	for i := range ballast {
		ballast[i] = make([]byte, blockBytes)
	}
	return func() { runtime.KeepAlive(ballast) }
}
