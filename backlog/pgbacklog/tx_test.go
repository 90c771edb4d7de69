package pgbacklog

import (
	"fmt"
	"math"
	"slices"
	"strings"
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// commitItems publishes items in one transaction (a group commit). It retries after a lock
// timeout, because other tests share the server's NOTIFY lock.
func commitItems(t *testing.T, s *Store, items []*item) (results []result) {
	t.Helper()
	conn, err := s.committer.acquire(t.Context())
	require.NoError(t, err)
	defer conn.Release()
	testenv.Eventually(t, "a commit without a lock timeout", func() bool {
		results, err = s.committer.publish(t.Context(), conn, modeBatch, items, lockTimeouts{})
		return !hasCode(err, codeLockNotAvailable)
	})
	require.NoError(t, err)
	return results
}

// groupCommit runs one group commit and returns the results by payload.
func groupCommit(t *testing.T, s *Store, publications ...backlog.Publication) map[string]result {
	t.Helper()
	var items []*item
	for _, p := range publications {
		items = append(items, newItem(p, nil))
	}
	results := commitItems(t, s, items)
	assert.False(t, s.committer.needsBegin.Load())
	byPayload := make(map[string]result)
	for i, r := range results {
		byPayload[string(publications[i].Payload)] = r
	}
	return byPayload
}

func TestGroupCommit_ReportsLockWait(t *testing.T) {
	t.Parallel()
	url := newMigratedDatabase(t)
	s, lockHolder := startStore(t, url), pgtest.Dial(t, url)
	c := s.committer
	conn, err := c.acquire(t.Context())
	require.NoError(t, err)
	defer conn.Release()
	c.lockTimeout.Store(int64(testenv.Timeout))
	for _, frames := range []int{1, 2} {
		publish := func(int) error {
			_, err := c.publish(t.Context(), conn, modeBatch, slices.Repeat([]*item{newItem(publication("s", "x"), nil)}, frames), lockTimeouts{})
			return err
		}
		// Hold the lock that makes batches run one at a time.
		pgtest.Exec(t, lockHolder, `begin; lock table fanfare.batch_lock in share update exclusive mode`)
		done := runConcurrently(1, publish)
		testenv.Eventually(t, "the batch to wait for the lock", func() bool {
			return query[bool](t, url, `select pg_blocking_pids($1) @> array[$2::int]`, conn.Conn().PgConn().PID(), lockHolder.PgConn().PID())
		})
		pgtest.Exec(t, lockHolder, `commit`)
		require.NoError(t, <-done)
		assert.Positive(t, c.lockWaitMicros.Load())

		require.NoError(t, publish(0))
		assert.Zero(t, c.lockWaitMicros.Load())
	}
}

// One batch mixes ordinary, new, locked and closed streams with a stream that runs out of
// sequence numbers. Each frame must get the same result as if it were published alone, and
// announcements must match the results.
func TestGroupCommit_MixedStreamStates(t *testing.T) {
	t.Parallel()
	url := newMigratedDatabase(t)
	s, lockHolder, admin := startStore(t, url), pgtest.Dial(t, url), pgtest.Dial(t, url)
	for _, scope := range []string{"plain", "locked", "closed", "exhausted"} {
		mustPublish(t, s, publication(scope, "0"))
	}
	require.NoError(t, closeStream(t.Context(), s, "closed"))
	pgtest.Exec(t, admin, `update fanfare.streams set head = $1, floor = $1, stored_bytes = 0 where scope = 'exhausted'`, int64(math.MaxInt64-1))
	lockStreams(t, lockHolder, "locked", "creating") // "creating" exists only in this open transaction
	conn := listen(t, s, url)

	large := publication("plain", "large"+strings.Repeat("x", 5000))
	withHeaders := publication("new", "new 1")
	withHeaders.ContentType, withHeaders.EventType, withHeaders.Headers = "text/plain", "e", map[string]string{"k": "\t\n\"é"}
	got := groupCommit(t, s,
		publication("plain", "plain 1"), publication("exhausted", "exhausted 1"), withHeaders, publication("locked", "locked 1"), large,
		publication("closed", "closed 1"), publication("creating", "creating 1"), publication("exhausted", "exhausted 2"),
		publication("plain", "plain 2"), publication("closed", "closed 2"), publication("new", "new 2"), publication("locked", "locked 2"))
	const maxSequence = math.MaxInt64
	want := map[string]struct {
		status   string
		sequence uint64
	}{
		"plain 1": {statusStored, 2}, string(large.Payload): {statusStored, 3}, "plain 2": {statusStored, 4},
		"new 1": {statusStored, 1}, "new 2": {statusStored, 2},
		"closed 1": {statusStored, 1}, "closed 2": {statusStored, 2},
		"locked 1": {statusBusy, 0}, "locked 2": {statusBusy, 0}, "creating 1": {statusBusy, 0},
		"exhausted 1": {statusStored, maxSequence}, "exhausted 2": {statusExhausted, 0},
	}
	for payload, w := range want {
		r := got[payload]
		require.Equal(t, w.status, r.status, payload)
		require.Equal(t, w.sequence, r.position.Sequence, payload)
		require.Equal(t, w.sequence != 0, r.position.Epoch != 0, payload)
	}

	const storedFrames = 8
	for _, a := range readAnnouncements(t, conn, storedFrames) {
		f := a.Frame
		if a.Kind == backlog.AnnouncePointer {
			id := pgtest.Query[string](t, admin, `select f.id::text from fanfare.channel_frames f join fanfare.streams s using (stream_id) where s.scope = $1 and f.sequence = $2`,
				a.Stream.Scope, int64(f.Position.Sequence))
			require.Equal(t, id, a.RowID)
			require.Equal(t, got[string(large.Payload)].position, f.Position, a.RowID)
			continue
		}
		r := got[string(f.Payload)]
		require.Equal(t, r.position, f.Position)
		require.EqualValues(t, statusStored, r.status)
		if string(f.Payload) == "new 1" {
			require.Equal(t, withHeaders.ContentType, f.ContentType)
			require.Equal(t, withHeaders.EventType, f.EventType)
			require.Equal(t, withHeaders.Headers, f.Headers)
		}
	}
	requireConsistentStreams(t, admin)
}

// The checks of a frame's idempotency key and expected sequence number must take earlier
// frames of the same transaction into account.
func TestGroupCommit_KeysAndExpectations(t *testing.T) {
	t.Parallel()
	url := newMigratedDatabase(t)
	s := startStore(t, url)
	mustPublish(t, s, withIdempotencyKey(publication("a", "x"), "old"))
	cases := []struct {
		scope, key, payload string
		expected            *backlog.Expectation
		status              string
		sequence            uint64
	}{
		{"a", "new", "x", &backlog.Expectation{Sequence: 7}, statusExpectationFailed, 1},
		{"a", "old", "x", nil, statusDuplicate, 1},
		{"a", "", "x", nil, statusStored, 2},
		{"a", "new", "y", &backlog.Expectation{Sequence: 2}, statusStored, 3},
		{"b", "new", "y", nil, statusStored, 1},
		{"a", "new", "x", nil, statusConflict, 3},
		{"a", "new", "y", nil, statusDuplicate, 3},
		{"a", "old", "y", nil, statusConflict, 1},
		{"a", "", "x", nil, statusStored, 4},
		{"unused", "new", "x", &backlog.Expectation{Sequence: 7}, statusExpectationFailed, 0},
	}
	var items []*item
	for _, c := range cases {
		p := withIdempotencyKey(publication(c.scope, c.payload), c.key)
		p.Expected = c.expected
		items = append(items, newItem(p, nil))
	}
	results := commitItems(t, s, items)
	for i, c := range cases {
		assert.Equal(t, c.status, results[i].status, "frame %d", i)
		assert.Equal(t, c.sequence, results[i].position.Sequence, "frame %d", i)
	}
	requireConsistentStreams(t, pgtest.Dial(t, url))
}

// requireConsistentStreams checks each stream's counters against its frames.
func requireConsistentStreams(t *testing.T, admin *pgx.Conn) {
	t.Helper()
	inconsistent := pgtest.Query[string](t, admin, `
		select coalesce(string_agg(concat_ws(' ', s.scope, s.head, s.stored_bytes, f.head, f.bytes), '; '), '')
		  from fanfare.streams s
		  left join lateral (select max(f.sequence) as head, sum(f.size) as bytes, count(*) from fanfare.channel_frames f
		                      where f.stream_id = s.stream_id and f.sequence > s.floor) f on true
		 where (s.head, s.stored_bytes, s.head - s.floor) is distinct from (f.head, f.bytes, f.count)
		    or s.head_origin <> fanfare._current_origin()`)
	assert.Empty(t, inconsistent)
}

func TestGroupCommit_SingleFrame(t *testing.T) {
	t.Parallel()
	url := newMigratedDatabase(t)
	s, lockHolder, admin := startStore(t, url), pgtest.Dial(t, url), pgtest.Dial(t, url)
	for _, scope := range []string{"plain", "locked", "closed"} {
		mustPublish(t, s, publication(scope, "0"))
	}
	require.NoError(t, closeStream(t.Context(), s, "closed"))
	lockStreams(t, lockHolder, "locked", "creating") // "creating" exists only in this open transaction
	conn := listen(t, s, url)
	for _, c := range []struct {
		scope    string
		payload  string
		status   string
		sequence uint64
	}{
		{"plain", "1", statusStored, 2},
		{"plain", strings.Repeat("x", 5000), statusStored, 3},
		{"new", "1", statusStored, 1},
		{"closed", "1", statusStored, 1},
		{"locked", "1", statusBusy, 0},
		{"creating", "1", statusBusy, 0},
	} {
		r := groupCommit(t, s, publication(c.scope, c.payload))[c.payload]
		require.Equal(t, c.status, r.status, c.scope)
		require.Equal(t, c.sequence, r.position.Sequence, c.scope)
		if c.status != statusStored {
			continue
		}
		a := readAnnouncements(t, conn, 1)[0]
		require.Equal(t, c.scope, a.Stream.Scope)
		require.Equal(t, r.position, a.Frame.Position, c.scope)
		// Payloads over 4096 bytes are announced by row ID instead of inline.
		require.Equal(t, len(c.payload) > 4096, a.RowID != "", c.scope)
	}
	requireConsistentStreams(t, admin)
}

// Publishing trims a stream at every 64th frame, offset by its ID. With a backlog of 10, that frame
// must trim all but 10 frames, which the floor column records.
func TestGroupCommit_Trims(t *testing.T) {
	t.Parallel()
	url := newMigratedDatabase(t)
	s, admin := startStore(t, url), pgtest.Dial(t, url)
	pgtest.Exec(t, admin, `update fanfare.settings set grace = '0'; select fanfare.set_policy('c', backlog => 10)`)
	for _, batched := range []bool{false, true} {
		scope := fmt.Sprint("batched ", batched)
		mustPublish(t, s, publication(scope, "0"))
		turn := pgtest.Query[int64](t, admin, `update fanfare.streams set head = 62 + (stream_id & 63) where scope = $1 returning head + 2`, scope)
		pgtest.Exec(t, admin, `insert into fanfare.channel_frames select f.stream_id, n, gen_random_uuid(), f.payload, f.size, f.content_type, f.event_type, f.headers, f.origin, f.created
			from fanfare.streams s join fanfare.channel_frames f using (stream_id), generate_series(2, s.head) n where s.scope = $1`, scope)
		publications := []backlog.Publication{publication(scope, "before"), publication(scope, "turn")}
		if batched {
			groupCommit(t, s, publications...)
		} else {
			groupCommit(t, s, publications[0])
			groupCommit(t, s, publications[1])
		}
		require.Equal(t, turn-10, pgtest.Query[int64](t, admin, `select floor from fanfare.streams where scope = $1`, scope))
	}
}

// Publishers use announcement_config, a copy of values from the tables settings and
// announcement_keys. The copy must follow every change to those tables. Otherwise
// announcements could be signed with a deleted key, and replicas would reject them.
func TestAnnounce_UsesCurrentSettingsAndKeys(t *testing.T) {
	t.Parallel()
	url := newMigratedDatabase(t)
	s, admin, listener := startStore(t, url), pgtest.Dial(t, url), pgtest.Dial(t, url)
	pgtest.Listen(t, listener, "")
	// publishAndCheck publishes frames and checks their notifications. prefix holds the
	// format version (F1) and the ID of the signing key. kind is "D" if the announcement
	// contains the durable frame, or "P" if it only points to the stored frame.
	publishAndCheck := func(prefix, kind string) {
		t.Helper()
		groupCommit(t, s, publication("s", "one"))
		groupCommit(t, s, publication("s", "a"), publication("t", "b"))
		pgtest.Exec(t, admin, `select fanfare.publish('c', 's', 'sql')`)
		for _, payload := range readNotifications(t, listener, 4) {
			require.Regexp(t, "^"+prefix, payload)
			require.Contains(t, payload, "\n"+kind+"\tc\t")
		}
	}
	publishAndCheck("F1\t1\t", "D")
	pgtest.Exec(t, admin, `update fanfare.settings set inline_bytes = 0`)
	publishAndCheck("F1\t1\t", "P")
	pgtest.Exec(t, admin, `update fanfare.settings set inline_bytes = 4096`)
	pgtest.Exec(t, admin, `insert into fanfare.announcement_keys (key, inner_pad, outer_pad) select key, inner_pad, outer_pad from fanfare.announcement_keys`)
	publishAndCheck("F1\t2\t", "D")
	pgtest.Exec(t, admin, `delete from fanfare.announcement_keys where key_id = 2`)
	publishAndCheck("F1\t1\t", "D")
	pgtest.Exec(t, admin, `begin; update fanfare.settings set inline_bytes = 0; rollback`)
	publishAndCheck("F1\t1\t", "D")
}
