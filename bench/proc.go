//go:build linux

package bench

import (
	"fmt"
	"slices"
	"time"

	"github.com/prometheus/procfs"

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
