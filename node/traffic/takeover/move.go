//go:build linux

package takeover

import (
	"cmp"
	"fmt"
	"net"
	"net/netip"
	"os"
	"syscall"
	"unsafe"

	"golang.org/x/sys/unix"

	"trivet/internal/sys/netns"
	"trivet/internal/sys/sockutil"
)

// Constants from linux/tcp.h.
const (
	recvQueue = 1
	sendQueue = 2

	hasTimestamps = 1
	hasSACK       = 2
	hasScaling    = 4
	// scalesOffset locates tcpi_snd_wscale and tcpi_rcv_wscale, which unix.TCPInfo omits.
	scalesOffset = 6
)

// A checkpoint is the state of a connection whose queues are empty.
type checkpoint struct {
	sendSeq, recvSeq, timestamp int
	// window is struct tcp_repair_window.
	window  struct{ sndWl1, sndWnd, maxWindow, rcvWnd, rcvWup uint32 }
	options []unix.TCPRepairOpt
}

// Move takes the connection of a held [Event] from its server, which sees it end, and returns it.
// The caller notices nothing. Move returns ErrBusy unless the server has answered all that it received.
//
// For a moment the connection has no socket. ln is the listener of package sockutil that gets its
// segments then, and would answer them with a reset. It serves one Move at a time.
func (w *Watcher) Move(s Socket, ln net.Listener) (net.Conn, error) {
	// If the hold ran out before the disconnect, the server's socket could acknowledge a retransmission
	// and then lose it. So a move begins only with moveTime to spare. moveTo checks the queues again.
	st, err := s.state()
	isHolding := w.lookup(w.current.Cookie).Until > monotonic()+moveTime
	if err != nil || !isHolding || !st.isAnswered() {
		return nil, cmp.Or(err, ErrBusy)
	}
	twin, remote, err := s.newTwin()
	if err != nil {
		return nil, fmt.Errorf("create socket: %w", err)
	}
	file := os.NewFile(uintptr(twin), "moved connection")
	defer file.Close()
	if err := w.moveTo(s, twin, remote, ln); err != nil {
		return nil, err
	}
	return net.FileConn(file)
}

// newTwin returns a socket in repair mode that has the namespace and the local address of s.
func (s Socket) newTwin() (_ Socket, remote unix.Sockaddr, _ error) {
	local, localErr := unmapped(unix.Getsockname(int(s)))
	remote, remoteErr := unmapped(unix.Getpeername(int(s)))
	if err := cmp.Or(localErr, remoteErr); err != nil {
		return 0, nil, err
	}
	twin, err := s.newSibling(familyOf(local), unix.SOCK_STREAM, unix.IPPROTO_TCP)
	if err != nil {
		return 0, nil, err
	}
	netns.LimitSocket(int(twin))
	// Repair mode allows binding an address that the server is using.
	if err := cmp.Or(twin.set(unix.TCP_REPAIR, unix.TCP_REPAIR_ON), unix.Bind(int(twin), local)); err != nil {
		twin.Close()
		return 0, nil, err
	}
	return twin, remote, nil
}

// newSibling creates a socket in the namespace of s.
func (s Socket) newSibling(family, kind, protocol int) (Socket, error) {
	fd, err := unix.IoctlRetInt(int(s), unix.SIOCGSKNS)
	if err != nil {
		return 0, err
	}
	ns, err := netns.FromFile(os.NewFile(uintptr(fd), "socket's namespace"))
	if err != nil {
		return 0, err
	}
	defer ns.Close()
	err = ns.Do(func() (err error) {
		fd, err = unix.Socket(family, kind|unix.SOCK_CLOEXEC, protocol)
		return err
	})
	return Socket(fd), err
}

func familyOf(sa unix.Sockaddr) int {
	if _, is4 := sa.(*unix.SockaddrInet4); is4 {
		return unix.AF_INET
	}
	return unix.AF_INET6
}

// unmapped turns the IPv4 address of a dual-stack socket into a plain one.
func unmapped(sa unix.Sockaddr, err error) (unix.Sockaddr, error) {
	if v6, ok := sa.(*unix.SockaddrInet6); ok && netip.AddrFrom16(v6.Addr).Is4In6() {
		return &unix.SockaddrInet4{Port: v6.Port, Addr: [4]byte(v6.Addr[12:])}, nil
	}
	return sa, err
}

// moveTo disconnects s and connects twin in its place. In repair mode, neither sends a segment.
func (w *Watcher) moveTo(s, twin Socket, remote unix.Sockaddr, ln net.Listener) error {
	if err := s.set(unix.TCP_REPAIR, unix.TCP_REPAIR_ON); err != nil {
		return fmt.Errorf("enter repair mode: %w", err)
	}
	// Until the disconnect, any return leaves the server with its connection unchanged.
	defer func() { _ = s.leaveRepair() }()
	c, err := s.save()
	// If the socket expects another byte than the first held one, the server has a part of the request.
	if err != nil || uint32(c.recvSeq) != w.current.Seq {
		return cmp.Or(err, ErrBusy)
	}
	// The caller may have filled the window that it was offered.
	if size, _ := unix.GetsockoptInt(int(twin), unix.SOL_SOCKET, unix.SO_RCVBUF); int(c.window.rcvWnd) > size/2 {
		_ = unix.SetsockoptInt(int(twin), unix.SOL_SOCKET, unix.SO_RCVBUFFORCE, min(int(c.window.rcvWnd), w.reader.BufferSize()))
	}
	// The kernel takes sequence numbers only before the connect, and the options only after it.
	if err := cmp.Or(
		twin.set(unix.TCP_REPAIR_QUEUE, sendQueue), twin.set(unix.TCP_QUEUE_SEQ, c.sendSeq),
		twin.set(unix.TCP_REPAIR_QUEUE, recvQueue), twin.set(unix.TCP_QUEUE_SEQ, c.recvSeq),
	); err != nil {
		return fmt.Errorf("set sequence numbers: %w", err)
	}

	// A segment that arrives from now on must not be answered with a reset, or accepted by a socket
	// that is incomplete. The filter Moving copies and drops them. It knows them by their
	// acknowledgment: the caller has received everything, so that is sendSeq.
	w.lease.Moving = uint32(c.sendSeq)
	defer twin.Unwatch()
	defer func() { _ = sockutil.Ignore(ln, uint32(c.sendSeq)) }() // restores the listener's own filter
	if err := cmp.Or(w.kernel.Lease.Put(uint32(0), w.lease), twin.attach(w.kernel.Moving), w.attachToListener(ln)); err != nil {
		return err
	}
	// Two sockets cannot have the same addresses, so the old one goes first. There is no way back.
	if err := s.disconnect(); err != nil {
		return fmt.Errorf("disconnect: %w", err)
	}
	err = unix.Connect(int(twin), remote)

	// Unless the server has looked already, it sees the end of the stream and no error.
	_ = s.leaveRepair()
	_, _ = unix.GetsockoptInt(int(s), unix.SOL_SOCKET, unix.SO_ERROR)
	_ = unix.Shutdown(int(s), unix.SHUT_RDWR)

	// The timestamp precedes the option that has it sent. After a wrong one, the caller could
	// discard all later segments as old.
	if err := cmp.Or(err,
		twin.set(unix.TCP_TIMESTAMP, c.timestamp),
		unix.SetsockoptTCPRepairOpt(int(twin), unix.IPPROTO_TCP, unix.TCP_REPAIR_OPTIONS, c.options),
		unix.SetsockoptString(int(twin), unix.IPPROTO_TCP, unix.TCP_REPAIR_WINDOW,
			unsafe.String((*byte)(unsafe.Pointer(&c.window)), unsafe.Sizeof(c.window))),
		twin.leaveRepair(),
	); err != nil {
		return fmt.Errorf("restore connection: %w", err)
	}
	return nil
}

func (w *Watcher) attachToListener(ln net.Listener) error {
	if _, isSocket := ln.(syscall.Conn); !isSocket {
		return nil
	}
	return sockutil.WithFD(ln, func(fd int) error { return Socket(fd).attach(w.kernel.Moving) })
}

// save reads the state of s, which is in repair mode. That mode keeps the server from reading, but
// not from writing. An HTTP/1 server has nothing to write until it gets the next request.
func (s Socket) save() (c checkpoint, err error) {
	st, err := s.state()
	if err != nil || !st.isAnswered() {
		return c, cmp.Or(err, ErrBusy)
	}
	get := func(name int) int {
		value, getErr := unix.GetsockoptInt(int(s), unix.IPPROTO_TCP, name)
		err = cmp.Or(err, getErr)
		return value
	}
	seq := func(queue int) int {
		err = cmp.Or(err, s.set(unix.TCP_REPAIR_QUEUE, queue))
		return get(unix.TCP_QUEUE_SEQ)
	}
	// While the send queue is selected, the server's writes would succeed without being sent.
	c.sendSeq, c.recvSeq, c.timestamp = seq(sendQueue), seq(recvQueue), get(unix.TCP_TIMESTAMP)
	c.options = []unix.TCPRepairOpt{{Code: unix.TCPOPT_MAXSEG, Val: uint32(get(unix.TCP_MAXSEG))}}
	if st.Options&hasTimestamps != 0 {
		c.options = append(c.options, unix.TCPRepairOpt{Code: unix.TCPOPT_TIMESTAMP})
	}
	if st.Options&hasSACK != 0 {
		c.options = append(c.options, unix.TCPRepairOpt{Code: unix.TCPOPT_SACK_PERMITTED})
	}
	if st.Options&hasScaling != 0 {
		scales := uint32(*(*uint8)(unsafe.Add(unsafe.Pointer(st.TCPInfo), scalesOffset)))
		c.options = append(c.options, unix.TCPRepairOpt{Code: unix.TCPOPT_WINDOW, Val: scales&0xf | scales>>4<<16})
	}
	_, windowErr := getOption(s, unix.IPPROTO_TCP, unix.TCP_REPAIR_WINDOW, unsafe.Pointer(&c.window), uint32(unsafe.Sizeof(c.window)))
	if err := cmp.Or(err, windowErr); err != nil {
		return c, fmt.Errorf("save connection: %w", err)
	}
	return c, nil
}

// leaveRepair also restores SO_REUSEADDR, without which the socket would keep a restarted
// server from binding its port.
func (s Socket) leaveRepair() error {
	return cmp.Or(s.set(unix.TCP_REPAIR, unix.TCP_REPAIR_OFF_NO_WP), unix.SetsockoptInt(int(s), unix.SOL_SOCKET, unix.SO_REUSEADDR, 1))
}

// disconnect dissolves the connection by connecting to AF_UNSPEC.
func (s Socket) disconnect() error {
	var unspecified unix.RawSockaddr
	_, _, errno := unix.Syscall(unix.SYS_CONNECT, uintptr(s), uintptr(unsafe.Pointer(&unspecified)), unsafe.Sizeof(unspecified))
	if errno != 0 {
		return errno
	}
	return nil
}

func (s Socket) set(name, value int) error {
	return unix.SetsockoptInt(int(s), unix.IPPROTO_TCP, name, value)
}
