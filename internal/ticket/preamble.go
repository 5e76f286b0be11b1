package ticket

import (
	"encoding/binary"
	"io"

	"trivet/internal/errs"

	"google.golang.org/grpc/codes"
)

// ReasonPreamble means that a relay connection began with a malformed preamble.
const ReasonPreamble = "TICKET_PREAMBLE"

// Magic is the prefix of every relay connection.
const Magic = "TRVT"

// preambleHeaderLen covers the magic, version, use and ticket length.
const preambleHeaderLen = len(Magic) + 1 + 1 + 2

// Status is a relay's one-byte response to a preamble. An idle node connection gets
// no response until a client arrives. After any status but Joined, the relay closes
// the connection.
type Status byte

// These values are part of the wire format.
const (
	// Joined means that the peer's data follows.
	Joined Status = 0
	// Refused means that the ticket was rejected.
	Refused Status = 2
	// NotListening means that the node has no idle connection at any relay.
	NotListening Status = 3
	// Overloaded means that the relay is at capacity.
	Overloaded Status = 4
	// Draining means that the relay is shutting down.
	Draining Status = 5
)

// String returns a short description of s.
func (s Status) String() string {
	switch s {
	case Joined:
		return "joined"
	case Refused:
		return "refused"
	case NotListening:
		return "node is not listening"
	case Overloaded:
		return "overloaded"
	case Draining:
		return "shutting down"
	}
	return "unknown"
}

// Preamble returns the bytes that open a relay connection. The caller may send data
// after them without waiting for the status.
func Preamble(use Use, ticket []byte) []byte {
	out := make([]byte, 0, preambleHeaderLen+len(ticket))
	out = append(out, Magic...)
	out = append(out, version, byte(use))
	out = binary.BigEndian.AppendUint16(out, uint16(len(ticket)))
	return append(out, ticket...)
}

// ReadPreamble reads exactly one preamble from r and returns its use and ticket. A
// malformed preamble fails with ReasonPreamble.
func ReadPreamble(r io.Reader) (Use, []byte, error) {
	var head [preambleHeaderLen]byte
	if _, err := io.ReadFull(r, head[:]); err != nil {
		return 0, nil, err
	}
	use, n := Use(head[5]), int(binary.BigEndian.Uint16(head[6:]))
	switch {
	case string(head[:4]) != Magic || head[4] != version:
		return 0, nil, badPreamble("unexpected prefix %x", head[:5])
	case use < Reach || use > Hop:
		return 0, nil, badPreamble("unknown use %d", use)
	case n > MaxLen:
		return 0, nil, badPreamble("ticket too long (%d bytes)", n)
	}
	ticket := make([]byte, n)
	if _, err := io.ReadFull(r, ticket); err != nil {
		return 0, nil, err
	}
	return use, ticket, nil
}

func badPreamble(format string, args ...any) *errs.Error {
	return errs.New(codes.InvalidArgument, ReasonPreamble, "invalid relay preamble: "+format, args...).
		WithHint("check that the peer runs a compatible version of trivet")
}
