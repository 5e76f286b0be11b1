//go:build linux

package sockdiag

import (
	"os"
	"runtime"
	"time"

	"golang.org/x/sys/unix"
)

// closeTimeout is how long closing a duplicate may wait for a peer to read.
const closeTimeout = time.Millisecond

// Close closes a descriptor from [Owners.Dup]. If the owner has closed its own meanwhile, its
// SO_LINGER could block the call for as long as it likes. A signal ends that wait, and the
// runtime ignores a stray SIGURG.
func Close(fd int) {
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	thread, closed := unix.Gettid(), make(chan struct{})
	defer close(closed)
	interrupt := time.AfterFunc(closeTimeout, func() {
		for {
			_ = unix.Tgkill(os.Getpid(), thread, unix.SIGURG)
			select {
			case <-closed:
				return
			case <-time.After(closeTimeout):
			}
		}
	})
	defer interrupt.Stop()
	_ = unix.Close(fd)
}
