package sqlitebacklog

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// On Linux the store locks the database file itself, in addition to the lock file. A
// second process therefore cannot open the database through a hard link, or after the lock
// file has been removed.
func TestLock_HoldsWithHardLinkOrRemovedLockFile(t *testing.T) {
	path := tempPath(t)
	link := filepath.Join(filepath.Dir(path), "link.db")
	s := openRunning(t, Config{Path: path})
	publish(t, s, "a", "1")
	require.NoError(t, os.Link(path, link))
	output, failed := runChild(t, childCommand(t, "open", link))
	require.True(t, failed, "Open through a hard link must fail")
	requireOneLineError(t, link, output)
	requireContains(t, output, "in use by another process", "hard link")
	publish(t, s, "a", "2")
	require.NoError(t, os.Remove(path+".lock"))
	output, failed = runChild(t, childCommand(t, "open", path))
	require.True(t, failed, "Open must fail even after the lock file is removed")
	requireOneLineError(t, path, output)
	requireContains(t, output, "in use by another process", path+".lock")
	entries, err := os.ReadDir(filepath.Dir(path))
	require.NoError(t, err)
	for _, e := range entries {
		if strings.HasPrefix(e.Name(), "link.db-") || strings.HasSuffix(e.Name(), ".lock") {
			t.Errorf("a rejected Open created the file %s", e.Name())
		}
	}
	require.Len(t, storedPayloads(t, s, "a"), 2)
}

// A child process shares all descriptors, and their flock(2) locks, from fork until exec. This
// child inherits the descriptor, which prolongs that state.
func TestLock_ReleasedWhileChildHasDescriptor(t *testing.T) {
	t.Parallel()
	s := openRunning(t, fileConfig(t))
	publish(t, s, "a", "1")
	child := exec.CommandContext(t.Context(), "sleep", "3600")
	child.ExtraFiles = []*os.File{s.lockedFile}
	require.NoError(t, child.Start())
	t.Cleanup(func() { _ = child.Wait() }) // the context kills the child

	require.Len(t, storedPayloads(t, s.reopen(t), "a"), 1)
}
