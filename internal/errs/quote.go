package errs

import "trivet/internal/output/shell"

// ShellQuote returns s as one word of the user's shell, for commands in hints.
func ShellQuote(s string) string { return shell.Current().Quote(s) }
