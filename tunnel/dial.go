package tunnel

import (
	"context"
	"net"
)

// MaxDialled bounds the connections that a Dialer has open. Each has a
// descriptor and two goroutines.
const MaxDialled = 8192

// DialFunc connects; network is "tcp" or "udp", address a literal one.
type DialFunc func(ctx context.Context, network, address string) (net.Conn, error)

// SystemDial is the DialFunc of the host's own network.
func SystemDial(ctx context.Context, network, address string) (net.Conn, error) {
	d := new(net.Dialer)
	d.SetMultipathTCP(false)
	return d.DialContext(ctx, network, address)
}
