package httproute

import (
	"bytes"
	"context"
	"errors"
	"net"
	"os"
	"sync"
	"time"

	"trivet/internal/http/http1"
	"trivet/internal/runtime/panics"
	"trivet/tunnel"
)

// earlyDialDelay is how long a caller has to identify its protocol before the default
// destination is consulted. It is the delay added to protocols where the server speaks first.
const earlyDialDelay = 10 * time.Millisecond

type protocol int

const (
	protocolNone protocol = iota // unknown so far, or the connection broke
	protocolHTTP1
	protocolHTTP2
	protocolOther
)

func classify(b []byte) protocol {
	if n := min(len(b), len(http2Preface)); string(b[:n]) == http2Preface[:n] {
		if n < len(http2Preface) {
			return protocolNone
		}
		return protocolHTTP2
	}
	switch isRequest, certain := http1.Detect(b); {
	case isRequest:
		return protocolHTTP1
	case certain:
		return protocolOther
	}
	return protocolNone
}

// An earlyConn is a connection to the default destination made before the protocol is known.
type earlyConn struct {
	to   Destination
	conn net.Conn // nil if the dial failed
	// sent counts the caller's bytes that were forwarded.
	sent     int
	received []byte
	err      error // ended reading
}

func (e *earlyConn) close() {
	if e != nil && e.conn != nil {
		_ = e.conn.Close()
	}
}

// isUnused reports whether e is open, and nothing was sent on it in either direction.
func (e *earlyConn) isUnused() bool {
	data, ended := peek(e.conn)
	return !data && !ended && e.sent+len(e.received) == 0 && e.err == nil && !isStale(e.conn)
}

// detect returns the caller's protocol and the early connection, if it made one.
//
// No timeout decides the protocol. While the input may still become a request line, it is
// also sent to the default destination, and a reply shows that it was another protocol.
func (s *serveState) detect(ctx context.Context) (protocol, *earlyConn) {
	defer context.AfterFunc(ctx, s.closeCleanly)()
	defer func() { _ = s.caller.SetReadDeadline(time.Time{}) }()
	_ = s.caller.SetReadDeadline(time.Now().Add(earlyDialDelay))
	if p, timedOut := s.readUntilKnown(nil); !timedOut {
		return p, nil
	}

	p, e, dialEnded := s.dialWhileReading(ctx)
	switch {
	case !dialEnded:
		return p, e
	case e == nil:
		return protocolNone, nil // the default destination is down
	}
	_ = s.caller.SetReadDeadline(time.Time{})
	// Read from both sides at once. The read that ends first interrupts the other with a deadline.
	done := make(chan struct{})
	go func() {
		defer close(done)
		defer panics.Recover(s.fail)
		e.awaitReply()
		_ = s.caller.SetReadDeadline(time.Now())
	}()
	p, interrupted := s.readUntilKnown(e)
	_ = e.conn.SetReadDeadline(time.Now())
	<-done
	_ = e.conn.SetReadDeadline(time.Time{})
	if unread, _ := peek(s.caller); interrupted && unread && len(e.received) == 0 {
		// The caller has sent before it could see the destination's close.
		_ = s.caller.SetReadDeadline(time.Now().Add(lingerTimeout))
		p, interrupted = s.readUntilKnown(nil)
	}
	// The destination has spoken or closed before the input was known to be HTTP.
	if interrupted {
		return protocolOther, e
	}
	return p, e
}

// dialWhileReading dials the default destination, unless the protocol becomes known first. That
// destination may be stalled, and the first request be for another one. e is nil without a connection.
func (s *serveState) dialWhileReading(ctx context.Context) (p protocol, e *earlyConn, dialEnded bool) {
	ctx, cancel := context.WithCancel(ctx)
	var dialing sync.WaitGroup
	_ = s.caller.SetReadDeadline(time.Time{})
	dialing.Go(func() {
		defer panics.Recover(s.fail)
		if early := s.dialEarly(ctx); early.conn != nil {
			e = early
		}
		_ = s.caller.SetReadDeadline(time.Now())
	})
	p, dialEnded = s.readUntilKnown(nil)
	cancel()
	dialing.Wait()
	return p, e, dialEnded
}

func (s *serveState) dialEarly(ctx context.Context) *earlyConn {
	e := &earlyConn{to: s.router.Default()}
	e.conn, e.err = s.router.Dial(ctx, e.to)
	return e
}

// readUntilKnown buffers the caller's input, and forwards it to e unless that is nil.
func (s *serveState) readUntilKnown(e *earlyConn) (p protocol, timedOut bool) {
	for {
		b := s.in.Buffered()
		if p := classify(b); p != protocolNone {
			return p, false
		}
		if e != nil && len(b) > e.sent {
			_, _ = e.conn.Write(b[e.sent:]) // awaitReply detects a broken connection
			e.sent = len(b)
		}
		if err := s.in.Fill(); isEOF(err) {
			return protocolOther, false // the input can no longer become a request
		} else if err != nil {
			return protocolNone, errors.Is(err, os.ErrDeadlineExceeded)
		}
	}
}

// awaitReply reads until the destination speaks or closes. It ignores the frames that an HTTP/2 server
// may send first.
func (e *earlyConn) awaitReply() {
	e.received = make([]byte, 0, 512)
	for len(e.received) == 0 || (isSettingsFrame(e.received) && len(e.received) < cap(e.received)) {
		n, err := e.conn.Read(e.received[len(e.received):cap(e.received)])
		e.received = e.received[:len(e.received)+n]
		if errors.Is(err, os.ErrDeadlineExceeded) {
			break
		}
		e.err = err
		if err != nil {
			break
		}
	}
}

// passThrough splices the caller to the default destination, using e unless it is nil.
func (s *serveState) passThrough(ctx context.Context, e *earlyConn) {
	const tlsHandshakeRecord = "\x16\x03"
	input := s.in.Buffered()
	isTLS := bytes.HasPrefix(input, []byte(tlsHandshakeRecord))
	if isTLS {
		s.router.Observe(PassedTLS) // may change the default destination
	}
	redirected := isTLS && e != nil && e.to != s.router.Default()
	if e == nil || redirected {
		e.close()
		e = s.dialEarly(ctx)
	}
	// A destination that speaks first may still be an HTTP server that sends its settings or
	// an error.
	foreignGreeting := len(e.received) > 0 && !isSettingsFrame(e.received) && !bytes.HasPrefix(e.received, []byte("HTTP/"))
	if !isTLS && (len(input) > 0 || foreignGreeting) {
		s.router.Observe(PassedOther)
	}
	s.spliceTo(ctx, e)
}

// spliceTo splices the caller to e, beginning with the input that e has not received.
func (s *serveState) spliceTo(ctx context.Context, e *earlyConn) {
	failed := e.err != nil && !isEOF(e.err)
	if failed || e.conn == nil {
		e.close()
		tunnel.Reset(s.caller)
		return
	}
	tunnel.Splice(ctx, tunnel.WithPrefix(s.caller, s.in.Buffered()[e.sent:]), tunnel.WithPrefix(e.conn, e.received))
}
