//go:build !linux

package tunnel

import "net"

// LimitUnsent does nothing, because only nodes have enough connections to need it.
func LimitUnsent(net.Conn) {}
