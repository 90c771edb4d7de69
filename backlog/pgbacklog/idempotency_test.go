package pgbacklog

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
)

func TestHashes_MatchSQL(t *testing.T) {
	t.Parallel()
	conn := pgtest.Dial(t, newMigratedDatabase(t))
	traceHeaders := map[string]string{"traceparent": "p", "tracestate": "s", "baggage": "b"}
	for _, tt := range []struct {
		name        string
		publication backlog.Publication
		leftToSQL   bool // the digest
	}{
		{name: "empty frame"},
		{name: "binary payload", publication: backlog.Publication{Payload: []byte("\x00\xff\n\\")}},
		{name: "large payload", publication: backlog.Publication{Payload: []byte(strings.Repeat("x", 100_000))}},
		{name: "content type", publication: backlog.Publication{ContentType: "text/plain"}},
		{name: "event type", publication: backlog.Publication{EventType: "créé"}},
		{name: "seal", publication: backlog.Publication{ContentType: "a/b", EventType: "e", Seal: true}},
		{name: "non-ASCII names", publication: backlog.Publication{Stream: backlog.StreamName{Channel: "é", Scope: `😀\`}}},
		{name: "sender", publication: backlog.Publication{Sender: "alice"}},
		{name: "trace headers", publication: backlog.Publication{Sender: "alice", Headers: traceHeaders}},
		{name: "other header", publication: backlog.Publication{Headers: map[string]string{"baggage": "b", "a": ""}}, leftToSQL: true},
	} {
		t.Run(tt.name, func(t *testing.T) {
			p := withIdempotencyKey(tt.publication, "clé "+tt.name)
			it := newItem(p, nil)
			assert.Equal(t, pgtest.Query[[16]byte](t, conn, "select fanfare._key_hash($1, $2, $3)",
				p.Stream.Channel, p.Stream.Scope, p.IdempotencyKey), it.keyHash.Bytes)
			if tt.leftToSQL {
				assert.Nil(t, it.digest)
				return
			}
			assert.Equal(t, pgtest.Query[[]byte](t, conn, "select fanfare._digest($1, $2, $3, $4, $5)",
				it.payload(), p.ContentType, p.EventType, it.headers, p.Seal), it.digest)
		})
	}
}

// Existing databases hold these rows for these frames, so the hashes must not change.
func TestPublishBatch_MatchesKeysOfPreviousRelease(t *testing.T) {
	t.Parallel()
	s := openStore(t)
	s.execute(t, `insert into fanfare.idempotency_keys values
		('a5eb7f55-deec-2ecc-6965-1089f5840703', '\xad492c894be41203edea20df377d93', 7, 1, 'infinity'),
		('a5eb11f1-16a7-4f45-abbe-3cbd5c548163', '\x94e7daf6ef5743cca0039935666a01', 7, 2, 'infinity')`)
	plain := withIdempotencyKey(publication("s", "x"), "plain")
	withHeader := withIdempotencyKey(publication("s", "x"), "header")
	withHeader.Headers = map[string]string{"a": "b"}

	outcomes, err := s.PublishBatch(t.Context(), []backlog.Publication{plain, withHeader})
	require.NoError(t, err)
	assert.Equal(t, []backlog.Outcome{
		{Position: position(7, 1), Duplicate: true},
		{Position: position(7, 2), Duplicate: true},
	}, outcomes)

	plain.Payload = []byte("y")
	withHeader.Headers = map[string]string{"a": "c"}
	for _, p := range []backlog.Publication{plain, withHeader} {
		_, err := s.PublishBatch(t.Context(), []backlog.Publication{p})
		var conflict *backlog.KeyConflictError
		assert.ErrorAs(t, err, &conflict, p.IdempotencyKey)
	}
}

// One group commit can hold keys that are new, stored, repeated, or both stored and repeated.
func TestPublish_MixedKeysInOneBatch(t *testing.T) {
	t.Parallel()
	conn := pgtest.Dial(t, newMigratedDatabase(t))
	pgtest.Exec(t, conn, `select fanfare.publish_batch('{c,c}', '{s,s}', '{x,x}', idempotency_keys => '{old1,old2}')`)
	frames := []struct{ key, payload, want string }{
		{"new1", "x", "stored 3"},
		{"old2", "y", "key_conflict 2"},
		{"", "x", "stored 4"},
		{"old1", "x", "duplicate 1"},
		{"new2", "x", "stored 5"},
		{"new1", "y", "key_conflict 3"},
		{"", "x", "stored 6"},
		{"new1", "x", "duplicate 3"},
		{"old2", "x", "duplicate 2"},
	}
	var keys, payloads, want []string
	for _, f := range frames {
		keys, payloads, want = append(keys, f.key), append(payloads, f.payload), append(want, f.want)
	}
	pgtest.Exec(t, conn, "set search_path = fanfare") // for _key_hashes
	assert.Equal(t, want, pgtest.Query[[]string](t, conn, `
		select array(select concat_ws(' ', f.status, f.sequence) from unnest(r.status, r.sequence) f(status, sequence))
		  from array_fill(''::text, array[$1::int]) blank, array_replace(blank, '', 'c') channels, array_replace(blank, '', 's') scopes,
		       fanfare._publish('batch', 1000, channels, scopes, $2::text[]::bytea[], blank, blank, null,
		         fanfare._key_hashes(channels, scopes, array_replace($3::text[], '', null))) r`,
		len(frames), payloads, keys))
}
