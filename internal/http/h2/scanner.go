package h2

import (
	"encoding/binary"
	"errors"

	"golang.org/x/net/http2"
)

// ErrMalformed reports input that cannot be followed. A [Scanner] or [Decoder] that has returned it must not be used again.
var ErrMalformed = errors.New("frame is malformed or too large")

// keptBufferBytes is the capacity up to which a Scanner reuses its buffer.
const keptBufferBytes = 4 << 10

// A Frame is a frame together with its CONTINUATION frames. Its slices are valid until the next call of its Scanner.
type Frame struct {
	Header
	// Size is the number of bytes that the frame has taken on the connection.
	Size int
	// Payload is nil for DATA. Of a frame with fields, it holds only the priority or the promised stream.
	Payload []byte
	// Block holds the compressed fields.
	Block []byte
	// Truncated is set if Payload and Block hold only the start of what was sent.
	Truncated bool
}

// Number returns the stream ID, error code or increment that starts the payload.
func (f *Frame) Number() uint32 { return binary.BigEndian.Uint32(f.Payload) & MaxStream }

// A Scanner follows the frames of one direction, which start after the client's preface. The zero value
// keeps no payloads.
type Scanner struct {
	// Keep limits the bytes that a Frame holds.
	Keep int
	// Accept, if set, is called with the header of each frame, and makes the input malformed if it returns false.
	Accept func(Header) bool
	// OnData, if set, receives the content of DATA frames, in pieces.
	OnData func(stream uint32, p []byte)

	frame Frame
	// latest is the header of the latest frame on the connection, which may be a CONTINUATION frame.
	latest Header
	// pending[:filled] is the start of the next header.
	pending [HeaderSize]byte
	filled  int
	// remaining counts the bytes that latest's payload still lacks. The last padding of them are padding.
	// padding is negative while the next byte is its length.
	remaining, padding int
	kept               []byte
}

// Scan consumes p up to the end of a frame, and returns that frame, or nil if p ends first.
func (s *Scanner) Scan(p []byte) (_ *Frame, rest []byte, _ error) {
	if s.remaining == 0 {
		n := copy(s.pending[s.filled:], p)
		s.filled, p = s.filled+n, p[n:]
		if s.filled < HeaderSize {
			return nil, nil, nil
		}
		if !s.begin(ParseHeader(s.pending[:])) {
			return nil, nil, ErrMalformed
		}
	}
	if s.padding < 0 && len(p) > 0 {
		s.padding, s.remaining, p = int(p[0]), s.remaining-1, p[1:]
		if s.padding+s.latest.prefixSize() > s.remaining {
			return nil, nil, ErrMalformed
		}
	}
	n := min(len(p), s.remaining)
	s.take(p[:min(n, s.contentLeft())])
	s.remaining -= n
	return s.finish(), p[n:], nil
}

// Skip passes over n bytes that were not seen, which must be 1 to [Scanner.Remaining]. It returns a frame as Scan does.
func (s *Scanner) Skip(n int) *Frame {
	s.frame.Truncated = s.frame.Truncated || s.contentLeft() > 0
	s.remaining, s.padding = s.remaining-n, max(s.padding, 0)
	return s.finish()
}

// Current returns the header of the frame that is being scanned, or was last.
func (s *Scanner) Current() Header { return s.latest }

// Remaining returns the number of bytes until the next header.
func (s *Scanner) Remaining() int { return s.remaining }

// IsIdle reports whether another frame may follow the input so far. None may interrupt a header block.
func (s *Scanner) IsIdle() bool { return s.filled+s.remaining == 0 && !s.isInBlock() }

// Buffered returns the bytes of memory that s holds.
func (s *Scanner) Buffered() int { return cap(s.kept) }

func (s *Scanner) isInBlock() bool {
	return s.latest.HasFields() && !s.latest.Flags.Has(http2.FlagHeadersEndHeaders)
}

func (s *Scanner) contentLeft() int { return max(s.remaining-max(s.padding, 0), 0) }

// begin starts the payload of a frame, and reports whether that frame may come next.
func (s *Scanner) begin(h Header) bool {
	continues := h.Type == http2.FrameContinuation
	if continues != s.isInBlock() || (continues && h.Stream != s.frame.Stream) {
		return false
	}
	if !continues {
		s.frame, s.kept = Frame{Header: h}, s.kept[:0]
	}
	s.frame.Size += HeaderSize + h.Length
	s.latest, s.filled, s.remaining, s.padding = h, 0, h.Length, 0
	if h.IsPadded() {
		s.padding = -1
	}
	return h.hasValidLength() && (s.Accept == nil || s.Accept(h))
}

// take handles the next bytes of a payload, which are no padding.
func (s *Scanner) take(p []byte) {
	switch {
	case s.latest.Type == http2.FrameData && s.OnData != nil && len(p) > 0:
		s.OnData(s.latest.Stream, p)
	case s.latest.Type != http2.FrameData && !s.frame.Truncated:
		room := s.Keep - len(s.kept)
		s.kept = append(s.kept, p[:min(len(p), room)]...)
		s.frame.Truncated = len(p) > room
	}
}

// finish returns the frame if it is complete.
func (s *Scanner) finish() *Frame {
	if !s.IsIdle() {
		return nil
	}
	f := &s.frame
	if f.HasFields() {
		prefix := min(f.prefixSize(), len(s.kept))
		f.Payload, f.Block = s.kept[:prefix], s.kept[prefix:]
	} else if f.Type != http2.FrameData {
		f.Payload = s.kept
	}
	if cap(s.kept) > keptBufferBytes {
		// An idle connection must not hold the buffer, so the frame does not stay in s.
		f, s.frame, s.kept = new(*f), Frame{}, nil
	}
	return f
}
