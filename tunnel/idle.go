package tunnel

import (
	"time"
)

// Default idle timeouts, as in Telepresence. Any traffic resets them.
const (
	IdleTCP = 2 * time.Hour
	IdleUDP = 60 * time.Second
)
