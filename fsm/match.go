package fsm

import (
	"strings"

	"trivet/proto/telepresence/manager"
)

// A filter matches a header value or a path.
type filter struct {
	kind filterKind
	// text is the value, the prefix, or the literal prefix of the regular expression.
	text string
}

type filterKind uint8

const (
	filterEqual filterKind = iota
	filterPrefix
	filterRegex
)

func parseFilter(s string) filter {
	if text, ok := strings.CutPrefix(s, ":path-equal:"); ok {
		return filter{filterEqual, text}
	}
	if text, ok := strings.CutPrefix(s, ":path-prefix:"); ok {
		return filter{filterPrefix, text}
	}
	if text, ok := strings.CutPrefix(s, ":path-regex:"); ok {
		return filter{filterRegex, literalPrefix(text)}
	}
	return filter{filterEqual, s}
}

// overlaps reports whether some string may match both filters. Regular expressions
// are never compiled here; they overlap unless their literal prefixes differ.
func (f filter) overlaps(o filter) bool {
	switch fe, oe := f.kind == filterEqual, o.kind == filterEqual; {
	case fe && oe:
		return f.text == o.text
	case fe:
		return strings.HasPrefix(f.text, o.text)
	case oe:
		return strings.HasPrefix(o.text, f.text)
	}
	return strings.HasPrefix(f.text, o.text) || strings.HasPrefix(o.text, f.text)
}

// literalPrefix returns a string that every match of regex starts with. It is
// conservative, and returns "" for unanchored expressions and alternations.
func literalPrefix(regex string) string {
	rest, anchored := strings.CutPrefix(regex, "^")
	if !anchored || strings.Contains(rest, "|") {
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
	return c >= '0' && c <= '9' || c >= 'A' && c <= 'Z' || c >= 'a' && c <= 'z' || c >= 0x80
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

// headersOverlap reports whether one filter set includes all headers of the other,
// with overlapping values. Names are case-insensitive.
func headersOverlap(a, b map[string]string) bool {
	al, bl := parseHeaderFilters(a), parseHeaderFilters(b)
	return covers(al, bl) || covers(bl, al)
}

func parseHeaderFilters(headers map[string]string) map[string][]filter {
	out := make(map[string][]filter, len(headers))
	for name, value := range headers {
		name = strings.ToLower(name)
		out[name] = append(out[name], parseFilter(value))
	}
	return out
}

// covers reports whether every header in small has an overlapping value in large.
func covers(large, small map[string][]filter) bool {
	for name, filters := range small {
		others, ok := large[name]
		if !ok || !anyOverlap(filters, others) {
			return false
		}
	}
	return true
}

func anyOverlap(a, b []filter) bool {
	for _, f := range a {
		for _, o := range b {
			if f.overlaps(o) {
				return true
			}
		}
	}
	return false
}

func pathFilters(spec *manager.InterceptSpec) []filter {
	out := make([]filter, len(spec.GetPathFilters()))
	for i, p := range spec.GetPathFilters() {
		out[i] = parseFilter(p)
	}
	return out
}
