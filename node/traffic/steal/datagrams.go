package steal

import (
	"context"
	"fmt"
	"net"
	"net/netip"

	"trivet/node/traffic/udp"
)

// stolenDatagrams are those of a Worker.
type stolenDatagrams struct{ *udp.Socket }

// prepare makes sure that datagrams of a port can be stolen and answered.
func (d *stolenDatagrams) prepare(port uint16) error {
	if port == d.Port() {
		return fmt.Errorf("the node itself has port %d in the pod", port)
	}
	open, connected, err := d.Bound(port)
	if err != nil {
		return err
	}
	// An app may have both: then what it is connected to stays with it, as open
	// TCP connections do, and everybody else is stolen from it. One that has no
	// socket at all may have yet to start.
	if open == 0 && connected > 0 {
		return ErrConnected
	}
	return d.Open()
}

// DialApp implements Datagrams. It never fails because the app does not listen:
// what is sent then says so.
func (d *stolenDatagrams) DialApp(ctx context.Context, dst netip.AddrPort) (net.Conn, error) {
	return dialSelf(ctx, d.Namespace(), "udp", dst)
}
