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

// RowTable shows rows as they come: in columns, or as JSON.
type RowTable struct {
	App     *cli.App
	Columns []modbundle.Column
	headed  int // how many columns have had their heads shown
}

// Print shows a row, which has a value for each column or nil.
func (t *RowTable) Print(values []any) {
	if t.headed < len(t.Columns) && !t.App.Printer().Format.Structured() {
		t.headed = len(t.Columns)
		t.line(func(i int) string { return strings.ToUpper(t.Columns[i].Name) })
	}
	named := make(map[string]any, len(values))
	for i, v := range values {
		if v != nil {
			named[t.Columns[i].Name] = v
		}
	}
	_ = render.Object(t.App.Printer(), named, func(io.Writer) error { // nobody may listen any more
		t.line(func(i int) string { return cell(values[i]) })
		return nil
	})
}

// line writes one with a cell for each column, wide enough for most values.
func (t *RowTable) line(cell func(int) string) {
	var out strings.Builder
	for i, c := range t.Columns {
		if i == len(t.Columns)-1 {
			out.WriteString(cell(i))
			break
		}
		fmt.Fprintf(&out, "%-*s  ", max(width(c.Type), len(c.Name)), cell(i))
	}
	_, _ = fmt.Fprintln(t.App.Out, strings.TrimRight(out.String(), " "))
}

// width is that of most values of a type.
func width(t modbundle.Type) int {
	switch t {
	case "time", "ip":
		return 15
	case "duration":
		return 10
	case "bool":
		return 5
	}
	if _, n, ok := t.Array(); ok {
		return min(n, 24) // a stack is longer than anything
	}
	return 7
}

func cell(v any) string {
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
