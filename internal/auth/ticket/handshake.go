package ticket

import (
	"context"
	"crypto/rand"
	"crypto/sha256"
	"encoding/binary"
	"fmt"
	"io"
	"net"
	"slices"
	"sync"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
)

// ReasonRelay means that a relay responded with a status other than Joined.
const ReasonRelay = "RELAY_REFUSED"

// Magic is the prefix of every handshake message. The version, the payload's length
// in two bytes and the payload follow.
const Magic = "TRVT"

// nonceLen is the number of random bytes in a challenge.
const nonceLen = 16

// Status is the byte that ends the handshake. An idle node connection does not get
// it until a client arrives. After any status but Joined, the relay closes the
// connection.
type Status byte

// These values are part of the wire format.
const (
	// Joined means that the peer's data follows.
	Joined Status = 0
	// Refused means that the ticket was rejected.
	Refused Status = 2
	// NotListening means that no relay has got a connection from the node.
	NotListening Status = 3
	// Overloaded means that the relay is at capacity.
	Overloaded Status = 4
	// Draining means that the relay is shutting down.
	Draining Status = 5
)

// Error returns a short description of s.
func (s Status) Error() string {
	switch s {
	case Joined:
		return "joined"
	case Refused:
		return "ticket rejected"
	case NotListening:
		return "node is not listening"
	case Overloaded:
		return "the server has no room for this connection; `trivet doctor` shows its limits"
	case Draining:
		return "shutting down"
	}
	return fmt.Sprintf("unknown status %d", byte(s))
}

// A Challenge is a relay's request for a ticket. It is unique to one connection.
type Challenge struct {
	// Server is the ID of the relay's server. It is not authenticated.
	Server string
	nonce  [nonceLen]byte
}

func (c Challenge) encode() []byte { return append(c.nonce[:], c.Server...) }

// prove replaces the ticket's MAC with a MAC of the challenge under it.
func (c Challenge) prove(ticket []byte) []byte {
	n := max(len(ticket)-sha256.Size, 0)
	return mac(ticket[n:], c.encode()).Sum(slices.Clone(ticket[:n]))
}

// Answer returns the message that presents ticket in response to c.
func (c Challenge) Answer(ticket []byte) []byte { return encodeMessage(c.prove(ticket)) }

// Greet starts the handshake on a new connection to a relay. It closes conn on error.
func Greet(ctx context.Context, conn net.Conn) (Challenge, error) {
	var c Challenge
	err := roundTrip(ctx, conn, encodeMessage(nil), func() error {
		b, err := readMessage(conn)
		if err != nil {
			return err
		}
		if len(b) < nonceLen {
			return handshakeError("challenge too short (%d bytes)", len(b))
		}
		c = Challenge{Server: string(b[nonceLen:]), nonce: [nonceLen]byte(b)}
		return nil
	})
	return c, err
}

// Join presents ticket and waits until the relay has joined conn to a peer. It closes
// conn on error. If the relay rejects the connection, the error wraps its [Status].
func (c Challenge) Join(ctx context.Context, conn net.Conn, ticket []byte) error {
	return roundTrip(ctx, conn, c.Answer(ticket), func() error { return readStatus(conn) })
}

// JoinEarly is like Join but does not wait, so that data can follow the ticket in the same
// round trip. The first Read of the result reports a rejection, unless a reset overtakes it.
func (c Challenge) JoinEarly(ctx context.Context, conn net.Conn, ticket []byte) (net.Conn, error) {
	if err := roundTrip(ctx, conn, c.Answer(ticket), func() error { return nil }); err != nil {
		return nil, err
	}
	return &EarlyConn{conn, sync.OnceValue(func() error { return readStatus(conn) })}, nil
}

// An EarlyConn has the relay's status ahead of its data. After a successful Read, Conn may
// be used directly.
type EarlyConn struct {
	net.Conn
	status func() error
}

// Read returns the data that follows the status Joined.
func (c *EarlyConn) Read(p []byte) (int, error) {
	if err := c.status(); err != nil {
		return 0, err
	}
	return c.Conn.Read(p)
}

func readStatus(conn net.Conn) error {
	var status [1]byte
	if _, err := io.ReadFull(conn, status[:]); err != nil {
		return err
	}
	if s := Status(status[0]); s != Joined {
		return errs.New(codes.Unavailable, ReasonRelay, "%w", s)
	}
	return nil
}

// Join combines [Greet] and [Challenge.Join]. It returns the ID of the relay's server.
func Join(ctx context.Context, conn net.Conn, ticket []byte) (server string, err error) {
	c, err := Greet(ctx, conn)
	if err != nil {
		return "", err
	}
	return c.Server, c.Join(ctx, conn, ticket)
}

// roundTrip sends request and calls readResponse. It closes conn if either fails or
// ctx is done first.
func roundTrip(ctx context.Context, conn net.Conn, request []byte, readResponse func() error) error {
	stop := context.AfterFunc(ctx, func() { _ = conn.Close() })
	_, err := conn.Write(request)
	if err == nil {
		err = readResponse()
	}
	if !stop() {
		err = context.Cause(ctx)
	}
	if err != nil {
		_ = conn.Close()
	}
	return err
}

// A Proof is an unverified answer to a challenge. See [Keys.VerifyTicket].
type Proof struct {
	challenge Challenge
	answer    []byte
}

// Accept performs the relay's side of the handshake, except for the final status. It
// returns io.EOF if the peer closes the connection between messages.
func Accept(conn io.ReadWriter, server string) (Proof, error) {
	if _, err := readMessage(conn); err != nil {
		return Proof{}, err
	}
	c := Challenge{Server: server}
	_, _ = rand.Read(c.nonce[:]) // never fails
	if _, err := conn.Write(encodeMessage(c.encode())); err != nil {
		return Proof{}, err
	}
	answer, err := readMessage(conn)
	return Proof{c, answer}, err
}

func encodeMessage(payload []byte) []byte {
	header := binary.BigEndian.AppendUint16(append([]byte(Magic), version), uint16(len(payload)))
	return append(header, payload...)
}

// readMessage reads exactly one message from r and returns its payload.
func readMessage(r io.Reader) ([]byte, error) {
	var header [len(Magic) + 3]byte
	if _, err := io.ReadFull(r, header[:]); err != nil {
		return nil, err
	}
	n := binary.BigEndian.Uint16(header[5:])
	switch {
	case string(header[:4]) != Magic || header[4] != version:
		return nil, handshakeError("unexpected prefix %q", header[:5])
	case n > MaxLen:
		return nil, handshakeError("message too long (%d bytes)", n)
	}
	payload := make([]byte, n)
	_, err := io.ReadFull(r, payload)
	return payload, err
}

func handshakeError(format string, args ...any) error {
	return errs.Errorf(codes.InvalidArgument, "invalid relay handshake: "+format, args...).
		WithHint("check that the address leads to a trivet server, and that load balancers forward plain TCP")
}
