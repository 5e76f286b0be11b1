package timerslack

import (
	"syscall"
	"time"
)

const raised, kernelDefault = 500 * time.Microsecond, 50 * time.Microsecond

// Raise sets the slack of all current and future threads and child processes. It has no effect in
// a build with cgo.
func Raise() {
	_, _, _ = syscall.AllThreadsSyscall(syscall.SYS_PRCTL, syscall.PR_SET_TIMERSLACK, uintptr(raised), 0)
}

// ResetThread undoes [Raise] for the calling thread, before it starts a user's program.
func ResetThread() {
	_, _, _ = syscall.RawSyscall(syscall.SYS_PRCTL, syscall.PR_SET_TIMERSLACK, uintptr(kernelDefault), 0)
}
