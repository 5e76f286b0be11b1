// Package view evaluates what a user may observe.
//
// A server compiles a user's policies and RBAC rules into a [carrierv1.View], so that a node
// can decide about any row without asking again, even if its workload no longer exists. A nil
// view shows nothing.
package view

import (
	"path"
	"slices"

	carrierv1 "trivet/proto/trivet/carrier/v1"
)

// Shows reports whether v covers a workload. An empty name means an unknown workload, which is
// visible only if all of the namespace are. An empty namespace is never visible.
func Shows(v *carrierv1.View, namespace, workload string) bool {
	return decide(v, namespace, func(r *carrierv1.ViewRule) bool {
		if workload == "" {
			return !r.GetAllow() || coversAll(r.GetWorkloads())
		}
		return matches(r.GetWorkloads(), workload)
	})
}

// ShowsSome reports whether v may cover some workload of a namespace.
func ShowsSome(v *carrierv1.View, namespace string) bool {
	return decide(v, namespace, func(r *carrierv1.ViewRule) bool { return r.GetAllow() || coversAll(r.GetWorkloads()) })
}

// IsFinal reports whether r matches every workload, so that later rules have no effect.
func IsFinal(r *carrierv1.ViewRule) bool {
	return coversAll(r.GetNamespaces()) && coversAll(r.GetWorkloads())
}

// Narrow returns the part of r that concerns one namespace and one workload, or nil if there
// is none. An empty name stands for all.
func Narrow(r *carrierv1.ViewRule, namespace, workload string) *carrierv1.ViewRule {
	narrow := func(globs []string, name string) ([]string, bool) {
		if name == "" {
			return globs, true
		}
		return []string{name}, matches(globs, name)
	}
	namespaces, hasNamespace := narrow(r.GetNamespaces(), namespace)
	workloads, hasWorkload := narrow(r.GetWorkloads(), workload)
	if !hasNamespace || !hasWorkload {
		return nil
	}
	return &carrierv1.ViewRule{Namespaces: namespaces, Workloads: workloads, Allow: r.GetAllow()}
}

// decide returns the verdict of the first rule for the namespace that applies.
func decide(v *carrierv1.View, namespace string, applies func(*carrierv1.ViewRule) bool) bool {
	i := slices.IndexFunc(v.GetRules(), func(r *carrierv1.ViewRule) bool { return matches(r.GetNamespaces(), namespace) && applies(r) })
	return namespace != "" && i >= 0 && v.GetRules()[i].GetAllow()
}

func coversAll(globs []string) bool { return len(globs) == 0 || slices.Contains(globs, "*") }

// matches treats globs as a policy does.
func matches(globs []string, name string) bool {
	return coversAll(globs) || slices.ContainsFunc(globs, func(glob string) bool {
		ok, _ := path.Match(glob, name) // a policy has no malformed patterns
		return ok
	})
}
