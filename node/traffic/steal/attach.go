package steal

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"sync"
	"syscall"
	"time"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/link"
	"golang.org/x/sys/unix"
	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/netns"
	"trivet/node/traffic/udp"
)

// Options configures the attachment of a kernel backend.
type Options struct {
	// StaleAfter is the heartbeat age at which sk_lookup stops stealing. Zero means
	// DefaultStaleAfter.
	StaleAfter time.Duration
	// AllowHost permits attaching to the host's network namespace, where a wildcard
	// key affects every process.
	AllowHost bool
}

// An Attachment holds the kernel objects for one network namespace: a TCP listener,
// a UDP socket, and the link of the program that steers traffic to them. The
// supervisor owns it. It is safe for concurrent use.
type Attachment struct {
	ns        *netns.Handle
	listener  *net.TCPListener
	datagrams *os.File
	ports     keyTable
	stats     *bpfMap
	beat      *Beat

	mu   sync.Mutex
	link link.Link // nil when closed; guarded by mu
}

// Attach attaches the program to ns with no keys armed. The caller may close ns and
// beat afterwards. Errors include steal.ErrHostNetwork and *steal.UnsupportedError.
func Attach(ns *netns.Handle, beat *Beat, opts Options) (*Attachment, error) {
	if opts.StaleAfter == 0 {
		opts.StaleAfter = DefaultStaleAfter
	}
	if opts.StaleAfter < 0 {
		return nil, fmt.Errorf("attach to %v: negative StaleAfter %v", ns, opts.StaleAfter)
	}
	if !opts.AllowHost {
		if err := RejectHost(ns); err != nil {
			return nil, err
		}
	}
	a := &Attachment{}
	if err := a.attach(ns, beat, opts); err != nil {
		a.abandon()
		return nil, fmt.Errorf("attach to %v: %w", ns, err)
	}
	return a, nil
}

// attach creates the link last, so that the program never runs without a listener.
func (a *Attachment) attach(ns *netns.Handle, beat *Beat, opts Options) (err error) {
	f, err := ns.File()
	if err != nil {
		return err
	}
	if a.ns, err = netns.FromFile(f); err != nil {
		return err
	}
	if a.beat, err = beat.clone(); err != nil {
		return err
	}
	if a.listener, err = Listen(a.ns); err != nil {
		return err
	}
	if a.datagrams, err = udp.Bind(a.ns); err != nil {
		return err
	}
	k, err := loadObjects(beat, opts.StaleAfter)
	if err != nil {
		return err
	}
	a.ports.m, a.stats = &bpfMap{m: k.Ports}, &bpfMap{m: k.Stats}
	// The link keeps the program alive, and the program its maps.
	defer k.Program.Close()
	defer k.Sockets.Close()
	for slot, socket := range map[uint32]syscall.Conn{listenerSlot: a.listener, datagramSlot: a.datagrams} {
		if err := putSocket(k.Sockets, slot, socket); err != nil {
			return err
		}
	}
	return a.ns.WithFD(func(fd int) error {
		l, err := link.AttachNetNs(fd, k.Program)
		if err != nil {
			return fmt.Errorf("attach steal program: %w", WrapUnsupported("sk_lookup links", err))
		}
		a.link = l
		return nil
	})
}

// Listen opens a dual-stack listener on a free port in ns, or an IPv4 listener if
// the kernel has no IPv6.
func Listen(ns *netns.Handle) (*net.TCPListener, error) {
	ln, err := netns.Listen(context.Background(), ns, "tcp", ":0")
	if errors.Is(err, unix.EAFNOSUPPORT) {
		ln, err = netns.Listen(context.Background(), ns, "tcp4", ":0")
	}
	return ln, WrapUnsupported("entering network namespaces", err)
}

// RejectHost returns steal.ErrHostNetwork if ns is the namespace of this process or
// of the host's init. The second check is skipped if init is not visible (hidepid,
// no CAP_SYS_PTRACE, or a PID namespace); a node deployed as documented runs on the
// host network anyway.
func RejectHost(ns *netns.Handle) error {
	self, err := netns.Current()
	if err != nil {
		return fmt.Errorf("compare %v with the host namespace: %w", ns, err)
	}
	defer self.Close()
	initNS, err := netns.Open("/proc/1/ns/net")
	switch {
	case err == nil && !inInitialPIDNamespace():
		initNS.Close()
		initNS = self
	case err == nil:
		defer initNS.Close()
	case errors.Is(err, os.ErrPermission), errors.Is(err, os.ErrNotExist):
		initNS = self
	default:
		return fmt.Errorf("compare %v with the host namespace: %w", ns, err)
	}
	if ns.ID() != self.ID() && ns.ID() != initNS.ID() {
		return nil
	}
	return errs.New(codes.FailedPrecondition, "HOST_NETWORK", "attach to %v: %w", ns, ErrHostNetwork).
		WithHint("set hostNetwork: true in the workload source to intercept host ports")
}

// initialPIDNamespace is PROC_PID_INIT_INO from include/linux/proc_ns.h.
const initialPIDNamespace = "pid:[4026531836]"

// inInitialPIDNamespace reports whether PID 1 is the host's init. It assumes so if
// /proc is unreadable.
func inInitialPIDNamespace() bool {
	ns, err := os.Readlink("/proc/self/ns/pid")
	return err != nil || ns == initialPIDNamespace
}

// putSocket stores socket in the program's sockmap.
func putSocket(sockets *ebpf.Map, slot uint32, socket syscall.Conn) error {
	rc, err := socket.SyscallConn()
	if err != nil {
		return err
	}
	var putErr error
	if err := rc.Control(func(fd uintptr) { putErr = sockets.Put(slot, uint64(fd)) }); err != nil {
		return err
	}
	if putErr != nil {
		return fmt.Errorf("store socket in sockmap slot %d: %w", slot, WrapUnsupported("sockmaps with listeners and UDP sockets", putErr))
	}
	return nil
}

// Namespace returns the ID of the attached network namespace.
func (a *Attachment) Namespace() netns.ID { return a.ns.ID() }

// ListenerAddr returns the address of the listener in the namespace. Nobody
// needs to connect to it; a Worker closes connections that were made to it.
func (a *Attachment) ListenerAddr() netip.AddrPort {
	return a.listener.Addr().(*net.TCPAddr).AddrPort()
}

// ArmedKeys returns what the traffic processes armed.
func (a *Attachment) ArmedKeys() ([]Key, error) { return a.ports.keys() }

// Stats returns the counters accumulated since Attach.
func (a *Attachment) Stats() (Stats, error) {
	s, err := readStats(a.stats)
	if err != nil {
		return s, err
	}
	s.Overrun, err = udp.Overrun(a.datagrams)
	return s, err
}

// DisarmAll disarms every key.
func (a *Attachment) DisarmAll() error { return a.ports.clear() }

// Close disarms all keys, detaches the program and closes the listener. Queued
// connections are reset unless a Backend still holds the listener. A second call
// returns an error.
func (a *Attachment) Close() error {
	errs := []error{a.DisarmAll(), a.detach(), a.listener.Close(), a.closeRest()}
	if err := errors.Join(errs...); err != nil {
		return fmt.Errorf("close attachment to %v: %w", a.ns, err)
	}
	return nil
}

// detach closes the link.
func (a *Attachment) detach() error {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.link == nil {
		return nil
	}
	l := a.link
	a.link = nil
	return l.Close()
}

// closeRest closes everything but the link and the listener.
func (a *Attachment) closeRest() error {
	errs := []error{a.ports.m.close(), a.stats.close()}
	if a.datagrams != nil {
		errs = append(errs, a.datagrams.Close())
	}
	if a.beat != nil {
		errs = append(errs, a.beat.Close())
	}
	if a.ns != nil {
		errs = append(errs, a.ns.Close())
	}
	return errors.Join(errs...)
}

// abandon cleans up after a failed Attach or Resume, ignoring errors.
func (a *Attachment) abandon() {
	_ = a.detach()
	if a.listener != nil {
		a.listener.Close()
	}
	_ = a.closeRest()
}
