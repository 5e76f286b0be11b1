package tunnel

import "golang.org/x/sys/unix"

func sendQueueLen(fd int) (int, error) {
	return unix.GetsockoptInt(fd, unix.SOL_SOCKET, unix.SO_NWRITE)
}
