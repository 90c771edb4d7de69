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

// benchSettings enable statement counting and postpone checkpoints. Checkpoints would skew
// the results, because the implementations being compared trigger them at different rates.
// Commit durability is unchanged.
var benchSettings = []string{
	"fsync=on", // --flush sets commit_delay, which has no effect without fsync
	"max_connections=300",
	"shared_buffers=512MB",
	"max_wal_size=8GB",
	"checkpoint_timeout=1h",
	"shared_preload_libraries=pg_stat_statements",
}

type postgresOptions struct {
	settings   []string
	flushDelay time.Duration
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
	cmd.Flags().DurationVar(&o.flushDelay, "flush", 0, "extra latency per WAL flush, up to 100ms")
	return cmd
}

func (o *postgresOptions) run(cmd *cobra.Command, args []string) error {
	settings := append(append([]string(nil), benchSettings...), o.settings...)
	// commit_siblings=0 applies the delay even without concurrent transactions.
	settings = append(settings, fmt.Sprintf("commit_delay=%d", o.flushDelay.Microseconds()), "commit_siblings=0")
	tb := &standaloneTB{}
	var url string
	if err := tb.catchFailure(func() { url = pgtest.Start(tb, settings...).URL("postgres") }); err != nil {
		return err
	}
	child := exec.CommandContext(cmd.Context(), args[0], args[1:]...)
	child.Cancel = func() error { return child.Process.Signal(syscall.SIGTERM) }
	child.Env = append(os.Environ(), "FANFARE_STORE="+url)
	child.Stdin, child.Stdout, child.Stderr = os.Stdin, cmd.OutOrStdout(), cmd.ErrOrStderr()
	err := child.Run()
	return errors.Join(err, tb.catchFailure(tb.runCleanups))
}

// standaloneTB implements enough of testing.TB to use pgtest outside a test.
type standaloneTB struct {
	testing.TB // always nil; embedded only to satisfy the interface
	cleanups   []func()
}

// testFailure is the panic value that stands in for a test failure.
type testFailure struct{ text string }

func (f testFailure) Error() string { return f.text }

// catchFailure calls fn and converts a testFailure panic into an error.
func (tb *standaloneTB) catchFailure(fn func()) (err error) {
	defer func() {
		if p := recover(); p != nil {
			f, ok := p.(testFailure)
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
func (tb *standaloneTB) runCleanups() {
	for len(tb.cleanups) > 0 {
		cleanup := tb.cleanups[len(tb.cleanups)-1]
		tb.cleanups = tb.cleanups[:len(tb.cleanups)-1]
		cleanup()
	}
}

func (tb *standaloneTB) Cleanup(fn func())                 { tb.cleanups = append(tb.cleanups, fn) }
func (tb *standaloneTB) Error(args ...any)                 { panic(testFailure{fmt.Sprint(args...)}) }
func (tb *standaloneTB) Fatal(args ...any)                 { panic(testFailure{fmt.Sprint(args...)}) }
func (tb *standaloneTB) Errorf(format string, args ...any) { tb.Error(fmt.Sprintf(format, args...)) }
func (tb *standaloneTB) Name() string                      { return "benchref" }
func (tb *standaloneTB) Failed() bool                      { return false }
func (tb *standaloneTB) Helper()                           {}
