package httppath

import (
	"bytes"
	"crypto/sha256"
	"encoding/hex"
	"strings"
)

const (
	// maxName limits a segment that is shown, in bytes. Ten of them fit into the column route.
	maxName = 96
	// maxSuffix is the length of the longest file extension or custom method.
	maxSuffix = 24
	// maxNameDigits is the number of digits that a name can have in a row, as in sha256.
	maxNameDigits = 3

	labelStart, labelEnd = "{~", "}"
	// A label has labelBytes of a hash, and from longSecret bytes of text one more. So few bytes leave
	// millions of candidates for eight random letters.
	labelBytes, longSecret = 2, 16
)

// A kind says what a route shows of a text.
type kind uint8

const (
	// name is shown.
	name kind = iota
	// identifier becomes [ID].
	identifier
	// unsure becomes a label.
	unsure
	// token is random. A [Namer] decides whether it is unsure or an identifier.
	token
)

// A segment is the text between two slashes. Its kind applies to value, and the text around that is shown.
type segment struct {
	before, value, after []byte
	kind                 kind
}

// parseSegment keeps the words around a value, as in {id}.json, {id}:cancel, Products({id}) and order-{id}.
func parseSegment(text []byte) segment {
	if bytes.IndexByte(text, '@') >= 0 {
		return segment{value: text, kind: identifier}
	}
	if i := bytes.IndexByte(text, '('); i > 0 && text[len(text)-1] == ')' && classify(text[:i]) == name {
		return parseCall(text, i+1)
	}
	s := segment{value: text}
	if i := max(bytes.LastIndexByte(text, '.'), bytes.LastIndexByte(text, ':')); i > 0 && isSuffix(text[i+1:]) {
		s.value, s.after = text[:i], text[i:]
	}
	s.kind = classify(s.value)
	if s.kind == name || s.kind == identifier || !isDigit(s.value[len(s.value)-1]) {
		return s
	}
	return s.cutNumber()
}

// cutNumber makes a long number at the end of s its value, if words come before it.
func (s segment) cutNumber() segment {
	words := bytes.TrimRight(s.value, "0123456789-_.")
	if countDigits(s.value[len(words):]) <= maxNameDigits {
		return s
	}
	number := len(words) + bytes.IndexAny(s.value[len(words):], "0123456789")
	switch isApart := number > len(words); {
	case !isApart:
		s.kind = token // only recurrence tells the route form1099 from the ID user1099
	case classify(words) == name:
		s.before, s.value, s.kind = s.value[:number], s.value[number:], identifier
	}
	return s
}

// parseCall parses a segment of OData, such as Products(17), whose arguments begin at an index.
func parseCall(text []byte, arguments int) segment {
	s := segment{before: text[:arguments], value: text[arguments : len(text)-1], after: text[len(text)-1:]}
	if len(s.value) > 0 {
		s.kind = identifier
	}
	return s
}

func (s segment) appendTo(dst []byte) []byte {
	dst = append(dst, s.before...)
	switch s.kind {
	case name:
		dst = append(dst, s.value...)
	case identifier:
		dst = append(dst, ID...)
	default:
		dst = append(appendHash(append(dst, labelStart...), s.value), labelEnd...)
	}
	return append(dst, s.after...)
}

// appendHash appends the digits of a text's label. Stored rows and users' commands depend on them.
func appendHash(dst, text []byte) []byte {
	sum, size := sha256.Sum256(text), labelBytes
	if len(text) >= longSecret {
		size++
	}
	return hex.AppendEncode(dst, sum[:size])
}

// WithoutLabel returns a segment of a route with [ID] in place of its label, and whether it has one.
func WithoutLabel(text string) (string, bool) {
	if !strings.HasPrefix(text, labelStart) {
		return text, false
	}
	_, after, _ := strings.Cut(text, labelEnd)
	return ID + after, true
}

func isSuffix(b []byte) bool {
	return len(b) > 0 && len(b) <= maxSuffix && isLetter(b[0]) && classify(b) == name
}

func classify(text []byte) kind {
	switch {
	case len(text) == 0:
		return name
	case isNumber(text), isUUID(text), bytes.IndexByte(text, '*') >= 0: // an asterisk marks what is masked
		return identifier
	case len(text) > maxName, isHash(text), isJumbled(text):
		return token
	}
	return weighWords(text)
}

// isNumber matches numbers, dates and the like, but not a version such as 2.0.
func isNumber(text []byte) bool {
	digits := 0
	for _, c := range text {
		switch {
		case isDigit(c):
			digits++
		case strings.IndexByte("-_.,:+ ", c) < 0:
			return false
		}
	}
	return digits == len(text) || digits > maxNameDigits
}

func isUUID(text []byte) bool {
	const length, firstDash, lastDash = 36, 8, 23
	return len(text) == length && text[firstDash] == '-' && text[lastDash] == '-' && isHex(text[:firstDash]) && isHex(text[lastDash+1:])
}

// isHash matches hexadecimal text, of which much can be pronounced. It spares words such as facade.
func isHash(text []byte) bool {
	const minHash, maxHexWord = 6, 7
	return len(text) >= minHash && isHex(text) && (len(text) > maxHexWord || countDigits(text) > 0)
}

// isJumbled reports whether capitals, digits and the rest alternate too often for words. It finds
// most long tokens at far less cost than weighWords.
func isJumbled(text []byte) bool {
	const minJumbled = 16
	if len(text) < minJumbled {
		return false
	}
	changes := 0
	for i, c := range text[1:] {
		if isCapital(c) != isCapital(text[i]) || isDigit(c) != isDigit(text[i]) {
			changes++
		}
	}
	return 2*changes > len(text)
}

func countDigits(text []byte) (n int) {
	for _, c := range text {
		if isDigit(c) {
			n++
		}
	}
	return n
}

func isHex(text []byte) bool {
	for _, c := range text {
		if !isDigit(c) && (toSmall(c) < 'a' || toSmall(c) > 'f') {
			return false
		}
	}
	return true
}

func isDigit(c byte) bool   { return '0' <= c && c <= '9' }
func isCapital(c byte) bool { return 'A' <= c && c <= 'Z' }
func isLetter(c byte) bool  { return 'a' <= toSmall(c) && toSmall(c) <= 'z' }

// toSmall returns the small form of an ASCII letter. No other byte yields a letter.
func toSmall(c byte) byte { return c | ('a' - 'A') }
