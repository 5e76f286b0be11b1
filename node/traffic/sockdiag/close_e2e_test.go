//go:build e2e

package sockdiag

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"

	"golang.org/x/sys/unix"

	"trivet/internal/sys/netns"
	"trivet/test/kit/needs"
	"trivet/test/kit/wait"
)

func TestBlockedPipeIsReleasedInAChild(t *testing.T) {
	needs.Root(t) // to trace a child under any policy
	var pipe [2]int
	sockets, err := unix.Socketpair(unix.AF_UNIX, unix.SOCK_STREAM|unix.SOCK_CLOEXEC, 0)
	if err := errors.Join(err, unix.Pipe2(pipe[:], unix.O_CLOEXEC)); err != nil {
		t.Fatal(err)
	}
	unblock := sync.OnceFunc(func() { unix.Close(sockets[1]) })
	defer unblock()
	// The splice holds the pipe's lock while it waits for data.
	go func() {
		defer unix.Close(sockets[0])
		defer unix.Close(pipe[1])
		_, _ = unix.Splice(sockets[0], nil, pipe[1], nil, 1, 0)
	}()
	wait.Until(t, "the splice waits", func() bool { return isInCall(unix.SYS_SPLICE) })

	var ns netns.ID
	discard(ns, pipe[0])
	wait.Until(t, "only the child waits", func() bool {
		isReleased := countDiscards(ns, 0) == 0 // by a kernel that does not block
		return isReleased || (isInCall(unix.SYS_WAIT4) && !isInCall(unix.SYS_CLOSE))
	})
	unblock()
	wait.Until(t, "the child has ended", func() bool { return countDiscards(ns, 0) == 0 })
}

// isInCall reports whether a thread of this process waits in a system call.
func isInCall(number int) bool {
	paths, _ := filepath.Glob("/proc/self/task/*/syscall")
	return slices.ContainsFunc(paths, func(path string) bool {
		text, _ := os.ReadFile(path) // the thread may have ended
		return strings.HasPrefix(string(text), fmt.Sprint(number, " "))
	})
}
