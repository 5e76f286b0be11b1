//go:build linux

package catalog

import (
	"cmp"
	"context"
	"log/slog"
	"maps"
	"slices"
	"time"

	"trivet/cluster/consensus/engine"
	"trivet/fsm"
	commandv1 "trivet/proto/trivet/command/v1"
)

const (
	// hostInterval is how often the leader looks for namespaces that are new to a node. Until then,
	// the [History] of each server knows them.
	hostInterval = time.Minute
	// hostLag is how old a recorded time may become while the namespace stays on the node. It
	// trades writes against needless visits to a node.
	hostLag = 6 * time.Hour
)

// MayHaveRows reports whether a node may have module rows of a namespace that includes selects.
// Rows outlive their pods, and the servers that saw those pods.
func MayHaveRows(c Catalog, node *commandv1.NodeRow, includes func(namespace string) bool) bool {
	for namespace := range listHosted(c, node) {
		if includes(namespace) {
			return true
		}
	}
	return false
}

// listHosted returns when each namespace last had a pod on a node, as far as it is known. It omits
// the namespaces whose rows have expired.
func listHosted(c Catalog, node *commandv1.NodeRow) map[string]time.Time {
	seen := c.NamespacesOn(node.GetName())
	for _, h := range node.GetHosted() {
		if at := time.Unix(0, h.GetSeenAt()); at.After(seen[h.GetName()]) {
			seen[h.GetName()] = at
		}
	}
	retention := cmp.Or(time.Duration(node.GetRowRetention()), placementMemory)
	maps.DeleteFunc(seen, func(_ string, at time.Time) bool { return time.Since(at)-hostLag-hostInterval > retention })
	return seen
}

// LastHosted returns the latest time at which a removed node may have had a pod of a namespace that
// includes selects, in Unix nanoseconds, or zero if it had none.
func LastHosted(c Catalog, node *commandv1.RemovedNodeRow, includes func(namespace string) bool) (last int64) {
	seen := c.NamespacesOn(node.GetName())
	for _, h := range node.GetHosted() {
		// The exact time is known only to a server that was running then.
		if _, isKnown := seen[h.GetName()]; !isKnown {
			seen[h.GetName()] = time.Unix(0, h.GetSeenAt()).Add(hostLag + hostInterval)
		}
	}
	for namespace, at := range seen {
		if includes(namespace) {
			last = max(last, at.UnixNano())
		}
	}
	return last
}

// A Proposer changes the replicated state.
type Proposer interface {
	Root() *fsm.Root
	Propose(ctx context.Context, identity string, req *engine.Request, cmd *commandv1.Command) (*commandv1.Result, error)
}

// RecordHosts stores, while this server leads, which namespaces the nodes with modules have hosted.
// It returns when ctx is done.
func RecordHosts(ctx context.Context, c Catalog, core Proposer, isLeader func() bool, log *slog.Logger) {
	tick := time.Tick(hostInterval)
	for {
		select {
		case <-ctx.Done():
			return
		case <-tick:
		}
		root := core.Root()
		for node := range root.Nodes {
			if !isLeader() || !hasInstances(root, node) {
				continue
			}
			if err := storeHosted(ctx, c, core, node); err != nil && ctx.Err() == nil {
				log.Warn("failed to store the namespaces of a node", "node", node.GetName(), "err", err)
			}
		}
	}
}

// storeHosted proposes the result of planHosted, if there is one.
func storeHosted(ctx context.Context, c Catalog, core Proposer, node *commandv1.NodeRow) error {
	op := planHosted(c, node)
	if op == nil {
		return nil
	}
	_, err := core.Propose(ctx, "", nil, &commandv1.Command{Op: &commandv1.Command_SetNodePresence{SetNodePresence: op}})
	return err
}

func hasInstances(root *fsm.Root, node *commandv1.NodeRow) bool {
	for range root.InstancesOn(node.GetName()) {
		return node.GetUpstreamAgent() == nil // upstream agents store no rows
	}
	return false
}

// planHosted returns the update of a node's record, or nil if that is recent enough.
func planHosted(c Catalog, node *commandv1.NodeRow) *commandv1.SetNodePresence {
	recorded := make(map[string]time.Time)
	for _, h := range node.GetHosted() {
		recorded[h.GetName()] = time.Unix(0, h.GetSeenAt())
	}
	seen := listHosted(c, node)
	if maps.EqualFunc(seen, recorded, func(at, stored time.Time) bool { return at.Sub(stored) < hostLag }) {
		return nil
	}
	op := &commandv1.SetNodePresence{Host: node.GetName()}
	for _, namespace := range slices.Sorted(maps.Keys(seen)) {
		op.Hosted = append(op.Hosted, &commandv1.HostedNamespace{Name: namespace, SeenAt: seen[namespace].UnixNano()})
	}
	return op
}
