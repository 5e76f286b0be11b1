package steal

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"sync/atomic"

	"github.com/cilium/ebpf"
	"golang.org/x/sys/unix"

	"trivet/node/traffic/udp"
)

// Backend is the traffic process's side of an Attachment. During an upgrade two
// processes have one each: they share the armed keys and the accept queue.
type Worker struct {
	inside
	listener  *stolenListener
	datagrams *stolenDatagrams
	ports     keyTable
	beat      *Beat
	stats     *bpfMap
	// v4only is set if the listener does not support IPv6.
	v4only bool
}

// Adopt returns a Backend for the result of Attachment.Files. It takes ownership of
// f, even on error.
func Adopt(f Files) (*Worker, error) {
	w := &Worker{}
	if err := w.adopt(f); err != nil {
		f.Close()
		w.Close()
		return nil, fmt.Errorf("adopt attachment: %w", err)
	}
	return w, nil
}

func (w *Worker) adopt(f Files) (err error) {
	if w.inside, err = enter(f.Namespace); err != nil {
		return err
	}
	ln, err := AdoptListener(f.Listener)
	if err != nil {
		return fmt.Errorf("listener: %w", err)
	}
	w.listener = &stolenListener{TCPListener: ln, ownPort: ln.Addr().(*net.TCPAddr).AddrPort().Port()}
	if w.v4only, err = isV4Only(ln); err != nil {
		return fmt.Errorf("listener: %w", err)
	}
	socket, err := udp.Adopt(f.Datagrams, w.NS)
	if err != nil {
		return err
	}
	w.datagrams = &stolenDatagrams{socket}
	if w.ports.m, err = adoptPorts(f.Ports); err != nil {
		return fmt.Errorf("armed keys: %w", err)
	}
	w.listener.armed = w.ports.has
	if w.beat, err = AdoptBeat(f.Beat); err != nil {
		return err
	}
	if w.stats, err = adoptStats(f.Stats); err != nil {
		return fmt.Errorf("statistics: %w", err)
	}
	return nil
}

// Name implements steal.Backend.
func (w *Worker) Name() string { return NameSkLookup }

// Listener implements steal.Backend.
func (w *Worker) Listener() net.Listener { return w.listener }

// Arm implements steal.Backend. Errors include steal.ErrNoIPv6,
// steal.ErrTooManyKeys and steal.ErrConnected.
func (w *Worker) Arm(k Key) error {
	k, err := k.Canonical()
	if err != nil {
		return fmt.Errorf("arm: %w", err)
	}
	if w.v4only && !k.Addr.Is4() {
		return fmt.Errorf("arm %v: %w", k, ErrNoIPv6)
	}
	if k.Protocol == UDP {
		if err := w.datagrams.prepare(k.Port); err != nil {
			return fmt.Errorf("arm %v: %w", k, err)
		}
	}
	return w.ports.arm(k)
}

// Disarm implements steal.Backend.
func (w *Worker) Disarm(k Key) error {
	k, err := k.Canonical()
	if err != nil {
		return fmt.Errorf("disarm: %w", err)
	}
	return w.ports.disarm(k)
}

// ArmedKeys implements steal.Backend.
func (w *Worker) ArmedKeys() ([]Key, error) { return w.ports.keys() }

// Datagrams implements steal.Backend.
func (w *Worker) Datagrams() Datagrams { return w.datagrams }

// Beat implements steal.Backend. One call covers all attachments that share the
// heartbeat map.
func (w *Worker) Beat() error { return w.beat.Write() }

// Stats implements steal.Backend.
func (w *Worker) Stats() (Stats, error) {
	s, err := readStats(w.stats)
	s.Direct = w.listener.direct.Load()
	return s, err
}

// Yield implements steal.Backend. The next process accepts the queued connections.
func (w *Worker) Yield() error {
	err := w.listener.Close()
	if errors.Is(err, net.ErrClosed) {
		err = nil
	}
	if err := errors.Join(err, w.datagrams.Close()); err != nil {
		return fmt.Errorf("yield to another process: %w", err)
	}
	return nil
}

// Drain returns immediately, because this backend proxies no connections itself.
func (w *Worker) Drain(context.Context) {}

// Close closes this process's descriptors. Keys stay armed and accepted connections
// stay open.
func (w *Worker) Close() error {
	var errs []error
	if w.listener != nil {
		if err := w.listener.Close(); !errors.Is(err, net.ErrClosed) {
			errs = append(errs, err)
		}
	}
	if w.datagrams != nil {
		errs = append(errs, w.datagrams.Close())
	}
	errs = append(errs, w.ports.m.close(), w.stats.close())
	if w.beat != nil {
		errs = append(errs, w.beat.Close())
	}
	errs = append(errs, w.CloseNamespace())
	if err := errors.Join(errs...); err != nil {
		return fmt.Errorf("close sk_lookup backend: %w", err)
	}
	return nil
}

// stolenListener filters out connections that were not stolen.
type stolenListener struct {
	*net.TCPListener
	// ownPort is the port that the listener is bound to.
	ownPort uint16
	armed   func(Key) bool
	direct  atomic.Uint64
}

// Accept returns the next stolen connection, closing any made directly to the
// listener's port.
func (l *stolenListener) Accept() (net.Conn, error) {
	for {
		c, err := l.AcceptTCP()
		if err != nil {
			return nil, err
		}
		dst := OriginalDst(c)
		if dst.Port() != l.ownPort || l.armed(TCPKey(dst)) {
			return c, nil
		}
		l.direct.Add(1)
		c.Close()
	}
}

// isV4Only reports whether ln is an AF_INET socket.
func isV4Only(ln *net.TCPListener) (bool, error) {
	rc, err := ln.SyscallConn()
	if err != nil {
		return false, err
	}
	var domain int
	var optErr error
	if err := rc.Control(func(fd uintptr) {
		domain, optErr = unix.GetsockoptInt(int(fd), unix.SOL_SOCKET, unix.SO_DOMAIN)
	}); err != nil {
		return false, err
	}
	return domain == unix.AF_INET, optErr
}

func adoptPorts(f *os.File) (*bpfMap, error) { return adoptMap(f, ebpf.Hash, keySize, 4) }

func adoptStats(f *os.File) (*bpfMap, error) {
	return adoptMap(f, ebpf.Array, 4, kernelStatsSize)
}
