package httpfilter

import (
	"errors"
	"fmt"
	"regexp"
	"regexp/syntax"
	"strings"
	"unicode"

	"trivet/internal/http/http1"
)

// maxPrefixes limits how often an invalid expression is parsed again to find the mistake.
const maxPrefixes = 16

// MaxText is the size limit in bytes of a header value and of a path.
const MaxText = 1024

// The reason and the hint with which an [Error] is reported to users.
const (
	SyntaxHint = `paths look like /api/*; in a regular expression, write \ before a special character to match it literally`
)

// An Error describes an invalid filter.
type Error struct {
	// Part names the invalid part, such as `value of header "x-dev"` or "path 2".
	Part string
	// Text is that part as written. Position counts its bytes from 1.
	Text     string
	Position int
	Problem  string
}

func (e *Error) Error() string {
	return fmt.Sprintf("invalid filter: %s: %s at position %d of %#q", e.Part, e.Problem, e.Position, e.Text)
}

// Parse compiles a filter. It returns nil, which matches every request, if there are no
// headers and no paths. Any error is an [*Error].
func Parse(headers map[string]string, paths []string) (*Filter, error) {
	f := &Filter{Shape: ShapeOf(headers, paths)}
	if f.IsEmpty() {
		return nil, nil
	}
	var c compiler
	for i := range f.headers {
		if err := c.compileHeader(&f.headers[i]); err != nil {
			return nil, err
		}
	}
	for _, method := range f.methods {
		if err := checkToken("method", method); err != nil {
			return nil, err
		}
	}
	for i := range f.paths {
		if err := c.compilePath(fmt.Sprint("path ", i+1), &f.paths[i]); err != nil {
			return nil, err
		}
	}
	return f, nil
}

func checkToken(part, text string) error {
	switch n := http1.TokenLength([]byte(text)); {
	case text == "":
		return &Error{part, text, 1, "missing text"}
	case n < len(text):
		return &Error{part, text, n + 1, "invalid character"}
	}
	return nil
}

// A compiler compiles the patterns of one filter, and limits their total size.
type compiler struct{ size int }

func (c *compiler) compileHeader(h *header) error {
	if h.name == KeyHeader {
		if h.text == "" {
			return &Error{"key", "", 1, "missing text"}
		}
		return c.compile("key", &h.pattern)
	}
	if err := checkToken("header name", h.name); err != nil {
		return err
	}
	return c.compile(fmt.Sprintf("value of header %q", h.name), &h.pattern)
}

func (c *compiler) compilePath(part string, p *pattern) error {
	if p.kind != kindRegex && !strings.HasPrefix(p.prefix, "/") && (p.prefix != "" || p.kind == kindEqual) {
		return &Error{part, p.source, max(strings.LastIndex(p.source, p.text), 0) + 1, "missing /"}
	}
	if i := strings.IndexByte(p.source, '?'); i >= 0 && p.source[0] != ':' {
		return &Error{part, p.source, i + 1, "filters do not see the query"}
	}
	return c.compile(part, p)
}

func (c *compiler) compile(part string, p *pattern) error {
	if len(p.source) > MaxText {
		return &Error{part, p.source[:MaxText], MaxText, "text is too long"}
	}
	if i := strings.IndexFunc(p.source, unicode.IsControl); i >= 0 {
		return &Error{part, p.source, i + 1, "control character"}
	}
	expr := p.text
	switch p.kind {
	case kindEqual, kindPrefix:
		return nil
	case kindGlob:
		expr = "(?s)^" + strings.ReplaceAll(quote(expr), `\*`, ".*") + "$"
	}
	re, tree, err := c.compileRegexp(expr)
	if err == nil {
		p.re, p.required = re, []byte(findRequired(tree))
	}
	if e, ok := errors.AsType[*syntax.Error](err); ok {
		return &Error{part, p.source, len(p.source) - len(p.text) + locateError(expr, e) + 1, e.Code.String()}
	}
	return err
}

// maxFilterSize limits the regular expressions of a filter, in instructions. Matching takes time in
// proportion to that, and a few counted repetitions can make it thousands of times the text's length.
const maxFilterSize = 2048

// compileRegexp is like [regexp.Compile], and also returns the syntax tree. Any error is a [*syntax.Error].
func (c *compiler) compileRegexp(expr string) (*regexp.Regexp, *syntax.Regexp, error) {
	tree, err := syntax.Parse(expr, syntax.Perl)
	if err != nil {
		return nil, nil, err
	}
	c.size += countInstructions(tree)
	if c.size > maxFilterSize {
		return nil, nil, &syntax.Error{Code: syntax.ErrLarge, Expr: expr}
	}
	re, err := regexp.Compile(expr)
	return re, tree, err
}

// countInstructions approximates the size of re's program without expanding repetitions.
func countInstructions(re *syntax.Regexp) int {
	if re.Op == syntax.OpLiteral {
		return len(re.Rune)
	}
	n := 0
	for _, sub := range re.Sub {
		n += countInstructions(sub)
	}
	if re.Op == syntax.OpRepeat {
		n *= max(1, re.Min, re.Max)
	}
	return n + 1
}

// findRequired returns a literal that every match of re contains, or "".
func findRequired(re *syntax.Regexp) (longest string) {
	switch re.Op {
	case syntax.OpLiteral:
		// The replacement character also matches invalid UTF-8.
		if text := string(re.Rune); re.Flags&syntax.FoldCase == 0 && !strings.ContainsRune(text, unicode.ReplacementChar) {
			return text
		}
	case syntax.OpConcat, syntax.OpCapture, syntax.OpPlus:
		for _, sub := range re.Sub {
			if text := findRequired(sub); len(text) > len(longest) {
				longest = text
			}
		}
	}
	return longest
}

// locateError returns the offset of e in expr. For unbalanced parentheses, package
// syntax blames the whole expression, so the offset is that of the longest valid prefix.
func locateError(expr string, e *syntax.Error) int {
	if e.Code != syntax.ErrMissingParen && e.Code != syntax.ErrUnexpectedParen && e.Code != syntax.ErrTrailingBackslash {
		return max(strings.Index(expr, e.Expr), 0)
	}
	for n, tries := len(expr)-1, 0; n > 0 && tries < maxPrefixes; n-- {
		if strings.IndexByte(`()\`, expr[n]) < 0 {
			continue
		}
		tries++
		if _, err := syntax.Parse(expr[:n], syntax.Perl); err == nil {
			return n
		}
	}
	return 0
}
