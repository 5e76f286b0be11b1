package httpfilter

import (
	"bytes"
	"fmt"
	"net/url"
	"slices"
	"strings"

	"trivet/internal/http/http1"
	"trivet/internal/http/httppath"
)

// A Filter is a valid, compiled filter. It is immutable.
type Filter struct{ Shape }

// Equal reports whether f and o, which may be nil, have the same conditions.
func (f *Filter) Equal(o *Filter) bool {
	if f == o || f == nil || o == nil {
		return f == o
	}
	return slices.Equal(f.methods, o.methods) &&
		slices.EqualFunc(f.headers, o.headers, func(a, b header) bool { return a.name == b.name && a.source == b.source }) &&
		slices.EqualFunc(f.paths, o.paths, func(a, b pattern) bool { return a.source == b.source })
}

// HasKey reports whether f, which may be nil, matches only requests that carry a key.
func (f *Filter) HasKey() bool { return f != nil && f.keys > 0 }

// Clue returns a text that the HTTP/1 head of a matching request has, apart from its case and from
// needless escapes, or "" if there is none. f may be nil.
func (f *Filter) Clue() string {
	switch {
	case f == nil:
		return ""
	case f.HasKey():
		return KeyName
	case len(f.headers) > 0:
		return f.headers[0].name + ":"
	case len(f.paths) == 1 && len(f.paths[0].prefix) > len("/ab"):
		return (&url.URL{Path: f.paths[0].prefix}).EscapedPath()
	case len(f.methods) == 1:
		return f.methods[0] + " "
	}
	return ""
}

// Match reports whether req satisfies f. It uses only the method, target and fields,
// so req may describe a request of any HTTP version.
func (f *Filter) Match(req *http1.Request) bool {
	return f == nil || (f.matchMethod(req) && f.findMismatch(req) == nil && f.matchPath(req.Path()))
}

// MatchRoute is like Match, but also accepts the path as its route sees it: without parameters such as
// ;jsessionid=, and with an escaped slash as a part of its segment.
func (f *Filter) MatchRoute(req *http1.Request) bool {
	if f.Match(req) {
		return true
	}
	return bytes.ContainsAny(req.Target, ";%") && f.matchMethod(req) && f.findMismatch(req) == nil &&
		f.matchPath(httppath.AppendPath(nil, req.Target))
}

// Explain describes the first condition that req fails. It returns "" if req matches.
func (f *Filter) Explain(req *http1.Request) string {
	if f.Match(req) {
		return ""
	}
	switch h := f.findMismatch(req); {
	case h == nil && !f.matchMethod(req):
		return fmt.Sprintf("needs %s, but the method is %s", f.describeMethods(), req.Method)
	case h == nil:
		return fmt.Sprintf("needs %s, but the path is %q", f.describePaths(), req.Path())
	case h.name == KeyHeader:
		return fmt.Sprintf("needs %s in the header, baggage member or cookie named %s",
			describeKey(h.text, "the key %s", "%s's key"), KeyName)
	case req.Get(h.name) == nil:
		return fmt.Sprintf("needs %s, but the header is missing", h.describe(h.name))
	case h.text == hiddenPattern:
		return fmt.Sprintf("may match: only its owner and operators see its pattern for %s", h.name)
	default:
		return fmt.Sprintf("needs %s, but the value is %q", h.describe(h.name), req.Get(h.name))
	}
}

// findMismatch returns the first header condition that req fails, or nil.
func (f *Filter) findMismatch(req *http1.Request) *header {
	for i := range f.headers {
		h := &f.headers[i]
		if h.name == KeyHeader {
			if !hasKey(req, h.text) {
				return h
			}
		} else if !h.match(req.Get(h.name)) {
			return h
		}
	}
	return nil
}

func (f *Filter) matchMethod(req *http1.Request) bool {
	return len(f.methods) == 0 || slices.Contains(f.methods, string(req.Method))
}

func (f *Filter) matchPath(path []byte) bool {
	for i := range f.paths {
		if f.paths[i].match(path) {
			return true
		}
	}
	return len(f.paths) == 0
}

// hasKey reports whether req carries key, which may be hidden, in a header, in baggage or in a
// cookie. The syntax of baggage is at https://www.w3.org/TR/baggage/.
func hasKey(req *http1.Request, key string) bool {
	for _, field := range req.Fields {
		separator := ","
		switch {
		case field.Is(KeyName) && isKey(field.Value, key):
			return true
		case field.Is("cookie"):
			separator = ";"
		case !field.Is("baggage"):
			continue
		}
		if !bytes.Contains(field.Value, []byte(KeyName)) {
			continue // this spares most requests the parsing
		}
		for member := range bytes.SplitSeq(field.Value, []byte(separator)) {
			member, _, _ = bytes.Cut(member, []byte(";")) // the properties of baggage
			name, value, _ := bytes.Cut(member, []byte("="))
			if string(bytes.TrimSpace(name)) == KeyName &&
				isKey(http1.AppendUnescaped(make([]byte, 0, 64), bytes.Trim(value, " \t\"")), key) {
				return true
			}
		}
	}
	return false
}

func isKey(value []byte, key string) bool {
	return string(value) == key || (strings.Contains(key, digestMark) && hide(string(value)) == key)
}
