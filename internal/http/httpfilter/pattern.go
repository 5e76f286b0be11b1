package httpfilter

import (
	"fmt"
	"regexp"
	"strings"

	"trivet/internal/http/httppath"
)

// metacharacters are the bytes that regexp.QuoteMeta escapes.
const metacharacters = `\.+*?()|[]{}^$`

type patternKind uint8

const (
	kindEqual patternKind = iota
	kindPrefix
	kindGlob
	kindRegex
)

// A pattern matches a header value or a path.
type pattern struct {
	kind patternKind
	// source is the pattern as written. text is the value, prefix, glob or expression.
	source, text string
	// Every match starts with prefix and contains literal.
	prefix, literal string
	// Parse sets re and its size for globs and expressions; see measureProgram.
	re   *regexp.Regexp
	size int
}

func newPattern(kind patternKind, source, text string) pattern {
	p := pattern{kind: kind, source: source, text: text, prefix: text, literal: text}
	switch kind {
	case kindGlob:
		p.prefix, _, _ = strings.Cut(text, "*")
		p.literal = p.prefix
		if text == p.prefix+"*" {
			return newPattern(kindPrefix, source, p.prefix)
		}
	case kindRegex:
		p.prefix, p.literal = literalPrefix(text), literalPrefix("^"+strings.TrimPrefix(text, "^"))
		if p.prefix != "" && text == "^"+quote(p.prefix)+"$" {
			return newPattern(kindEqual, source, p.prefix)
		}
	}
	return p
}

func parseValue(s string) pattern {
	if strings.ContainsAny(s, metacharacters) {
		return newPattern(kindRegex, s, s)
	}
	return newPattern(kindEqual, s, s)
}

func parsePath(s string) pattern {
	if text, ok := strings.CutPrefix(s, ":path-equal:"); ok {
		return newPattern(kindEqual, s, text)
	}
	if text, ok := strings.CutPrefix(s, ":path-prefix:"); ok {
		return newPattern(kindPrefix, s, text)
	}
	if text, ok := strings.CutPrefix(s, ":path-regex:"); ok {
		return newPattern(kindRegex, s, text)
	}
	if strings.Contains(s, "*") {
		return newPattern(kindGlob, s, s)
	}
	return newPattern(kindEqual, s, s)
}

// Exact returns the header filter value that matches only s.
func Exact(s string) string {
	if quoted := quote(s); quoted != s {
		return "^" + quoted + "$"
	}
	return s
}

func quote(s string) string {
	var out []byte
	for _, c := range []byte(s) {
		if strings.IndexByte(metacharacters, c) >= 0 {
			out = append(out, '\\')
		}
		out = append(out, c)
	}
	return string(out)
}

// unquote returns the text of an expression that [Exact] has made.
func unquote(expr string) string {
	return strings.NewReplacer(`\\`, `\`, `\`, "").Replace(strings.TrimSuffix(strings.TrimPrefix(expr, "^"), "$"))
}

func (p *pattern) match(b []byte) bool {
	switch p.kind {
	case kindEqual:
		return string(b) == p.text || (p.isHidden() && digest(b) == p.text)
	case kindPrefix:
		return p.matchPrefix(b)
	}
	// The prefix is much faster than the expression, and rules out most values.
	return len(b) > 0 && p.matchPrefix(b) && httppath.Match(p.re, b)
}

// isHidden reports whether p comes from [HideValues].
func (p *pattern) isHidden() bool { return strings.HasPrefix(p.text, digestMark) }

func (p *pattern) matchPrefix(b []byte) bool {
	return len(b) >= len(p.prefix) && string(b[:len(p.prefix)]) == p.prefix
}

// overlaps reports whether some string may match both patterns.
func (p *pattern) overlaps(o *pattern) bool {
	switch {
	case p.kind == kindEqual && o.kind == kindEqual:
		return p.text == o.text
	case p.kind == kindEqual:
		return strings.HasPrefix(p.text, o.prefix) && strings.Contains(p.text, o.literal)
	case o.kind == kindEqual:
		return o.overlaps(p)
	}
	return strings.HasPrefix(p.prefix, o.prefix) || strings.HasPrefix(o.prefix, p.prefix)
}

// describe returns the condition on subject, such as "path=/api/*" or "x-dev~^a".
func (p *pattern) describe(subject string) string {
	if p.isHidden() {
		return subject + "=(hidden)"
	}
	switch p.kind {
	case kindPrefix:
		return fmt.Sprintf("%s=%s*", subject, p.text)
	case kindRegex:
		return subject + "~" + p.text
	}
	return subject + "=" + p.text
}

// literalPrefix returns a string that every match of regex starts with. It is
// conservative, and returns "" for unanchored expressions and alternations.
func literalPrefix(regex string) string {
	rest, anchored := strings.CutPrefix(regex, "^")
	if !anchored || strings.Contains(rest, "|") {
		return ""
	}
	// A repetition after an empty quotation or a flag group applies to the text before it.
	if strings.Contains(rest, `\Q`) || strings.Contains(strings.ReplaceAll(rest, "(?:", ""), "(?") {
		return ""
	}
	var out []byte
	for i := 0; i < len(rest); i++ {
		switch c := rest[i]; {
		case c == '\\':
			if i+1 == len(rest) || isWord(rest[i+1]) {
				return string(out) // a class or an assertion
			}
			i++
			out = append(out, rest[i])
		case strings.IndexByte("*+?{", c) >= 0:
			// The preceding rune may be optional.
			return trimRune(out)
		case strings.IndexByte(".()[]}^$", c) >= 0:
			return string(out)
		default:
			out = append(out, c)
		}
	}
	return string(out)
}

func isWord(c byte) bool {
	return (c >= '0' && c <= '9') || (c >= 'A' && c <= 'Z') || (c >= 'a' && c <= 'z') || c >= 0x80
}

// trimRune removes the last UTF-8 sequence from b.
func trimRune(b []byte) string {
	for len(b) > 0 {
		last := b[len(b)-1]
		b = b[:len(b)-1]
		if last < 0x80 || last >= 0xC0 {
			break
		}
	}
	return string(b)
}
