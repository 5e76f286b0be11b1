package inspector

import (
	"strings"
	"unicode/utf8"

	"trivet/client/capture"
	"trivet/internal/http/httpbody"
)

const maxDecoded = httpbody.MaxDecoded

// listCodings returns the codings of a captured body in the order of application.
func listCodings(h capture.Fields) []string { return httpbody.ListCodings(h.Get) }

func isText(s string) bool {
	return utf8.ValidString(s) && !strings.ContainsFunc(s, func(r rune) bool { return r < ' ' && r != '\t' && r != '\n' && r != '\r' })
}

// trimPartialRune removes a character that truncation has split.
func trimPartialRune(s string) string {
	for i := max(0, len(s)-utf8.UTFMax+1); i < len(s); i++ {
		if !utf8.FullRuneInString(s[i:]) {
			return s[:i]
		}
	}
	return s
}
