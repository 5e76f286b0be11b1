package sockdiag

import (
	"errors"
	"fmt"
	"io"
	"os"
	"strconv"

	"github.com/prometheus/procfs"
	"golang.org/x/sys/unix"

	"trivet/internal/sys/netns"
)

// Owners says where the sockets of a namespace are open, by inode.
type Owners map[uint32]descriptor

type descriptor struct{ pid, fd int }

// maxDescriptors bounds a search. Descriptors cost their owner almost nothing.
const maxDescriptors = 1 << 18

// visitSockets calls visit for the sockets among the first limit descriptors of a process. It
// returns what is left of limit.
func visitSockets(pid, limit int, visit func(fd int, inode uint32)) (left int, err error) {
	dir, err := os.Open(fmt.Sprintf("/proc/%d/fd", pid))
	if err != nil {
		return limit, err
	}
	defer dir.Close()
	for limit > 0 {
		names, err := dir.Readdirnames(min(limit, 1024))
		if errors.Is(err, io.EOF) {
			return limit, nil
		} else if err != nil {
			return limit, err
		}
		limit -= len(names)
		for _, name := range names {
			target, _ := os.Readlink(dir.Name() + "/" + name) // it may have been closed
			var inode uint32
			if _, err := fmt.Sscanf(target, "socket:[%d]", &inode); err == nil {
				fd, _ := strconv.Atoi(name)
				visit(fd, inode)
			}
		}
	}
	return 0, fmt.Errorf("process %d has too many open files", pid)
}

// FindOwners searches the processes in ns, up to a limit. It skips those that it cannot read.
func FindOwners(ns *netns.Handle) Owners {
	owners, left := Owners{}, maxDescriptors
	procs, _ := procfs.AllProcs()
	for _, proc := range procs {
		if id, err := netns.Identify(fmt.Sprintf("/proc/%d/ns/net", proc.PID)); err != nil || id != ns.ID() {
			continue
		}
		left, _ = visitSockets(proc.PID, left, func(fd int, inode uint32) { owners[inode] = descriptor{proc.PID, fd} })
	}
	return owners
}

// Dup returns a new descriptor of s, or os.ErrClosed if its owner has closed it.
func (o Owners) Dup(s Socket) (int, error) {
	owner, found := o[s.Inode]
	if !found {
		return 0, errors.New("no visible process has the socket")
	}
	fd, err := owner.dup()
	if errors.Is(err, unix.ESRCH) || errors.Is(err, unix.EBADF) {
		return 0, os.ErrClosed
	}
	if err != nil {
		return 0, fmt.Errorf("get socket of process %d: %w", owner.pid, err)
	}
	// The owner may have reused the number.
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
