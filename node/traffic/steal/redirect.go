package steal

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"

	"golang.org/x/sys/unix"

	"trivet/internal/netns"
	"trivet/node/traffic/steal/nat"
)

// RedirectFileCount is how many descriptors Redirection.Files has.
const RedirectFileCount = 2

// Redirection is the kernel's side of stealing by nftables in one network
// namespace: a listener there, and a table of rules that lead to it. The holder owns
// it, and nothing is armed by it.
type Redirection struct {
	ns       *netns.Handle
	listener *net.TCPListener
	table    nat.Table
}

// Redirect makes the listener and the table in the namespace, which stays the
// caller's. One table of that name that is there already goes. It refuses the
// machine's own namespace (ErrHostNetwork) unless the options allow it.
func Redirect(ns *netns.Handle, table string, opts Options) (*Redirection, error) {
	if !opts.AllowHost {
		if err := refuseHost(ns); err != nil {
			return nil, err
		}
	}
	r := &Redirection{}
	if err := r.open(ns, table); err != nil {
		return nil, errors.Join(fmt.Errorf("redirect in %v: %w", ns, err), r.closeFiles())
	}
	return r, nil
}

func (r *Redirection) open(ns *netns.Handle, table string) error {
	f, err := ns.File()
	if err != nil {
		return err
	}
	if r.ns, err = netns.FromFile(f); err != nil {
		return err
	}
	if r.listener, err = listen(r.ns); err != nil {
		return err
	}
	r.table = nat.Table{NS: r.ns, Name: table}
	return unsupported("redirecting by nftables", r.table.Create())
}

// ResumeRedirect makes a Redirection again in the holder's next life, of what Files and
// Table gave. It owns the files, also when it fails. What is armed stays so.
func ResumeRedirect(files []*os.File, table string) (*Redirection, error) {
	if len(files) != RedirectFileCount {
		return nil, errors.Join(fmt.Errorf("redirecting needs %d descriptors, got %d", RedirectFileCount, len(files)), closeFiles(files))
	}
	r := &Redirection{}
	var err error
	if r.ns, err = netns.FromFile(files[0]); err != nil {
		files[1].Close()
		return nil, fmt.Errorf("resume redirection: %w", err)
	}
	if r.listener, err = adoptListener(files[1]); err != nil {
		return nil, errors.Join(fmt.Errorf("resume redirection: %w", err), r.closeFiles())
	}
	r.table = nat.Table{NS: r.ns, Name: table}
	return r, nil
}

// Namespace returns which namespace it is.
func (r *Redirection) Namespace() netns.ID { return r.ns.ID() }

// Table is the table's name, which a traffic process needs to adopt.
func (r *Redirection) Table() string { return r.table.Name }

// Files returns fresh descriptors for AdoptRedirect, which the caller closes after
// they were sent.
func (r *Redirection) Files() ([]*os.File, error) {
	ns, err := r.ns.File()
	if err != nil {
		return nil, fmt.Errorf("hand over %v: %w", r.ns, err)
	}
	ln, err := listenerFile(r.listener)
	if err != nil {
		ns.Close()
		return nil, fmt.Errorf("hand over %v: %w", r.ns, err)
	}
	return []*os.File{ns, ln}, nil
}

// DisarmAll stops all stealing of new connections.
func (r *Redirection) DisarmAll() error { return r.table.Clear() }

// Close gives the namespace back to its app: first the table goes, then the
// listener. Unlike those of an Attachment, stolen connections end with it.
func (r *Redirection) Close() error { return errors.Join(r.table.Remove(), r.closeFiles()) }

func (r *Redirection) closeFiles() error {
	var problems []error
	if r.listener != nil {
		problems = append(problems, r.listener.Close())
	}
	if r.ns != nil {
		problems = append(problems, r.ns.Close())
	}
	return errors.Join(problems...)
}

// originalDst is the destination of a connection before it was redirected.
func originalDst(c *net.TCPConn) (*net.TCPAddr, error) {
	rc, err := c.SyscallConn()
	if err != nil {
		return nil, err
	}
	v4 := addrPort(c.LocalAddr()).Addr().Is4()
	var addr net.TCPAddr
	var optErr error
	err = rc.Control(func(fd uintptr) {
		// The library has no reader of such addresses; these two take as many bytes
		// as one has, and more.
		if v4 {
			var m *unix.IPv6Mreq
			if m, optErr = unix.GetsockoptIPv6Mreq(int(fd), unix.SOL_IP, unix.SO_ORIGINAL_DST); optErr == nil {
				b := m.Multiaddr // sockaddr_in: family, port, address
				addr = net.TCPAddr{IP: b[4:8], Port: int(b[2])<<8 | int(b[3])}
			}
			return
		}
		var m *unix.IPv6MTUInfo
		if m, optErr = unix.GetsockoptIPv6MTUInfo(int(fd), unix.SOL_IPV6, unix.SO_ORIGINAL_DST); optErr == nil {
			port := m.Addr.Port // network byte order
			addr = net.TCPAddr{IP: m.Addr.Addr[:], Port: int(port&0xff)<<8 | int(port>>8)}
		}
	})
	return &addr, errors.Join(err, optErr)
}

// SweepRedirects removes the tables that a node which did not end in order has left
// in any network namespace of the machine. prefix is what the names of its tables
// begin with. It returns how many there were.
func SweepRedirects(ctx context.Context, prefix string) (int, error) {
	swept := 0
	err := netns.Each(func(ns *netns.Handle) error {
		if err := ctx.Err(); err != nil {
			return err
		}
		n, err := nat.Sweep(ns, prefix)
		swept += n
		return err
	})
	return swept, err
}
