//go:build linux

package sockdiag

import (
	"errors"
	"fmt"
	"io"
	"math"
	"os"
	"strconv"
	"strings"

	"github.com/prometheus/procfs"
	"golang.org/x/sys/unix"

	"trivet/internal/sys/netns"
)

// Owners says where the sockets of a namespace are open, by inode.
type Owners map[uint32]descriptor

type descriptor struct {
	ns      netns.ID
	pid, fd int
}

// maxDescriptors limits a search of a pod's processes, which pay little for each descriptor.
const maxDescriptors = 128 << 10

// ErrTooManyDescriptors reports that a search was given up.
var ErrTooManyDescriptors = fmt.Errorf("the processes have more than %d open files", maxDescriptors)

// FindOwners searches the processes in ns for the given sockets. It skips those that it cannot
// read, and the rest once it has seen too many descriptors.
func FindOwners(ns *netns.Handle, sockets []Socket) Owners {
	wanted := map[uint32]bool{}
	for _, s := range sockets {
		wanted[s.Inode] = true
	}
	owners, left := Owners{}, maxDescriptors
	procs, _ := procfs.AllProcs()
	for _, proc := range procs {
		if id, err := netns.Identify(fmt.Sprintf("/proc/%d/ns/net", proc.PID)); err != nil || id != ns.ID() {
			continue
		}
		_ = visitSockets(proc.PID, &left, func(inode uint32, fd int) {
			if wanted[inode] {
				owners[inode] = descriptor{ns.ID(), proc.PID, fd}
			}
		})
	}
	return owners
}

// Inodes returns the inodes of the sockets that a trusted process has open.
func Inodes(pid int) (map[uint32]bool, error) {
	inodes := map[uint32]bool{}
	return inodes, visitSockets(pid, new(math.MaxInt), func(inode uint32, _ int) { inodes[inode] = true })
}

// PodInodes returns the inodes of the sockets that some processes of a pod have open, or
// ErrTooManyDescriptors. It skips processes that have exited.
func PodInodes(pids []int) (map[uint32]bool, error) {
	inodes, left := map[uint32]bool{}, maxDescriptors
	for _, pid := range pids {
		if err := visitSockets(pid, &left, func(inode uint32, _ int) { inodes[inode] = true }); errors.Is(err, ErrTooManyDescriptors) {
			return nil, err
		}
	}
	return inodes, nil
}

// visitSockets calls visit for each socket of a process. It subtracts the descriptors that it
// reads from *left, and fails if that is not enough.
func visitSockets(pid int, left *int, visit func(inode uint32, fd int)) error {
	dir, err := os.Open(fmt.Sprintf("/proc/%d/fd", pid))
	if err != nil {
		return err
	}
	defer dir.Close()
	for {
		names, err := dir.Readdirnames(1024)
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return err
		}
		*left -= len(names)
		if *left < 0 {
			return ErrTooManyDescriptors
		}
		for _, name := range names {
			target, _ := os.Readlink(dir.Name() + "/" + name) // it may have been closed
			number, isSocket := strings.CutPrefix(strings.TrimSuffix(target, "]"), "socket:[")
			if inode, err := strconv.ParseUint(number, 10, 32); isSocket && err == nil {
				fd, _ := strconv.Atoi(name)
				visit(uint32(inode), fd)
			}
		}
	}
}

// Dup returns a new descriptor of s, or os.ErrClosed if its owner has closed it. The caller
// must pass it to [Close].
func (o Owners) Dup(s Socket) (int, error) {
	owner, found := o[s.Inode]
	if !found {
		return 0, errors.New("no visible process has the socket")
	}
	// The owner may have reused the number.
	if target, _ := os.Readlink(fmt.Sprintf("/proc/%d/fd/%d", owner.pid, owner.fd)); target != fmt.Sprintf("socket:[%d]", s.Inode) {
		return 0, os.ErrClosed
	}
	if countDiscards(owner.ns, 0) >= maxDiscards {
		return 0, errSwapping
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
		discard(owner.ns, fd)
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
