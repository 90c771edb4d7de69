package cli

import (
	"cmp"
	"fmt"
	"os"
	"path/filepath"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog"
	"github.com/fanfare-io/fanfare/backlog/pgurl"
	"github.com/fanfare-io/fanfare/backlog/sqlitebacklog"
)

const (
	postgresURLSyntax = "postgres://USER:PASSWORD@HOST:PORT/DATABASE"
	// sqlitePrefix starts a --store value of the form sqlite:PATH. If PATH is empty, the
	// default file in the data directory is used.
	sqlitePrefix = "sqlite:"
)

// storeOptions are the flags that select a store.
type storeOptions struct {
	store   string
	schema  string
	dataDir string

	// path is the absolute path of the SQLite file. It is sqlitebacklog.MemoryPath for an
	// in-memory store, and empty for PostgreSQL. It is set by the check method.
	path string
	// inDataDir is true if path is in the data directory.
	inDataDir bool
}

func (o *storeOptions) addFlags(cmd *cobra.Command) {
	f := cmd.Flags()
	f.StringVar(&o.store, "store", "", "store `URL`: "+postgresURLSyntax+", sqlite:PATH or sqlite::memory: (default: "+dataFile+" in --data-dir)")
	f.StringVar(&o.schema, "schema", pgbacklog.DefaultSchema, "schema for Fanfare's tables and functions (PostgreSQL only)")
	f.StringVar(&o.dataDir, "data-dir", "", "directory for "+dataFile+" (default: $XDG_DATA_HOME/fanfare or ~/.local/share/fanfare)")
}

// check validates the flags without connecting, and resolves the SQLite path.
func (o *storeOptions) check(env map[string]string, flags *pflag.FlagSet) error {
	if setting := emptySetting(env, flags, "store"); setting != "" {
		return usagef("%s is empty; set it to %s, or to %q for the default SQLite file", setting, postgresURLSyntax, sqlitePrefix)
	}
	switch {
	case flags.Changed("data-dir") && o.dataDir == "":
		return usagef("--data-dir must not be empty")
	case o.store != "" && o.store != sqlitePrefix && onCommandLine(flags, "store") && onCommandLine(flags, "data-dir"):
		return usagef("--data-dir and --store both specify a location; use only one")
	case o.isSQLite():
		if err := o.resolvePath(env); err != nil || !flags.Changed("schema") {
			return err
		}
		return o.requiresPostgreSQLError("--schema")
	case o.schema == "":
		return usagef("--schema must not be empty")
	case !pgurl.IsURL(o.store):
		// Do not echo the URL, which may contain a password.
		return usagef("--store must have the form %s or %sPATH", postgresURLSyntax, sqlitePrefix)
	}
	if err := (pgbacklog.Config{URL: o.store, Schema: o.schema}).Check(); err != nil {
		return usagef("%v", err)
	}
	return nil
}

// isSQLite reports whether the store is SQLite, which is the default.
func (o *storeOptions) isSQLite() bool {
	return o.store == "" || strings.HasPrefix(o.store, sqlitePrefix)
}

func (o *storeOptions) requiresPostgreSQLError(flag string) error {
	return usagef("%s requires PostgreSQL, but the store is %s; remove the flag or use --store %s", flag, o.path, postgresURLSyntax)
}

func (o *storeOptions) resolvePath(env map[string]string) error {
	path := strings.TrimPrefix(o.store, sqlitePrefix)
	switch {
	case path == "":
		dir, err := dataDir(o.dataDir, env)
		o.path = filepath.Join(dir, dataFile)
		o.inDataDir = true
		return err
	case path == sqlitebacklog.MemoryPath:
		o.path = path
		return nil
	case strings.HasPrefix(path, "//") && !strings.HasPrefix(path, "///"):
		// Tools disagree on whether the path in sqlite://PATH is relative or absolute.
		return usagef("--store %s is ambiguous; use sqlite:PATH, such as sqlite:%s or sqlite:/var/lib/fanfare/%s", o.store, dataFile, dataFile)
	case strings.Trim(path, ":") == strings.Trim(sqlitebacklog.MemoryPath, ":") && path != "memory":
		// A path such as ":memory" is almost certainly a misspelling of ":memory:". Accepting
		// it would create a file with that name.
		return &usageError{fmt.Sprintf("invalid --store %s", o.store), didYouMean([]string{sqlitePrefix + sqlitebacklog.MemoryPath})}
	case strings.HasPrefix(path, "file:"):
		return usagef("invalid --store %s: SQLite file: URIs are not supported; use sqlite:PATH, such as sqlite:%s", o.store, dataFile)
	}
	var err error
	o.path, err = filepath.Abs(path)
	return err
}

// location describes the store for the startup banner, without credentials.
func (o *storeOptions) location() string {
	switch o.path {
	case "":
		return pgbacklog.RedactURL(o.store) + ", schema " + o.schema
	case sqlitebacklog.MemoryPath:
		return "memory (lost on exit)"
	default:
		return o.path
	}
}

const (
	// dataFile is the name of the SQLite file in the data directory.
	dataFile = "fanfare.db"
	// dataDirMode keeps stored frames private to the server's user.
	dataDirMode = 0o700
)

// dataDir returns the absolute path of the data directory, which need not exist yet. If
// flagValue is empty, it uses the default from the XDG Base Directory Specification.
func dataDir(flagValue string, env map[string]string) (string, error) {
	if flagValue != "" {
		return filepath.Abs(flagValue)
	}
	// The specification requires ignoring relative paths.
	if base := env["XDG_DATA_HOME"]; filepath.IsAbs(base) {
		return filepath.Join(base, "fanfare"), nil
	}
	if home := cmp.Or(env["HOME"], env["USERPROFILE"]); filepath.IsAbs(home) { // Windows sets only the latter
		return filepath.Join(home, ".local", "share", "fanfare"), nil
	}
	problem := "is not set"
	if home := env["HOME"]; home != "" {
		problem = fmt.Sprintf("is %q, which is not an absolute path", home)
	}
	return "", usagef("cannot determine the data directory: HOME %s; set --data-dir or --store", problem)
}

// createDataDir creates the data directory if the store uses it.
func (o *storeOptions) createDataDir() error {
	if !o.inDataDir {
		return nil
	}
	dir := filepath.Dir(o.path)
	if err := os.MkdirAll(dir, dataDirMode); err != nil {
		return o.withDataDirHint(fmt.Errorf("cannot create data directory %s: %w", dir, err))
	}
	return nil
}

func (o *storeOptions) withDataDirHint(err error) error {
	if !o.inDataDir {
		return err
	}
	return fmt.Errorf("%w; use --data-dir to choose another directory", err)
}
