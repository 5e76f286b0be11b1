//go:build linux

package cgroup

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"os"
	"path"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/prometheus/procfs"
	"golang.org/x/sys/unix"
)

const mountPoint = "/sys/fs/cgroup"

// Unknown stands for a value that the kernel does not report for the container alone.
const Unknown = -1

// Usage is the state of a container. Any value may be [Unknown], and so is a limit that is not set.
type Usage struct {
	// CPU, CPUWait, Quotas and OOMKills are totals since the cgroup was created. CPUWait is
	// the time during which some task was runnable but not running, also because of a quota.
	CPU, CPUWait time.Duration
	// Quotas holds the counts of the container's CPU quota, and then those of its pod's.
	Quotas   [2]Quota
	OOMKills int64
	// CPULimit is in millicores, and the others are in bytes. Memory omits inactive file
	// pages, like the kubelet's working set. A limit is the lower of the container's and the pod's.
	CPULimit, Memory, MemoryLimit int64
	// Frozen is set if the freezer has stopped all processes.
	Frozen bool
}

// A Quota counts the periods in which a CPU quota was used, and those in which it ran out.
type Quota struct{ Periods, Throttled int64 }

// A Meter reads the [Usage] of a container. It holds the container's directory in each hierarchy, or
// "" where it has none of its own. The zero value has none at all.
type Meter struct {
	unified, cpu, cpuacct, memory, freezer string
	// InPod applies the limits of the parent cgroup too.
	InPod bool
}

// FindContainer returns the Meter of the cgroup with the given name. pid is the oldest process in
// or below it. The error is [ErrNotInContainer] if the process has ended.
func FindContainer(pid int, name string) (Meter, error) {
	parent, _ := readParent(pid) // the main process's parent belongs to the runtime
	m, err := findMeter(parent, pid, func(dir string) string {
		if above, _, found := strings.Cut(dir+"/", "/"+name+"/"); found {
			return above + "/" + name
		}
		return ""
	})
	if err == nil && m == (Meter{}) {
		return m, errors.New("the container runtime does not have their cgroups in " + mountPoint)
	}
	return m, err
}

// FindExclusive returns the Meter of the cgroups of process pid that hold no process for which
// isOther is true. The error is [ErrNotInContainer] if the process has ended.
func FindExclusive(pid int, isOther func(pid int) bool) (Meter, error) {
	return findMeter(1, pid, func(dir string) string {
		root, err := os.Open(dir)
		if err != nil {
			return ""
		}
		defer root.Close()
		if pids, _ := listPIDs(root, "."); !slices.Contains(pids, pid) || slices.ContainsFunc(pids, isOther) {
			return ""
		}
		return dir
	})
}

// findMeter returns the directories that choose derives from those of process pid. The caller's
// cgroup namespace may hide them, so it prefers the namespace and mounts of the process viewer.
func findMeter(viewer, pid int, choose func(dir string) string) (Meter, error) {
	root := fmt.Sprint("/proc/", viewer, "/root", mountPoint)
	groups, err := readCgroupsAs(viewer, pid)
	if mounted, _ := os.ReadDir(root); err != nil || len(mounted) == 0 {
		root = mountPoint
		groups, err = readCgroups(pid)
	}
	m := newMeter(root, groups, choose)
	if m == (Meter{freezer: m.freezer}) {
		m = Meter{} // the freezer measures nothing
	}
	if HasExited(pid) {
		return Meter{}, ErrNotInContainer
	}
	return m, err
}

// HasExited reports whether process pid is gone or a zombie, and so has left its cgroups and namespaces.
func HasExited(pid int) bool {
	_, err := os.Readlink(fmt.Sprint("/proc/", pid, "/root")) // even a zombie has no root directory
	return errors.Is(err, os.ErrNotExist) || errors.Is(err, unix.ESRCH)
}

func newMeter(root string, groups []procfs.Cgroup, choose func(dir string) string) (m Meter) {
	locate := func(hierarchy, group string) string {
		// In a container, only a subtree may be mounted. The root is nobody's own.
		for rest := strings.TrimPrefix(group, "/"); rest != "" && !strings.HasPrefix(rest, "../"); _, rest, _ = strings.Cut(rest, "/") {
			if dir := path.Join(root, hierarchy, rest); unix.Access(dir+"/cgroup.procs", unix.F_OK) == nil {
				return choose(dir)
			}
		}
		return ""
	}
	legacy := map[string]*string{"cpu": &m.cpu, "cpuacct": &m.cpuacct, "memory": &m.memory, "freezer": &m.freezer}
	for _, g := range groups {
		if g.HierarchyID == 0 {
			m.unified = cmp.Or(locate("unified", g.Path), locate("", g.Path))
		}
		for _, controller := range g.Controllers {
			if dir := legacy[controller]; dir != nil {
				*dir = locate(controller, g.Path)
			}
		}
	}
	return m
}

// Read returns the current usage. It fails if the cgroups have been removed. The files are described
// in Documentation/admin-guide/cgroup-v2.rst and cgroup-v1 in Linux.
func (m Meter) Read() (Usage, error) {
	u := Usage{CPULimit: Unknown, MemoryLimit: Unknown}
	var buffer [4096]byte // more than memory.stat, the largest file
	read := func(dir, name string) []byte { return readFile(dir, name, buffer[:]) }

	if m.cpuacct != "" {
		u.CPU = time.Duration(parseAfter(read(m.cpuacct, "cpuacct.usage"), ""))
	} else {
		u.CPU = fromMicroseconds(parseAfter(read(m.unified, "cpu.stat"), "usage_usec "))
	}
	u.CPUWait = fromMicroseconds(parseAfter(read(m.unified, "cpu.pressure"), "total=")) // the first line is "some"
	for i, dir := range m.levels(m.cpu) {
		var quota, period int64
		if m.cpu == "" {
			text := read(dir, "cpu.max")
			quota, period = parseAfter(text, ""), parseAfter(text, " ")
		} else if quota = parseAfter(read(dir, "cpu.cfs_quota_us"), ""); quota > 0 {
			period = parseAfter(read(dir, "cpu.cfs_period_us"), "")
		}
		if quota > 0 && period > 0 {
			u.CPULimit = lowerLimit(u.CPULimit, quota*1000/period)
		}
		// The counts outlast a quota, and must not seem new when a resize sets one again.
		text := read(dir, "cpu.stat")
		u.Quotas[i] = Quota{max(parseAfter(text, "nr_periods "), 0), max(parseAfter(text, "nr_throttled "), 0)}
	}

	current, limit, inactive, events := "memory.current", "memory.max", "\ninactive_file ", "memory.events"
	if m.memory != "" {
		current, limit, inactive, events = "memory.usage_in_bytes", "memory.limit_in_bytes", "\ntotal_inactive_file ", "memory.oom_control"
	}
	for _, dir := range m.levels(m.memory) {
		u.MemoryLimit = lowerLimit(u.MemoryLimit, parseAfter(read(dir, limit), ""))
	}
	dir := cmp.Or(m.memory, m.unified)
	u.OOMKills = parseAfter(read(dir, events), "\noom_kill ")
	u.Memory = parseAfter(read(dir, current), "")
	if u.Memory != Unknown {
		u.Memory = max(u.Memory-max(parseAfter(read(dir, "memory.stat"), inactive), 0), 0)
	}

	u.Frozen = freezerV1.isFrozen(read(m.freezer, freezerV1.state)) || freezerV2.isFrozen(read(m.unified, freezerV2.state))

	// Checking last also catches a removal between two reads.
	if err := unix.Access(cmp.Or(m.cpuacct, m.unified, m.cpu, m.memory), unix.F_OK); err != nil {
		return u, fmt.Errorf("read cgroup: %w", err)
	}
	return u, nil
}

// levels returns the directories whose limits apply, given the one in a version 1 hierarchy.
func (m Meter) levels(legacy string) []string {
	dir := cmp.Or(legacy, m.unified)
	if dir == "" || !m.InPod {
		return []string{dir}
	}
	return []string{dir, path.Dir(dir)}
}

// readFile returns the start of a file in buffer, or nil. It takes a third of the system calls of [os.ReadFile].
func readFile(dir, name string, buffer []byte) []byte {
	if dir == "" {
		return nil
	}
	fd, err := unix.Open(dir+"/"+name, unix.O_RDONLY|unix.O_CLOEXEC, 0)
	if err != nil {
		return nil
	}
	defer unix.Close(fd)
	n, _ := unix.Read(fd, buffer)
	return buffer[:max(n, 0)]
}

// parseAfter returns the number after the first occurrence of key. It returns Unknown if there is
// none, and for the spellings of "no limit": max, -1 and the largest number of whole pages.
func parseAfter(text []byte, key string) int64 {
	_, text, _ = bytes.Cut(text, []byte(key))
	if end := bytes.IndexAny(text, " \n"); end >= 0 {
		text = text[:end]
	}
	n, err := strconv.ParseInt(string(text), 10, 64)
	if err != nil || n > Unlimited/2 {
		return Unknown
	}
	return n
}

func fromMicroseconds(n int64) time.Duration { return max(time.Duration(n)*time.Microsecond, Unknown) }

func lowerLimit(a, b int64) int64 {
	if a == Unknown || b == Unknown {
		return max(a, b)
	}
	return min(a, b)
}
