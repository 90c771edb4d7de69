package sqlitebacklog

import (
	"context"
	"database/sql"
	"os"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

const testCheckpointPages = 15

// openWithSmallWAL opens a store that checkpoints every testCheckpointPages pages.
func openWithSmallWAL(t *testing.T, log *testenv.Logs) *runningStore {
	t.Helper()
	s, err := open(t.Context(), Config{
		Path: tempPath(t), Logger: log.Logger(), JanitorInterval: time.Hour,
	}, time.Now)
	require.NoError(t, err)
	s.checkpoints.threshold = testCheckpointPages
	return &runningStore{Store: s, stop: runStore(t, s)}
}

func (s *runningStore) walBytes(t *testing.T) int64 {
	t.Helper()
	info, err := os.Stat(s.path + "-wal")
	require.NoError(t, err)
	return info.Size()
}

// publishMany publishes n page-sized frames, one per transaction.
func publishMany(t *testing.T, s *runningStore, channel string, n int) {
	t.Helper()
	payload := strings.Repeat("x", 4000)
	for range n {
		publish(t, s, channel, payload)
	}
}

func TestCheckpoint_LimitsWALSizeDuringConcurrentReads(t *testing.T) {
	testenv.Integration(t)
	t.Parallel()
	var log testenv.Logs
	s := openWithSmallWAL(t, &log)
	publish(t, s, "a", "x")
	ctx, cancel := context.WithCancel(t.Context())
	var readers sync.WaitGroup
	defer readers.Wait()
	defer cancel()
	for range 3 {
		readers.Go(func() {
			for ctx.Err() == nil {
				_, err := s.Load(ctx, 0, []backlog.LoadRequest{{Stream: backlog.StreamName{Channel: "a"}, MaxFrames: 5, MaxBytes: 1 << 20}})
				if err != nil && ctx.Err() == nil {
					t.Error(err)
					return
				}
			}
		})
	}
	// Once the WAL reaches restartFactor*testCheckpointPages pages, a checkpoint waits for
	// the readers so that the WAL can be reused. Each publish writes about six pages, so
	// the WAL reaches that threshold several times. On a busy machine the wait can time
	// out. Each timeout doubles the threshold, so the assertion below doubles the allowed
	// WAL size once per timeout.
	publishMany(t, s, "a", 60)
	timeouts := len(log.Lines("checkpoint incomplete"))
	const walPageBytes = 4096 + 24 // a page and its WAL frame header
	require.LessOrEqual(t, s.walBytes(t), int64(2*restartFactor*testCheckpointPages*walPageBytes)<<timeouts)
}

// While another program holds a read transaction open, the WAL grows and the store logs a
// warning, but publishing continues.
func TestCheckpoint_LongExternalReader(t *testing.T) {
	testenv.Integration(t)
	t.Parallel()
	var log testenv.Logs
	s := openWithSmallWAL(t, &log)
	publish(t, s, "a", "x")
	externalDB, err := sql.Open("sqlite", s.path)
	require.NoError(t, err)
	defer externalDB.Close()
	tx, err := externalDB.BeginTx(t.Context(), nil)
	require.NoError(t, err)
	var n int
	require.NoError(t, tx.QueryRow("select count(*) from streams").Scan(&n))
	publishMany(t, s, "a", 30)
	peakWALBytes := s.walBytes(t)
	require.Greater(t, peakWALBytes, int64(restartFactor*testCheckpointPages*4096))
	require.Contains(t, []int{1, 2, 3}, len(log.Lines("checkpoint incomplete")), "want one warning each time the WAL doubles")
	require.NoError(t, tx.Rollback())
	publishMany(t, s, "a", 30)
	require.LessOrEqual(t, s.walPages(t), int64(restartFactor*testCheckpointPages))
	require.LessOrEqual(t, s.walBytes(t), peakWALBytes+2*testCheckpointPages*4096)
}

// walPages returns the number of WAL pages in use.
func (s *runningStore) walPages(t *testing.T) (pages int64) {
	t.Helper()
	conn, err := s.writer.Conn(t.Context())
	require.NoError(t, err)
	defer conn.Close()
	pages, _, err = s.runCheckpoint(t.Context(), conn, "noop")
	require.NoError(t, err)
	return pages
}
