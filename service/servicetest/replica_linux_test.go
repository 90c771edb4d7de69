package servicetest

import (
	"context"
	"os/exec"
	"sync"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// Parallel tests start processes, which briefly share the lock on a SQLite file.
func TestReplica_RestartsOnSQLiteWhileProcessesStart(t *testing.T) {
	testenv.Integration(t)
	var starters sync.WaitGroup
	defer starters.Wait()
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	for range 4 {
		starters.Go(func() {
			for ctx.Err() == nil && assert.NoError(t, exec.Command("true").Run()) {
			}
		})
	}
	db := NewDatabase(t, SQLite)
	for range 50 {
		require.NoError(t, Start(t, db.URL).Stop())
	}
}
