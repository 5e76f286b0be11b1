package limit

import (
	"context"
	"errors"
	"io"
	"net"
	"sync"
	"syscall"
	"time"

	"google.golang.org/grpc/peer"
)

// acceptDelay is the pause while the process is out of file descriptors.
const acceptDelay = 50 * time.Millisecond

const (
	// adminWriteBytes is the kernel's send buffer for a connection of an admin port.
	adminWriteBytes = 64 << 10
	// adminLinger is how long the peer of a closed admin connection may take to read the remaining data.
	adminLinger = 10 * time.Second
)

// A Port bounds the connections of a plaintext server. They stay in a [Gate] until they
// are closed or protected. It is safe for concurrent use.
type Port struct {
	gate    *Gate
	onEvict func()
	isAdmin bool

	mu        sync.Mutex
	conns     map[net.Addr]*conn // by the pointer that RemoteAddr returns; guarded by mu
	protected int                // guarded by mu
}

// NewPort returns a Port that holds up to limit evictable connections and as many
// protected ones. It calls onEvict, if not nil, for each eviction.
func NewPort(limit int, onEvict func()) *Port {
	return &Port{gate: NewGate(limit), onEvict: onEvict, conns: make(map[net.Addr]*conn)}
}

// NewAdminPort returns a Port for [NewAdminServer]. It also bounds the kernel's memory for
// responses that nobody reads, which would otherwise outlive their connections by minutes.
func NewAdminPort(onEvict func()) *Port {
	p := NewPort(MaxAdminConns, onEvict)
	p.isAdmin = true
	return p
}

// Wrap returns a listener whose connections count against p. Closing it closes ln.
func (p *Port) Wrap(ln net.Listener) net.Listener { return listener{ln, p} }

// Evictions returns the number of evicted connections.
func (p *Port) Evictions() uint64 { return p.gate.Evictions() }

// Protect exempts the connection of a gRPC handler's context from eviction. If too many
// are protected already, the connection keeps working but stays evictable.
func (p *Port) Protect(ctx context.Context) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if c := p.conns[remoteAddr(ctx)]; c != nil && !c.protected && p.protected < p.gate.limit {
		c.protected = true
		p.protected++
		c.release()
	}
}

func remoteAddr(ctx context.Context) net.Addr {
	if p, ok := peer.FromContext(ctx); ok {
		return p.Addr
	}
	return nil
}

func (p *Port) admit(nc net.Conn) *conn {
	c := &conn{Conn: nc, port: p}
	if tcp, ok := nc.(*net.TCPConn); ok && p.isAdmin {
		// These fail only for a closed socket.
		_ = tcp.SetWriteBuffer(adminWriteBytes)
		_ = tcp.SetLinger(0)
		c.lingering = tcp
	}
	c.release = p.gate.Admit(nc.RemoteAddr(), func() {
		if p.onEvict != nil {
			p.onEvict()
		}
		_ = nc.Close() // its reader then closes c
	})
	p.mu.Lock()
	defer p.mu.Unlock()
	p.conns[c.RemoteAddr()] = c
	return c
}

func (p *Port) remove(c *conn) {
	c.release()
	p.mu.Lock()
	defer p.mu.Unlock()
	delete(p.conns, c.RemoteAddr())
	if c.protected {
		c.protected = false
		p.protected--
	}
}

type listener struct {
	net.Listener
	port *Port
}

// Accept implements net.Listener. It waits out a shortage of file descriptors.
func (l listener) Accept() (net.Conn, error) {
	for {
		nc, err := l.Listener.Accept()
		if err == nil {
			return l.port.admit(nc), nil
		}
		if !errors.Is(err, syscall.EMFILE) && !errors.Is(err, syscall.ENFILE) {
			return nil, err
		}
		time.Sleep(acceptDelay)
	}
}

type conn struct {
	net.Conn
	port      *Port
	release   func()
	protected bool // guarded by port.mu
	// lingering, if set, is the socket, which closing resets.
	lingering *net.TCPConn
}

// NetConn returns the underlying connection.
func (c *conn) NetConn() net.Conn { return c.Conn }

// Close implements net.Conn.
func (c *conn) Close() error {
	if c.lingering == nil || c.lingering.CloseWrite() != nil {
		return c.closeNow()
	}
	// The connection counts against the port until its peer has read everything and hangs up.
	go func() {
		_ = c.SetReadDeadline(time.Time{})
		timer := time.AfterFunc(adminLinger, func() { _ = c.Conn.Close() })
		defer timer.Stop()
		_, _ = io.CopyN(io.Discard, c.Conn, MaxHeaderBytes)
		_ = c.closeNow()
	}()
	return nil
}

func (c *conn) closeNow() error {
	c.port.remove(c)
	return c.Conn.Close()
}
