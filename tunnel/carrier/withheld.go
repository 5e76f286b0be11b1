package carrier

import (
	"path"
	"slices"
	"strings"
)

// Withholding is a message that lists the environment variables that a user may not read.
type Withholding interface {
	// GetExcludedVariables returns names.
	GetExcludedVariables() []string
	// GetWithheldVariables returns a policy's patterns.
	GetWithheldVariables() []string
}

// IsWithheld reports whether w hides the variable name. An invalid pattern hides every name.
func IsWithheld(name string, w Withholding) bool {
	if slices.Contains(w.GetExcludedVariables(), name) {
		return true
	}
	return slices.ContainsFunc(w.GetWithheldVariables(), func(pattern string) bool {
		ok, err := path.Match(pattern, strings.ReplaceAll(name, "/", "_")) // as in the state machine
		return ok || err != nil
	})
}
