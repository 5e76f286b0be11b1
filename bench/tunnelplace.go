package bench

import (
	"context"
	"net"

	"trivet/internal/launch"
	"trivet/internal/netns"
)

// place is where parts of a tunnel run.
type place struct {
	ip string
	// ns is nil for this process's own namespace. Who made the place closes it.
	ns *netns.Handle
}

// here is the loopback of this process.
var here = place{ip: "127.0.0.1"}

// listen listens at a port that nobody uses.
func (p place) listen() (net.Listener, error) {
	return launch.Listen(p.ns, p.ip)
}

// ports chooses n addresses that nobody uses right now.
func (p place) ports(n int) ([]string, error) {
	return launch.FreeAddrsIn(p.ns, p.ip, n)
}

// dial connects from the place.
func (p place) dial(address string) (*net.TCPConn, error) {
	ctx, cancel := context.WithTimeout(context.Background(), connLimit)
	defer cancel()
	conn, err := launch.Dial(ctx, p.ns, address)
	if err != nil {
		return nil, err
	}
	return conn.(*net.TCPConn), nil
}
