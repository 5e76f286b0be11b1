package client

import (
	"errors"
	"sync"
	"time"
)

// Path selects how a session's carriers reach nodes.
type Path string

// PathAuto connects directly if possible and otherwise through a relay, and moves
// connections between the two as needed. PathDirect and PathRelay use only one.
// Connections without a carrier always pass through a server.
const (
	PathAuto   Path = "auto"
	PathDirect Path = "direct"
	PathRelay  Path = "relay"
)

// Paths returns all valid paths.
func Paths() []Path { return []Path{PathAuto, PathDirect, PathRelay} }

// Values of [Connection.Path]. The prefixes are followed by an address.
const (
	directLabel  = "direct"
	relayPrefix  = "relay "
	serverPrefix = "server "
)

var errNoDirect = errors.New("node does not accept direct connections")

const (
	// avoidMin and avoidMax bound how long the direct path is skipped after it fails.
	// Trying it delays every new carrier.
	avoidMin, avoidMax = 15 * time.Second, 10 * time.Minute
)

// A directPath tracks whether a node is reachable without a relay. It is safe for
// concurrent use.
type directPath struct {
	mu          sync.Mutex
	address     string        // guarded by mu; empty if the node has none
	lastAttempt time.Time     // guarded by mu
	lastSuccess time.Time     // guarded by mu
	avoidUntil  time.Time     // guarded by mu
	backoff     time.Duration // guarded by mu; doubles with each failure
}

// setAddress records the node's address. A new address clears past failures.
func (d *directPath) setAddress(address string) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.address != address {
		d.address, d.avoidUntil, d.backoff = address, time.Time{}, 0
	}
}

// beginAttempt returns the address to dial, or "" if there is none or it has failed
// recently. force overrides recent failures.
func (d *directPath) beginAttempt(force bool) string {
	d.mu.Lock()
	defer d.mu.Unlock()
	now := time.Now()
	if !force && now.Before(d.avoidUntil) {
		return ""
	}
	d.lastAttempt = now
	return d.address
}

// recordResult records which path established a carrier. If a relay won, the direct
// path is slow or broken.
func (d *directPath) recordResult(directly bool) {
	d.mu.Lock()
	defer d.mu.Unlock()
	now := time.Now()
	switch {
	case directly:
		d.lastSuccess, d.avoidUntil, d.backoff = now, time.Time{}, 0
	case d.address != "" && d.lastAttempt.After(d.lastSuccess) && !now.Before(d.avoidUntil):
		d.backoff = min(max(2*d.backoff, avoidMin), avoidMax)
		d.avoidUntil = now.Add(d.backoff)
	}
}
