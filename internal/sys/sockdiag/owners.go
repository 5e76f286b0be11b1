//go:build linux

package sockdiag

import (
	"errors"
	"fmt"
	"os"
	"strconv"
	"strings"

	"github.com/prometheus/procfs"
	"golang.org/x/sys/unix"

	"trivet/internal/sys/netns"
)

// Owners says where the sockets of a namespace are open, by inode.
type Owners map[uint32]descriptor

type descriptor struct{ pid, fd int }

// FindOwners searches the processes in ns, and those in pids, for the given sockets. It skips processes that it cannot read.
func FindOwners(ns *netns.Handle, sockets []Socket, pids ...int) Owners {
	procs, _ := procfs.AllProcs()
	for _, proc := range procs {
		if id, err := netns.Identify(fmt.Sprintf("/proc/%d/ns/net", proc.PID)); err == nil && id == ns.ID() {
			pids = append(pids, proc.PID)
		}
	}
	return FindOwnersAmong(pids, sockets)
}

// FindOwnersAmong is like [FindOwners] for some processes, which may be in any namespace.
func FindOwnersAmong(pids []int, sockets []Socket) Owners {
	wanted := map[uint32]bool{}
	for _, s := range sockets {
		wanted[s.Inode] = true
	}
	owners := Owners{}
	for _, pid := range pids {
		_ = visitSockets(pid, func(inode uint32, fd int) {
			if wanted[inode] {
				owners[inode] = descriptor{pid, fd}
			}
		})
	}
	return owners
}

// PID returns a process that has s open, or 0 if none was found.
func (o Owners) PID(s Socket) int { return o[s.Inode].pid }

// AddInodes adds the sockets that a process has open to a set of inodes.
func AddInodes(inodes map[uint32]bool, pid int) error {
	return visitSockets(pid, func(inode uint32, _ int) { inodes[inode] = true })
}

// visitSockets calls visit for each socket of a process.
func visitSockets(pid int, visit func(inode uint32, fd int)) error {
	dir, err := os.Open(fmt.Sprintf("/proc/%d/fd", pid))
	if err != nil {
		return err
	}
	defer dir.Close()
	names, err := dir.Readdirnames(0)
	for _, name := range names {
		target, _ := os.Readlink(dir.Name() + "/" + name) // it may have been closed
		number, isSocket := strings.CutPrefix(strings.TrimSuffix(target, "]"), "socket:[")
		if inode, err := strconv.ParseUint(number, 10, 32); isSocket && err == nil {
			fd, _ := strconv.Atoi(name)
			visit(uint32(inode), fd)
		}
	}
	return err
}

// Dup returns a new descriptor of s, or os.ErrClosed if its owner has closed it. The caller
// must close it.
func (o Owners) Dup(s Socket) (int, error) {
	owner, found := o[s.Inode]
	if !found {
		return 0, errors.New("no visible process has the socket")
	}
	// The owner may have reused the number.
	if target, _ := os.Readlink(fmt.Sprintf("/proc/%d/fd/%d", owner.pid, owner.fd)); target != fmt.Sprintf("socket:[%d]", s.Inode) {
		return 0, os.ErrClosed
	}
	fd, err := owner.dup()
	if errors.Is(err, unix.ESRCH) || errors.Is(err, unix.EBADF) {
		return 0, os.ErrClosed
	}
	if err != nil {
		return 0, fmt.Errorf("get socket of process %d: %w", owner.pid, err)
	}
	// It may also have done so just now.
	if cookie, _ := unix.GetsockoptUint64(fd, unix.SOL_SOCKET, unix.SO_COOKIE); cookie != s.Cookie {
		_ = unix.Close(fd)
		return 0, os.ErrClosed
	}
	return fd, nil
}

func (d descriptor) dup() (int, error) {
	process, err := unix.PidfdOpen(d.pid, 0)
	if err != nil {
		return 0, err
	}
	defer unix.Close(process)
	return unix.PidfdGetfd(process, d.fd, 0)
}
