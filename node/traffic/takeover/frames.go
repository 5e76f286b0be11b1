//go:build linux

package takeover

import (
	"bytes"
	"time"

	"trivet/internal/http/http1"
	"trivet/node/traffic/sniff"
)

const (
	// maxOpened bounds the streams whose response a frameReader awaits.
	maxOpened = 64
	// settleTime is how long a caller may take to act on a response.
	settleTime = 100 * time.Millisecond
	// maxUnread is the number of consecutive segments without frames that show another protocol.
	maxUnread = 1000
)

// A frameChain follows the frames of one direction, from the first segment that starts like one.
type frameChain struct {
	following bool
	// header has the first filled bytes of a frame, of whose payload remaining bytes are still to come.
	header            [frameHeaderSize]byte
	filled, remaining int
	// inBlock is set between the frames of a header block, where no other may come.
	inBlock bool
}

// consume calls found for each frame that starts in a segment, until one is invalid.
func (c *frameChain) consume(data []byte, found func(frameHeader)) {
	for c.following = true; ; {
		skipped := min(c.remaining, len(data))
		n := copy(c.header[c.filled:], data[skipped:])
		c.remaining, c.filled, data = c.remaining-skipped, c.filled+n, data[skipped+n:]
		if c.filled < frameHeaderSize {
			return
		}
		h := parseFrameHeader(c.header[:])
		if !h.isValid() || c.inBlock != (h.kind == frameContinuation) {
			*c = frameChain{}
			return
		}
		c.filled, c.remaining, c.inBlock = 0, h.length, h.hasFields() && h.flags&flagEndHeaders == 0
		found(h)
	}
}

// A frameReader finds the ends of the server's frames, on a connection that it has joined in the middle.
type frameReader struct {
	input, output frameChain
	// opened has the HEADERS frames of the latest streams that the caller has opened.
	opened map[uint32]frameHeader
	// proven is set while output follows from the response to such a frame. A body may resemble
	// frames, but it does not answer them.
	proven bool
	// next is the sequence number after the output so far.
	next uint32
	// outputAt is when the server last wrote, and zero if the caller has since replied to all of it.
	outputAt time.Time
	// unread counts the segments since the last one that was followed.
	unread int
	// hopeless is set if the connection is not HTTP/2, or its caller has been told to go away.
	hopeless bool
}

func (r *frameReader) read(s sniff.Segment) {
	chain, found := &r.input, r.noteRequest
	if s.Direction == sniff.Output {
		chain, found, r.next = &r.output, r.noteResponse, s.Seq+uint32(len(s.Data))
		r.outputAt = s.Time
	} else if s.Unacked == 0 {
		r.outputAt = time.Time{}
	}
	if !chain.following && isOtherProtocol(s.Data) {
		r.hopeless = true
	}
	chain.consume(s.Data, found)
	r.unread++
	if chain.following {
		r.unread = 0
	}
	r.proven, r.hopeless = r.proven && r.output.following, r.hopeless || r.unread > maxUnread
}

// isOtherProtocol reports whether a segment starts an HTTP/1 message or a TLS record of data.
func isOtherProtocol(data []byte) bool {
	isRequest, _ := http1.Detect(data)
	return isRequest || bytes.HasPrefix(data, []byte("HTTP/1.")) || bytes.HasPrefix(data, []byte("\x17\x03\x03"))
}

func (r *frameReader) noteRequest(h frameHeader) {
	if h.kind != frameHeaders {
		return
	}
	if r.opened == nil || len(r.opened) == maxOpened {
		r.opened = map[uint32]frameHeader{}
	}
	r.opened[h.stream] = h
}

func (r *frameReader) noteResponse(h frameHeader) {
	request, isOpened := r.opened[h.stream]
	isEcho := h == request
	r.proven = r.proven || (h.kind == frameHeaders && isOpened && !isEcho)
	// A later GOAWAY must not name a higher stream (RFC 9113, section 6.8).
	r.hopeless = r.hopeless || h.kind == frameGoAway
}

// skip passes over bytes that were missed.
func (r *frameReader) skip(d sniff.Direction, n int) {
	chain := &r.input
	if d == sniff.Output {
		chain, r.next = &r.output, r.next+uint32(n)
	}
	if n <= chain.remaining {
		chain.remaining -= n
		return
	}
	// The gap may hide a GOAWAY, after which the caller opens no stream.
	*chain, r.opened, r.proven = frameChain{}, nil, false
}

// isAtBoundary reports whether a frame may follow the output so far.
func (r *frameReader) isAtBoundary() bool {
	return r.proven && !r.hopeless && r.output.filled+r.output.remaining == 0 && !r.output.inBlock
}

// isSettled reports whether the caller has acted on the output so far. It then has the fewest queued
// requests, which a GOAWAY may fail.
func (r *frameReader) isSettled(now time.Time) bool { return now.Sub(r.outputAt) >= settleTime }
