//go:build linux

package sourceip

import (
	"encoding/binary"
	"net/netip"
	"syscall"
	"unsafe"

	"golang.org/x/sys/unix"
)

// An announcement mirrors the struct in modules/requests/relay.h.
type announcement struct {
	destination [unix.SizeofSockaddrInet6]byte
	address     [16]byte
	port        uint32
}

// Announce begins to connect the nonblocking socket c to app, in a way that tells the module
// requests who the original caller is: that address follows the socket address, where the kernel
// ignores it. The module believes only the node's proxy.
//
// The caller must then connect as usual, which awaits the handshake or reports the error.
func Announce(c syscall.RawConn, app, original netip.AddrPort) error {
	if app.Addr().Zone() != "" {
		return nil // it would need the interface index, so the caller stays unknown
	}
	a := announcement{address: original.Addr().As16(), port: uint32(original.Port())}
	family, offset := uint16(unix.AF_INET6), unsafe.Offsetof(unix.RawSockaddrInet6{}.Addr)
	if app.Addr().Is4() {
		family, offset = unix.AF_INET, unsafe.Offsetof(unix.RawSockaddrInet4{}.Addr)
	}
	binary.NativeEndian.PutUint16(a.destination[:], family)
	binary.BigEndian.PutUint16(a.destination[2:], app.Port())
	copy(a.destination[offset:], app.Addr().AsSlice())
	return c.Control(func(fd uintptr) {
		_, _, _ = unix.Syscall(unix.SYS_CONNECT, fd, uintptr(unsafe.Pointer(&a)), unsafe.Sizeof(a))
	})
}
