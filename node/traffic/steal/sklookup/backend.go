//go:build linux

package sklookup

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"

	"github.com/cilium/ebpf"
	"golang.org/x/sys/unix"

	"trivet/internal/runtime/progress"
	"trivet/internal/sys/sockutil"
	"trivet/node/traffic/steal"
	"trivet/node/traffic/udp"
)

// Backend is the traffic process's side of an Attachment. During an upgrade two
// processes have one each: they share the armed keys and the accept queue.
type Backend struct {
	podNetwork
	listener  *stolenListener
	datagrams *stolenDatagrams
	ports     keyTable
	exempt    *bpfMap
	// v4only is set if the listener does not support IPv6.
	v4only bool
}

var _ steal.Backend = (*Backend)(nil)

// Adopt returns a Backend for the result of Attachment.Files. It takes ownership of
// f, even on error.
func Adopt(f Files) (*Backend, error) {
	b := &Backend{}
	if err := b.adopt(f); err != nil {
		f.Close()
		b.Close()
		return nil, fmt.Errorf("adopt attachment: %w", err)
	}
	return b, nil
}

func (b *Backend) adopt(f Files) (err error) {
	b.podNetwork, err = adoptPodNetwork(f.Namespace, b.exemptConn)
	if err != nil {
		return err
	}
	ln, err := sockutil.AdoptListener(f.Listener)
	if err != nil {
		return fmt.Errorf("listener: %w", err)
	}
	b.listener = &stolenListener{TCPListener: ln, ownPort: ln.Addr().(*net.TCPAddr).AddrPort().Port()}
	b.v4only, err = isV4Only(ln)
	if err != nil {
		return fmt.Errorf("listener: %w", err)
	}
	socket, err := udp.Adopt(f.Datagrams, b.NS)
	if err != nil {
		return err
	}
	b.datagrams = &stolenDatagrams{socket}
	b.ports.m, err = adoptPorts(f.Ports)
	if err != nil {
		return fmt.Errorf("armed keys: %w", err)
	}
	b.listener.armed = b.ports.has
	b.exempt, err = adoptExempt(f.Exempt)
	if err != nil {
		return fmt.Errorf("exemptions: %w", err)
	}
	return nil
}

// Name implements steal.Backend.
func (b *Backend) Name() string { return steal.NameSkLookup }

// Listener implements steal.Backend.
func (b *Backend) Listener() net.Listener { return b.listener }

// Arm implements steal.Backend. Errors include steal.ErrNoIPv6,
// steal.ErrTooManyKeys and steal.ErrConnected.
func (b *Backend) Arm(k steal.Key) error {
	k, err := k.Canonical()
	if err != nil {
		return fmt.Errorf("arm: %w", err)
	}
	if b.v4only && !k.Addr.Is4() {
		return fmt.Errorf("arm %v: %w", k, steal.ErrNoIPv6)
	}
	if k.Protocol == steal.UDP {
		if err := b.datagrams.prepare(k.Port); err != nil {
			return fmt.Errorf("arm %v: %w", k, err)
		}
	}
	return b.ports.put(k, slotOf(k.Protocol))
}

// Disarm implements steal.Backend.
func (b *Backend) Disarm(k steal.Key) error {
	k, err := k.Canonical()
	if err != nil {
		return fmt.Errorf("disarm: %w", err)
	}
	return b.ports.disarm(k)
}

// Bypass implements steal.Backend.
func (b *Backend) Bypass(k steal.Key) error {
	k, err := k.Canonical()
	if err != nil {
		return fmt.Errorf("bypass: %w", err)
	}
	return b.ports.put(k, bypassSlot)
}

// Passed implements steal.Backend.
func (b *Backend) Passed(k steal.Key) (uint32, error) {
	k, err := k.Canonical()
	if err != nil {
		return 0, fmt.Errorf("count passed connections: %w", err)
	}
	state, err := b.ports.get(k)
	return state.Passed, err
}

// ArmedKeys implements steal.Backend.
func (b *Backend) ArmedKeys() ([]steal.Key, error) { return b.ports.keys() }

// Datagrams implements steal.Backend.
func (b *Backend) Datagrams() steal.Datagrams { return b.datagrams }

// Yield implements steal.Backend. The next process accepts the queued connections.
func (b *Backend) Yield() error {
	err := b.listener.Close()
	if errors.Is(err, net.ErrClosed) {
		err = nil
	}
	if err := errors.Join(err, b.datagrams.Close()); err != nil {
		return fmt.Errorf("yield to another process: %w", err)
	}
	return nil
}

// Drain returns immediately, because this backend proxies no connections itself.
func (b *Backend) Drain(context.Context) {}

// Close closes this process's descriptors. Keys stay armed and accepted connections
// stay open.
func (b *Backend) Close() error {
	var errs []error
	if b.listener != nil {
		if err := b.listener.Close(); !errors.Is(err, net.ErrClosed) {
			errs = append(errs, err)
		}
	}
	if b.datagrams != nil {
		errs = append(errs, b.datagrams.Close())
	}
	errs = append(errs, b.ports.m.close(), b.exempt.close(), b.CloseNamespace())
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
	armed   func(steal.Key) bool
}

// Accept returns the next stolen connection, or [steal.ErrNotStolen].
func (l *stolenListener) Accept() (net.Conn, error) {
	c, err := l.AcceptTCP()
	if err != nil {
		return nil, err
	}
	defer progress.Watch().End()
	dst := steal.OriginalDst(c)
	if dst.Port() != l.ownPort || l.armed(steal.TCPKey(dst)) {
		return c, nil
	}
	_ = c.SetLinger(0) // a closed socket that lingers would keep memory
	c.Close()
	return nil, steal.ErrNotStolen
}

// isV4Only reports whether ln is an AF_INET socket.
func isV4Only(ln *net.TCPListener) (v4 bool, err error) {
	err = sockutil.WithFD(ln, func(fd int) error {
		domain, err := unix.GetsockoptInt(fd, unix.SOL_SOCKET, unix.SO_DOMAIN)
		v4 = domain == unix.AF_INET
		return err
	})
	return v4, err
}

func adoptPorts(f *os.File) (*bpfMap, error) { return adoptMap(f, ebpf.Hash, keySize, keyStateSize) }
