//go:build chaos

package fault

import (
	"os"
	"sync/atomic"

	"trivet/internal/timing/tick"
)

// Variables of skewedGettime, in clock_linux_amd64.s.
var (
	clockOffset int64   // nanoseconds; accessed atomically
	realGettime uintptr // the vDSO's clock_gettime
)

// hookClock makes the Go runtime add clockOffset to each reading of the wall clock. It
// reports false if the kernel has no vDSO.
func hookClock() bool

// init applies [Faults.ClockOffset] before the program first reads the clock, and then
// follows its changes.
func init() {
	if os.Getenv("TRIVET_FAULTS") == "" || !hookClock() {
		return
	}
	stepClock()
	go func() {
		for {
			<-tick.After(watchInterval)
			stepClock()
		}
	}()
}

func stepClock() {
	offset := int64(current().ClockOffset)
	if previous := atomic.SwapInt64(&clockOffset, offset); offset != previous && offset != 0 {
		record(func(s *Seen) { s.Clock++ })
	}
}
