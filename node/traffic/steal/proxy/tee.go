//go:build linux

package proxy

import (
	"errors"
	"io"
	"net"
	"net/netip"
	"os"
	"sync"
	"syscall"
	"time"

	"trivet/node/traffic/sniff"
	"trivet/node/traffic/steal"
	"trivet/tunnel"
)

// A tee is a caller's connection that passes copies to the Watch of its port, whenever there is one.
type tee struct {
	net.Conn
	backend *Backend
	dst     netip.AddrPort
	// app is the connection to the application, if there is only one.
	app net.Conn

	mu sync.Mutex // guards the remaining fields
	// lastSpeaker is unknown until a byte has passed.
	lastSpeaker sniff.Speaker
	watched     *watched
	closed      bool
}

// Tee returns a connection that is like the stolen conn to dst, and whose bytes a [Watch] can see.
func (p *Backend) Tee(conn net.Conn, dst netip.AddrPort) net.Conn {
	return &tee{Conn: conn, backend: p, dst: dst}
}

// NetConn lets package tunnel reach the socket.
func (t *tee) NetConn() net.Conn { return t.Conn }

// SyscallConn is for inspecting the socket. Bytes that pass through it are not copied.
func (t *tee) SyscallConn() (syscall.RawConn, error) {
	if c, ok := t.Conn.(syscall.Conn); ok {
		return c.SyscallConn()
	}
	return nil, errors.ErrUnsupported
}

func (t *tee) Read(p []byte) (int, error) {
	n, err := t.Conn.Read(p)
	switch {
	case n > 0:
		t.publish(event{Segment: sniff.Segment{Direction: sniff.Input, Data: p[:n]}})
	case err != nil && !errors.Is(err, os.ErrDeadlineExceeded) && !errors.Is(err, net.ErrClosed):
		t.publish(event{Segment: sniff.Segment{Direction: sniff.Input}, reset: !errors.Is(err, io.EOF)})
	}
	return n, err
}

// Write copies first, so that the copy precedes that of the caller's reply.
func (t *tee) Write(p []byte) (int, error) {
	if len(p) > 0 {
		t.publish(event{Segment: sniff.Segment{Direction: sniff.Output, Data: p}})
	}
	n, err := t.Conn.Write(p)
	if err != nil {
		t.publish(event{Segment: sniff.Segment{Direction: sniff.Input}, reset: true})
	}
	return n, err
}

func (t *tee) CloseWrite() error {
	t.publish(event{Segment: sniff.Segment{Direction: sniff.Output}})
	return tunnel.CloseWrite(t.Conn)
}

func (t *tee) Close() error {
	err := t.Conn.Close()
	// tunnel.Reset has already closed the socket.
	t.publish(event{Segment: sniff.Segment{Direction: sniff.Output}, reset: err != nil})
	t.publish(event{closed: true})
	return err
}

func (t *tee) publish(e event) {
	t.mu.Lock()
	defer t.mu.Unlock()
	e.Time = time.Now().Round(0)
	if value, found := t.backend.watches.Load(t.dst.Port()); found && !t.closed {
		w := value.(*Watch)
		if t.watched == nil || t.watched.watch != w {
			joined := t.lastSpeaker != sniff.UnknownSpeaker
			conn := sniff.Conn{Caller: steal.SourceAddr(t.Conn), Server: t.dst, Joined: joined, LastSpeaker: t.lastSpeaker}
			t.watched = &watched{Conn: conn, watch: w, tee: t}
		}
		e.conn = t.watched
		w.push(e)
	}
	switch {
	case len(e.Data) == 0:
	case e.Direction == sniff.Input:
		t.lastSpeaker = sniff.Caller
	default:
		t.lastSpeaker = sniff.Server
	}
	t.closed = t.closed || e.closed
}
