package errs

import (
	"regexp"
	"strings"
)

var shellWord = regexp.MustCompile(`^[\w@%+:,./-]+$`)

// ShellQuote returns s as one word of a POSIX shell, for commands in hints.
func ShellQuote(s string) string {
	if shellWord.MatchString(s) {
		return s
	}
	return "'" + strings.ReplaceAll(s, "'", `'\''`) + "'"
}
