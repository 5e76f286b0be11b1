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

// candidates returns the names to try, in the order of a pod's search list. The
// last one is name itself.
func (s Scope) candidates(name string) []string {
	lower := strings.ToLower(name)
	if s.Domain == "" || strings.HasSuffix(lower, "."+s.Domain) || strings.HasSuffix(lower, ".arpa.") {
		return []string{name}
	}
	var names []string
	if s.Namespace != "" {
		names = append(names, name+s.Namespace+".svc."+s.Domain)
	}
	return append(names, name+"svc."+s.Domain, name+s.Domain, name)
}

// workloadAddrs returns the pod addresses for a name of the form
// WORKLOAD[.NAMESPACE[.svc][.DOMAIN]].
func (s Scope) workloadAddrs(name string) []netip.Addr {
	if s.Workload == nil {
		return nil
	}
	rest := strings.ToLower(strings.TrimSuffix(name, "."))
	if !strings.Contains(rest, ".") {
		return s.Workload(s.Namespace, rest)
	}
	if s.Domain != "" {
		rest = strings.TrimSuffix(rest, "."+strings.TrimSuffix(s.Domain, "."))
	}
	parts := strings.Split(strings.TrimSuffix(rest, ".svc"), ".")
	if len(parts) != 2 {
		return nil
	}
	return s.Workload(parts[1], parts[0])
}
