package cli

import (
	"context"
	"fmt"
	"io"
	"log/slog"
	"net/url"
	"os"
	"path/filepath"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog"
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
	case !strings.HasPrefix(o.store, "postgres://") && !strings.HasPrefix(o.store, "postgresql://"):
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
		o.path, o.inDataDir = filepath.Join(dir, dataFile), true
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
		return o.redactedURL() + ", schema " + o.schema
	case sqlitebacklog.MemoryPath:
		return "memory (lost on exit)"
	default:
		return o.path
	}
}

// redactedURL returns the database URL without user, password and parameters.
func (o *storeOptions) redactedURL() string {
	u, err := url.Parse(o.store)
	if err != nil || u.Host == "" {
		// The URL lists several hosts, or sets the host in a parameter.
		return "PostgreSQL"
	}
	return (&url.URL{Scheme: u.Scheme, Host: u.Host, Path: u.Path}).String()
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
	if home := env["HOME"]; filepath.IsAbs(home) {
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

func (p *program) migrateCommand() *cobra.Command {
	var o storeOptions
	var printSQL bool
	cmd := &cobra.Command{
		Use:   "migrate",
		Short: "Create or update the database schema",
		Long: `Create or update Fanfare's tables and functions. It is safe to run this command
while servers or other migrations are running. The command also repairs a
PostgreSQL schema that was renamed, truncated, or restored from a dump without
data or privileges.

Fanfare needs a schema of its own. Connect as a role that owns the schema or can
create it. Servers can then run with "--migrate off" and a less privileged role.

"fanfare serve" always migrates a SQLite store itself, so for SQLite this command
is only useful to try an upgrade in advance.`,
		Example: `  fanfare migrate --store postgres://owner@localhost/app
  fanfare migrate --store postgres://owner@localhost/app --schema events
  fanfare migrate --print > fanfare.sql
  fanfare migrate --store sqlite:/var/lib/fanfare/fanfare.db`,
		Args: requireNoArgs,
		RunE: withFailureExitCode(func(cmd *cobra.Command, _ []string) error {
			if printSQL {
				return o.printMigration(p.stdout)
			}
			if o.store == "" {
				return usagef("--store or FANFARE_STORE is required, in the form %s or sqlite:PATH", postgresURLSyntax)
			}
			if err := o.check(p.env, cmd.Flags()); err != nil {
				return err
			}
			if o.path == sqlitebacklog.MemoryPath {
				return usagef("cannot migrate the in-memory store %s", o.store)
			}
			name, err := o.migrateStore(cmd.Context(), slog.New(slog.NewTextHandler(p.stderr, nil)))
			if err != nil {
				return err
			}
			_, err = fmt.Fprintf(p.stdout, "%s is up to date\n", name)
			return err
		}),
	}
	o.addFlags(cmd)
	cmd.Flag("store").Usage = "store `URL`: " + postgresURLSyntax + " or sqlite:PATH (required without --print)"
	cmd.Flags().BoolVar(&printSQL, "print", false, "print the SQL for your own migration tool instead of connecting (PostgreSQL only)")
	markCommandLineOnly(cmd, "print")
	return cmd
}

func (o *storeOptions) printMigration(w io.Writer) error {
	if strings.HasPrefix(o.store, sqlitePrefix) {
		return usagef("--print requires PostgreSQL, but the store is %s; remove --store or FANFARE_STORE", o.store)
	}
	script, err := pgbacklog.MigrationSQL(o.schema)
	if err != nil {
		return usagef("%v", err)
	}
	_, err = io.WriteString(w, script)
	return err
}

// migrateStore updates the schema and returns the store's name for display.
func (o *storeOptions) migrateStore(ctx context.Context, logger *slog.Logger) (string, error) {
	if !o.isSQLite() {
		return fmt.Sprintf("schema %q", o.schema), pgbacklog.Migrate(ctx, o.store, o.schema, logger)
	}
	if err := o.createDataDir(); err != nil {
		return "", err
	}
	store, err := sqlitebacklog.Open(ctx, sqlitebacklog.Config{Path: o.path, Logger: logger})
	if err != nil {
		return "", o.withDataDirHint(err)
	}
	store.Close()
	return o.path, nil
}

func (p *program) rotateOriginCommand() *cobra.Command {
	var o storeOptions
	cmd := &cobra.Command{
		Use:   "rotate-origin",
		Short: "Tell replicas and clients that PostgreSQL was restored",
		Long: `Run this command after restoring PostgreSQL from a backup, before publishing
resumes. Fanfare detects most restores by itself, but not all. For example, it
cannot detect rows that were restored with DELETE and INSERT.

A restore loses the newest frames, and later frames reuse their sequence numbers.
A client that resumes from the position of a lost frame could therefore skip
frames without noticing. To prevent this, the command changes the database's
origin, a number that is encoded in the position of each new frame. Such a client
then receives a notice that it has missed frames.

Positions of stored frames remain valid, and servers can keep running. Publishes
and reads wait while the table of streams is rewritten. The command fails if it
cannot lock that table within 2 seconds. A SQLite store does not need this command.`,
		Example: `  fanfare rotate-origin --store postgres://owner@localhost/app`,
		Args:    requireNoArgs,
		RunE: withFailureExitCode(func(cmd *cobra.Command, _ []string) error {
			if o.isSQLite() {
				return usagef("--store or FANFARE_STORE must have the form %s", postgresURLSyntax)
			}
			if err := o.check(p.env, cmd.Flags()); err != nil {
				return err
			}
			if err := pgbacklog.RotateOrigin(cmd.Context(), o.store, o.schema); err != nil {
				return err
			}
			_, err := fmt.Fprintf(p.stdout, "schema %q has a new origin\n", o.schema)
			return err
		}),
	}
	cmd.Flags().StringVar(&o.store, "store", "", "store `URL`: "+postgresURLSyntax+" (required)")
	cmd.Flags().StringVar(&o.schema, "schema", pgbacklog.DefaultSchema, "schema for Fanfare's tables and functions")
	return cmd
}
