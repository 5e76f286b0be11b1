//go:build linux

package takeover

import (
	"cmp"
	"errors"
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
)

// smallOutput is the number of bytes that fit in the send buffer of any new socket.
const smallOutput = 2 << 10

var errPrivilegedPort = errors.New("the node lacks the capability NET_BIND_SERVICE, which this port requires")

// A checkpoint is the state of a connection as its caller knows it.
type checkpoint struct {
	sendSeq, recvSeq uint32
	timestamp        int
	// window is struct tcp_repair_window.
	window  struct{ sndWl1, sndWnd, maxWindow, rcvWnd, rcvWup uint32 }
	options []unix.TCPRepairOpt
}

// A twinSocket is in repair mode, and waits to take the place of a server's socket.
type twinSocket struct {
	Socket
	file   *os.File
	remote unix.Sockaddr
}

// Move recreates a drained connection in this process. The server's last responses have been
// written to the result, and its input begins with the held request. The caller notices nothing.
//
// For a moment the connection has no socket. ln is the listener of package sockutil that gets its
// segments then, and would answer them with a reset. It serves one Move at a time.
func (h *Hold) Move(ln net.Listener) (_ net.Conn, err error) {
	defer markReset(&err)
	d, twin := h.drained, h.twin
	c, err := h.save()
	if err != nil {
		return nil, fmt.Errorf("save connection: %w", err)
	}
	// The caller may have filled the window that it was offered.
	twin.growBuffer(unix.SO_RCVBUF, unix.SO_RCVBUFFORCE, min(int(c.window.rcvWnd), maxHeldBytes))
	if len(d.owed) > smallOutput {
		twin.growBuffer(unix.SO_SNDBUF, unix.SO_SNDBUFFORCE, len(d.owed))
	}
	if err := h.replace(c, ln); err != nil {
		return nil, fmt.Errorf("restore connection: %w", err)
	}
	if _, err := twin.file.Write(d.owed); err != nil {
		return nil, err
	}
	defer h.closeTwin()
	return net.FileConn(twin.file)
}

func (h *Hold) closeTwin() {
	if h.twin != nil {
		_ = h.twin.file.Close()
		h.twin = nil
	}
}

// growBuffer makes room for size bytes in a buffer, of which the kernel keeps half for itself.
func (s Socket) growBuffer(get, force, size int) {
	if now, _ := unix.GetsockoptInt(int(s), unix.SOL_SOCKET, get); size > now/2 {
		_ = unix.SetsockoptInt(int(s), unix.SOL_SOCKET, force, size)
	}
}

// prepareTwin creates the socket that will replace s. It takes the steps of a move that need a
// capability or a resource, so that their failure leaves the connection with the server.
func (h *Hold) prepareTwin(s Socket) error {
	local, localErr := unmapped(unix.Getsockname(int(s)))
	remote, remoteErr := unmapped(unix.Getpeername(int(s)))
	if cmp.Or(localErr, remoteErr) != nil {
		return os.ErrClosed // the caller has reset it
	}
	twin, err := s.newSibling(familyOf(local), unix.SOCK_STREAM, unix.IPPROTO_TCP)
	if err != nil {
		return fmt.Errorf("create socket: %w", err)
	}
	h.twin = &twinSocket{Socket: twin, file: os.NewFile(uintptr(twin), "moved connection"), remote: remote}
	netns.LimitSocket(int(twin))
	if err := cmp.Or(twin.set(unix.TCP_REPAIR, unix.TCP_REPAIR_ON), twin.attach(h.w.kernel.Moving)); err != nil {
		return fmt.Errorf("prepare socket: %w", err)
	}
	// Repair mode allows binding an address that the server is using.
	err = unix.Bind(int(twin), local)
	if errors.Is(err, unix.EACCES) {
		return errPrivilegedPort
	}
	return os.NewSyscallError("bind", err)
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

// replace ends the server's socket, and connects the twin in its place. In repair mode, neither sends a segment.
func (h *Hold) replace(c checkpoint, ln net.Listener) error {
	w, d, twin := h.w, h.drained, h.twin.Socket
	// A segment that arrives from now on must not be answered with a reset, or accepted by a socket
	// that is incomplete. The filter Moving copies and drops them. It knows them by their
	// acknowledgment: nothing is in flight, so that is sendSeq.
	w.updateLease(func(l *lease) { l.Moving = c.sendSeq })
	defer twin.Unwatch()
	defer func() { _ = sockutil.Ignore(ln, c.sendSeq) }() // restores the listener's own filter
	// The kernel takes sequence numbers only before the connect, and the rest only after it.
	if err := cmp.Or(
		w.attachToListener(ln),
		twin.set(unix.TCP_REPAIR_QUEUE, sendQueue), twin.set(unix.TCP_QUEUE_SEQ, int(c.sendSeq)),
		twin.set(unix.TCP_REPAIR_QUEUE, recvQueue), twin.set(unix.TCP_QUEUE_SEQ, int(c.recvSeq)),
	); err != nil {
		return err
	}
	// Two sockets cannot have the same addresses, so the old one goes first.
	h.drained = nil
	d.dissolve()
	if err := unix.Connect(int(twin), h.twin.remote); err != nil {
		// Another process has kept the old socket, and with it the answer to the last request.
		return errors.Join(err, d.server.Reset())
	}
	// The timestamp precedes the option that has it sent. After a wrong one, the caller could
	// discard all later segments as old.
	return cmp.Or(
		twin.set(unix.TCP_TIMESTAMP, c.timestamp),
		unix.SetsockoptTCPRepairOpt(int(twin), unix.IPPROTO_TCP, unix.TCP_REPAIR_OPTIONS, c.options),
		// The old socket has acknowledged these bytes, so the caller will not send them again.
		unix.Send(int(twin), h.start[:d.asked], 0),
		unix.SetsockoptString(int(twin), unix.IPPROTO_TCP, unix.TCP_REPAIR_WINDOW,
			unsafe.String((*byte)(unsafe.Pointer(&c.window)), unsafe.Sizeof(c.window))),
		twin.leaveRepair(),
	)
}

// dissolve ends a socket in repair mode, and closes the descriptor.
func (d *drainedSocket) dissolve() {
	defer d.Close()
	if isClosed(d.server.Dup) {
		return // a disconnect would wake the server's epoll for a descriptor that it has forgotten
	}
	// Unless the server has looked already, it sees the end of the stream and no error.
	_, _ = d.disconnect(), d.leaveRepair()
	_, _ = unix.GetsockoptInt(int(d.Socket), unix.SOL_SOCKET, unix.SO_ERROR)
	_ = unix.Shutdown(int(d.Socket), unix.SHUT_RDWR)
}

func (w *Watcher) attachToListener(ln net.Listener) error {
	if _, isSocket := ln.(syscall.Conn); !isSocket {
		return nil
	}
	return sockutil.WithFD(ln, func(fd int) error { return Socket(fd).attach(w.kernel.Moving) })
}

// save reads the state of the drained socket, which is in repair mode.
func (h *Hold) save() (c checkpoint, _ error) {
	s, caller := h.drained.Socket, h.w.lookup(h.first.Cookie)
	st, err := s.state()
	if err != nil {
		return c, err
	}
	get := func(name int) int {
		value, getErr := unix.GetsockoptInt(int(s), unix.IPPROTO_TCP, name)
		err = cmp.Or(err, getErr)
		return value
	}
	// The queue ends with the output that is not sent, and perhaps a FIN.
	c.sendSeq, c.recvSeq, c.timestamp = uint32(get(unix.TCP_QUEUE_SEQ)-h.drained.queued), h.first.Seq, get(unix.TCP_TIMESTAMP)
	c.options = []unix.TCPRepairOpt{{Code: unix.TCPOPT_MAXSEG, Val: uint32(get(unix.TCP_MAXSEG))}}
	if st.Options&hasTimestamps != 0 {
		c.options = append(c.options, unix.TCPRepairOpt{Code: unix.TCPOPT_TIMESTAMP})
	}
	if st.Options&hasSACK != 0 {
		c.options = append(c.options, unix.TCPRepairOpt{Code: unix.TCPOPT_SACK_PERMITTED})
	}
	sendScale, recvScale := st.scales()
	if st.Options&hasScaling != 0 {
		c.options = append(c.options, unix.TCPRepairOpt{Code: unix.TCPOPT_WINDOW, Val: sendScale | recvScale<<16})
	}
	_, windowErr := getOption(s, unix.IPPROTO_TCP, unix.TCP_REPAIR_WINDOW, unsafe.Pointer(&c.window), uint32(unsafe.Sizeof(c.window)))
	// The socket knows only the window that it was told in the caller's name.
	c.window.sndWl1, c.window.sndWnd = c.recvSeq, caller.Window<<sendScale
	c.window.maxWindow = max(c.window.maxWindow, c.window.sndWnd)
	return c, cmp.Or(err, windowErr)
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
