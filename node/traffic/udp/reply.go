package udp

import (
	"encoding/binary"
	"errors"
	"fmt"
	"net/netip"
	"os"
	"strconv"
	"syscall"

	"golang.org/x/sys/unix"
)

// headerSize is that of a UDP header.
const headerSize = 8

// replySocket is a raw socket of one family that sends UDP packets from any port.
type replySocket struct {
	file *os.File
	conn syscall.RawConn
}

func (r *replySocket) close() error { return r.file.Close() }

// Open makes the sockets that answers leave by; a second time it does nothing. A
// namespace without IPv6 has one for IPv4 only.
func (s *Socket) Open() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.closed {
		return os.ErrClosed
	}
	if s.out != nil {
		return nil
	}
	out := map[int]*replySocket{}
	for _, family := range []int{unix.AF_INET, unix.AF_INET6} {
		r, err := s.openReply(family)
		if errors.Is(err, unix.EAFNOSUPPORT) && family == unix.AF_INET6 {
			continue
		}
		if err != nil {
			for _, r := range out {
				r.close()
			}
			return fmt.Errorf("make a socket to answer datagrams: %w", err)
		}
		out[family] = r
	}
	s.out = out
	return s.keepTime()
}

// keepTime has the kernel note when datagrams arrive. That costs the machine a
// little for every packet, so nobody asks for it before a UDP port is intercepted.
func (s *Socket) keepTime() error {
	var sysErr error
	err := s.conn.Control(func(fd uintptr) {
		sysErr = unix.SetsockoptInt(int(fd), unix.SOL_SOCKET, unix.SO_TIMESTAMPNS, 1)
	})
	if err = errors.Join(err, sysErr); err != nil {
		return fmt.Errorf("have the kernel note when datagrams arrive: %w", err)
	}
	return nil
}

func (s *Socket) openReply(family int) (*replySocket, error) {
	fd := -1
	err := s.ns.Do(func() (err error) {
		fd, err = unix.Socket(family, unix.SOCK_RAW|unix.SOCK_NONBLOCK|unix.SOCK_CLOEXEC, unix.IPPROTO_UDP)
		return err
	})
	if err != nil {
		return nil, err
	}
	r := &replySocket{file: os.NewFile(uintptr(fd), "answers to datagrams")}
	if err = deafen(fd, family); err == nil {
		r.conn, err = r.file.SyscallConn()
	}
	if err != nil {
		r.close()
		return nil, err
	}
	return r, nil
}

// deafen keeps copies of the pod's traffic away: a raw socket is given every UDP
// packet that arrives.
func deafen(fd, family int) error {
	nothing := unix.SockFilter{Code: unix.BPF_RET | unix.BPF_K, K: 0}
	prog := unix.SockFprog{Len: 1, Filter: &nothing}
	if err := unix.SetsockoptSockFprog(fd, unix.SOL_SOCKET, unix.SO_ATTACH_FILTER, &prog); err != nil {
		return fmt.Errorf("attach filter: %w", err)
	}
	// Bound to loopback it is not even offered what comes from outside. That only
	// saves time, and cannot be where loopback is down.
	var loopback unix.Sockaddr = &unix.SockaddrInet4{Addr: [4]byte{127, 0, 0, 1}}
	if family == unix.AF_INET6 {
		loopback = &unix.SockaddrInet6{Addr: [16]byte{15: 1}}
	}
	_ = unix.Bind(fd, loopback)
	return nil
}

// Reply sends a datagram to a visitor from the address that it had sent to,
// whatever socket has that address in the pod. It fails with os.ErrClosed before
// Open and after Close, and with EMSGSIZE for more than fits into a datagram. It
// does not keep b.
func (s *Socket) Reply(b []byte, from, visitor netip.AddrPort) error {
	if len(b) > MaxSize {
		return fmt.Errorf("answer datagram of %v: %w", visitor, unix.EMSGSIZE)
	}
	family, to, source := unix.AF_INET6, unix.Sockaddr(nil), []byte(nil)
	if visitor.Addr().Is4() {
		family, to = unix.AF_INET, &unix.SockaddrInet4{Addr: visitor.Addr().As4()}
		source = unix.PktInfo4(&unix.Inet4Pktinfo{Spec_dst: from.Addr().As4()})
	} else {
		zone, _ := strconv.ParseUint(visitor.Addr().Zone(), 10, 32) // "" is 0: the routes decide
		to = &unix.SockaddrInet6{Addr: visitor.Addr().As16(), ZoneId: uint32(zone)}
		source = unix.PktInfo6(&unix.Inet6Pktinfo{Addr: from.Addr().As16(), Ifindex: uint32(zone)})
	}
	// Closing while it is used must not happen: the number of the descriptor may
	// be another one's by then. The files see to that.
	s.mu.RLock()
	out := s.out[family]
	closed := s.closed
	s.mu.RUnlock()
	if out == nil || closed {
		return os.ErrClosed
	}
	header := header(from, visitor, b)
	var sysErr error
	err := out.conn.Write(func(fd uintptr) bool {
		_, sysErr = unix.SendmsgBuffers(int(fd), [][]byte{header[:], b}, source, to, 0)
		return !errors.Is(sysErr, unix.EAGAIN)
	})
	if err != nil {
		err = s.why(err)
	} else {
		err = sysErr
	}
	if err != nil {
		return fmt.Errorf("answer datagram of %v: %w", visitor, err)
	}
	return nil
}

// header returns the UDP header of a datagram. Both addresses are of one family.
func header(from, to netip.AddrPort, b []byte) (h [headerSize]byte) {
	size := headerSize + len(b)
	binary.BigEndian.PutUint16(h[0:], from.Port())
	binary.BigEndian.PutUint16(h[2:], to.Port())
	binary.BigEndian.PutUint16(h[4:], uint16(size))
	// The checksum covers the addresses, the protocol and the size, too.
	sum := add(0, from.Addr().AsSlice())
	sum = add(sum, to.Addr().AsSlice())
	sum += unix.IPPROTO_UDP + uint64(size)
	sum = add(add(sum, h[:]), b)
	for sum > 0xffff {
		sum = sum>>16 + sum&0xffff
	}
	sum ^= 0xffff
	if sum == 0 {
		sum = 0xffff // zero would say that there is none
	}
	binary.BigEndian.PutUint16(h[6:], uint16(sum))
	return h
}

// add adds b to a sum as numbers of 16 bits; an odd last byte is followed by a
// zero. Datagrams are too short for the sum to overflow.
func add(sum uint64, b []byte) uint64 {
	for ; len(b) >= 4; b = b[4:] {
		sum += uint64(binary.BigEndian.Uint32(b)) // folding takes the halves apart
	}
	if len(b) >= 2 {
		sum += uint64(binary.BigEndian.Uint16(b))
		b = b[2:]
	}
	if len(b) == 1 {
		sum += uint64(b[0]) << 8
	}
	return sum
}
