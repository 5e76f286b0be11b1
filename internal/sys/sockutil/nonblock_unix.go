//go:build unix && !linux

package sockutil

import (
	"errors"

	"golang.org/x/sys/unix"
)

// ReadNonblocking is read(2).
func ReadNonblocking(fd int, p []byte) (int, error) { return transfer(unix.Read, fd, p) }

// WriteNonblocking is write(2).
func WriteNonblocking(fd int, p []byte) (int, error) { return transfer(unix.Write, fd, p) }

func transfer(call func(int, []byte) (int, error), fd int, p []byte) (int, error) {
	for {
		if n, err := call(fd, p); !errors.Is(err, unix.EINTR) {
			return max(n, 0), err
		}
	}
}
