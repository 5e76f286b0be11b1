package fsm

import (
	"fmt"
)

// moduleProblems yields violations of the invariants between modules and their bundles.
func (r *Root) moduleProblems(yield func(string) bool) {
	for m := range r.Modules {
		validState := m.GetState() == undeployed || (m.GetState() == deployed && m.GetDigest() != "")
		hasBundles := r.hasBundle(m.GetName(), m.GetDigest())
		for _, digest := range m.GetPreviousDigests() {
			hasBundles = hasBundles && digest != m.GetDigest() && r.hasBundle(m.GetName(), digest)
		}
		valid := validState && hasBundles && validName(m.GetName()) && m.GetGeneration() <= m.GetModifyRevision()
		if !valid && !yield(fmt.Sprintf("module %q is malformed", m.GetName())) {
			return
		}
	}
}

// instanceProblems yields the instances that are malformed or lack their module or node.
func (r *Root) instanceProblems(yield func(string) bool) {
	for i := range r.Instances {
		_, module := r.Module(i.GetModule())
		_, node := r.Node(i.GetNode())
		validState := i.GetDesiredState() == deployed || i.GetDesiredState() == undeployed
		valid := module && node && validState && i.GetDigest() != "" && i.GetGeneration() <= i.GetModifyRevision()
		if !valid && !yield(fmt.Sprintf("instance %q is malformed or orphaned", instanceKind.key(i))) {
			return
		}
	}
}

// preflightProblems yields the pre-flight results that lack their module, their node or a rollout's ID.
func (r *Root) preflightProblems(yield func(string) bool) {
	for c := range r.Preflights {
		_, module := r.Module(c.GetModule())
		_, node := r.Node(c.GetNode())
		valid := module && node && c.GetRollout() != ""
		if !valid && !yield(fmt.Sprintf("pre-flight result %q is malformed or orphaned", preflightKind.key(c))) {
			return
		}
	}
}

// rolloutProblems yields violations of the invariants between rollouts, modules and bundles.
func (r *Root) rolloutProblems(yield func(string) bool) {
	open := map[string]bool{}
	for row := range r.Rollouts {
		_, module := r.Module(row.GetModule())
		valid := module && int(row.GetWave()) < len(row.GetWaves())
		if unfinished(row) {
			// A module has one unfinished rollout at most, and only that still needs its bundle.
			valid = valid && !open[row.GetModule()] && row.GetToDigest() != "" && r.hasBundle(row.GetModule(), row.GetToDigest())
			open[row.GetModule()] = true
		}
		if !valid && !yield(fmt.Sprintf("rollout %q is malformed, orphaned or overlaps another", row.GetId())) {
			return
		}
	}
}

// hasBundle reports whether digest is empty or names a bundle of the module.
func (r *Root) hasBundle(module, digest string) bool {
	b, ok := r.Bundle(digest)
	return digest == "" || (ok && b.GetModule() == module)
}
