package pgtest

import (
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"os/exec"
	"os/user"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"
)

const binDirEnv = "FANFARE_TEST_POSTGRES_BIN"

var errNoBinaries = errors.New(`PostgreSQL binaries (initdb, postgres) not found; install version 15 or later:
  Debian, Ubuntu: sudo apt-get install postgresql
  Fedora, RHEL:   sudo dnf install postgresql-server postgresql-contrib
  macOS:          brew install postgresql@17
or set ` + binDirEnv + ` to their directory, or skip these tests with -short`)

// installDirs lists glob patterns for common PostgreSQL installation directories, which are
// often not in PATH.
var installDirs = []string{
	"/usr/lib/postgresql/??/bin",        // Debian, Ubuntu
	"/usr/pgsql-??/bin",                 // RHEL, Fedora
	"/usr/libexec/postgresql??",         // Alpine
	"/opt/homebrew/opt/postgresql*/bin", // Homebrew on Apple silicon
	"/usr/local/opt/postgresql*/bin",    // Homebrew on Intel
	"/Applications/Postgres.app/Contents/Versions/*/bin",
	"/usr/local/pgsql/bin", // built from source
}

// findBinDir returns the directory that contains initdb and postgres.
func findBinDir() (string, error) {
	if dir := os.Getenv(binDirEnv); dir != "" {
		if !hasBinaries(dir) {
			return "", fmt.Errorf("%s=%s: %w", binDirEnv, dir, errNoBinaries)
		}
		return filepath.Abs(dir)
	}
	var candidates []string
	if path, err := exec.LookPath("initdb"); err == nil {
		// If initdb is a symbolic link, prefer the directory of its target, which also has
		// pg_dump and the other clients.
		if target, err := filepath.EvalSymlinks(path); err == nil {
			candidates = append(candidates, filepath.Dir(target))
		}
		candidates = append(candidates, filepath.Dir(path))
	}
	if out, err := exec.Command("pg_config", "--bindir").Output(); err == nil {
		candidates = append(candidates, strings.TrimSpace(string(out)))
	}
	for _, pattern := range installDirs {
		dirs, _ := filepath.Glob(pattern) // fails only for a malformed pattern
		slices.Reverse(dirs)              // newest version first
		candidates = append(candidates, dirs...)
	}
	if i := slices.IndexFunc(candidates, hasBinaries); i >= 0 {
		return filepath.Abs(candidates[i])
	}
	return "", errNoBinaries
}

var binDir = sync.OnceValues(findBinDir)

func hasBinaries(dir string) bool {
	return exists(filepath.Join(dir, "initdb")) && exists(filepath.Join(dir, "postgres"))
}

func exists(path string) bool {
	_, err := os.Stat(path)
	return err == nil
}

// serverUser returns the user that runs PostgreSQL, or nil for the current user.
func serverUser() (*syscall.Credential, error) {
	if os.Geteuid() != 0 {
		return nil, nil
	}
	for _, name := range []string{"postgres", "nobody"} {
		if u, err := user.Lookup(name); err == nil {
			uid, uidErr := strconv.ParseUint(u.Uid, 10, 32)
			gid, gidErr := strconv.ParseUint(u.Gid, 10, 32)
			return &syscall.Credential{Uid: uint32(uid), Gid: uint32(gid)}, errors.Join(uidErr, gidErr)
		}
	}
	return nil, errors.New(`PostgreSQL cannot run as root and there is no user "postgres" or "nobody"; run the tests as another user`)
}

// workDir is the temporary directory that holds one server's data directory and log.
type workDir struct {
	binDir string
	path   string
	owner  *syscall.Credential // nil for the current user

	watchdog *exec.Cmd // runs watchdogScript
	// watchdogStdin must stay referenced. Otherwise the garbage collector would close the
	// pipe, and the watchdog would stop the server.
	watchdogStdin io.Closer
}

// watchdogScript waits for its standard input to close, which happens even if the test
// process is killed. It then stops the server and removes the directory.
const watchdogScript = `read -r _
if [ -f data/postmaster.pid ]; then
  kill -QUIT "$(head -n 1 data/postmaster.pid)" && sleep 1
fi
cd / && rm -rf -- "$0"`

func newWorkDir() (d *workDir, err error) {
	d = &workDir{}
	if d.binDir, err = binDir(); err != nil {
		return nil, err
	}
	if d.owner, err = serverUser(); err != nil {
		return nil, err
	}
	if d.path, err = os.MkdirTemp("", "fanfare-pgtest-"); err != nil {
		return nil, err
	}
	d.watchdog = d.command("sh", "-c", watchdogScript, d.path)
	if d.watchdogStdin, err = d.watchdog.StdinPipe(); err == nil {
		err = errors.Join(chown(d.path, d.owner), d.watchdog.Start())
	}
	if err != nil {
		return nil, errors.Join(fmt.Errorf("start watchdog: %w", err), os.RemoveAll(d.path))
	}
	return d, nil
}

func (d *workDir) dataDir() string { return filepath.Join(d.path, "data") }
func (d *workDir) logFile() string { return filepath.Join(d.path, "log") }
func (d *workDir) pidFile() string { return filepath.Join(d.dataDir(), "postmaster.pid") }

func (d *workDir) remove() error {
	_ = d.watchdogStdin.Close()
	_ = d.watchdog.Wait() // if the script failed, RemoveAll reports why
	return os.RemoveAll(d.path)
}

// writeDataFile creates a file in the data directory.
func (d *workDir) writeDataFile(name, content string) error {
	path := filepath.Join(d.dataDir(), name)
	if err := os.WriteFile(path, []byte(content), 0o600); err != nil {
		return err
	}
	return chown(path, d.owner)
}

// configure writes "name=value" settings to postgresql.auto.conf. If a name is repeated,
// the last value applies.
func (d *workDir) configure(settings []string) error {
	var b strings.Builder
	for _, s := range settings {
		name, value, found := strings.Cut(s, "=")
		if !found {
			return fmt.Errorf("invalid setting %q: want name=value", s)
		}
		fmt.Fprintf(&b, "%s = '%s'\n", name, strings.ReplaceAll(value, "'", "''"))
	}
	return d.writeDataFile("postgresql.auto.conf", b.String())
}

// command prepares a command that runs as the directory's owner. It gets its own
// process group so that Ctrl-C does not interrupt the cleanup.
func (d *workDir) command(name string, args ...string) *exec.Cmd {
	c := exec.Command(name, args...)
	c.Dir = d.path // the owner may lack access to the current directory
	c.Env = append(os.Environ(), "LC_ALL=C")
	c.SysProcAttr = &syscall.SysProcAttr{Credential: d.owner, Setpgid: true}
	return c
}

var initdbArgs = []string{"-U", "postgres", "--auth=trust", "--encoding=UTF8", "--locale=C", "--no-sync", "-D", "data"}

// initialize creates an empty data directory. initdb takes seconds, so the directory that
// it creates is saved in the user's cache directory and reused until the postgres binary
// changes.
func (d *workDir) initialize() error {
	binary, err := os.Stat(filepath.Join(d.binDir, "postgres"))
	if err != nil {
		return err
	}
	key := sha256.Sum256(fmt.Append(nil, d.binDir, binary.Size(), binary.ModTime().Unix(), initdbArgs))
	cacheRoot, cacheErr := os.UserCacheDir()
	cachedDir := filepath.Join(cacheRoot, "fanfare-pgtest", fmt.Sprintf("%x", key[:8]))
	if cacheErr == nil && exists(cachedDir) {
		return copyDataDir(cachedDir, d.dataDir(), d.owner)
	}
	if out, err := d.command(filepath.Join(d.binDir, "initdb"), initdbArgs...).CombinedOutput(); err != nil {
		return fmt.Errorf("initdb: %w\n%s", err, out)
	}
	if cacheErr == nil {
		// Caching is best effort. The rename hides partial copies from other processes.
		staging := cachedDir + "." + filepath.Base(d.path)
		if copyDataDir(d.dataDir(), staging, nil) != nil || os.Rename(staging, cachedDir) != nil {
			_ = os.RemoveAll(staging)
		}
	}
	return nil
}

// copyDataDir copies a data directory, possibly that of a running server. It skips the
// PID file and files that are deleted during the copy.
func copyDataDir(src, dst string, owner *syscall.Credential) error {
	return fs.WalkDir(os.DirFS(src), ".", func(name string, entry fs.DirEntry, err error) error {
		if err != nil || name == "postmaster.pid" {
			return err
		}
		target := filepath.Join(dst, name)
		if entry.IsDir() {
			err = os.MkdirAll(target, 0o700)
		} else if err = copyFile(filepath.Join(src, name), target); errors.Is(err, fs.ErrNotExist) {
			return nil
		}
		if err != nil {
			return err
		}
		return chown(target, owner)
	})
}

func copyFile(src, dst string) error {
	in, err := os.Open(src)
	if err != nil {
		return err
	}
	defer in.Close()
	out, err := os.OpenFile(dst, os.O_CREATE|os.O_WRONLY, 0o600)
	if err != nil {
		return err
	}
	_, err = io.Copy(out, in)
	return errors.Join(err, out.Close())
}

func chown(path string, owner *syscall.Credential) error {
	if owner == nil {
		return nil
	}
	return os.Chown(path, int(owner.Uid), int(owner.Gid))
}
