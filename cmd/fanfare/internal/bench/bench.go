// Package bench implements the benchmarks behind "fanfare bench".
//
// Absolute numbers from a shared machine are unreliable, so each case compares Fanfare with
// simple reference implementations (cmd/benchref) in alternating rounds. It reports the
// median ratio of their results and how much that ratio varied. This process generates the
// traffic, using package load. CPU time and memory usage are read from the operating system
// ([ReadUsage]).
//
// A case stops the servers it started and closes the streams it created on an external
// server. See docs/benchmarks/README.md for usage and results.
package bench

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"google.golang.org/grpc/credentials"
)

// Scenario is a group of related benchmark cases.
type Scenario struct {
	Name string
	// Short is a one-line, lowercase description for the help text.
	Short string
	// Cases are measured in this order.
	Cases []Case
}

// Case is one workload of a scenario.
type Case struct {
	Name string
	// Short is a one-line description for the help text.
	Short string
	// Sizes are the default workload sizes. Performance targets apply only at these
	// sizes.
	Sizes Sizes
	// NeedsFreshServer is true if every round needs a fresh server. An external server
	// cannot be restarted, so such a case runs only one round against an external server.
	NeedsFreshServer bool
	// NeedsPID is true if the case cannot run without the server's CPU or memory usage.
	NeedsPID bool
	Run      func(ctx context.Context, r *Run) error
}

// Sizes are the dimensions of a workload. Zero selects the case's default.
type Sizes struct {
	Callers     int `json:"callers,omitempty"`
	Streams     int `json:"streams,omitempty"`
	Subscribers int `json:"subscribers,omitempty"`
	Connections int `json:"connections,omitempty"`
	Frames      int `json:"frames,omitempty"`
	Bytes       int `json:"bytes,omitempty"`
	// Rate is in publishes per second.
	Rate int `json:"rate,omitempty"`
}

// WithDefaults returns s with its zero fields taken from d.
func (s Sizes) WithDefaults(d Sizes) Sizes {
	return Sizes{
		Callers:     cmp.Or(s.Callers, d.Callers),
		Streams:     cmp.Or(s.Streams, d.Streams),
		Subscribers: cmp.Or(s.Subscribers, d.Subscribers),
		Connections: cmp.Or(s.Connections, d.Connections),
		Frames:      cmp.Or(s.Frames, d.Frames),
		Bytes:       cmp.Or(s.Bytes, d.Bytes),
		Rate:        cmp.Or(s.Rate, d.Rate),
	}
}

// Config selects the server to measure and how to measure it.
type Config struct {
	// Server is the address of an external server, that is, one that is already running. If
	// empty, each case starts its own server.
	Server string
	// Credentials, if set, authenticate calls to the external server.
	Credentials credentials.PerRPCCredentials
	// TLS, if set, secures connections to the external server.
	TLS credentials.TransportCredentials
	// PID is the external server's process ID, or 0 if it is unknown or remote.
	PID int
	// Executable is the fanfare binary used to start servers.
	Executable string
	// Database is the PostgreSQL URL for the servers that the benchmark starts. They keep
	// their tables in the schema named by [Schema]. If Database is empty, the servers use
	// SQLite in a temporary directory.
	Database string
	// Reference is the path of the benchref binary. If empty, the reference
	// implementations are not measured.
	Reference string
	// Rounds is the number of measurements per variant. It must be at least 1.
	Rounds int
	// Time is the duration of each measurement in cases that apply continuous load.
	Time time.Duration
	// Sizes override the cases' defaults.
	Sizes Sizes
	// NoIdempotencyKeys omits the idempotency keys that the client libraries generate by
	// default.
	NoIdempotencyKeys bool
	// Report, if set, receives each result.
	Report func(Result)
	// Note, if set, receives caveats about the results.
	Note func(text string)
	// Progress, if set, receives a description of the current step.
	Progress func(text string)
}

// Find returns the named scenario, or nil.
func Find(name string) *Scenario {
	for _, s := range Scenarios() {
		if s.Name == name {
			return &s
		}
	}
	return nil
}

// Find returns the named case, or nil.
func (s *Scenario) Find(name string) *Case {
	for i := range s.Cases {
		if s.Cases[i].Name == name {
			return &s.Cases[i]
		}
	}
	return nil
}

// Measure runs one case and cleans up after it, even if ctx is canceled.
func (s *Scenario) Measure(ctx context.Context, config Config, c *Case) error {
	r := &Run{Config: config, Scenario: s.Name, Case: c.Name, defaults: c.Sizes, Rounds: config.Rounds}
	r.Sizes = config.Sizes.WithDefaults(c.Sizes)
	if err := c.prepare(r); err != nil {
		return fmt.Errorf("%s %s: %w", s.Name, c.Name, err)
	}
	err := c.Run(ctx, r)
	cleanupCtx, cancel := context.WithTimeout(context.WithoutCancel(ctx), cleanupTimeout)
	defer cancel()
	cleanupErr := r.runCleanups(cleanupCtx)
	if ctx.Err() != nil {
		// Ctrl-C also stops the child servers, so errors after cancellation are expected
		// and ignored. A failed cleanup on an external server is still reported, because
		// it leaves streams behind.
		if r.External() && cleanupErr != nil {
			r.Notef("%s %s: %v", s.Name, c.Name, cleanupErr)
		}
		return context.Cause(ctx)
	}
	if err = errors.Join(err, cleanupErr); err != nil {
		return fmt.Errorf("%s %s: %w", s.Name, c.Name, err)
	}
	return nil
}

const cleanupTimeout = time.Minute

// prepare checks the case's prerequisites and adapts the run to an external server.
func (c *Case) prepare(r *Run) error {
	if err := checkFileLimit(r.Sizes.Connections); err != nil {
		return err
	}
	if r.External() && c.NeedsPID && r.PID == 0 {
		return errors.New("server process ID is required to measure CPU and memory; pass --pid or use --self")
	}
	if r.External() && c.NeedsFreshServer {
		r.Rounds = 1
		r.Notef("%s %s: measuring only one round, because each round needs a fresh server and the benchmark cannot restart the one at --server", r.Scenario, r.Case)
	}
	return nil
}

// Scenarios returns all scenarios in display order.
func Scenarios() []Scenario {
	return []Scenario{
		publishScenario(),
		fanoutScenario(),
		sseScenario(),
		latencyScenario(),
		idleScenario(),
		replayScenario(),
		stormScenario(),
		slowScenario(),
	}
}

// Run is one execution of a case. It is not safe for concurrent use.
type Run struct {
	Config
	Scenario, Case string
	// Sizes and Rounds are the effective values for this case.
	Sizes  Sizes
	Rounds int

	defaults      Sizes
	schemaCleared bool
	cleanups      []func(context.Context) error
}

// External reports whether the run measures an existing server instead of starting its
// own.
func (r *Run) External() bool { return r.Server != "" }

// canRunSQLBaseline reports whether the PostgreSQL-based reference implementations can run,
// which requires both --reference and --database. If only --database is missing, it also
// tells the user how to include these implementations.
func (r *Run) canRunSQLBaseline() bool {
	if r.Reference != "" && r.Database == "" {
		r.Notef("%s: the reference implementations require PostgreSQL; pass --database to include them", r.Scenario)
	}
	return r.Reference != "" && r.Database != ""
}

// Notef reports a caveat about the results.
func (r *Run) Notef(format string, args ...any) {
	if r.Note != nil {
		r.Note(fmt.Sprintf(format, args...))
	}
}

// Progressf reports the current step.
func (r *Run) Progressf(format string, args ...any) {
	if r.Progress != nil {
		r.Progress(r.Scenario + " " + r.Case + ": " + fmt.Sprintf(format, args...))
	}
}

// Cleanup registers a function to run when the case ends for any reason. Functions run
// in reverse order of registration.
func (r *Run) Cleanup(cleanup func(context.Context) error) { r.cleanups = append(r.cleanups, cleanup) }

func (r *Run) runCleanups(ctx context.Context) error {
	var errs []error
	for len(r.cleanups) > 0 {
		last := len(r.cleanups) - 1
		cleanup := r.cleanups[last]
		r.cleanups = r.cleanups[:last]
		errs = append(errs, cleanup(ctx))
	}
	return errors.Join(errs...)
}

// Variant is one of the systems or configurations that a case compares.
type Variant[M any] struct {
	Name string
	// Measure runs one round. If it is nil, the variant is skipped.
	Measure func(ctx context.Context) (M, error)
}

// Results holds each variant's measurements in round order.
type Results[M any] struct {
	names  []string
	values [][]M
}

// MeasureRounds measures every variant once per round. It reverses their order every
// round, so that drift in machine load affects all variants equally.
func MeasureRounds[M any](ctx context.Context, r *Run, variants ...Variant[M]) (*Results[M], error) {
	results := &Results[M]{}
	var enabledVariants []Variant[M]
	for _, v := range variants {
		if v.Measure != nil {
			enabledVariants = append(enabledVariants, v)
			results.names = append(results.names, v.Name)
		}
	}
	results.values = make([][]M, len(enabledVariants))
	for round := range r.Rounds {
		for i := range enabledVariants {
			if round%2 == 1 {
				i = len(enabledVariants) - 1 - i
			}
			r.Progressf("round %d of %d, %s", round+1, r.Rounds, enabledVariants[i].Name)
			value, err := enabledVariants[i].Measure(ctx)
			if ctx.Err() != nil {
				return nil, context.Cause(ctx)
			}
			if err != nil {
				return nil, fmt.Errorf("%s: %w", enabledVariants[i].Name, err)
			}
			results.values[i] = append(results.values[i], value)
		}
	}
	return results, nil
}

// Values extracts one value per round for a variant. It returns nil if the variant was
// not measured.
func (m *Results[M]) Values(variant string, metric func(M) float64) []float64 {
	for i, name := range m.names {
		if name == variant {
			metrics := make([]float64, len(m.values[i]))
			for j, value := range m.values[i] {
				metrics[j] = metric(value)
			}
			return metrics
		}
	}
	return nil
}

// Fanfare is the name of the variant under test.
const Fanfare = "fanfare"
