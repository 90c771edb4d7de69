// Package logqueue puts a bounded buffer between a server and its log, so that a slow reader of
// the log cannot delay the goroutines that deliver frames.
package logqueue

import (
	"context"
	"io"
	"sync"

	"github.com/fanfare-io/fanfare/backlog/wait"
)

// capacity is the size of the buffer in bytes, about 40,000 lines. Low-priority lines may fill
// only part of it, so that a flood of them does not displace warnings and errors.
const (
	capacity            = 8 << 20
	lowPriorityCapacity = capacity - 1<<20
)

// Queue is an io.Writer that never blocks. Each Write must be one line, which is either written
// whole or dropped and counted. A Queue is safe for concurrent use.
type Queue struct {
	wake chan struct{}

	mu      sync.Mutex // guards the fields below
	lines   [][]byte
	bytes   int // of lines, and of the lines that Run is writing
	dropped uint64
}

// New returns an empty queue.
func New() *Queue { return &Queue{wake: make(chan struct{}, 1)} }

// Write implements io.Writer. It never fails.
func (q *Queue) Write(line []byte) (int, error) { return q.add(line, capacity) }

// LowPriority returns a writer whose lines are dropped first.
func (q *Queue) LowPriority() io.Writer { return lowPriorityWriter{q} }

type lowPriorityWriter struct{ queue *Queue }

func (w lowPriorityWriter) Write(line []byte) (int, error) {
	return w.queue.add(line, lowPriorityCapacity)
}

func (q *Queue) add(line []byte, limit int) (int, error) {
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.bytes+len(line) > limit {
		q.dropped++
	} else {
		q.lines = append(q.lines, append([]byte(nil), line...))
		q.bytes += len(line)
	}
	wait.Signal(q.wake)
	return len(line), nil
}

// Dropped returns the total number of lines that did not fit into the buffer or could not be
// written.
func (q *Queue) Dropped() uint64 {
	q.mu.Lock()
	defer q.mu.Unlock()
	return q.dropped
}

// Run writes the lines to w, until ctx has ended and the buffer is empty. After lines were
// dropped, it calls report with their number. report should write to w directly.
func (q *Queue) Run(ctx context.Context, w io.Writer, report func(dropped uint64)) {
	var reported uint64
	for done := false; !done; {
		select {
		case <-q.wake:
		case <-ctx.Done():
			done = true
		}
		for _, line := range q.take() {
			// One write per line keeps the lines of processes that share a pipe apart.
			_, err := w.Write(line)
			q.release(line, err)
		}
		if dropped := q.Dropped(); dropped > reported {
			report(dropped - reported)
			reported = dropped
		}
	}
}

func (q *Queue) take() (lines [][]byte) {
	q.mu.Lock()
	defer q.mu.Unlock()
	lines, q.lines = q.lines, nil
	return lines
}

func (q *Queue) release(line []byte, writeErr error) {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.bytes -= len(line)
	if writeErr != nil {
		q.dropped++
	}
}
