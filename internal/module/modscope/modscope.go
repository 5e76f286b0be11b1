// Package modscope evaluates the scope of a module: the namespaces and workloads whose events it records.
// A nil scope is no limit.
package modscope

import (
	"slices"
	"strings"

	modulev1 "trivet/proto/trivet/module/v1"
)

// MaxNames limits each list of a scope.
const MaxNames = 256

// IsEmpty reports whether s limits nothing.
func IsEmpty(s *modulev1.Scope) bool { return len(s.GetNamespaces())+len(s.GetWorkloads()) == 0 }

// Includes reports whether s has a workload. An empty name stands for all, or for one that is unknown.
func Includes(s *modulev1.Scope, namespace, workload string) bool {
	lists := func(names []string, name string) bool { return len(names) == 0 || slices.Contains(names, name) }
	return lists(s.GetNamespaces(), namespace) && lists(s.GetWorkloads(), workload)
}

// Covers reports whether outer has all of inner.
func Covers(outer, inner *modulev1.Scope) bool {
	covers := func(outer, inner []string) bool {
		isMissing := func(name string) bool { return !slices.Contains(outer, name) }
		return len(outer) == 0 || (len(inner) > 0 && !slices.ContainsFunc(inner, isMissing))
	}
	return covers(outer.GetNamespaces(), inner.GetNamespaces()) && covers(outer.GetWorkloads(), inner.GetWorkloads())
}

// Describe returns a phrase such as "api, web in namespace shop", or "" if s is empty.
func Describe(s *modulev1.Scope) string {
	namespaces, workloads := strings.Join(s.GetNamespaces(), ", "), strings.Join(s.GetWorkloads(), ", ")
	switch n := len(s.GetNamespaces()); {
	case IsEmpty(s):
		return ""
	case n == 0:
		namespaces = "any namespace"
	case n == 1:
		namespaces = "namespace " + namespaces
	default:
		namespaces = "namespaces " + namespaces
	}
	if workloads == "" {
		return namespaces
	}
	return workloads + " in " + namespaces
}
