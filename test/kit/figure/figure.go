// Package figure draws the results of benchmarks and chaos runs, as SVG and as pages that need
// no network. It is not linked into trivet.
package figure

import (
	"bytes"
	"image/color"
	"math"
	"regexp"
	"strconv"
	"time"

	"golang.org/x/text/language"
	"golang.org/x/text/message"
	"gonum.org/v1/plot"
	"gonum.org/v1/plot/font"
	"gonum.org/v1/plot/text"
	"gonum.org/v1/plot/vg"
	"gonum.org/v1/plot/vg/draw"
	"gonum.org/v1/plot/vg/vgsvg"
)

// The palette. Its colors also differ for readers who confuse red and green.
var (
	Blue   = color.NRGBA{0x15, 0x65, 0xc0, 0xff}
	Sky    = color.NRGBA{0x7f, 0xb8, 0xec, 0xff}
	Gray   = color.NRGBA{0xa7, 0xb3, 0xba, 0xff}
	Orange = color.NRGBA{0xe6, 0x8a, 0x00, 0xff}
	Red    = color.NRGBA{0xc6, 0x28, 0x28, 0xff}
	Ink    = color.NRGBA{0x22, 0x22, 0x22, 0xff}
	// Shade is for a background.
	Shade = color.NRGBA{0xfb, 0xe9, 0xe7, 0xff}
)

// Sizes are in points.
const (
	width      = 720
	fontSize   = 9
	titleSize  = 10.5
	titleSpace = 22
	gap        = 8
)

// A Panel is one plot of a figure.
type Panel interface {
	height() vg.Length
	// draw fills c, which has that height.
	draw(c draw.Canvas)
}

var prolog = regexp.MustCompile(`(?s)^.*?<svg width="[^"]*" height="[^"]*"`)

// SVG draws rows of panels below each other. The panels of a row share its width equally.
func SVG(rows ...[]Panel) []byte {
	heights, total := make([]vg.Length, len(rows)), vg.Length(gap)
	for i, row := range rows {
		for _, p := range row {
			heights[i] = max(heights[i], p.height())
		}
		total += heights[i] + gap
	}
	svg := vgsvg.New(width, total)
	whole, top := draw.New(svg), total-gap
	fill(whole, color.White, whole.Min, whole.Max)
	for i, row := range rows {
		step := (width - gap) / vg.Length(len(row))
		for j, p := range row {
			left := gap + vg.Length(j)*step
			area := vg.Rectangle{Min: vg.Point{X: left, Y: top - p.height()}, Max: vg.Point{X: left + step - gap, Y: top}}
			p.draw(draw.Canvas{Canvas: svg, Rectangle: area})
		}
		top -= heights[i] + gap
	}
	var out bytes.Buffer
	_, _ = svg.WriteTo(&out) // a Buffer does not fail
	// Without a fixed size, the image fits its page.
	scalable := prolog.ReplaceAll(out.Bytes(), []byte("<svg"))
	// Arial has the same metrics, and is more common.
	return bytes.ReplaceAll(scalable, []byte("Liberation Sans"), []byte("Liberation Sans,Arial,sans-serif"))
}

// style aligns text on the left, which works even if the reader's font has other widths.
func style(c color.Color, size vg.Length) text.Style {
	sans := font.Font{Typeface: "Liberation", Variant: "Sans", Size: size}
	return text.Style{Color: c, Font: sans, YAlign: text.YCenter, Handler: plot.DefaultTextHandler}
}

// widthOf leaves room for DejaVu Sans, which is wider, and which some systems substitute.
func widthOf(s text.Style, line string) vg.Length { return s.Width(line) * 1.15 }

func fill(c draw.Canvas, paint color.Color, from, to vg.Point) {
	c.FillPolygon(paint, []vg.Point{from, {X: to.X, Y: from.Y}, to, {X: from.X, Y: to.Y}})
}

// drawTitle returns the part of c that is left, and where the title ends.
func drawTitle(c draw.Canvas, title string) (draw.Canvas, vg.Point) {
	s, at := style(Ink, titleSize), vg.Point{X: c.Min.X, Y: c.Max.Y - titleSpace/2}
	c.FillText(s, at, title)
	at.X += widthOf(s, title)
	return draw.Crop(c, 0, 0, 0, -titleSpace), at
}

// Count formats n with commas between the thousands.
func Count[N int | int64](n N) string { return message.NewPrinter(language.English).Sprint(n) }

// Number formats v with three significant digits, or as a [Count] if it has more.
func Number(v float64) string {
	if math.Abs(v) >= 100 {
		return Count(int64(math.Round(v)))
	}
	rounded, _ := strconv.ParseFloat(strconv.FormatFloat(v, 'g', 3, 64), 64)
	return strconv.FormatFloat(rounded, 'f', -1, 64)
}

// Duration formats d in milliseconds or seconds.
func Duration(d time.Duration) string {
	if d >= time.Second {
		return Number(d.Seconds()) + " s"
	}
	return Number(d.Seconds()*1000) + " ms"
}
