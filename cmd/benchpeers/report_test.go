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
	manyLarge
	latencyP50
	latencyP99
	replaySmall
	replayLarge
	cpu
	memory
	deliveries
	busyLatency
	quietLatency
	quietPublish

	// Only BenchmarkReconnect measures these.
	reconnectTime
	reconnectMemory
	secureReconnectTime
	secureReconnectMemory

	// Only BenchmarkNeighbors measures these.
	workTime
	sendMedian
	sendWorst
	publishMedian
	publishWorst
	subscribeMedian
	subscribeWorst
	largeMedian
	largeWorst

	// Only BenchmarkBaseline measures these.
	manyShared
	sustained
	trimmed
	expired
	sqlSend
	threeReplicas
	resumeCold
	resumeLive
	memorySSE
)

var metrics = [...]struct{ title, suffix, unit string }{
	oneCaller:   {"1 caller", "/s", "publishes/s@1"},
	manyCallers: {"512 callers", "/s", "publishes/s@512"},
	manyLarge:   {"512 callers, 16 KiB", "/s", "publishes/s@16KiB"},
	latencyP50:  {"Latency p50", " ms", "p50-ms"},
	latencyP99:  {"Latency p99", " ms", "p99-ms"},
	replaySmall: {"Replay, 200 B", " ms", "replay-ms@200B"},
	replayLarge: {"Replay, 10 KB", " ms", "replay-ms@10KB"},
	cpu:         {"CPU per delivery", " µs", "CPU-µs/delivery"},
	memory:      {"Memory per subscriber", " KiB", "KiB/subscriber"},
	manyShared:  {suffix: "/s", unit: "publishes/s@shared"},
	sustained:   {suffix: "/s", unit: "publishes/s@sustained"},
	trimmed:     {unit: "trimmed-frames/publish"},
	expired:     {unit: "expired-keys/publish"},

	deliveries:   {"Deliveries (more is better)", "/s", "deliveries/s"},
	busyLatency:  {"Its latency p50", " ms", "busy-ms"},
	quietLatency: {"Another stream's latency p50", " ms", "quiet-ms"},
	quietPublish: {"Another stream's publish p50", " ms", "publish-ms"},

	sqlSend:       {suffix: "/s", unit: "sends/s"},
	threeReplicas: {suffix: "/s", unit: "publishes/s@3replicas"},
	resumeCold:    {suffix: " ms", unit: "resume-CPU-ms@cold"},
	resumeLive:    {suffix: " ms", unit: "resume-CPU-ms@live"},
	memorySSE:     {suffix: " KiB", unit: "KiB/SSE-subscriber"},

	workTime:        {suffix: " s", unit: "work-s"},
	sendMedian:      {unit: "send-ms"},
	sendWorst:       {unit: "send-max-ms"},
	publishMedian:   {unit: "publish-ms"},
	publishWorst:    {unit: "publish-max-ms"},
	subscribeMedian: {unit: "subscribe-ms"},
	subscribeWorst:  {unit: "subscribe-max-ms"},
	largeMedian:     {unit: "10KB-ms"},
	largeWorst:      {unit: "10KB-max-ms"},

	reconnectTime:         {"All open after", " s", "s"},
	reconnectMemory:       {"Peak memory", " MiB", "MiB"},
	secureReconnectTime:   {"With TLS and tokens", " s", "s"},
	secureReconnectMemory: {"Peak memory", " MiB", "MiB"},
}

// section is a table of the report.
type section struct {
	title   string
	metrics []metric
}

var sections = []section{
	{"Publishing (more is better)", []metric{oneCaller, manyCallers, manyLarge}},
	{"Delivery (less is better)", []metric{latencyP50, latencyP99, replaySmall, replayLarge, cpu, memory}},
	{"Large audience", []metric{deliveries, busyLatency, quietLatency}},
}

// measured returns the rows that have a result in s.
func (s section) measured(rows []row) (list []row) {
	for _, r := range rows {
		if slices.ContainsFunc(s.metrics, func(m metric) bool { return len(r.samples[m]) > 0 }) {
			list = append(list, r)
		}
	}
	return list
}

// row holds one system's results, with one sample per round.
type row struct {
	name string
	// flushes is true if a message is on disk before the server acknowledges it.
	flushes bool
	samples map[metric][]float64
}

func newRow(name string, flushes bool) row { return row{name, flushes, map[metric][]float64{}} }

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

func mean(values []float64) (result float64) {
	for _, value := range values {
		result += value / float64(len(values))
	}
	return result
}

func withCommas(n int) string {
	if n < 1000 {
		return strconv.Itoa(n)
	}
	return fmt.Sprintf("%s,%03d", withCommas(n/1000), n%1000)
}

func writeReport(b *testing.B, dir string, rows []row, description string) {
	var markdown string
	for _, s := range sections {
		markdown += table(s, s.measured(rows)) + "\n"
	}
	markdown += description + "\n"
	require.NoError(b, os.WriteFile(filepath.Join(dir, "peers.md"), []byte(markdown), 0o644))
	require.NoError(b, os.WriteFile(filepath.Join(dir, "peers.svg"), []byte(chart(rows)), 0o644))
	fmt.Printf("\n%s\nWrote peers.md and peers.svg to %s\n", markdown, dir)
}

func table(sec section, rows []row) string {
	var s strings.Builder
	fmt.Fprintf(&s, "| %s | Flushes first |", sec.title)
	for _, m := range sec.metrics {
		fmt.Fprintf(&s, " %s |", metrics[m].title)
	}
	fmt.Fprintf(&s, "\n|---|---|%s\n", strings.Repeat("--:|", len(sec.metrics)))
	for _, r := range rows {
		fmt.Fprintf(&s, "| %s | %s |", r.name, map[bool]string{true: "Yes", false: "No"}[r.flushes])
		for _, m := range sec.metrics {
			_, label := r.median(m)
			fmt.Fprintf(&s, " %s |", label)
		}
		s.WriteString("\n")
	}
	return s.String()
}

// The chart's dimensions are in pixels.
const (
	chartWidth   = 1100
	panelsLeft   = 242
	panelsWidth  = 810
	labelWidth   = 80 // room for the value after a panel's longest bar
	rowHeight    = 22
	fanfareColor = "#0969da"
	flushColor   = "#59636e"
	noFlushColor = "#c4ccd4"
)

// chartPanels are the metrics that the README shows.
var chartPanels = []struct {
	metric          metric
	title, subtitle string
}{
	{manyCallers, "Publishes from 512 callers", "More is better"},
	{latencyP50, "Median latency when idle", "Less is better"},
	{deliveries, "Deliveries to a large audience", "On one core; more is better"},
}

// chart draws a panel of bars for each of chartPanels.
func chart(rows []row) string {
	var c canvas
	const titleY, subtitleY = 28, 46
	for i, r := range rows {
		c.text(16, subtitleY+(i+1)*rowHeight, 400, r.name)
	}
	width := panelsWidth / len(chartPanels)
	for i, panel := range chartPanels {
		x := panelsLeft + i*width
		c.text(x, titleY, 700, panel.title)
		c.text(x, subtitleY-2, 400, panel.subtitle)
		c.panel(x, subtitleY, width, panel.metric, rows)
	}
	y := subtitleY + (len(rows)+2)*rowHeight
	c.bar(panelsLeft, y, 14, fanfareColor)
	c.bar(panelsLeft+18, y, 14, flushColor)
	c.text(panelsLeft+38, y, 400, "Flushes to disk before acknowledging")
	c.bar(panelsLeft+panelsWidth/2, y, 14, noFlushColor)
	c.text(panelsLeft+panelsWidth/2+20, y, 400, "Does not flush first")
	c.text(16, y, 400, "A dash means not measured.")
	return c.svg(y + 20)
}

// canvas collects SVG elements. In its methods, y is the baseline of a line of text.
type canvas struct{ strings.Builder }

// svg returns the image. The background is opaque, so that it is readable on light and dark pages.
func (c *canvas) svg(height int) string {
	return fmt.Sprintf(`<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 %d %d" width="%[1]d" height="%[2]d" `+
		`font-family="Helvetica, Arial, sans-serif" font-size="13" fill="#1f2328">
<rect width="100%%" height="100%%" rx="6" fill="#fff"/>
%s</svg>
`, chartWidth, height, c.String())
}

func (c *canvas) text(x, y, weight int, content string) {
	fmt.Fprintf(c, `<text x="%d" y="%d" font-weight="%d">%s</text>`+"\n", x, y, weight, html.EscapeString(content))
}

func (c *canvas) bar(x, y int, length float64, color string) {
	fmt.Fprintf(c, `<rect x="%d" y="%d" width="%.1f" height="14" fill="%s"/>`+"\n", x, y-12, length, color)
}

// panel draws a bar for each row, starting one line below y, on a linear scale from zero.
func (c *canvas) panel(x, y, width int, m metric, rows []row) {
	var largest float64
	for _, r := range rows {
		value, _ := r.median(m)
		largest = max(largest, value)
	}
	for _, r := range rows {
		y += rowHeight
		color := noFlushColor
		if strings.HasPrefix(r.name, "Fanfare") {
			color = fanfareColor
		} else if r.flushes {
			color = flushColor
		}
		value, label := r.median(m)
		var length float64
		if value > 0 {
			length = max(1, float64(width-labelWidth)*value/largest)
			c.bar(x, y, length, color)
		}
		c.text(x+int(length)+5, y, 400, label)
	}
}
