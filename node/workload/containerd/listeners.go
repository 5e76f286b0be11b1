//go:build linux

package containerd

import (
	"cmp"
	"maps"
	"slices"
	"time"

	"trivet/internal/sys/sockdiag"
	"trivet/node/workload"
)

const (
	// listenInterval is how often the listeners of Docker's containers are read. No event announces them.
	listenInterval = 2 * time.Second
	// maxListeningPorts bounds the ports of a container that keeps opening new ones.
	maxListeningPorts = 16
)

// listeners holds the TCP ports on which a container has listened since it started. A closed port
// stays, because a changed pod gets a new agent, and development servers reopen their ports often.
type listeners struct {
	pid   int
	ports map[uint16]workload.Port
	// judged has the inodes of the last scan, whose owners need not be searched again.
	judged map[uint32]bool
}

// scanListeners updates s.listeners, and reports whether it has found a new port.
func (s *Source) scanListeners(records []*record) (found bool) {
	old := s.listeners
	s.listeners = map[key]*listeners{}
	for _, r := range records {
		if !isDocker(r.Namespace) || r.PID == 0 {
			continue
		}
		l := old[r.key]
		if l == nil || l.pid != r.PID {
			l = &listeners{pid: r.PID, ports: map[uint16]workload.Port{}}
		}
		s.listeners[r.key] = l
		before := len(l.ports)
		if err := l.scan(r); err != nil { // usually because the container has just ended
			s.cfg.Logger.Debug("cannot list the container's listeners", "container", r.String(), "err", err)
		}
		found = found || len(l.ports) > before
	}
	return found
}

func (l *listeners) scan(r *record) error {
	ns, err := workload.Net{Path: r.netPath(), ID: r.Net}.Open()
	if err != nil {
		return err
	}
	defer ns.Close()
	sockets, err := sockdiag.Listeners(ns)
	if err != nil {
		return err
	}
	var added []sockdiag.Socket
	judged := map[uint32]bool{}
	for _, s := range sockets {
		judged[s.Inode] = true
		reachable := r.HostNetwork || !s.Local.Addr().IsLoopback()
		if reachable && !l.judged[s.Inode] {
			added = append(added, s)
		}
	}
	l.judged = judged
	if len(added) == 0 {
		return nil
	}
	// The namespace also has listeners of the node, and perhaps of other containers.
	owners := sockdiag.FindOwners(ns, added)
	for _, s := range added {
		if len(l.ports) < maxListeningPorts && workload.IsInContainer(owners.PID(s), r.runtimeID()) {
			port := workload.Port{Number: s.Local.Port(), Protocol: workload.TCP}
			if r.HostNetwork {
				port.Host = s.Local.Addr()
			}
			l.ports[port.Number] = port
		}
	}
	return nil
}

// merge returns the ports of l, which may be nil, followed by the other declared ports.
func (l *listeners) merge(declared []workload.Port) []workload.Port {
	if l == nil {
		return declared
	}
	ports := slices.SortedFunc(maps.Values(l.ports), func(a, b workload.Port) int { return cmp.Compare(a.Number, b.Number) })
	for _, p := range declared {
		if l.ports[p.Number].Protocol != p.Protocol {
			ports = append(ports, p)
		}
	}
	return ports
}
