//go:build linux

package workload

import (
	"fmt"
	"slices"

	"trivet/internal/sys/netns"
)

// Net identifies a pod's network namespace. The zero value means unknown; only the
// proxy backend can serve such a pod.
type Net struct {
	// Path is the namespace file, such as /proc/PID/ns/net.
	Path string `json:"path,omitempty"`
	// Host selects the node's own namespace.
	Host bool `json:"host,omitempty"`
	// ID is the namespace that Path referred to when the set was built, or zero if
	// Path could not be resolved. It distinguishes a recreated pod that reuses the
	// path.
	ID netns.ID `json:"id,omitzero"`
}

// Known reports whether n identifies a namespace.
func (n Net) Known() bool { return n.Host || n.Path != "" }

// String returns the path, "host" or "unknown".
func (n Net) String() string {
	switch {
	case n.Host:
		return "host"
	case n.Path == "":
		return "unknown"
	}
	return n.Path
}

// Open opens the namespace. It fails if Path now refers to a different one, for
// example because the PID was reused.
func (n Net) Open() (*netns.Handle, error) {
	if n.Host {
		return netns.Current()
	}
	h, err := netns.Open(n.Path)
	if err != nil {
		return nil, err
	}
	if n.ID != (netns.ID{}) && h.ID() != n.ID {
		h.Close()
		return nil, fmt.Errorf("%s now refers to namespace %v, want %v", n.Path, h.ID(), n.ID)
	}
	return h, nil
}

// refresh returns a set with up-to-date namespace IDs and [Pod.Stopped], or s itself if
// nothing changed. A pod whose path does not resolve keeps its last ID.
func (s *Set) refresh() *Set {
	changed := false
	out := make([]*Workload, len(s.Workloads))
	for i, w := range s.Workloads {
		next := *w
		next.Pods = slices.Clone(w.Pods)
		for j, p := range w.Pods {
			if pod := p.refresh(); pod != p {
				next.Pods[j], changed = pod, true
			}
		}
		out[i] = &next
	}
	if !changed {
		return s
	}
	return NewSet(out)
}

// refresh is like [Set.refresh] for one pod. It never modifies p.
func (p *Pod) refresh() *Pod {
	pod := *p
	// A pod stays stopped if another process gets the same ID.
	pod.Stopped = p.Stopped || slices.ContainsFunc(p.Containers, Container.hasEnded)
	if p.Net.Path != "" {
		if id, err := netns.Identify(p.Net.Path); err == nil {
			pod.Net.ID = id
		}
	}
	if pod.Net == p.Net && pod.Stopped == p.Stopped {
		return p
	}
	return &pod
}
