//go:build linux

package nftables

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"trivet/node/traffic/steal"
	"trivet/node/traffic/steal/internal/podns"
)

const (
	// leaseDuration is how long the rules stay active after a heartbeat. With the 300
	// ms needed to detect a stuck loop, it keeps failing open under a second.
	leaseDuration = 600 * time.Millisecond
	// renewInterval limits lease renewals, each of which is a kernel transaction.
	renewInterval = 150 * time.Millisecond
)

// Backend is the traffic process's side of an Attachment.
type Backend struct {
	podns.Pod
	listener *redirectedListener
	port     uint16
	table    natTable
	stolen   atomic.Uint64

	mu sync.Mutex
	// armed mirrors the table's rules; guarded by mu.
	armed map[steal.Key]bool
	// renewed is the time of the last lease renewal; guarded by mu.
	renewed time.Time
}

var _ steal.Backend = (*Backend)(nil)

// Adopt returns a Backend for the results of Attachment.Files and Attachment.Table.
// It takes ownership of files, even on error.
func Adopt(files []*os.File, table string) (*Backend, error) {
	if len(files) != FileCount {
		return nil, errors.Join(fmt.Errorf("nftables backend needs %d descriptors, got %d", FileCount, len(files)), podns.CloseFiles(files))
	}
	b := &Backend{armed: map[steal.Key]bool{}}
	if err := b.adopt(files[0], files[1], table); err != nil {
		_ = podns.CloseFiles(files) // some are already closed
		return nil, errors.Join(fmt.Errorf("adopt attachment: %w", err), b.Close())
	}
	return b, nil
}

func (b *Backend) adopt(ns, listener *os.File, table string) (err error) {
	b.Pod, err = podns.Adopt(ns, markSocket)
	if err != nil {
		return err
	}
	ln, err := podns.AdoptListener(listener)
	if err != nil {
		return fmt.Errorf("listener: %w", err)
	}
	b.port = ln.Addr().(*net.TCPAddr).AddrPort().Port()
	b.listener = &redirectedListener{TCPListener: ln, ownPort: b.port, stolen: &b.stolen}
	b.table = natTable{NS: b.NS, Name: table}
	keys, err := b.ArmedKeys()
	for _, k := range keys {
		b.armed[k] = true
	}
	return err
}

// markSocket implements podns.ExemptFunc.
func markSocket(c syscall.RawConn, _, _ netip.AddrPort) (undo func(), err error) {
	var markErr error
	err = c.Control(func(fd uintptr) {
		markErr = syscall.SetsockoptInt(int(fd), syscall.SOL_SOCKET, syscall.SO_MARK, ownMark)
	})
	return func() {}, errors.Join(err, os.NewSyscallError("set SO_MARK", markErr))
}

// Name implements steal.Backend.
func (b *Backend) Name() string { return steal.NameNFTables }

// Listener implements steal.Backend.
func (b *Backend) Listener() net.Listener { return b.listener }

// Arm implements steal.Backend.
func (b *Backend) Arm(k steal.Key) error {
	k, err := k.Canonical()
	if err != nil {
		return fmt.Errorf("arm: %w", err)
	}
	if k.Protocol != steal.TCP {
		return fmt.Errorf("arm %v: %w", k, steal.ErrOnlyTCP)
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	if !b.armed[k] && len(b.armed) >= steal.MaxKeys {
		return fmt.Errorf("arm %v: %w", k, steal.ErrTooManyKeys)
	}
	if err := b.table.addRule(natRule{Addr: k.Addr, Port: k.Port, To: b.port}); err != nil {
		return fmt.Errorf("arm %v: %w", k, err)
	}
	b.armed[k] = true
	return b.renewLocked()
}

// Disarm implements steal.Backend.
func (b *Backend) Disarm(k steal.Key) error {
	k, err := k.Canonical()
	if err != nil {
		return fmt.Errorf("disarm: %w", err)
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	if err := b.table.deleteRule(netip.AddrPortFrom(k.Addr, k.Port)); err != nil {
		return fmt.Errorf("disarm %v: %w", k, err)
	}
	delete(b.armed, k)
	return nil
}

// Bypass is equivalent to Disarm, because this backend cannot count connections that it
// does not steal.
func (b *Backend) Bypass(k steal.Key) error { return b.Disarm(k) }

// Passed returns errors.ErrUnsupported.
func (b *Backend) Passed(steal.Key) (uint32, error) { return 0, errors.ErrUnsupported }

// ArmedKeys implements steal.Backend.
func (b *Backend) ArmedKeys() ([]steal.Key, error) {
	rules, err := b.table.destinations()
	var out []steal.Key
	for _, at := range rules {
		out = append(out, steal.TCPKey(at))
	}
	return out, err
}

// Datagrams returns nil: this backend does not support UDP.
func (b *Backend) Datagrams() steal.Datagrams { return nil }

// Beat implements steal.Backend.
func (b *Backend) Beat() error {
	b.mu.Lock()
	defer b.mu.Unlock()
	if len(b.armed) == 0 || time.Since(b.renewed) < renewInterval {
		return nil
	}
	return b.renewLocked()
}

func (b *Backend) renewLocked() error {
	if err := b.table.renewLease(leaseDuration); err != nil {
		return fmt.Errorf("renew redirect lease: %w", err)
	}
	b.renewed = time.Now()
	return nil
}

// Stats implements steal.Backend. Only Stolen and Direct are counted.
func (b *Backend) Stats() (steal.Stats, error) {
	return steal.Stats{Stolen: b.stolen.Load(), Direct: b.listener.direct.Load()}, nil
}

// Yield implements steal.Backend. The next process accepts the queued connections
// and renews the lease.
func (b *Backend) Yield() error {
	if err := b.listener.Close(); err != nil && !errors.Is(err, net.ErrClosed) {
		return fmt.Errorf("yield to another process: %w", err)
	}
	return nil
}

// Drain returns immediately, because this backend proxies no connections itself.
func (b *Backend) Drain(context.Context) {}

// Close closes this process's descriptors. The rules become inactive when the lease
// expires.
func (b *Backend) Close() error {
	var errs []error
	if b.listener != nil {
		if err := b.listener.Close(); !errors.Is(err, net.ErrClosed) {
			errs = append(errs, err)
		}
	}
	if err := errors.Join(append(errs, b.CloseNamespace())...); err != nil {
		return fmt.Errorf("close nftables backend: %w", err)
	}
	return nil
}

// redirectedListener returns redirected connections with their original
// destination.
type redirectedListener struct {
	*net.TCPListener
	ownPort uint16
	stolen  *atomic.Uint64
	direct  atomic.Uint64
}

// Accept returns the next redirected connection, or [steal.ErrNotStolen].
func (l *redirectedListener) Accept() (net.Conn, error) {
	c, err := l.AcceptTCP()
	if err != nil {
		return nil, err
	}
	dst, err := originalDst(c)
	if err == nil && dst.Port != int(l.ownPort) {
		l.stolen.Add(1)
		return steal.WithOriginalDst(c, dst), nil
	}
	l.direct.Add(1)
	_ = c.SetLinger(0) // a closed socket that lingers would keep memory
	c.Close()
	return nil, steal.ErrNotStolen
}
