//go:build linux

package proxy

import (
	"errors"
	"fmt"
	"net"
	"net/netip"
	"time"

	"trivet/node/traffic/steal"
)

const (
	// DefaultMaxConns limits passed-through connections, which use two descriptors
	// each.
	DefaultMaxConns = 4096
	// DefaultQueue limits the stolen connections waiting for Accept.
	DefaultQueue = 4096
)

// A Route is one proxied port of an application.
type Route struct {
	// Listener receives the downstream connections.
	Listener *net.TCPListener
	// Original is the destination that keys are matched against and that stolen
	// connections report as LocalAddr. It defaults to the connection's real local
	// address.
	Original netip.AddrPort
	// App is the application's listen address.
	App netip.AddrPort
}

// Config configures a Backend. Only Routes is required.
type Config struct {
	Routes []Route
	// StaleAfter is the heartbeat age at which stealing stops. Zero means
	// steal.DefaultStaleAfter.
	StaleAfter time.Duration
	// MaxConns limits passed-through connections; excess connections are reset and counted.
	// Zero means DefaultMaxConns.
	MaxConns int
	// Queue limits stolen connections waiting for Accept; excess connections are passed
	// through and counted. Zero means DefaultQueue.
	Queue int
	// DeferAccept leaves connections in the kernel's queue until Listener is first
	// called, so that ports can be armed beforehand.
	DeferAccept bool
}

func (c Config) validate() error {
	var errs []error
	if len(c.Routes) == 0 {
		errs = append(errs, errors.New("no route"))
	}
	for i, r := range c.Routes {
		if r.Listener == nil {
			errs = append(errs, fmt.Errorf("route %d has no listener", i))
		}
		if !r.App.IsValid() || r.App.Port() == 0 {
			errs = append(errs, fmt.Errorf("route %d has no application address", i))
		}
	}
	if c.StaleAfter < 0 || c.MaxConns < 0 || c.Queue < 0 {
		errs = append(errs, errors.New("negative limit"))
	}
	return errors.Join(errs...)
}

func (c Config) withDefaults() Config {
	if c.StaleAfter == 0 {
		c.StaleAfter = steal.DefaultStaleAfter
	}
	if c.MaxConns == 0 {
		c.MaxConns = DefaultMaxConns
	}
	if c.Queue == 0 {
		c.Queue = DefaultQueue
	}
	return c
}
