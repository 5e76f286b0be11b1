package egress

import (
	"math/rand/v2"
	"net/netip"

	"trivet/fsm"
	"trivet/internal/settings"
	commandv1 "trivet/proto/trivet/command/v1"
)

// Question is what Choose decides on.
type Question struct {
	Root   *fsm.Root
	Client *commandv1.SessionRow
	// To is where the client wants to get.
	To netip.AddrPort
	// Network is the cluster's description.
	Network settings.Network
	// Manages says whether a namespace is the client's to use; the empty one
	// stands for what belongs to none.
	Manages func(namespace string) bool
	// Dials says whether an agent's session takes requests to dial.
	Dials func(session string) bool
}

// Route is who dials. The zero value is a refusal.
type Route struct {
	// Allowed says that the client may get there.
	Allowed bool
	// Agent is the session of the agent that dials, "" for the manager.
	Agent string
}

// Choose decides on a connection. Of several agents that may dial it takes any.
func (p *Pods) Choose(q Question) Route {
	ip := q.To.Addr()
	if q.Network.NoOutbound || q.To.Port() == 0 || !ip.IsValid() || ip.IsUnspecified() || ip.IsMulticast() || ip.Zone() != "" {
		return Route{}
	}
	for _, never := range q.Network.NeverProxy {
		if never.Contains(ip) {
			return Route{}
		}
	}
	everywhere := q.Manages("")
	allowed := everywhere && routed(q.Network, ip)
	for _, pod := range p.at(ip) {
		if !q.Manages(pod.namespace) {
			continue
		}
		// What an agent without a certificate says of its address is good for
		// nothing but to ask that agent.
		allowed = allowed || !pod.compat
		if pod.session != "" && q.Dials(pod.session) {
			return Route{Allowed: true, Agent: pod.session}
		}
	}
	if everywhere && !ip.IsLoopback() && !ip.IsLinkLocalUnicast() || allowed {
		if agent, ok := q.any(q.intercepted); ok {
			return Route{Allowed: true, Agent: agent}
		}
	}
	if !allowed {
		return Route{}
	}
	if ns := q.Client.GetClient().GetNamespace(); ns != "" && q.Manages(ns) {
		if agent, ok := q.any(q.in(ns)); ok {
			return Route{Allowed: true, Agent: agent}
		}
	}
	return Route{Allowed: true}
}

// routed says whether clients are told to route an address to the cluster.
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

// intercepted lists the agents of what the client intercepts.
func (q Question) intercepted(yield func(*commandv1.SessionRow) bool) {
	for i := range q.Root.InterceptsOf(q.Client.GetId()) {
		for a := range q.Root.AgentsOf(i.GetSpec().GetNamespace(), i.GetSpec().GetAgent()) {
			if !yield(a) {
				return
			}
		}
	}
}

// in lists the agents of a namespace. Those without a certificate get nothing of
// clients that have one and did not choose them.
func (q Question) in(namespace string) func(func(*commandv1.SessionRow) bool) {
	return func(yield func(*commandv1.SessionRow) bool) {
		for a := range q.Root.AgentsIn(namespace) {
			if a.GetCompat() && !q.Client.GetCompat() {
				continue
			}
			if !yield(a) {
				return
			}
		}
	}
}

// maxCandidates bounds the agents that are looked at for one connection.
const maxCandidates = 64

// any is one of the agents that take requests to dial.
func (q Question) any(agents func(func(*commandv1.SessionRow) bool)) (session string, ok bool) {
	seen, found := 0, 0
	for a := range agents {
		if seen++; seen > maxCandidates {
			break
		}
		if q.Dials(a.GetId()) {
			// Each with the same chance.
			if found++; rand.IntN(found) == 0 {
				session = a.GetId()
			}
		}
	}
	return session, found > 0
}
