package sockutil

import (
	"math"
	"net"
	"os"
	"slices"
	"syscall"

	"golang.org/x/sys/unix"
)

// The filter of a TCP socket sees the TCP header, which has these offsets.
const sourcePortOffset, portOffset, ackOffset, flagsOffset = 0, 2, 8, 13

const ackFlag = 0x10

// dropIf returns instructions that drop a segment if a field of the given size has a value.
func dropIf(size uint16, offset, value uint32) []unix.SockFilter {
	return []unix.SockFilter{
		{Code: unix.BPF_LD | size | unix.BPF_ABS, K: offset},
		{Code: unix.BPF_JMP | unix.BPF_JEQ | unix.BPF_K, K: value, Jf: 1},
		{Code: unix.BPF_RET | unix.BPF_K, K: 0},
	}
}

// Ignore makes ln drop the segments that have an acknowledgment number, instead of answering them
// with a reset. It replaces the number of an earlier call, and does nothing if ln is not a socket.
func Ignore(ln net.Listener, ack uint32) error {
	socket, ok := ln.(syscall.Conn)
	if !ok || ack == 0 { // every SYN has 0
		return nil
	}
	return attachFilter(socket, dropIf(unix.BPF_W, ackOffset, ack))
}

// Mute makes ln drop the attempts to connect to the given ports, as a full backlog does. It replaces the effect
// of an earlier call and of Ignore, and does nothing if ln is not a socket.
func Mute(ln net.Listener, ports []uint16) error {
	socket, ok := ln.(syscall.Conn)
	if !ok {
		return nil
	}
	var rules []unix.SockFilter
	for _, port := range ports {
		rules = append(rules,
			unix.SockFilter{Code: unix.BPF_LD | unix.BPF_H | unix.BPF_ABS, K: portOffset},
			unix.SockFilter{Code: unix.BPF_JMP | unix.BPF_JEQ | unix.BPF_K, K: uint32(port), Jf: 3},
			unix.SockFilter{Code: unix.BPF_LD | unix.BPF_B | unix.BPF_ABS, K: flagsOffset},
			unix.SockFilter{Code: unix.BPF_JMP | unix.BPF_JSET | unix.BPF_K, K: ackFlag, Jt: 1},
			unix.SockFilter{Code: unix.BPF_RET | unix.BPF_K, K: 0},
		)
	}
	return attachFilter(socket, rules)
}

// SetBacklog makes the kernel queue at most n connections for ln. It does nothing if ln is not a socket.
func SetBacklog(ln net.Listener, n int) error {
	socket, ok := ln.(syscall.Conn)
	if !ok {
		return nil
	}
	// The kernel queues one more than it is told.
	return os.NewSyscallError("listen", WithFD(socket, func(fd int) error { return unix.Listen(fd, n-1) }))
}

func refusePortZero(ln *net.TCPListener) error { return attachFilter(ln, nil) }

// attachFilter makes ln drop the segments from port 0, and those that rules drop.
func attachFilter(ln syscall.Conn, rules []unix.SockFilter) error {
	pass := []unix.SockFilter{{Code: unix.BPF_RET | unix.BPF_K, K: math.MaxUint32}}
	program := slices.Concat(dropIf(unix.BPF_H, sourcePortOffset, 0), rules, pass)
	return os.NewSyscallError("attach socket filter", WithFD(ln, func(fd int) error {
		filter := &unix.SockFprog{Len: uint16(len(program)), Filter: &program[0]}
		return unix.SetsockoptSockFprog(fd, unix.SOL_SOCKET, unix.SO_ATTACH_FILTER, filter)
	}))
}

// detachFilter ignores errors: the connection is closed, or has no filter.
func detachFilter(conn *net.TCPConn) {
	_ = WithFD(conn, func(fd int) error { return unix.SetsockoptInt(fd, unix.SOL_SOCKET, unix.SO_DETACH_FILTER, 0) })
}
