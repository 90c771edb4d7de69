package bench

import (
	"context"
	"errors"
	"fmt"
	"math"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// newRun returns a run and a pointer to the results that it reports.
func newRun(sizes Sizes, rounds int) (*Run, *[]Result) {
	var results []Result
	r := &Run{
		Config:   Config{Report: func(result Result) { results = append(results, result) }},
		Scenario: "scenario", Case: "case", Sizes: sizes, Rounds: rounds, defaults: sizes,
	}
	return r, &results
}

func TestMeasureRounds_AlternatesOrder(t *testing.T) {
	r, _ := newRun(Sizes{}, 3)
	var order []string
	variant := func(name string) Variant[int] {
		return Variant[int]{name, func(context.Context) (int, error) {
			order = append(order, name)
			return len(order), nil
		}}
	}
	m, err := MeasureRounds(t.Context(), r, variant(Fanfare), variant("b"), Variant[int]{Name: "skipped"}, variant("c"))
	require.NoError(t, err)
	require.Equal(t, "fanfare b c c b fanfare fanfare b c", strings.Join(order, " "))
	toFloat := func(i int) float64 { return float64(i) }
	for variant, want := range map[string][]float64{Fanfare: {1, 6, 7}, "b": {2, 5, 8}, "c": {3, 4, 9}, "skipped": nil} {
		require.Equal(t, want, m.Values(variant, toFloat))
	}
}

func TestMeasureRounds_StopsOnError(t *testing.T) {
	errBroken := errors.New("broken")
	r, _ := newRun(Sizes{}, 3)
	calls := 0
	_, err := MeasureRounds(t.Context(), r, Variant[int]{"a", func(context.Context) (int, error) { calls++; return 0, errBroken }})
	require.ErrorIs(t, err, errBroken)
	require.Contains(t, err.Error(), "a: ")
	require.Equal(t, 1, calls)
	errInterrupted := errors.New("interrupted")
	ctx, cancel := context.WithCancelCause(t.Context())
	_, err = MeasureRounds(ctx, r, Variant[int]{"a", func(context.Context) (int, error) { cancel(errInterrupted); return 0, nil }})
	assert.ErrorIs(t, err, errInterrupted)
}

// Ratios are computed per round. Dividing one median by another could compare values from
// different rounds, measured under different machine load.
func TestReportMetric_UsesMedianOfRatios(t *testing.T) {
	r, results := newRun(Sizes{Bytes: 200}, 3)
	err := r.ReportMetric(Metric{
		Name: "latency", Unit: "ms", Values: []float64{10, 40, 100}, ComparedWith: "other", References: []float64{20, 20, 100},
		Target: AtMost(1.5),
	})
	require.NoError(t, err)
	require.Len(t, *results, 1)
	result := (*results)[0]
	require.Equal(t, Spread{Median: 1, Min: 0.5, Max: 2, Q1: 0.75, Q3: 1.5}, *result.Ratio)
	require.Equal(t, float64(40), result.Value)
	require.Equal(t, float64(20), *result.Reference)
	require.True(t, *result.Met)
	require.Equal(t, 1.5, *result.Target)
	require.False(t, result.AtLeast)
	require.Equal(t, 3, result.Rounds)
	want := map[string]any{"bytes": 200, "seconds": 0.0, "store": "sqlite"}
	require.Equal(t, want, result.Parameters)
}

func TestReportMetric_Targets(t *testing.T) {
	for _, c := range []struct {
		name   string
		metric Metric
		sizes  Sizes
		// want is "met", "missed", or "none" if no target applies.
		want string
	}{
		{"lower bound met", Metric{ComparedWith: "other", References: []float64{1}, Target: AtLeast(12)}, Sizes{}, "met"},
		{"lower bound missed", Metric{ComparedWith: "other", References: []float64{1.01}, Target: AtLeast(12)}, Sizes{}, "missed"},
		{"upper bound met", Metric{ComparedWith: "other", References: []float64{1}, Target: AtMost(12)}, Sizes{}, "met"},
		{"upper bound missed", Metric{ComparedWith: "other", References: []float64{0.99}, Target: AtMost(12)}, Sizes{}, "missed"},
		{"absolute bound met", Metric{Target: AtMost(12)}, Sizes{}, "met"},
		{"absolute bound missed", Metric{Target: AtMost(11)}, Sizes{}, "missed"},
		{"no reference was measured", Metric{ComparedWith: "other", Target: AtMost(12)}, Sizes{}, "none"},
		{"non-default sizes", Metric{Target: AtMost(12)}, Sizes{Bytes: 7}, "none"},
		{"no target", Metric{}, Sizes{}, "none"},
	} {
		r, results := newRun(Sizes{}, 1)
		r.Sizes = c.sizes
		c.metric.Name, c.metric.Values = "latency", []float64{12}
		require.NoError(t, r.ReportMetric(c.metric))
		got := "none"
		if result := (*results)[0]; result.Met != nil {
			got = map[bool]string{true: "met", false: "missed"}[*result.Met]
		} else {
			require.Nil(t, result.Target, c.name)
		}
		require.Equal(t, c.want, got, c.name)
	}
}

func TestReportMetric_RejectsInvalidValues(t *testing.T) {
	for _, metric := range []Metric{
		{},
		{Values: []float64{math.NaN()}},
		{Values: []float64{math.Inf(1)}},
		{Values: []float64{1}, ComparedWith: "other", References: []float64{0}},
		{Values: []float64{1}, ComparedWith: "other", References: []float64{math.NaN()}},
	} {
		r, results := newRun(Sizes{}, 1)
		require.ErrorIs(t, r.ReportMetric(metric), errInvalidMeasurement)
		require.Empty(t, *results)
	}
}

func TestQuantile(t *testing.T) {
	for _, c := range []struct {
		sorted []float64
		q      float64
		want   float64
	}{
		{[]float64{7}, 0, 7}, {[]float64{7}, 0.5, 7}, {[]float64{7}, 1, 7},
		{[]float64{1, 2}, 0.5, 1.5}, {[]float64{1, 2, 4}, 0.75, 3}, {[]float64{1, 2, 3, 4, 5}, 0.25, 2}, {[]float64{1, 2, 3, 4, 5}, 1, 5},
	} {
		require.Equal(t, c.want, Quantile(c.sorted, c.q))
	}
	require.Equal(t, Spread{Median: 2, Min: 1, Max: 3, Q1: 1.5, Q3: 2.5}, spreadOf([]float64{3, 1, 2}))
}

func TestMeasure_AlwaysCleansUp(t *testing.T) {
	errBroken := errors.New("broken")
	for _, c := range []struct {
		name      string
		result    error
		interrupt bool
	}{{"done", nil, false}, {"failed", errBroken, false}, {"interrupted", context.Canceled, true}} {
		ctx, cancel := context.WithCancel(t.Context())
		var cleanupCalls []string
		benchCase := Case{Name: "one", Run: func(_ context.Context, r *Run) error {
			for i := range 2 {
				r.Cleanup(func(ctx context.Context) error {
					cleanupCalls = append(cleanupCalls, fmt.Sprintf("%d %v", i, ctx.Err()))
					return nil
				})
			}
			if c.interrupt {
				cancel()
			}
			return c.result
		}}
		err := (&Scenario{Name: "s"}).Measure(ctx, Config{Rounds: 1}, &benchCase)
		cancel()
		require.ErrorIs(t, err, c.result)
		require.Equal(t, "[1 <nil> 0 <nil>]", fmt.Sprint(cleanupCalls), "cleanups must run in reverse order, with a context that is not canceled")
	}
	failingCleanup := Case{Name: "one", Run: func(_ context.Context, r *Run) error {
		r.Cleanup(func(context.Context) error { return errBroken })
		return nil
	}}
	err := (&Scenario{Name: "s"}).Measure(t.Context(), Config{Rounds: 1}, &failingCleanup)
	require.ErrorIs(t, err, errBroken)
	require.Contains(t, err.Error(), "s one: ")
	canceledCtx, cancel := context.WithCancel(t.Context())
	cancel()
	var notes []string
	config := Config{Server: "127.0.0.1:7420", Rounds: 1, Note: func(text string) { notes = append(notes, text) }}
	err = (&Scenario{Name: "s"}).Measure(canceledCtx, config, &failingCleanup)
	require.ErrorIs(t, err, context.Canceled)
	require.Equal(t, "[s one: broken]", fmt.Sprint(notes))
}

func TestMeasure_ExternalServer(t *testing.T) {
	var rounds int
	var notes []string
	config := Config{Server: "127.0.0.1:7420", Rounds: 7, Note: func(text string) { notes = append(notes, text) }}
	run := func(_ context.Context, r *Run) error { rounds = r.Rounds; return nil }
	err := (&Scenario{Name: "s"}).Measure(t.Context(), config, &Case{Name: "memory", NeedsPID: true, Run: run})
	require.Error(t, err)
	require.Contains(t, err.Error(), "--pid")
	require.Zero(t, rounds)
	require.NoError(t, (&Scenario{Name: "s"}).Measure(t.Context(), config, &Case{Name: "restart", NeedsFreshServer: true, Run: run}))
	require.Equal(t, 1, rounds)
	require.Len(t, notes, 1)
	require.NoError(t, (&Scenario{Name: "s"}).Measure(t.Context(), config, &Case{Name: "rate", Run: run}))
	require.Equal(t, 7, rounds)
}

func TestScenarios_HaveNamesAndDescriptions(t *testing.T) {
	for _, s := range Scenarios() {
		found := Find(s.Name)
		require.NotNil(t, found)
		require.Equal(t, s.Name, found.Name)
		require.NotEmpty(t, s.Short)
		require.NotEmpty(t, s.Cases)
		for _, c := range s.Cases {
			found := s.Find(c.Name)
			require.NotNil(t, found)
			require.Equal(t, c.Name, found.Name)
			require.NotEmpty(t, c.Short)
			require.NotNil(t, c.Run)
		}
	}
	require.Nil(t, Find("unknown"))
	require.Nil(t, (&Scenario{}).Find("unknown"))
}

func TestSequenceChecker(t *testing.T) {
	for _, c := range []struct {
		sequences []uint64
		valid     bool
	}{
		{nil, true}, {[]uint64{1}, true}, {[]uint64{2, 1, 3}, true},
		{[]uint64{2}, false}, {[]uint64{1, 3}, false}, {[]uint64{1, 2, 2}, false}, {[]uint64{1, 1, 3}, false}, {[]uint64{0, 1}, false},
	} {
		var checker sequenceChecker
		for _, s := range c.sequences {
			checker.add(s)
		}
		require.Equal(t, c.valid, checker.check() == nil, "sequences %v", c.sequences)
	}
}
