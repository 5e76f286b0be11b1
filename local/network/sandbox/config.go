package sandbox

import (
	"context"
	"net"
	"net/netip"

	"trivet/local/network/netstack"
)

// Config configures a Sandbox.
type Config struct {
	// Network gets the commands' connections to all but loopback addresses, and the warnings.
	Network netstack.Config
	// DialPod gets the connections to the ports of [Sandbox.Divert].
	DialPod func(ctx context.Context, network string, port uint16) (net.Conn, error)
	// Addresses are given to the command's interface. Connections to them go to Network,
	// unless a command listens on the port.
	Addresses []netip.Addr
	// Binds must not be nested.
	Binds []Bind
	// OwnPorts stay free for the command even if the host listens on them.
	OwnPorts []uint16
	// PrivatePorts are not mirrored in either direction.
	PrivatePorts []uint16
}

// A Bind makes the file or directory Source appear at Target, which need not exist. Both
// paths are absolute.
type Bind struct{ Source, Target string }
