// Package cli implements the fanfare command: its subcommands, flags, environment
// variables and output. The servers themselves run in package app.
package cli

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"os/signal"
	"regexp"
	"runtime/debug"
	"strings"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/spf13/cobra"

	"github.com/fanfare-io/fanfare/backlog/subscriptionlog"
	"github.com/fanfare-io/fanfare/cmd/fanfare/internal/term"
)

// Exit codes. Scripts depend on these values.
const (
	exitOK          = 0
	exitFailed      = 1
	exitUsage       = 2
	exitInterrupted = 130 // how a shell reports a process that SIGINT ended
)

// daemonAnnotation marks a command that runs until a signal stops it, so that Ctrl-C is its normal end.
const daemonAnnotation = "fanfare-daemon"

// Main runs the process's command line and returns the exit code. version, if not empty, replaces
// the version of the source. After Ctrl-C, commands other than servers and workers end the process
// with SIGINT.
func Main(version string) int {
	ctx, cancel := context.WithCancel(context.Background())
	p := newProgram(os.Environ(), os.Stdin, os.Stdout, os.Stderr)
	p.version = cmp.Or(version, p.version)
	go p.watchSignals(cancel)
	return p.propagateInterrupt(p.run(ctx, os.Args[1:]))
}

// propagateInterrupt ends the process with SIGINT if Ctrl-C interrupted the command, and otherwise
// returns code. After any ordinary exit, bash would take Ctrl-C as handled and continue its script.
// Where the signal cannot end the process, as on Windows or as PID 1, it returns exitInterrupted.
func (p *program) propagateInterrupt(code int) int {
	if !p.interrupted.Load() || p.daemon.Load() {
		return code
	}
	signal.Reset(os.Interrupt)
	if self, err := os.FindProcess(os.Getpid()); err == nil && self.Pid != 1 && self.Signal(os.Interrupt) == nil {
		time.Sleep(100 * time.Millisecond) // another thread may receive the signal
	}
	return exitInterrupted
}

// watchSignals starts a graceful shutdown on the first signal and exits on the second. It
// calls os.Exit instead of restoring the default signal handling. With default handling,
// the signal would be ignored in a process that runs as PID 1 in a container, or that a
// shell started in the background.
func (p *program) watchSignals(cancel context.CancelFunc) {
	signals := make(chan os.Signal, 2)
	signal.Notify(signals, os.Interrupt, syscall.SIGTERM)
	first := <-signals
	p.interrupted.Store(first == os.Interrupt)
	cancel()
	awaitSecondSignal(signals, first)
	fmt.Fprintln(os.Stderr, "fanfare: second signal received; exiting immediately")
	os.Exit(p.propagateInterrupt(exitFailed))
}

// duplicateSignalWindow is how long repeats of the first signal are ignored. Programs such
// as timeout(1) signal both the process and its process group, so one request to stop can
// arrive twice.
const duplicateSignalWindow = 100 * time.Millisecond

// awaitSecondSignal blocks until it receives a signal that is not a duplicate of first.
func awaitSecondSignal(signals <-chan os.Signal, first os.Signal) {
	start := time.Now()
	for next := range signals {
		if next != first || time.Since(start) >= duplicateSignalWindow {
			return
		}
	}
}

// run executes args and returns the exit code. Canceling ctx starts a graceful shutdown.
func (p *program) run(ctx context.Context, args []string) int {
	root := p.rootCommand()
	root.SetArgs(args)
	p.args = args
	cmd, err := root.ExecuteContextC(ctx)
	if err == nil {
		return exitOK
	}
	var runErr *runError
	if errors.As(err, &runErr) {
		p.report(term.Error, cmd, runErr.Error())
		return exitFailed
	}
	if message := usageErrorText(err); message != "" {
		p.report(term.Error, cmd, fmt.Sprintf("%s; %s", message, strings.TrimSpace(hintText(cmd, err)+" see "+cmd.CommandPath()+" --help")))
	}
	return exitUsage
}

// program holds the environment and standard streams of one invocation.
type program struct {
	args    []string
	env     map[string]string
	stdin   io.Reader
	stdout  io.Writer
	stderr  io.Writer
	version string
	color   colorMode // empty unless --color has been applied

	daemon      atomic.Bool // the command has daemonAnnotation
	interrupted atomic.Bool // the first signal was SIGINT
}

func newProgram(env []string, stdin io.Reader, stdout, stderr io.Writer) *program {
	return &program{env: parseEnvironment(env), stdin: stdin, stdout: stdout, stderr: stderr, version: sourceVersion(debug.ReadBuildInfo())}
}

// Command groups in the help output.
const (
	serverGroup    = "server"
	streamGroup    = "streams"
	taskGroup      = "tasks"
	retentionGroup = "settings"
	otherGroup     = "other"
)

func (p *program) rootCommand() *cobra.Command {
	var showVersion bool
	root := &cobra.Command{
		Use:   "fanfare",
		Short: "Ordered, resumable publish/subscribe on PostgreSQL or SQLite",
		Long: `Fanfare delivers each published message (a frame) to every subscriber of its
stream, in order and exactly once. If frames are no longer available, the
subscriber is notified. A stream is named by a channel and a scope, such as
"chat/messages" and "lobby".

"fanfare serve" needs no setup and stores streams in a SQLite file. Use --store
with a PostgreSQL URL to run several servers and to publish from your own SQL
transactions.

Most flags can be set as environment variables. For example, FANFARE_DRAIN_DELAY
sets --drain-delay. For a repeatable flag, separate the variable's values with
newlines. Command-line flags override the environment.

Exit codes: 0 success, 1 failure, 2 usage error, 130 interrupted by Ctrl-C.
Servers and workers stop gracefully on Ctrl-C, with code 0.`,
		Example: `  # Run each of these in its own terminal:
  fanfare serve
  fanfare subscribe chat/messages lobby
  fanfare publish chat/messages lobby --data 'hello'

  # Publish each line of a file, then read the lines back:
  fanfare publish import run-12 --lines < rows.jsonl
  fanfare subscribe import run-12 --count 1000 > copy.jsonl

  # List streams and change their retention:
  fanfare streams
  fanfare policy set import --backlog 100000 --retention-age 7d`,
		SilenceErrors:      true,
		SilenceUsage:       true,
		DisableSuggestions: true, // cobra's suggestions span several lines, so program.run prints a one-line hint instead
		PersistentPreRunE: func(cmd *cobra.Command, _ []string) error {
			p.daemon.Store(cmd.Annotations[daemonAnnotation] != "")
			return cmp.Or(p.applyEnvironment(cmd), checkRepeatedFlags(cmd, p.args))
		},
		RunE: func(cmd *cobra.Command, _ []string) error {
			if showVersion {
				return withFailureExitCode(p.printVersion)(cmd, nil)
			}
			cmd.SetOut(p.stderr)
			if err := cmd.Help(); err != nil {
				return &runError{err}
			}
			return errors.New("") // exit with exitUsage, and print nothing after the help
		},
	}
	root.SetIn(p.stdin)
	root.SetOut(p.stdout)
	root.SetErr(p.stderr)
	root.PersistentFlags().Var(&p.color, "color", "`WHEN` to use color: \"always\", \"never\", or \"auto\" (only on a terminal, and only if NO_COLOR is not set) (default \"auto\")")
	root.Flags().BoolVar(&showVersion, "version", false, "print the version")
	p.addCommands(root)
	return root
}

func (p *program) addCommands(root *cobra.Command) {
	for _, group := range []struct {
		id, title string
		commands  []*cobra.Command
	}{
		{streamGroup, "Publish and subscribe:", []*cobra.Command{p.publishCommand(), p.subscribeCommand(), p.watchCommand(), p.presenceCommand(), p.streamsCommand(), p.sealCommand(), p.closeCommand()}},
		{taskGroup, "Run tasks:", []*cobra.Command{p.taskCommand()}},
		{retentionGroup, "Manage retention:", []*cobra.Command{p.policyCommand()}},
		{serverGroup, "Run a server:", []*cobra.Command{p.serveCommand(), p.edgeCommand(), p.healthCommand(), p.doctorCommand(), p.migrateCommand(), p.rotateOriginCommand(), p.benchCommand()}},
		{otherGroup, "Other commands:", []*cobra.Command{p.tokenCommand(), p.revokeCommand(), p.versionCommand()}},
	} {
		root.AddGroup(&cobra.Group{ID: group.id, Title: group.title})
		for _, command := range group.commands {
			command.GroupID = group.id
			root.AddCommand(command)
		}
	}
	root.SetHelpCommandGroupID(otherGroup)
	root.SetCompletionCommandGroupID(otherGroup)
	root.InitDefaultHelpCmd()
	root.InitDefaultCompletionCmd()
	p.addCompletion(root)
}

func requireNoArgs(cmd *cobra.Command, args []string) error {
	switch {
	case len(args) == 0:
		return nil
	case cmd.Flag("store") != nil && isConnectionString(args[0]):
		return usagef("unexpected argument; pass the database URL with --store or %s", envVarName("store"))
	default:
		return usagef("unexpected argument %s", quoteArgument(args[0]))
	}
}

func (p *program) warn(cmd *cobra.Command, message string) { p.report(term.Warning, cmd, message) }

// report writes message to standard error as a single line, prefixed by the command name.
func (p *program) report(style term.Style, cmd *cobra.Command, message string) {
	message = subscriptionlog.Redact(message)
	if format, _ := cmd.Flags().GetString("log-format"); format == "json" { // only servers have this flag
		level := map[term.Style]slog.Level{term.Warning: slog.LevelWarn, term.Error: slog.LevelError}[style]
		slog.New(slog.NewJSONHandler(p.stderr, nil)).Log(cmd.Context(), level, message)
		return
	}
	d := p.display(p.stderr)
	fmt.Fprintf(p.stderr, "%s %s\n", d.Paint(style, cmd.CommandPath()+":"), d.ForDiagnostics().Escape(oneLine(message)))
}

// runError marks a failure of a correctly invoked command. All other errors, including
// cobra's own, are usage errors.
type runError struct{ err error }

func (e *runError) Error() string { return e.err.Error() }
func (e *runError) Unwrap() error { return e.err }

// withFailureExitCode wraps a RunE function so that its errors become runErrors, which
// exit with code 1. A usageError is returned unchanged and exits with code 2.
func withFailureExitCode(fn func(cmd *cobra.Command, args []string) error) func(*cobra.Command, []string) error {
	return func(cmd *cobra.Command, args []string) error {
		err := fn(cmd, args)
		var usage *usageError
		if err == nil || errors.As(err, &usage) {
			return err
		}
		return &runError{err}
	}
}

// usageError reports an invalid flag or argument.
type usageError struct {
	message string
	// hint is an optional suggestion, ending in punctuation.
	hint string
}

func (e *usageError) Error() string { return e.message }

func usagef(format string, args ...any) error {
	return &usageError{message: fmt.Sprintf(format, args...)}
}

var lineBreakPattern = regexp.MustCompile(`\s*[\r\n]\s*`)

// oneLine replaces each line break and its indentation with a space. Other spaces stay, because
// they may be part of a name.
func oneLine(s string) string { return lineBreakPattern.ReplaceAllString(strings.TrimSpace(s), " ") }
