//go:build linux

package sockdiag

import (
	"errors"
	"runtime"
	"sync"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"trivet/internal/sys/netns"
)

// A network namespace may have maxDiscards in progress, and each counts for at least discardTime.
const (
	maxDiscards = 4
	discardTime = time.Second
)

var errSwapping = errors.New("the pod keeps replacing its sockets with other files")

var discards = struct {
	// forking keeps one child from getting the last reference to the file of another.
	forking sync.Mutex

	mu          sync.Mutex
	byNamespace map[netns.ID]int // guarded by mu
}{byNamespace: map[netns.ID]int{}}

// countDiscards adds delta to the discards of ns, and returns their number.
func countDiscards(ns netns.ID, delta int) int {
	discards.mu.Lock()
	defer discards.mu.Unlock()
	n := discards.byNamespace[ns] + delta
	discards.byNamespace[ns] = n
	if n == 0 {
		delete(discards.byNamespace, ns)
	}
	return n
}

// discard closes, in the background, the descriptor of a file that a process in ns has chosen.
//
// Whoever drops the last reference to a file releases it, and its owner can make that wait forever
// and deaf to SIGKILL, for example with a splice into a pipe. This process could then never be
// restarted, so a child takes that risk.
func discard(ns netns.ID, fd int) {
	countDiscards(ns, 1)
	go func() {
		for closeInChild(fd) != nil {
			time.Sleep(discardTime) // there is no room for a process
		}
		time.AfterFunc(discardTime, func() { countDiscards(ns, -1) })
	}()
}

// closeInChild returns once the file is released. After an error, fd is still open.
func closeInChild(fd int) error {
	// A traced child stops before its first instruction, for as long as this thread lives.
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	attr := &syscall.ProcAttr{Files: []uintptr{uintptr(fd)}, Sys: &syscall.SysProcAttr{Ptrace: true, Pdeathsig: unix.SIGKILL}}
	discards.forking.Lock()
	pid, err := syscall.ForkExec("/proc/self/exe", []string{"trivet"}, attr)
	if err == nil {
		_ = unix.Waitid(unix.P_PID, pid, new(unix.Siginfo), unix.WSTOPPED|unix.WEXITED|unix.WNOWAIT, nil)
		_ = unix.Close(fd)
	}
	discards.forking.Unlock()
	if err != nil {
		return err
	}
	_ = unix.Kill(pid, unix.SIGKILL)
	_, _ = unix.Wait4(pid, nil, 0, nil) // the runtime's handlers restart it
	return nil
}
