package http1

import (
	"bytes"
	"math"
	"strconv"
)

// An Error describes a malformed or ambiguous message.
type Error struct {
	// Status is the status code with which to refuse such a request.
	Status int
	Text   string
}

func (e *Error) Error() string { return e.Text }

// ErrTooLarge reports a head that exceeds [MaxHead], [MaxFields] or a Reader's [Memory].
var ErrTooLarge = &Error{431, "head is too large"}

var (
	errRequestLine = &Error{400, "malformed request line"}
	errStatusLine  = &Error{400, "malformed status line"}
	errLineEnd     = &Error{400, "line does not end in CRLF"}
	errField       = &Error{400, "malformed header line"}
	errLength      = &Error{400, "invalid or conflicting Content-Length"}
	errCoding      = &Error{400, "ambiguous Transfer-Encoding"}
	errChunk       = &Error{400, "malformed chunk"}
)

// MaxFields bounds the memory for a head, which is 48 bytes per field.
const MaxFields = 4096

// tokenChars marks the tchar set of RFC 9110, section 5.6.2.
var tokenChars = func() (set [256]bool) {
	for _, c := range "!#$%&'*+-.^_`|~0123456789abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ" {
		set[c] = true
	}
	return set
}()

// TokenLength returns the length of the longest prefix of b that is a valid method or
// field name.
func TokenLength(b []byte) int {
	for i, c := range b {
		if !tokenChars[c] {
			return i
		}
	}
	return len(b)
}

// Detect reports whether b begins with a request line. If it needs more bytes to tell,
// certain is false.
func Detect(b []byte) (isRequest, certain bool) {
	line, _, complete := bytes.Cut(trimEmptyLines(b), []byte("\n"))
	line = bytes.TrimSuffix(line, []byte("\r"))
	if complete {
		_, _, _, err := parseRequestLine(line)
		return err == nil, true
	}
	n := TokenLength(line)
	badMethod := n < len(line) && (n == 0 || line[n] != ' ')
	if badMethod || hasControl(line) {
		return false, true
	}
	if len(b) >= MaxHead {
		// No more input can be buffered, so the start of the line has to decide.
		return bytes.HasPrefix(line[n:], []byte(" /")), true
	}
	return false, false
}

func parseRequestLine(line []byte) (method, target []byte, http10 bool, err error) {
	n, last := TokenLength(line), bytes.LastIndexByte(line, ' ')
	if n == 0 || last <= n+1 || line[n] != ' ' || !isVersion(line[last+1:]) || hasControl(line) {
		return nil, nil, false, errRequestLine
	}
	return line[:n], trimSpace(line[n+1 : last]), line[len(line)-1] == '0', nil
}

func (r *Request) parse(raw []byte) error {
	r.Raw = raw
	line, rest := cutLine(trimEmptyLines(raw))
	method, target, http10, err := parseRequestLine(line)
	if err != nil {
		return err
	}
	r.Method, r.Target = method, target
	f, err := r.parseFields(rest, http10)
	switch {
	case err != nil:
		return err
	case f.hidden:
		return errField
	case (f.coded || f.length > 0) && hasMixedLineEnds(trimEmptyLines(raw)):
		return errLineEnd
	case !f.coded:
		r.BodyLength = f.length
	case f.hasAmbiguousCoding(http10):
		return errCoding
	default:
		r.BodyLength = Chunked
	}
	return nil
}

func (r *Response) parseLine(line []byte) (http10 bool, err error) {
	n := len("HTTP/1.1")
	if len(line) <= n || !isVersion(line[:n]) || line[n] != ' ' {
		return false, errStatusLine
	}
	rest := trimSpace(line[n:])
	if len(rest) < 3 || (len(rest) > 3 && rest[3] != ' ') {
		return false, errStatusLine
	}
	status, ok := parseDecimal(rest[:3])
	if !ok || status < 100 {
		return false, errStatusLine
	}
	r.Status = int(status)
	return line[n-1] == '0', nil
}

func (r *Response) parse(raw []byte) error {
	r.Raw = raw
	line, rest := cutLine(trimEmptyLines(raw))
	http10, err := r.parseLine(line)
	if err != nil {
		return err
	}
	f, err := r.parseFields(rest, http10)
	r.Ambiguous = f.hidden || f.hasAmbiguousCoding(http10) || bytes.IndexByte(line, '\r') >= 0
	switch {
	case f.endsChunked && !http10:
		r.length = Chunked
	case f.coded || f.lengthText == nil:
		r.length = UntilClose
	default:
		r.length = f.length
	}
	return err
}

// framing collects the fields that determine where a message and its connection end.
type framing struct {
	length             int64
	lengthText         []byte
	coded, endsChunked bool
	timesChunked       int
	close, keepAlive   bool
	// hidden is set if a line that is no field could be taken for one that frames the message.
	hidden bool
}

func (f *framing) hasAmbiguousCoding(http10 bool) bool {
	return f.coded && (http10 || f.lengthText != nil || !f.endsChunked || f.timesChunked > 1)
}

func (h *Head) parseFields(b []byte, http10 bool) (f framing, err error) {
	for field, rest, regular := CutField(b); len(field.Name) > 0; field, rest, regular = CutField(rest) {
		switch {
		case !regular || field.Name[0] == ':':
			f.hidden = f.hidden || mentionsFraming(field.Name) || mentionsFraming(field.Value)
			continue
		case len(h.Fields) == MaxFields:
			return f, ErrTooLarge
		case field.Is("upgrade"):
			h.Upgrade = field.Value
		}
		h.Fields = append(h.Fields, field)
		if err := f.add(&field); err != nil {
			return f, err
		}
	}
	h.Close = f.closes(http10)
	return f, nil
}

func mentionsFraming(line []byte) bool {
	line = bytes.ToLower(line)
	return bytes.Contains(line, []byte("content-length")) || bytes.Contains(line, []byte("transfer-encoding"))
}

// hasMixedLineEnds reports whether only some lines end in CRLF. A server may take the others for parts of a value.
func hasMixedLineEnds(head []byte) bool {
	n := bytes.Count(head, []byte("\r\n"))
	return n > 0 && n != bytes.Count(head, []byte("\n"))
}

// closes reports whether the message is the last on its connection.
func (f *framing) closes(http10 bool) bool { return f.close || (http10 && !f.keepAlive) }

func (f *framing) add(field *Field) error {
	switch {
	case field.Is("content-length"):
		n, ok := parseDecimal(field.Value)
		// Two parsers could each believe another length, which allows request smuggling.
		conflicts := f.lengthText != nil && !bytes.Equal(f.lengthText, field.Value)
		if !ok || conflicts {
			return errLength
		}
		f.length, f.lengthText = n, field.Value
	case field.Is("transfer-encoding"):
		f.coded = true
		for coding := range bytes.SplitSeq(field.Value, comma) {
			f.endsChunked = equalFold(trimSpace(coding), "chunked")
			if f.endsChunked {
				f.timesChunked++
			}
		}
	case field.Is("connection"):
		f.addConnectionOptions(field.Value)
	}
	return nil
}

// addConnectionOptions records the value of a Connection header.
func (f *framing) addConnectionOptions(value []byte) {
	if string(value) == "keep-alive" { // the usual value is not worth splitting
		f.keepAlive = true
		return
	}
	for option := range bytes.SplitSeq(value, comma) {
		f.close = f.close || equalFold(trimSpace(option), "close")
		f.keepAlive = f.keepAlive || equalFold(trimSpace(option), "keep-alive")
	}
}

var comma = []byte(",")

func parseField(line []byte) (Field, bool) {
	n := TokenLength(line)
	if n == 0 || n == len(line) || line[n] != ':' || bytes.IndexByte(line, '\r') >= 0 || bytes.IndexByte(line, 0) >= 0 {
		return Field{}, false
	}
	return Field{line[:n], trimSpace(line[n+1:])}, true
}

func parseChunkSize(line []byte) (int64, bool) {
	size, _, _ := bytes.Cut(line, []byte(";"))
	n, err := strconv.ParseUint(string(bytes.TrimRight(size, " \t")), 16, 63)
	return int64(n), err == nil && bytes.IndexByte(line, '\r') < 0
}

// parseDecimal accepts only digits. It is several times as fast as package strconv.
func parseDecimal(b []byte) (n int64, ok bool) {
	for _, c := range b {
		digit := int64(c - '0')
		if digit > 9 || n > math.MaxInt64/10 || 10*n > math.MaxInt64-digit {
			return 0, false
		}
		n = 10*n + digit
	}
	return n, len(b) > 0
}

func isVersion(b []byte) bool {
	return len(b) == 8 && string(b[:7]) == "HTTP/1." && '0' <= b[7] && b[7] <= '9'
}

func hasControl(b []byte) bool {
	for _, c := range b {
		if c < ' ' {
			return true
		}
	}
	return false
}

func cutLine(b []byte) (line, rest []byte) {
	line, rest, _ = bytes.Cut(b, []byte("\n"))
	return bytes.TrimSuffix(line, []byte("\r")), rest
}

// cutFoldedLine is like cutLine, and includes the lines that continue the first (RFC 9112, section 5.2).
func cutFoldedLine(b []byte) (line, rest []byte, folded bool) {
	line, rest = cutLine(b)
	for len(rest) > 0 && (rest[0] == ' ' || rest[0] == '\t') {
		_, rest = cutLine(rest)
		line, folded = b[:len(b)-len(rest)], true
	}
	return line, rest, folded
}

func trimEmptyLines(b []byte) []byte {
	for {
		rest, ok := bytes.CutPrefix(bytes.TrimPrefix(b, []byte("\r")), []byte("\n"))
		if !ok {
			return b
		}
		b = rest
	}
}

func trimSpace(b []byte) []byte {
	for len(b) > 0 && (b[0] == ' ' || b[0] == '\t') {
		b = b[1:]
	}
	for len(b) > 0 && (b[len(b)-1] == ' ' || b[len(b)-1] == '\t') {
		b = b[:len(b)-1]
	}
	return b
}
