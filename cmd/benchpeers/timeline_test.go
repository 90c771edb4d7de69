//go:build linux

package benchpeers

import (
	"bytes"
	"encoding/csv"
	"fmt"
	"io"
	"math"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// The columns of a sustained run's CSV file.
const (
	colMinute      = "minute"
	colRate        = "publishes_per_s"
	colP50         = "ack_p50_ms"
	colP99         = "ack_p99_ms"
	colDeliveryP99 = "delivery_p99_ms"
	colCores       = "server_cores"
	colWAL         = "wal_bytes_per_frame"
	colFrames      = "frames_mib"
	colKeys        = "keys_mib"
)

var columns = []string{colMinute, colRate, colP50, colP99, colDeliveryP99, colCores, colWAL, colFrames, colKeys}

// minute holds one minute's figures by column. It lacks the columns that were not measured.
type minute map[string]float64

func timelinePath(name string) string { return filepath.Join(*binDir, "sustained-"+name+".csv") }

// newTimeline returns a function that prints a minute and appends it to a case's CSV file.
func newTimeline(b *testing.B, name string) func(minute) {
	file, err := os.Create(timelinePath(name))
	require.NoError(b, err)
	b.Cleanup(func() { file.Close() })
	write := func(cells []string) {
		require.NoError(b, csv.NewWriter(io.MultiWriter(file, os.Stdout)).WriteAll([][]string{cells}))
	}
	write(columns)
	return func(m minute) {
		cells := make([]string, len(columns))
		for i, column := range columns {
			if value, ok := m[column]; ok {
				cells[i] = strconv.FormatFloat(math.Round(value*100)/100, 'f', -1, 64)
			}
		}
		write(cells)
	}
}

// readTimeline returns the values of each column, or nil if the case has never run.
func readTimeline(b *testing.B, name string) map[string][]float64 {
	text, err := os.ReadFile(timelinePath(name))
	if os.IsNotExist(err) {
		return nil
	}
	require.NoError(b, err)
	records, err := csv.NewReader(bytes.NewReader(text)).ReadAll()
	require.NoError(b, err)
	values := map[string][]float64{}
	for _, record := range records[1:] {
		for i, column := range records[0] {
			if value, err := strconv.ParseFloat(record[i], 64); err == nil {
				values[column] = append(values[column], value)
			}
		}
	}
	return values
}

// The plot's dimensions are in pixels.
const (
	plotWidth, plotHeight = 280, 150
	plotLeft              = 64
	plotStepX, plotStepY  = 360, 220
	untunedColor          = "#d4760a"
)

type plot struct {
	column, title string
	logarithmic   bool
}

var plots = []plot{
	{colP50, "Publish latency p50, ms (log scale)", true},
	{colP99, "Publish latency p99, ms (log scale)", true},
	{colCores, "Server and database CPU, cores", false},
	{colWAL, "WAL per frame, bytes", false},
	{colFrames, "Frames on disk, MiB", false},
	{colKeys, "Idempotency keys on disk, MiB", false},
}

type series struct {
	color  string
	values map[string][]float64
}

// writePlot draws the latest run of each case, so that the cases can run separately.
func writePlot(b *testing.B, cases []sustainedCase) {
	var c canvas
	var all []series
	for _, s := range cases {
		if values := readTimeline(b, s.name); len(values) > 0 {
			x := plotLeft + len(all)*plotStepX
			c.bar(x, 28, 14, s.color)
			c.text(x+20, 28, 400, s.title)
			all = append(all, series{s.color, values})
		}
	}
	for i, p := range plots {
		p.draw(&c, plotLeft+i%3*plotStepX, (i/3+1)*plotStepY+10, all)
	}
	path := filepath.Join(*binDir, "sustained.svg")
	require.NoError(b, os.WriteFile(path, []byte(c.svg(2*plotStepY+50)), 0o644))
	fmt.Println("Wrote", path)
}

// draw puts the origin of the axes at x and y.
func (p plot) draw(c *canvas, x, y int, all []series) {
	largest, length := 1.0, 1
	for _, s := range all {
		for i, value := range s.values[p.column] {
			largest, length = max(largest, value), max(length, i+1)
		}
	}
	ticks, fraction := p.axis(largest)
	toY := func(value float64) int { return y - int(plotHeight*fraction(value)) }
	c.text(x, y-plotHeight-14, 700, p.title)
	for _, tick := range ticks {
		fmt.Fprintf(c, `<path d="M%d %dh%d" stroke="%s"/>`+"\n", x, toY(tick), plotWidth, noFlushColor)
		fmt.Fprintf(c, `<text x="%d" y="%d" text-anchor="end">%g</text>`+"\n", x-6, toY(tick)+4, tick)
	}
	for m := 0; m <= length; m += max(1, length/3) {
		fmt.Fprintf(c, `<text x="%d" y="%d" text-anchor="middle">%d min</text>`+"\n", x+m*plotWidth/length, y+20, m)
	}
	for _, s := range all {
		var points []string
		for i, value := range s.values[p.column] {
			points = append(points, fmt.Sprintf("%d,%d", x+(i+1)*plotWidth/length, toY(value)))
		}
		fmt.Fprintf(c, `<polyline points="%s" fill="none" stroke="%s" stroke-width="2"/>`+"\n", strings.Join(points, " "), s.color)
	}
}

// axis returns the values of the grid lines, and a function that maps a value to [0, 1].
func (p plot) axis(largest float64) (ticks []float64, fraction func(float64) float64) {
	decades := math.Floor(math.Log10(largest))
	if p.logarithmic {
		for i := range int(decades) + 2 {
			ticks = append(ticks, math.Pow10(i))
		}
		return ticks, func(value float64) float64 { return math.Log10(max(value, 1)) / (decades + 1) }
	}
	step := math.Pow(10, decades) / 2
	top := math.Ceil(largest/step) * step
	return []float64{0, top / 2, top}, func(value float64) float64 { return value / top }
}
