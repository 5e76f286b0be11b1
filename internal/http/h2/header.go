package h2

import (
	"encoding/binary"
	"iter"

	"golang.org/x/net/http2"
)

// Sizes and defaults of RFC 9113, in bytes.
const (
	HeaderSize       = 9
	SettingSize      = 6
	DefaultFrameSize = 16 << 10
	DefaultTableSize = 4096

	streamIDSize, prioritySize, pingSize, goAwaySize = 4, 5, 8, 8
)

// MaxStream is the highest ID of a stream.
const MaxStream = 1<<31 - 1

// A Header is the start of a frame (RFC 9113, section 4.1).
type Header struct {
	// Length is that of the payload, with its padding.
	Length int
	Type   http2.FrameType
	Flags  http2.Flags
	Stream uint32
	// reserved is the bit before Stream, which a receiver ignores.
	reserved bool
}

// ParseHeader returns the header that starts b, which must have [HeaderSize] bytes.
func ParseHeader(b []byte) Header {
	stream := binary.BigEndian.Uint32(b[5:])
	return Header{
		Length: int(binary.BigEndian.Uint32(b) >> 8), Type: http2.FrameType(b[3]), Flags: http2.Flags(b[4]),
		Stream: stream & MaxStream, reserved: stream > MaxStream,
	}
}

// Append appends the encoding of h to b.
func (h Header) Append(b []byte) []byte {
	b = binary.BigEndian.AppendUint32(b, uint32(h.Length)<<8|uint32(h.Type))
	return binary.BigEndian.AppendUint32(append(b, byte(h.Flags)), h.Stream)
}

// HasFields reports whether the frame carries a header block, or a part of one.
func (h Header) HasFields() bool {
	return h.Type == http2.FrameHeaders || h.Type == http2.FramePushPromise || h.Type == http2.FrameContinuation
}

// EndsStream reports whether the frame is its sender's last on the stream.
func (h Header) EndsStream() bool {
	return (h.Type == http2.FrameData || h.Type == http2.FrameHeaders) && h.Flags.Has(http2.FlagDataEndStream)
}

// IsAck reports whether a SETTINGS or PING frame acknowledges another.
func (h Header) IsAck() bool { return h.Flags.Has(http2.FlagSettingsAck) }

// IsPadded reports whether the payload starts with the length of its padding.
func (h Header) IsPadded() bool {
	mayPad := h.Type == http2.FrameData || h.Type == http2.FrameHeaders || h.Type == http2.FramePushPromise
	return mayPad && h.Flags.Has(http2.FlagDataPadded)
}

// prefixSize returns the bytes between the length of the padding and a header block.
func (h Header) prefixSize() int {
	switch {
	case h.Type == http2.FramePushPromise:
		return streamIDSize
	case h.Type == http2.FrameHeaders && h.Flags.Has(http2.FlagHeadersPriority):
		return prioritySize
	}
	return 0
}

// hasValidLength reports whether the payload can have the parts that the frame's type and flags demand.
func (h Header) hasValidLength() bool {
	switch h.Type {
	case http2.FrameRSTStream, http2.FrameWindowUpdate:
		return h.Length == streamIDSize
	case http2.FramePriority:
		return h.Length == prioritySize
	case http2.FramePing:
		return h.Length == pingSize
	case http2.FrameGoAway:
		return h.Length >= goAwaySize
	case http2.FrameSettings:
		return h.Length%SettingSize == 0
	}
	if h.IsPadded() {
		return h.Length > h.prefixSize()
	}
	return h.Length >= h.prefixSize()
}

// IsUsual reports whether h has the type, flags, stream and length of a frame that real peers send.
// Few other bytes pass, so it is the test for a reader that does not know where frames start.
func (h Header) IsUsual() bool {
	const maxData, maxBlock, maxControl = 1 << 20, 64 << 10, 4 << 10
	// Clients open the odd streams, and hardly any server pushes.
	placed, flags, maxLength := h.Stream%2 == 1, http2.Flags(0), maxControl
	switch h.Type {
	case http2.FrameData:
		flags, maxLength = http2.FlagDataEndStream|http2.FlagDataPadded, maxData
	case http2.FrameHeaders, http2.FramePushPromise, http2.FrameContinuation:
		flags = http2.FlagHeadersEndStream | http2.FlagHeadersEndHeaders | http2.FlagHeadersPadded | http2.FlagHeadersPriority
		placed, maxLength = placed && h.Length > 0, maxBlock
	case http2.FramePriority, http2.FrameRSTStream:
	case http2.FrameSettings, http2.FramePing:
		placed, flags = h.Stream == 0, http2.FlagSettingsAck
	case http2.FrameGoAway:
		placed = h.Stream == 0
	case http2.FrameWindowUpdate:
		placed = placed || h.Stream == 0
	default:
		return false
	}
	return placed && !h.reserved && h.Flags&^flags == 0 && h.Length <= maxLength && h.hasValidLength()
}

// Frames returns the frames whose headers are in b, which must start with one. The last payload may be cut.
func Frames(b []byte) iter.Seq2[Header, []byte] {
	return func(yield func(Header, []byte) bool) {
		for rest := b; len(rest) >= HeaderSize; {
			h := ParseHeader(rest)
			end := min(HeaderSize+h.Length, len(rest))
			if !yield(h, rest[HeaderSize:end]) {
				return
			}
			rest = rest[end:]
		}
	}
}

// AreFrames reports whether b looks like a series of frames, of which the last may be cut.
func AreFrames(b []byte) bool {
	for h := range Frames(b) {
		if !h.IsUsual() {
			return false
		}
	}
	return len(b) >= HeaderSize
}

// Content returns the data or the header block in the payload of a frame, which may be cut.
func (h Header) Content(payload []byte) []byte {
	start, end := h.prefixSize(), h.Length
	if h.IsPadded() && len(payload) > 0 {
		start, end = start+1, end-int(payload[0])
	}
	end = max(min(end, len(payload)), 0)
	return payload[min(start, end):end]
}
