package httpfilter

import (
	"cmp"
	"slices"
	"strings"
)

// Reserved header names.
const (
	// MethodHeader takes a comma-separated list of methods, one of which must match.
	MethodHeader = ":method"
	// KeyHeader takes the exact value of the header, W3C baggage member or cookie [KeyName].
	KeyHeader = ":key"
)

// KeyName is the name of the header, baggage member or cookie that carries a routing key.
const KeyName = "trivet"

// A header is a condition on a header or on the routing key.
type header struct {
	name string // in lower case
	pattern
}

// A Shape is the structure of a filter, which need not be valid. Its methods depend
// only on the filter's text.
type Shape struct {
	headers []header // sorted
	keys    int      // the number of headers that are routing keys
	methods []string
	paths   []pattern
}

// ShapeOf returns the shape of the filter with the given headers and paths.
func ShapeOf(headers map[string]string, paths []string) Shape {
	s := ShapeOfVersion1(headers, paths)
	for i, h := range s.headers {
		if text := unquote(h.text); h.kind == kindRegex && h.text == Exact(text) {
			s.headers[i].pattern = newPattern(kindEqual, h.source, text)
		}
	}
	return s
}

// ShapeOfVersion1 is [ShapeOf] for version 1 of the state machine's commands, to which an [Exact]
// value with a | is an expression that may match anything.
func ShapeOfVersion1(headers map[string]string, paths []string) Shape {
	var s Shape
	for name, value := range headers {
		switch lower := strings.ToLower(name); lower {
		case MethodHeader:
			s.methods = append(s.methods, strings.Split(value, ",")...)
		case KeyHeader:
			s.keys++
			s.headers = append(s.headers, header{lower, newPattern(kindEqual, value, value)})
		default:
			s.headers = append(s.headers, header{lower, parseValue(value)})
		}
	}
	slices.Sort(s.methods)
	slices.SortFunc(s.headers, func(a, b header) int {
		return cmp.Or(cmp.Compare(a.name, b.name), cmp.Compare(a.source, b.source))
	})
	for _, p := range paths {
		s.paths = append(s.paths, parsePath(p))
	}
	return s
}

// IsEmpty reports whether there are no conditions.
func (s Shape) IsEmpty() bool { return len(s.headers)+len(s.methods)+len(s.paths) == 0 }

// HasHeaders reports whether there is a condition on a header or on the routing key.
func (s Shape) HasHeaders() bool { return len(s.headers) > 0 }

// Conflict returns the kind of condition ("header", "path" or "method") in which two
// nonempty filters compete for the same requests, or "" if they can share a port.
//
// As in Telepresence, filters on unrelated headers do not conflict, nor does a header
// filter with a path filter. [Shape.Compare] decides about a request that matches both.
func (s Shape) Conflict(o Shape) string {
	switch {
	case !mayIntersect(s.methods, o.methods, func(a, b *string) bool { return *a == *b }),
		!mayIntersect(s.paths, o.paths, (*pattern).overlaps),
		(len(s.headers) == 0) != (len(o.headers) == 0),
		!covers(s.headers, o.headers) && !covers(o.headers, s.headers):
		return ""
	case len(s.headers) > 0:
		return "header"
	case len(s.paths) > 0 && len(o.paths) > 0:
		return "path"
	}
	return "method"
}

// mayIntersect compares two lists of alternatives. An empty list allows everything.
func mayIntersect[T any](a, b []T, overlap func(a, b *T) bool) bool {
	for i := range a {
		for j := range b {
			if overlap(&a[i], &b[j]) {
				return true
			}
		}
	}
	return len(a) == 0 || len(b) == 0
}

// covers reports whether every header in small has an overlapping value in large.
func covers(large, small []header) bool {
	for _, h := range small {
		if !slices.ContainsFunc(large, func(o header) bool { return o.name == h.name && o.overlaps(&h.pattern) }) {
			return false
		}
	}
	return true
}

// Compare is negative if s is tried before o: a filter with a key comes first, then the one
// with more headers, then the one with the longer path, then one with methods. Callers break
// ties by intercept ID.
func (s Shape) Compare(o Shape) int {
	return cmp.Or(
		cmp.Compare(o.keys, s.keys),
		cmp.Compare(len(o.headers), len(s.headers)),
		cmp.Compare(o.longestPath(), s.longestPath()),
		cmp.Compare(min(len(o.methods), 1), min(len(s.methods), 1)),
	)
}

func (s Shape) longestPath() int {
	n := -1
	for _, p := range s.paths {
		n = max(n, len(p.literal))
	}
	return n
}

// minLiteral is the number of literal bytes that make a pattern selective, as in "/v1".
const minLiteral = 3

// commonHeaders are the names and name prefixes of headers that ordinary clients and
// proxies set, often to the same value in all requests.
var commonHeaders = []string{
	"accept", "authorization", "cache-control", "connection", "content", "forwarded", "grpc", "host", "l5d", "origin", "referer",
	"sec", "te", "traceparent", "transfer-encoding", "user-agent", "via", "x-b3", "x-envoy", "x-forwarded", "x-real-ip", "x-scheme",
}

// IsSelective reports whether the filter names particular requests: it has a key, an
// uncommon header with a specific value, or only specific paths. Filters such as
// "host=.*", "/*" or a list of methods are not selective.
func (s Shape) IsSelective() bool {
	isBroad := func(p pattern) bool { return p.text == "" || (p.kind != kindEqual && len(p.literal) < minLiteral) }
	for _, h := range s.headers {
		common := slices.ContainsFunc(commonHeaders, func(c string) bool { return strings.HasPrefix(h.name+"-", c+"-") })
		if !common && !isBroad(h.pattern) {
			return true
		}
	}
	return len(s.paths) > 0 && !slices.ContainsFunc(s.paths, isBroad)
}

// String describes the filter, as in "x-dev=me, method=GET, path=/a or path=/b/*". A
// tilde introduces a regular expression.
func (s Shape) String() string {
	var parts []string
	for _, h := range s.headers {
		if h.name == KeyHeader {
			parts = append(parts, describeKey(h.text, "key=%s", "%s's requests"))
		} else {
			parts = append(parts, h.describe(strings.TrimPrefix(h.name, ":")))
		}
	}
	if len(s.methods) > 0 {
		parts = append(parts, s.describeMethods())
	}
	if len(s.paths) > 0 {
		parts = append(parts, s.describePaths())
	}
	return strings.Join(parts, ", ")
}

func (s Shape) describeMethods() string { return "method=" + strings.Join(s.methods, "|") }

func (s Shape) describePaths() string {
	var parts []string
	for _, p := range s.paths {
		parts = append(parts, p.describe("path"))
	}
	return strings.Join(parts, " or ")
}
