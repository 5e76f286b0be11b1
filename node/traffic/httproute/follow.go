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

	"trivet/internal/http/h2"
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

	fromCaller, fromServer h2.Scanner
	open                   map[uint32]struct{}
	lastStream             uint32
}

// Output receives what the caller sends.
func (f *Follower) Output(p []byte) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.protocol == protocolNone {
		p = f.identify(p)
	}
	switch f.protocol {
	case protocolHTTP1:
		f.scan(&f.requests, p, f.onRequest)
	case protocolHTTP2:
		f.scanFrames(&f.fromCaller, p, f.onCallerFrame)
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
		f.scanFrames(&f.fromServer, p, f.onServerFrame)
	}
}

// Detach completes the interface carrier.Observer.
func (*Follower) Detach(bool) bool { return false }

// identify sets the protocol from the caller's first bytes, and returns them without a preface.
func (f *Follower) identify(first []byte) []byte {
	rest, isHTTP2 := bytes.CutPrefix(first, []byte(http2Preface))
	switch {
	case isHTTP2:
		f.protocol, f.open = protocolHTTP2, map[uint32]struct{}{}
	case f.greeted:
		f.protocol = protocolOther
	default:
		f.protocol, f.responses.Responses = protocolHTTP1, true
	}
	return rest
}

func (f *Follower) scanFrames(s *h2.Scanner, p []byte, onFrame func(h2.Header)) {
	for len(p) > 0 {
		frame, rest, err := s.Scan(p)
		if err != nil {
			f.protocol = protocolOther
			return
		}
		if frame != nil {
			onFrame(frame.Header)
		}
		p = rest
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

func (f *Follower) onCallerFrame(header h2.Header) {
	switch {
	case header.Type == http2.FrameRSTStream:
		delete(f.open, header.Stream)
	case header.Type != http2.FrameHeaders || header.Stream <= f.lastStream:
	case len(f.open) < maxDivertedStreams:
		f.open[header.Stream], f.lastStream = struct{}{}, header.Stream
	default:
		f.protocol = protocolOther
	}
}

func (f *Follower) onServerFrame(header h2.Header) {
	if header.Type == http2.FrameRSTStream || header.EndsStream() {
		delete(f.open, header.Stream)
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
		return len(f.open) == 0 && f.fromServer.IsIdle()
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
	case f.protocol == protocolHTTP2 && f.fromServer.IsIdle():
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
