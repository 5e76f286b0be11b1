//go:build linux

package bench

import (
	"errors"
	"fmt"
	"image/color"
	"io"
	"math"
	"slices"
	"strconv"
	"strings"

	"trivet/test/kit/figure"
)

// A chart compares one metric of one case across the subjects.
type chart struct {
	title string
	rows  []Row // with the subject as their Case
}

// charts groups rows whose case names differ only after the last colon.
func (r *Result) charts() (charts []chart) {
	for _, x := range r.Rows {
		name, subject, ok := strings.CutLast(x.Case, ": ")
		if !ok {
			continue
		}
		title := name + ": " + describeMetric(x.Metric)
		i := slices.IndexFunc(charts, func(c chart) bool { return c.title == title })
		if i < 0 {
			i, charts = len(charts), append(charts, chart{title: title})
		}
		x.Case = subject
		charts[i].rows = append(charts[i].rows, x)
	}
	return charts
}

// describeMetric returns the words for a metric in the title of a chart.
func describeMetric(metric string) string {
	switch metric {
	case metricRate:
		return "throughput"
	case metricBulkRate:
		return "bulk throughput"
	case metricP50, metricP99:
		return metric + " latency"
	}
	return metric
}

func (x Row) text() string { return strings.TrimSpace(figure.Number(x.Median) + " " + x.Unit) }

func isRate(metric string) bool { return metric == metricRate || metric == metricBulkRate }

// find returns the row of a subject.
func (c chart) find(subject string) (Row, bool) {
	i := slices.IndexFunc(c.rows, func(x Row) bool { return x.Case == subject })
	if i < 0 {
		return Row{}, false
	}
	return c.rows[i], true
}

// judge returns the value of other, with a remark on how x stands against it. The ratio is that of
// the two medians, which the reader sees. The difference counts only if the rounds, compared one by
// one, agree with it.
func (x Row) judge(other Row) figure.Cell {
	cell := figure.Cell{Text: other.text()}
	if _, compared := x.Ratio[other.Case]; !compared || other.Median == 0 {
		return cell
	}
	ratio, interval := x.Median/other.Median, x.Interval[other.Case]
	higher := interval != nil && interval.Low > 1 && ratio > 1
	lower := interval != nil && interval.High < 1 && ratio < 1
	verdict := "no clear difference"
	switch {
	case !higher && !lower:
	case higher == isRate(x.Metric):
		verdict, cell.Tone = "trivet is better", figure.Good
	default:
		verdict, cell.Tone = "trivet is worse", figure.Bad
	}
	cell.Remark = fmt.Sprintf("%s (%s×)", verdict, strconv.FormatFloat(ratio, 'f', 2, 64))
	return cell
}

// tabulate compares one of trivet's paths with the other subjects, chart by chart.
func (r *Result) tabulate(ours string) [][]figure.Cell {
	others := slices.DeleteFunc(slices.Concat([]string{subjectBare}, otherTunnels, []string{subjectTCP}), func(subject string) bool {
		measured := slices.ContainsFunc(r.Rows, func(x Row) bool { return strings.HasSuffix(x.Case, ": "+subject) })
		return !measured || (subject == subjectBare && ours != subjectManager)
	})
	table := [][]figure.Cell{figure.Row(append([]string{"", ours}, others...)...)}
	for _, c := range r.charts() {
		x, ok := c.find(ours)
		if !ok {
			continue
		}
		row := figure.Row(c.title, x.text())
		for _, subject := range others {
			cell := figure.Cell{}
			if other, ok := c.find(subject); ok {
				cell = x.judge(other)
			}
			row = append(row, cell)
		}
		table = append(table, row)
	}
	return table
}

func colorOf(subject string) color.Color {
	switch {
	case subject == subjectTrivet:
		return figure.Blue
	case isOwn(subject):
		return figure.Sky
	}
	return figure.Gray
}

// Bars draws the charts as text, followed by the notes.
func (r *Result) Bars(w io.Writer) {
	const columns = 30 // of the longest bar
	for _, c := range r.charts() {
		fmt.Fprintf(w, "\n%s\n", c.title)
		longest := math.SmallestNonzeroFloat64
		for _, x := range c.rows {
			longest = max(longest, x.Median)
		}
		for _, x := range c.rows {
			bar := strings.Repeat("█", int(math.Round(x.Median/longest*columns)))
			line := fmt.Sprintf("  %-14s %-*s %-16s", x.Case, columns, bar, x.text())
			fmt.Fprintln(w, strings.TrimRight(line+c.rows[0].judge(x).Remark, " "))
		}
	}
	fmt.Fprintf(w, "\nBars show medians. All processes shared %d CPUs.\n", r.Machine.CPUs)
	for _, note := range r.Notes {
		fmt.Fprintln(w, "*", note)
	}
	if r.Warning != "" {
		fmt.Fprintf(w, "\nWARNING: %s\n", r.Warning)
	}
}

// Page returns the result as a report.
func (r *Result) Page() figure.Page {
	p := figure.Page{
		Title: fmt.Sprintf("trivet's %s benchmark at commit %s, on %d CPUs with Linux %s",
			r.Bench, r.Commit, r.Machine.CPUs, r.Machine.Kernel),
		Verdict: r.Warning, Bad: true,
		Summary: []figure.Section{{
			Heading: "Relayed through a server (one more hop than the other tunnels)",
			Table:   r.tabulate(subjectTrivet),
		}},
		Details: []figure.Section{
			{Heading: "Direct from the node to the laptop (the same hops as the other tunnels)", Table: r.tabulate(subjectDirect)},
			{
				Heading: "Through Manager.Tunnel, the API that Telepresence and other gRPC clients use",
				Table:   r.tabulate(subjectManager),
			},
			{Heading: "Notes", Paragraphs: append([]string{
				"Numbers and bars show the median of all rounds. The line on each bar shows the range of the rounds. " +
					"A ratio is trivet's median divided by the baseline's median. " +
					"A difference counts as clear if a round-by-round comparison confirms it with 90% confidence.",
			}, r.Notes...)},
		},
	}
	if r.Warning == "" {
		p.Verdict, p.Bad = r.Summary, false
	}
	var panels []figure.Panel
	for _, c := range r.charts() {
		bars := figure.Bars{Title: c.title + " (lower is better)"}
		if isRate(c.rows[0].Metric) {
			bars.Title = c.title
		}
		for _, x := range c.rows {
			bars.Bars = append(bars.Bars, figure.Bar{
				Label: x.Case, Text: x.text(), Value: x.Median, Low: x.Min, High: x.Max, Color: colorOf(x.Case),
			})
		}
		panels = append(panels, bars)
	}
	p.Figure = slices.Collect(slices.Chunk(panels, 2))
	p.Figure = append(p.Figure, r.timelines...)
	if ratios, err := drawTargets(r.Targets); err == nil {
		p.Figure = slices.Insert(p.Figure, 0, []figure.Panel{ratios})
	}
	return p
}

// drawTargets returns the targets that are ratios, each with its limit. It fails if there is none.
func drawTargets(targets []Target) (figure.Bars, error) {
	bars := figure.Bars{Title: "Ratios to the baseline in the same round, with the targets in red"}
	for _, t := range targets {
		if !strings.Contains(t.Name, " vs. ") {
			continue
		}
		bar := figure.Bar{Label: t.Name, Text: fmt.Sprintf("%.2f (%s: %s)", t.Got, t.Want, t.Verdict()), Value: t.Got, Color: figure.Sky}
		if _, err := fmt.Sscan(t.Want, new(string), &bar.Limit); err != nil {
			return bars, fmt.Errorf("limit %q of %s: %w", t.Want, t.Name, err)
		}
		if t.Interval != nil {
			bar.Low, bar.High = t.Interval.Low, t.Interval.High
		}
		if !t.Met {
			bar.Color = figure.Orange
		}
		bars.Bars = append(bars.Bars, bar)
	}
	if len(bars.Bars) == 0 {
		return bars, errors.New("no result has a target relative to a baseline")
	}
	return bars, nil
}

// Plot writes an SVG image of those targets that are ratios. It fails if there is none.
func Plot(w io.Writer, targets []Target) error {
	bars, err := drawTargets(targets)
	if err == nil {
		_, err = w.Write(figure.SVG([]figure.Panel{bars}))
	}
	return err
}
