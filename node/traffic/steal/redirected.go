package steal

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"sync"
	"sync/atomic"
	"time"

	"trivet/node/traffic/steal/nat"
)

const (
	// leaseDuration is how long the rules stay active after a heartbeat. With the 300
	// ms needed to detect a stuck loop, it keeps failing open under a second.
	leaseDuration = 600 * time.Millisecond
	// renewInterval limits lease renewals, each of which is a kernel transaction.
	renewInterval = 150 * time.Millisecond
)

// Backend is the traffic process's side of an Attachment.
type Redirected struct {
	inside
	listener *redirectedListener
	port     uint16
	table    nat.NATTable
	stolen   atomic.Uint64

	mu sync.Mutex
	// armed mirrors the table's rules; guarded by mu.
	armed map[Key]bool
	// renewed is the time of the last lease renewal; guarded by mu.
	renewed time.Time
}

// Adopt returns a Backend for the results of Attachment.Files and Attachment.Table.
// It takes ownership of files, even on error.
func AdoptRedirect(files []*os.File, table string) (*Redirected, error) {
	if len(files) != RedirectFileCount {
		return nil, errors.Join(fmt.Errorf("nftables backend needs %d descriptors, got %d", RedirectFileCount, len(files)), CloseFiles(files))
	}
	r := &Redirected{armed: map[Key]bool{}}
	if err := r.adopt(files[0], files[1], table); err != nil {
		_ = CloseFiles(files) // some are already closed
		return nil, errors.Join(fmt.Errorf("adopt attachment: %w", err), r.Close())
	}
	return r, nil
}

func (r *Redirected) adopt(ns, listener *os.File, table string) (err error) {
	if r.inside, err = enter(ns); err != nil {
		return err
	}
	ln, err := AdoptListener(listener)
	if err != nil {
		return fmt.Errorf("listener: %w", err)
	}
	r.port = ln.Addr().(*net.TCPAddr).AddrPort().Port()
	r.listener = &redirectedListener{TCPListener: ln, ownPort: r.port, stolen: &r.stolen}
	r.table = nat.NATTable{NS: r.NS, Name: table}
	keys, err := r.ArmedKeys()
	for _, k := range keys {
		r.armed[k] = true
	}
	return err
}

// Name implements steal.Backend.
func (r *Redirected) Name() string { return NameNFTables }

// Listener implements steal.Backend.
func (r *Redirected) Listener() net.Listener { return r.listener }

// Arm implements steal.Backend.
func (r *Redirected) Arm(k Key) error {
	k, err := k.Canonical()
	if err != nil {
		return fmt.Errorf("arm: %w", err)
	}
	if k.Protocol != TCP {
		return fmt.Errorf("arm %v: %w", k, ErrOnlyTCP)
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	if !r.armed[k] && len(r.armed) >= MaxKeys {
		return fmt.Errorf("arm %v: %w", k, ErrTooManyKeys)
	}
	if err := r.table.Add(nat.NATRule{Addr: k.Addr, Port: k.Port, To: r.port}); err != nil {
		return fmt.Errorf("arm %v: %w", k, err)
	}
	r.armed[k] = true
	return r.renewLocked()
}

// Disarm implements steal.Backend.
func (r *Redirected) Disarm(k Key) error {
	k, err := k.Canonical()
	if err != nil {
		return fmt.Errorf("disarm: %w", err)
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	if err := r.table.Delete(netip.AddrPortFrom(k.Addr, k.Port)); err != nil {
		return fmt.Errorf("disarm %v: %w", k, err)
	}
	delete(r.armed, k)
	return nil
}

// ArmedKeys implements steal.Backend.
func (r *Redirected) ArmedKeys() ([]Key, error) {
	rules, err := r.table.Rules()
	var out []Key
	for _, at := range rules {
		out = append(out, TCPKey(at))
	}
	return out, err
}

// Datagrams returns nil: this backend does not support UDP.
func (r *Redirected) Datagrams() Datagrams { return nil }

// Beat implements steal.Backend.
func (r *Redirected) Beat() error {
	r.mu.Lock()
	defer r.mu.Unlock()
	if len(r.armed) == 0 || time.Since(r.renewed) < renewInterval {
		return nil
	}
	return r.renewLocked()
}

func (r *Redirected) renewLocked() error {
	if err := r.table.Keep(leaseDuration); err != nil {
		return fmt.Errorf("renew redirect lease: %w", err)
	}
	r.renewed = time.Now()
	return nil
}

// Stats implements steal.Backend. Only Stolen and Direct are counted.
func (r *Redirected) Stats() (Stats, error) {
	return Stats{Stolen: r.stolen.Load(), Direct: r.listener.direct.Load()}, nil
}

// Yield implements steal.Backend. The next process accepts the queued connections
// and renews the lease.
func (r *Redirected) Yield() error {
	if err := r.listener.Close(); err != nil && !errors.Is(err, net.ErrClosed) {
		return fmt.Errorf("yield to another process: %w", err)
	}
	return nil
}

// Drain returns immediately, because this backend proxies no connections itself.
func (r *Redirected) Drain(context.Context) {}

// Close closes this process's descriptors. The rules become inactive when the lease
// expires.
func (r *Redirected) Close() error {
	var errs []error
	if r.listener != nil {
		if err := r.listener.Close(); !errors.Is(err, net.ErrClosed) {
			errs = append(errs, err)
		}
	}
	if err := errors.Join(append(errs, r.CloseNamespace())...); err != nil {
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

// Accept returns the next redirected connection, closing any made directly to the
// listener's port.
func (l *redirectedListener) Accept() (net.Conn, error) {
	for {
		c, err := l.AcceptTCP()
		if err != nil {
			return nil, err
		}
		dst, err := originalDst(c)
		if err == nil && dst.Port != int(l.ownPort) {
			l.stolen.Add(1)
			return &stolenConn{TCPConn: c, local: dst}, nil
		}
		l.direct.Add(1)
		c.Close()
	}
}
