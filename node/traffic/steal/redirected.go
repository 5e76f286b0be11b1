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
	// aliveFor is how long rules redirect after a beat. A heart that has stopped
	// because a loop is stuck has done so for some 300 ms already; after a second the
	// app has to answer.
	aliveFor = 600 * time.Millisecond
	// aliveEvery is how often that is said at most: each time is a transaction with
	// the kernel.
	aliveEvery = 150 * time.Millisecond
)

// Redirected is the traffic process's side of a Redirection. Against a Worker it lacks
// UDP, and an app whose port is armed gets connection tracking.
type Redirected struct {
	inside
	listener *redirectedListener
	port     uint16
	table    nat.Table
	stolen   atomic.Uint64

	mu sync.Mutex
	// armed is how many keys are; guarded by mu.
	armed map[Key]bool
	// kept is when the rules were last kept alive; guarded by mu.
	kept time.Time
}

// AdoptRedirect makes a Redirected of what the holder gave. It owns the files, also
// when it fails.
func AdoptRedirect(files []*os.File, table string) (*Redirected, error) {
	if len(files) != RedirectFileCount {
		return nil, errors.Join(fmt.Errorf("redirecting needs %d descriptors, got %d", RedirectFileCount, len(files)), closeFiles(files))
	}
	r := &Redirected{armed: map[Key]bool{}}
	if err := r.adopt(files[0], files[1], table); err != nil {
		_ = closeFiles(files) // those that were taken over are closed already
		return nil, errors.Join(fmt.Errorf("adopt redirection: %w", err), r.Close())
	}
	return r, nil
}

func (r *Redirected) adopt(ns, listener *os.File, table string) (err error) {
	if r.inside, err = enter(ns); err != nil {
		return err
	}
	ln, err := adoptListener(listener)
	if err != nil {
		return fmt.Errorf("listener: %w", err)
	}
	r.port = ln.Addr().(*net.TCPAddr).AddrPort().Port()
	r.listener = &redirectedListener{TCPListener: ln, own: r.port, stolen: &r.stolen}
	r.table = nat.Table{NS: r.ns, Name: table}
	keys, err := r.ArmedKeys()
	for _, k := range keys {
		r.armed[k] = true
	}
	return err
}

// Name implements Backend.
func (r *Redirected) Name() string { return NameNFTables }

// Listener implements Port.
func (r *Redirected) Listener() net.Listener { return r.listener }

// Arm implements Port.
func (r *Redirected) Arm(k Key) error {
	k, err := k.canonical()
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
	if err := r.table.Add(nat.Rule{Addr: k.Addr, Port: k.Port, To: r.port}); err != nil {
		return fmt.Errorf("arm %v: %w", k, err)
	}
	r.armed[k] = true
	return r.keep()
}

// Disarm implements Port.
func (r *Redirected) Disarm(k Key) error {
	k, err := k.canonical()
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

// ArmedKeys implements Port.
func (r *Redirected) ArmedKeys() ([]Key, error) {
	rules, err := r.table.Rules()
	var out []Key
	for _, at := range rules {
		out = append(out, TCPKey(at))
	}
	return out, err
}

// Datagrams implements Port: there are none.
func (r *Redirected) Datagrams() Datagrams { return nil }

// Beat implements Backend.
func (r *Redirected) Beat() error {
	r.mu.Lock()
	defer r.mu.Unlock()
	if len(r.armed) == 0 || time.Since(r.kept) < aliveEvery {
		return nil
	}
	return r.keep()
}

// keep is called with mu held.
func (r *Redirected) keep() error {
	if err := r.table.Keep(aliveFor); err != nil {
		return fmt.Errorf("keep redirecting: %w", err)
	}
	r.kept = time.Now()
	return nil
}

// Stats implements Backend. Connections that went to the app are not known here.
func (r *Redirected) Stats() (Stats, error) {
	return Stats{Stolen: r.stolen.Load(), Direct: r.listener.direct.Load()}, nil
}

// Yield implements Backend. Connections that wait in the listener's queue are for who has
// it, too; the rules live on by that process's heartbeat.
func (r *Redirected) Yield() error {
	if err := r.listener.Close(); err != nil && !errors.Is(err, net.ErrClosed) {
		return fmt.Errorf("yield to another process: %w", err)
	}
	return nil
}

// Drain implements Backend: the kernel passes connections to the app.
func (r *Redirected) Drain(context.Context) {}

// Close closes this process's descriptors and nothing else. What is armed stops
// being redirected by itself.
func (r *Redirected) Close() error {
	var problems []error
	if r.listener != nil {
		if err := r.listener.Close(); !errors.Is(err, net.ErrClosed) {
			problems = append(problems, err)
		}
	}
	if err := errors.Join(append(problems, r.leave())...); err != nil {
		return fmt.Errorf("close redirection: %w", err)
	}
	return nil
}

// redirectedListener gives redirected connections only, with the address that their
// visitors dialled.
type redirectedListener struct {
	*net.TCPListener
	own    uint16
	stolen *atomic.Uint64
	direct atomic.Uint64
}

// Accept waits for a redirected connection. Those that somebody made to the
// listener's own port are closed.
func (l *redirectedListener) Accept() (net.Conn, error) {
	for {
		c, err := l.AcceptTCP()
		if err != nil {
			return nil, err
		}
		dst, err := originalDst(c)
		if err == nil && dst.Port != int(l.own) {
			l.stolen.Add(1)
			return &stolenConn{TCPConn: c, local: dst}, nil
		}
		l.direct.Add(1)
		c.Close()
	}
}
