package rowprint

import (
	"errors"
	"fmt"
	"math"
	"slices"
	"strconv"
	"strings"
	"time"
	"unicode/utf8"

	"trivet/internal/output/render"
	"trivet/internal/rows/histogram"
	"trivet/rowset"
)

// Limits of the length of the longest bar, in characters.
const minBar, maxBar = 10, 40

var timeUnits = map[string]time.Duration{"ns": time.Nanosecond, "us": time.Microsecond, "ms": time.Millisecond, "s": time.Second}

func explainHistogramError(err error, columns rowset.Columns) error {
	if err == nil {
		return nil
	}
	if errors.Is(err, histogram.ErrTooLarge) {
		return render.Usagef("%w", err).WithHint("merge them with --by, or select fewer rows")
	}
	names := render.Map(columns, func(c rowset.Column) string { return c.Name })
	return render.Usagef("--by: %w", err).WithHint("use one of: %s", strings.Join(names, ", "))
}

func (p *Printer) printHistograms() error {
	all := p.histograms.Histograms()
	p.histograms = histogram.Set{By: p.options.By}
	for _, h := range all {
		if err := p.printHistogram(h); err != nil {
			return err
		}
	}
	return nil
}

func (p *Printer) printHistogram(h *histogram.Histogram) error {
	if p.out.Format.Structured() {
		return p.rows.write(encodeHistogram(h))
	}
	var buf []byte
	if p.rows.started {
		buf = append(buf, '\n')
	}
	p.rows.started, p.rows.headed = true, false
	if p.options.Live {
		buf = time.Now().AppendFormat(buf, time.TimeOnly+"  ")
	}
	for i, c := range h.KeyColumns {
		if h.Key[i].Valid || p.options.By != nil {
			buf = append(render.AppendText(buf, []byte(c.Name)), '=')
			buf = append(new(encoder).appendCell(buf, c.Type, &h.Key[i]), "  "...)
		}
	}
	buf = fmt.Appendf(buf, "total=%d", h.Total)
	buf = append(buf, '\n')
	return writeOutput(p.out.Out, appendBars(buf, h, p.out.Width))
}

// encodeHistogram returns one row with the key, unit, total and buckets of h.
func encodeHistogram(h *histogram.Histogram) rowset.Block {
	var data []byte
	for i, c := range h.KeyColumns {
		data = rowset.AppendValue(data, c.Type, h.Key[i])
	}
	unit := h.Bound.Unit
	if h.Bound.Type == rowset.Duration {
		unit = "ns"
	}
	buckets := render.Map(h.Buckets(), func(b histogram.Bucket) string {
		if b.Unbounded {
			return fmt.Sprintf(`{"low":%d,"high":null,"count":%d}`, b.Low, b.Count)
		}
		return fmt.Sprintf(`{"low":%d,"high":%d,"count":%d}`, b.Low, b.High, b.Count)
	})
	data = rowset.AppendNumber(rowset.AppendBytes(data, unit), h.Total)
	data = rowset.AppendBytes(data, "["+strings.Join(buckets, ",")+"]")
	columns := rowset.Columns{{Name: "unit", Type: rowset.Text}, {Name: "total", Type: rowset.Uint}, {Name: "buckets", Type: rowset.JSON}}
	return rowset.Block{Columns: slices.Concat(h.KeyColumns, columns), Len: 1, Data: data}
}

// appendBars draws a line per bucket, within width columns if width is positive.
func appendBars(buf []byte, h *histogram.Histogram, width int) []byte {
	buckets := FillGaps(h.Buckets())
	labels := make([]string, len(buckets))
	labelWidth, largest := 0, uint64(1)
	for i, b := range buckets {
		labels[i] = FormatRange(b.Range, h.Bound)
		labelWidth, largest = max(labelWidth, utf8.RuneCountInString(labels[i])), max(largest, b.Count)
	}
	countWidth, barWidth := len(strconv.FormatUint(largest, 10)), maxBar
	if width > 0 {
		barWidth = min(max(width-labelWidth-countWidth-len("   ||"), minBar), maxBar)
	}
	for i, b := range buckets {
		bar := strings.Repeat("█", int(math.Ceil(float64(b.Count)/float64(largest)*float64(barWidth))))
		buf = fmt.Appendf(buf, "%-*s  %*d |%-*s|\n", labelWidth, labels[i], countWidth, b.Count, barWidth, bar)
	}
	return buf
}

// FillGaps inserts one empty bucket between buckets that are not adjacent.
func FillGaps(buckets []histogram.Bucket) (out []histogram.Bucket) {
	var covered uint64
	for i, b := range buckets {
		if i > 0 && b.Low > covered && b.Low-covered > 1 {
			out = append(out, histogram.Bucket{Range: histogram.Range{Low: covered + 1, High: b.Low - 1}})
		}
		out, covered = append(out, b), max(covered, b.High)
		if b.Unbounded {
			covered = math.MaxUint64
		}
	}
	return out
}

// FormatRange formats a half-open interval, whose bounds are rounder than inclusive
// ones.
func FormatRange(r histogram.Range, c rowset.Column) string {
	format := func(n uint64) string { return strconv.FormatUint(n, 10) }
	unit := render.Clean(c.Unit)
	scale := timeUnits[c.Unit]
	if c.Type == rowset.Duration {
		scale = time.Nanosecond
	}
	if scale > 0 && max(r.Low, r.High) < uint64(math.MaxInt64/scale) {
		wide := r.Unbounded || r.High-r.Low >= r.Low/2
		format, unit = func(n uint64) string { return formatDuration(time.Duration(n)*scale, wide) }, ""
	}
	high := "∞"
	if !r.Unbounded && r.High < math.MaxUint64 {
		high = format(r.High + 1)
	}
	return strings.TrimSpace(fmt.Sprintf("[%s, %s) %s", format(r.Low), high, unit))
}

// formatDuration optionally rounds d to three significant digits.
func formatDuration(d time.Duration, round bool) string {
	step := time.Nanosecond
	for round && d/step >= 1000 {
		step *= 10
	}
	return d.Round(step).String()
}
