// Package benchpeers compares Fanfare with Centrifugo, NATS JetStream and Nchan on Linux.
// It is a separate module so that Fanfare does not depend on their clients. Run it with
// "make bench-peers"; docs/benchmarks/README.md describes the method.
package benchpeers

import (
	"fmt"
	"html"
	"math"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

type metric int

const (
	oneCaller metric = iota
	manyCallers
	latencyP50
	latencyP99
	cpu
	memory
)

var metrics = [...]struct{ title, suffix, unit string }{
	oneCaller:   {"1 caller", "/s", "publishes/s@1"},
	manyCallers: {"512 callers", "/s", "publishes/s@512"},
	latencyP50:  {"Latency p50", " ms", "p50-ms"},
	latencyP99:  {"Latency p99", " ms", "p99-ms"},
	cpu:         {"CPU per delivery", " µs", "CPU-µs/delivery"},
	memory:      {"Memory per subscriber", " KiB", "KiB/subscriber"},
}

// row holds one system's results, with one sample per round.
type row struct {
	name string
	// flushes is true if a message is on disk before the server acknowledges it.
	flushes bool
	samples map[metric][]float64
}

// median returns the median and its label, or 0 and a dash if m was not measured.
func (r row) median(m metric) (float64, string) {
	if len(r.samples[m]) == 0 {
		return 0, "–"
	}
	value := quantile(r.samples[m], 0.5)
	// Two significant digits are all that the noise allows.
	rounded, _ := strconv.ParseFloat(fmt.Sprintf("%.1e", value), 64)
	switch {
	case rounded >= 10:
		return value, withCommas(int(rounded)) + metrics[m].suffix
	case rounded >= 1:
		return value, fmt.Sprintf("%.1f%s", rounded, metrics[m].suffix)
	}
	return value, fmt.Sprintf("%.2f%s", rounded, metrics[m].suffix)
}

// quantile uses the nearest-rank method.
func quantile(values []float64, q float64) float64 {
	return slices.Sorted(slices.Values(values))[int(math.Ceil(q*float64(len(values))))-1]
}

func withCommas(n int) string {
	if n < 1000 {
		return strconv.Itoa(n)
	}
	return fmt.Sprintf("%s,%03d", withCommas(n/1000), n%1000)
}

func writeReport(b *testing.B, dir string, rows []row, description string) {
	markdown := table(rows) + "\n" + description + "\n"
	require.NoError(b, os.WriteFile(filepath.Join(dir, "peers.md"), []byte(markdown), 0o644))
	require.NoError(b, os.WriteFile(filepath.Join(dir, "peers.svg"), []byte(chart(rows)), 0o644))
	fmt.Printf("\n%s\nWrote peers.md and peers.svg to %s\n", markdown, dir)
}

func table(rows []row) string {
	var s strings.Builder
	s.WriteString("| Server | Flushes before acknowledging |")
	for _, m := range metrics {
		fmt.Fprintf(&s, " %s |", m.title)
	}
	fmt.Fprintf(&s, "\n|---|---|%s\n", strings.Repeat("--:|", len(metrics)))
	for _, r := range rows {
		fmt.Fprintf(&s, "| %s | %s |", r.name, map[bool]string{true: "Yes", false: "No"}[r.flushes])
		for m := range metrics {
			_, label := r.median(metric(m))
			fmt.Fprintf(&s, " %s |", label)
		}
		s.WriteString("\n")
	}
	return s.String()
}

// chart draws a panel of bars for each metric but p99. Each panel has a linear scale from
// zero. The background is opaque, so that the chart is readable on light and dark pages.
func chart(rows []row) string {
	const (
		left, top             = 180, 66
		panelWidth, rowHeight = 144, 26
		longestBar            = 72
		fanfareColor          = "#0969da"
		flushColor            = "#59636e"
		noFlushColor          = "#c4ccd4"
	)
	panels := []metric{oneCaller, manyCallers, latencyP50, cpu, memory}
	width, bottom := left+len(panels)*panelWidth+40, top+len(rows)*rowHeight

	var s strings.Builder
	text := func(x, y, weight int, content string) {
		fmt.Fprintf(&s, `<text x="%d" y="%d" font-weight="%d">%s</text>`+"\n", x, y, weight, html.EscapeString(content))
	}
	bar := func(x, y int, length float64, color string) {
		fmt.Fprintf(&s, `<rect x="%d" y="%d" width="%.1f" height="14" fill="%s"/>`+"\n", x, y-12, length, color)
	}
	fmt.Fprintf(&s, `<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 %d %d" width="%[1]d" height="%[2]d" `+
		`font-family="Helvetica, Arial, sans-serif" font-size="13" fill="#1f2328">`+"\n", width, bottom+44)
	s.WriteString(`<rect width="100%" height="100%" rx="6" fill="#fff"/>` + "\n")
	text(left, 26, 400, "Publishing (more is better)")
	text(left+2*panelWidth, 26, 400, "Delivery (less is better)")
	for i, r := range rows {
		text(16, top+i*rowHeight+12, 400, r.name)
	}
	for p, m := range panels {
		x := left + p*panelWidth
		text(x, 48, 700, metrics[m].title)
		var largest float64
		for _, r := range rows {
			value, _ := r.median(m)
			largest = max(largest, value)
		}
		for i, r := range rows {
			color := noFlushColor
			if strings.HasPrefix(r.name, "Fanfare") {
				color = fanfareColor
			} else if r.flushes {
				color = flushColor
			}
			value, label := r.median(m)
			y, length := top+i*rowHeight+12, 0.0
			if value > 0 {
				length = max(1, longestBar*value/largest)
				bar(x, y, length, color)
			}
			text(x+int(length)+5, y, 400, label)
		}
	}
	bar(left, bottom+24, 14, fanfareColor)
	bar(left+18, bottom+24, 14, flushColor)
	text(left+38, bottom+24, 400, "Flushes to disk before acknowledging")
	bar(left+2*panelWidth, bottom+24, 14, noFlushColor)
	text(left+2*panelWidth+20, bottom+24, 400, "Does not flush first")
	s.WriteString("</svg>\n")
	return s.String()
}
