package tunnel

import (
	"context"
	"net"
)

// MaxDialed is the default limit on open outbound connections. Each uses a file
// descriptor and two goroutines.
const MaxDialed = 8192

// A DialFunc connects to a literal IP address and port over "tcp" or "udp".
type DialFunc func(ctx context.Context, network, address string) (net.Conn, error)

// SystemDial is a DialFunc that uses the host network, with MPTCP disabled.
func SystemDial(ctx context.Context, network, address string) (net.Conn, error) {
	d := new(net.Dialer)
	d.SetMultipathTCP(false)
	return d.DialContext(ctx, network, address)
}
