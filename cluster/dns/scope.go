package dns

import (
	"net/netip"
	"strings"
)

// A Scope is the context in which a client's names are resolved.
type Scope struct {
	// Namespace is the client's namespace, if it has one.
	Namespace string
	// Domain is the cluster domain, with a trailing dot.
	Domain string
	// Workload returns the addresses of a workload's pods.
	Workload func(namespace, name string) []netip.Addr
}

// candidates returns the names to try, in the order of the Telepresence manager.
// The client's namespace comes first for a single label and last otherwise.
func (s Scope) candidates(name string) []string {
	if s.Namespace == "" {
		return []string{name}
	}
	namespaced := name + s.Namespace + "."
	switch {
	case strings.Count(name, ".") == 1:
		return []string{namespaced, name}
	case strings.HasSuffix(name, "."+s.Domain), strings.HasSuffix(name, "."+s.Namespace+"."), strings.HasSuffix(name, ".arpa."):
		return []string{name}
	}
	return []string{name, namespaced}
}

// workloadAddrs returns the pod addresses for a name of the form
// WORKLOAD.NAMESPACE[.svc][.DOMAIN].
func (s Scope) workloadAddrs(name string) []netip.Addr {
	if s.Workload == nil {
		return nil
	}
	rest := strings.TrimSuffix(name, ".")
	if s.Domain != "" {
		rest = strings.TrimSuffix(rest, "."+strings.TrimSuffix(s.Domain, "."))
	}
	parts := strings.Split(strings.TrimSuffix(rest, ".svc"), ".")
	if len(parts) != 2 {
		return nil
	}
	return s.Workload(parts[1], parts[0])
}
