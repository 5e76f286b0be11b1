// Package managersvc contains the generated gRPC service
// telepresence.manager.Manager, including its legacy RPCs. The messages are in
// package manager so that they can be used without gRPC; both share one proto
// package.
//
// Servers embed UnimplementedManagerServer by value. Peers fall back to an earlier
// variant of an RPC that returns Unimplemented.
package managersvc
