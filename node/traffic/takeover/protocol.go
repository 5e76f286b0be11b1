//go:build linux

package takeover

import "encoding/binary"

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

// Frame layout and types from RFC 9113.
const (
	frameHeaderSize = 9

	frameData         = 0
	frameHeaders      = 1
	frameReset        = 3
	frameSettings     = 4
	framePing         = 6
	frameWindowUpdate = 8

	flagEndHeaders = 0x4
)

// classify returns the kind of a segment of size bytes that begins with start.
func classify(start []byte, size int) Kind {
	if isWebSocketFrame(start) {
		return Stream
	}
	kind := Opaque
	for at := 0; at < size; {
		if at+frameHeaderSize > len(start) {
			if len(start) == size {
				return Opaque // the segment ends inside a frame header
			}
			break
		}
		length, frame := classifyFrame(start[at:])
		at += frameHeaderSize + length
		// Only DATA is large enough to continue in the next segment as a rule.
		if frame == Opaque || (frame == HTTP2 && at > size) {
			return Opaque
		}
		kind = max(kind, frame)
	}
	return kind
}

// classifyFrame checks the header of a frame from an HTTP/2 client.
func classifyFrame(header []byte) (length int, _ Kind) {
	length = int(binary.BigEndian.Uint32(header) >> 8)
	flags, stream := header[4], binary.BigEndian.Uint32(header[5:])
	// Clients open the odd streams. The flags and fixed lengths are those of RFC 9113, section 6.
	ofClient := stream%2 == 1 && stream < 1<<31
	var valid bool
	switch header[3] {
	case frameData:
		if ofClient && flags&^0x9 == 0 && length <= 1<<14 {
			return length, Stream
		}
	case frameHeaders:
		valid = ofClient && flags&^0x29 == flagEndHeaders && length > 0
	case frameReset:
		valid = ofClient && flags == 0 && length == 4
	case frameSettings:
		// Only an acknowledgment is expected on an established connection.
		valid = stream == 0 && flags == 1 && length == 0
	case framePing:
		valid = stream == 0 && flags <= 1 && length == 8
	case frameWindowUpdate:
		valid = (ofClient || stream == 0) && flags == 0 && length == 4
	}
	if valid {
		return length, HTTP2
	}
	return length, Opaque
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
