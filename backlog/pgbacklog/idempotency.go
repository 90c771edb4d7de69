package pgbacklog

import (
	"crypto/sha256"

	"github.com/fanfare-io/fanfare/backlog"
)

// The replica hashes the keys and content of a batch, because all group commits share one core of
// the database. The results are stored, and must equal those of the SQL functions in
// functions/55_idempotency.sql, which explain the formats.

// keyHash returns the result of the SQL function _key_hash for a publication that has a key.
func keyHash(p *backlog.Publication) [16]byte {
	name := p.Stream.Channel + "\n" + p.Stream.Scope
	streamHash := sha256.Sum256([]byte(name))
	fullHash := sha256.Sum256([]byte(name + "\n" + p.IdempotencyKey))
	return [16]byte(append(streamHash[:2], fullHash[:14]...))
}

// contentDigest returns the result of the SQL function _digest, or nil if the digest covers any
// headers. Those are hashed in the text form of jsonb, which only PostgreSQL defines.
func contentDigest(p *backlog.Publication) []byte {
	for name := range p.Headers {
		if !isTraceHeader(name) {
			return nil
		}
	}
	payloadHash := sha256.Sum256(p.Payload)
	content := append(payloadHash[:], p.ContentType+"\n"+p.EventType+"\n"...)
	if p.Seal {
		content = append(content, "\nseal"...)
	}
	digest := sha256.Sum256(content)
	return digest[:15]
}

func isTraceHeader(name string) bool {
	return name == "traceparent" || name == "tracestate" || name == "baggage"
}
