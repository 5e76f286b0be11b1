package callgraph

import (
	"fmt"
	"io"
	"time"

	"trivet/internal/flame"
)

// WriteSVG renders g as a flame graph with callers above callees. Width represents
// time, or call count if no call returned.
func WriteSVG(w io.Writer, g *Graph) error {
	weight := func(c *Call) float64 { return float64(c.Count) }
	if hasDuration(g.Calls) {
		weight = func(c *Call) float64 { return float64(c.Time) }
	}
	return flame.WriteSVG(w, g.title(), frames(g.Calls, weight))
}

// hasDuration reports whether any call has a measured duration.
func hasDuration(calls []*Call) bool {
	for _, c := range calls {
		if c.Time > 0 || hasDuration(c.Calls) {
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

func (g *Graph) title() string {
	calls, total := 0, time.Duration(0)
	for _, c := range g.Calls {
		calls += c.Count
		total += c.Time
	}
	title := fmt.Sprintf("%d calls, %s", calls, total)
	if g.Lost > 0 {
		title += fmt.Sprintf(", %d events lost", g.Lost)
	}
	if g.Omitted > 0 {
		title += fmt.Sprintf(", %d calls omitted", g.Omitted)
	}
	return title
}
