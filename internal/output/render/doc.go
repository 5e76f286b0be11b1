// Package render formats the results and errors of CLI commands as tables, JSON,
// JSON lines or YAML, and maps errors to exit codes. The console shares its cell
// formats and usage errors.
//
// Only results are written to [Printer.Out], so that it can be piped. JSON output
// is stable, although fields may be added; lists have the form
// {"items":[...],"revision":N}. An error is printed to [Printer.Err] as a message
// and an optional hint, or as {"error":{...}} in structured formats.
//
// Control characters in table cells, notes and errors are replaced, and control characters in
// JSON and YAML are escaped, so that untrusted text cannot manipulate the terminal.
package render
