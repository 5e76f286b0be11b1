package network

import (
	"encoding/binary"
	"errors"
	"io"
	"net"
	"slices"
	"strconv"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/sys/sockutil"
	"trivet/tunnel"
)

// Constants from RFC 1928.
const (
	socksVersion = 5

	methodNone, methodUnacceptable        = 0, 0xff
	commandConnect                        = 1
	addressIPv4, addressName, addressIPv6 = 1, 3, 4

	replySucceeded   = 0
	replyNotAllowed  = 2
	replyUnreachable = 4
	replyRefused     = 5
	replyBadCommand  = 7
	replyBadAddress  = 8
)

// serveSOCKS serves a client whose version byte has been read.
func (s *proxyServer) serveSOCKS(conn net.Conn) {
	h := &handshake{conn: conn}
	if !slices.Contains(h.readCounted(), methodNone) {
		h.write(socksVersion, methodUnacceptable)
		return
	}
	h.write(socksVersion, methodNone)
	address, code := h.readRequest()
	if h.err != nil || code != replySucceeded {
		h.reply(code)
		return
	}
	remote, err := s.dial(s.conns.Running(), address)
	h.reply(toReply(err))
	if err == nil {
		_ = conn.SetReadDeadline(time.Time{}) // Splice detects a broken connection
		s.conns.Splice(conn, remote)
	}
}

func toReply(err error) byte {
	switch {
	case err == nil:
		return replySucceeded
	case errs.Code(err) == codes.PermissionDenied:
		return replyNotAllowed
	case errors.Is(err, sockutil.ErrConnRefused), errs.Reason(err) == tunnel.ReasonRejected:
		return replyRefused
	}
	return replyUnreachable
}

// A handshake reads zeros and writes nothing after its first error.
type handshake struct {
	conn net.Conn
	err  error
}

func (h *handshake) read(n int) []byte {
	p := make([]byte, n)
	if h.err == nil {
		_, h.err = io.ReadFull(h.conn, p)
	}
	return p
}

func (h *handshake) readCounted() []byte { return h.read(int(h.read(1)[0])) }

func (h *handshake) write(p ...byte) {
	if h.err == nil {
		_, h.err = h.conn.Write(p)
	}
}

func (h *handshake) reply(code byte) { h.write(socksVersion, code, 0, addressIPv4, 0, 0, 0, 0, 0, 0) }

func (h *handshake) readRequest() (address string, code byte) {
	var host string
	head := h.read(4)
	switch head[3] {
	case addressIPv4:
		host = net.IP(h.read(net.IPv4len)).String()
	case addressIPv6:
		host = net.IP(h.read(net.IPv6len)).String()
	case addressName:
		host = string(h.readCounted())
	default:
		return "", replyBadAddress
	}
	port := binary.BigEndian.Uint16(h.read(2))
	if head[0] != socksVersion || head[1] != commandConnect {
		return "", replyBadCommand
	}
	return net.JoinHostPort(host, strconv.Itoa(int(port))), replySucceeded
}
