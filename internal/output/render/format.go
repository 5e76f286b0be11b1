package render

import (
	"fmt"
	"slices"
	"strings"

	"trivet/internal/config"
)

// Format is an output format. The zero value is Table.
type Format int

// The output formats.
const (
	// Table is human-readable text in aligned columns.
	Table Format = iota
	// Wide is Table with additional columns.
	Wide
	// JSON is one indented document.
	JSON
	// YAML has the same structure as JSON.
	YAML
	// JSONL is one line of JSON for each list item or event.
	JSONL
)

var formatNames = []string{Table: "table", Wide: "wide", JSON: "json", YAML: "yaml", JSONL: "jsonl"}

// ParseFormat parses a format name. Its error suggests the closest valid name.
func ParseFormat(name string) (Format, error) {
	if i := slices.Index(formatNames, name); i >= 0 {
		return Format(i), nil
	}
	hint := "use one of: " + strings.Join(formatNames, ", ")
	if suggestion := config.Closest(name, formatNames); suggestion != "" {
		hint = fmt.Sprintf("did you mean %s? use one of: %s", suggestion, strings.Join(formatNames, ", "))
	}
	return Table, Usagef("unknown output format %q", name).WithHint("%s", hint)
}

// String returns the format's name.
func (f Format) String() string { return formatNames[f] }

// Structured reports whether f is machine-readable.
func (f Format) Structured() bool { return f == JSON || f == YAML || f == JSONL }
