package identity

import (
	"time"

	"trivet/internal/ticket"
)

// When a new seal key comes into use, servers learn it within moments, but
// nodes with the next grant keys that they fetch, which may take as long as a
// ticket lives.
const (
	// ticketsFollow is how long after that tickets are still made with the key
	// before.
	ticketsFollow = 2 * ticket.TTL
	// ticketsEnd is when those are refused: all have ended by then.
	ticketsEnd = ticketsFollow + 2*ticket.TTL
)

// Tickets returns the keys that tickets are made and checked with at a moment.
// They follow from the seal keys.
func (s *Sealer) Tickets(now time.Time) ticket.Keys {
	keys := s.Ring().TicketKeys()
	row := activeKey(s.root(), KindSeal)
	if row == nil || len(keys) < 2 {
		// Never changed: older keys are those of a bundle.
		return ticket.Derive(keys[0])
	}
	switch age := now.Sub(time.Unix(0, row.GetCreatedAt())); {
	case age < ticketsFollow:
		return ticket.Derive(keys[1], keys[0])
	case age < ticketsEnd:
		return ticket.Derive(keys[0], keys[1])
	}
	return ticket.Derive(keys[0])
}
