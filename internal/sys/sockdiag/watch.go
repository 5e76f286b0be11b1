//go:build linux

package sockdiag

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"

	"golang.org/x/sys/unix"

	"trivet/internal/sys/netns"
)

// destroyGroups has the bits of SKNLGRP_INET_TCP_DESTROY and SKNLGRP_INET6_TCP_DESTROY.
const destroyGroups = 1<<0 | 1<<2

// WatchListeners calls closed whenever a TCP listener of ns may have closed, until ctx is done.
func WatchListeners(ctx context.Context, ns *netns.Handle, closed func()) error {
	var fd int
	err := ns.Do(func() (err error) {
		fd, err = unix.Socket(unix.AF_NETLINK, unix.SOCK_RAW|unix.SOCK_CLOEXEC|unix.SOCK_NONBLOCK, unix.NETLINK_SOCK_DIAG)
		return err
	})
	if err != nil {
		return fmt.Errorf("watch listeners: %w", err)
	}
	socket := os.NewFile(uintptr(fd), "closed sockets")
	defer socket.Close()
	// The kernel reports every socket. A listener has no remote port.
	const remotePortOffset = unix.SizeofNlMsghdr + 4 + 2
	program := []unix.SockFilter{
		{Code: unix.BPF_LD | unix.BPF_H | unix.BPF_ABS, K: remotePortOffset},
		{Code: unix.BPF_JMP | unix.BPF_JEQ | unix.BPF_K, K: 0, Jf: 1},
		{Code: unix.BPF_RET | unix.BPF_K, K: unix.SizeofNlMsghdr},
		{Code: unix.BPF_RET | unix.BPF_K, K: 0},
	}
	filter := &unix.SockFprog{Len: uint16(len(program)), Filter: &program[0]}
	if err := cmp.Or(
		unix.SetsockoptSockFprog(fd, unix.SOL_SOCKET, unix.SO_ATTACH_FILTER, filter),
		unix.Bind(fd, &unix.SockaddrNetlink{Family: unix.AF_NETLINK, Groups: destroyGroups}),
	); err != nil {
		return fmt.Errorf("watch listeners: %w", err)
	}
	defer context.AfterFunc(ctx, func() { socket.Close() })()
	for header := make([]byte, unix.SizeofNlMsghdr); ; closed() {
		_, err := socket.Read(header)
		switch {
		case ctx.Err() != nil:
			return nil
		case err != nil && !errors.Is(err, unix.ENOBUFS): // which stands for reports that were lost
			return fmt.Errorf("watch listeners: %w", err)
		}
	}
}
