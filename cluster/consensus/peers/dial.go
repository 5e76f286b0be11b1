//go:build linux

package peers

import (
	"context"
	"crypto/tls"
	"fmt"
	"net"
	"time"

	"trivet/internal/rpc/dialer"
)

// Protocols on the main port besides gRPC's h2.
const (
	// ALPNRaft carries Raft's own connections.
	ALPNRaft = "trivet-raft/1"
	// ALPNWatch carries the idle connections that detect a server's exit.
	ALPNWatch = "trivet-watch/1"
)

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
