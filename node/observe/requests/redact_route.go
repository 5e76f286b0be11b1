package requests

import (
	"bytes"
	"strings"
)

const (
	maxSegments = 10
	// A longer segment, or one with more words, is a token or the title of an article.
	maxSegment, maxWords = 48, 5
)

// appendRoute appends the path of an HTTP request target to dst, with "{id}" for each segment
// that does not consist of words. truncated says that the end of target is missing.
func appendRoute(dst, target []byte, truncated bool) []byte {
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
			return append(dst, ellipsis...)
		}
		segment, _, _ = bytes.Cut(segment, []byte(";")) // as in ;jsessionid=
		dst = appendSegment(dst, segment)
	}
	return dst
}

func appendSegment(dst, segment []byte) []byte {
	if isName(segment) {
		return append(dst, segment...)
	}
	dst = append(dst, "{id}"...)
	if i := bytes.LastIndexByte(segment, '.'); i >= 0 && extensions[string(segment[i+1:])] {
		dst = append(dst, segment[i:]...)
	}
	return dst
}

func isName(segment []byte) bool {
	if len(segment) > maxSegment {
		return false
	}
	if isVersion(segment) {
		return true
	}
	words, start := 0, 0
	for i := 0; i <= len(segment); i++ {
		if i < len(segment) && !isSeparator(segment[i]) {
			continue
		}
		if !isWord(segment[start:i]) {
			return false
		}
		words, start = words+1, i+1
	}
	return words <= maxWords
}

// isVersion matches v1, v2.1 and v1beta2.
func isVersion(b []byte) bool {
	if len(b) < 2 || b[0] != 'v' || !isDigit(b[1]) {
		return false
	}
	b = b[2:]
	for _, stage := range []string{".", "alpha", "beta"} {
		if rest, ok := bytes.CutPrefix(b, []byte(stage)); ok {
			b = rest
		}
	}
	return len(b) == 0 || (len(b) == 1 && isDigit(b[0]))
}

// isWord tells words, also in camel case, from numbers and random letters.
func isWord(word []byte) bool {
	var upper, hex, consonants int
	for _, c := range word {
		if !isLetter(c) {
			return isVersion(word) || wordsWithDigits[string(word)]
		}
		lower := c | 0x20
		if c != lower {
			upper++
		}
		if lower <= 'f' {
			hex++
		}
		consonants++
		if isVowel(lower) {
			consonants = 0
		}
		if consonants > 6 {
			return false
		}
	}
	// A long run of hex letters, or many capitals, suggests an ID or a token.
	switch n := len(word); {
	case n >= 16:
		return hex < n && upper*10 < n*3 && (upper > 0 || n <= 32)
	case n >= 8:
		return hex < n && upper*5 < n*2
	}
	return true
}

var (
	wordsWithDigits = setOf("2fa a11y auth0 base64 e2e ec2 h2 http2 i18n ipv4 ipv6 k8s l10n md5 oauth1 oauth2 p2p s3 saml2 sha1 sha256 utf8 x509")
	extensions      = setOf("css csv gif gz htm html ico jpeg jpg js json m3u8 map mp3 mp4 pdf php png svg ts txt wasm webp woff woff2 xml zip")
)

func setOf(words string) map[string]bool {
	set := make(map[string]bool)
	for word := range strings.FieldsSeq(words) {
		set[word] = true
	}
	return set
}

func isSeparator(c byte) bool { return c == '-' || c == '_' || c == '.' }
func isVowel(c byte) bool {
	return c == 'a' || c == 'e' || c == 'i' || c == 'o' || c == 'u' || c == 'y'
}
func isDigit(c byte) bool  { return '0' <= c && c <= '9' }
func isLetter(c byte) bool { return 'a' <= c|0x20 && c|0x20 <= 'z' }
