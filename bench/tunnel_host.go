package bench

import (
	"context"
	"net"

	"trivet/internal/launch"
	"trivet/internal/netns"
)

// A netHost is an IP address in a network namespace.
type netHost struct {
	ip string
	// ns is nil for this process's namespace. The netHost does not own it.
	ns *netns.Handle
}

// localhost is this process's loopback address.
var localhost = netHost{ip: "127.0.0.1"}

// listen listens on an unused port.
func (p netHost) listen() (net.Listener, error) {
	return launch.Listen(p.ns, p.ip)
}

// freeAddrs returns n unused addresses on the host.
func (p netHost) freeAddrs(n int) ([]string, error) {
	return launch.FreeAddrsIn(p.ns, p.ip, n)
}

// dial connects from the host to address.
func (p netHost) dial(address string) (*net.TCPConn, error) {
	ctx, cancel := context.WithTimeout(context.Background(), connTimeout)
	defer cancel()
	conn, err := launch.Dial(ctx, p.ns, address)
	if err != nil {
		return nil, err
	}
	return conn.(*net.TCPConn), nil
}
