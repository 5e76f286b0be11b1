package portmux

import (
	"context"
	"errors"
	"io"
	"net"
	"sync"
	"sync/atomic"

	"trivet/internal/fairshare"
	"trivet/internal/limit"
)

// conn is an accepted connection. It replays the bytes consumed by protocol
// detection and counts as open until Close.
type conn struct {
	net.Conn
	open   *atomic.Int64
	closed sync.Once
	// onClose, if set before delivery, runs on the first Close.
	onClose func()
	prefix  []byte // bytes left to replay; accessed only by the reader

	// tenant is the server name in the ClientHello, if it passes Options.IsTenantName.
	tenant string
	// noALPN is set if the ClientHello offers no supported protocol.
	noALPN bool

	// routing is done when the time for the handshake is over, or the connection is interrupted.
	routing     context.Context
	stopRouting context.CancelFunc
	// endTurn, if set, ends the connection's turn at Mux.signers.
	endTurn func()
	// handshake is set during the TLS handshake.
	handshake *limit.Handshake
	progress  limit.Progress

	release func() // stops counting the connection as pending
	evicted atomic.Bool
}

// Authenticated protects the connection from eviction, and lets its buffer grow.
func (c *conn) Authenticated() {
	c.release()
	fairshare.FixReadBuffer(c.Conn, false)
}

func (c *conn) party() limit.Party {
	return limit.Party{Source: limit.Source(c.RemoteAddr()), Tenant: c.tenant}
}

func (c *conn) evict() {
	c.evicted.Store(true)
	c.interrupt()
}

// interrupt unblocks the goroutine that routes or reads c, which then closes c.
func (c *conn) interrupt() {
	c.stopRouting()
	fairshare.DropUnsent(c.Conn)
	_ = c.Conn.Close()
}

// discard closes a rejected connection.
func (c *conn) discard() {
	fairshare.DropUnsent(c.Conn)
	_ = c.Close()
}

// yieldTurn keeps a peer from holding a turn while the handshake waits for it.
func (c *conn) yieldTurn() {
	if c.endTurn != nil {
		c.endTurn()
		c.endTurn = nil
	}
}

// Write implements net.Conn.
func (c *conn) Write(p []byte) (int, error) {
	c.yieldTurn()
	if c.handshake != nil {
		c.handshake.LimitAlert(c.Conn)
	}
	return c.Conn.Write(p)
}

// Read implements net.Conn.
func (c *conn) Read(p []byte) (int, error) {
	c.yieldTurn()
	if c.handshake != nil {
		return c.handshake.Read(p, c.read)
	}
	return c.progress.Read(p, c.read)
}

// Watch is [limit.Progress.Watch] for the TLS connection above c.
func (c *conn) Watch(conn io.Reader) io.Reader { return c.progress.Watch(conn) }

func (c *conn) read(p []byte) (int, error) {
	if len(c.prefix) > 0 {
		n := copy(p, c.prefix)
		c.prefix = c.prefix[n:]
		return n, nil
	}
	return c.Conn.Read(p)
}

// Close implements net.Conn.
func (c *conn) Close() error {
	// Update the counts before the close becomes observable.
	c.closed.Do(func() {
		c.open.Add(-1)
		c.stopRouting()
		c.release()
		if c.onClose != nil {
			c.onClose()
		}
	})
	return c.Conn.Close()
}

// CloseWrite half-closes the connection.
func (c *conn) CloseWrite() error {
	if half, ok := c.Conn.(interface{ CloseWrite() error }); ok {
		return half.CloseWrite()
	}
	return errors.ErrUnsupported
}

// NetConn returns the underlying connection for splicing. It bypasses bytes that
// have not been replayed yet, and c must still be closed.
func (c *conn) NetConn() net.Conn { return c.Conn }
