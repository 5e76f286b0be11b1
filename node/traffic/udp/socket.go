package udp

import (
	"errors"
	"fmt"
	"net/netip"
	"os"
	"strconv"
	"sync"
	"syscall"
	"time"
	"unsafe"

	"golang.org/x/sys/unix"

	"trivet/internal/netns"
)

// MaxSize is the payload of the largest datagram, in bytes (IPv6's; IPv4's is 20
// bytes less).
const MaxSize = 1<<16 - 1 - headerSize

// receiveBuffer is how many bytes, with the kernel's own overhead, wait for
// Receive: some thousand questions to a name server, or some thirty of the
// largest datagrams.
const receiveBuffer = 4 << 20

// MaxAge is how long a datagram can wait and still be received: a process that
// begins to serve finds what was sent to the one before it, and whoever sent
// something has given up by then.
const MaxAge = 5 * time.Second

// Bind makes the socket that takes a pod's stolen datagrams, on a free port of
// its namespace: one for both families, or of IPv4 only where the kernel has no
// IPv6. The caller closes it.
func Bind(ns *netns.Handle) (*os.File, error) {
	fd := -1
	err := ns.Do(func() (err error) {
		fd, err = bind(unix.AF_INET6)
		if errors.Is(err, unix.EAFNOSUPPORT) {
			fd, err = bind(unix.AF_INET)
		}
		return err
	})
	if err != nil {
		return nil, fmt.Errorf("make a socket for datagrams in network namespace %v: %w", ns, err)
	}
	return os.NewFile(uintptr(fd), "stolen datagrams"), nil
}

func bind(family int) (int, error) {
	fd, err := unix.Socket(family, unix.SOCK_DGRAM|unix.SOCK_NONBLOCK|unix.SOCK_CLOEXEC, unix.IPPROTO_UDP)
	if err != nil {
		return -1, fmt.Errorf("socket: %w", err)
	}
	if err := prepare(fd, family); err != nil {
		unix.Close(fd)
		return -1, err
	}
	return fd, nil
}

// prepare has the socket tell each datagram's destination, and binds it.
func prepare(fd, family int) error {
	var any4 unix.Sockaddr = &unix.SockaddrInet4{}
	if family == unix.AF_INET6 {
		any4 = &unix.SockaddrInet6{}
		for option, value := range map[int]int{unix.IPV6_V6ONLY: 0, unix.IPV6_RECVORIGDSTADDR: 1} {
			if err := unix.SetsockoptInt(fd, unix.IPPROTO_IPV6, option, value); err != nil {
				return fmt.Errorf("set IPv6 option %d: %w", option, err)
			}
		}
	}
	if err := unix.SetsockoptInt(fd, unix.IPPROTO_IP, unix.IP_RECVORIGDSTADDR, 1); err != nil {
		return fmt.Errorf("set IP_RECVORIGDSTADDR: %w", err)
	}
	if unix.SetsockoptInt(fd, unix.SOL_SOCKET, unix.SO_RCVBUFFORCE, receiveBuffer) != nil {
		// Without the right to that, as much as the machine allows anybody.
		_ = unix.SetsockoptInt(fd, unix.SOL_SOCKET, unix.SO_RCVBUF, receiveBuffer)
	}
	if err := unix.Bind(fd, any4); err != nil {
		return fmt.Errorf("bind: %w", err)
	}
	return nil
}

// Socket takes the stolen datagrams of a pod, and answers them.
type Socket struct {
	ns   *netns.Handle
	in   *os.File
	conn syscall.RawConn
	oob  []byte // Receive's
	port uint16

	mu     sync.RWMutex
	closed bool                 // guarded by mu
	out    map[int]*replySocket // guarded by mu; by address family, empty before Open
}

// Adopt makes a Socket of one that Bind made, perhaps in another process. It owns
// the file, also when it fails, but not the namespace, which has to stay open for
// as long as the Socket is.
func Adopt(f *os.File, ns *netns.Handle) (*Socket, error) {
	s := &Socket{ns: ns, in: f, oob: make([]byte, 256)}
	if f == nil {
		return nil, errors.New("adopt socket for datagrams: descriptor is missing")
	}
	if err := s.adopt(); err != nil {
		f.Close()
		return nil, fmt.Errorf("adopt socket for datagrams: %w", err)
	}
	return s, nil
}

func (s *Socket) adopt() (err error) {
	if s.conn, err = s.in.SyscallConn(); err != nil {
		return err
	}
	var addr unix.Sockaddr
	var protocol int
	var sysErr error
	err = s.conn.Control(func(fd uintptr) {
		// Descriptors that travelled can arrive in the wrong order.
		if protocol, sysErr = unix.GetsockoptInt(int(fd), unix.SOL_SOCKET, unix.SO_PROTOCOL); sysErr == nil {
			addr, sysErr = unix.Getsockname(int(fd))
		}
	})
	switch {
	case err != nil:
		return err
	case sysErr != nil:
		return sysErr
	case protocol != unix.IPPROTO_UDP:
		return fmt.Errorf("it is a socket of protocol %d", protocol)
	}
	s.port = addrPort(addr).Port()
	return nil
}

// Port is the one that the socket itself has in the pod. Nobody needs to send
// anything there.
func (s *Socket) Port() uint16 { return s.port }

// Namespace is the pod's.
func (s *Socket) Namespace() *netns.Handle { return s.ns }

// Receive waits for a datagram, of which it writes as much to b as fits, and says
// which visitor sent it to which address. An IPv4 address is never in its mapped
// form; the zone of a link-local one is the interface's number in the pod. Only
// one goroutine may call it.
func (s *Socket) Receive(b []byte) (n int, visitor, dst netip.AddrPort, err error) {
	for {
		var oobn int
		var from unix.Sockaddr
		var sysErr error
		err = s.conn.Read(func(fd uintptr) bool {
			n, oobn, _, from, sysErr = unix.Recvmsg(int(fd), b, s.oob, 0)
			return !errors.Is(sysErr, unix.EAGAIN)
		})
		switch {
		case err != nil:
			return 0, visitor, dst, s.why(err)
		case errors.Is(sysErr, unix.EINTR):
			continue
		case sysErr != nil:
			return 0, visitor, dst, fmt.Errorf("receive datagram: %w", sysErr)
		}
		visitor = addrPort(from)
		var sent time.Time
		if dst, sent, err = about(s.oob[:oobn]); err != nil {
			return 0, visitor, dst, err
		}
		// What was sent to the socket's own port is meant for nobody. Passed on
		// to the app it would come back here.
		if dst.Port() != s.port && (sent.IsZero() || time.Since(sent) < MaxAge) {
			return n, visitor, dst, nil
		}
	}
}

// why returns the error of a descriptor; of a closed one the runtime has its own.
func (s *Socket) why(err error) error {
	s.mu.RLock()
	defer s.mu.RUnlock()
	if s.closed {
		return os.ErrClosed
	}
	return err
}

// SetReadDeadline ends a Receive that waits until then with
// os.ErrDeadlineExceeded; the zero time is no limit.
func (s *Socket) SetReadDeadline(t time.Time) error { return s.in.SetReadDeadline(t) }

// Close closes this process's descriptors; a second time is no error.
func (s *Socket) Close() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.closed {
		return nil
	}
	s.closed = true
	errs := []error{s.in.Close()}
	for _, out := range s.out {
		errs = append(errs, out.close())
	}
	return errors.Join(errs...)
}

// about reads where a datagram was sent to, and when it arrived if the kernel says.
func about(oob []byte) (dst netip.AddrPort, at time.Time, err error) {
	messages, err := unix.ParseSocketControlMessage(oob)
	if err != nil {
		return dst, at, fmt.Errorf("read a datagram's destination: %w", err)
	}
	for i := range messages {
		m := &messages[i]
		if to, err := unix.ParseOrigDstAddr(m); err == nil {
			dst = addrPort(to)
		}
		var ts unix.Timespec
		if m.Header.Level == unix.SOL_SOCKET && m.Header.Type == unix.SCM_TIMESTAMPNS && len(m.Data) >= int(unsafe.Sizeof(ts)) {
			ts = *(*unix.Timespec)(unsafe.Pointer(&m.Data[0]))
			at = time.Unix(ts.Unix())
		}
	}
	if !dst.IsValid() {
		return dst, at, errors.New("the kernel does not tell a datagram's destination")
	}
	return dst, at, nil
}

// addrPort returns an address as the rest of the node has it.
func addrPort(a unix.Sockaddr) netip.AddrPort {
	switch a := a.(type) {
	case *unix.SockaddrInet4:
		return netip.AddrPortFrom(netip.AddrFrom4(a.Addr), uint16(a.Port))
	case *unix.SockaddrInet6:
		ip := netip.AddrFrom16(a.Addr).Unmap()
		if a.ZoneId != 0 && ip.Is6() {
			ip = ip.WithZone(strconv.FormatUint(uint64(a.ZoneId), 10))
		}
		return netip.AddrPortFrom(ip, uint16(a.Port))
	}
	return netip.AddrPort{}
}
