// Package http1 finds the heads and boundaries of HTTP/1.x messages without changing
// their bytes, and without allocating per message.
//
// Requests are parsed strictly: any framing that two servers could read differently
// is an [*Error]. Responses may also use bare LF and folded lines, as clients accept
// both. Targets and field values are not interpreted beyond that.
package http1
