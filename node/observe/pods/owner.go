//go:build linux

package pods

import (
	"time"

	"trivet/node/workload/containerd"
	"trivet/rowset"
)

// An owner is the result of a lookup, normally a container.
type owner struct {
	names containerd.Names
	// values holds the four encoded columns.
	values []byte
	// gap tells which names are missing although they may exist.
	gap gap
	// deadline is the time until which rows wait for the gap to close.
	deadline time.Time
	// instance and podUID come from the container's [containerd.Entry].
	instance, podUID string
	// routes has the templates that a Kubernetes pod declares.
	routes string
	// outside is set unless the process is known to be in the node's PID namespace.
	outside bool
}

type gap int

const (
	gapNone gap = iota
	gapContainer
	gapWorkload
	gapKinds
)

// These owners are immutable.
var (
	// host owns the processes outside this node's containers.
	host = &owner{values: encodeNames(containerd.Names{})}
	// unknown is the result of a failed lookup.
	unknown = &owner{values: host.values, gap: gapContainer}
	// foreign owns whatever else runs on the kernel of a node that is itself a container.
	foreign = &owner{values: host.values, outside: true}
	// untracked may be foreign, or a process of the node that the index has forgotten.
	untracked = &owner{values: host.values, gap: gapContainer, outside: true}
)

func (o *owner) setNames(names containerd.Names) {
	o.names, o.values, o.gap = names, encodeNames(names), gapNone
	if names == (containerd.Names{}) {
		o.gap = gapContainer
	} else if o.podUID != "" && names.Workload == "" {
		o.gap = gapWorkload
	}
}

func encodeNames(n containerd.Names) (values []byte) {
	for _, name := range []string{n.Namespace, n.Pod, n.Container, n.Workload} {
		values = rowset.AppendBytesOrNull(values, name)
	}
	return values
}

// combineOwners returns the result for a row that belongs to either a or b.
func combineOwners(a, b *owner) *owner {
	switch {
	case a.outside != b.outside:
		return untracked
	case a.gap == gapContainer:
		return a
	case b.gap == gapContainer, a.names == b.names:
		return b
	}
	return unknown
}
