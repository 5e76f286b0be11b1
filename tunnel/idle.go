package tunnel

import (
	"time"
)

// Default idle timeouts, as in Telepresence. Any traffic resets them.
const (
	IdleTCP = 2 * time.Hour
	IdleUDP = 60 * time.Second
)

// IdleLimits holds an idle timeout per protocol. Zero selects the default.
type IdleLimits struct{ TCP, UDP time.Duration }

// Of returns the timeout for p.
func (l IdleLimits) Of(p Protocol) time.Duration {
	if p == UDP {
		return l.UDP
	}
	return l.TCP
}
