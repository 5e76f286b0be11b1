//go:build linux && !amd64

package confine

import "golang.org/x/sys/unix"

// Newer architectures have no epoll_wait.
const sysEpollWait = unix.SYS_EPOLL_PWAIT
