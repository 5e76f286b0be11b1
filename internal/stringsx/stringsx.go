// Package stringsx holds the functions on strings that package strings lacks.
package stringsx

import (
	"strings"
	"unicode/utf8"
)

const ellipsis = "…"

// Truncate returns s as valid UTF-8, which protobuf requires, of at most limit bytes. It replaces
// invalid bytes with U+FFFD. A result that was cut ends with an ellipsis, and does not keep s in
// memory. limit must be at least 3, the size of the ellipsis.
//
// The FSM stores results of Truncate, so servers of different versions must agree on them.
func Truncate(s string, limit int) string {
	s = strings.ToValidUTF8(s, string(utf8.RuneError))
	if len(s) <= limit {
		return s
	}
	end := limit - len(ellipsis)
	for !utf8.RuneStart(s[end]) {
		end--
	}
	return s[:end] + ellipsis
}
