package modulepages

import (
	"fmt"
	"strings"

	"trivet/client/rows"
	"trivet/internal/output/render"
	"trivet/internal/rows/rowprint"
	"trivet/rowset"
)

const (
	// maxCells keeps a table small enough for the browser to lay out without a pause.
	maxCells = 5000
	// maxCellBytes holds the longest command line of exec-snoop.
	maxCellBytes = 4096
	// foldBytes is the length from which a cell is shown folded.
	foldBytes = 60
)

// A table is the argument of the "rows" template. Its values are text, so JavaScript
// never rounds a 64-bit number.
type table struct {
	Columns []column
	Rows    [][]cell
	// Newest numbers the first row of a table that grows at its top, and is otherwise 0.
	Newest int
}

// RowID returns an id that stays with a row as it moves down.
func (t table) RowID(index int) string { return fmt.Sprint("row-", t.Newest-index) }

type column struct {
	Name, Unit string
	Type       rows.Type
}

type cell struct{ Text, Class string }

// Folded reports whether the cell shows only its beginning until it is opened.
func (c cell) Folded() bool { return len(c.Text) > foldBytes }

func newColumn(c rows.Column) column {
	return column{Name: string(render.AppendText(nil, []byte(c.Name))), Unit: render.Clean(c.Unit), Type: c.Type}
}

func (c column) Class() string { return alignType(c.Type) }

func alignType(t rows.Type) string {
	if t == rowset.Uint || t == rowset.Int || t == rowset.Float || t == rowset.Duration {
		return "num"
	}
	return ""
}

func newCell(t rows.Type, v rows.Value) cell {
	c := cell{Class: alignType(t)}
	if !v.Valid {
		c.Class = strings.TrimSpace(c.Class + " muted")
	}
	if rest := len(v.Bytes) - maxCellBytes; rest > 0 {
		v.Bytes, c.Text = v.Bytes[:maxCellBytes], fmt.Sprintf("… (%d more bytes)", rest)
	}
	c.Text = rowprint.FormatCell(t, v) + c.Text
	return c
}
