// Package agent implements a Telepresence traffic agent as an actor on the node, so
// that a pod needs neither a sidecar nor a restart.
//
// An agent holds a session with the manager, resumes it on another server after a
// failure, and watches its workload's intercepts. The pure function decide picks
// one intercept per port. The actor arms that port before approving the intercept,
// and rejects the others with a reason. While no server is reachable, the last
// snapshot stays in effect. Package forward carries the traffic.
//
// An agent needs no manager to end a lease, or to stop stealing while trivet's own
// client has no carrier to the node. It approves that client's intercepts only once
// there is a carrier.
//
// Connections established before an intercept stay with the application unless the
// intercept asks to drain or kill them. The review reports their number.
//
// An intercept with replace set is approved once the container is paused, if the
// workload source supports that. The container resumes when the intercept or the
// agent ends.
//
// If configured, an agent also serves stock Telepresence clients inside its pod;
// see package agentapi.
//
// # Handover
//
// During an upgrade, the new traffic process starts an agent that shares the old
// one's session. It attaches after [Agent.Yield], with the ports still armed, so
// neither traffic nor the manager is affected. The old agent keeps its established
// connections and polls the manager to close them when their intercept is removed.
package agent
