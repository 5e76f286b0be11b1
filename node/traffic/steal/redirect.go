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

// FileCount is the number of descriptors returned by Attachment.Files.
const RedirectFileCount = 2

// An Attachment holds the listener and the nftables table for one pod. The
// supervisor owns it.
type Redirection struct {
	ns       *netns.Handle
	listener *net.TCPListener
	table    nat.NATTable
}

// Attach creates a listener and an empty table in ns, replacing any table of that
// name. The caller may close ns afterwards. Errors include steal.ErrHostNetwork and
// *steal.UnsupportedError.
func Redirect(ns *netns.Handle, table string, opts Options) (*Redirection, error) {
	if !opts.AllowHost {
		if err := RejectHost(ns); err != nil {
			return nil, err
		}
	}
	r := &Redirection{}
	if err := r.open(ns, table); err != nil {
		return nil, errors.Join(fmt.Errorf("attach to %v: %w", ns, err), r.closeFiles())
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
	if r.listener, err = Listen(r.ns); err != nil {
		return err
	}
	r.table = nat.NATTable{NS: r.ns, Name: table}
	return WrapUnsupported("nftables redirect", r.table.Create())
}

// Resume rebuilds an Attachment from the results of Files and Table, keeping its
// keys armed. It takes ownership of files, even on error.
func ResumeRedirect(files []*os.File, table string) (*Redirection, error) {
	if len(files) != RedirectFileCount {
		return nil, errors.Join(fmt.Errorf("nftables backend needs %d descriptors, got %d", RedirectFileCount, len(files)), CloseFiles(files))
	}
	r := &Redirection{}
	var err error
	if r.ns, err = netns.FromFile(files[0]); err != nil {
		files[1].Close()
		return nil, fmt.Errorf("resume attachment: %w", err)
	}
	if r.listener, err = AdoptListener(files[1]); err != nil {
		return nil, errors.Join(fmt.Errorf("resume attachment: %w", err), r.closeFiles())
	}
	r.table = nat.NATTable{NS: r.ns, Name: table}
	return r, nil
}

// Namespace returns the ID of the attached network namespace.
func (r *Redirection) Namespace() netns.ID { return r.ns.ID() }

// Table returns the table name to pass to Adopt and Resume.
func (r *Redirection) Table() string { return r.table.Name }

// Files returns duplicate descriptors for Adopt or Resume. The caller must close
// them.
func (r *Redirection) Files() ([]*os.File, error) {
	ns, err := r.ns.File()
	if err != nil {
		return nil, fmt.Errorf("hand over %v: %w", r.ns, err)
	}
	ln, err := DupListener(r.listener)
	if err != nil {
		ns.Close()
		return nil, fmt.Errorf("hand over %v: %w", r.ns, err)
	}
	return []*os.File{ns, ln}, nil
}

// DisarmAll disarms every key.
func (r *Redirection) DisarmAll() error { return r.table.Clear() }

// Close removes the table and closes the listener. Unlike with sk_lookup, this
// breaks established stolen connections.
func (r *Redirection) Close() error { return errors.Join(r.table.Remove(), r.closeFiles()) }

func (r *Redirection) closeFiles() error {
	var errs []error
	if r.listener != nil {
		errs = append(errs, r.listener.Close())
	}
	if r.ns != nil {
		errs = append(errs, r.ns.Close())
	}
	return errors.Join(errs...)
}

// originalDst returns c's destination before NAT.
func originalDst(c *net.TCPConn) (*net.TCPAddr, error) {
	rc, err := c.SyscallConn()
	if err != nil {
		return nil, err
	}
	v4 := addrPort(c.LocalAddr()).Addr().Is4()
	var addr net.TCPAddr
	var optErr error
	err = rc.Control(func(fd uintptr) {
		// x/sys/unix has no getter for SO_ORIGINAL_DST, so borrow two whose structs are
		// large enough.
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

// Sweep removes the tables whose names start with prefix from all network
// namespaces, and returns their number.
func SweepRedirects(ctx context.Context, prefix string) (int, error) {
	swept := 0
	err := netns.Each(func(ns *netns.Handle) error {
		if err := ctx.Err(); err != nil {
			return err
		}
		n, err := nat.SweepNamespace(ns, prefix)
		swept += n
		return err
	})
	return swept, err
}
