package modulepages

import (
	"errors"
	"fmt"
	"strings"

	"trivet/client/rows"
	"trivet/console"
	"trivet/internal/render"
	"trivet/internal/rows/histogram"
	"trivet/internal/rows/rowprint"
)

// The page draws the largest histograms until it reaches one of these limits.
const maxCharts, maxBars = 24, 1500

// A histogramsView is the data of histograms.html.
type histogramsView struct {
	Outcome
	Unsupported bool
	Charts      []chart
	Total       int // the number of histograms, drawn or not
}

type chart struct {
	Key            []string
	Total, Largest uint64
	Bars           []bar
}

type bar struct {
	Label string
	Count uint64
	// Percentiles names the percentiles that fall into the bucket.
	Percentiles []string
}

func loadHistograms(r *console.Request) (any, error) {
	v, set := new(histogramsView), histogram.Set{}
	switch by := strings.TrimSpace(r.Param("by")); by {
	case "":
	case "none":
		set.By = []string{}
	default:
		set.By = splitList(by)
	}
	err := v.scan(r, r.PathValue("name"), "histograms", func(b rows.Block) error { return explainHistogramError(set.Add(b), b.Columns) })
	switch {
	case errors.Is(err, histogram.ErrNoBuckets):
		v.Unsupported = true
	case err != nil:
		v.Err = err
	default:
		v.addCharts(set.Histograms(), set.By != nil)
	}
	return v, nil
}

func explainHistogramError(err error, columns rows.Columns) error {
	if err == nil {
		return nil
	}
	names := render.Map(columns, func(c rows.Column) string { return c.Name })
	return render.Usagef("%w", err).WithHint("group by none, or by one of: %s", strings.Join(names, ", "))
}

func (v *histogramsView) addCharts(all []*histogram.Histogram, showNull bool) {
	v.Total = len(all)
	bars := 0
	for _, h := range all[:min(len(all), maxCharts)] {
		c := newChart(h, showNull)
		bars += len(c.Bars)
		if bars > maxBars {
			return
		}
		v.Charts = append(v.Charts, c)
	}
}

func newChart(h *histogram.Histogram, showNull bool) chart {
	c := chart{Total: h.Total}
	for i, column := range h.KeyColumns {
		if h.Key[i].Valid || showNull {
			c.Key = append(c.Key, newColumn(column).Name+"="+newCell(column.Type, h.Key[i]).Text)
		}
	}
	var seen uint64
	percentiles := []float64{50, 90, 99}
	for _, bucket := range rowprint.FillGaps(h.Buckets()) {
		b := bar{Label: rowprint.FormatRange(bucket.Range, h.Bound), Count: bucket.Count}
		seen += b.Count
		for len(percentiles) > 0 && 100*float64(seen) >= percentiles[0]*float64(h.Total) {
			b.Percentiles, percentiles = append(b.Percentiles, fmt.Sprint("p", percentiles[0])), percentiles[1:]
		}
		c.Bars, c.Largest = append(c.Bars, b), max(c.Largest, b.Count)
	}
	return c
}
