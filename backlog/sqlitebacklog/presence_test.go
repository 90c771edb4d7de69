package sqlitebacklog

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
)

func TestPresence_HoldersGetFullLeaseAfterRestart(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := openRunning(t, fileConfig(t))
		report := func(holder, sequence uint64, changes ...backlog.PresenceChange) {
			_, err := s.ReportPresence(t.Context(), backlog.PresenceBatch{Holder: holder, Sequence: sequence, Changes: changes})
			require.NoError(t, err)
		}
		membersAfter := func(d time.Duration) []backlog.Member {
			time.Sleep(d)
			members, _, err := s.Presence(t.Context(), testStream)
			require.NoError(t, err)
			return members
		}
		ann, bo := backlog.Member{Name: "ann"}, backlog.Member{Name: "bo"}
		report(1, 1, backlog.PresenceChange{Stream: testStream, Member: ann})
		report(2, 1, backlog.PresenceChange{Stream: testStream, Member: bo})
		s.stop()
		time.Sleep(time.Hour)
		s = s.reopen(t)
		assert.Equal(t, []backlog.Member{ann, bo}, membersAfter(backlog.DefaultPresenceLease))
		report(1, 2)
		assert.Equal(t, []backlog.Member{ann}, membersAfter(10*time.Second))
		assert.Empty(t, membersAfter(41*time.Second))
	})
}
