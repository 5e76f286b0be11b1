package carrierapi

import (
	"time"

	"trivet/internal/pki"
	"trivet/internal/ticket"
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

// mintTickets returns a response with count tickets per node and relay.
func (m minter) mintTickets(use ticket.Use, nodes []string, count int) *carrierv1.GetRelayTicketsResponse {
	resp := &carrierv1.GetRelayTicketsResponse{ValidFor: int64(ticket.TTL)}
	for _, r := range m.relays {
		relay := &carrierv1.Relay{Server: r.ID, Address: r.Address}
		for _, node := range nodes {
			claims := ticket.RelayTicket{Use: use, Subject: m.caller.String(), Node: m.endpoint(node), Server: r.ID, Expires: m.expires}
			for range count {
				relay.Tickets = append(relay.Tickets, &carrierv1.RelayTicket{Node: node, Ticket: m.keys.MintTicket(claims)})
			}
		}
		resp.Relays = append(resp.Relays, relay)
	}
	return resp
}

// mintGrant returns a grant that proves to node that the caller owns session.
func (m minter) mintGrant(node string, session *commandv1.SessionRow) []byte {
	return ticket.MintGrant(m.keys.GrantKeys(node)[0], ticket.Grant{
		Node: node, Client: m.caller.String(), Session: session.GetId(), Epoch: session.GetCreateRevision(), Expires: m.expires,
	})
}
