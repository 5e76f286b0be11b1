package module

import (
	"fmt"
	"io"
	"strings"
	"time"

	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/modbundle"
	"trivet/internal/render"
)

// A RowTable prints module rows incrementally, as columns or JSON lines.
type RowTable struct {
	App           *cli.App
	Columns       []modbundle.Column
	headerColumns int // number of columns in the last header
}

// Print prints one row. It takes a value, possibly nil, for each column.
func (t *RowTable) Print(values []any) error {
	if t.headerColumns < len(t.Columns) && !t.App.Printer().Format.Structured() {
		t.headerColumns = len(t.Columns)
		if err := t.writeLine(func(i int) string { return render.Clean(strings.ToUpper(t.Columns[i].Name)) }); err != nil {
			return err
		}
	}
	named := make(map[string]any, len(values))
	for i, v := range values {
		if v != nil {
			named[t.Columns[i].Name] = v
		}
	}
	return render.Object(t.App.Printer(), named, func(io.Writer) error {
		return t.writeLine(func(i int) string { return formatCell(values[i]) })
	})
}

// writeLine prints one line with fixed-width columns.
func (t *RowTable) writeLine(cell func(int) string) error {
	var out strings.Builder
	for i, c := range t.Columns {
		if i == len(t.Columns)-1 {
			out.WriteString(cell(i))
			break
		}
		fmt.Fprintf(&out, "%-*s  ", max(columnWidth(c.Type), len(c.Name)), cell(i))
	}
	_, err := fmt.Fprintln(t.App.Out, strings.TrimRight(out.String(), " "))
	return err
}

// columnWidth returns a width that fits most values of type t.
func columnWidth(t modbundle.Type) int {
	switch t {
	case "time", "ip":
		return 15
	case "duration":
		return 10
	case "bool":
		return 5
	}
	if _, n, ok := t.Array(); ok {
		return min(n, 24) // stacks can be arbitrarily long
	}
	return 7
}

func formatCell(v any) string {
	switch v := v.(type) {
	case nil:
		return "-"
	case time.Time:
		return v.Local().Format("15:04:05.000000")
	case []byte:
		return fmt.Sprintf("%x", v)
	case string:
		return render.Clean(v)
	}
	return fmt.Sprint(v)
}
