package sqlitebacklog

import (
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// requireOpenError asserts that Open fails with a one-line error that contains path. It returns
// the error message.
func requireOpenError(t *testing.T, path string) string {
	t.Helper()
	s, err := Open(t.Context(), Config{Path: path})
	if err == nil {
		s.Close()
		t.Fatalf("Open(%q) succeeded, want an error", path)
	}
	requireOneLineError(t, path, err.Error())
	return err.Error()
}

func requireOneLineError(t *testing.T, path, message string) {
	t.Helper()
	message = strings.TrimSuffix(message, "\n")
	require.NotContains(t, message, "\n")
	require.Contains(t, message, strconv.Quote(path))
}

func TestLock_SecondProcess(t *testing.T) {
	path := tempPath(t)
	child := childCommand(t, "hold", path)
	input, err := child.StdinPipe()
	require.NoError(t, err)
	lines := startChild(t, child)
	if !lines.Scan() {
		t.Fatal("the child did not open the store")
	}
	requireContains(t, requireOpenError(t, path), "in use by another process", "process "+strconv.Itoa(child.Process.Pid), path+".lock", "--store sqlite:"+path)
	// A crash releases the lock.
	require.NoError(t, child.Process.Kill())
	_ = child.Wait()
	_ = input.Close()
	startStore(t, Config{Path: path})
	output, failed := runChild(t, childCommand(t, "open", path))
	require.True(t, failed, "a second process opened the file")
	requireContains(t, output, "in use by another process", strconv.Itoa(os.Getpid()))
}

func TestLock_SameProcess(t *testing.T) {
	path := tempPath(t)
	s := openRunning(t, Config{Path: path})
	requireContains(t, requireOpenError(t, path), "already open in this process")
	// The failed Open must not have released the first store's locks.
	output, failed := runChild(t, childCommand(t, "open", path))
	require.True(t, failed, "a second process opened the file")
	requireContains(t, output, "in use by another process")
	publish(t, s, "a", "x")
	s.stop()
	openRunning(t, Config{Path: path})
}

// All paths to a database share one lock file and write-ahead log.
func TestLock_Symlinks(t *testing.T) {
	t.Parallel()
	dir := realTempDir(t)
	path := filepath.Join(dir, "real", "fanfare.db")
	require.NoError(t, os.Mkdir(filepath.Dir(path), 0o700))
	for link, target := range map[string]string{
		"file.db": path, "relative.db": filepath.Join("real", "fanfare.db"), "chain.db": filepath.Join(dir, "file.db"), "directory": filepath.Dir(path),
		"loop.db": filepath.Join(dir, "loop.db"),
	} {
		require.NoError(t, os.Symlink(target, filepath.Join(dir, link)))
	}
	paths := []string{"file.db", "relative.db", "chain.db", "directory/fanfare.db"}
	for i, p := range paths { // the links' target does not exist until the first Open
		s := openRunning(t, Config{Path: filepath.Join(dir, p)})
		require.Equal(t, path, s.Path())
		require.Equal(t, uint64(i+1), publish(t, s, "a", "x").Sequence)
		for _, otherPath := range append(paths, "real/fanfare.db") {
			_, err := Open(t.Context(), Config{Path: filepath.Join(dir, otherPath)})
			require.Error(t, err)
			requireContains(t, err.Error(), "already open in this process", path+".lock")
		}
		s.stop()
	}
	_, err := Open(t.Context(), Config{Path: filepath.Join(dir, "loop.db")})
	require.Error(t, err, "Open must reject a symlink loop")
	requireContains(t, err.Error(), "loop.db")
}

func TestLock_FileRemovedOnClose(t *testing.T) {
	t.Parallel()
	dir := realTempDir(t)
	path := filepath.Join(dir, "fanfare.db")
	s := openRunning(t, Config{Path: path})
	publish(t, s, "a", "x")
	s.stop()
	textFile := filepath.Join(dir, "text.txt")
	require.NoError(t, os.WriteFile(textFile, []byte("not a database"), 0o600))
	requireOpenError(t, textFile)
	entries, err := os.ReadDir(dir)
	require.NoError(t, err)
	for _, e := range entries {
		if e.Name() != "fanfare.db" && e.Name() != "text.txt" {
			t.Errorf("leftover file %s", e.Name())
		}
	}
}
