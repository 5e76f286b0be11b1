//go:build linux

package sampler

import (
	"math/bits"
	"os"
	"runtime"

	"golang.org/x/sys/unix"
)

// reserveLockedMemory makes room for the library's buffer of process events, if the given
// RLIMIT_MEMLOCK is too low for it. Call release when the library has opened its buffers.
//
// Perf buffers count against that limit once they exceed kernel.perf_event_mlock_kb. The library
// first takes all of that allowance for a buffer that it can do without, and that only names eBPF
// programs. A small buffer of our own makes that attempt fail.
func reserveLockedMemory(limit uint64) (release func()) {
	needed := uint(2 * runtime.NumCPU()) // pages
	if limit >= uint64(needed)*uint64(os.Getpagesize()) {
		return func() {}
	}
	// After an error here, the library reports its own.
	var buffer []byte
	dummy := &unix.PerfEventAttr{Type: unix.PERF_TYPE_SOFTWARE, Config: unix.PERF_COUNT_SW_DUMMY}
	if fd, err := unix.PerfEventOpen(dummy, 0, -1, -1, unix.PERF_FLAG_FD_CLOEXEC); err == nil {
		buffer, _ = unix.Mmap(fd, 0, (1+1<<bits.Len(needed))*os.Getpagesize(), unix.PROT_READ|unix.PROT_WRITE, unix.MAP_SHARED)
		unix.Close(fd)
	}
	return func() { _ = unix.Munmap(buffer) }
}
