package cli

import (
	"context"
	"fmt"
	"io"
	"log/slog"
	"strings"

	"github.com/spf13/cobra"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog"
	"github.com/fanfare-io/fanfare/backlog/sqlitebacklog"
)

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
