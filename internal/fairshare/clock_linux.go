package fairshare

import (
	"time"

	"golang.org/x/sys/unix"
)

// threadClock returns the CPU clock of the calling thread, which any thread may read.
func threadClock() func() time.Duration {
	id := int32(^unix.Gettid()<<3 | 6) // MAKE_THREAD_CPUCLOCK(tid, CPUCLOCK_SCHED) in the kernel
	return func() time.Duration {
		var t unix.Timespec
		_ = unix.ClockGettime(id, &t) // fails only once the thread has exited
		return time.Duration(t.Nano())
	}
}
