//go:build linux

// Package agent runs the intercepts of one pod from the node, so that the pod needs
// neither a sidecar nor a restart. Package forward carries the traffic.
//
// An agent is an actor with a worker that makes all kernel calls:
//
//	intercepts, carriers, leases, time
//	        │ decide
//	        ▼
//	      plan ──► driver ──► state of each intercept ──► reviews
//
// The pure function decide chooses a route for each intercept. The driver arms ports,
// protects probes and pauses containers to match that plan, retries failed steps, and
// reports the routes in effect. The actor sends a review wherever the manager has recorded
// a different state. Each step compares two states, so no event has to be replayed.
//
// # Lifecycle
//
//	standby ──► active ──► withdrawn ──► yielded
//
// An agent may skip phases but never returns to one. During an upgrade, the new traffic
// process starts its agent on standby, sharing the old one's session. It becomes active
// after [Agent.Yield], with the ports still armed, so neither traffic nor the manager is
// affected. The old agent keeps its established connections.
//
// An agent that keeps failing is quarantined, and [FailOpen] takes its place until the next attempt.
//
// # Without a manager
//
// The last intercepts stay in effect while the manager confirms them (package lease).
// An agent needs no manager to end an intercept at its deadline, or to stop stealing
// while a client has no carrier to the node. Paused containers resume within seconds.
package agent
