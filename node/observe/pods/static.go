//go:build linux

package pods

import (
	"cmp"
	"maps"
	"slices"

	"trivet/node/workload"
	"trivet/node/workload/containerd"
)

// A staticKey identifies a container of the workloads file.
type staticKey struct {
	names    containerd.Names
	localPID uint32
}

func listStatics(set *workload.Set) (keys []staticKey) {
	for _, w := range set.Workloads {
		for _, p := range w.Pods {
			for _, c := range p.Containers {
				if c.PID() != 0 {
					names := containerd.Names{Namespace: w.Namespace, Pod: p.Name, Container: c.Name, Workload: w.Name}
					keys = append(keys, staticKey{names, uint32(c.PID())})
				}
			}
		}
	}
	return keys
}

func listRoutes(set *workload.Set) map[podKey]string {
	routes := make(map[podKey]string)
	for _, w := range set.Workloads {
		for _, p := range w.Pods {
			routes[podKey{namespace: w.Namespace, name: p.Name}] = w.Routes
		}
	}
	return routes
}

// setStatics assigns processes to the containers of the workloads file. A container is
// bound to its process only once, because the file may outlast the process.
func (x *index) setStatics(keys []staticKey) {
	old, added, roots := x.statics, map[uint32]*owner{}, map[*owner]uint32{}
	x.statics = map[staticKey]*owner{}
	for _, key := range keys {
		o := old[key]
		if o == nil {
			o = new(owner)
			o.setNames(key.names)
			added[key.localPID] = cmp.Or(added[key.localPID], o)
		}
		x.statics[key], roots[o] = o, key.localPID
	}
	// Parents start before their children.
	for _, t := range slices.SortedFunc(maps.Values(x.tasks), func(a, b *task) int { return cmp.Compare(a.start, b.start) }) {
		p, running := t.process, t.end == 0
		root, listed := roots[p.static]
		switch inherited := x.findInherited(p); {
		case running && added[p.localPID] != nil:
			p.static = added[p.localPID]
		case listed && root == p.localPID:
			// The process is the root of its own entry, even if it inherits another entry.
		case roots[inherited] != 0:
			p.static = inherited
		case running && !listed:
			p.static = nil
		}
	}
}

// findInherited returns the static container of p's parent, or nil.
func (x *index) findInherited(p *process) *owner {
	if parent := x.tasks[p.parent]; parent != nil && parent.start <= p.start {
		return parent.process.static
	}
	return nil
}
