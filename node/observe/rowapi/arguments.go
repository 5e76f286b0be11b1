//go:build linux

package rowapi

import (
	"slices"

	"trivet/rowset"
)

// argumentsColumn holds command lines. Like an environment, they often have passwords, so only operators read them.
const argumentsColumn = "arguments"

// restrict returns the part of a valid block that the caller may see. See [observer.restrict].
func (c *call) restrict(b rowset.Block) rowset.Block {
	b = c.observer.restrict(b)
	hidden := c.findHidden(b.Columns)
	if hidden < 0 {
		return b
	}
	out := rowset.Block{Columns: c.withoutArguments(b.Columns), Len: b.Len}
	for row := range b.Rows() {
		for i, value := range row {
			if i != hidden {
				out.Data = rowset.AppendValue(out.Data, b.Columns[i].Type, value)
			}
		}
	}
	return out
}

// withoutArguments returns columns, less argumentsColumn if the caller may not read it.
func (c *call) withoutArguments(columns rowset.Columns) rowset.Columns {
	i := c.findHidden(columns)
	if i < 0 {
		return columns
	}
	return slices.Concat(columns[:i], columns[i+1:])
}

// findHidden returns the index of argumentsColumn if the caller may not read it, and otherwise -1.
func (c *call) findHidden(columns rowset.Columns) int {
	if i := columns.Index(argumentsColumn); i >= 0 && !c.isOperator && !columns[i].Observable {
		return i
	}
	return -1
}
