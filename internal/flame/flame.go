// Package flame draws trees of calls: callers above what they called, as wide as what they
// cost.
package flame

import (
	"bufio"
	"cmp"
	"encoding/xml"
	"fmt"
	"hash/fnv"
	"io"
	"slices"
	"strings"
)

// Frame is a function called from one place.
type Frame struct {
	Name string
	// Tooltip is shown when somebody points at it.
	Tooltip string
	// Weight is its cost with that of what it called; it counts as no less than theirs.
	Weight   float64
	Children []*Frame
}

// Measures of the picture, in pixels.
const (
	svgWidth     = 1200.0
	svgMargin    = 10.0
	svgRow       = 18.0
	svgHead      = 34.0
	svgCharacter = 6.7 // of the monospaced font
	// svgLeast is the narrowest frame that is drawn.
	svgLeast = 0.3
)

// WriteSVG draws frames that are called from nowhere. The picture needs nothing else, runs no
// scripts, and is the same for the same frames.
func WriteSVG(w io.Writer, title string, frames []*Frame) error {
	bars, total := measure(frames)
	p := &picture{w: bufio.NewWriter(w), total: total}
	height := svgHead + float64(p.depth(bars))*svgRow + svgMargin
	p.printf(`<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 %.0f %.0f" width="%.0f" height="%.0f" font-family="monospace" font-size="11">`+"\n",
		svgWidth, height, svgWidth, height)
	p.printf(`<rect width="100%%" height="100%%" fill="#fff"/>` + "\n")
	p.printf(`<text x="%.0f" y="20">%s</text>`+"\n", svgMargin, escape(title))
	p.draw(bars, svgMargin, svgHead)
	p.printf("</svg>\n")
	return p.w.Flush()
}

// bar is a frame with its share of the picture.
type bar struct {
	*Frame
	weight float64
	below  []bar
}

// measure weighs frames, widest first.
func measure(frames []*Frame) (bars []bar, total float64) {
	for _, f := range frames {
		below, sum := measure(f.Children)
		b := bar{Frame: f, weight: max(f.Weight, sum), below: below}
		bars = append(bars, b)
		total += b.weight
	}
	slices.SortStableFunc(bars, func(a, b bar) int {
		return cmp.Or(cmp.Compare(b.weight, a.weight), cmp.Compare(a.Name, b.Name))
	})
	return bars, total
}

// picture is a drawing in progress. Errors of the writer stay in w until Flush.
type picture struct {
	w     *bufio.Writer
	total float64 // weight of the whole width
}

func (p *picture) printf(format string, args ...any) { fmt.Fprintf(p.w, format, args...) }

// width of a bar, zero when it is too narrow to be drawn.
func (p *picture) width(b bar) float64 {
	if w := b.weight / p.total * (svgWidth - 2*svgMargin); w >= svgLeast {
		return w
	}
	return 0
}

func (p *picture) depth(bars []bar) int {
	deepest := 0
	for _, b := range bars {
		if p.width(b) > 0 {
			deepest = max(deepest, 1+p.depth(b.below))
		}
	}
	return deepest
}

func (p *picture) draw(bars []bar, x, y float64) {
	for _, b := range bars {
		width := p.width(b)
		if width == 0 {
			break // and so are the others
		}
		p.printf(`<g><title>%s: %s, %.1f %%</title><rect x="%.2f" y="%.0f" width="%.2f" height="%.0f" fill="%s" stroke="#fff"/>`,
			escape(b.Name), escape(b.Tooltip), 100*b.weight/p.total, x, y, width, svgRow, colour(b.Name))
		if room := int((width - 6) / svgCharacter); room >= 3 {
			p.printf(`<text x="%.2f" y="%.0f">%s</text>`, x+3, y+13, escape(shorten(b.Name, room)))
		}
		p.printf("</g>\n")
		p.draw(b.below, x, y+svgRow)
		x += width
	}
}

// shorten cuts a name to so many characters.
func shorten(name string, room int) string {
	if r := []rune(name); len(r) > room {
		return string(r[:room-1]) + "…"
	}
	return name
}

// colour gives a function the same warm, light colour everywhere.
func colour(name string) string {
	h := fnv.New32a()
	h.Write([]byte(name))
	n := h.Sum32()
	return fmt.Sprintf("hsl(%d,%d%%,%d%%)", 10+n%45, 65+n/64%25, 66+n/4096%12)
}

func escape(s string) string {
	var b strings.Builder
	// It replaces what XML cannot have; a Builder takes everything.
	_ = xml.EscapeText(&b, []byte(s))
	return b.String()
}
