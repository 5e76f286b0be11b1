//go:build linux

package cgroup

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path"
	"slices"
	"strconv"
	"strings"

	"github.com/prometheus/procfs"
	"golang.org/x/sys/unix"
)

// Processes returns the PIDs in container id, given one of them. It walks the v1 or
// v2 cgroup named after the container, or all processes if that cgroup is outside this
// cgroup namespace. If there is no such cgroup, it returns pid and its descendants. It
// returns nil if pid has exited.
func Processes(pid int, id string) ([]int, error) {
	groups, err := readCgroups(pid)
	if errors.Is(err, fs.ErrNotExist) || errors.Is(err, unix.ESRCH) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	for _, group := range groups {
		cgroupPath := containerPath(group.Path, id)
		if cgroupPath == "" {
			continue
		}
		root, err := openHierarchy(strings.Join(group.Controllers, ","))
		if err != nil {
			return nil, err
		}
		defer root.Close()
		return listPIDs(root, cgroupPath)
	}
	if inContainer(groups, id) {
		return scanProcesses(id)
	}
	return listDescendants(pid)
}

// inContainer reports whether any of groups, in whichever namespace, is that of container id.
func inContainer(groups []procfs.Cgroup, id string) bool {
	return slices.ContainsFunc(groups, func(g procfs.Cgroup) bool { return containerPath(strings.ReplaceAll(g.Path, "/..", ""), id) != "" })
}

// scanProcesses returns the PIDs in container id without opening its cgroup.
func scanProcesses(id string) (pids []int, err error) {
	procs, err := procfs.AllProcs()
	for _, proc := range procs {
		if groups, _ := proc.Cgroups(); inContainer(groups, id) { // the process may have exited
			pids = append(pids, proc.PID)
		}
	}
	slices.Sort(pids)
	return pids, err
}

// listDescendants returns the sorted PIDs of a process and its descendants.
func listDescendants(pid int) ([]int, error) {
	procs, err := procfs.AllProcs()
	children := make(map[int][]int)
	for _, proc := range procs {
		// An error means that the process has exited. Leaving out pid rules out cycles.
		if stat, err := proc.Stat(); err == nil && proc.PID != pid {
			children[stat.PPID] = append(children[stat.PPID], proc.PID)
		}
	}
	pids := []int{pid}
	for i := 0; i < len(pids); i++ {
		pids = append(pids, children[pids[i]]...)
	}
	slices.Sort(pids)
	return pids, err
}

func readCgroups(pid int) ([]procfs.Cgroup, error) {
	proc, err := procfs.NewProc(pid)
	if err != nil {
		return nil, err
	}
	return proc.Cgroups()
}

// containerPath truncates a cgroup path after the component that names the
// container, such as ID or ENGINE-ID.scope. It returns "" if there is none.
func containerPath(cgroupPath, id string) string {
	if id == "" {
		return ""
	}
	parts := strings.Split(strings.Trim(cgroupPath, "/"), "/")
	i := slices.IndexFunc(parts, func(part string) bool {
		return part == id || strings.HasSuffix(part, "-"+id+".scope") || strings.HasSuffix(part, ":"+id)
	})
	if i < 0 || slices.Contains(parts, "..") { // ".." is outside this cgroup namespace
		return ""
	}
	return path.Join(parts[:i+1]...)
}

// openHierarchy opens the v1 hierarchy with the given comma-separated controllers,
// or the unified hierarchy if there are none.
func openHierarchy(controllers string) (*os.File, error) {
	if controllers == "" {
		return Root()
	}
	return mount("cgroup", func(fs int) error {
		for _, c := range strings.Split(controllers, ",") {
			if err := selectController(fs, c); err != nil {
				return err
			}
		}
		return nil
	})
}

// selectController configures the file system context fs for a controller, or for a named hierarchy ("name=NAME").
func selectController(fs int, controller string) error {
	name, named := strings.CutPrefix(controller, "name=")
	if !named {
		return unix.FsconfigSetFlag(fs, controller)
	}
	if err := unix.FsconfigSetFlag(fs, "none"); err != nil {
		return err
	}
	return unix.FsconfigSetString(fs, "name", name)
}

// listPIDs returns the sorted PIDs in a cgroup and its descendants, skipping
// cgroups that disappear during the walk.
func listPIDs(root *os.File, cgroupPath string) ([]int, error) {
	dir, err := os.OpenRoot(fmt.Sprintf("/proc/self/fd/%d", root.Fd()))
	if err != nil {
		return nil, err
	}
	defer dir.Close()
	var out []int
	err = fs.WalkDir(dir.FS(), cgroupPath, func(name string, d fs.DirEntry, err error) error {
		if err != nil || !d.IsDir() {
			return nil
		}
		// The read fails for a threaded cgroup, whose processes an ancestor lists.
		list, _ := dir.ReadFile(path.Join(name, "cgroup.procs"))
		for field := range strings.FieldsSeq(string(list)) {
			// Processes outside this PID namespace appear as 0.
			if pid, err := strconv.Atoi(field); err == nil && pid > 0 {
				out = append(out, pid)
			}
		}
		return nil
	})
	slices.Sort(out)
	return slices.Compact(out), err
}
