package cli

import (
	"bufio"
	"context"
	"encoding/json"
	"fmt"
	"math"
	"os"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog"
	"github.com/fanfare-io/fanfare/cmd/fanfare/internal/bench"
	"github.com/fanfare-io/fanfare/cmd/fanfare/internal/term"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
)

// benchOptions are the flags of fanfare bench.
type benchOptions struct {
	connection
	self      bool
	pid       int
	database  string
	reference string
	rounds    int
	time      time.Duration
	sizes     bench.Sizes
	unkeyed   bool
	json      bool
}

const (
	defaultRounds    = 7
	defaultBenchTime = 3 * time.Second
	maxRounds        = 1000
	minBenchTime     = 10 * time.Millisecond
	maxBenchTime     = time.Hour
	// maxWorkloadSize is the largest value accepted by flags such as --subscribers and
	// --streams. A workload of this size is already far more than one machine can handle.
	maxWorkloadSize = 10_000_000
)

func (p *program) benchCommand() *cobra.Command {
	var o benchOptions
	cmd := &cobra.Command{
		Use:   "bench SCENARIO [CASE]...",
		Short: "Benchmark a server",
		Long: `Measure a server's throughput, latency, CPU time and memory, and verify that
every frame arrives once and in order. SCENARIO selects what to measure, and each
CASE is one workload of that scenario. The scenarios and cases are listed below.

Choose the server with one of these flags:

  --server     use a server that is already running (the default)
  --self       start a temporary server on SQLite
  --database   start a temporary server on PostgreSQL, in schema ` + bench.Schema + `

With --server, the benchmark uses only channels whose names start with
"` + bench.ChannelPrefix + `", and closes their streams afterward. If the server requires a
token, the token needs the "admin" permission, plus "publish" and "subscribe" on
those channels. The token's quotas must be high enough for the workload (see
"fanfare token --help"). On Linux, pass --pid to measure that server's CPU time
and memory.

Each case runs several times (see --rounds), and the median is reported. With
--reference, each round also measures a minimal reference implementation as a
baseline, and the report adds the ratio of Fanfare's result to that baseline. On
a busy machine, rely on these ratios instead of the absolute numbers.

The TARGET column shows Fanfare's performance goal for a result. Targets apply
only to a case's default workload, and a missed target does not fail the command.

` + scenarioHelp(),
		Example: `  fanfare bench publish --self
  fanfare bench storm many-streams --self --subscribers 1000 --streams 1000
  fanfare bench idle --server 127.0.0.1:7420 --pid 4711
  fanfare bench fanout --server 127.0.0.1:7420 --token-file token
  fanfare bench publish 64-callers --database postgres://localhost/bench --reference bin/benchref
  fanfare bench replay --self --json | jq .value`,
		Args:              validateBenchArgs,
		ValidArgsFunction: completeBench,
		RunE: withFailureExitCode(func(cmd *cobra.Command, args []string) error {
			if err := o.check(onCommandLine(cmd.Flags(), tokenFileFlag)); err != nil {
				return err
			}
			return p.runBench(cmd.Context(), cmd, &o, args)
		}),
	}
	o.addFlags(cmd)
	f := cmd.Flags()
	f.BoolVar(&o.self, "self", false, "start a server on a temporary SQLite file")
	f.IntVar(&o.pid, "pid", 0, "process ID of the local server at --server, for CPU and memory measurements")
	f.StringVar(&o.database, "database", "", "start a temporary server that uses the PostgreSQL database at `URL`")
	f.StringVar(&o.reference, "reference", "", "`PATH` of the reference implementation's binary, built from cmd/benchref")
	f.IntVar(&o.rounds, "rounds", defaultRounds, "number of times to measure each case")
	f.DurationVar(&o.time, "time", defaultBenchTime, "duration of each measurement in a round")
	for _, flag := range o.workloadFlags() {
		f.IntVar(flag.value, flag.name, 0, flag.usage+" (default: set by the case)")
	}
	f.BoolVar(&o.unkeyed, "unkeyed", false, "publish without the idempotency keys that client libraries generate by default")
	f.BoolVar(&o.json, "json", false, "print one JSON object per result")
	return cmd
}

// workloadFlag is an integer flag that overrides one parameter of a case's workload.
type workloadFlag struct {
	name, usage string
	value       *int
}

func (o *benchOptions) workloadFlags() []workloadFlag {
	return []workloadFlag{
		{"callers", "number of concurrent publishers", &o.sizes.Callers},
		{"streams", "number of streams", &o.sizes.Streams},
		{"subscribers", "number of subscriptions", &o.sizes.Subscribers},
		{"connections", "number of client connections", &o.sizes.Connections},
		{"frames", "frames to replay per stream", &o.sizes.Frames},
		{"bytes", "payload size in bytes", &o.sizes.Bytes},
		{"rate", "frames published per second", &o.sizes.Rate},
	}
}

func scenarioHelp() string {
	var text strings.Builder
	text.WriteString("Scenarios and their cases (all cases run if CASE is omitted):\n")
	for _, s := range bench.Scenarios() {
		fmt.Fprintf(&text, "\n  %-9s %s\n", s.Name, s.Short)
		for _, c := range s.Cases {
			fmt.Fprintf(&text, "    %-21s %s\n", c.Name, c.Short)
		}
	}
	return strings.TrimRight(text.String(), "\n")
}

// validateBenchArgs validates SCENARIO [CASE]... arguments.
func validateBenchArgs(_ *cobra.Command, args []string) error {
	var names []string
	for _, s := range bench.Scenarios() {
		names = append(names, s.Name)
	}
	if len(args) == 0 {
		return usagef("SCENARIO is required; choose from %s", strings.Join(names, ", "))
	}
	scenario := bench.Find(args[0])
	if scenario == nil {
		return &usageError{fmt.Sprintf("unknown scenario %q; choose from %s", args[0], strings.Join(names, ", ")), didYouMean(closestMatches(args[0], names))}
	}
	names = nil
	for _, c := range scenario.Cases {
		names = append(names, c.Name)
	}
	for _, name := range args[1:] {
		if scenario.Find(name) == nil {
			return &usageError{fmt.Sprintf("unknown %s case %q; choose from %s", scenario.Name, name, strings.Join(names, ", ")), didYouMean(closestMatches(name, names))}
		}
	}
	return nil
}

func completeBench(_ *cobra.Command, args []string, _ string) ([]cobra.Completion, cobra.ShellCompDirective) {
	var completions []cobra.Completion
	if len(args) == 0 {
		for _, s := range bench.Scenarios() {
			completions = append(completions, cobra.CompletionWithDesc(s.Name, s.Short))
		}
	} else if scenario := bench.Find(args[0]); scenario != nil {
		for _, c := range scenario.Cases {
			completions = append(completions, cobra.CompletionWithDesc(c.Name, c.Short))
		}
	}
	return completions, cobra.ShellCompDirectiveNoFileComp
}

func (o *benchOptions) startsServer() bool { return o.self || o.database != "" }

// check validates the flags. hasTokenFile reports whether --token-file is on the command
// line.
func (o *benchOptions) check(hasTokenFile bool) error {
	switch {
	case hasTokenFile && o.startsServer():
		return usagef("--%s applies only to a running server, not to --self or --database", tokenFileFlag)
	case o.rounds < 1 || o.rounds > maxRounds:
		return usagef("--rounds must be between 1 and %d", maxRounds)
	case o.time < minBenchTime || o.time > maxBenchTime:
		return usagef("--time must be between %s and %s", minBenchTime, formatDuration(maxBenchTime))
	case o.pid < 0:
		return usagef("--pid must not be negative")
	case o.pid > 0 && o.startsServer():
		return usagef("--pid applies only to a running server, not to --self or --database")
	}
	for _, flag := range o.workloadFlags() {
		if *flag.value < 0 || *flag.value > maxWorkloadSize {
			return usagef("--%s must be between 0 and %d", flag.name, maxWorkloadSize)
		}
	}
	if o.database == "" {
		return nil
	}
	if !strings.HasPrefix(o.database, "postgres://") && !strings.HasPrefix(o.database, "postgresql://") {
		// Do not echo the URL, which may contain a password.
		return usagef("--database must have the form %s", postgresURLSyntax)
	}
	if err := (pgbacklog.Config{URL: o.database}).Check(); err != nil {
		return usagef("--database: %v", err)
	}
	return nil
}

func (o *benchOptions) config(ctx context.Context, report func(bench.Result)) (bench.Config, error) {
	config := bench.Config{
		Database: o.database, Reference: o.reference, Rounds: o.rounds, Time: o.time, Sizes: o.sizes,
		NoIdempotencyKeys: o.unkeyed, Report: report,
	}
	if o.startsServer() {
		var err error
		config.Executable, err = os.Executable()
		return config, err
	}
	// Make one RPC first, to report connection and permission problems clearly.
	o.timeout = healthTimeout
	err := o.call(ctx, func(ctx context.Context, conn *grpc.ClientConn) error {
		_, err := fanfarev1.NewFanfareServiceClient(conn).ListPolicies(ctx, &fanfarev1.ListPoliciesRequest{})
		return withPermissionHint(err)
	})
	config.Server, config.PID, config.Credentials = o.server, o.pid, o.token.credentials()
	config.TLS = o.transport
	if err == nil && o.pid != 0 {
		_, err = bench.ReadUsage(o.pid)
	}
	return config, err
}

// withPermissionHint lists the required permissions in a PERMISSION_DENIED error. It
// returns a plain error instead of a gRPC status, so that explainError does not rewrite the
// message before it is printed.
func withPermissionHint(err error) error {
	if status.Code(err) != codes.PermissionDenied {
		return err
	}
	return fmt.Errorf("%s; the token must grant \"admin\", plus \"publish\" and \"subscribe\" on %s*", err.Error(), bench.ChannelPrefix)
}

func (p *program) runBench(ctx context.Context, cmd *cobra.Command, o *benchOptions, args []string) error {
	report := p.newBenchReport(o.json)
	config, err := o.config(ctx, report.add)
	if err != nil {
		return err
	}
	progress := &term.StatusLine{Out: p.stderr, Display: p.display(p.stderr)}
	config.Progress = progress.Show
	printed := map[string]bool{}
	config.Note = func(text string) {
		if !printed[text] { // several cases may emit the same note
			printed[text] = true
			progress.Clear()
			p.warn(cmd, text)
		}
	}
	scenario := bench.Find(args[0])
	cases := args[1:]
	if len(cases) == 0 {
		for _, c := range scenario.Cases {
			cases = append(cases, c.Name)
		}
	}
	for _, name := range cases {
		if err = scenario.Measure(ctx, config, scenario.Find(name)); err != nil || report.err != nil {
			break
		}
	}
	progress.Clear()
	// Print partial results even after an error.
	if flushErr := report.flush(); flushErr != nil {
		return flushErr
	}
	if ctx.Err() != nil {
		return errInterrupted
	}
	return withPermissionHint(err)
}

// benchReport prints benchmark results, either immediately as JSON lines or as a table
// on flush.
type benchReport struct {
	out     *bufio.Writer
	encoder *json.Encoder
	table   *term.Table
	empty   bool
	// err is the first write error.
	err error
}

func (p *program) newBenchReport(asJSON bool) *benchReport {
	r := &benchReport{out: bufio.NewWriter(p.stdout), empty: true}
	if asJSON {
		r.encoder = p.display(p.stdout).JSONEncoder(r.out)
		return r
	}
	r.table = term.NewTable(r.out, p.display(p.stdout), term.Column{Title: "CASE"}, term.Column{Title: "METRIC"}, term.Column{Title: "MEASURED", Numeric: true},
		term.Column{Title: "COMPARED WITH"}, term.Column{Title: "REFERENCE", Numeric: true}, term.Column{Title: "RATIO", Numeric: true}, term.Column{Title: "SPREAD"},
		term.Column{Title: "TARGET", Numeric: true}, term.Column{Title: "MET"})
	return r
}

func (r *benchReport) add(result bench.Result) {
	r.empty = false
	if r.encoder == nil {
		r.table.Row(benchCells(result)...)
		return
	}
	err := r.encoder.Encode(result)
	if err == nil {
		err = r.out.Flush()
	}
	if err != nil && r.err == nil {
		r.err = &outputError{err}
	}
}

func (r *benchReport) flush() error {
	if r.err != nil || r.table == nil || r.empty {
		return r.err
	}
	if err := r.table.Flush(); err != nil {
		return &outputError{err}
	}
	return flush(r.out)
}

// emptyCell is a placeholder that keeps the number of columns constant for scripts.
const emptyCell = "-"

func benchCells(result bench.Result) []term.Cell {
	comparedWith, reference, ratio, spread, target := emptyCell, emptyCell, emptyCell, result.Values, emptyCell
	met := term.Cell{Text: emptyCell, Style: term.Dim}
	if result.Ratio != nil {
		comparedWith, reference = result.ComparedWith, withUnit(*result.Reference, result.Unit)
		ratio, spread = formatNumber(result.Ratio.Median)+"×", *result.Ratio
	}
	if result.Target != nil {
		sign := "≤ "
		if result.AtLeast {
			sign = "≥ "
		}
		target = sign + strconv.FormatFloat(*result.Target, 'f', -1, 64)
		if result.Ratio != nil {
			target += "×"
		}
		met = term.Cell{Text: "no", Style: term.Warning}
		if *result.Met {
			met = term.Cell{Text: "yes", Style: term.Success}
		}
	}
	return []term.Cell{
		{Text: result.Scenario + " " + result.Case},
		{Text: result.Metric},
		{Text: withUnit(result.Value, result.Unit)},
		{Text: comparedWith, Style: term.Dim},
		{Text: reference},
		{Text: ratio, Style: term.Bold},
		{Text: formatNumber(spread.Min) + "–" + formatNumber(spread.Max), Style: term.Dim},
		{Text: target},
		met,
	}
}

// withUnit formats a value and its unit, as in "12.0 ms" or "12.0/s".
func withUnit(value float64, unit string) string {
	if unit == "" || unit[0] == '/' {
		return formatNumber(value) + unit
	}
	return formatNumber(value) + " " + unit
}

// formatNumber rounds to three significant digits, but keeps all integer digits.
func formatNumber(value float64) string {
	if value == 0 {
		return "0"
	}
	integerDigits := int(math.Floor(math.Log10(math.Abs(value)))) + 1
	return strconv.FormatFloat(value, 'f', max(0, min(6, 3-integerDigits)), 64)
}
