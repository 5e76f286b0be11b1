// Package egress decides on the connections that clients make into the cluster:
// where they may go, and who dials them.
//
// # Where to
//
// A certificate of a client is no ticket to everything that a server can reach.
// Clients get to the addresses of pods, and to the subnets that an operator has
// told them to route here (the cluster's description, docs/peers.md). Through the
// agent of a workload that they intercept they reach what its pods reach.
//
// # Who dials
//
// As in the published manager, with agents that take requests to dial: the one of
// the pod that is meant, else one of a workload that the client intercepts, else
// one of the client's namespace, else the manager. Servers often cannot reach the
// network of a node's pods; its agents can.
package egress
