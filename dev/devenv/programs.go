//go:build linux

package devenv

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"net"
	"net/netip"
	"os"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/prometheus/procfs"

	"trivet/dev/launch"
	"trivet/internal/sys/sockdiag"
	"trivet/internal/timing/tick"
	"trivet/node/traffic/steal"
	"trivet/node/workload"
)

const (
	// followInterval is how often the listeners of the user's programs are read.
	followInterval = 250 * time.Millisecond
	// proxyOffset is added to a program's port to get a proxy port that is the same in each run.
	proxyOffset = 10000
)

var localhost = netip.AddrFrom4([4]byte{127, 0, 0, 1})

// A Program is whatever listens on a TCP port of this machine. The environment never starts,
// stops or changes it.
type Program struct {
	// Name is that of the workload, in [SampleNamespace].
	Name string
	Port uint16
}

// ParsePrograms parses arguments of the form NAME=PORT.
func ParsePrograms(args []string) (programs []Program, _ error) {
	for _, arg := range args {
		name, number, _ := strings.Cut(arg, "=")
		port, err := strconv.ParseUint(number, 10, 16)
		switch {
		case err != nil || port == 0:
			return nil, fmt.Errorf("invalid argument %q: must be NAME=PORT, such as web=3000", arg)
		case !workload.IsName(name):
			return nil, fmt.Errorf("invalid name %q: use lowercase letters, digits and dashes", name)
		case slices.ContainsFunc(programs, func(p Program) bool { return p.Name == name || p.Port == uint16(port) }):
			return nil, fmt.Errorf("%s repeats a name or a port", arg)
		}
		programs = append(programs, Program{name, uint16(port)})
	}
	return programs, nil
}

// A program is the last known state of a [Program].
type program struct {
	Program
	// proxy is the address of its proxy port, or empty if the node steals its connections.
	proxy string
	// address is where it listens or last listened, and inodes identifies those sockets.
	address netip.Addr
	inodes  []uint32
	// roots has the processes that listen, without those whose parent does too.
	roots   []procfs.ProcStat
	stopped bool
	// status describes the state to the user.
	status string
}

// findPrograms writes the first workloads file for the user's programs, of which there may be none.
func (e *Env) findPrograms(programs []Program) error {
	for _, p := range programs {
		found := &program{Program: p, address: localhost}
		if e.StealBackend == steal.NameProxy {
			var err error
			found.proxy, err = chooseProxy(p, programs)
			if err != nil {
				return err
			}
			e.URLs = append(e.URLs, "http://"+found.proxy)
		}
		e.programs = append(e.programs, found)
	}
	if _, err := e.scanPrograms(); err != nil {
		return err
	}
	return e.savePrograms()
}

func chooseProxy(p Program, all []Program) (string, error) {
	port := int(p.Port) + proxyOffset
	if !slices.ContainsFunc(all, func(other Program) bool { return int(other.Port) == port }) {
		if ln, err := net.Listen("tcp", fmt.Sprint(localhost, ":", port)); err == nil {
			return ln.Addr().String(), ln.Close()
		}
	}
	addrs, err := launch.FreeAddrs(1)
	if err != nil {
		return "", err
	}
	return addrs[0], nil
}

// followPrograms keeps the workloads file current until ctx is done.
func (e *Env) followPrograms(ctx context.Context) error {
	for len(e.programs) > 0 && tick.Wait(ctx, followInterval) == nil {
		changed, err := e.scanPrograms()
		if changed {
			err = e.savePrograms()
		}
		if err != nil {
			return err
		}
	}
	return nil
}

func (e *Env) scanPrograms() (changed bool, _ error) {
	sockets, err := sockdiag.Listeners(nil)
	if err != nil {
		return false, err
	}
	for _, p := range e.programs {
		if !p.update(sockets) {
			continue
		}
		changed = true
		if status := e.judgeProgram(p); status != p.status {
			p.status = status
			e.progress("%s: %s", p.Name, status)
		}
	}
	return changed, nil
}

// update finds p among the machine's listeners, and reports whether it may have changed.
func (p *program) update(sockets []sockdiag.Socket) bool {
	var inodes []uint32
	for _, s := range sockets {
		if s.Local.Port() != p.Port {
			continue
		}
		if addr := s.Local.Addr(); len(inodes) == 0 || addr.IsUnspecified() {
			p.address = addr
		}
		inodes = append(inodes, s.Inode)
	}
	slices.Sort(inodes)
	// A socket can outlive its process, as when a server hands it to its successor.
	if p.status != "" && slices.Equal(inodes, p.inodes) && !slices.ContainsFunc(p.roots, hasEnded) {
		return false
	}
	p.inodes, p.roots, p.stopped = inodes, findRoots(inodes), len(inodes) == 0
	return true
}

// judgeProgram describes p, and drops its processes if they only forward its port.
func (e *Env) judgeProgram(p *program) string {
	switch {
	case p.stopped:
		return fmt.Sprintf("waiting for a program to listen on port %d", p.Port)
	case len(p.roots) == 0:
		return fmt.Sprintf("found port %d, but not its process, which may be another user's", p.Port)
	}
	root := p.roots[0]
	switch {
	case root.Comm == "docker-proxy" || root.Comm == "dockerd":
		p.roots, p.stopped = nil, true
		return fmt.Sprintf("port %d belongs to a container; to use containers, run trivet dev --docker", p.Port)
	case e.isTrivet(root.PID): // such as a forward of "trivet connect"
		p.roots, p.stopped = nil, true
		return fmt.Sprintf("waiting for a program other than trivet to listen on port %d", p.Port)
	}
	status := fmt.Sprintf("found %s (pid %d) on port %d", root.Comm, root.PID, p.Port)
	for _, other := range e.programs {
		if other != p && len(other.roots) > 0 && other.roots[0].PID == root.PID {
			return fmt.Sprintf("%s; %s is the same process, so top and profiles show only one of the two names", status, other.Name)
		}
	}
	return status
}

func (e *Env) isTrivet(pid int) bool {
	exe, _ := os.Readlink(fmt.Sprintf("/proc/%d/exe", pid)) // empty if the process has ended
	return exe == e.Exe
}

func hasEnded(before procfs.ProcStat) bool {
	proc, err := procfs.NewProc(before.PID)
	if err != nil {
		return true
	}
	now, err := proc.Stat()
	return err != nil || now.State == "Z" || now.Starttime != before.Starttime
}

// findRoots returns the topmost processes that have one of the sockets open, oldest first. The
// node adds their descendants. There are several if workers share a port with SO_REUSEPORT.
func findRoots(inodes []uint32) []procfs.ProcStat {
	if len(inodes) == 0 {
		return nil
	}
	holders := map[int]procfs.ProcStat{}
	procs, _ := procfs.AllProcs() // the caller reports that no process was found
	for _, proc := range procs {
		open := map[uint32]bool{}
		_ = sockdiag.AddInodes(open, proc.PID) // it may have ended, or be another user's
		if !slices.ContainsFunc(inodes, func(inode uint32) bool { return open[inode] }) {
			continue
		}
		// systemd keeps the sockets of the services that it activates, and all others descend from it too.
		if stat, err := proc.Stat(); err == nil && stat.Comm != "systemd" {
			holders[proc.PID] = stat
		}
	}
	sorted := slices.SortedFunc(maps.Values(holders), func(a, b procfs.ProcStat) int {
		return cmp.Or(cmp.Compare(a.Starttime, b.Starttime), cmp.Compare(a.PID, b.PID))
	})
	return slices.DeleteFunc(sorted, func(p procfs.ProcStat) bool { return holders[p.PPID].PID != 0 })
}

func (e *Env) savePrograms() error {
	workloads := []workloadEntry{}
	for _, p := range e.programs {
		workloads = append(workloads, p.describe())
	}
	return e.saveWorkloads(workloads)
}

// describe returns the program's entry in the workloads file.
func (p *program) describe() workloadEntry {
	entry := workloadEntry{Namespace: SampleNamespace, Name: p.Name}
	port := portEntry{Port: p.Port, Address: p.address.String()}
	if p.proxy != "" {
		// A connection to an unspecified address goes to the loopback interface.
		port.Listen, port.App = p.proxy, netip.AddrPortFrom(p.address, p.Port).String()
		// Without privileges, the node cannot take over a connection that is older than an intercept.
		entry.RoutedPorts = []uint16{p.Port}
	}
	containers := []containerEntry{{Name: p.Name, Ports: []portEntry{port}}}
	for i, root := range p.roots {
		if i > 0 {
			containers = append(containers, containerEntry{Name: fmt.Sprint("process-", i+1)})
		}
		containers[i].PID = root.PID
	}
	entry.Pods = []podEntry{{Name: p.Name + "-0", IP: localhost.String(), HostNetwork: true, Stopped: p.stopped, Containers: containers}}
	return entry
}
