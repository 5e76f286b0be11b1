package carrier

import (
	"crypto/tls"
	"encoding/binary"
	"fmt"
	"io"
	"math"
	"net"
	"time"

	"google.golang.org/protobuf/proto"

	"trivet/internal/auth/pki"
	"trivet/internal/limit"
)

// ALPN is the TLS application protocol of a carrier.
const ALPN = "trivet-carrier/1"

// handshakeTimeout limits dialing, TLS and the Hello exchange. It allows for a
// proxy and a round trip of a second or more.
const handshakeTimeout = 15 * time.Second

// handshakeTLS completes a TLS handshake with side, which is tls.Client or
// tls.Server. It leaves a deadline set for the Hello exchange.
func handshakeTLS(conn *batchConn, side func(net.Conn, *tls.Config) *tls.Conn, cfg *tls.Config) (*link, error) {
	start := time.Now()
	if err := conn.SetDeadline(start.Add(handshakeTimeout)); err != nil {
		return nil, err
	}
	t := side(conn, cfg)
	conn.handshake = new(limit.Handshake)
	err := t.Handshake()
	conn.handshake = nil
	if err != nil {
		return nil, err
	}
	peer, err := pki.PeerID(t.ConnectionState())
	if err != nil {
		return nil, err
	}
	conn.startBatching()
	return &link{conn: conn, tls: t, in: conn.progress.Watch(t), peer: peer, handshakeRTT: time.Since(start)}, nil
}

// writeMessage sends m, preceded by its length in two bytes.
func (l *link) writeMessage(m proto.Message) error {
	b, err := proto.Marshal(m)
	if err != nil {
		return err
	}
	if len(b) > math.MaxUint16 {
		return fmt.Errorf("handshake message of %d bytes is too large", len(b))
	}
	return l.write(append(binary.BigEndian.AppendUint16(nil, uint16(len(b))), b...))
}

// readMessage receives a message sent by writeMessage.
func (l *link) readMessage(m proto.Message) error {
	var size [2]byte
	if _, err := io.ReadFull(l.in, size[:]); err != nil {
		return err
	}
	b := make([]byte, binary.BigEndian.Uint16(size[:]))
	if _, err := io.ReadFull(l.in, b); err != nil {
		return err
	}
	return proto.Unmarshal(b, m)
}
