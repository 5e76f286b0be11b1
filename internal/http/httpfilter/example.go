package httpfilter

import (
	"net/url"
	"regexp/syntax"
	"slices"
	"strings"

	"trivet/internal/http/http1"
)

// Example returns a short request that satisfies f, or nil if it finds none. Only the
// method, the target and the fields are set.
func (f *Filter) Example() *http1.Request {
	req := &http1.Request{Method: []byte("GET"), Target: []byte("/")}
	if f == nil {
		return req
	}
	if len(f.methods) > 0 && !slices.Contains(f.methods, "GET") {
		req.Method = []byte(f.methods[0])
	}
	if len(f.paths) > 0 {
		path := url.URL{Path: "/" + strings.TrimPrefix(f.paths[0].example(), "/")}
		req.Target = []byte(path.EscapedPath())
	}
	for _, h := range f.headers {
		name, value := h.name, h.example()
		if name == KeyHeader {
			name, value = "baggage", KeyName+"="+url.PathEscape(value)
		}
		req.Fields = append(req.Fields, http1.Field{Name: []byte(name), Value: []byte(value)})
	}
	if !f.Match(req) {
		return nil
	}
	return req
}

// example returns a string that p is likely to match. It disregards assertions such as \b.
func (p *pattern) example() string {
	if p.re == nil {
		return p.text
	}
	re, err := syntax.Parse(p.re.String(), syntax.Perl)
	if err != nil {
		return ""
	}
	return spell(re)
}

// spell returns a short match of re, which takes each first alternative.
func spell(re *syntax.Regexp) string {
	switch re.Op {
	case syntax.OpLiteral:
		return string(re.Rune)
	case syntax.OpAnyChar, syntax.OpAnyCharNotNL:
		return "a"
	case syntax.OpCharClass:
		return pickRune(re.Rune)
	case syntax.OpCapture, syntax.OpStar, syntax.OpPlus, syntax.OpAlternate:
		return spell(re.Sub[0])
	case syntax.OpRepeat:
		return strings.Repeat(spell(re.Sub[0]), re.Min)
	case syntax.OpConcat:
		var text strings.Builder
		for _, sub := range re.Sub {
			text.WriteString(spell(sub))
		}
		return text.String()
	}
	return ""
}

// pickRune returns a readable member of a class, which is a list of inclusive ranges.
func pickRune(class []rune) string {
	for _, c := range "abcdefghijklmnopqrstuvwxyz1234567890ABCDEFGHIJKLMNOPQRSTUVWXYZ-_./" {
		for bounds := range slices.Chunk(class, 2) {
			if bounds[0] <= c && c <= bounds[1] {
				return string(c)
			}
		}
	}
	return ""
}
