package sqlitebacklog

import (
	"container/list"
	"context"
	"crypto/sha256"
	"encoding/json"
	"maps"

	"github.com/fanfare-io/fanfare/backlog"
)

// Submit implements backlog.Store. It copies p, so the caller may reuse its buffers.
func (s *Store) Submit(ctx context.Context, p backlog.Publication, done func(backlog.Outcome, error)) {
	if err := p.Validate(s.maxFrameBytes); err != nil {
		done(backlog.Outcome{}, err)
		return
	}
	s.committer.submit(ctx, &item{
		publications: []publication{newPublication(p)},
		size:         int64(p.Size()),
		done: func(it *item) {
			if it.err != nil {
				done(backlog.Outcome{}, it.err)
				return
			}
			done(it.publications[0].outcome, nil)
		},
	})
}

// submitAndWait submits an item and returns its error.
func (s *Store) submitAndWait(ctx context.Context, it *item) error {
	// Buffered, so that done never blocks.
	done := make(chan error, 1)
	it.done = func(it *item) { done <- it.err }
	s.committer.submit(ctx, it)
	return <-done
}

// PublishBatch implements backlog.Store. Batches share a queue and transactions with
// single publications, which preserves submission order.
func (s *Store) PublishBatch(ctx context.Context, batch []backlog.Publication) ([]backlog.Outcome, error) {
	if err := backlog.ValidateBatch(batch, s.maxFrameBytes); err != nil {
		return nil, err
	}
	it := &item{publications: make([]publication, len(batch)), atomic: true}
	for i := range batch {
		it.publications[i] = newPublication(batch[i])
		it.size += int64(batch[i].Size())
	}
	if err := s.submitAndWait(ctx, it); err != nil {
		return nil, err
	}
	outcomes := make([]backlog.Outcome, len(batch))
	for i := range it.publications {
		outcomes[i] = it.publications[i].outcome
	}
	return outcomes, nil
}

// CloseStream implements backlog.Store. The close is queued behind earlier publications.
func (s *Store) CloseStream(ctx context.Context, stream backlog.StreamName, epoch *uint64) (backlog.CloseOutcome, error) {
	if err := backlog.ValidateClose(stream, epoch); err != nil {
		return backlog.CloseOutcome{}, err
	}
	c := &closeRequest{stream: stream, epoch: clonePointer(epoch)}
	it := &item{close: c, size: int64(len(stream.Channel) + len(stream.Scope))}
	if err := s.submitAndWait(ctx, it); err != nil {
		return backlog.CloseOutcome{}, err
	}
	return c.outcome, nil
}

// itemState determines which function may finish an item.
type itemState uint8

const (
	itemNew      itemState = iota // not queued yet; finished by submit
	itemWaiting                   // queued; finished by the function that dequeues it
	itemInFlight                  // in a transaction; finished by finishBatch or withdraw
	itemFinished                  // result decided
)

// item is a queued request: a publication, an atomic batch or a stream close.
type item struct {
	// publications is empty for a close.
	publications []publication
	atomic       bool
	close        *closeRequest
	size         int64
	// rejection is the item's error from the transaction. The commit goroutine owns this
	// field and the outcomes until it calls finishBatch.
	rejection error
	// done is called once, without locks. It must not block.
	done func(*item)
	// ctxErr returns the caller's context error, and stop unregisters the cancellation
	// callback. Both are nil if the context cannot be canceled.
	ctxErr func() error
	stop   func() bool

	// committer.mu guards the remaining fields until the item is finished.

	state itemState
	// element is the item's entry in committer.queue.
	element *list.Element
	// err is the error reported to the caller. If it is nil, the outcomes are valid.
	err error
}

// publication is one frame of an item.
type publication struct {
	backlog.Publication
	// headers is the JSON encoding of Headers, or empty if there are none.
	headers string
	// digest detects key reuse with different content. It is nil without a key.
	digest  []byte
	outcome backlog.Outcome
}

type closeRequest struct {
	stream  backlog.StreamName
	epoch   *uint64 // expected epoch of the head; nil accepts any
	outcome backlog.CloseOutcome
}

// newPublication deep-copies p. A canceled caller may reuse its buffers while the frame
// is being written, and the hub retains the frame.
func newPublication(p backlog.Publication) publication {
	clone := publication{Publication: p}
	if clone.Expected = clonePointer(p.Expected); clone.Expected != nil {
		clone.Expected.Epoch = clonePointer(clone.Expected.Epoch)
	}
	clone.Payload = append(make([]byte, 0, len(p.Payload)), p.Payload...) // nil would be stored as NULL
	if len(p.Headers) > 0 {
		clone.Headers = maps.Clone(p.Headers)
		// Maps of strings always marshal, and their keys are sorted.
		headers, _ := json.Marshal(p.Headers)
		clone.headers = string(headers)
	} else {
		clone.Headers = nil
	}
	if p.IdempotencyKey != "" {
		clone.digest = clone.newDigest()
	}
	return clone
}

// newDigest hashes the frame's content. The separators are unambiguous because content
// types and event types cannot contain line breaks. Digests are stored, so the format
// must not change.
func (p *publication) newDigest() []byte {
	payload := sha256.Sum256(p.Payload)
	content := payload[:]
	for _, part := range []string{p.ContentType, "\n", p.EventType, "\n", p.headers} {
		content = append(content, part...)
	}
	digest := sha256.Sum256(content)
	return digest[:]
}

// frames returns the item's weight against frame limits. A close counts as one.
func (it *item) frames() int { return max(1, len(it.publications)) }

// finish runs the item's callback. It must be called once, without committer.mu.
func (it *item) finish() {
	if it.stop != nil {
		it.stop()
	}
	it.done(it)
}
