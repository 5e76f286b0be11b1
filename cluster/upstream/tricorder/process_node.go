//go:build linux

package tricorder

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"

	"trivet/cluster/catalog"
	"trivet/internal/notify"
	"trivet/proto/tricorder/deployer"
)

// A node is the state of one connected agent.
type node struct {
	name string
	// manages reports whether the agent may see a namespace.
	manages func(namespace string) bool
	// refresh triggers a query of all containers.
	refresh chan struct{}
	// replaced is closed when the agent opens another stream.
	replaced chan struct{}

	mu sync.Mutex
	// round is incremented by each list call. Guarded by mu.
	round uint64
	// containers is keyed by ID. Guarded by mu.
	containers map[string]*container
	// changed is broadcast when containers is updated.
	changed notify.Signal
}

type container struct {
	info *deployer.ContainerInfo
	// queried and answered are the rounds of the last query and response.
	queried, answered uint64
	processes         []*deployer.Process
}

func newNode(name string, manages func(string) bool) *node {
	return &node{
		name: name, manages: manages, refresh: make(chan struct{}, 1), replaced: make(chan struct{}),
		round: 1, containers: make(map[string]*container),
	}
}

// pendingQueries syncs the containers with pods and returns the containers not yet queried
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
			// An upstream agent crashes on an ID that does not name its runtime.
			if !strings.Contains(c.GetId(), "://") {
				continue
			}
			entry := before[c.GetId()]
			if entry == nil {
				entry = &container{info: &deployer.ContainerInfo{
					Id: c.GetId(), Name: c.GetName(), PodUid: p.Pod.GetUid(), PodName: p.Pod.GetName(), QosClass: p.Pod.GetQosClass(),
				}}
			}
			n.containers[c.GetId()] = entry
			if entry.queried < n.round {
				entry.queried = n.round
				out = append(out, entry.info)
			}
		}
	}
	n.changed.Broadcast()
	return out
}

// recordResponse stores a container's processes. Unknown containers are ignored.
func (n *node) recordResponse(p *deployer.ProcessInfo) {
	n.mu.Lock()
	defer n.mu.Unlock()
	c := n.containers[p.GetContainer().GetId()]
	if c == nil {
		return
	}
	c.answered, c.processes = c.queried, p.GetProcList()
	n.changed.Broadcast()
}

// list queries all containers and waits until they are reported or ctx is done. It
// returns the latest report of each, and a description of the data that the reports lack.
func (n *node) list(ctx context.Context) (reports []*deployer.ProcessInfo, problem string) {
	n.mu.Lock()
	n.round++
	round := n.round
	n.mu.Unlock()
	select {
	case n.refresh <- struct{}{}:
	default: // a refresh is already pending
	}
	n.await(ctx, round)

	n.mu.Lock()
	defer n.mu.Unlock()
	var missing, stale int
	for _, c := range n.containers {
		switch {
		case c.answered == 0:
			missing++
			continue
		case c.answered < round:
			stale++
		}
		reports = append(reports, &deployer.ProcessInfo{Container: c.info, ProcList: c.processes})
	}
	slices.SortFunc(reports, byPod)
	var problems []string
	note := func(format string, count int) {
		if count > 0 {
			problems = append(problems, fmt.Sprintf(format, count))
		}
	}
	note("did not report %d of its containers", missing)
	note("is listed with earlier reports for %d of its containers", stale)
	return reports, strings.Join(problems, ", and ")
}

// await waits until all containers are reported in a round, or ctx is done.
func (n *node) await(ctx context.Context, round uint64) {
	for {
		n.mu.Lock()
		changed, complete := n.changed.Next(), true
		for _, c := range n.containers {
			complete = complete && c.answered >= round
		}
		n.mu.Unlock()
		if complete {
			return
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return
		}
	}
}
