package sqlitebacklog

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/backlogtest"
	"github.com/fanfare-io/fanfare/backlog/internal/leaseexpiry"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

func TestConformance(t *testing.T) {
	t.Parallel()
	t.Run("file", func(t *testing.T) {
		testenv.Integration(t)
		runSuite(t, func(t *testing.T) Config { return Config{Path: tempPath(t)} })
	})
	t.Run("memory", func(t *testing.T) {
		runSuite(t, func(*testing.T) Config { return Config{Path: MemoryPath} })
	})
}

func runSuite(t *testing.T, config func(t *testing.T) Config) {
	open := func(t *testing.T) backlog.Store { return openRunning(t, config(t)) }
	backlogtest.Run(t, open, suiteHooks)
	backlogtest.RunEphemeral(t, open, suiteHooks)
	backlogtest.RunFeeds(t, open, suiteHooks)
	backlogtest.RunTasks(t, open, suiteHooks)
}

var suiteHooks = backlogtest.Hooks{
	Sweep:    func(t *testing.T, s backlog.Store) { s.(*runningStore).sweepAfterGrace(t) },
	SweepDue: func(t *testing.T, s backlog.Store) { s.(*runningStore).sweep(t) },
	Age: func(t *testing.T, s backlog.Store, stream backlog.StreamName, d time.Duration) {
		s.(*runningStore).backdate(t, stream, d)
	},
	LeaseExpiry: func(s backlog.Store) *leaseexpiry.Guard { return &s.(*runningStore).leaseExpiry },
	AgeTasks: func(t *testing.T, s backlog.Store, d time.Duration) {
		s.(*runningStore).execute(t, `update tasks set created = created - ?1, due = due - ?1, finished = finished - ?1`, d.Microseconds())
	},
	SetHead: func(t *testing.T, s backlog.Store, stream backlog.StreamName, sequence uint64) {
		s.(*runningStore).setHead(t, stream, sequence)
	},
	RewindHead: func(t *testing.T, s backlog.Store, sequence uint64) {
		s.(*runningStore).execute(t, `update streams set head = ?`, sequence)
	},
	DeleteRows: func(t *testing.T, s backlog.Store, first, last uint64) {
		s.(*runningStore).execute(t, `delete from channel_frames where sequence between ? and ?`, first, last)
	},
	ChangeOrigin: func(t *testing.T, s backlog.Store) backlog.Store { return s.(*runningStore).reopen(t) },
	ExpireHolder: func(t *testing.T, store backlog.Store, holder uint64) {
		s := store.(*runningStore)
		s.execute(t, `update holders set expires = 0 where id = ?`, holder)
		probe, err := s.probePresence(t.Context())
		require.NoError(t, err)
		require.NoError(t, s.expireHolder(t.Context(), probe))
	},
	Reopen: func(t *testing.T, s backlog.Store) backlog.Store { return s.(*runningStore).reopen(t) },
}
