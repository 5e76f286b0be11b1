//go:build linux

package takeover

import (
	"bytes"

	"trivet/internal/http/http1"
)

// A position says what is known about a point in a caller's bytes.
type position uint8

const (
	unknownPosition position = iota
	insideRequest
	betweenRequests
)

// A follower finds the requests in the copies of what has passed to a server. The copies have
// only the start of each request, which is enough where its length is declared.
type follower struct {
	// following is set while scanner has consumed all bytes from some request up to next.
	following bool
	scanner   http1.Scanner
	next      uint32
	// confirmed is set once the server has answered at the end of a followed request. Until then,
	// that request may have been the content of another.
	confirmed bool
	// head has the bytes of the current request until its head is complete.
	head []byte
}

// locate returns the position of s, and skips the bytes before it that were not copied.
func (f *follower) locate(s *segment) position {
	for f.following && int32(s.Seq-f.next) > 0 {
		if f.scanner.Part() != http1.Body {
			*f = follower{}
			break
		}
		_, n := f.scanner.Skip(int(s.Seq - f.next))
		f.next += uint32(n)
	}
	switch {
	case !f.following:
		return unknownPosition
	case s.Seq != f.next || !f.scanner.IsIdle():
		return insideRequest
	}
	f.confirmed = f.confirmed || s.has(flagAnswered)
	return betweenRequests
}

// follow consumes a segment that has passed, and calls found for each head that ends in it. The
// head is nil if it is invalid.
func (f *follower) follow(s *segment, found func(*http1.Request)) {
	if f.locate(s) == unknownPosition {
		if !s.has(flagFirst) {
			return
		}
		f.following, f.next = true, s.Seq
	}
	data := s.data[min(int(f.next-s.Seq), len(s.data)):] // a retransmission repeats some
	f.next += uint32(len(data))
	for len(data) > 0 {
		inHead := f.scanner.IsIdle() || f.head != nil
		token, rest := f.scanner.Scan(data)
		if inHead {
			f.head = append(f.head, data[:len(data)-len(rest)]...)
		}
		data = rest
		if token == http1.Invalid || len(f.head) > http1.MaxHead {
			*f = follower{}
			return
		}
		if hasHead(f.head) {
			found(parseHead(f.head))
			f.head = nil
		}
	}
}

// hasHead reports whether b includes the end of a head.
func hasHead(b []byte) bool {
	b = bytes.TrimLeft(b, "\r\n")
	return bytes.Contains(b, []byte("\n\r\n")) || bytes.Contains(b, []byte("\n\n"))
}

// parseHead returns the request at the start of b, or nil.
func parseHead(b []byte) *http1.Request {
	req := new(http1.Request)
	if http1.NewReader(bytes.NewReader(b)).ReadRequest(req) != nil {
		return nil
	}
	return req
}
