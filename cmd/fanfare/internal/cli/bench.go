package cli

import (
	"context"
	"fmt"
	"io"
	"math"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/fanfare-io/fanfare/cmd/fanfare/internal/bench"
	"github.com/fanfare-io/fanfare/cmd/fanfare/internal/term"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
)

// benchOptions are the flags of fanfare bench.
type benchOptions struct {
	connection
	pid      int
	time     time.Duration
	workload bench.Workload
	json     bool
}

const (
	defaultBenchTime = 5 * time.Second
	minBenchTime     = 10 * time.Millisecond
	maxBenchTime     = time.Hour
	// maxWorkloadSize is the largest value accepted by flags such as --subscribers and
	// --streams. A workload of this size is already far more than one machine can handle.
	maxWorkloadSize = 10_000_000
)

func (p *program) benchCommand() *cobra.Command {
	var o benchOptions
	cmd := &cobra.Command{
		Use:   "bench CASE",
		Short: "Benchmark a server",
		Long: `Measure a running server's throughput and latency with the Go client. The
command fails if a subscriber misses a frame.

On Linux, pass the --pid of a local server to also measure its CPU time and
memory. Measure memory on a new server, because a process reuses freed memory.

The benchmark uses only channels whose names start with "` + bench.ChannelPrefix + `", and
closes their streams afterward. If the server requires a token, the token needs
the "admin" permission, plus "publish" and "subscribe" on those channels. The
token's quotas must be high enough for the workload (see "fanfare token --help").

` + benchCaseHelp(),
		Example: `  fanfare bench publish --callers 512
  fanfare bench fanout --pid 4711
  fanfare bench storm --streams 1 --frames 1000 --server 10.0.0.1:7420 --token-file token
  fanfare bench latency --json | jq .value`,
		Args:              validateBenchArgs,
		ValidArgsFunction: completeBench,
		RunE: withFailureExitCode(func(cmd *cobra.Command, args []string) error {
			c := bench.Cases[slices.Index(benchCaseNames(), args[0])]
			if err := o.check(c, cmd.Flags()); err != nil {
				return err
			}
			return p.runBench(cmd.Context(), &o, c)
		}),
	}
	o.addFlags(cmd)
	f := cmd.Flags()
	f.IntVar(&o.pid, "pid", 0, "process ID of the local server at --server, for CPU and memory measurements")
	f.DurationVar(&o.time, "time", defaultBenchTime, "duration of the publish, latency and fanout cases, excluding a warm-up of a quarter of this time")
	f.DurationVar(&o.timeout, "timeout", defaultTimeout, "time limit for each call, and for the subscribers to catch up")
	for _, flag := range workloadFlags(&o.workload) {
		f.IntVar(flag.value, flag.name, 0, flag.usage+" (default: set by the case)")
	}
	f.BoolVar(&o.json, "json", false, "print one JSON object per result, with the fields case, metric, value and unit")
	return cmd
}

// workloadFlag is an integer flag that overrides one parameter of a case's workload.
type workloadFlag struct {
	name, usage string
	minimum     int
	value       *int
}

func workloadFlags(w *bench.Workload) []workloadFlag {
	return []workloadFlag{
		{"callers", "number of concurrent publishers", 1, &w.Callers},
		{"subscribers", "number of subscriptions", 1, &w.Subscribers},
		{"connections", "number of connections that the publishers or subscriptions share", 1, &w.Connections},
		{"streams", "number of streams", 1, &w.Streams},
		{"frames", "frames to replay per subscription", 1, &w.Frames},
		{"rate", "frames published per second", 1, &w.Rate},
		{"bytes", "payload size in bytes", bench.MinBytes, &w.Bytes},
	}
}

func benchCaseHelp() string {
	text := "The cases and their default workloads are:\n"
	for _, c := range bench.Cases {
		text += fmt.Sprintf("\n  %-10s %s\n%12s", c.Name, c.Short, "")
		for _, flag := range workloadFlags(&c.Defaults) {
			if *flag.value != 0 {
				text += fmt.Sprintf(" --%s %d", flag.name, *flag.value)
			}
		}
	}
	return text
}

func benchCaseNames() (names []string) {
	for _, c := range bench.Cases {
		names = append(names, c.Name)
	}
	return names
}

func validateBenchArgs(_ *cobra.Command, args []string) error {
	names := benchCaseNames()
	if len(args) != 1 {
		return usagef("expected one CASE, got %s; choose from %s", pluralize(len(args), "argument"), strings.Join(names, ", "))
	}
	if !slices.Contains(names, args[0]) {
		return &usageError{fmt.Sprintf("unknown case %q; choose from %s", args[0], strings.Join(names, ", ")), didYouMean(closestMatches(args[0], names))}
	}
	return nil
}

func completeBench(_ *cobra.Command, args []string, _ string) ([]cobra.Completion, cobra.ShellCompDirective) {
	var completions []cobra.Completion
	if len(args) == 0 {
		for _, c := range bench.Cases {
			completions = append(completions, cobra.CompletionWithDesc(c.Name, c.Short))
		}
	}
	return completions, cobra.ShellCompDirectiveNoFileComp
}

// check validates the flags and fills in the case's default workload.
func (o *benchOptions) check(c bench.Case, flags *pflag.FlagSet) error {
	switch {
	case o.time < minBenchTime || o.time > maxBenchTime:
		return usagef("--time must be between %s and %s", minBenchTime, formatDuration(maxBenchTime))
	case o.timeout <= 0:
		return usagef("--timeout must be positive")
	case o.pid < 0:
		return usagef("--pid must not be negative")
	}
	defaults := workloadFlags(&c.Defaults)
	for i, flag := range workloadFlags(&o.workload) {
		switch {
		case !flags.Changed(flag.name):
			*flag.value = *defaults[i].value
		case *defaults[i].value == 0:
			return usagef("--%s does not apply to the %s case", flag.name, c.Name)
		case *flag.value < flag.minimum || *flag.value > maxWorkloadSize:
			return usagef("--%s must be between %d and %d", flag.name, flag.minimum, maxWorkloadSize)
		}
	}
	return nil
}

func (p *program) runBench(ctx context.Context, o *benchOptions, c bench.Case) error {
	// Make one RPC first, to report connection problems clearly. The RPC needs the "admin"
	// permission, without which the benchmark could not close its streams.
	err := o.call(ctx, func(ctx context.Context, conn *grpc.ClientConn) error {
		_, err := fanfarev1.NewFanfareServiceClient(conn).ListPolicies(ctx, &fanfarev1.ListPoliciesRequest{})
		return withPermissionHint(err)
	})
	if err != nil {
		return err
	}
	progress := &term.StatusLine{Out: p.stderr, Display: p.display(p.stderr)}
	results, err := c.Run(ctx, bench.Config{Workload: o.workload, Dial: o.dial, PID: o.pid, Time: o.time, Timeout: o.timeout, Progress: progress.Show})
	progress.Clear()
	if len(results) > 0 {
		if err := p.writeOutput(func(out io.Writer) error { return printBenchResults(out, p.display(p.stdout), results, o.json) }); err != nil {
			return err
		}
	}
	return withPermissionHint(err)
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

func printBenchResults(out io.Writer, d term.Display, results []bench.Result, asJSON bool) error {
	if asJSON {
		encoder := d.JSONEncoder(out)
		for _, result := range results {
			if err := encoder.Encode(result); err != nil {
				return err
			}
		}
		return nil
	}
	table := term.NewTable(out, d, term.Column{Title: "METRIC"}, term.Column{Title: "MEASURED", Numeric: true})
	for _, result := range results {
		table.Row(term.Cell{Text: result.Metric}, term.Cell{Text: withUnit(result.Value, result.Unit)})
	}
	return table.Flush()
}

// withUnit formats a value and its unit, as in "12.0 ms" or "12.0/s". It rounds to three
// significant digits, but keeps all integer digits. A value without a unit is a count.
func withUnit(value float64, unit string) string {
	decimals := 0
	if value != 0 && unit != "" {
		integerDigits := int(math.Floor(math.Log10(math.Abs(value)))) + 1
		decimals = max(0, min(6, 3-integerDigits))
	}
	if unit != "" && unit[0] != '/' {
		unit = " " + unit
	}
	return strconv.FormatFloat(value, 'f', decimals, 64) + unit
}
