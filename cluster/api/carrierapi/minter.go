//go:build linux

package carrierapi

import (
	"time"

	"trivet/internal/auth/pki"
	"trivet/internal/auth/ticket"
	carrierv1 "trivet/proto/trivet/carrier/v1"
	commandv1 "trivet/proto/trivet/command/v1"
)

// A minter creates the tickets and grants of one response.
type minter struct {
	keys    ticket.Keys
	caller  pki.ID
	relays  []Relay
	expires time.Time
	// endpoint maps a node to the name that its tickets are matched by at a relay.
	endpoint func(node string) string
}

func (s *Service) newMinter(caller pki.ID, relays []Relay) minter {
	now := time.Now()
	return minter{
		keys: s.cfg.Keys(now), caller: caller, relays: relays, expires: now.Add(ticket.TTL + ticket.ClockSkew),
		endpoint: func(node string) string { return node },
	}
}

// newResponse returns a response that lists the relays.
func (m minter) newResponse() *carrierv1.GetRelayTicketsResponse {
	resp := &carrierv1.GetRelayTicketsResponse{ValidFor: int64(ticket.TTL)}
	for _, r := range m.relays {
		resp.Relays = append(resp.Relays, &carrierv1.Relay{Server: r.ID, Address: r.Address})
	}
	return resp
}

// newOffer returns the response for a caller that is a node.
func (m minter) newOffer() *carrierv1.GetRelayTicketsResponse {
	resp := m.newResponse()
	resp.Ticket = m.mintTicket(ticket.Offer, m.caller.Name)
	return resp
}

func (m minter) mintTicket(use ticket.Use, node string) []byte {
	return m.keys.MintTicket(ticket.RelayTicket{
		Use: use, Subject: m.caller.String(), Node: m.endpoint(node), Expires: time.Now().Add(ticket.RelayTTL + ticket.ClockSkew),
	})
}

// mintGrant returns a grant that proves to node that the caller owns session.
func (m minter) mintGrant(node string, session *commandv1.SessionRow) []byte {
	return ticket.MintGrant(m.keys.GrantKeys(node)[0], ticket.Grant{
		Node: node, Client: m.caller.String(), Session: session.GetId(), Epoch: session.GetCreateRevision(), Expires: m.expires,
	})
}
