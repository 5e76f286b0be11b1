//go:build linux

package supervisor

import (
	"fmt"
	"os"
	"strings"
	"syscall"
	"time"

	"github.com/prometheus/procfs"
)

const (
	// idleChecks is by how many checks a silent process must have been asleep more often
	// than runnable to count as hung. A starved process sleeps now and then too.
	idleChecks = checksPerTimeout / 2
	// A runnable process counts as hung once it has been silent for spinChecks and has used
	// spinTimeouts times HeartbeatTimeout of CPU time. A process that works through a backlog may meet
	// either condition alone.
	spinTimeouts, spinChecks = 10, 30 * checksPerTimeout
	// maxBlocked is how long a silent process may be blocked in the kernel. By then its clients
	// have given up their connections, so a kill costs them nothing more.
	maxBlocked = 30 * time.Second
)

// A runState is a thread's state in proc_pid_stat(5).
type runState string

const (
	runnable runState = "R" // running or waiting for a CPU
	blocked  runState = "D" // waiting for a disk, as in a page fault, or for a kernel lock
	asleep   runState = "S"
	exiting  runState = "Z" // the process has ended, except for threads that are blocked
)

// A silence tells why a process sends no heartbeat. A process that waits for a CPU or a disk
// will recover, and its replacement would wait just as long. A process that sleeps, is
// stopped or spins will not. The zero value starts a new silence.
type silence struct {
	checks   int
	idle     int           // from 0 to idleChecks
	blocked  int           // checks that found it blocked
	firstCPU time.Duration // the process's CPU time at the first check
	usedCPU  time.Duration // since then
}

// observe records one check of the process.
func (s *silence) observe(state runState, cpu time.Duration) {
	if s.checks == 0 {
		s.firstCPU = cpu
	}
	s.checks++
	s.usedCPU = cpu - s.firstCPU
	switch state {
	case runnable:
		s.idle = max(s.idle-1, 0)
	case blocked:
		s.idle = max(s.idle-1, 0)
		s.blocked++
	case asleep, exiting:
		s.idle = min(s.idle+1, idleChecks)
	}
}

// isHung reports whether the process is unlikely to send another heartbeat.
func (s *silence) isHung(timeout time.Duration) bool {
	spinning := s.checks >= spinChecks && s.usedCPU >= spinTimeouts*timeout
	stuck := time.Duration(s.blocked)*timeout/checksPerTimeout >= maxBlocked
	return s.idle == idleChecks || spinning || stuck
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
		case runState(stat.State) == blocked:
			state = blocked
		}
	}
	if state == blocked && (runState(stat.State) == exiting || hasPendingKill(pid)) {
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
