// Package serverpool connects nodes and clients to the manager and fails over
// between its servers.
//
// Any server can handle any RPC, so a [Pool] directs work to one current server
// and replaces it when it dies, hangs or shuts down. Callers never report
// failures to the pool. They choose an entry point by the shape of their work:
//
//   - For a unary RPC, pass the Pool to a generated gRPC client.
//   - For a finite operation that is safe to repeat, such as a download, use [Pool.Do].
//   - For a stream that must stay open, use [Pool.RunStream].
//   - For a stream that each connected server needs, use [Pool.RunOnEach].
//
// A server can be reachable and still fail RPCs with Unavailable, for example
// during an election. Only the affected RPC then moves to another server; working
// streams stay where they are. The pool leaves a server that reports itself as not
// serving if another one serves, and refuses one that belongs to a separate cluster or has missed a recovery.
//
// A single address may be a load balancer, so the pool dials it again where it would
// otherwise try another address, and tells servers apart by their certificates.
//
// Responses to health checks list the members. With an [AddressBook], the pool falls
// back to their addresses and so survives the replacement of every server.
//
// A hung server closes no connections, so the pool sends a health check every
// second, which also measures the round trip. gRPC keepalives are too slow for
// this: their minimum interval is ten seconds. Nodes are many and always connected,
// so they listen to heartbeats instead, which cost a server far less. In a large cluster those
// are rarer, and nodes spread their reconnections over some seconds.
//
// Every RPC carries the highest state revision seen in any response, so reads
// are monotonic across servers.
package serverpool
