package flame

import (
	"fmt"
	"strings"
)

// Counter counts stacks. The zero value has none.
type Counter struct {
	top   node
	total int
}

type node struct {
	count int
	below map[string]*node
}

// Add counts a stack: functions, the outermost first, with semicolons between them.
func (c *Counter) Add(stack string) {
	c.total++
	at := &c.top
	for name := range strings.SplitSeq(stack, ";") {
		if name == "" {
			continue
		}
		if at.below == nil {
			at.below = make(map[string]*node)
		}
		next := at.below[name]
		if next == nil {
			next = new(node)
			at.below[name] = next
		}
		next.count++
		at = next
	}
}

// Total is how many stacks were counted.
func (c *Counter) Total() int { return c.total }

// Frames returns them for WriteSVG.
func (c *Counter) Frames() []*Frame { return c.top.frames() }

func (n *node) frames() (out []*Frame) {
	for name, x := range n.below { // WriteSVG sorts them
		out = append(out, &Frame{Name: name, Tooltip: fmt.Sprintf("%d samples", x.count), Weight: float64(x.count), Children: x.frames()})
	}
	return out
}
