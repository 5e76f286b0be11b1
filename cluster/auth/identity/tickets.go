//go:build linux

package identity

import (
	"time"

	"trivet/internal/auth/ticket"
)

// Servers see a new seal key almost immediately, but a node may take a ticket
// lifetime to fetch the derived keys. Both durations count from the rotation.
const (
	// oldKeySigning is how long tickets are still signed with the previous key.
	oldKeySigning = 2 * ticket.TTL
	// oldKeyAccepted is how long that key is accepted. Its tickets expire before
	// then.
	oldKeyAccepted = oldKeySigning + 2*ticket.TTL
)

// A rotation records when this process first saw a seal key in use.
type rotation struct {
	key string
	at  time.Time
}

// Tickets returns the keys for signing and verifying relay tickets at the given
// time. They are derived from the seal keys.
func (s *Sealer) Tickets(now time.Time) ticket.Keys {
	keys := s.Ring().TicketKeys()
	row := activeKey(s.root(), KindSeal)
	if row == nil || len(keys) < 2 {
		// No rotation yet. Any older keys came from the credentials directory.
		return ticket.Derive(keys[0])
	}
	seen := s.rotation.Load()
	if seen == nil || seen.key != row.GetId() {
		seen = &rotation{row.GetId(), now}
		s.rotation.Store(seen)
	}
	// A wrong clock, at the rotation or now, must not prolong the use of the old key.
	switch age := max(now.Sub(time.Unix(0, row.GetCreatedAt())).Abs(), now.Sub(seen.at)); {
	case age < oldKeySigning:
		return ticket.Derive(keys[1], keys[0])
	case age < oldKeyAccepted:
		return ticket.Derive(keys[0], keys[1])
	}
	return ticket.Derive(keys[0])
}
