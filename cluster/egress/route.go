package egress

import (
	"math/rand/v2"
	"net/netip"

	"trivet/fsm"
	"trivet/internal/settings"
	commandv1 "trivet/proto/trivet/command/v1"
)

// A Request describes an outbound connection.
type Request struct {
	Root   *fsm.Root
	Client *commandv1.SessionRow
	// To is the destination.
	To netip.AddrPort
	// Network is the cluster's network configuration.
	Network settings.Network
	// Manages reports whether the client may use a namespace. The empty name stands
	// for addresses outside all namespaces.
	Manages func(namespace string) bool
	// Dials reports whether an agent session accepts dial requests.
	Dials func(session string) bool
}

// A Route is a routing decision. The zero value denies the connection.
type Route struct {
	Allowed bool
	// Agent is the session of the agent that dials, "" for the manager.
	Agent string
}

// Choose authorizes a connection and selects its dialer.
func (p *Pods) Choose(req Request) Route {
	ip := req.To.Addr()
	if req.Network.NoOutbound || req.To.Port() == 0 || !ip.IsValid() || ip.IsUnspecified() || ip.IsMulticast() || ip.Zone() != "" {
		return Route{}
	}
	for _, never := range req.Network.NeverProxy {
		if never.Contains(ip) {
			return Route{}
		}
	}
	unconfined := req.Manages("")
	allowed := unconfined && routed(req.Network, ip)
	for _, pod := range p.findOwners(req.To) {
		if !req.Manages(pod.namespace) {
			continue
		}
		// An unauthenticated agent's claimed address permits routing only to that
		// agent.
		allowed = allowed || !pod.compat
		if pod.session != "" && req.Dials(pod.session) {
			return Route{Allowed: true, Agent: pod.session}
		}
	}
	if unconfined && !ip.IsLoopback() && !ip.IsLinkLocalUnicast() || allowed {
		if agent, ok := req.pickAgent(req.interceptedAgents); ok {
			return Route{Allowed: true, Agent: agent}
		}
	}
	if !allowed {
		return Route{}
	}
	if ns := req.Client.GetClient().GetNamespace(); ns != "" && req.Manages(ns) {
		if agent, ok := req.pickAgent(req.agentsIn(ns)); ok {
			return Route{Allowed: true, Agent: agent}
		}
	}
	return Route{Allowed: true}
}

// routed reports whether clients are configured to route ip to the cluster.
func routed(n settings.Network, ip netip.Addr) bool {
	if ip == n.DNSAddress {
		return true
	}
	for _, list := range [][]netip.Prefix{n.ServiceSubnets, n.PodSubnets, n.AlsoProxy} {
		for _, p := range list {
			if p.Contains(ip) {
				return true
			}
		}
	}
	return false
}

// interceptedAgents yields the agents of the workloads that the client intercepts.
func (req Request) interceptedAgents(yield func(*commandv1.SessionRow) bool) {
	for i := range req.Root.InterceptsOf(req.Client.GetId()) {
		for a := range req.Root.AgentsOf(i.GetSpec().GetNamespace(), i.GetSpec().GetAgent()) {
			if !yield(a) {
				return
			}
		}
	}
}

// agentsIn yields a namespace's agents. Those without a certificate are skipped for
// clients that have one.
func (req Request) agentsIn(namespace string) func(func(*commandv1.SessionRow) bool) {
	return func(yield func(*commandv1.SessionRow) bool) {
		for a := range req.Root.AgentsIn(namespace) {
			if a.GetCompat() && !req.Client.GetCompat() {
				continue
			}
			if !yield(a) {
				return
			}
		}
	}
}

// maxCandidates limits the agents considered per connection.
const maxCandidates = 64

// pickAgent returns a random agent that accepts dial requests.
func (req Request) pickAgent(agents func(func(*commandv1.SessionRow) bool)) (session string, ok bool) {
	seen, found := 0, 0
	for a := range agents {
		if seen++; seen > maxCandidates {
			break
		}
		if req.Dials(a.GetId()) {
			// Reservoir sampling.
			if found++; rand.IntN(found) == 0 {
				session = a.GetId()
			}
		}
	}
	return session, found > 0
}
