package httproute

import (
	"bytes"
	"context"
	"net"
	"net/http"
	"slices"
	"sync"
	"time"

	"golang.org/x/net/http2"

	"trivet/internal/http/http1"
	"trivet/tunnel"
)

// A Follower watches the bytes of a connection that is not routed, to tell when its server can be replaced.
// The zero value is ready, and it is safe for concurrent use.
type Follower struct {
	mu sync.Mutex
	// mu guards the remaining fields.
	protocol protocol
	// greeted is set if the server has spoken before the caller.
	greeted bool

	requests, responses http1.Scanner
	// pending says for each request without a final response whether its method is HEAD.
	pending []bool

	fromCaller, fromServer frameScanner
	open                   map[uint32]struct{}
	lastStream             uint32
}

// Output receives what the caller sends.
func (f *Follower) Output(p []byte) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.protocol == protocolNone {
		f.identify(p)
	}
	switch f.protocol {
	case protocolHTTP1:
		f.scan(&f.requests, p, f.onRequest)
	case protocolHTTP2:
		f.fromCaller.scan(p, f.onCallerFrame)
	}
}

// Input receives what the server sends.
func (f *Follower) Input(p []byte) {
	f.mu.Lock()
	defer f.mu.Unlock()
	switch f.protocol {
	case protocolHTTP1:
		f.scan(&f.responses, p, f.onResponse)
	case protocolNone:
		f.greeted = true
		fallthrough
	case protocolHTTP2:
		f.fromServer.scan(p, f.onServerFrame)
	}
}

// Detach completes the interface carrier.Observer.
func (*Follower) Detach(bool) bool { return false }

func (f *Follower) identify(first []byte) {
	switch {
	case bytes.HasPrefix(first, []byte(http2Preface)):
		f.protocol, f.fromCaller.remaining, f.open = protocolHTTP2, len(http2Preface), map[uint32]struct{}{}
	case f.greeted:
		f.protocol = protocolOther
	default:
		f.protocol, f.responses.Responses = protocolHTTP1, true
	}
}

func (f *Follower) scan(s *http1.Scanner, p []byte, follows func(http1.Token) bool) {
	for len(p) > 0 {
		var token http1.Token
		token, p = s.Scan(p)
		if token == http1.Invalid || !follows(token) {
			f.protocol = protocolOther
			return
		}
	}
}

func (f *Follower) onRequest(token http1.Token) bool {
	if token != http1.Start {
		return true
	}
	f.pending = append(f.pending, string(f.requests.Method) == http.MethodHead)
	return len(f.pending) <= maxPipelined && string(f.requests.Method) != http.MethodConnect
}

func (f *Follower) onResponse(token http1.Token) bool {
	switch status := f.responses.Status; {
	case len(f.pending) == 0, status == http.StatusSwitchingProtocols:
		return false
	case token == http1.Start && f.pending[0]:
		f.responses.OmitBody()
	case token == http1.End && status >= http.StatusOK:
		f.pending = slices.Delete(f.pending, 0, 1)
		return !f.responses.Closes()
	}
	return true
}

func (f *Follower) onCallerFrame(header *frame) {
	switch {
	case header.kind == http2.FrameRSTStream:
		delete(f.open, header.stream)
	case header.kind != http2.FrameHeaders || header.stream <= f.lastStream:
	case len(f.open) < maxDivertedStreams:
		f.open[header.stream], f.lastStream = struct{}{}, header.stream
	default:
		f.protocol = protocolOther
	}
}

func (f *Follower) onServerFrame(header *frame) {
	if header.kind == http2.FrameRSTStream || header.endsStream() {
		delete(f.open, header.stream)
	}
}

// IsIdle reports whether the connection is certain to be between exchanges.
func (f *Follower) IsIdle() bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	switch f.protocol {
	case protocolNone:
		return !f.greeted
	case protocolHTTP1:
		return len(f.pending) == 0 && f.requests.IsIdle() && f.responses.IsIdle()
	case protocolHTTP2:
		return len(f.open) == 0 && f.fromServer.isBetweenFrames()
	}
	return false
}

// Dismiss ends conn, whose server is gone, unless another server can take it from here. It reports whether it has.
//
// HTTP/2 has state that the next server would lack. Its caller is told which streams it may send again.
func (f *Follower) Dismiss(ctx context.Context, conn net.Conn) bool {
	idle := f.IsIdle()
	f.mu.Lock()
	defer f.mu.Unlock()
	switch {
	case f.protocol == protocolHTTP2 && f.fromServer.isBetweenFrames():
		_ = conn.SetWriteDeadline(time.Now().Add(lingerTimeout))
		_ = http2.NewFramer(conn, nil).WriteGoAway(f.lastStream, http2.ErrCodeNo, nil) // the close follows in any case
		(&serveState{caller: conn}).closeCaller(ctx)
	case idle:
		return false
	default:
		tunnel.Reset(conn)
	}
	return true
}

// A frameScanner finds the headers of frames in bytes that pass by.
type frameScanner struct {
	header [frameHeaderSize]byte
	// have counts the bytes of an incomplete header, and remaining those of the payload that are still to come.
	have, remaining int
	// last has only the parts of a header.
	last frame
}

func (s *frameScanner) scan(p []byte, onFrame func(header *frame)) {
	for len(p) > 0 {
		skip := min(s.remaining, len(p))
		n := copy(s.header[s.have:], p[skip:])
		s.remaining, s.have, p = s.remaining-skip, s.have+n, p[skip+n:]
		if s.have == frameHeaderSize {
			s.have, s.remaining = 0, frameLength(s.header[:])
			s.last = frame{kind: http2.FrameType(s.header[3]), flags: http2.Flags(s.header[4]), stream: frameStream(s.header[:])}
			onFrame(&s.last)
		}
	}
}

// isBetweenFrames reports whether another frame may follow. None may interrupt a field block.
func (s *frameScanner) isBetweenFrames() bool {
	inBlock := (s.last.hasFields() || s.last.kind == http2.FrameContinuation) && !s.last.flags.Has(http2.FlagHeadersEndHeaders)
	return s.have+s.remaining == 0 && !inBlock
}
