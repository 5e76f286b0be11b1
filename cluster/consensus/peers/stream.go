//go:build linux

package peers

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"
	"golang.org/x/sys/unix"

	"trivet/internal/rpc/dialer"
)

// Protocols on the main port besides gRPC's h2.
const (
	// ALPNRaft carries Raft's own connections.
	ALPNRaft = "trivet-raft/1"
	// ALPNWatch carries the idle connections that detect a server's exit.
	ALPNWatch = "trivet-watch/1"
)

// StreamLayer carries Raft over the main port.
type StreamLayer struct {
	net.Listener
	tls     *tls.Config
	timeout time.Duration
}

// LostAfter is the dial and TCP user timeout of Raft connections at multiplier 1.
const LostAfter = time.Second

// NewStreamLayer returns a layer that accepts from ln and dials with conf. timeout
// bounds dials and the unacknowledged data of small requests. Without it, TCP's backoff would delay
// recovery from a partition by about the partition's length. A slow or paused process is
// unaffected, because its kernel still acknowledges.
func NewStreamLayer(ln net.Listener, conf *tls.Config, timeout time.Duration) *StreamLayer {
	return &StreamLayer{Listener: ln, tls: withALPN(conf, ALPNRaft), timeout: timeout}
}

// Dial connects to a server's main port and completes the handshake, within
// timeout and the layer's own bound.
func (s *StreamLayer) Dial(address raft.ServerAddress, timeout time.Duration) (net.Conn, error) {
	ctx, cancel := context.WithTimeout(context.Background(), min(timeout, s.timeout))
	defer cancel()
	conn, err := dialTLS(ctx, string(address), s.tls)
	if err != nil {
		return nil, err
	}
	c := &requestConn{Conn: conn, timeout: s.timeout}
	if err := c.setUserTimeout(s.timeout); err != nil {
		return nil, errors.Join(err, conn.Close())
	}
	return c, nil
}

// smallRequestBytes fits in the receive window of a server that is not reading. Linux starts with 64 KiB.
const smallRequestBytes = 32 << 10

// A requestConn carries one Raft request at a time. It lifts the TCP user timeout for a large one, such as a
// snapshot, which has only Raft's own deadline. The kernel would also apply the timeout to a closed window,
// and cut off a follower that is waiting for its disk, at every attempt.
type requestConn struct {
	*tls.Conn
	timeout time.Duration
	// sent is the size of the unanswered request so far, in bytes.
	sent atomic.Int64
}

// Write sends a part of a request.
func (c *requestConn) Write(p []byte) (int, error) {
	if c.sent.Add(int64(len(p))) > smallRequestBytes {
		if err := c.setUserTimeout(0); err != nil {
			return 0, err
		}
	}
	return c.Conn.Write(p)
}

// Read receives a part of a response, which shows that the server has read the request.
func (c *requestConn) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	if err == nil && c.sent.Swap(0) > smallRequestBytes {
		err = c.setUserTimeout(c.timeout)
	}
	return n, err
}

// setUserTimeout sets TCP_USER_TIMEOUT. Zero selects the kernel's default.
func (c *requestConn) setUserTimeout(d time.Duration) error {
	socket, err := c.NetConn().(*net.TCPConn).SyscallConn()
	if err != nil {
		return err
	}
	var sockErr error
	err = socket.Control(func(fd uintptr) {
		sockErr = unix.SetsockoptInt(int(fd), unix.IPPROTO_TCP, unix.TCP_USER_TIMEOUT, int(d.Milliseconds()))
	})
	return errors.Join(err, sockErr)
}

// DialWatch connects to a server's main port for the death watch.
func DialWatch(ctx context.Context, address string, conf *tls.Config) (net.Conn, error) {
	conn, err := dialTLS(ctx, address, withALPN(conf, ALPNWatch))
	if err != nil {
		return nil, err
	}
	return conn, nil
}

func withALPN(conf *tls.Config, proto string) *tls.Config {
	c := conf.Clone()
	c.NextProtos = []string{proto}
	return c
}

func dialTLS(ctx context.Context, address string, conf *tls.Config) (*tls.Conn, error) {
	d := dialer.Server{Options: net.Dialer{KeepAlive: 5 * time.Second}}
	c, err := d.DialTLS(ctx, address, conf)
	if err != nil {
		return nil, fmt.Errorf("dial server %s: %w", address, err)
	}
	return c, nil
}
