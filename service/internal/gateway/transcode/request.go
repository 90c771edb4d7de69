package transcode

import (
	"context"
	"errors"
	"io"
	"net/http"
	"sync/atomic"
	"time"

	"github.com/fanfare-io/fanfare/service/internal/limits"
)

const (
	// requestOverheadBytes estimates the memory of a request's headers and goroutines.
	requestOverheadBytes = 32 << 10
	// A message counts several times, because transcoding keeps it in memory in several encodings.
	// A request is also copied for retries, and by the server.
	requestCopies, responseCopies = 6, 3
	// While it is decoded, a request of many empty frames or headers takes a hundred times its size.
	// Only maxDecodes requests above smallRequestBytes are decoded at once, half of them per client.
	maxDecodes, smallRequestBytes = 8, 8 << 10
	// evictedWriteTimeout limits how long an evicted request may take to write its error, because
	// its memory no longer counts toward the budget.
	evictedWriteTimeout = time.Second
)

// requestMemory counts a request toward the request budget. Only bytes that have arrived count,
// so a client cannot occupy the budget by declaring a large body.
type requestMemory struct {
	holder *limits.Holder
	// ctx is canceled with the cause errRequestMemory if the request is evicted.
	ctx      context.Context
	cancel   context.CancelCauseFunc
	received atomic.Bool // the body has been read
	bytes    int         // of the body, after decompression
}

// newRequestMemory returns an empty requestMemory. Close it before the handler returns.
func (h *Handler) newRequestMemory(ctx context.Context, w http.ResponseWriter, r *http.Request) *requestMemory {
	m := new(requestMemory)
	m.ctx, m.cancel = context.WithCancelCause(ctx)
	m.holder = h.config.Budgets.Requests.NewHolder(clientKey(r), func() {
		// Cancel first, so that finishReading fails whenever the read deadline is changed here.
		m.cancel(errRequestMemory)
		control := http.NewResponseController(w)
		if !m.received.Load() {
			_ = control.SetReadDeadline(time.Unix(1, 0))
		}
		_ = control.SetWriteDeadline(time.Now().Add(evictedWriteTimeout))
	})
	return m
}

// isEvicted reports whether ctx belongs to a request that the request budget has evicted.
func isEvicted(ctx context.Context) bool { return errors.Is(context.Cause(ctx), errRequestMemory) }

// finishReading returns errRequestMemory if the request has been evicted. From now on, eviction
// leaves the outcome of a publish unknown, so the budget prefers requests that are still arriving.
func (m *requestMemory) finishReading() error {
	m.holder.EvictLast()
	m.received.Store(true)
	if isEvicted(m.ctx) {
		return errRequestMemory
	}
	return nil
}

func (m *requestMemory) close() {
	m.holder.Close()
	m.cancel(nil)
}

// chargedReader counts the bytes that it reads toward a request's memory.
type chargedReader struct {
	reader io.Reader
	memory *requestMemory
}

func (r chargedReader) Read(p []byte) (int, error) {
	n, err := r.reader.Read(p)
	r.memory.bytes += n
	r.memory.holder.Add(requestCopies * n)
	if isEvicted(r.memory.ctx) {
		return 0, errRequestMemory
	}
	return n, err
}

// turnEndingWriter ends a request's turn to decode before an error is written, which can block.
type turnEndingWriter struct {
	http.ResponseWriter
	endTurn func()
}

func (w turnEndingWriter) WriteHeader(status int) {
	w.endTurn()
	w.ResponseWriter.WriteHeader(status)
}

// Unwrap supports [http.ResponseController].
func (w turnEndingWriter) Unwrap() http.ResponseWriter { return w.ResponseWriter }

// chargedWriter counts a REST response toward the response budget before a write can block.
// responseCopies does not cover it, because escaping makes a text payload up to six times as large.
type chargedWriter struct {
	http.ResponseWriter
	memory *limits.Holder
}

func (w chargedWriter) Write(p []byte) (int, error) {
	w.memory.Add(len(p))
	return w.ResponseWriter.Write(p)
}

// Unwrap supports [http.ResponseController].
func (w chargedWriter) Unwrap() http.ResponseWriter { return w.ResponseWriter }
