//go:build linux

// This file opens the files that a pod controls, in two steps: [OpenInRoot] pins a file without
// opening it, so that the caller can check its type, and [Reopen] makes it readable.
//
// On a hung file system, any call blocks its thread and cannot be interrupted. Callers must bound
// the number of calls in progress, and make none from a goroutine that other pods depend on.

package workload

import (
	"errors"
	"os"
	"strconv"

	"golang.org/x/sys/unix"
)

// maxAttempts bounds the retries of a lookup that races with a rename.
const maxAttempts = 16

// OpenInRoot returns an O_PATH descriptor for name, which the caller must close. Its arguments are those
// of openat2(2), and an error is a [unix.Errno].
func OpenInRoot(dir int, name string, resolve uint64) (fd int, err error) {
	how := &unix.OpenHow{Flags: unix.O_PATH | unix.O_CLOEXEC, Resolve: resolve}
	for range maxAttempts {
		fd, err = unix.Openat2(dir, name, how)
		if !errors.Is(err, unix.EAGAIN) && !errors.Is(err, unix.EINTR) {
			break
		}
	}
	return fd, err
}

// Reopen opens the regular file or directory behind the O_PATH descriptor ref for reading. The
// caller must close the result.
func Reopen(ref int) (*os.File, error) {
	for {
		// Without O_NONBLOCK, a lease that the pod holds would block the call.
		fd, err := unix.Open(procPath(ref), unix.O_RDONLY|unix.O_NONBLOCK|unix.O_CLOEXEC, 0)
		if errors.Is(err, unix.EINTR) {
			continue
		}
		if err != nil {
			return nil, err
		}
		// A blocking descriptor stays out of the runtime's poller, in which a hung FUSE daemon would
		// make the whole process wait.
		if err := unix.SetNonblock(fd, false); err != nil {
			return nil, errors.Join(err, unix.Close(fd))
		}
		return os.NewFile(uintptr(fd), procPath(fd)), nil
	}
}

func procPath(fd int) string { return "/proc/self/fd/" + strconv.Itoa(fd) }
