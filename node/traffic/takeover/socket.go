//go:build linux

package takeover

import (
	"errors"
	"os"
	"unsafe"

	"github.com/cilium/ebpf"
	"golang.org/x/sys/unix"
)

// ErrBusy reports that a connection is in the middle of an exchange. A later attempt may succeed.
var ErrBusy = errors.New("connection is busy")

// A Socket is a duplicate of the descriptor with which a server has accepted a TCP connection.
// Close it promptly: until then, the server cannot close the connection.
type Socket int

// Close closes the duplicate.
func (s Socket) Close() { _ = unix.Close(int(s)) }

// Unwatch removes the filter of a [Watcher], unless [Hold.Drain] has locked it.
func (s Socket) Unwatch() {
	_ = unix.SetsockoptInt(int(s), unix.SOL_SOCKET, unix.SO_DETACH_FILTER, 0) // there may be none
}

func (s Socket) attach(filter *ebpf.Program) error {
	return os.NewSyscallError("attach socket filter", unix.SetsockoptInt(int(s), unix.SOL_SOCKET, unix.SO_ATTACH_BPF, filter.FD()))
}

// Progress counts the payload bytes of a connection.
type Progress struct{ Sent, Received uint64 }

// state is the kernel's state of a connection.
type state struct{ *unix.TCPInfo }

func (s Socket) state() (state, error) {
	info, err := unix.GetsockoptTCPInfo(int(s), unix.IPPROTO_TCP, unix.TCP_INFO)
	return state{info}, os.NewSyscallError("get TCP_INFO", err)
}

func (st state) progress() Progress {
	return Progress{Sent: st.Bytes_sent - st.Bytes_retrans, Received: st.Bytes_received}
}

// hasSentLast reports whether the server has sent after the caller. It is true too if
// both sides have sent within one clock tick.
func (st state) hasSentLast() bool {
	return st.Bytes_sent > 0 && st.Last_data_sent <= st.Last_data_recv
}

// scales returns tcpi_snd_wscale and tcpi_rcv_wscale, which unix.TCPInfo omits.
func (st state) scales() (send, receive uint32) {
	const offset = 6
	both := uint32(*(*uint8)(unsafe.Add(unsafe.Pointer(st.TCPInfo), offset)))
	return both & 0xf, both >> 4
}

// sendScale returns the shift that turns the caller's window into bytes.
func (st state) sendScale() uint32 {
	send, _ := st.scales()
	return send
}

// IsEstablished reports whether a server still has a socket that neither side has ended. dup is [Server.Dup].
func IsEstablished(dup func() (int, error)) bool {
	fd, err := dup()
	if err != nil {
		return false
	}
	defer Socket(fd).Close()
	st, err := Socket(fd).state()
	return err == nil && st.State == unix.BPF_TCP_ESTABLISHED
}

// Progress returns the counters of the connection.
func (s Socket) Progress() (Progress, error) {
	st, err := s.state()
	if err != nil {
		return Progress{}, err
	}
	return st.progress(), nil
}

// getOption calls getsockopt and returns the resulting length.
func getOption(s Socket, level, name int, value unsafe.Pointer, size uint32) (uint32, error) {
	_, _, errno := unix.Syscall6(unix.SYS_GETSOCKOPT,
		uintptr(s), uintptr(level), uintptr(name), uintptr(value), uintptr(unsafe.Pointer(&size)), 0)
	if errno != 0 {
		return 0, errno
	}
	return size, nil
}
