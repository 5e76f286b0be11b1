package carrier

import (
	"crypto/tls"
	"errors"
	"net"
	"slices"
)

// A Handoff is a connection passed from one node process to another.
type Handoff struct {
	net.Conn
	// Prefix holds the bytes that the first process has already read.
	Prefix []byte
}

var errHandedOff = errors.New("carrier handed to another node process")

// detectHandoff makes handshakes stop, before anything is written, if the client's
// server name selects a process other than self.
func detectHandoff(cfg *tls.Config, self string) {
	next := cfg.GetConfigForClient
	cfg.GetConfigForClient = func(hello *tls.ClientHelloInfo) (*tls.Config, error) {
		if b, ok := hello.Conn.(*batchConn); ok && b.recorded != nil {
			if hello.ServerName != "" && hello.ServerName != self {
				b.handoffTo = hello.ServerName
				return nil, errHandedOff
			}
			b.recorded = nil
		}
		if next == nil {
			return nil, nil
		}
		return next(hello)
	}
}

// acceptTLS completes the TLS handshake or hands conn to the process that the client
// named. If that process is gone, this one continues and rejects the resumption.
func (n *Node) acceptTLS(conn net.Conn) (*link, error) {
	b := newBatchConn(conn)
	// A crafted name could otherwise make this process hand a connection to itself forever.
	_, wasHandedOff := conn.(*Handoff)
	if n.handoff != nil && !wasHandedOff {
		b.recorded = []byte{}
	}
	l, err := handshakeTLS(b, tls.Server, n.cfg.TLS)
	if b.handoffTo == "" {
		return l, err
	}
	h := &Handoff{Conn: b.Conn, Prefix: slices.Concat(b.recorded, b.unread)}
	if n.handoff(b.handoffTo, h) == nil {
		return nil, errHandedOff
	}
	return handshakeTLS(newBatchConn(h), tls.Server, n.cfg.TLS)
}
