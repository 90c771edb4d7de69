package sqlitebacklog

import (
	"context"
	"database/sql/driver"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"

	"github.com/gofrs/flock"
	"modernc.org/sqlite"
)

const walSuffix = "-wal"

// errFileReplaced means a path no longer refers to the file that the store opened, so
// further writes would be lost when the process exits.
var errFileReplaced = errors.New("file was removed, moved or replaced while in use")

// files records the identities (as compared by os.SameFile) of the database, WAL and lock
// files, so that the store can detect when a file is replaced. Only Open adds files. The
// list is empty for an in-memory database.
type files struct {
	opened []openedFile
	// replacedErr is the error for the first file that was removed or replaced. The error is
	// kept even if the file is restored, because a different file may have been opened at
	// the same path in the meantime.
	replacedErr atomic.Pointer[error]
}

type openedFile struct {
	path string
	info os.FileInfo
	// remedy tells the operator what to do if the file goes missing.
	remedy string
}

func (f *files) add(path string, info os.FileInfo, remedy string) {
	// Windows loads a file's identity lazily, on the first comparison. Compare the file with
	// itself to load the identity now, before the file can be replaced.
	os.SameFile(info, info)
	f.opened = append(f.opened, openedFile{path: path, info: info, remedy: remedy})
}

const (
	missingDatabaseRemedy = "stop the server, restore the database and its WAL, and start it again; frames remain readable until the server stops"
	missingWALRemedy      = "stop the server gracefully, which checkpoints the open WAL into the database, and start it again; do not kill it"
	missingLockFileRemedy = "stop the server and start it again; do not remove the lock file while it runs"
)

// checkFiles fails if any of the store's files has been removed, moved or replaced,
// because further writes would then be lost at the next restart. The check takes about 5
// µs. It must not open the database: closing any descriptor for a file releases all of the
// process's fcntl(2) locks on it, including SQLite's.
func (s *Store) checkFiles() error {
	if replacedErr := s.files.replacedErr.Load(); replacedErr != nil {
		return *replacedErr
	}
	for i := range s.files.opened {
		f := &s.files.opened[i]
		// Lstat treats a symlink to the moved file as a replacement. SQLite would follow the
		// link on the next start and look for the WAL at a different path.
		info, err := os.Lstat(f.path)
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			return fmt.Errorf("stat %q: %w", f.path, err)
		}
		if err != nil || !os.SameFile(info, f.info) {
			return s.recordReplacedFile(f)
		}
	}
	return nil
}

// recordReplacedFile records and logs that f was removed or replaced. If such an error has
// already been recorded, it only returns the earlier error.
func (s *Store) recordReplacedFile(f *openedFile) error {
	replacedErr := fmt.Errorf("%q: %w; %s", f.path, errFileReplaced, f.remedy)
	if s.files.replacedErr.CompareAndSwap(nil, &replacedErr) {
		s.logger.Error("database file was removed or replaced; writes and readiness checks will fail",
			"file", f.path, "error", replacedErr)
	}
	return *s.files.replacedErr.Load()
}

// openDatabases tracks the database files open in this process. It prevents a second store
// from opening the same file under another name, such as a hard link. Even opening the
// file briefly is unsafe, because closing the descriptor would release the first store's
// fcntl locks.
var openDatabases struct {
	mu    sync.Mutex // guards files; held while opening a file
	files map[*Store]os.FileInfo
}

// lockDatabaseFile opens or creates the database file and, where supported, locks it against
// other processes.
func (s *Store) lockDatabaseFile() error {
	openDatabases.mu.Lock()
	defer openDatabases.mu.Unlock()
	if info, err := os.Stat(s.path); err == nil {
		for _, other := range openDatabases.files {
			if os.SameFile(info, other) {
				return fmt.Errorf("%q is already open in this process under another name", s.path)
			}
		}
	}
	file, err := openFile(s.path)
	if err != nil {
		return err
	}
	held, err := flockDatabase(file)
	if err == nil && held {
		s.lockedFile = file // closed by unlockDatabaseFile
	} else {
		defer file.Close()
	}
	if err != nil {
		return fmt.Errorf("%q is in use by another process (through a hard link, or the lock file %q was removed); only one process can use --store sqlite:%s",
			s.path, s.path+lockSuffix, s.path)
	}
	info, err := file.Stat()
	if err != nil {
		return fmt.Errorf("%q: %w", s.path, err)
	}
	if openDatabases.files == nil {
		openDatabases.files = map[*Store]os.FileInfo{}
	}
	openDatabases.files[s] = info
	s.files.add(s.path, info, missingDatabaseRemedy)
	return checkMagic(s.path, file)
}

// unlockDatabaseFile undoes lockDatabaseFile. Call it only after SQLite has closed the database,
// because closing the descriptor earlier would release SQLite's locks.
func (s *Store) unlockDatabaseFile() {
	openDatabases.mu.Lock()
	defer openDatabases.mu.Unlock()
	if s.lockedFile != nil {
		unflockDatabase(s.lockedFile)
		_ = s.lockedFile.Close() // nothing was written through it
	}
	delete(openDatabases.files, s)
}

// checkOrphanedWAL rejects a WAL whose database is missing or empty. SQLite would create a
// new database and delete the WAL, which holds all data until the first checkpoint. A
// crash while the database is being created cannot cause this state, because the
// database's first page is written before the WAL exists.
func checkOrphanedWAL(path string) error {
	wal, err := os.Stat(path + walSuffix)
	if err != nil || wal.Size() == 0 {
		return nil
	}
	problem := "is empty"
	info, err := os.Stat(path)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		problem = "is missing"
	case err != nil || info.Size() > 0:
		return nil
	}
	return fmt.Errorf("%q %s, but its WAL %q may contain frames; restore the matching database, or remove the WAL to start empty",
		path, problem, path+walSuffix)
}

// trackWAL records the WAL's identity. It must be called after the first statement has
// created the WAL and before any publish. Checkpoints reuse the file, so its identity is
// stable until the last connection closes.
func (s *Store) trackWAL() error {
	info, err := os.Lstat(s.path + walSuffix)
	if err != nil {
		return fmt.Errorf("stat WAL of %q: %w", s.path, err)
	}
	s.files.add(s.path+walSuffix, info, missingWALRemedy)
	return s.checkFiles()
}

// guardedConnector rejects new connections once the store's files have been replaced.
type guardedConnector struct {
	driver.Connector
	store *Store
	// keepsWAL is true if connections must not delete the WAL when they close.
	keepsWAL bool
}

// Connect implements driver.Connector.
func (g guardedConnector) Connect(ctx context.Context) (driver.Conn, error) {
	if err := g.store.checkFiles(); err != nil {
		return nil, err
	}
	conn, err := g.Connector.Connect(ctx)
	if err != nil {
		return nil, err
	}
	err = g.store.checkFiles()
	if err == nil && g.keepsWAL {
		err = keepWAL(conn)
	}
	if err != nil {
		_ = conn.Close()
		return nil, err
	}
	return &cachingConn{sqliteConn: conn.(sqliteConn), statements: map[string]driver.Stmt{}}, nil
}

// keepWAL stops the connection from deleting the WAL on close, because the WAL's path may
// now belong to another database. The final checkpoint still runs if the database has not
// moved.
func keepWAL(conn any) error {
	control, ok := conn.(sqlite.FileControl)
	if !ok {
		return fmt.Errorf("driver connection %T does not support file control", conn)
	}
	_, err := control.FileControlPersistWAL("main", 1)
	return err
}

const lockSuffix = ".lock"

// maxLinks is the longest chain of symlinks that resolvePath follows.
const maxLinks = 40

// resolvePath makes path absolute and resolves symlinks. SQLite names the WAL after the
// real file, and the lock file must be named after the real file too. Only the directory
// has to exist.
func resolvePath(path string) (string, error) {
	resolved, err := filepath.Abs(path)
	if err != nil {
		return "", fmt.Errorf("resolve database path: %w", err)
	}
	for range maxLinks {
		directory, err := filepath.EvalSymlinks(filepath.Dir(resolved))
		if errors.Is(err, fs.ErrNotExist) {
			return "", fmt.Errorf("the directory of %q does not exist; create it, or use another path", path)
		}
		if err != nil {
			return "", fmt.Errorf("resolve directory of %q: %w", path, err)
		}
		resolved = filepath.Join(directory, filepath.Base(resolved))
		target, err := os.Readlink(resolved)
		if err != nil { // not a symlink, or missing
			return resolved, nil
		}
		if !filepath.IsAbs(target) {
			target = filepath.Join(directory, target)
		}
		resolved = target
	}
	return "", fmt.Errorf("path %q has more than %d levels of symbolic links", path, maxLinks)
}

// acquireLockFile acquires the lock file for the resolved database path. Two processes cannot
// share a database because subscribers are notified only of commits made in their own
// process. The operating system releases the lock when the process exits.
func acquireLockFile(path string) (*flock.Flock, error) {
	for {
		lock := flock.New(path + lockSuffix)
		locked, err := lock.TryLock()
		if err != nil {
			return nil, fmt.Errorf("%q cannot be locked: %w; its directory must be writable for the user that runs fanfare", path, err)
		}
		if !locked {
			return nil, inUseError(path)
		}
		if lockMatchesPath(lock) {
			// Best effort: the PID is only used by inUseError.
			_ = os.WriteFile(lock.Path(), []byte(strconv.Itoa(os.Getpid())+"\n"), 0o600)
			return lock, nil
		}
		// The file was removed, and possibly recreated, between open and lock.
		_ = lock.Unlock()
	}
}

// lockMatchesPath reports whether the lock's path still refers to the locked file.
func lockMatchesPath(lock *flock.Flock) bool {
	lockedInfo, err := lock.Stat()
	if err != nil {
		return false
	}
	pathInfo, err := os.Stat(lock.Path())
	return err == nil && os.SameFile(lockedInfo, pathInfo)
}

// releaseLockFile removes the lock file, unless it was replaced, and then unlocks it. The
// reverse order could remove a file that another process has just locked.
func releaseLockFile(lock *flock.Flock) {
	if lockMatchesPath(lock) {
		// A leftover lock file is harmless.
		_ = os.Remove(lock.Path())
	}
	_ = lock.Unlock()
}

func inUseError(path string) error {
	holder := ""
	content, _ := os.ReadFile(path + lockSuffix)
	if pid, err := strconv.Atoi(strings.TrimSpace(string(content))); err == nil && pid != os.Getpid() {
		holder = fmt.Sprintf("process %d, ", pid)
	} else if err == nil {
		return fmt.Errorf("%q is already open in this process (lock file %q)", path, path+lockSuffix)
	}
	return fmt.Errorf("%q is in use by another process (%slock file %q); only one process can use --store sqlite:%s", path, holder, path+lockSuffix, path)
}
