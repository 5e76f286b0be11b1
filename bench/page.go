//go:build linux

package bench

import (
	_ "embed"
	"fmt"
	html "html/template"
	"io"
	"math"
	"strings"
)

//go:embed page.html
var pageText string

var page = html.Must(html.New("page").Parse(pageText))

// A chart compares one metric of one case across the measured systems.
type chart struct {
	Case, Metric, Unit string
	Bars               []bar
	Height             int
}

// A bar shows a median and its range. Coordinates are in pixels.
type bar struct {
	Name, Text        string
	Y, TextY          int
	Width, Low, Range float64
	Ours              bool
}

const (
	barHeight = 22
	// barWidth is the width of the longest bar.
	barWidth = 420
)

// charts groups rows whose case names differ only after the last colon.
func (r *Result) charts() []*chart {
	var (
		out  []*chart
		rows = make(map[string][]Row)
		byID = make(map[string]*chart)
	)
	for _, x := range r.Rows {
		at := strings.LastIndex(x.Case, ": ")
		if at < 0 {
			continue
		}
		id := x.Case[:at] + "\n" + x.Metric
		if byID[id] == nil {
			byID[id] = &chart{Case: x.Case[:at], Metric: x.Metric, Unit: x.Unit}
			out = append(out, byID[id])
		}
		x.Case = x.Case[at+2:]
		rows[id] = append(rows[id], x)
	}
	for id, c := range byID {
		maxValue := 0.0
		for _, x := range rows[id] {
			maxValue = max(maxValue, x.Max)
		}
		if maxValue == 0 {
			maxValue = 1
		}
		for i, x := range rows[id] {
			scale := barWidth / maxValue
			c.Bars = append(c.Bars, bar{
				Name: x.Case, Text: strings.TrimSpace(formatValue(x.Median) + " " + x.Unit), Y: i * barHeight, TextY: i*barHeight + 14,
				Width: x.Median * scale, Low: x.Min * scale, Range: (x.Max - x.Min) * scale, Ours: strings.HasPrefix(x.Case, subjectTrivet),
			})
		}
		c.Height = len(c.Bars) * barHeight
	}
	return out
}

// formatValue returns at least four significant digits, without an exponent.
func formatValue(v float64) string {
	if v >= 1000 {
		return fmt.Sprintf("%.0f", v)
	}
	return fmt.Sprintf("%.4g", v)
}

// Bars draws the charts as text, followed by the notes.
func (r *Result) Bars(w io.Writer) {
	const columns = 40 // of the longest bar
	for _, c := range r.charts() {
		fmt.Fprintf(w, "\n%s\n", c.Case)
		for _, b := range c.Bars {
			length := int(math.Round(b.Width / barWidth * columns))
			fmt.Fprintf(w, "  %-14s %-*s %s\n", b.Name, columns, strings.Repeat("█", length), b.Text)
		}
	}
	fmt.Fprintf(w, "\nBars show medians. All processes shared %d CPUs, with a load of %.1f at the start.\n", r.Machine.CPUs, r.Machine.Load)
	for _, note := range r.Notes {
		fmt.Fprintln(w, "*", note)
	}
}

// HTML writes the result as a self-contained page with charts.
func (r *Result) HTML(w io.Writer) error {
	return page.Execute(w, struct {
		*Result
		Charts []*chart
	}{r, r.charts()})
}
