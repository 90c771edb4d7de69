package sqlitebacklog

import (
	"context"
	"database/sql"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/wait"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// rerunInMountNamespace runs the test in a child process that can mount volumes, and returns true.
// In that process, it returns false.
func rerunInMountNamespace(t *testing.T) bool {
	if os.Getenv(childPathEnv) != "" {
		return false
	}
	skipUnlessMountable(t)
	c := childInMountNamespace(t, "")
	c.Args = append(c.Args, "-test.v", "-test.run=^"+t.Name()+"$")
	output, err := c.CombinedOutput()
	t.Logf("%s", output)
	require.NoError(t, err)
	return true
}

// volume is a store on a tmpfs of its own: 4 MB, or 100 MB with FANFARE_LONG.
type volume struct {
	*runningStore
	bytes int
	time  fakeClock
	logs  testenv.Logs
}

var volumeGroup = backlog.GroupName{Channel: "tasks", Group: "g"}

func newVolume(t *testing.T) *volume {
	return newVolumeOfSize(t, testenv.Scale(4_000_000, 100_000_000))
}

func newVolumeOfSize(t *testing.T, bytes int) *volume {
	v := &volume{bytes: bytes}
	dir := realTempDir(t)
	require.NoError(t, mountTmpfs(dir, v.bytes))
	t.Cleanup(func() { assert.NoError(t, unix.Unmount(dir, unix.MNT_DETACH)) })
	v.runningStore = openRunningWithClock(t, Config{Path: filepath.Join(dir, "fanfare.db"), Backlog: new(int64(1e9)), Logger: v.logs.Logger()}, v.time.now)
	return v
}

// untilFull returns how often write succeeds before it fails with ErrDiskFull.
func untilFull(t *testing.T, write func() error) int {
	t.Helper()
	for n := 0; ; n++ {
		if err := write(); err != nil {
			require.ErrorIs(t, err, backlog.ErrDiskFull)
			return n
		}
	}
}

// fill publishes frames of the given size, and then smaller ones, until not even an empty frame
// fits. It returns their number and their payload bytes.
func (v *volume) fill(t *testing.T, channel string, size int) (frames, total int) {
	t.Helper()
	for _, step := range []struct{ count, size int }{{max(1, 40_000/size), size}, {1, 4000}, {1, 0}} {
		batch := make([]backlog.Publication, step.count)
		for i := range batch {
			batch[i] = frame(channel, strings.Repeat("x", step.size))
		}
		n := step.count * untilFull(t, func() error { return errorOf(v.PublishBatch(t.Context(), batch)) })
		frames, total = frames+n, total+n*step.size
	}
	return frames, total
}

func errorOf[T any](_ T, err error) error { return err }

func (v *volume) enqueue(t *testing.T, size int) error {
	return errorOf(v.Enqueue(t.Context(), backlog.NewTask{Group: volumeGroup, Payload: make([]byte, size)}))
}

// work claims one task and applies update to it.
func (v *volume) work(t *testing.T, update backlog.ClaimUpdate) error {
	claims, _, err := v.ClaimTasks(t.Context(), volumeGroup, 1, time.Minute)
	if err != nil {
		return err
	}
	require.Len(t, claims, 1)
	update.Group, update.ID, update.LeaseToken = volumeGroup, claims[0].ID, claims[0].LeaseToken
	done := make(chan error, 1)
	v.UpdateClaim(t.Context(), update, func(_ backlog.ClaimResult, err error) { done <- err })
	return <-done
}

// keepReading reads a stream until stop is called.
func (v *volume) keepReading(t *testing.T, channel string) (stop func()) {
	ctx, cancel := context.WithCancel(t.Context())
	var readers sync.WaitGroup
	for range 2 {
		readers.Go(func() {
			for wait.Sleep(ctx, time.Millisecond) {
				_, err := v.Load(context.Background(), 0, []backlog.LoadRequest{{Stream: backlog.StreamName{Channel: channel}, MaxFrames: 5, MaxBytes: 1 << 20}})
				assert.NoError(t, err)
			}
		})
	}
	return func() { cancel(); readers.Wait() }
}

// crash restarts the store on its files as they were while it ran.
func (v *volume) crash(t *testing.T) {
	conn, err := v.writer.Conn(t.Context())
	require.NoError(t, err)
	database, err := os.ReadFile(v.path)
	wal, walErr := os.ReadFile(v.path + walSuffix)
	require.NoError(t, errors.Join(err, walErr, conn.Close()))
	v.stop()
	require.NoError(t, errors.Join(os.WriteFile(v.path, database, 0o600), os.WriteFile(v.path+walSuffix, wal, 0o600)))
	v.runningStore = v.reopen(t)
}

// requireRecovery verifies that much of the volume can be used again after the given time.
func (v *volume) requireRecovery(t *testing.T, after time.Duration) {
	t.Helper()
	v.time.advance(after)
	v.sweep(t)
	_, total := v.fill(t, "refill", v.bytes/100)
	require.Greater(t, total, v.bytes/2)
	require.Equal(t, "ok", query[string](t, v.runningStore, "pragma integrity_check"))
}

func TestFullVolume_Recovers(t *testing.T) {
	if rerunInMountNamespace(t) {
		return
	}
	for name, remedy := range map[string]func(*volume) error{
		"backlog": func(v *volume) error {
			return v.SetPolicy(t.Context(), backlog.Policy{Channel: "test", Backlog: new(uint64(1))})
		},
		"expiry": func(v *volume) error {
			return v.SetPolicy(t.Context(), backlog.Policy{Channel: "test", RetentionAge: new(time.Minute)})
		},
		"close": func(v *volume) error { return errorOf(v.CloseStream(t.Context(), testStream, nil)) },
	} {
		for _, size := range []string{"small", "large"} {
			t.Run(name+"/"+size, func(t *testing.T) {
				v := newVolume(t)
				publish(t, v, "other", "kept")
				frames, total := func() (int, int) {
					defer v.keepReading(t, "test")()
					return v.fill(t, "test", map[string]int{"small": 500, "large": v.bytes / 100}[size])
				}()
				t.Logf("full after %d frames with %d bytes", frames, total)
				if size == "large" {
					v.crash(t)
				}
				require.Equal(t, frames+1, query[int](t, v.runningStore, "select count(*) from channel_frames"))
				require.NoError(t, remedy(v))
				v.requireRecovery(t, 2*time.Minute)
				require.Equal(t, []string{"kept"}, storedPayloads(t, v, "other"))
			})
		}
	}
}

func TestFullVolume_RefusesOnlyNewData(t *testing.T) {
	if rerunInMountNamespace(t) {
		return
	}
	v, ctx := newVolume(t), t.Context()
	keyed := backlog.Publication{Stream: testStream, IdempotencyKey: "k"}
	unique := backlog.NewTask{Group: volumeGroup, UniqueKey: "k"}
	require.NoError(t, errors.Join(errorOf(backlog.Publish(ctx, v, keyed)), errorOf(v.Enqueue(ctx, unique))))
	tasks := untilFull(t, func() error { return v.enqueue(t, 20_000) })
	v.runningStore = v.reopen(t)
	v.fill(t, "test", 4000)
	failures, recoveries := v.logs.Lines("publish transaction failed"), v.logs.Lines("publishing recovered")
	require.NotEmpty(t, failures)

	unknown := backlog.StreamName{Channel: "unknown"}
	assert.ErrorIs(t, errorOf(v.SealStream(ctx, unknown)), backlog.ErrDiskFull)
	assert.ErrorIs(t, errorOf(backlog.Publish(ctx, v, backlog.Publication{Stream: unknown, Ephemeral: true})), backlog.ErrDiskFull)
	assert.NoError(t, errorOf(backlog.Publish(ctx, v, backlog.Publication{Stream: testStream, Ephemeral: true})))
	assert.NoError(t, errorOf(backlog.Publish(ctx, v, keyed)))
	assert.NoError(t, errorOf(v.Enqueue(ctx, unique)))
	assert.NoError(t, errorOf(v.SealStream(ctx, testStream)))
	assert.NoError(t, errorOf(v.Revoke(ctx, "subject")))
	assert.NoError(t, errorOf(v.ReportPresence(ctx, backlog.PresenceBatch{
		Holder: 1, Sequence: 1, Changes: []backlog.PresenceChange{{Stream: testStream, Member: backlog.Member{Name: "m"}}},
	})))
	assert.NoError(t, v.Ping(ctx))
	for range tasks {
		require.NoError(t, v.work(t, backlog.ClaimUpdate{Action: backlog.ActionComplete}))
	}
	assert.Equal(t, failures, v.logs.Lines("publish transaction failed"))
	assert.Equal(t, recoveries, v.logs.Lines("publishing recovered"))
	v.requireRecovery(t, 25*time.Hour)
	assert.Greater(t, len(v.logs.Lines("publishing recovered")), len(recoveries))
}

func TestFullVolume_TaskErrorsLeaveRoomForCleanup(t *testing.T) {
	if rerunInMountNamespace(t) {
		return
	}
	v := newVolume(t)
	for range v.bytes / 4 / backlog.MaxTaskErrorBytes {
		require.NoError(t, v.enqueue(t, 0))
	}
	v.fill(t, "test", 3000)
	failure := backlog.ClaimUpdate{Action: backlog.ActionFailPermanently, Error: strings.Repeat("x", backlog.MaxTaskErrorBytes)}
	require.Positive(t, untilFull(t, func() error { return v.work(t, failure) }))
	for id := range query[int64](t, v.runningStore, "select max(id) from tasks") {
		if _, err := v.CancelTask(t.Context(), id+1); err != nil {
			require.NotErrorIs(t, err, backlog.ErrDiskFull)
		}
	}
	require.Zero(t, query[int](t, v.runningStore, "select count(*) from tasks where finished is null"))
	require.NoError(t, errorOf(v.Revoke(t.Context(), "subject")))
	require.NoError(t, errorOf(v.CloseStream(t.Context(), testStream, nil)))
	v.requireRecovery(t, time.Minute)
}

// A reader, such as a backup, prevents checkpoints until the WAL has taken all free space.
func TestFullVolume_LongExternalReader(t *testing.T) {
	if rerunInMountNamespace(t) {
		return
	}
	v := newVolume(t)
	external, err := sql.Open("sqlite", v.path)
	require.NoError(t, err)
	defer external.Close()
	tx, err := external.BeginTx(t.Context(), nil)
	require.NoError(t, err)
	require.NoError(t, tx.QueryRow("select count(*) from streams").Scan(new(int)))
	frames, _ := v.fill(t, "test", v.bytes/100)
	require.Positive(t, untilFull(t, func() error { return errorOf(v.Revoke(t.Context(), "subject")) }))
	require.Len(t, v.logs.Lines("cannot truncate the WAL"), 1)
	require.NoError(t, tx.Rollback())
	publish(t, v, "test", "x")
	require.Len(t, storedPayloads(t, v, "test"), frames+1)
}

// Claiming and completing a task enlarges its row, so a volume full of empty tasks can be worked
// off only as finished tasks expire.
func TestFullVolume_CompletesEmptyTasks(t *testing.T) {
	if !testenv.Long() {
		t.Skip("set FANFARE_LONG=1")
	}
	if rerunInMountNamespace(t) {
		return
	}
	v := newVolumeOfSize(t, 1_500_000) // 100 MB would hold a million tasks
	tasks := untilFull(t, func() error { return v.enqueue(t, 0) })
	complete := func() error { return v.work(t, backlog.ClaimUpdate{Action: backlog.ActionComplete}) }
	completed := untilFull(t, complete)
	require.Greater(t, completed, tasks/2)
	v.time.advance(25 * time.Hour)
	// The last task may have been claimed but not completed. The step of the clock counts as an
	// outage, so its lease expires only after the grace period.
	for range 5 {
		v.time.advance(5 * time.Second)
		v.leaseExpiry.Observe(v.time.now())
	}
	v.sweep(t)
	for range tasks - completed {
		require.NoError(t, complete())
	}
	v.requireRecovery(t, 25*time.Hour)
}
