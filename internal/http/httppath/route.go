// Package httppath turns the paths of requests into routes, such as /orders/{id}.
package httppath

import "bytes"

const (
	maxSegments = 10
	// A longer segment, word of small letters, or word with digits is a token or free text.
	maxSegment, maxWord, maxMixedWord = 64, 24, 15
	// maxSuffix is the length of the longest file extension or custom method.
	maxSuffix = 16
)

// AppendRoute appends the path of an HTTP request target to dst, with "{id}" for each segment
// that is plainly an identifier. truncated says that the end of target is missing.
func AppendRoute(dst, target []byte, truncated bool) []byte {
	return AppendKnownRoute(dst, target, truncated, func([]byte) bool { return true })
}

// AppendKnownRoute is like [AppendRoute], but also hides the segments that are not known.
func AppendKnownRoute(dst, target []byte, truncated bool, known func(segment []byte) bool) []byte {
	path := target
	for _, end := range [...]byte{'?', '#'} {
		if i := bytes.IndexByte(path, end); i >= 0 {
			path, truncated = path[:i], false
		}
	}
	if string(path) == "*" {
		return append(dst, '*')
	}
	path, isPath := bytes.CutPrefix(path, []byte("/"))
	if !isPath {
		_, rest, absolute := bytes.Cut(path, []byte("://"))
		if !absolute {
			return dst // the host of a CONNECT
		}
		_, path, _ = bytes.Cut(rest, []byte("/"))
	}
	for n, more := 0, true; more; n++ {
		var segment []byte
		segment, path, more = bytes.Cut(path, []byte("/"))
		dst = append(dst, '/')
		if n == maxSegments || (truncated && !more) {
			return append(dst, "…"...)
		}
		segment, _, _ = bytes.Cut(segment, []byte(";")) // as in ;jsessionid=
		dst = appendSegment(dst, segment, known)
	}
	return dst
}

// appendSegment keeps the word after an identifier, as in {id}.json and {id}:cancel.
func appendSegment(dst, segment []byte, known func([]byte) bool) []byte {
	stem, suffix := segment, []byte(nil)
	i := bytes.LastIndexAny(segment, ".:")
	if i > 0 && isSuffix(segment[i+1:]) && known(segment[i+1:]) && !bytes.ContainsAny(segment, "@%") {
		stem, suffix = segment[:i], segment[i:]
	}
	if len(segment) > maxSegment || isIdentifier(stem) || !known(stem) {
		return append(append(dst, "{id}"...), suffix...)
	}
	return append(dst, segment...)
}

func isSuffix(b []byte) bool {
	return len(b) > 0 && len(b) <= maxSuffix && isLetter(b[0]) && !isIdentifier(b)
}

// isIdentifier matches what must stay out of the rows: numbers, UUIDs, random tokens, e-mail addresses
// and escaped text. Other values, such as names, are left to the reader, who sees how many a segment has.
func isIdentifier(b []byte) bool {
	var digits, capitals, run int
	var runHasDigit bool
	for _, c := range b {
		run++
		switch {
		case isDigit(c):
			digits, runHasDigit = digits+1, true
		case 'A' <= c && c <= 'Z':
			capitals++
		case c == '-' || c == '_' || c == '.' || c == ':' || c == '$' || c == '~':
			run, runHasDigit = 0, false
		case !isLetter(c):
			return true
		}
		if (run > maxMixedWord && runHasDigit) || (run > maxWord && capitals == 0) {
			return true
		}
	}
	// Names have few digits, as in sha256 or 2.0, and at most a capital for each word, as in getUserByID.
	isNumber := digits > 3 || (digits > 0 && digits == len(b))
	isRandom := len(b) >= 10 && 3*(capitals+2*digits-1) >= len(b)
	return isNumber || isRandom
}

func isDigit(c byte) bool  { return '0' <= c && c <= '9' }
func isLetter(c byte) bool { return 'a' <= c|0x20 && c|0x20 <= 'z' }
