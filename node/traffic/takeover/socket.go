//go:build linux

package takeover

import (
	"errors"
	"os"
	"time"
	"unsafe"

	"github.com/cilium/ebpf"
	"golang.org/x/sys/unix"
)

// ErrBusy reports that a connection is in the middle of an exchange. A later attempt may succeed.
var ErrBusy = errors.New("connection is busy")

const (
	// quietTime is the silence after which an application is taken to have finished writing.
	quietTime = time.Second
	// smallWrite is the size of the smallest output buffer of common HTTP/2 servers. They
	// split a frame between writes only when that buffer is full.
	smallWrite = 4096
)

// A Socket is a duplicate of the descriptor with which a server has accepted a TCP connection.
// Close it promptly: until then, the server cannot close the connection.
type Socket int

// Close closes the duplicate.
func (s Socket) Close() { _ = unix.Close(int(s)) }

// Unwatch removes the filter of a [Watcher].
func (s Socket) Unwatch() {
	_ = unix.SetsockoptInt(int(s), unix.SOL_SOCKET, unix.SO_DETACH_FILTER, 0) // there may be none
}

func (s Socket) attach(filter *ebpf.Program) error {
	return os.NewSyscallError("attach socket filter", unix.SetsockoptInt(int(s), unix.SOL_SOCKET, unix.SO_ATTACH_BPF, filter.FD()))
}

// Progress counts the payload bytes of a connection.
type Progress struct {
	Sent, Received uint64
	// unsent is set if the server has written more than Sent.
	unsent bool
}

// state is the kernel's state of a connection.
type state struct {
	*unix.TCPInfo
	unread int
}

func (s Socket) state() (state, error) {
	info, err := unix.GetsockoptTCPInfo(int(s), unix.IPPROTO_TCP, unix.TCP_INFO)
	if err != nil {
		return state{}, os.NewSyscallError("get TCP_INFO", err)
	}
	unread, err := unix.IoctlGetInt(int(s), unix.SIOCINQ)
	return state{info, unread}, os.NewSyscallError("get SIOCINQ", err)
}

func (st state) progress() Progress {
	return Progress{Sent: st.Bytes_sent - st.Bytes_retrans, Received: st.Bytes_received, unsent: st.Notsent_bytes > 0}
}

// isAnswered reports whether no data is queued and the server has sent last.
func (st state) isAnswered() bool {
	drained := st.unread == 0 && st.Unacked == 0 && st.Notsent_bytes == 0
	sentLast := st.Bytes_received == 0 || (st.Bytes_sent > 0 && st.Last_data_sent <= st.Last_data_recv)
	return st.State == unix.BPF_TCP_ESTABLISHED && drained && sentLast
}

func (st state) isQuiet() bool { return time.Duration(st.Last_data_sent)*time.Millisecond >= quietTime }

// Progress returns the counters of the connection.
func (s Socket) Progress() (Progress, error) {
	st, err := s.state()
	if err != nil {
		return Progress{}, err
	}
	return st.progress(), nil
}

// CloseIdle ends the connection as a server's idle timeout would, with a FIN, if the server has
// answered and then been quiet. Otherwise it returns ErrBusy.
func (s Socket) CloseIdle() error {
	st, err := s.state()
	if err != nil {
		return err
	}
	if !st.isAnswered() || !st.isQuiet() {
		return ErrBusy
	}
	return os.NewSyscallError("shutdown", unix.Shutdown(int(s), unix.SHUT_RDWR))
}

// GoAway sends an HTTP/2 GOAWAY frame in the server's name. That is possible only between the
// server's own frames: if it is quiet, or has written a little since last. Otherwise GoAway
// updates last and returns ErrBusy.
func (s Socket) GoAway(last *Progress) error {
	st, err := s.state()
	if err != nil {
		return err
	}
	now := st.progress()
	wroteLittle := !last.unsent && now.Sent > last.Sent && now.Sent-last.Sent < smallWrite
	*last = now
	if betweenFrames := !now.unsent && now.Sent > 0 && (wroteLittle || st.isQuiet()); !betweenFrames {
		return ErrBusy
	}
	err = unix.Send(int(s), []byte(goAwayFrame), unix.MSG_DONTWAIT|unix.MSG_NOSIGNAL)
	if errors.Is(err, unix.EAGAIN) {
		return ErrBusy
	}
	return os.NewSyscallError("send", err)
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
