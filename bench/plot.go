//go:build linux

package bench

import (
	_ "embed"
	"errors"
	"fmt"
	html "html/template"
	"io"
	"math"
	"strings"
)

//go:embed plot.svg.tmpl
var plotText string

var plot = html.Must(html.New("plot").Parse(plotText))

// A plotRow is a Target with its coordinates in pixels.
type plotRow struct {
	Target
	Y                     int
	Bar, Low, High, Limit float64
}

// Plot writes an SVG image of those targets that are ratios, each with its peer and its limit.
// It fails if there is none.
func Plot(w io.Writer, targets []Target) error {
	const width = 260 // of the longest bar
	var rows []plotRow
	longest := 1.0
	for _, t := range targets {
		if !strings.Contains(t.Name, " vs. ") {
			continue
		}
		row := plotRow{Target: t, Y: (len(rows) + 1) * barHeight, Bar: t.Got, Low: t.Got, High: t.Got}
		if _, err := fmt.Sscan(t.Want, new(string), &row.Limit); err != nil {
			return fmt.Errorf("limit %q of %s: %w", t.Want, t.Name, err)
		}
		if t.Interval != nil {
			row.Low, row.High = t.Interval.Low, t.Interval.High
		}
		rows, longest = append(rows, row), max(longest, row.High, row.Limit)
	}
	if len(rows) == 0 {
		return errors.New("no result has a target against a peer")
	}
	pixels := func(ratio float64) float64 { return math.Round(max(ratio, 0) / longest * width) }
	for i := range rows {
		r := &rows[i]
		r.Bar, r.Low, r.High, r.Limit = pixels(r.Bar), pixels(r.Low), pixels(r.High), pixels(r.Limit)
	}
	return plot.Execute(w, map[string]any{"Rows": rows, "Peer": pixels(1), "Height": (len(rows) + 1) * barHeight})
}
