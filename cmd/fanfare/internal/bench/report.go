package bench

import (
	"errors"
	"fmt"
	"math"
	"slices"
	"time"
)

// Result is one row of the benchmark report. "fanfare bench --json" prints each Result as a
// JSON object.
type Result struct {
	Scenario string `json:"scenario"`
	Case     string `json:"case"`
	Metric   string `json:"metric"`
	Unit     string `json:"unit"`
	// Value is the median of the rounds.
	Value float64 `json:"value"`
	// Values summarizes the measurements of all rounds.
	Values Spread `json:"values"`
	// ComparedWith names the baseline that Value is compared with. If it is empty, the
	// next three fields are nil, and Target applies to Value instead of Ratio.
	ComparedWith string `json:"compared_with,omitempty"`
	// Reference is the median of the baseline's measurements.
	Reference *float64 `json:"reference"`
	// References summarizes the baseline's measurements of all rounds.
	References *Spread `json:"references"`
	// Ratio summarizes each round's measurement divided by that round's baseline.
	Ratio *Spread `json:"ratio"`
	// Target is a lower bound if AtLeast is true, and otherwise an upper bound. It is
	// nil if no target applies.
	Target  *float64 `json:"target"`
	AtLeast bool     `json:"at_least"`
	// Met reports whether the target was met. It is nil if no target applies.
	Met        *bool          `json:"met"`
	Rounds     int            `json:"rounds"`
	Parameters map[string]any `json:"parameters"`
}

// Target is a performance goal. The zero value means no goal.
type Target struct {
	bound   float64
	atLeast bool
	set     bool
}

// AtLeast returns a lower bound.
func AtLeast(bound float64) Target { return Target{bound, true, true} }

// AtMost returns an upper bound.
func AtMost(bound float64) Target { return Target{bound, false, true} }

// Metric holds the raw measurements behind a Result.
type Metric struct {
	// Name and Unit are display strings, such as "deliveries" and "/s".
	Name, Unit string
	// Values are the measurements, one for each round.
	Values []float64
	// ComparedWith names the baseline that Values are compared with. References holds the
	// baseline's measurements, one for each round, or nil if it was not measured.
	ComparedWith string
	References   []float64
	// Target applies to the ratio if ComparedWith is set, and otherwise to the value.
	Target Target
}

var errInvalidMeasurement = errors.New("missing or non-finite measurement")

// ReportMetric summarizes a metric and passes it to Config.Report.
func (r *Run) ReportMetric(m Metric) error {
	if len(m.Values) == 0 || !allFinite(m.Values) {
		return fmt.Errorf("%s: %w: %v", m.Name, errInvalidMeasurement, m.Values)
	}
	values := spreadOf(m.Values)
	result := Result{
		Scenario: r.Scenario, Case: r.Case, Metric: m.Name, Unit: m.Unit,
		Value: values.Median, Values: values,
		Rounds: len(m.Values), Parameters: r.parameters(),
	}
	actual := values.Median
	if m.References != nil {
		roundRatios := ratios(m.Values, m.References)
		if !allFinite(m.References) || !allFinite(roundRatios) {
			return fmt.Errorf("%s of %s: %w: %v", m.Name, m.ComparedWith, errInvalidMeasurement, m.References)
		}
		references, ratio := spreadOf(m.References), spreadOf(roundRatios)
		result.ComparedWith, result.Reference, result.References, result.Ratio = m.ComparedWith, &references.Median, &references, &ratio
		actual = ratio.Median
	}
	// Targets apply only to the default workload sizes. A target for a ratio also requires
	// that the baseline was measured.
	canCheckTarget := m.ComparedWith == "" || m.References != nil
	if m.Target.set && canCheckTarget && r.Sizes == r.defaults {
		result.Target, result.AtLeast = &m.Target.bound, m.Target.atLeast
		met := m.Target.isMetBy(actual)
		result.Met = &met
	}
	if r.Report != nil {
		r.Report(result)
	}
	return nil
}

func (t Target) isMetBy(value float64) bool {
	if t.atLeast {
		return value >= t.bound
	}
	return value <= t.bound
}

func allFinite(values []float64) bool {
	for _, v := range values {
		if math.IsNaN(v) || math.IsInf(v, 0) {
			return false
		}
	}
	return true
}

// parameters returns the store, duration and nonzero workload sizes of the run.
func (r *Run) parameters() map[string]any {
	parameters := map[string]any{"store": r.storeName(), "seconds": r.Time.Seconds()}
	for name, size := range r.Sizes.byName() {
		if size != 0 {
			parameters[name] = size
		}
	}
	return parameters
}

func (s Sizes) byName() map[string]int {
	return map[string]int{
		"callers": s.Callers, "streams": s.Streams, "subscribers": s.Subscribers, "connections": s.Connections,
		"frames": s.Frames, "bytes": s.Bytes, "rate": s.Rate,
	}
}

func (r *Run) storeName() string {
	switch {
	case r.External():
		return "running server"
	case r.Database != "":
		return "postgresql"
	default:
		return "sqlite"
	}
}

// Spread summarizes repeated measurements.
type Spread struct {
	Median float64 `json:"median"`
	Min    float64 `json:"min"`
	Max    float64 `json:"max"`
	// Q1 and Q3 are the first and third quartiles.
	Q1 float64 `json:"q1"`
	Q3 float64 `json:"q3"`
}

// spreadOf summarizes values, which must not be empty.
func spreadOf(values []float64) Spread {
	sorted := slices.Sorted(slices.Values(values))
	return Spread{
		Median: Quantile(sorted, 0.5),
		Min:    sorted[0],
		Max:    sorted[len(sorted)-1],
		Q1:     Quantile(sorted, 0.25),
		Q3:     Quantile(sorted, 0.75),
	}
}

// Quantile returns the q-quantile of a nonempty sorted slice, using linear
// interpolation.
func Quantile[T float64 | time.Duration](sorted []T, q float64) T {
	rank := q * float64(len(sorted)-1)
	lowerIndex := int(rank)
	if lowerIndex == len(sorted)-1 {
		return sorted[lowerIndex]
	}
	return sorted[lowerIndex] + T((rank-float64(lowerIndex))*float64(sorted[lowerIndex+1]-sorted[lowerIndex]))
}

// ratios divides each value by the baseline measurement from the same round.
func ratios(values, references []float64) []float64 {
	roundRatios := make([]float64, len(values))
	for i, value := range values {
		roundRatios[i] = value / references[i]
	}
	return roundRatios
}
