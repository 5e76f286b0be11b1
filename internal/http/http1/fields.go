package http1

import (
	"bytes"
	"slices"
)

// CutField returns the first field in the lines of a head or a trailer, and the lines after it. Name is empty
// if the first line is. The lines may also be the fields of HTTP/2, printed as "name: value".
//
// If regular is false, servers may disagree about the field: it is folded, or has bytes that are not allowed.
// Its Value may then have several lines.
func CutField(lines []byte) (f Field, rest []byte, regular bool) {
	line, rest, folded := cutFoldedLine(lines)
	if f, ok := parseField(line); ok || len(line) == 0 {
		return f, rest, ok && !folded
	}
	name, value, _ := bytes.Cut(line[1:], []byte(":")) // a pseudo-header begins with a colon
	_, isPseudo := parseField(bytes.TrimPrefix(line, []byte(":")))
	return Field{line[:1+len(name)], trimSpace(value)}, rest, isPseudo && !folded
}

var hostName = []byte("host")

// AddHTTP2Field adds a field of HTTP/2, so that r becomes the same request in HTTP/1 (RFC 9113, section 8.3.1).
func (r *Request) AddHTTP2Field(f Field) {
	switch string(f.Name) {
	case ":method":
		r.Method = f.Value
	case ":path":
		r.Target = f.Value
	case ":authority":
		r.Fields = append(r.Fields, Field{hostName, f.Value})
	case ":scheme", ":protocol":
	case "cookie":
		r.addCookie(f)
	default:
		r.Fields = append(r.Fields, f)
	}
}

// addCookie joins the parts into which a client may split its cookies (RFC 9113, section 8.2.3).
func (r *Request) addCookie(f Field) {
	i := slices.IndexFunc(r.Fields, func(f Field) bool { return f.Is("cookie") })
	if i < 0 {
		// Without spare capacity, the first append makes a copy.
		r.Fields = append(r.Fields, Field{f.Name, slices.Clip(f.Value)})
		return
	}
	r.Fields[i].Value = append(append(r.Fields[i].Value, "; "...), f.Value...)
}

// Parse fills r from a head that is in memory, and points into it. After an [*Error], r has what precedes the fault.
func (r *Request) Parse(head []byte) error {
	r.Reset()
	return r.parse(head)
}

// ParseHTTP2 is like Parse for the fields of HTTP/2, printed as "name: value".
func (r *Request) ParseHTTP2(lines []byte) {
	r.Reset()
	for len(lines) > 0 && len(r.Fields) < MaxFields {
		f, rest, regular := CutField(lines)
		if regular {
			r.AddHTTP2Field(f)
		}
		lines = rest
	}
}
