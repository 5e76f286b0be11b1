//go:build linux

package sklookup

import (
	"fmt"
	"os"
	"slices"
	"sync"

	"github.com/prometheus/procfs"

	"trivet/internal/sys/sockdiag"
	"trivet/node/traffic/steal"
)

// ExistingConns implements steal.Backend. Stolen connections have the same
// addresses as the application's, so they are excluded by socket inode, as are the
// connections of DialApp. Those that TPROXY has sent to a sidecar are excluded too.
// A stolen connection counts again after steal.Disown.
func (p *podNetwork) ExistingConns(port uint16) ([]steal.ExistingConn, error) {
	open, err := sockdiag.Connections(p.NS, port)
	if err != nil {
		return nil, err
	}
	open, err = p.omitDiverted(open, port)
	if err != nil || len(open) == 0 {
		return nil, err
	}
	ours, pids, err := ownSockets()
	if err != nil {
		return nil, fmt.Errorf("list the node's sockets: %w", err)
	}
	// Each result keeps this list, so it has only the sockets that can have an owner.
	var accepted []sockdiag.Socket
	var holders []int // of sockets outside the pod's processes
	findOwners := sync.OnceValue(func() sockdiag.Owners { return sockdiag.FindOwners(p.NS, accepted, holders...) })
	var out []steal.ExistingConn
	for _, s := range open {
		if (ours[s.Inode] && !s.BindsNoPort) || ours[s.PeerInode] {
			continue
		}
		if s.BindsNoPort {
			holders = pids
		}
		if s.Inode != 0 {
			accepted = append(accepted, s)
		}
		out = append(out, steal.ExistingConn{
			From: s.Remote, To: s.Local, Cookie: s.Cookie, Queued: s.Inode == 0,
			Reset: func() error { return sockdiag.Destroy(p.NS, s) },
			Dup:   func() (int, error) { return findOwners().Dup(s) },
		})
	}
	return out, nil
}

// omitDiverted removes the connections that TPROXY has sent to the listener of another port, as
// Istio can. They keep the application's address and port, but belong to the sidecar.
func (p *podNetwork) omitDiverted(open []sockdiag.Socket, port uint16) ([]sockdiag.Socket, error) {
	isTransparent := func(s sockdiag.Socket) bool { return s.Transparent && s.Local.Port() == port }
	if !slices.ContainsFunc(open, isTransparent) {
		return open, nil
	}
	listeners, err := sockdiag.Listeners(p.NS)
	// An application may listen with that option itself.
	if err != nil || slices.ContainsFunc(listeners, isTransparent) {
		return open, err
	}
	return slices.DeleteFunc(open, isTransparent), nil
}

// ownSockets returns the socket inodes of this process and of the other traffic
// processes during an upgrade, and the IDs of these processes.
func ownSockets() (inodes map[uint32]bool, pids []int, _ error) {
	procs, err := procfs.AllProcs()
	if err != nil {
		return nil, nil, err
	}
	inodes = map[uint32]bool{}
	for _, proc := range procs {
		self := proc.PID == os.Getpid()
		if !self && !isPeer(proc) {
			continue
		}
		err := sockdiag.AddInodes(inodes, proc.PID)
		if err != nil && self { // a sibling may have exited
			return nil, nil, err
		}
		pids = append(pids, proc.PID)
	}
	return inodes, pids, nil
}

// isPeer reports whether proc has the arguments and the PID namespace of this process. Its
// executable and its parent may differ.
func isPeer(proc procfs.Proc) bool {
	other, _ := os.Readlink(fmt.Sprintf("/proc/%d/ns/pid", proc.PID))
	if other != ownPIDNamespace() {
		return false
	}
	args, _ := proc.CmdLine()
	return len(args) > 1 && slices.Equal(args[1:], os.Args[1:])
}

var ownPIDNamespace = sync.OnceValue(func() string {
	link, _ := os.Readlink("/proc/self/ns/pid")
	return link
})
