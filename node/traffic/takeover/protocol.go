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
	framePriority     = 2
	frameReset        = 3
	frameSettings     = 4
	framePushPromise  = 5
	framePing         = 6
	frameGoAway       = 7
	frameWindowUpdate = 8
	frameContinuation = 9

	flagEndHeaders = 0x4
)

// A frameHeader is the start of an HTTP/2 frame.
type frameHeader struct {
	length      int
	kind, flags byte
	stream      uint32
}

func parseFrameHeader(b []byte) frameHeader {
	return frameHeader{int(binary.BigEndian.Uint32(b) >> 8), b[3], b[4], binary.BigEndian.Uint32(b[5:])}
}

func (h frameHeader) hasFields() bool {
	return h.kind == frameHeaders || h.kind == framePushPromise || h.kind == frameContinuation
}

// isValid checks the streams, flags and fixed lengths of RFC 9113, section 6. Few other bytes pass.
func (h frameHeader) isValid() bool {
	ofStream, flags := h.stream != 0, byte(0)
	var valid bool
	switch h.kind {
	case frameData:
		valid, flags = ofStream, 0x9
	case frameHeaders, framePushPromise, frameContinuation:
		valid, flags = ofStream && h.length > 0, 0x2d
	case framePriority:
		valid = ofStream && h.length == 5
	case frameReset:
		valid = ofStream && h.length == 4
	case frameSettings:
		valid, flags = !ofStream && h.length%6 == 0, 0x1
	case framePing:
		valid, flags = !ofStream && h.length == 8, 0x1
	case frameGoAway:
		valid = !ofStream && h.length >= 8
	case frameWindowUpdate:
		valid = h.length == 4
	}
	return valid && h.flags&^flags == 0 && h.stream < 1<<31
}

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

// classifyFrame checks the header of a frame from an HTTP/2 client, which opens the odd streams.
func classifyFrame(header []byte) (length int, _ Kind) {
	switch h := parseFrameHeader(header); {
	case !h.isValid(), h.stream != 0 && h.stream%2 == 0:
		return h.length, Opaque
	case h.kind == frameData:
		return h.length, Stream
	default:
		return h.length, HTTP2
	}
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
