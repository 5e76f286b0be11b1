//go:build linux

package probes

import (
	"cmp"
	"fmt"
	"net"
	"net/netip"
	"os"
	"slices"
	"strings"

	"github.com/prometheus/procfs"

	"trivet/internal/sys/cgroup"
	"trivet/internal/sys/netns"
	"trivet/internal/sys/sockdiag"
	"trivet/node/workload"
)

// kubeletNames lists the process names of the kubelet and of the programs that embed it
// (k3s, MicroK8s, MicroShift, RKE), in order of preference.
var kubeletNames = []string{"kubelet", "k3s-server", "k3s-agent", "k3s", "kubelite", "microshift", "hyperkube"}

// kubelet is the process that runs probes. It is zero if there is none.
type kubelet struct {
	name string
	pid  int
}

// embedded reports whether the process may also contain the API server, whose calls to
// webhooks are not probes.
func (k kubelet) embedded() bool { return k.name != "kubelet" }

// findKubelet searches the PID namespace of this process, but not nested namespaces.
func findKubelet() kubelet {
	procs, _ := procfs.AllProcs() // without a kubelet, the caller warns
	own, _ := os.Readlink("/proc/self/ns/pid")
	found, rank := kubelet{}, len(kubeletNames)
	for _, p := range procs {
		name, _ := p.Comm()
		i := slices.Index(kubeletNames[:rank], name)
		if i < 0 {
			continue
		}
		if ns, _ := os.Readlink(fmt.Sprintf("/proc/%d/ns/pid", p.PID)); ns == own {
			found, rank = kubelet{name, p.PID}, i
		}
	}
	return found
}

// addresses returns the possible source addresses of the kubelet or, if it is unknown,
// of init.
func (k kubelet) addresses() (out []netip.Addr, err error) {
	ns, err := netns.Open(fmt.Sprintf("/proc/%d/ns/net", cmp.Or(k.pid, 1)))
	if err != nil {
		return nil, err
	}
	defer ns.Close()
	err = ns.Do(func() error {
		addrs, err := net.InterfaceAddrs()
		for _, a := range addrs {
			if prefix, err := netip.ParsePrefix(a.String()); err == nil && !prefix.Addr().IsLoopback() {
				out = append(out, prefix.Addr())
			}
		}
		return err
	})
	return out, err
}

// hasPrivatePIDs reports whether each container of pod has its own PID namespace. That is
// unknown while no container runs.
func hasPrivatePIDs(pod *workload.Pod) (private, known bool) {
	for _, c := range pod.Containers {
		proc, err := procfs.NewProc(c.PID())
		if err != nil {
			continue
		}
		if status, err := proc.NewStatus(); err == nil && len(status.NSpids) > 0 {
			return status.NSpids[len(status.NSpids)-1] == 1, true // the setting is pod-wide
		}
	}
	return false, false
}

// Sockets returns the inodes of the sockets that a container's processes have open.
func Sockets(c workload.Container) (map[uint32]bool, error) {
	_, id, _ := strings.Cut(c.ID(), "://")
	pids, err := cgroup.Processes(c.PID(), id)
	owned := map[uint32]bool{}
	for _, pid := range pids {
		_ = sockdiag.AddInodes(owned, pid) // the process may have exited
	}
	return owned, err
}

// ListeningPorts returns the TCP ports on which a container's processes listen.
func ListeningPorts(pod *workload.Pod, c workload.Container) (ports []uint16, err error) {
	if c.PID() == 0 || !pod.Net.Known() {
		return nil, nil
	}
	ns, err := pod.Net.Open()
	if err != nil {
		return nil, err
	}
	defer ns.Close()
	owned, err := Sockets(c)
	if err != nil {
		return nil, err
	}
	listeners, err := sockdiag.Listeners(ns)
	for _, s := range listeners {
		if owned[s.Inode] {
			ports = append(ports, s.Local.Port())
		}
	}
	return ports, err
}
