package sockdiag

import (
	"encoding/binary"
	"errors"
	"fmt"
	"net/netip"
	"time"
	"unsafe"

	"github.com/vishvananda/netlink"
	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"
)

// Sizes and places in the kernel's messages (linux/inet_diag.h).
const (
	// idSize is that of inet_diag_sockid: ports, addresses, interface, cookie.
	idSize = 48
	// answerSize is that of inet_diag_msg, after which attributes follow.
	answerSize = 4 + idSize + 20
	// queues is where the bytes to read and to send are said.
	queues = 4 + idSize + 4
	// inode is where the socket's inode is.
	inode = 4 + idSize + 16
)

// id names one socket, in the kernel's form.
type id [idSize]byte

// idOf names a socket by its addresses, whatever its cookie.
func idOf(local, remote netip.AddrPort) (out id) {
	binary.BigEndian.PutUint16(out[0:], local.Port())
	binary.BigEndian.PutUint16(out[2:], remote.Port())
	copy(out[4:20], local.Addr().AsSlice())
	copy(out[20:36], remote.Addr().AsSlice())
	for i := 40; i < idSize; i++ {
		out[i] = 0xff // any cookie
	}
	return out
}

// addresses is the reverse of idOf.
func (i id) addresses(family byte) (local, remote netip.AddrPort) {
	read := func(b []byte) netip.Addr {
		if family == unix.AF_INET {
			return netip.AddrFrom4([4]byte(b))
		}
		return netip.AddrFrom16([16]byte(b)).Unmap()
	}
	return netip.AddrPortFrom(read(i[4:20:20]), binary.BigEndian.Uint16(i[0:])),
		netip.AddrPortFrom(read(i[20:36:36]), binary.BigEndian.Uint16(i[2:]))
}

// request is inet_diag_req_v2.
type request struct {
	family byte
	// info asks for tcp_info.
	info   bool
	states uint32
	id     id
}

// Len implements nl.NetlinkRequestData.
func (r request) Len() int { return 8 + idSize }

// Serialize implements nl.NetlinkRequestData.
func (r request) Serialize() []byte {
	b := make([]byte, 8, 8+idSize)
	b[0], b[1] = r.family, unix.IPPROTO_TCP
	if r.info {
		b[2] = 1 << (netlink.INET_DIAG_INFO - 1)
	}
	binary.NativeEndian.PutUint32(b[4:], r.states)
	return append(b, r.id[:]...)
}

// send asks the kernel from the calling thread's namespace.
func (r request) send(kind, flags int) ([][]byte, error) {
	req := nl.NewNetlinkRequest(kind, flags)
	req.AddData(r)
	answers, err := req.Execute(unix.NETLINK_SOCK_DIAG, 0)
	// What has come and gone meanwhile is missing or there twice, which is as
	// good as having asked a moment earlier or later.
	if errors.Is(err, netlink.ErrDumpInterrupted) {
		err = nil
	}
	return answers, err
}

// parse reads inet_diag_msg and the attributes that are used here.
func parse(b []byte) (Socket, error) {
	if len(b) < answerSize {
		return Socket{}, fmt.Errorf("the kernel describes a socket in %d bytes, want %d", len(b), answerSize)
	}
	s := Socket{family: b[0], id: id(b[4 : 4+idSize])}
	s.Local, s.Remote = s.id.addresses(s.family)
	s.Inode = binary.NativeEndian.Uint32(b[inode:])
	s.waiting = binary.NativeEndian.Uint64(b[queues:]) != 0 // both numbers at once
	attrs, err := nl.ParseRouteAttr(b[answerSize:])
	if err != nil {
		return Socket{}, fmt.Errorf("read what the kernel says of a socket: %w", err)
	}
	for _, a := range attrs {
		switch a.Attr.Type {
		case netlink.INET_DIAG_CGROUP_ID:
			if len(a.Value) >= 8 {
				s.Cgroup = binary.NativeEndian.Uint64(a.Value)
			}
		case netlink.INET_DIAG_INFO:
			s.sent = age(a.Value, unsafe.Offsetof(unix.TCPInfo{}.Last_data_sent))
			s.received = age(a.Value, unsafe.Offsetof(unix.TCPInfo{}.Last_data_recv))
		}
	}
	return s, nil
}

// age reads a number of milliseconds.
func age(info []byte, at uintptr) time.Duration {
	if len(info) < int(at)+4 {
		return 0
	}
	return time.Duration(binary.NativeEndian.Uint32(info[at:])) * time.Millisecond
}
