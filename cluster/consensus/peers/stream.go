//go:build linux

// This file bounds the time for which Raft waits for a peer that has gone silent. Raft itself sets one deadline for
// a whole request, which grows with a snapshot's size, and sets none on the receiving side.

package peers

import (
	"context"
	"crypto/tls"
	"errors"
	"net"
	"os"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"
	"golang.org/x/sys/unix"

	"trivet/internal/sys/sockutil"
)

// LostAfter is the dial and TCP user timeout of Raft connections at multiplier 1.
const LostAfter = time.Second

// These are multiples of a layer's timeout.
const (
	// senderSilence is the longest pause within a request. A follower answers no vote while it
	// receives a snapshot, so this delays the election after the sender's death.
	senderSilence = 2
	// receiverSilence is how long a running server may read nothing of a large request, or owe its
	// answer. It may be waiting for its disk.
	receiverSilence = 30
)

const (
	// smallRequestBytes fits in the receive window of a server that is not reading. Linux starts with 64 KiB.
	smallRequestBytes = 32 << 10
	// minStoreRate, in bytes per second, adds to the time for the answer to a large request. The
	// receiver says nothing while it syncs and loads a snapshot.
	minStoreRate = 1 << 20
)

// StreamLayer carries Raft over the main port. Each connection must carry one request at a time.
type StreamLayer struct {
	net.Listener
	tls     *tls.Config
	timeout time.Duration
	// large has a *requestConn as a key while it has an unanswered large request.
	large sync.Map
}

// NewStreamLayer returns a layer that accepts from ln and dials with conf. timeout
// bounds dials and the unacknowledged data of small requests. Without it, TCP's backoff would delay
// recovery from a partition by about the partition's length. A slow or paused process is
// unaffected, because its kernel still acknowledges.
func NewStreamLayer(ln net.Listener, conf *tls.Config, timeout time.Duration) *StreamLayer {
	return &StreamLayer{Listener: ln, tls: withALPN(conf, ALPNRaft), timeout: timeout}
}

// Accept returns the next connection of another server.
func (s *StreamLayer) Accept() (net.Conn, error) {
	conn, err := s.Listener.Accept()
	if err != nil {
		return nil, err
	}
	return &answeringConn{Conn: conn, silence: senderSilence * s.timeout}, nil
}

// An answeringConn receives requests, and closes when its peer falls silent in the middle of one.
type answeringConn struct {
	net.Conn
	silence time.Duration
	// idle is set from an answer until the next request begins. The first request follows the dial at once.
	idle atomic.Bool
}

// Read receives a part of a request.
func (c *answeringConn) Read(p []byte) (int, error) {
	var deadline time.Time
	if !c.idle.Swap(false) {
		deadline = time.Now().Add(c.silence)
	}
	for {
		if err := c.SetReadDeadline(deadline); err != nil {
			return 0, err
		}
		n, err := c.Conn.Read(p)
		if !errors.Is(err, os.ErrDeadlineExceeded) {
			return n, err
		}
		// On a slow link, packets may be arriving that complete no TLS record yet.
		deadline = lastHeard(c.Conn).Add(c.silence)
		if time.Now().After(deadline) {
			abort(c.Conn) // or Raft would wait again, to skip the rest of a snapshot
			return n, err
		}
	}
}

// Write sends a part of an answer.
func (c *answeringConn) Write(p []byte) (int, error) {
	c.idle.Store(true)
	return c.Conn.Write(p)
}

// socketOf returns the connection at the bottom of conn.
func socketOf(conn net.Conn) net.Conn {
	for {
		wrapper, ok := conn.(interface{ NetConn() net.Conn })
		if !ok {
			return conn
		}
		conn = wrapper.NetConn()
	}
}

// lastHeard returns when the latest packet of conn's peer arrived, or the zero time if conn is closed.
func lastHeard(conn net.Conn) (at time.Time) {
	_ = sockutil.WithFD(socketOf(conn), func(fd int) error {
		info, err := unix.GetsockoptTCPInfo(fd, unix.IPPROTO_TCP, unix.TCP_INFO)
		if err == nil {
			at = time.Now().Add(-time.Duration(min(info.Last_data_recv, info.Last_ack_recv)) * time.Millisecond)
		}
		return err
	})
	return at
}

// abort makes all calls on conn fail. Unlike closing TLS, it does not wait for the peer. The owner still closes conn.
func abort(conn net.Conn) { _ = socketOf(conn).Close() }

// Dial connects to a server's main port and completes the handshake, within
// timeout and the layer's own bound.
func (s *StreamLayer) Dial(address raft.ServerAddress, timeout time.Duration) (net.Conn, error) {
	ctx, cancel := context.WithTimeout(context.Background(), min(timeout, s.timeout))
	defer cancel()
	conn, err := dialTLS(ctx, string(address), s.tls)
	if err != nil {
		s.abortLarge(address)
		return nil, err
	}
	c := &requestConn{Conn: conn, layer: s, address: address}
	if err := c.setUserTimeout(s.timeout); err != nil {
		return nil, errors.Join(err, conn.Close())
	}
	return c, nil
}

// abortLarge ends the large requests to a server that takes no connection, unless they still get through. A leader
// dials while its heartbeats fail, so it tells a dead follower from a slow one long before receiverSilence.
func (s *StreamLayer) abortLarge(address raft.ServerAddress) {
	for key := range s.large.Range {
		c := key.(*requestConn)
		if c.address == address && time.Since(lastHeard(c.Conn)) > s.timeout {
			abort(c.Conn)
		}
	}
}

// A requestConn sends requests. For a large one, such as a snapshot, it replaces Raft's deadline with one that
// each step renews, and lifts the TCP user timeout. The kernel would also apply that timeout to a closed window,
// and cut off a follower that is waiting for its disk, at every attempt.
type requestConn struct {
	*tls.Conn
	layer   *StreamLayer
	address raft.ServerAddress
	// sent is the size of the unanswered request so far, in bytes.
	sent atomic.Int64
}

// Write sends a part of a request.
func (c *requestConn) Write(p []byte) (n int, err error) {
	before := c.sent.Load()
	if c.sent.Add(int64(len(p))) <= smallRequestBytes {
		return c.Conn.Write(p)
	}
	if before <= smallRequestBytes {
		c.layer.large.Store(c, nil)
		err = c.setUserTimeout(0)
	}
	for n < len(p) && err == nil {
		var written int
		written, err = c.writeStep(p[n:min(n+smallRequestBytes, len(p))])
		n += written
	}
	return n, err
}

func (c *requestConn) writeStep(p []byte) (int, error) {
	if err := c.SetWriteDeadline(time.Now().Add(receiverSilence * c.layer.timeout)); err != nil {
		return 0, err
	}
	return c.Conn.Write(p)
}

// Read receives a part of a response, which shows that the server has read the request.
func (c *requestConn) Read(p []byte) (int, error) {
	sent := c.sent.Swap(0)
	if sent <= smallRequestBytes {
		return c.Conn.Read(p)
	}
	defer c.layer.large.Delete(c)
	patience := receiverSilence*c.layer.timeout + time.Duration(sent/minStoreRate)*time.Second
	if err := c.SetReadDeadline(time.Now().Add(patience)); err != nil {
		return 0, err
	}
	n, err := c.Conn.Read(p)
	if err != nil {
		return n, err
	}
	return n, c.setUserTimeout(c.layer.timeout)
}

// Close closes the connection.
func (c *requestConn) Close() error {
	c.layer.large.Delete(c)
	return c.Conn.Close()
}

// setUserTimeout sets TCP_USER_TIMEOUT. Zero selects the kernel's default.
func (c *requestConn) setUserTimeout(d time.Duration) error {
	return sockutil.WithFD(c.NetConn(), func(fd int) error {
		return unix.SetsockoptInt(fd, unix.IPPROTO_TCP, unix.TCP_USER_TIMEOUT, int(d.Milliseconds()))
	})
}
