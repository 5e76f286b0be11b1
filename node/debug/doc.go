//go:build linux

// Package debug implements a node's debug process, which serves
// metropolis.proto.api.NodeDebugService: logs, kernel traces, image loading and
// kubeconfigs. [Process] wires it together. [Service] validates, authorizes and
// audits calls, and delegates to a [Tracer] and an [ImageLoader].
//
// # Access
//
// [Service.Serve] admits the roles that package rpcroles lists: debug for logs and traces,
// and operator for images and kubeconfigs. [Service.ServeLocal] admits every local
// user. Both offer gRPC reflection.
//
// Each call is audited when it starts and when it ends, and fails if the audit log cannot
// be written.
//
// # Actors
//
// Each trace and image load runs in its own actor, so a panic affects one call:
//
//	root
//	├── traces
//	│   └── trace:N         restarts with backoff and reports the gap
//	└── image-loads
//	    └── image-load:N    fails the call; the upload cannot be replayed
//
// A trace's actor is configuring, streaming or restoring, with the kernel calls of each
// state in a worker. It restores the kernel before it stops or restarts, and the call
// fails if it cannot. If the process is killed, the next one cleans up.
//
// Trace lines and image bytes go directly between the actor's worker and the gRPC
// stream, never through a mailbox.
package debug
