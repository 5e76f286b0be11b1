package http1

import (
	"bytes"
	"encoding/hex"
)

// Body lengths that are not a number of bytes.
const (
	// Chunked is the length of a body in the chunked transfer coding.
	Chunked int64 = -1
	// UntilClose is the length of a response body that ends with the connection.
	UntilClose int64 = -2
)

// A Field is a header line. Value has no surrounding white space.
type Field struct{ Name, Value []byte }

// Is reports whether the field has the given name, which must be in lower case. With a
// value receiver, copying the field would take longer than the comparison.
func (f *Field) Is(name string) bool { return equalFold(f.Name, name) }

// A Head holds the parts common to requests and responses. Its slices point into the
// [Reader]'s buffer and are valid until the next call that reads or copies.
type Head struct {
	// Raw is the head as received, including any empty lines before it.
	Raw    []byte
	Fields []Field
	// Close is set if the connection ends after this exchange.
	Close bool
	// Upgrade is the value of the Upgrade field.
	Upgrade []byte
}

// The fields, and the bytes of a path, whose memory is reused for the next message.
const keptFields, keptPath = 100, 1 << 10

// DropFields empties Fields, which can take ten times the memory of Raw.
func (h *Head) DropFields() {
	clear(h.Fields) // they point into a buffer that the Reader may give up
	h.Fields = h.Fields[:0]
	if cap(h.Fields) > keptFields {
		h.Fields = nil
	}
}

// Get returns the value of the first field with the lower-case name, or nil.
func (h *Head) Get(name string) []byte {
	for i := range h.Fields {
		if f := &h.Fields[i]; equalFold(f.Name, name) {
			return f.Value
		}
	}
	return nil
}

// Replace returns a copy of Raw in which the fields with the lower-case name are
// replaced by line, which is empty or ends in CRLF.
func (h *Head) Replace(name, line string) []byte {
	var out []byte
	for l := range bytes.Lines(trimEmptyLines(h.Raw)) {
		if len(trimEmptyLines(l)) == 0 {
			out = append(out, line...)
		}
		if n, _, _ := bytes.Cut(l, []byte(":")); !equalFold(n, name) {
			out = append(out, l...)
		}
	}
	return out
}

// A Request is the head of a request.
type Request struct {
	Head
	Method, Target []byte
	// BodyLength is a number of bytes or [Chunked].
	BodyLength int64

	path []byte // cached by Path
}

// Reset empties r and keeps the memory that an ordinary request needs.
func (r *Request) Reset() {
	r.DropFields()
	*r = Request{Head: Head{Fields: r.Fields}, path: r.path}
}

// DropFields is like [Head.DropFields], and also drops the result of Path.
func (r *Request) DropFields() {
	r.Head.DropFields()
	r.path = r.path[:0]
	if cap(r.path) > keptPath {
		r.path = nil
	}
}

// Path returns the percent-decoded path of the target, without the query.
func (r *Request) Path() []byte {
	if len(r.path) > 0 {
		return r.path
	}
	path, _, _ := bytes.Cut(r.Target, []byte("?"))
	if _, rest, absolute := bytes.Cut(path, []byte("://")); absolute && path[0] != '/' {
		_, path, _ = bytes.Cut(rest, []byte("/"))
		r.path = append(r.path, '/')
	}
	r.path = AppendUnescaped(r.path, path)
	return r.path
}

// AppendUnescaped appends the percent-decoded form of s to dst. It keeps invalid escapes.
func AppendUnescaped(dst, s []byte) []byte {
	for i := 0; i < len(s); i++ {
		c := [1]byte{s[i]}
		if s[i] == '%' && i+2 < len(s) {
			if _, err := hex.Decode(c[:], s[i+1:i+3]); err == nil {
				i += 2
			}
		}
		dst = append(dst, c[0])
	}
	return dst
}

// A Response is the head of a response.
type Response struct {
	Head
	Status int
	// Ambiguous is set if another parser could find a different end of the message.
	Ambiguous bool

	length int64
}

// IsInterim reports whether another response to the same request follows.
func (r *Response) IsInterim() bool { return r.Status < 200 && r.Status != 101 }

// BodyLength returns a number of bytes, [Chunked] or [UntilClose]. toHEAD says whether
// the request's method was HEAD.
func (r *Response) BodyLength(toHEAD bool) int64 {
	if toHEAD || r.isBodiless() {
		return 0
	}
	return r.length
}

func (r *Response) isBodiless() bool { return r.Status < 200 || r.Status == 204 || r.Status == 304 }

var lowerCase = func() (table [256]byte) {
	for c := range table {
		table[c] = byte(c)
		if 'A' <= c && c <= 'Z' {
			table[c] += 'a' - 'A'
		}
	}
	return table
}()

// equalFold compares in ASCII only: Unicode folding would let U+212A spell "chunked".
func equalFold(b []byte, lower string) bool {
	if len(b) != len(lower) {
		return false
	}
	for i, c := range b {
		if lowerCase[c] != lower[i] {
			return false
		}
	}
	return true
}
