// Package timerslack makes the threads of a long-running process wake less often, on Linux.
//
// Whenever a goroutine runs or is in a system call, the Go runtime's monitor thread polls in sleeps
// of 20 µs. On a virtual machine, those wake-ups take a tenth of a busy process's CPU time, and
// more of an idle one's. The slack is how late the kernel may end a sleep; see PR_SET_TIMERSLACK(2const).
package timerslack
