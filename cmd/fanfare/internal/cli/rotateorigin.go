package cli

import (
	"fmt"

	"github.com/spf13/cobra"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog"
)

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
