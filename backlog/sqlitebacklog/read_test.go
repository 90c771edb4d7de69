package sqlitebacklog

import (
	"bytes"
	"context"
	"database/sql"
	"fmt"
	"io"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/backlogtest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// A load sees either all of a multi-stream transaction or none of it.
func TestLoad_UsesOneSnapshot(t *testing.T) {
	t.Parallel()
	for _, cfg := range []Config{fileConfig(t), {Path: MemoryPath}} {
		s := openRunning(t, cfg)
		var requests []backlog.LoadRequest
		var batch []backlog.Publication
		for i := range testenv.Scale(10, 50) {
			stream := backlog.StreamName{Channel: "snapshot", Scope: fmt.Sprint(i)}
			requests = append(requests, backlog.LoadRequest{Stream: stream, MaxFrames: 2, MaxBytes: 1})
			batch = append(batch, backlog.Publication{Stream: stream, Payload: []byte("x")})
		}
		ctx, cancel := context.WithCancel(t.Context())
		done := make(chan error, 1)
		go func() {
			for ctx.Err() == nil {
				if _, err := s.PublishBatch(ctx, batch); err != nil && ctx.Err() == nil {
					done <- err
					return
				}
			}
			done <- nil
		}()
		for head := uint64(0); head < 20; {
			result, err := s.Load(t.Context(), 0, requests)
			require.NoError(t, err)
			head = result.Streams[0].State.Head.Sequence
			for _, l := range result.Streams {
				require.Equal(t, head, l.State.Head.Sequence)
				if head > 0 && l.Frames[len(l.Frames)-1].Position != l.State.Head {
					t.Fatalf("frames %v do not end at the head %v", l.Frames, l.State.Head)
				}
			}
		}
		cancel()
		assert.NoError(t, <-done)
	}
}

func TestQueries_AvoidScansAndSorts(t *testing.T) {
	t.Parallel()
	s := openRunning(t, Config{Path: MemoryPath})
	for name, statement := range map[string]string{
		"streamsSQL":             streamsSQL,
		"retiredSQL":             retiredSQL,
		"oldestUnexpiredSQL":     oldestUnexpiredSQL,
		"originsSQL":             originsSQL,
		"newestSizesSQL":         newestSizesSQL,
		"oldestSizesSQL":         oldestSizesSQL,
		"framesSQL":              framesSQL,
		"listChannelsSQL":        listChannelsSQL,
		"listStreamsSQL":         listStreamsSQL,
		"headPositionsSQL":       headPositionsSQL,
		"headFramesSQL":          headFramesSQL,
		"dueStreamsSQL":          dueStreamsSQL,
		"rescanPageSQL":          rescanPageSQL,
		"sweepKeysSQL":           sweepKeysSQL,
		"firstUnexpiredSQL":      firstUnexpiredSQL,
		"deleteFramesSQL":        deleteFramesSQL,
		"findRetiredSQL":         findRetiredSQL,
		"advanceRetiredFloorSQL": advanceRetiredFloorSQL,
		"removeRetiredSQL":       removeRetiredSQL,
		"removeStreamSQL":        removeStreamSQL,
	} {
		rows, err := s.writer.QueryContext(t.Context(), "explain query plan "+statement, "[]", 0, 0, 0)
		require.NoError(t, err, name)
		for rows.Next() {
			var id, parent, unused int
			var step string
			require.NoError(t, rows.Scan(&id, &parent, &unused, &step))
			// Scanning j is allowed: it is the json_each table that holds the query arguments.
			// The settings table has one row, and step holds the results of a recursive query.
			if strings.HasPrefix(step, "SCAN") && !slices.Contains([]string{"SCAN settings", "SCAN step", "SCAN CONSTANT ROW"}, step) && !strings.HasPrefix(step, "SCAN j VIRTUAL TABLE") || strings.Contains(step, "TEMP B-TREE") {
				t.Errorf("query %q scans or sorts: %s", name, step)
			}
		}
		require.NoError(t, rows.Err())
		rows.Close()
	}
}

// Payloads beyond MaxBytes must not be read. The test corrupts the large payloads on disk,
// so that any attempt to read them fails.
func TestRead_SkipsUnneededPayloads(t *testing.T) {
	t.Parallel()
	s := openRunning(t, fileConfig(t))
	largePayload := strings.Repeat("x", 200<<10)
	positions := s.publishPayloads(t, largePayload, largePayload, largePayload, largePayload, largePayload, largePayload, "small", largePayload, "small")
	s = s.reopen(t) // checkpoints the WAL and empties the caches
	// The seven large payloads are stored in 4096-byte pages. corruptPages skips partly
	// filled pages, so allow for up to 50 fewer pages.
	if n := corruptPages(t, s.path, 'x'); n < 7*len(largePayload)/4096-50 {
		t.Fatalf("only %d overflow pages were corrupted", n)
	}
	loaded := s.loadOne(t, backlog.LoadRequest{Stream: testStream, MaxFrames: 100, MaxBytes: 1000, LookupSequences: []uint64{3}})
	require.Len(t, loaded.Frames, 1)
	require.Equal(t, positions[7], loaded.Before)
	require.Equal(t, positions[2], loaded.LookupResults[0])
	page, err := s.ReadPage(t.Context(), 0, backlog.PageRequest{Stream: testStream, After: positions[5], MaxFrames: 100, MaxBytes: 1000})
	require.NoError(t, err)
	require.Len(t, page.Frames, 1)
	s.sweepAfterGrace(t)
	// No corruption has been detected so far, but a full read finds it.
	require.NoError(t, s.Ping(t.Context()))
	_, err = s.ReadPage(t.Context(), 0, backlog.PageRequest{Stream: testStream, MaxFrames: 100, MaxBytes: 1 << 30})
	assert.ErrorIs(t, err, backlog.ErrUnavailable)
}

// corruptPages zeroes the next-page pointer of each overflow page filled with the given
// byte, and returns the number of pages changed.
func corruptPages(t *testing.T, path string, fill byte) (count int) {
	t.Helper()
	const pageBytes, pointerBytes = 4096, 4
	file, err := os.OpenFile(path, os.O_RDWR, 0)
	require.NoError(t, err)
	// Keep the file open until the test ends. Closing any descriptor of a file releases all
	// of the process's POSIX locks on it, including SQLite's.
	t.Cleanup(func() { file.Close() })
	content, err := io.ReadAll(file)
	require.NoError(t, err)
	for offset := 0; offset+pageBytes <= len(content); offset += pageBytes {
		if bytes.Count(content[offset+pointerBytes:offset+pageBytes], []byte{fill}) == pageBytes-pointerBytes {
			_, err := file.WriteAt(make([]byte, pointerBytes), int64(offset))
			require.NoError(t, err)
			count++
		}
	}
	return count
}

func TestRead_WaitHonorsContext(t *testing.T) {
	t.Parallel()
	s := openRunning(t, fileConfig(t))
	s.publishPayloads(t, "1")
	reads := map[string]func(context.Context) error{
		"load": func(ctx context.Context) error {
			_, err := s.Load(ctx, 0, []backlog.LoadRequest{{Stream: testStream, MaxFrames: 1}})
			return err
		},
		"page": func(ctx context.Context) error {
			_, err := s.ReadPage(ctx, 0, backlog.PageRequest{Stream: testStream, MaxFrames: 1})
			return err
		},
		"list": func(ctx context.Context) error {
			_, err := backlogtest.ListAll(ctx, s)
			return err
		},
		"ping": s.Ping,
	}
	var heldConns []*sql.Conn
	for range s.reader.Stats().MaxOpenConnections {
		conn, err := s.reader.Conn(t.Context())
		require.NoError(t, err)
		heldConns = append(heldConns, conn)
	}
	expectTimeouts := func(resource string) {
		t.Helper()
		for label, read := range reads {
			ctx, cancel := context.WithTimeout(t.Context(), 20*time.Millisecond)
			require.ErrorIs(t, read(ctx), context.DeadlineExceeded, "%s waiting for %s", label, resource)
			cancel()
		}
	}
	expectTimeouts("a connection")
	for _, conn := range heldConns {
		conn.Close()
	}
	limits := s.reads.limits
	for _, slots := range []semaphore{limits.bulkReads, limits.shortReads, limits.pings} {
		for range cap(slots) {
			slots <- struct{}{}
		}
	}
	expectTimeouts("a slot")
	_, pageErr := s.ReadRevocations(t.Context(), "") // these have a slot of their own
	require.NoError(t, pageErr)
	for _, slots := range []semaphore{limits.bulkReads, limits.shortReads, limits.pings} {
		for range cap(slots) {
			slots.release()
		}
	}
	for label, read := range reads {
		require.NoError(t, read(t.Context()), label)
	}
}

// Cancellation interrupts a running query and leaves the connection usable.
func TestRead_CancelInterruptsQuery(t *testing.T) {
	t.Parallel()
	for _, cfg := range []Config{fileConfig(t), {Path: MemoryPath}} {
		s := openRunning(t, cfg)
		s.publishPayloads(t, "1")
		endlessQuery, err := s.reader.PrepareContext(t.Context(), "with recursive n(i) as (select 1 union all select i + 1 from n) select count(*) from n")
		require.NoError(t, err)
		for range 10 {
			ctx, cancel := context.WithTimeout(t.Context(), 10*time.Millisecond)
			err = s.read(ctx, s.reads.limits.bulkReads, "count", func(snap *snapshot) error {
				return snap.forEachRow(ctx, endlessQuery, nil, nil, func() error { return nil })
			})
			cancel()
			require.ErrorIs(t, err, context.DeadlineExceeded)
			require.NotErrorIs(t, err, backlog.ErrUnavailable)
			s.publishPayloads(t, "x")
		}
		require.Len(t, s.loadOne(t, allFrames(testStream)).Frames, 11)
		assert.NoError(t, endlessQuery.Close())
	}
}

func TestRead_DoesNotWaitForWriter(t *testing.T) {
	t.Parallel()
	s := openRunning(t, fileConfig(t))
	positions := s.publishPayloads(t, "1", "2")
	err := s.withWriteTx(t.Context(), func(ctx context.Context, conn *sql.Conn) error {
		if _, err := conn.ExecContext(ctx, "delete from channel_frames"); err != nil {
			return err
		}
		loaded := s.loadOne(t, allFrames(testStream))
		assert.Len(t, loaded.Frames, 2)
		assert.Equal(t, positions[1], loaded.State.Head)
		return errStopScan // any error rolls the delete back
	})
	require.ErrorIs(t, err, errStopScan)
}

func TestRead_AfterClose(t *testing.T) {
	t.Parallel()
	s := openRunning(t, fileConfig(t))
	s.stop()
	_, err := s.Load(t.Context(), 0, nil)
	assert.ErrorIs(t, err, backlog.ErrUnavailable)
	_, err = s.ReadPage(t.Context(), 0, backlog.PageRequest{Stream: testStream})
	assert.ErrorIs(t, err, backlog.ErrUnavailable)
	_, err = backlogtest.ListAll(t.Context(), s)
	assert.ErrorIs(t, err, backlog.ErrUnavailable)
	require.ErrorIs(t, s.Ping(t.Context()), backlog.ErrUnavailable)
}

// Heavy replay must not block health checks, new subscriptions or writes.
func TestReadLimits_PageReadsDoNotBlockOtherOperations(t *testing.T) {
	t.Parallel()
	for name, cfg := range map[string]Config{"file": fileConfig(t), "memory": {Path: MemoryPath}} {
		t.Run(name, func(t *testing.T) {
			s := openRunning(t, cfg)
			ctx, cancel := context.WithTimeout(t.Context(), testenv.Timeout)
			defer cancel()

			// Take every slot of the semaphore that limits ReadPage calls. With a file database, also
			// take one reader connection per slot, as a real call would.
			pages := s.reads.limits.bulkReads
			for range cap(pages) {
				require.NoError(t, pages.acquire(ctx))
				if !cfg.inMemory() {
					conn, err := s.reader.Conn(ctx)
					require.NoError(t, err)
					defer conn.Close()
				}
			}
			blockedReadErr := make(chan error, 1)
			go func() {
				_, err := s.ReadPage(ctx, 0, backlog.PageRequest{Stream: testStream})
				blockedReadErr <- err
			}()

			require.NoError(t, s.Ping(ctx))
			_, err := s.Load(ctx, 0, []backlog.LoadRequest{allFrames(testStream)})
			require.NoError(t, err)
			_, err = backlogtest.ListAll(ctx, s)
			require.NoError(t, err)
			_, err = backlog.Publish(ctx, s, frame("other", "x"))
			require.NoError(t, err)
			require.NoError(t, s.SetPolicy(ctx, backlog.Policy{Channel: "other", Backlog: new(uint64(9))}))

			cancel()
			require.ErrorIs(t, <-blockedReadErr, context.Canceled)
		})
	}
}
