package sqlitebacklog

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// TestHeld: a second process is refused whatever became of the lock next to the
// file, and by whatever name it comes.
func TestHeld(t *testing.T) {
	path := filepath.Join(realTempDir(t), "fanfare.db")
	link := filepath.Join(filepath.Dir(path), "link.db")
	s := openRunning(t, Config{Path: path})
	put(t, s, "a", "1")
	require.NoError(t, os.Link(path, link))
	said, failed := runChild(t, child(t, "open", link))
	if !failed {
		t.Fatal("a second process opened the file by another name")
	}
	oneLine(t, link, said)
	says(t, said, "in use by another process", "hard link")
	put(t, s, "a", "2")
	require.NoError(t, os.Remove(path+".lock"))
	said, failed = runChild(t, child(t, "open", path))
	if !failed {
		t.Fatal("a second process opened the file when the lock next to it was removed")
	}
	oneLine(t, path, said)
	says(t, said, "in use by another process", path+".lock")
	entries, err := os.ReadDir(filepath.Dir(path))
	require.NoError(t, err)
	for _, e := range entries {
		if strings.HasPrefix(e.Name(), "link.db-") || strings.HasSuffix(e.Name(), ".lock") {
			t.Errorf("%s was made", e.Name())
		}
	}
	if got := payloads(t, s, "a"); len(got) != 2 {
		t.Errorf("there are %q", got)
	}
}
