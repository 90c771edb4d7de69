package sqlitebacklog

import (
	"bytes"
	"context"
	"database/sql"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/backlogtest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

func TestOpen_InvalidConfig(t *testing.T) {
	t.Parallel()
	negative := int64(-1)
	for wantText, cfg := range map[string]Config{
		"path":             {},
		"NUL":              {Path: "a\x00b"},
		"MaxFrameBytes":    {Path: MemoryPath, MaxFrameBytes: backlog.MaxBatchBytes + 1},
		"MaxBatchFrames":   {Path: MemoryPath, MaxBatchFrames: -1},
		"MaxBatchBytes":    {Path: MemoryPath, MaxBatchBytes: -1},
		"MaxQueuedFrames":  {Path: MemoryPath, MaxQueuedFrames: -1},
		"MaxQueuedBytes":   {Path: MemoryPath, MaxQueuedBytes: -1},
		"MaxBusQueueBytes": {Path: MemoryPath, MaxBusQueueBytes: -1},
		"ReadConns":        {Path: MemoryPath, ReadConns: -1},
		"JanitorInterval":  {Path: MemoryPath, JanitorInterval: -time.Second},
		"backlog":          {Path: MemoryPath, Backlog: &negative},
	} {
		s, err := Open(t.Context(), cfg)
		if err == nil {
			s.Close()
			t.Errorf("%s: Open succeeded, want an error", wantText)
			continue
		}
		requireContains(t, err.Error(), wantText)
	}
}

// The driver must not interpret any character of the path as DSN syntax.
func TestOpen_SpecialPaths(t *testing.T) {
	testenv.Integration(t)
	dir := realTempDir(t)
	for _, name := range []string{"a b.db", "label?mode=ro&vfs=x", "50%25.db", "a#b", "ü 😀", "file:x", "it's \"quoted\"", `back\slash`, ":memory:.db"} {
		path := filepath.Join(dir, name)
		s := openRunning(t, Config{Path: path})
		publish(t, s, "a", name)
		s.stop()
		require.FileExists(t, path)
		s = openRunning(t, Config{Path: path})
		require.Equal(t, []string{name}, storedPayloads(t, s, "a"))
		s.stop()
	}
	t.Chdir(dir)
	s := openRunning(t, Config{Path: "relative.db"})
	require.Equal(t, filepath.Join(dir, "relative.db"), s.Path())
}

func TestOpen_CreatesPrivateFiles(t *testing.T) {
	t.Parallel()
	path := tempPath(t)
	s := openRunning(t, Config{Path: path})
	publish(t, s, "a", "x")
	for _, suffix := range []string{"", "-wal", "-shm", ".lock"} {
		info, err := os.Stat(path + suffix)
		require.NoError(t, err)
		require.EqualValues(t, 0o600, info.Mode().Perm(), path+suffix)
	}
}

func TestOpen_NotAFile(t *testing.T) {
	t.Parallel()
	dir := realTempDir(t)
	requireContains(t, requireOpenError(t, dir), "is a directory", filepath.Join(dir, "fanfare.db"))
	requireContains(t, requireOpenError(t, filepath.Join(dir, "missing", "fanfare.db")), "directory", "does not exist")
	file := filepath.Join(dir, "file")
	require.NoError(t, os.WriteFile(file, nil, 0o600))
	_, err := Open(t.Context(), Config{Path: filepath.Join(file, "fanfare.db")})
	require.Error(t, err, "Open must fail if the parent is not a directory")
	requireContains(t, err.Error(), "fanfare.db")
}

// createSmallDatabase makes a database with a frame in it.
func createSmallDatabase(t *testing.T, dir string) (path string) {
	t.Helper()
	path = filepath.Join(dir, "fanfare.db")
	s := openRunning(t, Config{Path: path})
	publish(t, s, "a", "x")
	s.stop()
	return path
}

// overwrite writes bytes into the middle of a file.
func overwrite(t *testing.T, path string, offset int64, content []byte) {
	t.Helper()
	file, err := os.OpenFile(path, os.O_RDWR, 0)
	require.NoError(t, err)
	defer file.Close()
	_, err = file.WriteAt(content, offset)
	require.NoError(t, err)
}

// createLargeDatabase makes a database of many pages.
func createLargeDatabase(t *testing.T) (path string) {
	t.Helper()
	path = tempPath(t)
	s := openRunning(t, Config{Path: path})
	batch := make([]backlog.Publication, 120)
	for i := range batch {
		batch[i] = frame(fmt.Sprint("channel ", i%50), strings.Repeat("content ", 100))
		batch[i].IdempotencyKey = fmt.Sprint(i)
	}
	_, err := s.PublishBatch(t.Context(), batch)
	require.NoError(t, err)
	s.stop()
	return path
}

func TestOpen_Corrupt(t *testing.T) {
	testenv.Integration(t)
	t.Parallel()
	garbage := bytes.Repeat([]byte{0xa5, 0x5a, 0x00, 0xff}, 1024)
	for label, tt := range map[string]struct {
		corrupt  func(t *testing.T, path string, size int64)
		wantText string
	}{
		"magic string":       {func(t *testing.T, path string, _ int64) { overwrite(t, path, 0, garbage[:16]) }, "not an SQLite database, or its header is corrupt"},
		"header":             {func(t *testing.T, path string, _ int64) { overwrite(t, path, 16, garbage[:80]) }, "corrupt"},
		"first page":         {func(t *testing.T, path string, _ int64) { overwrite(t, path, 100, garbage[:3996]) }, "corrupt"},
		"page in the middle": {func(t *testing.T, path string, size int64) { overwrite(t, path, size/2/4096*4096, garbage) }, "corrupt"},
		"last page":          {func(t *testing.T, path string, size int64) { overwrite(t, path, size-4096, garbage) }, "corrupt"},
		"truncated at a page boundary": {func(t *testing.T, path string, size int64) {
			require.NoError(t, os.Truncate(path, size/2/4096*4096))
		}, "corrupt"},
		"truncated within a page": {func(t *testing.T, path string, size int64) {
			require.NoError(t, os.Truncate(path, size-5000))
		}, "corrupt"},
	} {
		t.Run(label, func(t *testing.T) {
			path := createLargeDatabase(t)
			info, err := os.Stat(path)
			require.NoError(t, err)
			tt.corrupt(t, path, info.Size())
			requireContains(t, requireOpenError(t, path), tt.wantText, "backup")
		})
	}
}

func TestOpen_RejectsFilesOfOtherApplications(t *testing.T) {
	t.Parallel()
	dir := realTempDir(t)
	createDatabase := func(name string, statements string) {
		db, err := sql.Open("sqlite", filepath.Join(dir, name))
		require.NoError(t, err)
		defer db.Close()
		_, err = db.Exec(statements)
		require.NoError(t, err)
	}
	createDatabase("tables.db", "create table settings (x); insert into settings values (1)")
	createDatabase("application-id.db", "pragma application_id = 7")
	createDatabase("wal-mode.db", "pragma journal_mode = wal; create table t (x)")
	nonDatabaseFiles := map[string]string{
		"text.txt": "not a database", "empty line.txt": "\n", "long.txt": strings.Repeat("text ", 10_000), "zeros.db": strings.Repeat("\x00", 8192),
	}
	for name, content := range nonDatabaseFiles {
		require.NoError(t, os.WriteFile(filepath.Join(dir, name), []byte(content), 0o600))
	}
	before, err := os.ReadDir(dir)
	require.NoError(t, err)
	for _, e := range before {
		path := filepath.Join(dir, e.Name())
		content, err := os.ReadFile(path)
		require.NoError(t, err)
		want := "belongs to another application"
		if _, ok := nonDatabaseFiles[e.Name()]; ok {
			want = "is not an SQLite database"
		}
		requireContains(t, requireOpenError(t, path), want, "use another path")
		after, err := os.ReadFile(path)
		if err != nil || !bytes.Equal(after, content) {
			t.Errorf("%s was changed (%v)", path, err)
		}
	}
	after, err := os.ReadDir(dir)
	require.NoError(t, err)
	require.Len(t, after, len(before))
}

// A crash during a transaction leaves a rollback journal. Open must complete Fanfare's own
// database, but must not roll back another application's.
func TestOpen_RollbackJournal(t *testing.T) {
	t.Parallel()
	// crashDuring returns a copy of a database and its journal, taken during a transaction.
	crashDuring := func(statements string) (path string) {
		source, path := tempPath(t), tempPath(t)
		db, err := sql.Open("sqlite", source)
		require.NoError(t, err)
		defer db.Close()
		_, err = db.Exec("pragma synchronous = off; " + statements) // the journal is then valid before COMMIT
		require.NoError(t, err)
		for _, suffix := range []string{"", "-journal"} {
			content, err := os.ReadFile(source + suffix)
			require.NoError(t, err)
			require.NoError(t, os.WriteFile(path+suffix, content, 0o600))
		}
		return path
	}
	own := crashDuring(fmt.Sprintf("pragma application_id = %d; begin; pragma user_version = 0", applicationID))
	publish(t, openRunning(t, Config{Path: own}), "a", "x")

	other := crashDuring("create table t (x); begin; insert into t values (1)")
	requireContains(t, requireOpenError(t, other), "another application")
	require.FileExists(t, other+"-journal")
}

// Open completes a database whose creation was interrupted at any stage.
func TestOpen_PartiallyCreated(t *testing.T) {
	t.Parallel()
	for label, statements := range map[string]string{
		"empty":                  "",
		"application ID":         fmt.Sprintf("pragma application_id = %d", applicationID),
		"application ID and WAL": fmt.Sprintf("pragma application_id = %d; pragma journal_mode = wal", applicationID),
		"WAL only":               "pragma journal_mode = wal",
	} {
		t.Run(label, func(t *testing.T) {
			path := tempPath(t)
			require.NoError(t, os.WriteFile(path, nil, 0o600))
			db, err := sql.Open("sqlite", path)
			require.NoError(t, err)
			_, err = db.Exec(statements)
			require.NoError(t, err)
			db.Close()
			publish(t, openRunning(t, Config{Path: path}), "a", "x")
		})
	}
}

// A binary can open a newer schema only if its own schemaVersion is at least the version in
// the settings.oldest_binary column.
func TestOpen_NewerSchema(t *testing.T) {
	t.Parallel()
	path := createSmallDatabase(t, realTempDir(t))
	simulateNewerMigration := func(version, minBinaryVersion int) {
		t.Helper()
		db, err := sql.Open("sqlite", path)
		require.NoError(t, err)
		defer db.Close()
		_, err = db.Exec(`update settings set schema_version = ?, oldest_binary = ?; alter table streams add column future_column text`, version, minBinaryVersion)
		require.NoError(t, err)
	}
	simulateNewerMigration(schemaVersion+3, schemaVersion+1)
	requireContains(t, requireOpenError(t, path), fmt.Sprint("version ", schemaVersion+3), fmt.Sprint("version ", schemaVersion+1), "newer fanfare")
	db, err := sql.Open("sqlite", path)
	require.NoError(t, err)
	_, err = db.Exec(`update settings set oldest_binary = ?`, schemaVersion)
	require.NoError(t, err)
	db.Close()
	s := openRunning(t, Config{Path: path})
	require.EqualValues(t, 2, publish(t, s, "a", "y").Sequence)
	publish(t, s, "b", "z")
	require.Equal(t, schemaVersion+3, query[int](t, s, "select schema_version from settings"))
}

func TestReleasedSchemasAreUnchanged(t *testing.T) {
	t.Parallel()
	backlogtest.CheckReleasedSchemas(t, "sqlite", map[string]backlogtest.SchemaPin{
		"0.1.0":  {Version: 1, Migrations: "f557c241f6ec31da", Checksum: fmt.Sprint(releasedChecksums[1])},
		"0.2.0":  {Version: 2, Migrations: "499d56a8b0db6c3a", Checksum: fmt.Sprint(releasedChecksums[2])},
		"0.3.0":  {Version: 2, Migrations: "499d56a8b0db6c3a", Checksum: fmt.Sprint(releasedChecksums[2])},
		"0.4.0":  {Version: 3, Migrations: "43269a58dec95a36", Checksum: fmt.Sprint(releasedChecksums[3])},
		"0.5.0":  {Version: 3, Migrations: "43269a58dec95a36", Checksum: fmt.Sprint(releasedChecksums[3])},
		"0.6.0":  {Version: 3, Migrations: "43269a58dec95a36", Checksum: fmt.Sprint(releasedChecksums[3])},
		"0.7.0":  {Version: 3, Migrations: "43269a58dec95a36", Checksum: fmt.Sprint(releasedChecksums[3])},
		"0.8.0":  {Version: 3, Migrations: "43269a58dec95a36", Checksum: fmt.Sprint(releasedChecksums[3])},
		"0.9.0":  {Version: 3, Migrations: "43269a58dec95a36", Checksum: fmt.Sprint(releasedChecksums[3])},
		"0.10.0": {Version: 3, Migrations: "43269a58dec95a36", Checksum: fmt.Sprint(releasedChecksums[3])},
		"0.11.0": {Version: 4, Migrations: "41acf58172ac4c8e", Checksum: fmt.Sprint(releasedChecksums[4])},
	}, migrations, fmt.Sprint(schemaChecksum))
}

func TestOpen_RefusesSchemaOfOtherDevelopmentBuild(t *testing.T) {
	t.Parallel()
	path := createSmallDatabase(t, realTempDir(t))
	// Builds without a checksum used the versions 1 to 3.
	for _, statements := range []string{"pragma user_version = 1", "update settings set schema_version = 1", "pragma user_version = 0; update settings set schema_version = 3"} {
		db, err := sql.Open("sqlite", path)
		require.NoError(t, err)
		_, err = db.Exec(statements)
		require.NoError(t, err)
		require.NoError(t, db.Close())
		requireContains(t, requireOpenError(t, path), "incompatible schema", "matching build", "destroys data")
	}
}

func TestStore_Restart(t *testing.T) {
	t.Parallel()
	path := tempPath(t)
	origins := map[uint64]bool{}
	for i := range 3 {
		s := openRunning(t, Config{Path: path})
		if origins[s.origin] || s.origin == 0 || s.origin >= epochBit {
			t.Errorf("origin = %d, want a new nonzero value below epochBit", s.origin)
		}
		origins[s.origin] = true
		require.Equal(t, uint64(i+1), publish(t, s, "a", fmt.Sprint(i)).Sequence)
		s.stop()
		if _, err := os.Stat(path + "-wal"); err == nil {
			t.Error("the WAL remains after the store was closed")
		}
	}
	s := openRunning(t, Config{Path: path})
	require.Equal(t, []string{"0", "1", "2"}, storedPayloads(t, s, "a"))
}

func TestOpen_Settings(t *testing.T) {
	t.Parallel()
	path := tempPath(t)
	s := openRunning(t, Config{Path: path})
	require.Equal(t, backlog.DefaultMaxFrameBytes, s.MaxFrameBytes())
	s.execute(t, "update settings set max_frame_bytes = 100")
	s = s.reopen(t)
	require.Equal(t, backlog.MinFrameLimit, s.MaxFrameBytes(), "release 0.1.0 could save a lower limit")
	s.stop()
	openRunning(t, Config{Path: path, MaxFrameBytes: 5000}).stop()
	s = openRunning(t, Config{Path: path})
	require.Equal(t, 5000, s.MaxFrameBytes())
	for pragma, want := range map[string]int{"synchronous": 2, "fullfsync": 1, "checkpoint_fullfsync": 1, "wal_autocheckpoint": 0, "query_only": 0} {
		conn, err := s.writer.Conn(t.Context())
		require.NoError(t, err)
		var got int
		if err := conn.QueryRowContext(t.Context(), "pragma "+pragma).Scan(&got); err != nil || got != want {
			t.Errorf("%s is %d (%v), want %d", pragma, got, err, want)
		}
		_ = conn.Close()
	}
	require.Equal(t, "wal", query[string](t, s, "pragma journal_mode"))
	_, err := s.reader.Exec("delete from streams")
	require.Error(t, err, "read connections must be read-only")
	s.stop()
}

func TestStore_RunTwice(t *testing.T) {
	t.Parallel()
	s := openRunning(t, Config{Path: MemoryPath})
	publish(t, s, "a", "x") // ensures that Run has started
	require.Error(t, s.Run(t.Context()))
}

var (
	_ = registerChildRole("leave a WAL", childLeavesWAL)
	_ = registerChildRole("leave a WAL with a newer schema", childLeavesWALWithNewerSchema)
	_ = registerChildRole("leave another application's WAL", childLeavesOtherApplicationWAL)
)

// killSelf simulates a crash.
func killSelf() error {
	p, err := os.FindProcess(os.Getpid())
	if err != nil {
		return err
	}
	if err := p.Kill(); err != nil {
		return err
	}
	select {}
}

// childLeavesWAL publishes frames and crashes before a checkpoint.
func childLeavesWAL(path string) error {
	s, _, err := openAndRunStore(Config{Path: path})
	if err != nil {
		return err
	}
	for i := range 20 {
		if _, err := publishText(s, backlog.StreamName{Channel: "log"}, strings.Repeat(fmt.Sprint(i), 1000)); err != nil {
			return err
		}
	}
	return killSelf()
}

// childLeavesWALWithNewerSchema crashes with a newer schema version recorded only in the WAL.
func childLeavesWALWithNewerSchema(path string) error {
	s, _, err := openAndRunStore(Config{Path: path})
	if err != nil {
		return err
	}
	err = s.withWriteTx(context.Background(), func(ctx context.Context, conn *sql.Conn) error {
		_, err := conn.ExecContext(ctx, "update settings set schema_version = ?1, oldest_binary = ?1", schemaVersion+1)
		return err
	})
	if err != nil {
		return err
	}
	return killSelf()
}

// childLeavesOtherApplicationWAL creates a database that does not belong to Fanfare, and
// crashes before the first checkpoint.
func childLeavesOtherApplicationWAL(path string) error {
	db, err := sql.Open("sqlite", path)
	if err != nil {
		return err
	}
	db.SetMaxOpenConns(1)
	if _, err := db.Exec("pragma journal_mode = wal; pragma wal_autocheckpoint = 0; create table t (x); insert into t values (1), (2)"); err != nil {
		return err
	}
	return killSelf()
}

// runCrashingChild runs the function registered as role in a child process. It checks that
// the process crashed and left a WAL behind.
func runCrashingChild(t *testing.T, role, path string) {
	t.Helper()
	c := childCommand(t, role, path)
	if output, failed := runChild(t, c); output != "" || !failed {
		t.Fatalf("the child was not killed: %s", output)
	}
	if fileSize(path+"-wal") == 0 {
		t.Fatal("no WAL was written")
	}
}

// An operator may need the untouched database and WAL for recovery.
func TestOpen_LeavesRejectedFilesUnchanged(t *testing.T) {
	testenv.Integration(t)
	tests := map[string]struct {
		prepare  func(t *testing.T) (path string)
		wantText string
	}{
		"corrupt": {func(t *testing.T) string {
			path := createLargeDatabase(t)
			runCrashingChild(t, "leave a WAL", path)
			overwrite(t, path, fileSize(path)/2/4096*4096, bytes.Repeat([]byte{0xa5}, 4096))
			return path
		}, "is corrupt"},
		"corrupt header": {func(t *testing.T) string {
			path := createLargeDatabase(t)
			runCrashingChild(t, "leave a WAL", path)
			overwrite(t, path, 0, bytes.Repeat([]byte{0xa5}, 16))
			return path
		}, "header is corrupt"},
		"newer schema": {func(t *testing.T) string {
			path := createLargeDatabase(t)
			runCrashingChild(t, "leave a WAL with a newer schema", path)
			return path
		}, "newer fanfare"},
		"newer schema, never checkpointed": {func(t *testing.T) string {
			path := tempPath(t)
			runCrashingChild(t, "leave a WAL with a newer schema", path)
			return path
		}, "newer fanfare"},
		"another application's database": {func(t *testing.T) string {
			path := tempPath(t)
			runCrashingChild(t, "leave another application's WAL", path)
			return path
		}, "another application"},
		"empty": {func(t *testing.T) string {
			path := createLargeDatabase(t)
			runCrashingChild(t, "leave a WAL", path)
			require.NoError(t, os.Truncate(path, 0))
			return path
		}, "is empty"},
	}
	for name, tt := range tests {
		for _, shmFile := range []string{"kept", "removed"} {
			t.Run(name+", -shm file "+shmFile, func(t *testing.T) {
				path := tt.prepare(t)
				if shmFile == "removed" { // as if only the database and WAL had been copied
					require.NoError(t, os.Remove(path+"-shm"))
				}
				before := readDatabaseAndWAL(t, path)
				for range 2 {
					requireContains(t, requireOpenError(t, path), tt.wantText)
					if after := readDatabaseAndWAL(t, path); !slices.EqualFunc(before, after, bytes.Equal) {
						t.Errorf("Open modified the files: database is %d bytes (was %d), WAL is %d bytes (was %d)",
							len(after[0]), len(before[0]), len(after[1]), len(before[1]))
					}
				}
			})
		}
	}
}

// readDatabaseAndWAL returns the contents of a closed database and its WAL.
func readDatabaseAndWAL(t *testing.T, path string) (contents [][]byte) {
	t.Helper()
	for _, suffix := range []string{"", "-wal"} {
		content, err := os.ReadFile(path + suffix)
		require.NoError(t, err)
		contents = append(contents, content)
	}
	return contents
}

func TestOpen_OrphanedWAL(t *testing.T) {
	path := tempPath(t)
	runCrashingChild(t, "leave a WAL", path)
	wal, err := os.ReadFile(path + "-wal")
	require.NoError(t, err)
	movedPath := path + ".moved"
	require.NoError(t, os.Rename(path, movedPath))
	for range 2 {
		requireContains(t, requireOpenError(t, path), "is missing", path+"-wal", "restore the matching database")
		require.NoFileExists(t, path)
		if after, err := os.ReadFile(path + "-wal"); err != nil || !bytes.Equal(after, wal) {
			t.Fatalf("the WAL was changed: %v", err)
		}
	}
	require.NoError(t, os.Rename(movedPath, path))
	require.Len(t, storedPayloads(t, openRunning(t, Config{Path: path}), "log"), 20)
}

func TestOpen_AfterCrashDuringCreation(t *testing.T) {
	random := testenv.NewRandom(t)
	maxKillDelay := 20 * time.Millisecond // grows until the child survives long enough to publish
	for round := range testenv.Scale(8, 25) {
		path := tempPath(t)
		c := childCommand(t, "publish", path)
		lines := startChild(t, c)
		killTimer := time.AfterFunc(random.Duration(maxKillDelay), func() { _ = c.Process.Kill() })
		acknowledged := ackedFrames{}
		for lines.Scan() {
			recordAck(t, acknowledged, lines.Text())
		}
		killTimer.Stop()
		_ = c.Wait()
		if len(acknowledged) == 0 {
			maxKillDelay += maxKillDelay / 2
		}
		s := openRunning(t, Config{Path: path})
		checkAcknowledged(t, s, round, acknowledged)
		publish(t, s, "a", "x")
		s.stop()
	}
}

func TestOpen_AlteredSchema(t *testing.T) {
	t.Parallel()
	for _, statement := range []string{
		"delete from settings", "drop table settings", "drop table streams", "drop table policies", "alter table channel_frames drop column headers",
	} {
		t.Run(statement, func(t *testing.T) {
			path := createSmallDatabase(t, realTempDir(t))
			db, err := sql.Open("sqlite", path)
			require.NoError(t, err)
			_, err = db.Exec(statement)
			require.NoError(t, err)
			db.Close()
			requireContains(t, requireOpenError(t, path), "is corrupt", "backup")
		})
	}
}

func TestOpen_PathTooLong(t *testing.T) {
	t.Parallel()
	dir := realTempDir(t)
	for len(dir) < maxPathBytes-150 {
		dir = filepath.Join(dir, strings.Repeat("d", min(100, maxPathBytes-120-len(dir))))
	}
	require.NoError(t, os.MkdirAll(dir, 0o700))
	longestPath := filepath.Join(dir, strings.Repeat("f", maxPathBytes-len(dir)-1))
	requireContains(t, requireOpenError(t, longestPath+"f"), fmt.Sprint(maxPathBytes+1, " bytes"), fmt.Sprint("limit is ", maxPathBytes), "shorter")
	if entries, err := os.ReadDir(dir); err != nil || len(entries) > 0 {
		t.Errorf("unexpected files %v, error %v", entries, err)
	}
	publish(t, openRunning(t, Config{Path: longestPath}), "a", "x")
}

func TestFileURI(t *testing.T) {
	require.Equal(t, "file:///data/a%20b%3F.db", fileURI("/data/a b?.db"))
	require.Equal(t, "file:///C:/data/a.db", fileURI(filepath.FromSlash("C:/data/a.db")))
}
