package flame

import (
	"fmt"
	"strings"
)

// A Counter aggregates stack samples into a call tree. The zero value is ready to
// use.
type Counter struct {
	root  node
	total int
}

type node struct {
	count    int
	children map[string]*node
}

// Add counts one sample. stack lists function names separated by semicolons,
// outermost first.
func (c *Counter) Add(stack string) {
	c.total++
	parent := &c.root
	for name := range strings.SplitSeq(stack, ";") {
		if name == "" {
			continue
		}
		if parent.children == nil {
			parent.children = make(map[string]*node)
		}
		next := parent.children[name]
		if next == nil {
			next = new(node)
			parent.children[name] = next
		}
		next.count++
		parent = next
	}
}

// Total returns the number of samples.
func (c *Counter) Total() int { return c.total }

// Frames returns the roots of the call tree, for [WriteSVG].
func (c *Counter) Frames() []*Frame { return c.root.frames() }

func (n *node) frames() (out []*Frame) {
	for name, child := range n.children { // WriteSVG sorts them
		out = append(out, &Frame{Name: name, Tooltip: fmt.Sprintf("%d samples", child.count), Weight: float64(child.count), Children: child.frames()})
	}
	return out
}
