//go:build linux

package supervisor

import (
	"slices"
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
)

// A silence tells why a process sends no heartbeat. A process that waits for a CPU
// will recover, and its replacement would wait just as long. A process that sleeps, is
// stopped or spins will not. The zero value starts a new silence.
type silence struct {
	checks   int
	idle     int           // from 0 to idleChecks
	firstCPU time.Duration // the process's CPU time at the first check
	usedCPU  time.Duration // since then
}

// observe records one check of the process.
func (s *silence) observe(runnable bool, cpu time.Duration) {
	if s.checks == 0 {
		s.firstCPU = cpu
	}
	s.checks++
	s.usedCPU = cpu - s.firstCPU
	if runnable {
		s.idle = max(s.idle-1, 0)
	} else {
		s.idle = min(s.idle+1, idleChecks)
	}
}

// isHung reports whether the process had the chance to send a heartbeat.
func (s *silence) isHung(timeout time.Duration) bool {
	return s.idle == idleChecks || (s.checks >= spinChecks && s.usedCPU >= spinTimeouts*timeout)
}

// readSchedule reports whether a thread of the process is running or waiting for a CPU,
// and the CPU time of all threads. A process that cannot be inspected is not runnable.
func readSchedule(pid int) (runnable bool, cpu time.Duration) {
	proc, err := procfs.NewProc(pid)
	if err != nil {
		return false, 0
	}
	stat, statErr := proc.Stat()
	threads, err := procfs.AllThreads(pid)
	if statErr != nil || err != nil {
		return false, 0
	}
	runnable = slices.ContainsFunc(threads, func(thread procfs.Proc) bool {
		stat, err := thread.Stat()
		return err == nil && stat.State == "R"
	})
	return runnable, time.Duration(stat.CPUTime() * float64(time.Second))
}
