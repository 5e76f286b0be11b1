package dns

import (
	"net/netip"
	"strings"
)

// Scope is where a question comes from.
type Scope struct {
	// Namespace of the client; empty: of no one.
	Namespace string
	// Domain of the cluster, with a dot at its end.
	Domain string
	// Workload returns the addresses of a workload's pods.
	Workload func(namespace, name string) []netip.Addr
}

// candidates are the names that are looked up for one that was asked for, as the
// published manager has them: a single label is meant in the client's namespace,
// and one of several may be.
func (s Scope) candidates(name string) []string {
	if s.Namespace == "" {
		return []string{name}
	}
	within := name + s.Namespace + "."
	switch {
	case strings.Count(name, ".") == 1:
		return []string{within, name}
	case strings.HasSuffix(name, "."+s.Domain), strings.HasSuffix(name, "."+s.Namespace+"."), strings.HasSuffix(name, ".arpa."):
		return []string{name}
	}
	return []string{name, within}
}

// workload are the addresses of a workload that is asked for as
// NAME.NAMESPACE., or with ".svc." and the cluster's domain behind it.
func (s Scope) workload(name string) []netip.Addr {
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
