//go:build unix

package sqlitebacklog

import (
	"os"
	"path/filepath"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

func TestOpen_NamedPipe(t *testing.T) {
	t.Parallel()
	pipe := filepath.Join(realTempDir(t), "pipe")
	require.NoError(t, syscall.Mkfifo(pipe, 0o600))
	requireContains(t, requireOpenError(t, pipe), "not a regular file")
}

// worldReadableDir returns a temporary directory that any user can traverse.
func worldReadableDir(t *testing.T) string {
	t.Helper()
	dir := realTempDir(t)
	for _, d := range []string{dir, filepath.Dir(dir)} { // t.TempDir creates both
		require.NoError(t, os.Chmod(d, 0o755))
	}
	return dir
}

func TestOpen_ReadOnly(t *testing.T) {
	testenv.Integration(t)
	for label, tt := range map[string]struct {
		fileMode, dirMode os.FileMode
		wantText          []string
	}{
		"read-only file":               {0o444, 0o777, []string{"cannot be written to", "permission denied", "make it writable"}},
		"unreadable file":              {0o000, 0o777, []string{"cannot be written to", "permission denied"}},
		"read-only directory":          {0o666, 0o555, []string{"cannot be locked", "permission denied", "directory must be writable"}},
		"read-only file and directory": {0o444, 0o555, []string{"cannot be locked", "permission denied", "directory must be writable"}},
		"inaccessible directory":       {0o666, 0o000, []string{"permission denied"}},
	} {
		t.Run(label, func(t *testing.T) {
			dir := worldReadableDir(t)
			path := createSmallDatabase(t, dir)
			require.NoError(t, os.Chmod(path, tt.fileMode))
			require.NoError(t, os.Chmod(dir, tt.dirMode))
			t.Cleanup(func() { _ = os.Chmod(dir, 0o700) })
			child := childCommand(t, "open", path)
			setUnprivileged(child)
			output, failed := runChild(t, child)
			require.True(t, failed, "Open must fail")
			requireOneLineError(t, path, output)
			requireContains(t, output, tt.wantText...)
		})
	}
	t.Run("new file in a read-only directory", func(t *testing.T) {
		dir := worldReadableDir(t)
		require.NoError(t, os.Chmod(dir, 0o555))
		t.Cleanup(func() { _ = os.Chmod(dir, 0o700) })
		path := filepath.Join(dir, "fanfare.db")
		child := childCommand(t, "open", path)
		setUnprivileged(child)
		output, failed := runChild(t, child)
		require.True(t, failed, "Open must fail")
		requireOneLineError(t, path, output)
		requireContains(t, output, "permission denied", "directory must be writable")
	})
}
