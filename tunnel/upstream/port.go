package upstream

import (
	"context"
	"errors"
	"sync"
	"time"

	"google.golang.org/grpc"

	"trivet/internal/runtime/panics"
	"trivet/proto/telepresence/manager"
)

// abortGrace bounds each wait during an abort: for the Disconnect frame to be sent,
// and for the peer to end the stream.
const abortGrace = 250 * time.Millisecond

// resetGrace replaces abortGrace when an application resets its connection, because
// its last data may still be queued ahead of the Disconnect frame.
const resetGrace = 5 * time.Second

var errSendClosed = errors.New("sending side is closed")

// msgStream is the untyped gRPC stream underneath a generated one.
type msgStream interface {
	SendMsg(m any) error
	RecvMsg(m any) error
}

type sendState int

const (
	sendOpen sendState = iota
	sendHalfClosed
	sendClosed
)

// port wraps a Stream for forwarding. It avoids copies where possible, serializes
// sends, and hides the difference between client and server half-close.
type port struct {
	stream Stream
	// raw is nil unless the underlying gRPC stream is accessible.
	raw msgStream
	// closer is set for client streams, clientDone for server streams.
	closer     HalfCloser
	clientDone <-chan struct{}
	aborter    Aborter

	mu    sync.Mutex
	state sendState // guarded by mu
	// codec is true if the stream uses Codec. The first send determines it.
	codec      bool // guarded by mu
	codecKnown bool // guarded by mu
}

func newPort(s Stream, client bool) *port {
	p := &port{stream: s, raw: unwrapStream(s)}
	if client {
		p.closer, _ = s.(HalfCloser)
	} else if c, ok := s.(interface{ Context() context.Context }); ok {
		p.clientDone = c.Context().Done()
	}
	p.aborter, _ = s.(Aborter)
	return p
}

// unwrapStream returns the gRPC stream underneath s, or nil if bypassing s is not
// known to be safe.
func unwrapStream(s Stream) msgStream {
	if c, ok := s.(*ClientStream); ok {
		s = c.BidiStreamingClient
	}
	switch s := s.(type) {
	case *grpc.GenericServerStream[manager.TunnelMessage, manager.TunnelMessage]:
		return s.ServerStream
	case *grpc.GenericClientStream[manager.TunnelMessage, manager.TunnelMessage]:
		return s.ClientStream
	}
	return nil
}

// recv fills m, which must be empty. Only one goroutine may call it.
func (p *port) recv(m *message) (err error) {
	if p.raw == nil {
		m.TunnelMessage, err = p.stream.Recv()
		return err
	}
	if m.TunnelMessage == nil {
		m.TunnelMessage = new(manager.TunnelMessage)
	}
	return p.raw.RecvMsg(m)
}

// send sends m and releases it, even on error.
func (p *port) send(m *message) error {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.sendLocked(m)
}

// sendLast sends m and rejects further sends.
func (p *port) sendLast(m *message) error {
	p.mu.Lock()
	defer p.mu.Unlock()
	err := p.sendLocked(m)
	p.state = sendClosed
	return err
}

func (p *port) sendLocked(m *message) error {
	defer m.release()
	if p.state != sendOpen {
		return errSendClosed
	}
	standardCodec := p.raw == nil || (p.codecKnown && !p.codec)
	if standardCodec {
		m.copyOut()
		return p.stream.Send(m.TunnelMessage)
	}
	if !p.codecKnown {
		// Make m valid for either codec; usedCodec then shows which one ran.
		m.copyOut()
	}
	m.usedCodec = false
	err := p.raw.SendMsg(m)
	p.codec, p.codecKnown = m.usedCodec, true
	return err
}

// closeSend half-closes the stream. It is idempotent.
func (p *port) closeSend() error {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.state != sendOpen {
		return nil
	}
	p.state = sendHalfClosed
	if p.closer != nil {
		return p.closer.CloseSend()
	}
	return p.stream.Send(NewCloseSend())
}

// sendEnded reports whether the sending side is closed.
func (p *port) sendEnded() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.state != sendOpen
}

// disconnect tries for up to timeout to send Disconnect, and reports whether a
// final frame has been sent.
func (p *port) disconnect(timeout time.Duration) bool {
	if !p.mu.TryLock() {
		return false // another send is blocked
	}
	switch {
	case p.state == sendClosed:
		p.mu.Unlock()
		return true
	case p.state == sendHalfClosed && p.closer != nil:
		p.mu.Unlock()
		return false
	}
	p.state = sendClosed
	sent := make(chan error, 1)
	go func() {
		defer p.mu.Unlock()
		defer panics.Recover(func(err error) { sent <- err })
		sent <- p.stream.Send(NewDisconnect())
	}()
	select {
	case err := <-sent:
		return err == nil
	case <-time.After(timeout):
		return false
	}
}

// abort cancels the stream and unblocks its pending calls. p.aborter must be set.
func (p *port) abort() {
	p.aborter.Abort()
	// Locking waits for any send that disconnect left running.
	p.mu.Lock()
	p.state = sendClosed
	p.mu.Unlock()
}
