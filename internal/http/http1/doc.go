// Package http1 finds the heads and boundaries of HTTP/1.x messages without changing
// their bytes, and without allocating per message.
//
// A request whose end two servers could find in different places is an [*Error]. Other oddities
// are accepted: bare LF ends a line of a head, and a line that is folded or no field is left out
// of the fields. Targets and field values are not interpreted.
package http1
