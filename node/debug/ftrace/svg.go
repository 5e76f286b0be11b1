package ftrace

import (
	"fmt"
	"io"
	"time"

	"trivet/internal/flame"
)

// WriteSVG draws the graph: callers above what they called, as wide as the time
// that they took, or as their number when no call returned. Pointing at a call shows
// its figures.
func WriteSVG(w io.Writer, g *Graph) error {
	weight := func(c *Call) float64 { return float64(c.Count) }
	if returned(g.Calls) {
		weight = func(c *Call) float64 { return float64(c.Time) }
	}
	return flame.WriteSVG(w, g.title(), frames(g.Calls, weight))
}

// returned says whether any call has taken time.
func returned(calls []*Call) bool {
	for _, c := range calls {
		if c.Time > 0 || returned(c.Calls) {
			return true
		}
	}
	return false
}

func frames(calls []*Call, weight func(*Call) float64) (out []*flame.Frame) {
	for _, c := range calls {
		out = append(out, &flame.Frame{
			Name: c.Name, Tooltip: fmt.Sprintf("%d calls, %s", c.Count, c.Time), Weight: weight(c), Children: frames(c.Calls, weight),
		})
	}
	return out
}

// title sums the graph up.
func (g *Graph) title() string {
	calls, took := 0, time.Duration(0)
	for _, c := range g.Calls {
		calls += c.Count
		took += c.Time
	}
	title := fmt.Sprintf("%d calls, %s", calls, took)
	if g.Lost > 0 {
		title += fmt.Sprintf(", %d events lost", g.Lost)
	}
	if g.Omitted > 0 {
		title += fmt.Sprintf(", %d calls left out", g.Omitted)
	}
	return title
}
