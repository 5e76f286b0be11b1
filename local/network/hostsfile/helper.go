// The helper is the only part of the hosts mode that runs as an administrator.
//
// [StartHelper] runs this executable again, through sudo or User Account Control unless it is privileged
// already. That helper serves one connection. It has no credentials, and accepts nothing but
// names that pass the [Policy] in its arguments, and addresses in [Range].
// When the connection ends, for whatever reason, it undoes its changes and exits. If the helper dies
// too, the next one does that: a session is alive while its helper holds the lock of a file.
//
// A Service and a local server on all addresses may have the same port, and each system has its
// own rules for that:
//
//   - Linux refuses the second bind. The session therefore listens on other ports, to which the
//     helper redirects with nftables. That also serves ports below 1024.
//   - macOS allows it for sockets of one user with SO_REUSEADDR, and prefers the specific address.
//     The session creates each socket, and the helper binds the sockets for ports below 1024. It also adds each
//     address to lo0, which has only 127.0.0.1.
//   - Windows allows it, unless the local server came first and has SO_EXCLUSIVEADDRUSE.

package hostsfile

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/netip"
	"runtime"
	"time"

	"trivet/internal/sys/sockutil"
	"trivet/tunnel"
)

const (
	// callTimeout allows for another helper's lock, and for a thousand runs of ifconfig.
	callTimeout = 2 * time.Minute
	// connectTimeout is how long a helper that has been started may take to connect.
	connectTimeout = 30 * time.Second
	// firstSparePort is where the ports for redirects begin, above Linux's ephemeral ones. Each
	// address has its own, so local servers lose only a few.
	firstSparePort = 61000
)

// ErrGone is the error of all calls once the helper has died.
var ErrGone = errors.New("the helper that edits the hosts file has ended")

// A Helper is a session's connection to its elevated process. It is not safe for concurrent use.
type Helper struct {
	conn    net.Conn
	replies *json.Decoder
	// noRedirects is from the first reply.
	noRedirects string
}

// StartHelper returns a Helper, after asking the user for permission if that is necessary. The messages of
// sudo go to stderr.
//
// The program must have called [RunHelper]. The caller must close the result.
func StartHelper(ctx context.Context, policy Policy, stderr io.Writer) (*Helper, error) {
	conn, err := launch(ctx, policy, stderr)
	if err != nil {
		return nil, err
	}
	return greet(conn)
}

func greet(conn net.Conn) (*Helper, error) {
	h := &Helper{conn: conn, replies: json.NewDecoder(conn)}
	first, err := h.receive()
	if err != nil {
		_ = conn.Close()
		return nil, err
	}
	h.noRedirects = first.NoRedirects
	return h, nil
}

func (h *Helper) receive() (r reply, err error) {
	_ = h.conn.SetReadDeadline(time.Now().Add(callTimeout))
	switch err := h.replies.Decode(&r); {
	case err != nil:
		return r, ErrGone
	case r.InUse:
		return r, sockutil.ErrAddrInUse
	case r.Error != "":
		return r, errors.New(r.Error)
	}
	return r, nil
}

func (h *Helper) call(req request) (reply, error) {
	if err := json.NewEncoder(h.conn).Encode(req); err != nil {
		return reply{}, ErrGone
	}
	return h.receive()
}

// CheckSharing returns an error if a Service and a local server cannot have the same port.
func (h *Helper) CheckSharing() error {
	if h.noRedirects != "" {
		return fmt.Errorf("nftables is not available: %s", h.noRedirects)
	}
	return nil
}

// Prepare sets the addresses for which Listen may be called.
func (h *Helper) Prepare(addrs []netip.Addr) error {
	_, err := h.call(request{Prepare: append([]netip.Addr{}, addrs...)})
	return err
}

// A Socket receives the traffic of a Port. It has either a Listener or a PacketConn.
type Socket struct {
	Listener   net.Listener
	PacketConn net.PacketConn
	// Redirect, if not nil, must be published.
	Redirect *Redirect
}

// Close closes the socket.
func (s Socket) Close() {
	if s.Listener != nil {
		_ = s.Listener.Close()
	} else {
		_ = s.PacketConn.Close()
	}
}

// Listen returns a socket for p. If another has the port, the error matches [sockutil.ErrAddrInUse].
func (h *Helper) Listen(p Port) (Socket, error) {
	if runtime.GOOS != "linux" || h.noRedirects != "" {
		return h.bind(p)
	}
	for spare := uint16(firstSparePort); ; spare++ {
		s, err := h.bind(Port{p.Network, netip.AddrPortFrom(p.Addr.Addr(), spare)})
		if !errors.Is(err, sockutil.ErrAddrInUse) || spare+1 == 0 {
			s.Redirect = &Redirect{p, spare}
			return s, err
		}
	}
}

// Publish replaces the session's state, and returns the names that are not in the hosts file.
func (h *Helper) Publish(state State) (refused map[string]Cause, err error) {
	r, err := h.call(request{Publish: &state})
	return r.Refused, err
}

// Repair is like Publish for the previous state. It is cheap unless another program has changed
// the hosts file or the firewall.
func (h *Helper) Repair() (refused map[string]Cause, err error) {
	r, err := h.call(request{})
	return r.Refused, err
}

// Close returns once the helper has undone its changes.
func (h *Helper) Close() error {
	defer h.conn.Close()
	_ = tunnel.CloseWrite(h.conn) // receive fails too
	_, err := h.receive()
	return err
}
