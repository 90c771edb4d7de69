package main

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"syscall"
	"testing"
	"time"

	"github.com/spf13/cobra"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
)

// benchSettings enable statement counting and avoid checkpoints, whose rate would differ
// between the implementations being compared. Commit durability is unchanged.
var benchSettings = []string{
	"fsync=on", // commit_delay has no effect without fsync
	"max_connections=300",
	"shared_buffers=512MB",
	"max_wal_size=8GB",
	"checkpoint_timeout=1h",
	"shared_preload_libraries=pg_stat_statements",
}

type postgresOptions struct {
	settings []string
	flush    time.Duration
}

func postgresCommand() *cobra.Command {
	var o postgresOptions
	cmd := &cobra.Command{
		Use:   "postgres [flags] -- COMMAND [ARG...]",
		Short: "Run a command with a temporary PostgreSQL server",
		Long: `Start a PostgreSQL server on 127.0.0.1, run COMMAND with FANFARE_STORE set to its
URL, then remove the server. Data files go in TMPDIR, which should be on the disk
you want to measure. Set FANFARE_TEST_POSTGRES_BIN to choose the binaries.

--flush simulates a slower disk with commit_delay. PostgreSQL sleeps before each
WAL flush while holding the WAL write lock, and concurrent commits share the flush.`,
		Args: cobra.MinimumNArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error { return o.run(cmd, args) },
	}
	cmd.Flags().StringArrayVar(&o.settings, "setting", nil, "PostgreSQL setting as name=value (repeatable)")
	cmd.Flags().DurationVar(&o.flush, "flush", 0, "extra latency per WAL flush, up to 100ms")
	return cmd
}

func (o *postgresOptions) run(cmd *cobra.Command, args []string) error {
	settings := append(append([]string(nil), benchSettings...), o.settings...)
	// commit_siblings=0 applies the delay even without concurrent transactions.
	settings = append(settings, fmt.Sprintf("commit_delay=%d", o.flush.Microseconds()), "commit_siblings=0")
	l := &standaloneTB{}
	var url string
	if err := l.catchFailure(func() { url = pgtest.Start(l, settings...).URL("postgres") }); err != nil {
		return err
	}
	command := exec.CommandContext(cmd.Context(), args[0], args[1:]...)
	command.Cancel = func() error { return command.Process.Signal(syscall.SIGTERM) }
	command.Env = append(os.Environ(), "FANFARE_STORE="+url)
	command.Stdin, command.Stdout, command.Stderr = os.Stdin, cmd.OutOrStdout(), cmd.ErrOrStderr()
	err := command.Run()
	return errors.Join(err, l.catchFailure(l.runCleanups))
}

// standaloneTB implements enough of testing.TB to use pgtest outside a test.
type standaloneTB struct {
	testing.TB // nil; supplies the methods that pgtest does not call
	cleanups   []func()
}

// failure is the panic value that stands in for a test failure.
type failure struct{ text string }

func (f failure) Error() string { return f.text }

// catchFailure calls fn and returns any failure as an error.
func (l *standaloneTB) catchFailure(fn func()) (err error) {
	defer func() {
		if p := recover(); p != nil {
			f, ok := p.(failure)
			if !ok {
				panic(p)
			}
			err = f
		}
	}()
	fn()
	return nil
}

// runCleanups runs the cleanup functions in reverse order.
func (l *standaloneTB) runCleanups() {
	for len(l.cleanups) > 0 {
		last := l.cleanups[len(l.cleanups)-1]
		l.cleanups = l.cleanups[:len(l.cleanups)-1]
		last()
	}
}

func (l *standaloneTB) Cleanup(fn func())                 { l.cleanups = append(l.cleanups, fn) }
func (l *standaloneTB) Error(args ...any)                 { panic(failure{fmt.Sprint(args...)}) }
func (l *standaloneTB) Fatal(args ...any)                 { panic(failure{fmt.Sprint(args...)}) }
func (l *standaloneTB) Errorf(format string, args ...any) { l.Error(fmt.Sprintf(format, args...)) }
func (l *standaloneTB) Name() string                      { return "benchref" }
func (l *standaloneTB) Failed() bool                      { return false }
func (l *standaloneTB) Helper()                           {}
