package sqlitebacklog

import (
	"context"
	"crypto/sha256"
	"encoding/json"
	"maps"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/internal/commitqueue"
)

// Submit implements backlog.Store. It copies p, so the caller may reuse its buffers.
func (s *Store) Submit(ctx context.Context, p backlog.Publication, done func(backlog.Outcome, error)) {
	if err := p.Validate(s.maxFrameBytes); err != nil {
		done(backlog.Outcome{}, err)
		return
	}
	s.committer.queue.Submit(ctx, &item{
		publications: []publication{newPublication(p)},
		Entry:        commitqueue.Entry[*item]{Bytes: int64(p.Size()), Refusable: true},
		done: func(it *item, err error) {
			if err != nil {
				done(backlog.Outcome{}, err)
				return
			}
			done(it.publications[0].outcome, nil)
		},
	})
}

// submitAndWait submits an item and returns its error.
func (s *Store) submitAndWait(ctx context.Context, it *item) error {
	return submitAndWait(ctx, s.committer.queue, it)
}

func submitAndWait(ctx context.Context, q *commitqueue.Queue[*item], it *item) error {
	// Buffered, so that the callback never blocks.
	done := make(chan error, 1)
	it.done = func(_ *item, err error) { done <- err }
	q.Submit(ctx, it)
	return <-done
}

// PublishBatch implements backlog.Store. Batches share a queue and transactions with
// single publications, which preserves submission order.
func (s *Store) PublishBatch(ctx context.Context, batch []backlog.Publication) ([]backlog.Outcome, error) {
	if err := backlog.ValidateBatch(batch, s.maxFrameBytes); err != nil {
		return nil, err
	}
	it := &item{publications: make([]publication, len(batch)), atomic: true}
	it.Count, it.Refusable = len(batch), true
	for i := range batch {
		it.publications[i] = newPublication(batch[i])
		it.Bytes += int64(batch[i].Size())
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
	it := &item{close: c}
	it.Bytes = int64(len(stream.Channel) + len(stream.Scope))
	if err := s.submitAndWait(ctx, it); err != nil {
		return backlog.CloseOutcome{}, err
	}
	return c.outcome, nil
}

// SealStream implements backlog.Store. The seal is queued behind earlier publications.
func (s *Store) SealStream(ctx context.Context, stream backlog.StreamName) (backlog.SealOutcome, error) {
	if err := stream.ValidateUnreserved(); err != nil {
		return backlog.SealOutcome{}, err
	}
	it := &item{seal: &sealRequest{stream: stream}}
	it.Bytes = int64(len(stream.Channel) + len(stream.Scope))
	if err := s.submitAndWait(ctx, it); err != nil {
		return backlog.SealOutcome{}, err
	}
	return it.seal.outcome, nil
}

// item is a queued request: a publication, an atomic batch, a close, a seal, or a change to
// tasks or presence.
type item struct {
	commitqueue.Entry[*item]
	publications []publication
	atomic       bool
	close        *closeRequest
	seal         *sealRequest
	task         taskFunc
	presence     presenceFunc
	// done is called when the item has finished. The item's outcome fields are safe to read
	// only if the error is nil.
	done func(*item, error)
}

// Done implements commitqueue.Item.
func (it *item) Done(err error) { it.done(it, err) }

// publication is one frame of an item.
type publication struct {
	backlog.Publication
	// headersJSON is the JSON encoding of Headers, or empty if there are none.
	headersJSON string
	// digest is a hash of the content, used to detect an idempotency key that is reused with
	// different content. It is nil if the publication has no idempotency key.
	digest  []byte
	keyHash keyHash // set only if digest is
	outcome backlog.Outcome
}

type closeRequest struct {
	stream  backlog.StreamName
	epoch   *uint64 // expected epoch of the head; nil accepts any
	outcome backlog.CloseOutcome
}

type sealRequest struct {
	stream  backlog.StreamName
	outcome backlog.SealOutcome
}

// newPublication deep-copies p. The copy is needed because a caller whose context is
// canceled may reuse its buffers while the frame is still being written, and because the
// frame stays in memory for subscribers after the commit.
func newPublication(p backlog.Publication) publication {
	clone := publication{Publication: p}
	clone.Expected = clonePointer(p.Expected)
	if clone.Expected != nil {
		clone.Expected.Epoch = clonePointer(clone.Expected.Epoch)
	}
	clone.Payload = append(make([]byte, 0, len(p.Payload)), p.Payload...) // nil would be stored as NULL
	clone.Headers = p.FrameHeaders()
	clone.headersJSON = backlog.EncodeHeaders(clone.Headers)
	if p.IdempotencyKey != "" {
		clone.keyHash = hashKey(p.Stream, p.IdempotencyKey)
		clone.digest = clone.computeDigest()
	}
	return clone
}

// keyHash is stored in place of a stream's name and an idempotency key.
type keyHash [16]byte

// hashKey mirrors pgbacklog's SQL function _key_hash, which explains the format. Hashes are
// stored, so the format must not change.
func hashKey(stream backlog.StreamName, key string) keyHash {
	name := stream.Channel + "\n" + stream.Scope
	prefix := sha256.Sum256([]byte(name))
	rest := sha256.Sum256([]byte(name + "\n" + key))
	return keyHash(append(prefix[:2], rest[:14]...))
}

// computeDigest hashes the frame's content. The separators are unambiguous because content
// types and event types cannot contain line breaks. Digests are stored, so the format
// must not change.
func (p *publication) computeDigest() []byte {
	// A retry may belong to a different trace or use a different token, so leave the W3C tracing
	// headers and the sender out of the hash.
	headers := maps.Clone(p.Headers)
	for _, name := range []string{"traceparent", "tracestate", "baggage", backlog.SenderHeader} {
		delete(headers, name)
	}
	payloadHash := sha256.Sum256(p.Payload)
	content := payloadHash[:]
	for _, part := range []string{p.ContentType, "\n", p.EventType, "\n", headersForDigest(headers)} {
		content = append(content, part...)
	}
	if p.Seal {
		content = append(content, "\nseal"...)
	}
	digest := sha256.Sum256(content)
	return digest[:15] // the same length as in pgbacklog
}

// headersForDigest is like [backlog.EncodeHeaders], but also escapes HTML. It must not change,
// because a retry after an upgrade is compared with a stored digest.
func headersForDigest(headers map[string]string) string {
	if len(headers) == 0 {
		return ""
	}
	encoded, _ := json.Marshal(headers) // Maps of strings always marshal.
	return string(encoded)
}
