package ticket

import (
	"crypto/rand"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
)

// Use is the role in which a ticket's subject connects to a relay.
type Use byte

// These values are part of the wire format.
const (
	// Reach is for a client that connects to a node.
	Reach Use = 1
	// Offer is for a node's idle connection, which waits for a client.
	Offer Use = 2
	// Hop is for a server that forwards a client to another relay.
	Hop Use = 3
)

// NonceLen is the length of a relay ticket's nonce in bytes.
const NonceLen = 16

// DebugEndpoint returns the name of a node's debug service at a relay. It cannot
// collide with a node name.
func DebugEndpoint(node string) string { return node + "/debug" }

// RowsEndpoint returns the name of a node's row service at a relay.
func RowsEndpoint(node string) string { return node + "/rows" }

// InspectEndpoint returns the name of a node's inspector service at a relay.
func InspectEndpoint(node string) string { return node + "/inspect" }

// A RelayTicket admits one connection to one relay.
type RelayTicket struct {
	Use Use
	// Subject is the SPIFFE ID that the ticket was issued to.
	Subject string
	// Node is the node name, or service endpoint, by which the relay pairs
	// connections.
	Node string
	// Server is the ID of the only server that accepts the ticket.
	Server string
	// Expires is the first instant at which verification fails.
	Expires time.Time
	// Nonce is set by MintTicket.
	Nonce [NonceLen]byte
}

// MintTicket signs t with a new nonce. It returns nil if a claim is longer than
// MaxString.
func (k Keys) MintTicket(t RelayTicket) []byte {
	// rand.Read never returns an error.
	_, _ = rand.Read(t.Nonce[:])
	e := newEncoder(kindRelay)
	e.byte(byte(t.Use))
	e.time(t.Expires)
	e.bytes(t.Nonce[:])
	e.string(t.Subject)
	e.string(t.Node)
	e.string(t.Server)
	return e.sign(k.relay[0])
}

// VerifyTicket returns the claims of a relay ticket if it is authentic, is for
// server, and has not expired. It does not detect reuse; see [ReplayGuard].
func (k Keys) VerifyTicket(ticket []byte, server string, now time.Time) (RelayTicket, error) {
	d, err := authenticate(k.relay, kindRelay, ticket)
	if err != nil {
		return RelayTicket{}, err
	}
	t := RelayTicket{Use: Use(d.byte()), Expires: d.time()}
	copy(t.Nonce[:], d.bytes(NonceLen))
	t.Subject, t.Node, t.Server = d.string(), d.string(), d.string()
	if err := d.finish(); err != nil {
		return RelayTicket{}, err
	}
	if t.Server != server {
		return RelayTicket{}, errs.New(codes.PermissionDenied, ReasonWrongServer, "relay ticket is for server %s, not %s", t.Server, server).
			WithHint("use a ticket that was issued for this server's address")
	}
	if err := checkExpiry(t.Expires, now); err != nil {
		return RelayTicket{}, err
	}
	return t, nil
}
