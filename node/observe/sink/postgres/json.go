package postgres

import (
	"bytes"
	"encoding/json"
	"strconv"
	"unicode/utf16"
	"unicode/utf8"

	"trivet/node/observe/sink"
)

// These limits are well within those of PostgreSQL's stack and numeric type.
const maxJSONDepth, maxNumberLength, maxExponentDigits = 500, 1000, 3

// appendJSON appends a document for a jsonb column. A document that PostgreSQL might reject
// would block the export forever, so it becomes a JSON string with the same text.
func appendJSON(dst, doc []byte) []byte {
	if !utf8.Valid(doc) || !json.Valid(doc) || !fitsJSONB(doc) {
		doc, _ = json.Marshal(string(sink.AppendText(nil, doc))) // a string cannot fail
	}
	return append(dst, doc...)
}

// fitsJSONB reports whether jsonb certainly accepts a valid JSON document.
func fitsJSONB(doc []byte) bool {
	ok := true
	for depth := 0; ok && len(doc) > 0; {
		c := doc[0]
		doc = doc[1:]
		switch {
		case c == '"':
			doc, ok = skipString(doc)
		case c == '[' || c == '{':
			depth++
			ok = depth <= maxJSONDepth
		case c == ']' || c == '}':
			depth--
		case '0' <= c && c <= '9':
			// The document is valid, so it is enough to measure the number and its exponent.
			exponent := bytes.TrimLeft(bytes.TrimLeft(doc, "0123456789."), "eE+-")
			rest := bytes.TrimLeft(exponent, "0123456789")
			ok = len(doc)-len(rest) < maxNumberLength && len(exponent)-len(rest) <= maxExponentDigits
			doc = rest
		}
	}
	return ok
}

// skipString returns the text after the closing quote. ok is false if the string
// contains NUL or an unpaired surrogate.
func skipString(s []byte) (rest []byte, ok bool) {
	for s[0] != '"' {
		r := escapedRune(s)
		switch {
		case r == 0, utf16.IsSurrogate(r) && utf16.DecodeRune(r, escapedRune(s[6:])) == utf8.RuneError:
			return nil, false
		case utf16.IsSurrogate(r):
			s = s[12:]
		case s[0] == '\\':
			s = s[2:]
		default:
			s = s[1:]
		}
	}
	return s[1:], true
}

// escapedRune returns the value of a leading \uXXXX, or -1.
func escapedRune(s []byte) rune {
	if s[0] != '\\' || s[1] != 'u' {
		return -1
	}
	n, _ := strconv.ParseUint(string(s[2:6]), 16, 16) // the document is valid
	return rune(n)
}
