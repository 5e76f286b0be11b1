//go:build linux

package supervisor

import (
	"fmt"
	"os"
	"strings"
	"syscall"
	"time"

	"github.com/prometheus/procfs"

	"trivet/internal/health"
)

const (
	// A runnable process counts as hung once it has been silent for spinSilence times HeartbeatTimeout, and
	// has used spinCPU times that of CPU time. A process that works through a backlog may meet either alone.
	spinSilence, spinCPU = 30, 10
	// maxInKernel is how long a silent process may wait in the kernel. By then its clients
	// have given up their connections, so a kill costs them nothing more.
	maxInKernel = 30 * time.Second
)

// A runState is a thread's state in proc_pid_stat(5).
type runState string

const (
	runnable runState = "R" // running or waiting for a CPU
	inKernel runState = "D" // waiting for a disk, as in a page fault, or for a kernel lock
	asleep   runState = "S"
	exiting  runState = "Z" // the process has ended, except for threads that wait in the kernel
)

// A silence holds the facts about a process that sends no heartbeat. Its times are discounted by
// [health.Discount], but that shows only the supervisor's own pauses, and not those of a child that
// pages or starves alone. The zero value starts a new silence.
type silence struct {
	length, inKernel time.Duration
	// idle is how much longer it has recently been asleep than not. A starved process sleeps now and then too.
	idle              time.Duration
	firstCPU, usedCPU time.Duration // the process's CPU time at the first check, and since then
}

// observe records one check of the process, which counts for elapsed.
func (s *silence) observe(state runState, cpu, elapsed, timeout time.Duration) {
	if s.length == 0 {
		s.firstCPU = cpu
	}
	s.length, s.usedCPU = s.length+elapsed, cpu-s.firstCPU
	switch state {
	case inKernel:
		s.inKernel += elapsed
		fallthrough
	case runnable:
		s.idle = max(s.idle-elapsed, 0)
	case asleep, exiting:
		s.idle = min(s.idle+elapsed, timeout/2)
	}
}

// decide says what the supervisor does: it replaces a hung process, and lets the applications stand in
// for a stalled one. isOverdue is set if the heartbeat is older than the policy allows. It has no side effects.
func (s *silence) decide(isOverdue bool, timeout time.Duration) health.State {
	spins := s.length >= spinSilence*timeout && s.usedCPU >= spinCPU*timeout
	switch {
	case !isOverdue, s.length < timeout/checksPerTimeout: // after a pause of the node, every heartbeat looks old
		return health.Healthy
	case s.idle >= timeout/2, spins, s.inKernel >= maxInKernel:
		return health.Hung
	}
	return health.Stalled // it waits for a CPU or a disk, and its replacement would wait just as long
}

// readSchedule returns the state of the process's most active thread, and the CPU time of
// all threads. A process that is stopped or cannot be inspected counts as asleep.
func readSchedule(pid int) (state runState, cpu time.Duration) {
	proc, err := procfs.NewProc(pid)
	if err != nil {
		return asleep, 0
	}
	stat, statErr := proc.Stat()
	threads, err := procfs.AllThreads(pid)
	if statErr != nil || err != nil {
		return asleep, 0
	}
	state, cpu = asleep, time.Duration(stat.CPUTime()*float64(time.Second))
	for _, thread := range threads {
		switch stat, err := thread.Stat(); {
		case err != nil:
			// The thread has exited.
		case runState(stat.State) == runnable:
			return runnable, cpu
		case runState(stat.State) == inKernel:
			state = inKernel
		}
	}
	if state == inKernel && (runState(stat.State) == exiting || hasPendingKill(pid)) {
		return exiting, cpu
	}
	return state, cpu
}

// hasPendingKill reports whether the main thread has yet to act on the end of its process.
func hasPendingKill(pid int) bool {
	status, _ := os.ReadFile(fmt.Sprintf("/proc/%d/status", pid)) // it may have exited
	_, mask, _ := strings.Cut(string(status), "\nSigPnd:")
	var pending uint64
	_, err := fmt.Sscanf(mask, "%x", &pending)
	return err == nil && pending&(1<<(syscall.SIGKILL-1)) != 0
}
