// Package redact reduces URLs and SQL statements to their shapes, which group well and hold
// no secrets. Input may be truncated or malformed; where its meaning is in doubt, the output
// ends in [Ellipsis]. Output is valid UTF-8 of bounded length.
package redact

// Ellipsis ends a text whose rest is left out.
const Ellipsis = "…"
