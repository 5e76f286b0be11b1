// Package flame renders flame graphs as SVG, with callers above their callees.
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

// A Frame is a node in a call tree.
type Frame struct {
	Name string
	// Tooltip is shown on hover.
	Tooltip string
	// Weight is the cost including callees. It is raised to the sum of the children
	// if that is larger.
	Weight   float64
	Children []*Frame
}

// Dimensions in pixels.
const (
	svgWidth     = 1200.0
	svgMargin    = 10.0
	rowHeight    = 18.0
	headerHeight = 34.0
	charWidth    = 6.7 // monospace font
	// Frames narrower than minBarWidth are omitted.
	minBarWidth = 0.3
)

// WriteSVG renders the given root frames. The output is deterministic,
// self-contained and free of scripts.
func WriteSVG(w io.Writer, title string, frames []*Frame) error {
	bars, total := measure(frames)
	c := &canvas{w: bufio.NewWriter(w), total: total}
	height := headerHeight + float64(c.depth(bars))*rowHeight + svgMargin
	c.printf(`<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 %.0f %.0f" width="%.0f" height="%.0f" font-family="monospace" font-size="11">`+"\n",
		svgWidth, height, svgWidth, height)
	c.printf(`<rect width="100%%" height="100%%" fill="#fff"/>` + "\n")
	c.printf(`<text x="%.0f" y="20">%s</text>`+"\n", svgMargin, escape(title))
	c.draw(bars, svgMargin, headerHeight)
	c.printf("</svg>\n")
	return c.w.Flush()
}

// A bar is a frame with its effective weight.
type bar struct {
	*Frame
	weight   float64
	children []bar
}

// measure returns the bars for frames, widest first, and their total weight.
func measure(frames []*Frame) (bars []bar, total float64) {
	for _, f := range frames {
		children, sum := measure(f.Children)
		b := bar{Frame: f, weight: max(f.Weight, sum), children: children}
		bars = append(bars, b)
		total += b.weight
	}
	slices.SortStableFunc(bars, func(a, b bar) int {
		return cmp.Or(cmp.Compare(b.weight, a.weight), cmp.Compare(a.Name, b.Name))
	})
	return bars, total
}

// A canvas writes SVG elements. Write errors surface when w is flushed.
type canvas struct {
	w     *bufio.Writer
	total float64 // weight that corresponds to the full width
}

func (c *canvas) printf(format string, args ...any) { fmt.Fprintf(c.w, format, args...) }

// width returns the width of b in pixels, or zero if it is too narrow to draw.
func (c *canvas) width(b bar) float64 {
	if w := b.weight / c.total * (svgWidth - 2*svgMargin); w >= minBarWidth {
		return w
	}
	return 0
}

func (c *canvas) depth(bars []bar) int {
	deepest := 0
	for _, b := range bars {
		if c.width(b) > 0 {
			deepest = max(deepest, 1+c.depth(b.children))
		}
	}
	return deepest
}

func (c *canvas) draw(bars []bar, x, y float64) {
	for _, b := range bars {
		width := c.width(b)
		if width == 0 {
			break // the remaining bars are narrower
		}
		c.printf(`<g><title>%s: %s, %.1f %%</title><rect x="%.2f" y="%.0f" width="%.2f" height="%.0f" fill="%s" stroke="#fff"/>`,
			escape(b.Name), escape(b.Tooltip), 100*b.weight/c.total, x, y, width, rowHeight, color(b.Name))
		if maxChars := int((width - 6) / charWidth); maxChars >= 3 {
			c.printf(`<text x="%.2f" y="%.0f">%s</text>`, x+3, y+13, escape(shorten(b.Name, maxChars)))
		}
		c.printf("</g>\n")
		c.draw(b.children, x, y+rowHeight)
		x += width
	}
}

// shorten truncates name to maxChars characters.
func shorten(name string, maxChars int) string {
	if r := []rune(name); len(r) > maxChars {
		return string(r[:maxChars-1]) + "…"
	}
	return name
}

// color derives a stable warm color from a function name.
func color(name string) string {
	h := fnv.New32a()
	h.Write([]byte(name))
	n := h.Sum32()
	return fmt.Sprintf("hsl(%d,%d%%,%d%%)", 10+n%45, 65+n/64%25, 66+n/4096%12)
}

func escape(s string) string {
	var b strings.Builder
	// Writes to a strings.Builder cannot fail.
	_ = xml.EscapeText(&b, []byte(s))
	return b.String()
}
