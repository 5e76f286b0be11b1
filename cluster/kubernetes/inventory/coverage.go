//go:build linux

package inventory

import (
	"slices"
	"strings"

	corev1 "k8s.io/api/core/v1"
	"k8s.io/klog/v2"

	"trivet/cluster/catalog"
)

// A placement is the part of a pod template that the chart can set to choose nodes.
type placement struct {
	selector    []string // like object.labels
	tolerations []corev1.Toleration
	affinity    *corev1.Affinity
}

// admits reports whether the pods are meant to run on node. Kubernetes lets a DaemonSet
// tolerate more, but only taints of nodes that are in trouble.
func (p *placement) admits(node *object) bool {
	lacksLabel := slices.ContainsFunc(p.selector, func(label string) bool { return !slices.Contains(node.nodeLabels, label) })
	return !lacksLabel && p.matchesAffinity(node) && !slices.ContainsFunc(node.taints, func(taint corev1.Taint) bool {
		return taint.Effect != corev1.TaintEffectPreferNoSchedule && !slices.ContainsFunc(p.tolerations, func(t corev1.Toleration) bool {
			return t.ToleratesTaint(klog.Logger{}, &taint, true)
		})
	})
}

// matchesAffinity considers only labels. The nodes that the chart's DaemonSet leaves out by name belong to its second one.
func (p *placement) matchesAffinity(node *object) bool {
	if p.affinity == nil || p.affinity.NodeAffinity == nil {
		return true
	}
	required := p.affinity.NodeAffinity.RequiredDuringSchedulingIgnoredDuringExecution
	if required == nil {
		return true
	}
	return slices.ContainsFunc(required.NodeSelectorTerms, func(term corev1.NodeSelectorTerm) bool {
		return !slices.ContainsFunc(term.MatchExpressions, func(r corev1.NodeSelectorRequirement) bool {
			found := slices.ContainsFunc(node.nodeLabels, func(label string) bool {
				key, value, _ := strings.Cut(label, "=")
				return key == r.Key && (len(r.Values) == 0 || slices.Contains(r.Values, value))
			})
			return found == (r.Operator == corev1.NodeSelectorOpNotIn || r.Operator == corev1.NodeSelectorOpDoesNotExist)
		})
	})
}

// ListNodes returns the sorted names of the Kubernetes nodes on which trivet is meant
// to run, and those of the other nodes. If its DaemonSet is missing, it selects all nodes.
func (v *Inventory) ListNodes() (selected, others []string) {
	v.mu.RLock()
	defer v.mu.RUnlock()
	for node := range v.graph.byKind[kindNode] {
		if v.isSelectedLocked(node) {
			selected = append(selected, node.name)
		} else {
			others = append(others, node.name)
		}
	}
	slices.Sort(selected)
	slices.Sort(others)
	return selected, others
}

func (v *Inventory) isSelectedLocked(node *object) bool {
	ds := v.graph.objects[id{kind: catalog.DaemonSet, namespace: v.cfg.NodeDaemonSet.Namespace, name: v.cfg.NodeDaemonSet.Name}]
	return ds == nil || ds.placement == nil || ds.placement.admits(node)
}

// hasLeftLocked reports whether trivet is gone from a node for good: Kubernetes no longer has
// the node, or it is no longer meant to run trivet and its node pod has ended.
func (v *Inventory) hasLeftLocked(name string) bool {
	node := v.graph.objects[id{kind: kindNode, name: name}]
	if node == nil || v.isSelectedLocked(node) {
		return node == nil
	}
	// A new taint keeps further pods away, but does not end the one that runs.
	for pod := range v.graph.byNode[name] {
		if pod.namespace == v.cfg.NodeDaemonSet.Namespace && pod.owner != nil && pod.owner.kind == catalog.DaemonSet {
			return false
		}
	}
	return true
}

// RuntimeOf implements [catalog.Catalog].
func (v *Inventory) RuntimeOf(node string) string {
	v.mu.RLock()
	defer v.mu.RUnlock()
	if o := v.graph.objects[id{kind: kindNode, name: node}]; o != nil {
		return o.runtime
	}
	return ""
}
