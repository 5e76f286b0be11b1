//go:build linux

package nftables

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"

	"golang.org/x/sys/unix"

	"trivet/internal/sys/netns"
	"trivet/node/traffic/steal"
	"trivet/node/traffic/steal/internal/podns"
)

// FileCount is the number of descriptors returned by Attachment.Files.
const FileCount = 2

// An Attachment holds the listener and the nftables table for one pod. The
// supervisor owns it.
type Attachment struct {
	ns       *netns.Handle
	listener *net.TCPListener
	table    natTable
}

// Attach creates a listener and an empty table in ns, replacing any table of that
// name. The caller may close ns afterwards. Errors include steal.ErrHostNetwork and
// *steal.UnsupportedError.
func Attach(ns *netns.Handle, table string, opts steal.Options) (*Attachment, error) {
	if !opts.AllowHost {
		if err := podns.RejectHost(ns); err != nil {
			return nil, err
		}
	}
	a := &Attachment{}
	if err := a.open(ns, table); err != nil {
		return nil, errors.Join(fmt.Errorf("attach to %v: %w", ns, err), a.closeFiles())
	}
	return a, nil
}

func (a *Attachment) open(ns *netns.Handle, table string) error {
	f, err := ns.File()
	if err != nil {
		return err
	}
	a.ns, err = netns.FromFile(f)
	if err != nil {
		return err
	}
	a.listener, err = podns.Listen(a.ns)
	if err != nil {
		return err
	}
	a.table = natTable{NS: a.ns, Name: table}
	return podns.WrapUnsupported("nftables redirect", a.table.create())
}

// Resume rebuilds an Attachment from the results of Files and Table, keeping its
// keys armed. It takes ownership of files, even on error.
func Resume(files []*os.File, table string) (*Attachment, error) {
	if len(files) != FileCount {
		return nil, errors.Join(fmt.Errorf("nftables backend needs %d descriptors, got %d", FileCount, len(files)), podns.CloseFiles(files))
	}
	a := &Attachment{}
	var err error
	a.ns, err = netns.FromFile(files[0])
	if err != nil {
		files[1].Close()
		return nil, fmt.Errorf("resume attachment: %w", err)
	}
	a.listener, err = podns.AdoptListener(files[1])
	if err != nil {
		return nil, errors.Join(fmt.Errorf("resume attachment: %w", err), a.closeFiles())
	}
	a.table = natTable{NS: a.ns, Name: table}
	return a, nil
}

// Namespace returns the ID of the attached network namespace.
func (a *Attachment) Namespace() netns.ID { return a.ns.ID() }

// Table returns the table name to pass to Adopt and Resume.
func (a *Attachment) Table() string { return a.table.Name }

// Files returns duplicate descriptors for Adopt or Resume. The caller must close
// them.
func (a *Attachment) Files() ([]*os.File, error) {
	ns, err := a.ns.File()
	if err != nil {
		return nil, fmt.Errorf("hand over %v: %w", a.ns, err)
	}
	ln, err := podns.DupListener(a.listener)
	if err != nil {
		ns.Close()
		return nil, fmt.Errorf("hand over %v: %w", a.ns, err)
	}
	return []*os.File{ns, ln}, nil
}

// DisarmAll disarms every key.
func (a *Attachment) DisarmAll() error { return a.table.clear() }

// Close removes the table and closes the listener. Unlike with sk_lookup, this
// breaks established stolen connections.
func (a *Attachment) Close() error { return errors.Join(a.table.remove(), a.closeFiles()) }

// Release closes the descriptors and leaves the table to the process that called Resume.
func (a *Attachment) Release() { _ = a.closeFiles() }

func (a *Attachment) closeFiles() error {
	var errs []error
	if a.listener != nil {
		errs = append(errs, a.listener.Close())
	}
	if a.ns != nil {
		errs = append(errs, a.ns.Close())
	}
	return errors.Join(errs...)
}

// originalDst returns c's destination before NAT.
func originalDst(c *net.TCPConn) (*net.TCPAddr, error) {
	rc, err := c.SyscallConn()
	if err != nil {
		return nil, err
	}
	v4 := c.LocalAddr().(*net.TCPAddr).AddrPort().Addr().Unmap().Is4()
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
func Sweep(ctx context.Context, prefix string) (int, error) {
	swept := 0
	err := netns.Each(func(ns *netns.Handle) error {
		if err := ctx.Err(); err != nil {
			return err
		}
		n, err := sweepNamespace(ns, prefix)
		swept += n
		return err
	})
	return swept, err
}
