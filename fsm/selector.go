package fsm

import (
	"cmp"

	"trivet/internal/feature"
	commandv1 "trivet/proto/trivet/command/v1"
	modulev1 "trivet/proto/trivet/module/v1"
)

// maxLabels bounds the labels of a node or selector.
const maxLabels = 32

func checkLabels(owner string, labels map[string]string) *commandv1.Result {
	if len(labels) > maxLabels {
		return invalid("%s has %d labels, more than %d", owner, len(labels), maxLabels)
	}
	for key, value := range labels {
		if !validName(key) || (value != "" && !validName(value)) {
			// Naming the label would make the result depend on map order.
			return invalid("%s labels must be KEY=VALUE without slashes, spaces or control characters", owner)
		}
	}
	return nil
}

// SelectsNode reports whether node has modules enabled and matches selector.
func SelectsNode(selector map[string]string, node *commandv1.NodeRow) bool {
	for key, value := range selector {
		if got, ok := node.GetLabels()[key]; !ok || got != value {
			return false
		}
	}
	return node.GetModules()
}

// A Placement says where a bundle runs. A module and a rollout each have one.
type Placement interface {
	GetSelector() map[string]string
	GetScope() *modulev1.Scope
}

// SkipReason returns why a node that p selects cannot run a bundle. It returns
// "" if the node can, or is not selected.
func (r *Root) SkipReason(p Placement, digest string, node *commandv1.NodeRow) string {
	switch {
	case !SelectsNode(p.GetSelector(), node):
		return ""
	case node.GetUpstreamAgent() == nil:
		return node.GetMissingFeatures()[feature.Modules]
	case p.GetScope() != nil:
		return "an upstream Tricorder agent cannot limit a module to a scope"
	}
	bundle, _ := r.Bundle(digest)
	return cmp.Or(bundle.GetUpstreamProblem(), node.GetUpstreamAgent().GetProblem())
}

// targets reports whether p selects a node that can run a bundle.
func (r *Root) targets(p Placement, digest string, node *commandv1.NodeRow) bool {
	return SelectsNode(p.GetSelector(), node) && r.SkipReason(p, digest, node) == ""
}

// desiredDigest returns the bundle that node should run, ignoring any unfinished
// rollout, or "" for none.
func (r *Root) desiredDigest(m *commandv1.ModuleRow, node *commandv1.NodeRow) string {
	if m.GetState() != deployed || !r.targets(m, m.GetDigest(), node) {
		return ""
	}
	return m.GetDigest()
}
