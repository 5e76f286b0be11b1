//go:build linux

package peers

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"syscall"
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
// bounds dials and unacknowledged data. Without it, TCP's backoff would delay
// recovery from a partition by about the partition's length. A paused process is
// unaffected, because its kernel still acknowledges.
func NewStreamLayer(ln net.Listener, conf *tls.Config, timeout time.Duration) *StreamLayer {
	return &StreamLayer{Listener: ln, tls: withALPN(conf, ALPNRaft), timeout: timeout}
}

// Dial connects to a server's main port and completes the handshake, within
// timeout and the layer's own bound.
func (s *StreamLayer) Dial(address raft.ServerAddress, timeout time.Duration) (net.Conn, error) {
	ctx, cancel := context.WithTimeout(context.Background(), min(timeout, s.timeout))
	defer cancel()
	return dialTLS(ctx, string(address), s.tls, withUserTimeout(s.timeout))
}

// withUserTimeout returns a dialer control function that sets TCP_USER_TIMEOUT.
func withUserTimeout(d time.Duration) func(network, address string, c syscall.RawConn) error {
	return func(_, _ string, c syscall.RawConn) error {
		var sockErr error
		err := c.Control(func(fd uintptr) {
			sockErr = unix.SetsockoptInt(int(fd), unix.IPPROTO_TCP, unix.TCP_USER_TIMEOUT, int(d.Milliseconds()))
		})
		return errors.Join(err, sockErr)
	}
}

// DialWatch connects to a server's main port for the death watch.
func DialWatch(ctx context.Context, address string, conf *tls.Config) (net.Conn, error) {
	return dialTLS(ctx, address, withALPN(conf, ALPNWatch), nil)
}

func withALPN(conf *tls.Config, proto string) *tls.Config {
	c := conf.Clone()
	c.NextProtos = []string{proto}
	return c
}

func dialTLS(ctx context.Context, address string, conf *tls.Config, control func(string, string, syscall.RawConn) error) (net.Conn, error) {
	d := dialer.Server{Options: net.Dialer{KeepAlive: 5 * time.Second, Control: control}}
	c, err := d.DialTLS(ctx, address, conf)
	if err != nil {
		return nil, fmt.Errorf("dial server %s: %w", address, err)
	}
	return c, nil
}
