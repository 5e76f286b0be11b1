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

// MaxText is the size limit in bytes of a header value and of a path.
const MaxText = 1024

// maxProgramSize limits the work for one byte of a request; see [measureProgram]. At the limit, the longest
// head that is routed takes some tenths of a second. Envoy limits the size of RE2's programs for the same reason.
const maxProgramSize = 320

// SyntaxHint is the hint with which an [Error] is reported to users.
const SyntaxHint = `paths look like /api/*; in a regular expression, write \ before a special character to match it literally`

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
	for i := range f.headers {
		if err := compileHeader(&f.headers[i]); err != nil {
			return nil, err
		}
	}
	for _, method := range f.methods {
		if err := checkToken("method", method); err != nil {
			return nil, err
		}
	}
	for i := range f.paths {
		if err := compilePath(fmt.Sprint("path ", i+1), &f.paths[i]); err != nil {
			return nil, err
		}
	}
	if err := checkTotalSize(f.paths); err != nil {
		return nil, err
	}
	return f, nil
}

// checkTotalSize applies maxProgramSize to the paths that one request could be matched against in turn.
func checkTotalSize(paths []pattern) error {
	for i, p := range paths {
		size := p.size
		for j := range i {
			if p.overlaps(&paths[j]) {
				size += paths[j].size
			}
		}
		if p.size > 0 && size > maxProgramSize {
			return &Error{fmt.Sprint("path ", i+1), p.source, 1, describeSize("the program of this and similar paths", size)}
		}
	}
	return nil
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

func compileHeader(h *header) error {
	if h.name == KeyHeader {
		if h.text == "" {
			return &Error{"key", "", 1, "missing text"}
		}
		return compile("key", &h.pattern)
	}
	if err := checkToken("header name", h.name); err != nil {
		return err
	}
	return compile(fmt.Sprintf("value of header %q", h.name), &h.pattern)
}

func compilePath(part string, p *pattern) error {
	if p.kind != kindRegex && !strings.HasPrefix(p.prefix, "/") && (p.prefix != "" || p.kind == kindEqual) {
		return &Error{part, p.source, max(strings.LastIndex(p.source, p.text), 0) + 1, "missing /"}
	}
	if i := strings.IndexByte(p.source, '?'); i >= 0 && p.source[0] != ':' {
		return &Error{part, p.source, i + 1, "filters do not see the query"}
	}
	return compile(part, p)
}

func compile(part string, p *pattern) error {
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
	parsed, err := syntax.Parse(expr, syntax.Perl)
	if e, ok := errors.AsType[*syntax.Error](err); ok {
		return &Error{part, p.source, len(p.source) - len(p.text) + locateError(expr, e) + 1, e.Code.String()}
	}
	p.size = measureExpression(parsed)
	if p.size > maxProgramSize {
		return &Error{part, p.source, 1, describeSize("the regular expression's program", p.size)}
	}
	p.re, err = regexp.Compile(expr)
	return err
}

func describeSize(subject string, size int) string {
	return fmt.Sprintf("%s is too large and would delay other callers (size %d, limit %d; + or * is smaller than a count such as {500})",
		subject, size, maxProgramSize)
}

// measureExpression is like measureProgram for a whole expression. If that is anchored, its first element
// has only one attempt, so a counted character as in ^.{1,255} costs nothing for its count.
func measureExpression(re *syntax.Regexp) int {
	size := measureProgram(re)
	if re.Op != syntax.OpConcat || re.Sub[0].Op != syntax.OpBeginText {
		return size
	}
	if first := re.Sub[1]; first.Op == syntax.OpRepeat && len(first.Sub[0].Sub) == 0 {
		return size - measureProgram(first) + measureProgram(first.Sub[0])
	}
	return size
}

// measureProgram returns about how many instructions of the compiled re can be active at one byte of the input.
func measureProgram(re *syntax.Regexp) (size int) {
	if re.Op == syntax.OpLiteral {
		// Two attempts at a text overlap only where its first character recurs, so a long token costs little.
		text := strings.ToLower(string(re.Rune))
		return strings.Count(text, string([]rune(text)[0]))
	}
	for _, sub := range re.Sub {
		size += measureProgram(sub)
	}
	switch re.Op {
	case syntax.OpConcat:
		return size
	case syntax.OpRepeat:
		return size*max(re.Min, re.Max, 1) + max(re.Max-re.Min, 1) // each optional copy has a branch
	}
	return size + 1
}

// locateError returns the offset of e in expr. For unbalanced parentheses, package
// syntax blames the whole expression, so the offset is that of the longest valid prefix.
func locateError(expr string, e *syntax.Error) int {
	if e.Code != syntax.ErrMissingParen && e.Code != syntax.ErrUnexpectedParen && e.Code != syntax.ErrTrailingBackslash {
		return max(strings.Index(expr, e.Expr), 0)
	}
	for n := len(expr) - 1; n > 0; n-- {
		if strings.IndexByte(`()\`, expr[n]) < 0 {
			continue
		}
		if _, err := syntax.Parse(expr[:n], syntax.Perl); err == nil {
			return n
		}
	}
	return 0
}
