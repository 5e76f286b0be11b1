//go:build linux

package sklookup

import (
	"context"
	"fmt"
	"net"
	"net/netip"

	"trivet/node/traffic/steal"
	"trivet/node/traffic/udp"
)

// stolenDatagrams implements steal.Datagrams.
type stolenDatagrams struct{ *udp.Socket }

// prepare checks that port can be stolen and opens the reply sockets.
func (d *stolenDatagrams) prepare(port uint16) error {
	if port == d.Port() {
		return fmt.Errorf("port %d is used by the node's own socket", port)
	}
	open, connected, err := d.CountSockets(port)
	if err != nil {
		return err
	}
	// With both kinds of socket, connected peers stay with the application and all
	// other traffic is stolen. With neither, the application may still be starting.
	if open == 0 && connected > 0 {
		return steal.ErrConnected
	}
	return d.EnableReplies()
}

// DialApp implements steal.Datagrams. A missing listener is reported by a later
// read or write.
func (d *stolenDatagrams) DialApp(ctx context.Context, dst netip.AddrPort) (net.Conn, error) {
	return dialUDP(ctx, d.Namespace(), dst)
}
