//go:build linux

package takeover

import (
	"golang.org/x/net/http2"

	"trivet/internal/http/h2"
)

// A Kind classifies a segment that a caller has sent. Greater values say more.
type Kind uint8

const (
	// Silent is the kind of a connection whose caller has sent nothing.
	Silent Kind = iota
	// Opaque is TLS, another protocol, or the middle of a message.
	Opaque
	// Stream is a message of a WebSocket or of an open HTTP/2 stream.
	Stream
	// HTTP2 is a sequence of HTTP/2 frames that no other protocol resembles.
	HTTP2
	// Request is the start of an HTTP/1 request.
	Request
)

// classify returns the kind of a segment of size bytes that begins with start.
func classify(start []byte, size int) Kind {
	if isWebSocketFrame(start) {
		return Stream
	}
	if !h2.AreFrames(start) {
		return Opaque
	}
	kind, end := Stream, 0
	for h := range h2.Frames(start) {
		end += h2.HeaderSize + h.Length
		switch {
		case h.Type == http2.FrameData:
		case end > size:
			return Opaque // only DATA is large enough to continue in the next segment as a rule
		default:
			kind = HTTP2
		}
	}
	if len(start) == size && end < size {
		return Opaque // the segment ends inside a frame header
	}
	return kind
}

// isWebSocketFrame reports whether b starts with a masked data, ping or pong frame of
// RFC 6455, which may be compressed.
func isWebSocketFrame(b []byte) bool {
	const final, compressed, masked = 0x80, 0x40, 0x80
	if len(b) < 6 || b[1]&masked == 0 {
		return false
	}
	opcode := b[0] &^ (final | compressed)
	return opcode == 1 || opcode == 2 || opcode == 9 || opcode == 10
}
