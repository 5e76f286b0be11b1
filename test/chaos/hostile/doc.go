// Package hostile attacks trivet's listeners as a caller without a grant can: with oversized,
// unfinished, repeated and slow requests, and with floods of HTTP/2 frames.
//
// It speaks the wire protocols itself, because trivet's clients would not misbehave. It
// judges nothing: package chaos checks what an attack leaves behind.
package hostile
