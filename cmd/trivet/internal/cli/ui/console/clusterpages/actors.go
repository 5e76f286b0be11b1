package clusterpages

import (
	"cmp"
	"context"
	"sync"
	"time"

	"google.golang.org/grpc"

	"trivet/cmd/trivet/internal/cli/ui/console"
	"trivet/internal/rpc/listing"
	carrierv1 "trivet/proto/trivet/carrier/v1"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/proto/trivet/operator/v1/operatorsvc"
)

// The page must keep moving during a failover, so it does not wait long for a tree.
const (
	leaderTreeTimeout = time.Second
	nodeTreeTimeout   = 3 * time.Second // may include a dial through a relay
)

// A tree is a supervision tree in depth-first order, or the reason why it is missing.
type tree struct {
	Owner  string // the name of the server or node
	Actors []actorRow
	Err    error
}

type actorRow struct {
	*operatorv1.Actor
	Depth int
}

func (t *tree) add(a *operatorv1.Actor, depth int) {
	t.Actors = append(t.Actors, actorRow{a, depth})
	for _, child := range a.GetChildren() {
		t.add(child, depth+1)
	}
}

func loadLeaderTree(r *console.Request) *tree {
	ctx, cancel := context.WithTimeout(r.Context(), leaderTreeTimeout)
	defer cancel()
	resp, err := newAPI(r).GetActors(ctx, new(operatorv1.GetActorsRequest))
	t := &tree{Owner: resp.GetServer(), Err: err}
	for _, a := range resp.GetRoot().GetChildren() {
		t.add(a, 0)
	}
	return t
}

// listNodeNames returns the nodes to choose from, or none if they cannot be listed in time.
func listNodeNames(r *console.Request) (names []string) {
	ctx, cancel := context.WithTimeout(r.Context(), leaderTreeTimeout)
	defer cancel()
	nodes, _, _ := listing.Nodes(ctx, newAPI(r))
	for _, n := range nodes {
		if mayAnswer := n.GetConnected() || n.GetConnectionUnknown(); mayAnswer && n.GetUpstreamAgent() == nil {
			names = append(names, n.GetName())
		}
	}
	return names
}

// A nodeInspector keeps its connection to the node that was chosen last, because each
// dial is audited.
type nodeInspector struct {
	mu   sync.Mutex
	node string
	conn *grpc.ClientConn // nil unless the latest call to node succeeded
}

func (n *nodeInspector) loadTree(r *console.Request, node string) *tree {
	n.mu.Lock()
	defer n.mu.Unlock()
	ctx, cancel := context.WithTimeout(r.Context(), nodeTreeTimeout)
	defer cancel()
	if n.conn == nil || n.node != node {
		n.closeLocked()
		conns, err := r.Pool.DialNodes(ctx, carrierv1.Service_SERVICE_INSPECT, []string{node}, "trivet ui: actors")
		if err != nil {
			return &tree{Owner: node, Err: err}
		}
		n.node, n.conn = node, conns[0]
	}
	resp, err := operatorsvc.NewNodeInspectorClient(n.conn).GetNodeActors(ctx, new(operatorv1.GetNodeActorsRequest))
	if err != nil {
		n.closeLocked()
	}
	t := &tree{Owner: node, Err: err}
	for _, p := range resp.GetProcesses() {
		t.add(describeProcess(p), 0)
	}
	return t
}

// describeProcess shows a process in place of its root supervisor.
func describeProcess(p *operatorv1.NodeProcess) *operatorv1.Actor {
	root := p.GetRoot()
	a := &operatorv1.Actor{
		Name: p.GetName(), Kind: "process", State: p.GetState(), Restarts: p.GetRestarts(),
		Children: root.GetChildren(), OmittedChildren: root.GetOmittedChildren(), LastChildFailure: root.GetLastChildFailure(),
	}
	if message := cmp.Or(p.GetError(), p.GetLastExit()); message != "" {
		a.LastFailure = &operatorv1.ActorFailure{Message: message}
	}
	return a
}

func (n *nodeInspector) close() {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.closeLocked()
}

func (n *nodeInspector) closeLocked() {
	if n.conn != nil {
		_ = n.conn.Close() // it only reads
		n.conn = nil
	}
}
