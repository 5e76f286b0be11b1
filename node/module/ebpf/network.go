//go:build linux

package ebpf

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"maps"
	"math/bits"
	"net"
	"os"
	"path"
	"slices"
	"strings"
	"sync"
	"syscall"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/link"
	"golang.org/x/sys/unix"

	"trivet/internal/module/modbundle"
	"trivet/internal/sys/netns"
)

// A NetworkLink keeps a socket, XDP or TCX program on the interfaces that its target
// matches, as they come and go. It is safe for concurrent use.
type NetworkLink struct {
	ns      *netns.Handle
	prog    *ebpf.Program
	decl    modbundle.Program
	changes *os.File  // netlink socket; nil in every namespace
	callee  *ebpf.Map // holds prog for tail calls; nil in one namespace
	closed  chan struct{}
	watcher sync.WaitGroup

	mu    sync.Mutex
	links map[int]io.Closer // guarded by mu; by interface index or namespace inode
	err   error             // guarded by mu; from the latest update
}

// AttachNetwork attaches prog in ns, or in the process's namespace if ns is nil. A target
// that names one interface must exist; a pattern need not match yet. ns must stay open
// until the link is closed. Errors are of type [errs.Error].
func AttachNetwork(ns *netns.Handle, prog *ebpf.Program, decl modbundle.Program) (*NetworkLink, error) {
	prog, err := prog.Clone()
	if err != nil {
		return nil, classify(decl.Name, err)
	}
	l := &NetworkLink{ns: ns, prog: prog, decl: decl, closed: make(chan struct{}), links: make(map[int]io.Closer)}
	if decl.InEveryNamespace() {
		if err := l.followNamespaces(); err != nil {
			return nil, classify(decl.Name, errors.Join(err, l.Close()))
		}
		return l, nil
	}
	err = l.inNamespace(func() (err error) {
		// Subscribe first, so that no interface is missed.
		l.changes, err = subscribeToLinks()
		if err != nil {
			return err
		}
		if err := requireInterface(decl.Target); err != nil {
			return err
		}
		return l.update(nil)
	})
	if err != nil {
		return nil, classify(decl.Name, errors.Join(err, l.Close()))
	}
	l.watcher.Go(l.watch)
	return l, nil
}

// Warning says why the program misses traffic at present, or returns "".
func (l *NetworkLink) Warning() string {
	l.mu.Lock()
	defer l.mu.Unlock()
	switch {
	case l.err != nil:
		return fmt.Sprintf("program %s is missing from some interfaces: %v", l.decl.Name, l.err)
	case len(l.links) == 0:
		return fmt.Sprintf("program %s is attached to no interface, because none matches %s", l.decl.Name, l.decl.Target)
	}
	return ""
}

// Close detaches the program. It must be called only once.
func (l *NetworkLink) Close() error {
	close(l.closed)
	if l.changes != nil {
		l.changes.Close()
	}
	l.watcher.Wait()
	l.mu.Lock()
	defer l.mu.Unlock()
	links := slices.Collect(maps.Values(l.links))
	clear(l.links)
	return errors.Join(closeAll(links), l.callee.Close(), l.prog.Close())
}

func (l *NetworkLink) inNamespace(fn func() error) error {
	if l.ns == nil {
		return fn()
	}
	return l.ns.Do(fn)
}

// watch updates the links after each change of an interface, until Close.
func (l *NetworkLink) watch() {
	buf := make([]byte, 32<<10)
	for {
		n, err := l.changes.Read(buf)
		// After an overflow, the update makes up for the lost messages.
		if err != nil && !errors.Is(err, unix.ENOBUFS) {
			return
		}
		err = l.inNamespace(func() error { return l.update(parseRemovals(buf[:n])) })
		l.mu.Lock()
		l.err = err
		l.mu.Unlock()
	}
}

// update makes the links match the interfaces of the calling thread. A new interface
// may have the index of one in removed.
func (l *NetworkLink) update(removed []int) error {
	wanted, err := l.listTargets()
	if err != nil {
		return err
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	for index, attached := range l.links {
		if wanted[index] == "" || slices.Contains(removed, index) {
			_ = attached.Close() // the interface is gone or has been renamed
			delete(l.links, index)
		}
	}
	var first error
	for index, name := range wanted {
		if l.links[index] != nil {
			continue
		}
		attached, err := attachInterface(l.prog, l.decl.Attach, index)
		switch {
		case err == nil:
			l.links[index] = attached
		case errors.Is(err, unix.ENODEV):
			// The interface has just been removed.
		case first == nil:
			first = fmt.Errorf("interface %s: %w", name, err)
		}
	}
	return first
}

// listTargets returns the names of the matching interfaces by index.
func (l *NetworkLink) listTargets() (map[int]string, error) {
	target := l.decl.Target
	if target == modbundle.AnyInterface && l.decl.Attach == modbundle.Socket {
		return map[int]string{0: target}, nil // one socket sees them all
	}
	all, err := net.Interfaces()
	found := make(map[int]string)
	for _, i := range all {
		matches, _ := path.Match(target, i.Name) // the manifest has been validated
		if matches || target == modbundle.AnyInterface {
			found[i.Index] = i.Name
		}
	}
	return found, err
}

// requireInterface returns an error if target is the name of an interface that the calling
// thread lacks.
func requireInterface(target string) error {
	if target == modbundle.AnyInterface || strings.ContainsAny(target, "*?[") {
		return nil
	}
	if _, err := net.InterfaceByName(target); err != nil {
		return fmt.Errorf("interface %s: %w", target, errors.Join(err, os.ErrNotExist))
	}
	return nil
}

func subscribeToLinks() (*os.File, error) {
	fd, err := unix.Socket(unix.AF_NETLINK, unix.SOCK_RAW|unix.SOCK_CLOEXEC|unix.SOCK_NONBLOCK, unix.NETLINK_ROUTE)
	if err != nil {
		return nil, fmt.Errorf("watch interfaces: %w", err)
	}
	if err := unix.Bind(fd, &unix.SockaddrNetlink{Family: unix.AF_NETLINK, Groups: unix.RTMGRP_LINK}); err != nil {
		return nil, errors.Join(fmt.Errorf("watch interfaces: %w", err), unix.Close(fd))
	}
	return os.NewFile(uintptr(fd), "netlink socket"), nil
}

// parseRemovals returns the indexes of the interfaces that netlink messages report as removed.
func parseRemovals(data []byte) (indexes []int) {
	messages, _ := syscall.ParseNetlinkMessage(data)
	for _, m := range messages {
		var info unix.IfInfomsg
		_, err := binary.Decode(m.Data, binary.NativeEndian, &info)
		// With AF_BRIDGE, the interface has only left a bridge.
		if err == nil && m.Header.Type == unix.RTM_DELLINK && info.Family == unix.AF_UNSPEC {
			indexes = append(indexes, int(info.Index))
		}
	}
	return indexes
}

func attachInterface(prog *ebpf.Program, kind modbundle.Kind, index int) (io.Closer, error) {
	switch kind {
	case modbundle.XDP:
		return link.AttachXDP(link.XDPOptions{Program: prog, Interface: index})
	case modbundle.TCXIngress:
		return link.AttachTCX(link.TCXOptions{Program: prog, Interface: index, Attach: ebpf.AttachTCXIngress})
	case modbundle.TCXEgress:
		return link.AttachTCX(link.TCXOptions{Program: prog, Interface: index, Attach: ebpf.AttachTCXEgress})
	}
	return attachSocket(prog, index)
}

// attachSocket runs prog on a copy of each packet of an interface, or of all for index 0.
func attachSocket(prog *ebpf.Program, index int) (io.Closer, error) {
	fd, err := unix.Socket(unix.AF_PACKET, unix.SOCK_RAW|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return nil, fmt.Errorf("open packet socket, which needs the capability NET_RAW: %w", err)
	}
	socket := os.NewFile(uintptr(fd), "packet socket")
	addr := &unix.SockaddrLinklayer{Protocol: bits.ReverseBytes16(unix.ETH_P_ALL), Ifindex: index}
	// The socket is never read, so accepted packets get the smallest queue.
	err = errors.Join(
		unix.SetsockoptInt(fd, unix.SOL_SOCKET, unix.SO_RCVBUF, 0),
		link.AttachSocketFilter(socket, prog),
		unix.Bind(fd, addr),
	)
	if err != nil {
		return nil, errors.Join(err, socket.Close())
	}
	return socket, nil
}
