//go:build linux

package inventory

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"
	"k8s.io/apimachinery/pkg/util/sets"
	"k8s.io/client-go/util/workqueue"

	"trivet/cluster/auth/roles"
	"trivet/cluster/catalog"
	"trivet/fsm"
	"trivet/internal/runtime/panics"
	"trivet/internal/timing/tick"
	commandv1 "trivet/proto/trivet/command/v1"
)

const (
	// sweepInterval is the delay between retries, and between checks for unused workloads
	// and deleted nodes.
	sweepInterval = time.Second
	// linger keeps the agents of an unused workload for a client that is about to return, and
	// with them the connections that are on the routing path.
	linger = 5 * time.Minute
	// maxDiffBytes keeps a command well below the size limit of a log entry.
	maxDiffBytes = 256 << 10
	// maxProposals is the number of concurrent commands, which Raft commits together.
	maxProposals   = 16
	proposeTimeout = 10 * time.Second
)

// A Mirror keeps the replicated state in line with an Inventory while its server leads.
type Mirror struct {
	inventory *Inventory
	core      Core
	isLeader  func() bool
	connected func(node string) bool

	// These maps have only keys of stored workloads.
	dirty     sets.Set[catalog.Key]
	idleSince map[catalog.Key]time.Time
	// started has the workloads with routed ports whose agents have been requested. A user may have
	// uninstalled them since.
	started sets.Set[catalog.Key]

	// retryAt has the workloads with routed ports that have been proposed but are not stored.
	retryAt map[catalog.Key]time.Time

	leading bool
}

// NewMirror returns a Mirror. connected reports whether a node has a control stream.
func NewMirror(v *Inventory, isLeader func() bool, connected func(node string) bool) *Mirror {
	return &Mirror{
		inventory: v, core: v.cfg.Core, isLeader: isLeader, connected: connected, dirty: sets.New[catalog.Key](),
	}
}

// Run mirrors changes until ctx is done. It must run on every server.
func (m *Mirror) Run(ctx context.Context) {
	changes := m.inventory.Watch(catalog.Topic{})
	defer changes.Close()
	cursor := m.core.WatchFrom(m.core.Root())
	m.inventory.InvalidateAll() // an earlier call may have panicked before it announced a change
	due := tick.After(sweepInterval)
	for {
		select {
		case <-cursor.Wait():
			m.publishRows(cursor.Next())
		case <-changes.Changed():
			m.syncRows(ctx, time.Now(), m.listStored(changes.Take()))
		case <-due:
			due = tick.After(sweepInterval)
			m.sweep(ctx, time.Now())
		case <-ctx.Done():
			return
		}
	}
}

// publishRows announces the stored workloads that changed. A new row may be incomplete or
// stale, and a deleted row frees its name.
func (m *Mirror) publishRows(batch fsm.Batch) {
	v := m.inventory
	if batch.Resync {
		v.InvalidateAll()
		return
	}
	for _, e := range batch.Events {
		changed := e.New
		if e.Op == fsm.Delete {
			changed = e.Old
		}
		if row, ok := changed.(*commandv1.WorkloadRow); ok {
			v.read(func() {
				v.publishLocked(id{kind: row.GetKind(), namespace: row.GetNamespace(), name: fsm.ObjectName(row)})
			})
		}
	}
}

func keyOf(row *commandv1.WorkloadRow) catalog.Key {
	return catalog.Key{Namespace: row.GetNamespace(), Name: row.GetName()}
}

// listStored returns the stored workloads among keys, or all of them.
func (m *Mirror) listStored(keys []catalog.Key, all bool) (rows []*commandv1.WorkloadRow) {
	root := m.core.Root()
	if all {
		return slices.Collect(root.Workloads)
	}
	for _, key := range keys {
		if row, ok := root.Workload(key.Namespace, key.Name); ok {
			rows = append(rows, row)
		}
	}
	return rows
}

// isUsed reports whether a session uses a stored workload, or did so within linger.
func (m *Mirror) isUsed(row *commandv1.WorkloadRow, now time.Time) bool {
	lingers := len(row.GetHolders()) > 0 && now.Sub(cmp.Or(m.idleSince[keyOf(row)], now)) < linger
	return lingers || m.core.Root().InUse(row)
}

// syncRows updates the rows that are used. The next sweep checks the updates that may not have
// succeeded.
func (m *Mirror) syncRows(ctx context.Context, now time.Time, rows []*commandv1.WorkloadRow) {
	if !m.isLeader() {
		m.leading = false
		return
	}
	var cmds []*commandv1.Command
	for _, row := range rows {
		if !m.isUsed(row, now) {
			continue // planRouted or planDrops takes care of it
		}
		if m.inventory.checkCurrent(row.GetKind()) != nil {
			m.dirty.Insert(keyOf(row))
			continue
		}
		want, exists := m.inventory.Get(row.GetNamespace(), row.GetName())
		if err := checkStorable(want); err != nil {
			m.inventory.cfg.Logger.Warn("failed to store a change from Kubernetes", "err", err)
			continue
		}
		if !exists {
			want = &commandv1.WorkloadRow{
				Namespace: row.GetNamespace(), Name: row.GetName(), Kind: row.GetKind(),
				Kubernetes: &commandv1.KubernetesWorkload{Deleted: true},
			}
		}
		if op := diff(row, want); op != nil {
			m.dirty.Insert(keyOf(row))
			cmds = append(cmds, &commandv1.Command{Op: &commandv1.Command_SyncWorkload{SyncWorkload: op}})
		}
	}
	m.propose(ctx, cmds)
}

// diff returns a step of bounded size from have toward want, or nil if they agree.
func diff(have, want *commandv1.WorkloadRow) *commandv1.SyncWorkload {
	step := &commandv1.WorkloadRow{
		Namespace:  want.GetNamespace(),
		Name:       want.GetName(),
		Kind:       want.GetKind(),
		Kubernetes: want.GetKubernetes(),
	}
	old := make(map[string]*commandv1.Pod)
	for _, pod := range have.GetPods() {
		old[pod.GetUid()] = pod
	}
	size, seen := 0, sets.New[string]()
	for _, pod := range want.GetPods() {
		// Pods that pose as static pods can share a UID.
		if size < maxDiffBytes && !seen.Has(pod.GetUid()) && !proto.Equal(pod, old[pod.GetUid()]) {
			step.Pods = append(step.Pods, pod)
			size += proto.Size(pod)
		}
		seen.Insert(pod.GetUid())
		delete(old, pod.GetUid())
	}
	if size == 0 && len(old) == 0 && proto.Equal(have.GetKubernetes(), want.GetKubernetes()) {
		return nil
	}
	return &commandv1.SyncWorkload{Workload: step, RemovedPods: slices.Sorted(maps.Keys(old))}
}

func (m *Mirror) sweep(ctx context.Context, now time.Time) {
	pending, elected := m.dirty.UnsortedList(), !m.leading
	m.dirty.Clear()
	m.leading = m.isLeader()
	if !m.leading {
		m.idleSince = nil
		return
	}
	m.syncRows(ctx, now, m.listStored(pending, elected))
	if m.inventory.checkCurrent(kindNode) == nil {
		routed := m.inventory.listRouted()
		m.propose(ctx, slices.Concat(m.planDrops(now, routed), m.planRouted(now, routed), m.planNodeRemovals(), m.planTerminations()))
	}
}

// planDrops drops the workloads that neither a session nor an annotation keeps. Only the use
// by a session makes one linger.
func (m *Mirror) planDrops(now time.Time, routed map[catalog.Key]*commandv1.WorkloadRow) (cmds []*commandv1.Command) {
	root, idle := m.core.Root(), make(map[catalog.Key]time.Time)
	for row := range root.Workloads {
		key := keyOf(row)
		if root.InUse(row) {
			continue
		}
		idle[key] = cmp.Or(m.idleSince[key], now)
		// An annotation may be missing only because the workload's kind is out of date.
		mayBeLoading := now.Sub(idle[key]) < linger && m.inventory.checkCurrent(row.GetKind()) != nil
		lingers := len(row.GetPods()) > 0 && (mayBeLoading || m.isUsed(row, now))
		if !lingers && routed[key] == nil {
			op := &commandv1.DropWorkload{Namespace: key.Namespace, Name: key.Name}
			cmds = append(cmds, &commandv1.Command{Op: &commandv1.Command_DropWorkload{DropWorkload: op}})
		}
	}
	m.idleSince = idle
	return cmds
}

// planNodeRemovals removes the nodes that trivet has left. A connected node
// stays, because it may be newer than the inventory. Upstream Tricorder agents are left to
// planTerminations.
func (m *Mirror) planNodeRemovals() (cmds []*commandv1.Command) {
	m.inventory.mu.RLock()
	defer m.inventory.mu.RUnlock()
	for row := range m.core.Root().Nodes {
		name := row.GetName()
		if row.GetUpstreamAgent() == nil && m.inventory.hasLeftLocked(name) && !m.connected(name) {
			cmds = append(cmds, &commandv1.Command{Op: &commandv1.Command_RemoveNode{RemoveNode: &commandv1.RemoveNode{Name: name}}})
		}
	}
	return cmds
}

// planTerminations terminates the Tricorder agents whose pods Kubernetes does not have.
func (m *Mirror) planTerminations() (cmds []*commandv1.Command) {
	for row := range m.core.Root().Nodes {
		agent := row.GetUpstreamAgent()
		// A pod that was never found may be newer than the inventory, so its agent stays
		// while it is present.
		mayHaveEnded := agent.GetPodFound() || row.GetModulesAbsent()
		if agent == nil || agent.GetTerminated() || !mayHaveEnded {
			continue
		}
		if _, ok := catalog.FindPod(m.inventory, roles.MachineOf(row.GetName()), agent.GetPodUid()); !ok {
			op := &commandv1.SetNodePresence{EndedPods: []*commandv1.EndedPod{{Node: row.GetName(), Uid: agent.GetPodUid()}}}
			cmds = append(cmds, &commandv1.Command{Op: &commandv1.Command_SetNodePresence{SetNodePresence: op}})
		}
	}
	return cmds
}

func (m *Mirror) propose(ctx context.Context, cmds []*commandv1.Command) {
	ctx, cancel := context.WithTimeout(ctx, proposeTimeout)
	defer cancel()
	workqueue.ParallelizeUntil(ctx, maxProposals, len(cmds), func(i int) {
		defer panics.Recover(nil) // the next sweep tries again
		if _, err := m.core.Propose(ctx, "", nil, cmds[i]); err != nil && !errors.Is(err, context.Canceled) {
			m.inventory.cfg.Logger.Warn("failed to store a change from Kubernetes", "err", err)
		}
	})
}
