//go:build linux

package takeover

import (
	"bytes"
	"time"

	"golang.org/x/net/http2"

	"trivet/internal/http/h2"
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
	frames    h2.Scanner
}

// consume calls found for each frame that ends in a segment, until one is unusual.
func (c *frameChain) consume(data []byte, found func(h2.Header)) {
	c.following, c.frames.Accept = true, h2.Header.IsUsual
	for len(data) > 0 {
		frame, rest, err := c.frames.Scan(data)
		if err != nil {
			*c = frameChain{}
			return
		}
		if frame != nil {
			found(frame.Header)
		}
		data = rest
	}
}

// A frameReader finds the ends of the server's frames, on a connection that it has joined in the middle.
type frameReader struct {
	input, output frameChain
	// opened has the HEADERS frames of the latest streams that the caller has opened.
	opened map[uint32]h2.Header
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

func (r *frameReader) noteRequest(h h2.Header) {
	if h.Type != http2.FrameHeaders {
		return
	}
	if r.opened == nil || len(r.opened) == maxOpened {
		r.opened = map[uint32]h2.Header{}
	}
	r.opened[h.Stream] = h
}

func (r *frameReader) noteResponse(h h2.Header) {
	request, isOpened := r.opened[h.Stream]
	isEcho := h == request
	r.proven = r.proven || (h.Type == http2.FrameHeaders && isOpened && !isEcho)
	// A later GOAWAY must not name a higher stream (RFC 9113, section 6.8).
	r.hopeless = r.hopeless || h.Type == http2.FrameGoAway
}

// skip passes over bytes that were missed.
func (r *frameReader) skip(d sniff.Direction, n int) {
	chain, found := &r.input, r.noteRequest
	if d == sniff.Output {
		chain, found, r.next = &r.output, r.noteResponse, r.next+uint32(n)
	}
	if 0 < n && n <= chain.frames.Remaining() {
		if frame := chain.frames.Skip(n); frame != nil {
			found(frame.Header)
		}
		return
	}
	// The gap may hide a GOAWAY, after which the caller opens no stream.
	*chain, r.opened, r.proven = frameChain{}, nil, false
}

// isAtBoundary reports whether a frame may follow the output so far.
func (r *frameReader) isAtBoundary() bool {
	return r.proven && !r.hopeless && r.output.frames.IsIdle()
}

// isSettled reports whether the caller has acted on the output so far. It then has the fewest queued
// requests, which a GOAWAY may fail.
func (r *frameReader) isSettled(now time.Time) bool { return now.Sub(r.outputAt) >= settleTime }
