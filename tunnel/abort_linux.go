package tunnel

import "golang.org/x/sys/unix"

func sendQueueLen(fd int) (int, error) { return unix.IoctlGetInt(fd, unix.SIOCOUTQ) }
