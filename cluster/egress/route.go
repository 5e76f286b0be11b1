//go:build linux

package egress

import (
	"iter"
	"math/rand/v2"
	"net/netip"
	"slices"

	"trivet/fsm"
	commandv1 "trivet/proto/trivet/command/v1"
)

// A Request describes an outbound connection.
type Request struct {
	Root   *fsm.Root
	Client *commandv1.SessionRow
	// To is the destination.
	To      netip.AddrPort
	Network Network
	// Allows reports whether the client may connect to or from a workload.
	Allows func(Workload) bool
	// Dials reports whether an agent session accepts dial requests.
	Dials func(session string) bool
}

// A Route is a routing decision. The zero value denies the connection.
type Route struct {
	Allowed bool
	// Agent is the session of the agent that dials, "" for the manager.
	Agent string
	// To is the destination's workload, and From the agent's. If the manager dials an external
	// destination, From is the client's namespace.
	To, From Workload
	// needs is the part of the network configuration that opened the destination.
	needs requirement
}

type requirement int

const (
	needsNothing requirement = iota
	needsSubnet
	needsAlsoProxy
	needsExternal
)

// IsExternal reports whether r leads to the API server or to an address in PodEgress.
func (r Route) IsExternal() bool { return r.needs == needsExternal }

// Workloads returns the workloads on which the client must keep the verb connect.
func (r Route) Workloads() []Workload {
	switch {
	case r.IsExternal():
		return []Workload{r.From}
	case r.Agent == "":
		return []Workload{r.To}
	}
	return []Workload{r.To, r.From}
}

// IsOpen reports whether n still allows a connection that took r to its destination. It
// ignores the pods, because a connection may outlast the record of its pod or Service.
func (p *Pods) IsOpen(n Network, r Route, to netip.AddrPort) bool {
	switch {
	case n.Blocks(to):
		return false
	case r.IsExternal():
		return p.isExternal(n, to)
	case r.needs == needsAlsoProxy:
		return contains(n.AlsoProxy, to.Addr())
	}
	return r.needs == needsNothing || n.routes(to.Addr())
}

// A Workload owns addresses. The zero value stands for the addresses outside all namespaces.
type Workload struct{ Namespace, Name string }

func (w Workload) String() string { return w.Namespace + "/" + w.Name }

// Choose authorizes a connection and selects its dialer.
func (p *Pods) Choose(req Request) Route {
	ip := req.To.Addr()
	if req.Network.Blocks(req.To) {
		return Route{}
	}
	pods := p.findOwners(req.To)
	if slices.ContainsFunc(pods, isHost) {
		// The ports at this address may be the node's, so only an operator's setting opens it.
		return Route{Allowed: contains(req.Network.AlsoProxy, ip) && req.Allows(Workload{}), needs: needsAlsoProxy}
	}
	route := req.routeToOwner(pods)
	if route.Agent != "" {
		return route
	}
	// An unauthenticated agent's claimed address permits routing only to that agent.
	known := slices.ContainsFunc(pods, func(owner pod) bool { return !owner.upstream })
	if !known && p.isExternal(req.Network, req.To) {
		return req.routeExternal()
	}
	if !route.Allowed && (known || !req.Allows(Workload{})) {
		// The address belongs to a pod outside the client's grant, or the client has no grant for
		// addresses without a workload.
		return Route{}
	}
	if !route.Allowed && req.Network.routes(ip) {
		route = Route{Allowed: true, needs: needsSubnet}
	}
	var agent *commandv1.SessionRow
	switch {
	case route.Allowed:
		agent = req.pickNearestAgent()
	case !isSensitive(ip):
		// An intercepted pod also dials destinations that no setting names.
		agent = req.pickAgent(req.interceptedAgents)
	}
	if agent != nil {
		route.Allowed, route.Agent, route.From = true, agent.GetId(), workloadOf(agent)
	}
	return route
}

// routeToOwner returns the route to an owner of the address that the client may connect to. It prefers one whose
// own agent dials. It returns the zero Route if there is none.
func (req Request) routeToOwner(owners []pod) Route {
	var route Route
	for _, owner := range owners {
		switch w := (Workload{Namespace: owner.namespace, Name: owner.workload}); {
		case !req.Allows(w):
			// Another owner of the address may be allowed.
		case owner.session != "" && req.Dials(owner.session):
			return Route{Allowed: true, Agent: owner.session, To: w, From: w}
		case !owner.upstream:
			route = Route{Allowed: true, To: w}
		}
	}
	return route
}

// routeExternal routes a connection that needs no grant for its destination. The manager
// stands in for a pod only if the client could use any pod of its namespace.
func (req Request) routeExternal() Route {
	if agent := req.pickNearestAgent(); agent != nil {
		return Route{Allowed: true, Agent: agent.GetId(), From: workloadOf(agent), needs: needsExternal}
	}
	if home := (Workload{Namespace: req.Client.GetClient().GetNamespace()}); req.Allows(home) {
		return Route{Allowed: true, From: home, needs: needsExternal}
	}
	return Route{}
}

// OnHostNetwork reports whether an agent's connections would come from its node.
func OnHostNetwork(root *fsm.Root, agent *commandv1.SessionRow) bool {
	info := agent.GetAgent()
	w, _ := root.Workload(info.GetNamespace(), info.GetName())
	return slices.ContainsFunc(w.GetPods(), func(p *commandv1.Pod) bool { return p.GetHostNetwork() && p.GetUid() == info.GetPodUid() })
}

func isHost(p pod) bool { return p.host }

func workloadOf(agent *commandv1.SessionRow) Workload {
	return Workload{Namespace: agent.GetAgent().GetNamespace(), Name: agent.GetAgent().GetName()}
}

// AgentsAt returns the sessions of the agents whose pods own an address.
func (p *Pods) AgentsAt(to netip.AddrPort) (sessions []string) {
	for _, pod := range p.findOwners(to) {
		if pod.session != "" {
			sessions = append(sessions, pod.session)
		}
	}
	return sessions
}

// Namespaces returns the namespaces that ip is known to belong to.
func (p *Pods) Namespaces(ip netip.Addr) (names []string) {
	for _, pod := range p.findOwners(netip.AddrPortFrom(ip, 0)) {
		if !pod.upstream && !slices.Contains(names, pod.namespace) {
			names = append(names, pod.namespace)
		}
	}
	return names
}

// interceptedAgents yields the agents of the workloads that the client intercepts.
func (req Request) interceptedAgents(yield func(*commandv1.SessionRow) bool) {
	for i := range req.Root.InterceptsOf(req.Client.GetId()) {
		for a := range req.Root.AgentsOf(i.GetSpec().GetNamespace(), i.GetSpec().GetWorkload()) {
			if !yield(a) {
				return
			}
		}
	}
}

// agentsIn yields a namespace's agents. Agents without a certificate are skipped for
// clients that have one.
func (req Request) agentsIn(namespace string) iter.Seq[*commandv1.SessionRow] {
	return func(yield func(*commandv1.SessionRow) bool) {
		for a := range req.Root.AgentsIn(namespace) {
			if a.GetUpstream() && !req.Client.GetUpstream() {
				continue
			}
			if !yield(a) {
				return
			}
		}
	}
}

// pickNearestAgent returns an agent of an intercepted workload, or else one in the client's
// namespace, or nil.
func (req Request) pickNearestAgent() *commandv1.SessionRow {
	agent := req.pickAgent(req.interceptedAgents)
	if ns := req.Client.GetClient().GetNamespace(); agent == nil && ns != "" {
		return req.pickAgent(req.agentsIn(ns))
	}
	return agent
}

// maxCandidates limits the agents considered per connection.
const maxCandidates = 64

// pickAgent returns a random agent that may dial for the client, or nil.
func (req Request) pickAgent(agents iter.Seq[*commandv1.SessionRow]) (picked *commandv1.SessionRow) {
	seen, found := 0, 0
	for a := range agents {
		seen++
		if seen > maxCandidates {
			break
		}
		if req.Dials(a.GetId()) && req.Allows(workloadOf(a)) && !OnHostNetwork(req.Root, a) {
			// Reservoir sampling.
			found++
			if rand.IntN(found) == 0 {
				picked = a
			}
		}
	}
	return picked
}
