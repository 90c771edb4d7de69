package cli

import (
	"context"
	"errors"
	"fmt"
	"io"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog"
	"github.com/fanfare-io/fanfare/cmd/fanfare/internal/term"
	"github.com/fanfare-io/fanfare/listener"
)

type doctorOptions struct {
	serve        serveOptions // only the database flags are set
	config       pgbacklog.DiagnoseConfig
	json, strict bool
}

func (p *program) doctorCommand() *cobra.Command {
	var o doctorOptions
	cmd := &cobra.Command{
		Use:   "doctor",
		Short: "Check a PostgreSQL database for problems",
		Long: `Check that a PostgreSQL database is set up correctly for Fanfare. The checks
cover connectivity, versions, standby servers, blocking locks, the schema,
privileges, a send and an enqueue that are rolled back, send_row triggers,
connection poolers, NOTIFY delivery, LISTEN connections, the connection limit, the
NOTIFY queue, transactions that hold back VACUUM, table bloat, forced checkpoints,
publications FOR ALL TABLES, and which roles can read the key that signs
notifications.

Connect as the same database role as "fanfare serve", and pass the same database
flags. The command changes no data and needs no running Fanfare server.

The connection limit check assumes the number of processes given by --replicas
and --failover-workers. If more processes are connected now, it uses the actual
number. It also counts the connected applications that embed Fanfare. If there
are any, it assumes no replica unless one is connected or --replicas is set.

Each check prints a verdict (ok, warn, fail or skip), its evidence, and a remedy
if there is a problem. The exit code is 1 if any check fails.`,
		Example: `  fanfare doctor --store postgres://localhost/app
  fanfare doctor --store postgres://localhost/app --replicas 3 --strict --json`,
		Args: requireNoArgs,
		RunE: withFailureExitCode(func(cmd *cobra.Command, _ []string) error {
			if err := o.check(p.env, cmd.Flags()); err != nil {
				return err
			}
			return p.runDoctor(cmd.Context(), &o)
		}),
	}
	f := cmd.Flags()
	f.StringVar(&o.serve.store, "store", "", "store `URL`: "+postgresURLSyntax+" (required)")
	f.StringVar(&o.serve.schema, "schema", pgbacklog.DefaultSchema, "schema for Fanfare's tables and functions")
	f.StringVar(&o.serve.listenURL, "listen-store", "", "direct database `URL` for LISTEN, if --store points to a connection pooler")
	f.DurationVar(&o.serve.pollInterval, "poll-interval", 0, "the --poll-interval that your servers use; if set, NOTIFY delivery is not checked")
	f.IntVar(&o.serve.replicas, "replicas", 1, "number of Fanfare servers that share the database")
	f.IntVar(&o.serve.connections, "store-connections", pgbacklog.DefaultConnections, "maximum connections per server")
	f.IntVar(&o.config.Workers, "failover-workers", 0, "number of application processes that connect directly to the database when their local Fanfare server fails (see docs/guides/host-hub.md)")
	f.DurationVar(&o.config.MaxSnapshotAge, "max-snapshot-age", pgbacklog.DefaultMaxSnapshotAge, "warn about transactions that hold back VACUUM for this long")
	f.DurationVar(&o.config.Timeout, "timeout", pgbacklog.DefaultCheckTimeout, "time limit for each check")
	f.BoolVar(&o.json, "json", false, "print one JSON object per check, with the fields check, verdict, evidence and remedy")
	f.BoolVar(&o.strict, "strict", false, "exit with code 1 on warnings too")
	return cmd
}

func (o *doctorOptions) check(env map[string]string, flags *pflag.FlagSet) error {
	switch {
	case o.serve.isSQLite():
		return usagef("--store or FANFARE_STORE must have the form %s; for SQLite, use \"fanfare health\"", postgresURLSyntax)
	case o.serve.replicas < 1:
		return usagef("--replicas must be at least 1")
	case o.config.Workers < 0:
		return usagef("--failover-workers must not be negative")
	case o.config.MaxSnapshotAge <= 0:
		return usagef("--max-snapshot-age must be positive")
	case o.config.Timeout <= 0:
		return usagef("--timeout must be positive")
	}
	if flags.Changed("replicas") {
		o.config.Store.Replicas = o.serve.replicas
	}
	if err := o.serve.storeOptions.check(env, flags); err != nil {
		return err
	}
	return o.serve.checkPostgreSQL()
}

func (p *program) runDoctor(ctx context.Context, o *doctorOptions) error {
	o.config.Store.URL, o.config.Store.Schema, o.config.Store.Connections = o.serve.store, o.serve.schema, o.serve.connections
	if o.serve.pollInterval == 0 {
		o.config.CheckListen = o.checkListen
	}
	findings, err := pgbacklog.Diagnose(ctx, o.config)
	if err != nil {
		return err
	}
	var failedChecks []string
	for _, f := range findings {
		if err := o.printFinding(p.stdout, p.display(p.stdout).ForDiagnostics(), f); err != nil {
			return &outputError{err}
		}
		if f.Verdict == pgbacklog.VerdictFail || o.strict && f.Verdict == pgbacklog.VerdictWarn {
			failedChecks = append(failedChecks, f.Check)
		}
	}
	if len(failedChecks) > 0 {
		return fmt.Errorf("checks did not pass: %s", strings.Join(failedChecks, ", "))
	}
	return nil
}

// checkListen implements pgbacklog.DiagnoseConfig.CheckListen. It verifies that a test
// notification reaches a LISTEN connection.
func (o *doctorOptions) checkListen(ctx context.Context, sql pgbacklog.ListenerSQL, notify pgbacklog.NotifyFunc) pgbacklog.Finding {
	err := listener.Verify(ctx, listener.Config{
		URL: o.serve.listenURL, URLSource: o.serve.listenURLSource, Instance: pgbacklog.DiagnoseInstance,
		OriginSQL: sql.Origin, ListenSQL: sql.Listen, Probe: notify,
	})
	if err == nil {
		return pgbacklog.Finding{Verdict: pgbacklog.VerdictOK, Evidence: "a test notification sent through the store URL reached the LISTEN connection"}
	}
	if probe, ok := errors.AsType[*listener.ProbeError](err); ok {
		return pgbacklog.Finding{Verdict: pgbacklog.VerdictFail, Evidence: "a test notification was committed but not received. " + probe.Cause, Remedy: probe.Remedy}
	}
	return pgbacklog.Finding{
		Verdict:  pgbacklog.VerdictFail,
		Evidence: err.Error(),
		Remedy:   "fix any other failed checks, and make sure that --listen-store, which defaults to --store, points directly to the store's database on the primary, with its own sslrootcert if the CA is private",
	}
}

var verdictStyles = map[pgbacklog.Verdict]term.Style{
	pgbacklog.VerdictOK:   term.Success,
	pgbacklog.VerdictWarn: term.Warning,
	pgbacklog.VerdictFail: term.Error,
	pgbacklog.VerdictSkip: term.Dim,
}

func (o *doctorOptions) printFinding(out io.Writer, d term.Display, f pgbacklog.Finding) error {
	if o.json {
		return d.JSONEncoder(out).Encode(f)
	}
	verdict := d.Paint(verdictStyles[f.Verdict], fmt.Sprintf("%-4s", f.Verdict))
	text := fmt.Sprintf("%s  %-18s  %s\n", verdict, f.Check, d.Escape(oneLine(f.Evidence)))
	if f.Remedy != "" {
		// Indent the remedy by 26 columns to align it with the evidence.
		text += fmt.Sprintf("%26s%s %s\n", "", d.Paint(term.Bold, "remedy:"), d.Escape(oneLine(f.Remedy)))
	}
	_, err := io.WriteString(out, text)
	return err
}
