package tunnel

import (
	"time"
)

// Idle limits of the contract. Any message and any byte starts them anew.
const (
	IdleTCP = 2 * time.Hour
	IdleUDP = 60 * time.Second
)

// IdleLimits end tunnels on which nothing moves, by protocol; zero means the
// contract's limit.
type IdleLimits struct{ TCP, UDP time.Duration }

// Of is the limit for Options.
func (l IdleLimits) Of(p Protocol) time.Duration {
	if p == UDP {
		return l.UDP
	}
	return l.TCP
}
