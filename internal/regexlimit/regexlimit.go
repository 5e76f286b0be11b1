// Package regexlimit refuses regular expressions that are too large to be meant.
//
// Matching takes time in proportion to an expression's size, which a few counted repetitions can
// make thousands of times that of its text.
package regexlimit

import (
	"regexp"
	"regexp/syntax"
)

// maxSize is the limit of a [Budget], in instructions.
const maxSize = 2048

// A Budget limits the total size of some expressions, such as those of one filter. The zero value
// is a full budget.
type Budget struct{ used int }

// Compile is like [regexp.Compile], and also returns the syntax tree. Any error is a
// [*syntax.Error], with the code [syntax.ErrLarge] if expr exceeds what is left of b.
func (b *Budget) Compile(expr string) (*regexp.Regexp, *syntax.Regexp, error) {
	tree, err := syntax.Parse(expr, syntax.Perl)
	if err != nil {
		return nil, nil, err
	}
	size := estimateSize(tree)
	if b.used+size > maxSize {
		return nil, nil, &syntax.Error{Code: syntax.ErrLarge, Expr: expr}
	}
	b.used += size
	re, err := regexp.Compile(expr)
	return re, tree, err
}

// estimateSize approximates the number of instructions without expanding repetitions.
func estimateSize(re *syntax.Regexp) int {
	if re.Op == syntax.OpLiteral {
		return len(re.Rune)
	}
	n := 0
	for _, sub := range re.Sub {
		n += estimateSize(sub)
	}
	if re.Op == syntax.OpRepeat {
		n *= max(1, re.Min, re.Max)
	}
	return n + 1
}
