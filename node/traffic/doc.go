//go:build linux

// Package traffic implements the node's traffic process. It runs an agent for each
// pod that the manager selects and carries the stolen traffic. [RunProcess] is the
// entry point.
//
// Its main actors are:
//
//	reconciler  starts and retires agents to match the desired state and the workloads
//	agents      one actor per pod (package agent)
//	forwarder   owns the stolen connections (package forward)
//
// Its main supervised workers, which handle no messages, are:
//
//	control     receives the desired state from the manager (package control)
//	workloads   watches the workload sources (package workload)
//	podapi      tells queue consumers which messages to skip (package podapi)
//	native      accepts carriers from trivet clients
//
// The process sends heartbeats as long as stolen connections make progress (package
// nodehealth). Descriptors that must survive a crash belong to the supervisor.
//
// Package upstreamagent serves upstream clients.
//
// The agents of the last desired state keep running without a manager and across
// restarts, but a new process gets intercepts only from the manager. On shutdown the
// process disarms all ports, ends the agent sessions, and resets the connections still
// open after a grace period. On upgrade it keeps them; see [Handover].
package traffic
