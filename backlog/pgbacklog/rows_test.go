package pgbacklog

import (
	"encoding/binary"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5/pgtype"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
)

// The hand-written binary decoder must agree with pgx's decoding of the text format.
func TestRow_BinaryMatchesText(t *testing.T) {
	t.Parallel()
	url := newMigratedDatabase(t)
	binaryStore := startStore(t, url)
	longPayload := strings.Repeat("x", 2*maxChunkBytes)
	for i, payload := range []string{"", "\x00\xff", "x", strings.Repeat("y", maxChunkBytes/8), longPayload, "z"} {
		p := backlog.Publication{
			Stream: backlog.StreamName{Channel: "c", Scope: "é"}, Payload: []byte(payload),
			ContentType: []string{"", "text/plain", "äöü"}[i%3], EventType: strconv.Itoa(i / 3),
		}
		if i%2 == 0 {
			p.Headers = map[string]string{"ü": `"\` + strconv.Itoa(i), "empty": ""}
		}
		mustPublish(t, binaryStore, p)
	}
	mustPublish(t, binaryStore, publication("reopened", "1"))
	require.NoError(t, closeStream(t.Context(), binaryStore, "reopened"))
	mustPublish(t, binaryStore, publication("reopened", "2"))
	require.NoError(t, binaryStore.SetPolicy(t.Context(), backlog.Policy{Channel: "c", Backlog: new(uint64(10)), RetentionAge: new(36 * time.Hour)}))
	read := func(s *Store) (results struct {
		Load   backlog.LoadResult
		Page   backlog.Page
		States []backlog.StreamState
	}) {
		t.Helper()
		request := func(scope string, frames int, lookups ...uint64) backlog.LoadRequest {
			return backlog.LoadRequest{Stream: backlog.StreamName{Channel: "c", Scope: scope}, MaxFrames: frames, MaxBytes: 1 << 20, LookupSequences: lookups}
		}
		var err error
		results.Load, err = s.Load(t.Context(), 0, []backlog.LoadRequest{
			request("é", 10, 0, 3, 99), request("none", 10, 1), request("reopened", 10), request("é", 2, 6), request("é", 0),
		})
		require.NoError(t, err)
		for i := range results.Load.Streams {
			stream := &results.Load.Streams[i]
			cutoffAge := time.Since(stream.NotBefore).Round(time.Hour)
			if stream.State.Exists {
				assert.Equal(t, 36*time.Hour, cutoffAge)
			}
			stream.NotBefore = time.Time{} // depends on the current time
		}
		results.Page, err = s.ReadPage(t.Context(), 0, backlog.PageRequest{Stream: request("é", 0).Stream, MaxFrames: 9, MaxBytes: 1 << 20})
		require.NoError(t, err)
		results.States, err = s.ListStreams(t.Context(), "", backlog.StreamName{}, 9)
		require.NoError(t, err)
		return results
	}
	// In the "exec" query mode, pgx requests results in the text format.
	textPool, err := pgxpool.New(t.Context(), url+"&default_query_exec_mode=exec")
	require.NoError(t, err)
	defer textPool.Close()
	want := read(&Store{cfg: binaryStore.cfg, sql: binaryStore.sql, loadPool: textPool, pagePool: textPool})
	n := len(want.Load.Streams[0].Frames)
	require.Equal(t, 6, n)
	require.Len(t, want.Page.Frames, 6)
	require.Len(t, want.States, 2)
	require.Equal(t, want, read(binaryStore))
}

func TestArena_SlicesDoNotOverlap(t *testing.T) {
	var a arena
	var copies, wants [][]byte
	for i := range 300 {
		want := slices.Repeat([]byte{byte(i)}, []int{i, 0, maxChunkBytes / 8, maxChunkBytes, 100}[i%5])
		copies, wants = append(copies, a.copyOf(want)), append(wants, want)
	}
	for i := range copies {
		require.NotNil(t, copies[i], "slice %d", i)
		_ = append(copies[i], 0xff) // spare capacity would let this overwrite the next slice
	}
	for i := range copies {
		require.Equal(t, string(wants[i]), string(copies[i]), "slice %d", i)
	}
}

func TestAppendBigints_RejectsMalformedArrays(t *testing.T) {
	// Encode {7, 8, NULL} in PostgreSQL's binary array format. The header holds the number
	// of dimensions, a has-nulls flag, the element type, the length and the lower bound.
	// Each element starts with its size in bytes, which is -1 for NULL.
	valid := binary.BigEndian.AppendUint32(nil, 1)
	for _, n := range []uint32{1, pgtype.Int8OID, 3, 1} {
		valid = binary.BigEndian.AppendUint32(valid, n)
	}
	for _, n := range []uint64{7, 8} {
		valid = binary.BigEndian.AppendUint64(binary.BigEndian.AppendUint32(valid, 8), n)
	}
	valid = binary.BigEndian.AppendUint32(valid, 1<<32-1)
	want := []pgtype.Int8{{Int64: 7, Valid: true}, {Int64: 8, Valid: true}, {}}
	got, ok := appendBigints(nil, valid)
	require.True(t, ok)
	require.Equal(t, want, got)
	got, ok = appendBigints(nil, make([]byte, 12)) // the header of an empty array
	require.True(t, ok)
	require.Empty(t, got)
	for n := range valid {
		_, ok := appendBigints(nil, valid[:n])
		require.False(t, ok, "accepted an array truncated to %d bytes", n)
	}
	_, ok = appendBigints(nil, append(slices.Clone(valid), 0)) // a trailing byte
	require.False(t, ok)
	valid[3] = 2 // two dimensions
	_, ok = appendBigints(nil, valid)
	require.False(t, ok)
}
