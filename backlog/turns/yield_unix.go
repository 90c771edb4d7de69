//go:build unix

package turns

import (
	"os"
	"runtime"
	"sync"
	"syscall"
	"time"
)

// slowPoll is just below the 10 ms after which the runtime polls in a process that is never idle.
const slowPoll = 9 * time.Millisecond

// yield lets other goroutines run, including those whose sockets have become ready.
//
// runtime.Gosched is not enough. The scheduler polls the network only when it has nothing
// else to run, or else every 10 ms, and a goroutine that has yielded stays runnable. A wait for a
// pipe ends at the next poll, which also wakes every other goroutine that has input.
func yield() {
	if p := sharedPipe(); p == nil || !p.awaitPoll() {
		runtime.Gosched()
	}
}

// pollPipe is a pipe whose only use is to wait for the scheduler's network poll.
type pollPipe struct {
	mu     sync.Mutex
	r, w   *os.File
	reader syscall.RawConn
	// skipUntil is when awaitPoll may wait again after a slow poll.
	skipUntil time.Time
}

// sharedPipe returns nil if the process has no file descriptors left, or cannot poll the pipe.
var sharedPipe = sync.OnceValue(func() *pollPipe {
	r, w, err := os.Pipe()
	if err != nil {
		return nil
	}
	reader, err := r.SyscallConn()
	// Only a file that the poller has accepted supports deadlines. Reading any other would block.
	if err != nil || r.SetReadDeadline(time.Time{}) != nil {
		_, _ = r.Close(), w.Close()
		return nil
	}
	return &pollPipe{r: r, w: w, reader: reader}
})

// awaitPoll returns true after the next poll. After a slow poll, it returns false at once for as
// long again, so that a process that is never idle spends at most half of a broadcast waiting.
func (p *pollPipe) awaitPoll() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	start := time.Now()
	if start.Before(p.skipUntil) {
		return false
	}
	written := false
	// Read parks the goroutine after the first call, although the pipe is then readable.
	_ = p.reader.Read(func(fd uintptr) (done bool) {
		if written {
			return true
		}
		var b [1]byte
		_, _ = syscall.Read(int(fd), b[:]) // the previous wait's byte
		_, err := p.w.Write(b[:])
		written = true
		return err != nil
	})
	if wait := time.Since(start); wait >= slowPoll {
		p.skipUntil = start.Add(2 * wait)
	}
	return true
}
