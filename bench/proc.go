//go:build linux

package bench

import (
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/prometheus/procfs"
	"golang.org/x/sys/unix"

	"trivet/dev/launch"
)

// clockTick is the unit of CPU time in /proc on every architecture that Go supports.
const clockTick = 10 * time.Millisecond

func readStat(pid int) (procfs.ProcStat, error) {
	p, err := procfs.NewProc(pid)
	if err != nil {
		return procfs.ProcStat{}, err
	}
	return p.Stat()
}

// cpuTime returns the user and system time used by a process and by the children
// that it has reaped.
func cpuTime(s procfs.ProcStat) time.Duration {
	return (time.Duration(s.UTime+s.STime) + time.Duration(s.CUTime+s.CSTime)) * clockTick
}

// processCPU returns the CPU time that p has used since it was last started.
func processCPU(p *launch.Process) (time.Duration, error) {
	s, err := readStat(p.PID())
	if err != nil {
		return 0, fmt.Errorf("read CPU time of %s: %w", p.Name, err)
	}
	return cpuTime(s), nil
}

// processRSS returns the resident set size of a process in bytes.
func processRSS(pid int) (int64, error) {
	p, err := procfs.NewProc(pid)
	if err != nil {
		return 0, err
	}
	status, err := p.NewStatus()
	return int64(status.VmRSS), err
}

// processTree returns the stats of the given processes and all their descendants.
func processTree(roots ...int) ([]procfs.ProcStat, error) {
	procs, err := procfs.AllProcs()
	if err != nil {
		return nil, err
	}
	var all []procfs.ProcStat
	for _, p := range procs {
		if s, err := p.Stat(); err == nil { // the process may have exited
			all = append(all, s)
		}
	}
	return selectTree(all, roots), nil
}

// selectTree returns the elements of all that are in roots or descend from them.
func selectTree(all []procfs.ProcStat, roots []int) []procfs.ProcStat {
	var tree []procfs.ProcStat
	children := make(map[int][]procfs.ProcStat)
	for _, s := range all {
		if slices.Contains(roots, s.PID) {
			tree = append(tree, s)
		} else {
			children[s.PPID] = append(children[s.PPID], s)
		}
	}
	for i := 0; i < len(tree); i++ {
		tree = append(tree, children[tree[i].PID]...)
	}
	return tree
}

// processUsage is what one process has used until a time.
type processUsage struct {
	name string
	at   time.Time
	cpu  time.Duration
	// wakeUps counts how often its present threads have gone to sleep.
	wakeUps int64
	// Both are in bytes. resident includes the executable, which processes share.
	anonymous, resident uint64
}

// readTreeUsage returns the usage of the given processes and all their descendants, by PID.
func readTreeUsage(roots []int) (map[int]processUsage, error) {
	tree, err := processTree(roots...)
	if err != nil {
		return nil, err
	}
	pids := slices.Clone(roots) // one that has exited is an error
	for _, s := range tree {
		pids = append(pids, s.PID)
	}
	usage := map[int]processUsage{}
	for _, pid := range pids {
		usage[pid], err = readUsage(pid)
		if err != nil {
			return nil, fmt.Errorf("process %d: %w", pid, err)
		}
	}
	return usage, nil
}

func readUsage(pid int) (processUsage, error) {
	// The ticks of /proc are too coarse for an idle process. This is the ID from clock_getcpuclockid(3).
	var cpu unix.Timespec
	clockErr := unix.ClockGettime(int32(^pid<<3|2), &cpu)
	threads, err := procfs.AllThreads(pid)
	if err := errors.Join(clockErr, err); err != nil {
		return processUsage{}, err
	}
	u := processUsage{at: time.Now(), cpu: time.Duration(cpu.Nano())}
	for _, thread := range threads {
		status, _ := thread.NewStatus() // zero if it has just exited
		u.wakeUps += int64(status.VoluntaryCtxtSwitches)
		if thread.PID == pid {
			args, _ := thread.CmdLine()
			u.name, u.anonymous, u.resident = nameCommand(args), status.RssAnon, status.VmRSS
		}
	}
	return u, nil
}

// nameCommand returns trivet's subcommand and role, or the name of another program.
func nameCommand(args []string) string {
	if len(args) == 0 {
		return "exited"
	}
	program := filepath.Base(args[0])
	if len(args) == 1 || (!strings.HasPrefix(program, "trivet") && program != "exe") {
		return strings.TrimPrefix(program, "trivet-")
	}
	if program == "exe" { // a child of the node
		return strings.Join(args[1:min(len(args), 3)], " ")
	}
	return args[1]
}

// loadAverage returns the one-minute load average, or 0 if it is unavailable.
func loadAverage() float64 {
	fs, err := procfs.NewDefaultFS()
	if err != nil {
		return 0
	}
	avg, err := fs.LoadAvg()
	if err != nil {
		return 0
	}
	return avg.Load1
}

// killTree kills the given processes and their descendants. It is for sshd, whose sessions leave its process
// group, and stay until their client's last packet arrives, which a slow link may never deliver.
func killTree(roots ...int) error {
	tree, err := processTree(roots...)
	for _, p := range tree {
		_ = syscall.Kill(p.PID, syscall.SIGKILL) // it may have exited
	}
	return err
}
