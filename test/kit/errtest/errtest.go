// Package errtest matches the errors of package errs in tests.
package errtest

import (
	"strings"

	"trivet/internal/errs"
	_ "trivet/test/kit/strict" // fails the run on a recovered panic or a blocked actor
)

// Is reports whether err matches want, which is "REASON" or "REASON: text". The
// message must contain text, which tells apart the errors that share a reason. An
// empty want matches only nil.
func Is(err error, want string) bool {
	e := errs.From(err)
	if e == nil {
		return want == ""
	}
	reason, text, _ := strings.Cut(want, ": ")
	return e.Reason == reason && strings.Contains(e.Message, text)
}
