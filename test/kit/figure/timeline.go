package figure

import (
	"image/color"
	"slices"
	"time"

	"gonum.org/v1/plot"
	"gonum.org/v1/plot/plotter"
	"gonum.org/v1/plot/vg"
	"gonum.org/v1/plot/vg/draw"
)

const (
	// margin is the width of the vertical axis, which is fixed so that panels line up.
	margin     = 52
	axisHeight = 16
	laneHeight = 20
	plotHeight = 110
	markHeight = 11
)

// headroom keeps the highest line of a plot below the labels of its bands.
const headroom = 1.15

// A Timeline is a panel with time on its horizontal axis, in seconds. It shows either Lanes or
// Series. Timelines with the same From and To line up.
type Timeline struct {
	Title    string
	From, To float64
	// Clock, if not zero, is the time at 0. The axis then shows the time of day.
	Clock time.Time
	// Bands are drawn in the background.
	Bands []Span
	// Marks are labels above the plot, each with a line down to its start. They take as many rows
	// as they need, and must be in order. A Timeline with Marks must have the figure's whole width.
	Marks []Span
	// Legend explains the colors that are not those of a series.
	Legend []Series

	Lanes  []Lane
	Series []Series
	// Latency makes the vertical axis logarithmic, for values in seconds.
	Latency bool
}

// A Span is a period with an optional label.
type Span struct {
	From, To float64
	Label    string
}

// A Lane shows what one subject was (in blue), and what was done to it (in red).
type Lane struct {
	Name         string
	Upper, Lower []Span
}

// A Series is a line, or a set of dots.
type Series struct {
	Name   string
	Color  color.Color
	Dots   bool
	Points []Point
}

// A Point is a value Y at the time X.
type Point = plotter.XY

func (t Timeline) height() vg.Length {
	_, marks := t.placeMarks()
	if len(t.Lanes) > 0 {
		return titleSpace + marks + laneHeight*vg.Length(len(t.Lanes)) + axisHeight
	}
	return titleSpace + marks + plotHeight + axisHeight
}

// A placedMark is the position of a mark, from the panel's left edge.
type placedMark struct {
	line, text vg.Length
	row        int // from the top
}

// placeMarks puts each mark into the first row that has room, and returns the height of all rows.
func (t Timeline) placeMarks() (placed []placedMark, height vg.Length) {
	const panelWidth = width - 2*gap
	var rowEnds []vg.Length
	for _, mark := range t.Marks {
		line := margin + (panelWidth-margin)*vg.Length((mark.From-t.From)/(t.To-t.From))
		size := widthOf(style(Red, fontSize-1), mark.Label)
		text := min(line+2, panelWidth-size)
		row := slices.IndexFunc(rowEnds, func(end vg.Length) bool { return end < min(line, text) })
		if row < 0 {
			row, rowEnds = len(rowEnds), append(rowEnds, 0)
		}
		rowEnds[row] = text + size
		placed = append(placed, placedMark{line, text, row})
	}
	return placed, markHeight * vg.Length(len(rowEnds))
}

// drawMarks returns the part of c below the marks.
func (t Timeline) drawMarks(c draw.Canvas) draw.Canvas {
	placed, height := t.placeMarks()
	// The lines come first, because some pass behind the labels of lower rows.
	for _, p := range placed {
		x, top := c.Min.X+p.line, c.Max.Y-markHeight*vg.Length(p.row)
		c.StrokeLine2(draw.LineStyle{Color: Gray, Width: 0.5}, x, top-1, x, c.Max.Y-height)
	}
	for i, p := range placed {
		at := vg.Point{X: c.Min.X + p.text, Y: c.Max.Y - markHeight*(vg.Length(p.row)+0.5)}
		c.FillText(style(Red, fontSize-1), at, t.Marks[i].Label)
	}
	return draw.Crop(c, 0, 0, 0, -height)
}

func (t Timeline) draw(c draw.Canvas) {
	c, end := drawTitle(c, t.Title)
	t.drawLegend(c, end)
	c = t.drawMarks(c)
	p := t.newPlot()
	// Only the horizontal extent of the data must not depend on the labels.
	data := p.DataCanvas(c)
	p.Draw(draw.Crop(c, c.Min.X+margin-data.Min.X, 0, 0, 0))
}

func (t Timeline) drawLegend(c draw.Canvas, at vg.Point) {
	s := style(Ink, fontSize)
	for _, series := range append(t.Series, t.Legend...) {
		at.X += 2 * gap
		fill(c, series.Color, at.Add(vg.Point{Y: -3}), at.Add(vg.Point{X: 6, Y: 3}))
		at.X += 9
		c.FillText(s, at, series.Name)
		at.X += widthOf(s, series.Name)
	}
}

func (t Timeline) newPlot() *plot.Plot {
	p := plot.New()
	p.BackgroundColor = nil
	for _, axis := range []*plot.Axis{&p.X, &p.Y} {
		axis.Tick.Label.Font, axis.Padding, axis.Tick.Length = style(Ink, fontSize).Font, 0, 3
	}
	p.Y.Tick.Length, p.Y.Tick.Color = gap, color.Transparent // room for a wider font
	p.X.Tick.Marker = plot.TickerFunc(t.timeTicks)
	p.X.Min, p.X.Max, p.Y.Min, p.Y.Max = t.From, t.To, 0, float64(len(t.Lanes))
	p.Y.Tick.Marker = plot.TickerFunc(numberTicks)
	if t.Latency {
		// Other values are drawn at these limits.
		p.Y.Min, p.Y.Max, p.Y.Scale = 0.0005, 20, plot.LogScale{}
		p.Y.Tick.Marker = plot.ConstantTicks{
			{Value: 0.001, Label: "1 ms"},
			{Value: 0.01, Label: "10 ms"},
			{Value: 0.1, Label: "100 ms"},
			{Value: 1, Label: "1 s"},
			{Value: 10, Label: "10 s"},
		}
	}
	for _, series := range t.Series {
		for _, point := range series.Points {
			if !t.Latency {
				p.Y.Max = max(p.Y.Max, point.Y*headroom)
			}
		}
	}
	if len(t.Lanes) > 0 {
		var names plot.ConstantTicks
		for i, lane := range t.Lanes {
			names = append(names, plot.Tick{Value: p.Y.Max - float64(i) - 0.5, Label: lane.Name})
		}
		p.Y.Tick.Marker = names
	}
	p.Add(timelinePlotter{t})
	return p
}

// numberTicks returns the default ticks without their trailing zeros.
func numberTicks(from, to float64) []plot.Tick {
	ticks := plot.DefaultTicks{}.Ticks(from, to)
	for i, tick := range ticks {
		if !tick.IsMinor() {
			ticks[i].Label = Number(tick.Value)
		}
	}
	return ticks
}

// timeTicks returns at most about ten ticks at round times, away from the right edge.
func (t Timeline) timeTicks(from, to float64) (ticks []plot.Tick) {
	step := time.Hour
	for _, seconds := range []time.Duration{1800, 600, 300, 120, 60, 30, 15, 10, 5, 2, 1} {
		if (to-from)/float64(seconds) <= 10 {
			step = seconds * time.Second
		}
	}
	for at := t.Clock.Add(time.Duration(from * float64(time.Second))).Truncate(step); ; at = at.Add(step) {
		tick := plot.Tick{Value: at.Sub(t.Clock).Seconds(), Label: at.Format(time.TimeOnly)}
		if t.Clock.IsZero() {
			tick.Label = Number(tick.Value) + " s"
		}
		if tick.Value > to-(to-from)/30 {
			return ticks
		} else if tick.Value >= from {
			ticks = append(ticks, tick)
		}
	}
}

// A timelinePlotter implements [plot.Plotter].
type timelinePlotter struct{ Timeline }

func (t timelinePlotter) Plot(c draw.Canvas, p *plot.Plot) {
	toX, toY := p.Transforms(&c)
	at := func(x, y float64) vg.Point {
		return vg.Point{X: toX(min(max(x, p.X.Min), p.X.Max)), Y: toY(min(max(y, p.Y.Min), p.Y.Max))}
	}
	spans := func(spans []Span, paint color.Color, bottom, top float64) {
		for _, s := range spans {
			from, to := at(s.From, bottom), at(s.To, top)
			fill(c, paint, from, to.Add(vg.Point{X: 1})) // even an instant is visible
			c.FillText(style(Red, fontSize-1), vg.Point{X: from.X + 1, Y: to.Y - fontSize/2}, s.Label)
		}
	}
	spans(t.Bands, Shade, p.Y.Min, p.Y.Max)
	for i, lane := range t.Lanes {
		top := p.Y.Max - float64(i)
		spans(lane.Upper, Blue, top-0.4, top-0.1)
		spans(lane.Lower, Red, top-0.9, top-0.4)
	}
	for _, series := range t.Series {
		var points []vg.Point
		for _, point := range series.Points {
			points = append(points, at(point.X, point.Y))
		}
		if !series.Dots {
			c.StrokeLines(draw.LineStyle{Color: series.Color, Width: 1.2}, points)
			continue
		}
		for _, point := range points {
			c.DrawGlyph(draw.GlyphStyle{Color: series.Color, Radius: 1.4, Shape: draw.CircleGlyph{}}, point)
		}
	}
}
