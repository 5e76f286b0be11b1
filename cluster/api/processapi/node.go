package processapi

import (
	"context"
	"slices"
	"sync"

	"trivet/cluster/catalog"
	"trivet/proto/tricorder/deployer"
)

// maxProcesses limits the processes kept per container.
const maxProcesses = 10_000

// A node is the state of one connected agent.
type node struct {
	name string
	// manages reports whether the agent may see a namespace.
	manages func(namespace string) bool
	// refresh triggers a query of all containers.
	refresh chan struct{}

	mu sync.Mutex
	// round is incremented by each list call. Guarded by mu.
	round uint64
	// containers is keyed by ID. Guarded by mu.
	containers map[string]*container
	// changed is closed and replaced when containers is updated. Guarded by mu.
	changed chan struct{}
}

type container struct {
	info *deployer.ContainerInfo
	// queried and answered are the rounds of the last query and response.
	queried, answered uint64
	processes         []*deployer.Process
}

func newNode(name string, manages func(string) bool) *node {
	return &node{
		name: name, manages: manages, refresh: make(chan struct{}, 1),
		round: 1, containers: make(map[string]*container), changed: make(chan struct{}),
	}
}

// pendingQueries syncs the containers with pods and returns those not yet queried
// in this round.
func (n *node) pendingQueries(pods []catalog.Placement) (out []*deployer.ContainerInfo) {
	n.mu.Lock()
	defer n.mu.Unlock()
	before := n.containers
	n.containers = make(map[string]*container, len(before))
	for _, p := range pods {
		if !n.manages(p.Namespace) {
			continue
		}
		for _, c := range p.Pod.GetContainers() {
			if c.GetId() == "" {
				continue
			}
			entry := before[c.GetId()]
			if entry == nil {
				entry = &container{info: &deployer.ContainerInfo{Id: c.GetId(), Name: c.GetName(), PodUid: p.Pod.GetUid(), PodName: p.Pod.GetName()}}
			}
			n.containers[c.GetId()] = entry
			if entry.queried < n.round {
				entry.queried = n.round
				out = append(out, entry.info)
			}
		}
	}
	n.notifyLocked()
	return out
}

func (n *node) notifyLocked() {
	close(n.changed)
	n.changed = make(chan struct{})
}

// recordResponse stores a container's processes. Unknown containers are ignored.
func (n *node) recordResponse(p *deployer.ProcessInfo) {
	n.mu.Lock()
	defer n.mu.Unlock()
	c := n.containers[p.GetContainer().GetId()]
	if c == nil {
		return
	}
	list := p.GetProcList()
	c.answered, c.processes = c.queried, list[:min(len(list), maxProcesses)]
	n.notifyLocked()
}

// list queries all containers and waits until they are reported or ctx is done. It
// returns the responses and the number missing.
func (n *node) list(ctx context.Context) (answered []*deployer.ProcessInfo, missing int) {
	n.mu.Lock()
	n.round++
	round := n.round
	n.mu.Unlock()
	select {
	case n.refresh <- struct{}{}:
	default: // a refresh is already pending
	}
	for {
		answered, missing = nil, 0
		n.mu.Lock()
		for _, c := range n.containers {
			if c.answered < round {
				missing++
				continue
			}
			answered = append(answered, &deployer.ProcessInfo{Container: c.info, ProcList: c.processes})
		}
		changed := n.changed
		n.mu.Unlock()
		if missing > 0 {
			select {
			case <-changed:
				continue
			case <-ctx.Done():
			}
		}
		slices.SortFunc(answered, byPod)
		return answered, missing
	}
}
