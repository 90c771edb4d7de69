package term

import (
	"fmt"
	"io"
	"strings"

	"github.com/rivo/uniseg"
)

// columnGap is the number of spaces between columns.
const columnGap = 2

// Table buffers rows and prints them in aligned columns.
type Table struct {
	out           io.Writer
	display       Display
	columns       []Column
	rows          [][]Cell
	headerPrinted bool
}

// Column describes a column of a Table.
type Column struct {
	Title string
	// Numeric right-aligns the column if the output is a terminal or uses colors.
	Numeric bool
}

// Cell is one value in a Table.
type Cell struct {
	Text  string
	Style Style
}

// NewTable returns an empty table that prints to out.
func NewTable(out io.Writer, d Display, columns ...Column) *Table {
	return &Table{out: out, display: d, columns: columns}
}

// Row adds a row with one cell per column.
func (t *Table) Row(cells ...Cell) { t.rows = append(t.rows, cells) }

// Flush prints the buffered rows. The first call also prints the header.
func (t *Table) Flush() error {
	rows := t.rows
	t.rows = nil
	if !t.headerPrinted {
		t.headerPrinted = true
		rows = append([][]Cell{t.header()}, rows...)
	}
	return t.print(rows)
}

func (t *Table) header() []Cell {
	header := make([]Cell, len(t.columns))
	for i, c := range t.columns {
		header[i] = Cell{c.Title, Bold}
	}
	return header
}

// print measures cells by display width, so that wide characters and color codes do not
// misalign the columns.
func (t *Table) print(rows [][]Cell) error {
	widths := make([]int, len(t.columns))
	for _, row := range rows {
		for i := range row {
			row[i].Text = t.display.Escape(row[i].Text)
			widths[i] = max(widths[i], uniseg.StringWidth(row[i].Text))
		}
	}
	for _, row := range rows {
		if _, err := fmt.Fprintln(t.out, t.formatRow(row, widths)); err != nil {
			return err
		}
	}
	return nil
}

func (t *Table) formatRow(row []Cell, widths []int) string {
	var line strings.Builder
	// Spaces are written only when more text follows, so that the line has no trailing
	// spaces.
	pendingSpaces := 0
	for i, c := range row {
		cellPadding := widths[i] - uniseg.StringWidth(c.Text)
		if t.columns[i].Numeric && (t.display.Terminal || t.display.Colors) {
			pendingSpaces += cellPadding
			cellPadding = 0
		}
		if c.Text != "" {
			line.WriteString(strings.Repeat(" ", pendingSpaces))
			line.WriteString(t.display.Paint(c.Style, c.Text))
			pendingSpaces = 0
		}
		pendingSpaces += cellPadding + columnGap
	}
	return line.String()
}
