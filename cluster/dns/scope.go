package dns

import (
	"net/netip"
	"slices"
	"strings"

	"github.com/miekg/dns"
)

// A Scope is the context in which a client's names are resolved.
type Scope struct {
	// Namespace is the client's namespace, if it has one.
	Namespace string
	// Domain is the cluster domain, with a trailing dot.
	Domain string
	// Visible reports whether the client may see the names of a namespace. If it is nil,
	// all are visible.
	Visible func(namespace string) bool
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

// WorkloadAddrs returns the pod addresses for a name of the form
// WORKLOAD[.NAMESPACE[.svc][.DOMAIN]].
func (s Scope) WorkloadAddrs(name string) []netip.Addr {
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

// APIServerName is the short name of the Kubernetes API server's Service.
const APIServerName = "kubernetes.default"

// Hides reports whether name is that of a Service or pod in an invisible namespace. The
// API server's name is never hidden.
func (s Scope) Hides(name string) bool {
	if s.Visible == nil {
		return false
	}
	// An escape, such as \115vc, could disguise the name.
	if strings.Contains(name, `\`) {
		return true
	}
	rest, ok := strings.CutSuffix(strings.ToLower(name), "."+s.Domain)
	if rest == APIServerName+".svc" {
		return false
	}
	labels := strings.Split(rest, ".")
	n := len(labels)
	return ok && n >= 2 && (labels[n-1] == "svc" || labels[n-1] == "pod") && !s.Visible(labels[n-2])
}

// hidesRecord reports whether rr refers to a hidden name.
func (s Scope) hidesRecord(rr dns.RR) bool {
	switch rr := rr.(type) {
	case *dns.PTR:
		return s.Hides(rr.Ptr)
	case *dns.SRV:
		return s.Hides(rr.Target)
	}
	return false
}

// MayDelegate reports whether a pod can resolve name without revealing a hidden name.
func (s Scope) MayDelegate(name string) bool {
	// A single label can only name a Service in the pod's own namespace.
	if strings.Count(name, ".") == 1 {
		return true
	}
	if slices.ContainsFunc(s.candidates(name), s.Hides) {
		return false
	}
	// A reverse lookup can return a name in any namespace.
	reverse := strings.HasSuffix(strings.ToLower(name), ".arpa.")
	return !reverse || s.Visible == nil || s.Visible("")
}
