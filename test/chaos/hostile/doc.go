// Package hostile attacks trivet's listeners as a tenant can: with oversized, unfinished,
// repeated and slow requests, floods of HTTP/2 frames, and a carrier that breaks the rules.
//
// It speaks the wire protocols itself, because trivet's clients would not misbehave. It
// judges nothing: package chaos checks what an attack costs everybody else.
package hostile
