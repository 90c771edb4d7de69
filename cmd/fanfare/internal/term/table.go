package term

import (
	"fmt"
	"io"
	"strings"
	"text/tabwriter"

	"github.com/rivo/uniseg"
)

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
	// Numeric right-aligns the column in styled output.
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
	if t.display.Terminal || t.display.Colors {
		return t.printStyled(rows)
	}
	return t.printPlain(rows)
}

func (t *Table) header() []Cell {
	header := make([]Cell, len(t.columns))
	for i, c := range t.columns {
		header[i] = Cell{c.Title, Bold}
	}
	return header
}

// printPlain prints left-aligned columns, for scripts.
func (t *Table) printPlain(rows [][]Cell) error {
	w := tabwriter.NewWriter(t.out, 0, 0, 2, ' ', 0)
	for _, row := range rows {
		texts := make([]string, len(row))
		for i, c := range row {
			texts[i] = c.Text
		}
		fmt.Fprintln(w, strings.Join(texts, "\t"))
	}
	return w.Flush()
}

// printStyled aligns by display width, so that wide characters and colors line up.
func (t *Table) printStyled(rows [][]Cell) error {
	widths := make([]int, len(t.columns))
	for _, row := range rows {
		for i := range row {
			row[i].Text = t.display.Escape(row[i].Text)
			widths[i] = max(widths[i], uniseg.StringWidth(row[i].Text))
		}
	}
	for _, row := range rows {
		if _, err := fmt.Fprintln(t.out, t.line(row, widths)); err != nil {
			return err
		}
	}
	return nil
}

func (t *Table) line(row []Cell, widths []int) string {
	var line strings.Builder
	padding := 0 // padding is deferred to avoid trailing spaces
	for i, c := range row {
		space := widths[i] - uniseg.StringWidth(c.Text)
		if t.columns[i].Numeric {
			padding += space
			space = 0
		}
		if c.Text != "" {
			line.WriteString(strings.Repeat(" ", padding))
			line.WriteString(t.display.Paint(c.Style, c.Text))
			padding = 0
		}
		padding += space + 2
	}
	return line.String()
}
